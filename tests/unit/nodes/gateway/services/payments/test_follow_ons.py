"""Who may refund, capture and void, and what each of these calls accepts."""

import time
from functools import partial
from uuid import uuid4

import pytest

from interbank.v1 import payment_pb2 as pb
from nodes.core.models import Reason
from tests.support.gateway.calling import approval, payment, refusal


@pytest.mark.parametrize("method", ["Refund", "Capture", "Void"])
async def test_only_the_payee_may_start_a_follow_on_and_a_stranger_learns_nothing(services, method):
    original = await services.order("alice", "Pay" if method == "Refund" else "Authorize", **payment())
    follow_on = partial(services.order, method=method, original_id=original.transaction_id)
    await services.gateway.add("carol")
    assert await refusal(follow_on("alice")) == "PERMISSION_DENIED"
    for unknown in (original.transaction_id, str(uuid4())):
        assert await refusal(follow_on("carol", original_id=unknown)) == "NOT_FOUND original_id"
    assert (await follow_on("bob")).outcome == pb.OUTCOME_COMMITTED


async def test_a_refund_and_its_payment_are_linked_both_ways(services):
    paid = await services.order("alice", "Pay", **payment())
    refund = partial(services.order, "bob", "Refund", original_id=paid.transaction_id)
    part, rest = await refund(amount_minor=2), await refund()
    assert (rest.original_id, rest.amount_minor, rest.payee_account) == (paid.payment_id, 3, "alice@HDFC")
    for user in ("alice", "bob"):
        shown = (await services.call(user, "GetPayment", payment_id=paid.transaction_id)).payment
        assert (shown.refunded_minor, shown.refund_transaction_ids) == (
            5,
            [part.transaction_id, rest.transaction_id],
        )
        assert [listed.refunded_minor for listed in (await services.call(user, "ListPayments")).payments] == [
            0,
            0,
            5,
        ]


async def test_a_captured_authorization_is_refunded_by_its_own_id_even_if_the_capture_has_the_same(services):
    held = await services.order("alice", "Authorize", **payment())
    follow_on = partial(services.order, "bob", original_id=held.transaction_id)
    early = await follow_on("Refund")
    assert early.reason == Reason.NOT_REFUNDABLE
    assert (await follow_on("Capture", payment_id=held.payment_id, amount_minor=2)).released_minor == 3
    assert await follow_on("Refund", payment_id=early.payment_id) == early
    assert (await follow_on("Refund")).amount_minor == 2
    shown = (await services.call("alice", "GetPayment", payment_id=held.transaction_id)).payment
    assert (shown.authorization_state, shown.captured_minor, shown.refunded_minor) == (
        pb.AUTHORIZATION_STATE_CAPTURED,
        2,
        2,
    )


async def test_a_malformed_request_names_its_field(services):
    for method, field, value in [
        *(("Refund", "amount_minor", amount_minor) for amount_minor in (-5, 0, 2**63 - 1)),
        ("Refund", "request_id", str(uuid4())),
        ("Capture", "amount_minor", 0),
        ("Capture", "memo", "a\nb"),
        ("Void", "original_id", "order-1"),
        ("Void", "original_payer", "alice@ICICI"),
        ("Void", "payment_id", ""),
        *(("Authorize", "duration", {"seconds": seconds}) for seconds in (0, 30 * 86_400 + 1)),
        ("Authorize", "amount_minor", -1),
    ]:
        fields = (payment() if method == "Authorize" else {"original_id": str(uuid4())}) | {field: value}
        assert await refusal(services.order("alice", method, **fields)) == f"INVALID_ARGUMENT {field}"


async def test_a_repeated_authorization_keeps_its_deadline_and_another_duration_conflicts(services):
    authorize = partial(services.order, "alice", "Authorize", **payment(duration={"seconds": 600}))
    before_s, first = int(time.time()), await authorize()
    assert before_s <= first.expires_at.seconds - 600 <= time.time()
    assert await authorize() == first
    assert await refusal(authorize(duration={"seconds": 60})) == "FAILED_PRECONDITION duration"


@pytest.mark.slow
async def test_a_request_is_refunded_only_if_the_named_payer_has_paid_it(services):
    link = await services.ask(request_id=(key := str(uuid4())), amount_minor=5)
    await services.order("alice", "Approve", **approval(link))
    refund = partial(services.order, "bob", "Refund", original_id=key)
    assert await refusal(refund(original_payer="carol")) == "NOT_FOUND original_id"
    assert await refusal(refund(original_idempotency_key="another")) == "INVALID_ARGUMENT original_id"
    assert (await refund(original_payer="Alice")).outcome == pb.OUTCOME_COMMITTED
