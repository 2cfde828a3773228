"""What a client sends for refunds and authorizations, and what a payee may conclude from a transaction."""

from datetime import timedelta

import pytest

from interbank import (
    Client,
    ClientError,
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    PaymentOrder,
    PaymentView,
    retry,
)
from interbank.v1 import checkout_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.core.kinds import TRANSFERS
from tests.support.client_samples import ACCOUNTS, ID, TLS

DONE = pb.RefundResponse(payment=pb.Payment(outcome=pb.OUTCOME_COMMITTED), replayed=True)
KEY = {"payment_id": ID, "idempotency_key": "order-1"}
ORIGINAL = {**KEY, "original_idempotency_key": "a"}


@pytest.fixture
def call(monkeypatch):
    """Return a function that calls a method, and returns its result or error and the messages that it sent."""
    monkeypatch.setattr(retry, "_BACKOFF", lambda _: 0.001)

    def call(method, *arguments, answers=(DONE,), **options):
        client, sent = Client("nowhere:1", TLS), []

        def respond(_, message, *__, **___):
            sent.append(message)
            if isinstance(answer := answers[len(sent) - 1], Exception):
                raise answer
            return answer

        client._authorized = respond
        try:
            return getattr(client, method)(*arguments, idempotency_key="order-1", **options), sent
        except ClientError as error:
            return error, sent

    return call


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        (("refund", "a"), {}, pb.RefundRequest(**ORIGINAL)),
        (("refund", "a"), {"amount_minor": 0}, pb.RefundRequest(**ORIGINAL, amount_minor=0)),  # not "all"
        (("capture", "a", "1.50", "inr"), {}, pb.CaptureRequest(**ORIGINAL, amount_minor=150, currency="INR")),
        (("void", "a"), {"payer": "al", "memo": "m"}, pb.VoidRequest(**ORIGINAL, original_payer="al", memo="m")),
        (
            ("authorize", *ACCOUNTS, "1", "INR"),
            {"duration": timedelta(0), "memo": "m"},  # not the default duration
            pb.AuthorizeRequest(
                **KEY,
                payer_account=ACCOUNTS[0],
                payee_account=ACCOUNTS[1],
                amount_minor=100,
                currency="INR",
                memo="m",
                duration={},
            ),
        ),
        (
            ("approve", "link", ACCOUNTS[0]),
            {},
            checkout_pb2.ApproveRequest(**KEY, link="link", payer_account=ACCOUNTS[0]),
        ),
        (
            ("charge", "id"),
            {"amount_minor": 5, "metadata": {"a": "b"}},
            checkout_pb2.ChargeRequest(**KEY, mandate_id="id", amount_minor=5, metadata={"a": "b"}),
        ),
    ],
)
def test_the_same_request_is_repeated_until_it_has_an_outcome(call, arguments, options, message):
    result, sent = call(*arguments, answers=(DeadlineExceeded("x"), DONE), **options)
    assert (result.outcome, result.replayed, sent) == ("committed", True, [message] * 2)


def test_the_creation_of_a_payment_request_is_repeated_after_an_attempt_without_a_response(call):
    created = checkout_pb2.CreatePaymentRequestResponse(payment_request={"url": "link"})
    answers = DeadlineExceeded("x"), created
    result, (first, second) = call("create_payment_request", ACCOUNTS[1], "1", "INR", answers=answers)
    assert (result.url, first.request_id, second.request_id) == ("link", ID, ID)


def test_a_rejection_after_an_attempt_without_a_response_leaves_the_outcome_unknown(call):
    error, _ = call("refund", "a", answers=(DeadlineExceeded("x"), NotFound("x")))
    assert (type(error), error.payment_id) == (OutcomeUnknown, ID)


@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        (("refund", ""), {}),
        (("refund", "a", "1"), {}),
        (("refund", "a", "", "INR"), {}),
        (("refund", "a", 1.5, "INR"), {}),
        (("capture", "a"), {"amount_minor": 2**63}),
        (("void", "a"), {"memo": 1}),
        (("authorize", *ACCOUNTS, "1", "INR"), {"duration": 3}),
    ],
)
def test_an_invalid_request_is_not_sent(call, arguments, options):
    error, sent = call(*arguments, **options)
    assert (type(error), error.payment_id, sent) == (InvalidArgument, ID, [])


@pytest.mark.parametrize("kind", [*pb.TransactionKind.values(), 99])
def test_only_a_payment_fulfills_an_order_and_only_transfers_move_money(kind):
    order = PaymentOrder.create(*ACCOUNTS, "1", "INR")
    message = pb.Payment.FromString(order.to_proto().SerializeToString())
    message.kind, message.outcome = kind, pb.OUTCOME_COMMITTED
    view = PaymentView.from_proto(message)
    assert view.fulfills(order) == (kind == pb.TRANSACTION_KIND_PAYMENT)
    assert view.moved_minor == (100 if kind in TRANSFERS else 0)
