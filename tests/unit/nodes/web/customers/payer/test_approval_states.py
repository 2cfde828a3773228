"""The rules that choose the approval page's state, and that end a browser's attempt."""

import pytest

from interbank.v1 import checkout_pb2 as pb
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED, OUTCOME_DECLINED, Payment
from nodes.web.customers.payer.approval_states import Result, State, choose_state, keeps_attempt

OPEN, PAID = pb.PAYMENT_REQUEST_STATUS_OPEN, pb.PAYMENT_REQUEST_STATUS_PAID
COMMITTED, DECLINED, PENDING = Payment(outcome=OUTCOME_COMMITTED), Payment(outcome=OUTCOME_DECLINED), Payment()


def view(status=OPEN, **fields):
    return pb.GetOwnCheckoutResponse(checkout=pb.Checkout(status=status), **fields)


@pytest.mark.parametrize(
    ("seen", "result", "state", "is_kept"),
    [
        (view(), Result.NOT_SENT, State.FORM, False),
        (view(), Result.DECLINED, State.FORM, False),
        (view(), Result.NOT_STARTED, State.FORM, False),
        (view(), Result.REJECTED, State.FORM, False),
        (view(), Result.UNCONFIRMED, State.FORM, True),
        (view(), Result.UNKNOWN, State.WAITING, True),
        (view(PAID), Result.UNKNOWN, State.WAITING, True),
        (view(payment=PENDING), Result.NOT_SENT, State.WAITING, True),
        (view(PAID, payment=COMMITTED), Result.UNKNOWN, State.RECEIPT, False),
        (view(PAID), Result.DECLINED, State.CLOSED, False),
        (view(is_for_another_payer=True), Result.NOT_SENT, State.ANOTHER_PAYER, False),
        (view(needs_fresh_authentication=True), Result.NOT_SENT, State.LOGIN_FIRST, False),
    ],
)
def test_a_request_keeps_its_attempt_for_as_long_as_it_may_move_money(seen, result, state, is_kept):
    assert (choose_state(seen, result, is_transfer=False), keeps_attempt(seen, result)) == (state, is_kept)


@pytest.mark.parametrize(("payment", "state"), [(DECLINED, State.FORM), (PENDING, State.WAITING)])
def test_a_transfer_with_a_lost_answer_is_offered_again_only_after_a_decline(payment, state):
    assert choose_state(view(payment=payment), Result.UNKNOWN, is_transfer=True) is state
