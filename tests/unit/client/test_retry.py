"""What `pay` accepts, what it retries, and what it says about the money."""

import inspect
import pickle
from decimal import Decimal, localcontext

import pytest

from interbank import (
    AsyncClient,
    Client,
    ClientError,
    DataLoss,
    DeadlineExceeded,
    IdempotencyConflict,
    Internal,
    InvalidArgument,
    NotStarted,
    OutcomeUnknown,
    PaymentOrder,
    PaymentResult,
    PermissionDenied,
    ResourceExhausted,
    TlsError,
    Unauthenticated,
    Unavailable,
    retry,
)
from interbank.connection import BATCH_MAX, REQUEST_BYTES_MAX
from interbank.errors import from_pay_error, from_rpc_error
from interbank.v1 import payment_pb2 as pb
from nodes.core.coordinator import BankUnavailable
from nodes.gateway.rejections import rejection_error
from nodes.gateway.services.payments.codec import error_to_proto
from tests.support.client_samples import ACCOUNTS, ID, TLS
from tests.unit.client.failed import Failed

PAID = PaymentResult(ID, "committed", "", replayed=False)


@pytest.fixture
def scripted(monkeypatch):
    """Return a function that makes a client whose attempts get the given answers, and the last one repeatedly."""
    monkeypatch.setattr(retry, "_BACKOFF", lambda _: 0.001)

    def make(*answers, **options):
        client, sent = Client("nowhere:1", TLS, **options), []

        def send(payment, *_, **__):
            sent.append(payment.payment_id)
            answer = answers[min(len(sent), len(answers)) - 1]
            if isinstance(answer, Exception):
                raise answer
            return answer

        def pay(within_s=30):
            try:
                return client.pay(*ACCOUNTS, "1", "INR", idempotency_key="order-1", timeout=within_s)
            except ClientError as error:
                return error

        client.send = send
        return pay, sent

    return make


def test_both_clients_have_the_same_methods():
    def describe(kind):
        methods = inspect.getmembers(kind, inspect.isfunction)
        return {name: inspect.signature(each).parameters for name, each in methods if not name.startswith("_")}

    assert describe(Client) == describe(AsyncClient)
    blocking, asynchronous = (dict(inspect.signature(kind).parameters) for kind in (Client, AsyncClient))
    del blocking["interceptors"]
    assert blocking == asynchronous


@pytest.mark.parametrize(
    "error",
    [DeadlineExceeded("x"), Unavailable("x"), NotStarted("x"), ResourceExhausted("x", 0.001), Internal("x")],
)
def test_a_transient_error_is_retried_under_the_same_id_unless_retries_are_off(scripted, error):
    pay, sent = scripted(error, error, PAID)
    assert (pay(), sent) == (PAID, [ID] * 3)
    pay, sent = scripted(error, PAID, retry=False)
    assert (type(pay()), sent) == (type(error), [ID])


@pytest.mark.parametrize(
    ("error", "may_have_moved"),
    [
        (PermissionDenied("x"), False),
        (IdempotencyConflict("x"), False),
        (TlsError("x"), False),
        (ResourceExhausted("too large"), False),
        (ResourceExhausted("longer than the timeout", 60.0), False),
        (DataLoss("x"), True),
    ],
)
def test_any_other_error_is_raised_at_once_and_says_whether_money_may_have_moved(scripted, error, may_have_moved):
    pay, sent = scripted(error, PAID)
    raised = pickle.loads(pickle.dumps(pay()))
    assert (type(raised), raised.may_have_moved, raised.payment_id) == (type(error), may_have_moved, ID)
    assert ("money may have moved" if may_have_moved else "moved no money") in str(raised)
    assert sent == [ID]


@pytest.mark.parametrize("later", [NotStarted("x"), PermissionDenied("x"), Unauthenticated("x"), TlsError("x")])
def test_after_an_unknown_outcome_no_error_claims_that_nothing_moved(scripted, later):
    pay, _ = scripted(DeadlineExceeded("late"), later)
    for _call in range(2):
        error = pay(0.05)
        assert isinstance(error, OutcomeUnknown)
        assert (error.may_have_moved, error.payment_id) == (True, ID)


@pytest.mark.parametrize("is_streamed", [False, True])
def test_after_an_unknown_outcome_an_error_gives_the_gateways_cause_without_its_advice(scripted, is_streamed):
    sent = rejection_error(BankUnavailable("HDFC"))
    sent.message = "any wording"
    if is_streamed:
        refusal = from_pay_error(error_to_proto(sent))
    else:
        refusal = from_rpc_error(Failed(sent.code, sent.message, sent.trailing_metadata()))
    pay, _ = scripted(DeadlineExceeded("late"), refusal, retry=False)
    _, error = pay(), pay()
    assert (refusal.message, error.message.endswith(sent.brief_message)) == ("any wording", True)


@pytest.mark.parametrize(
    ("amount", "currency", "minor"),
    [
        ({"amount": "1,000.50"}, "INR", 100_050),
        ({"amount": Decimal("1E+3")}, "inr", 100_000),
        ({"amount": Decimal("2.500")}, "TND", 2500),
        ({"amount": Decimal("1.5000")}, "INR", 150),
        ({"amount_minor": 1050}, "JPY", 1050),
    ],
)
def test_an_amount_is_a_decimal_or_text_or_explicitly_in_minor_units(amount, currency, minor):
    assert PaymentOrder.create(*ACCOUNTS, currency=currency, **amount).amount_minor == minor


def test_the_decimal_amount_is_exact_in_any_context():
    with localcontext(prec=3):
        assert str(PaymentOrder.create(*ACCOUNTS, "123456.70", "INR").amount) == "123456.70"


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"amount": 10.5}, "the float 10.5 cannot hold"),
        ({"amount": 10}, "write '10', or amount_minor=10"),
        ({"amount": True}, "bool"),
        ({"amount": Decimal("NaN")}, "not an amount"),
        ({"amount": Decimal("1.005")}, "2 decimals"),
        ({"amount_minor": 10.0}, "not an integer"),
        ({"amount_minor": True}, "not an integer"),
        ({"amount": "1", "amount_minor": 100}, "either"),
        ({}, "either"),
        ({"amount": "1", "currency": "rupees"}, "ISO 4217"),
        ({"amount": "1", "currency": None}, "None is not text"),
        ({"amount": "1", "idempotency_key": ""}, "empty idempotency key"),
    ],
)
def test_nothing_is_paid_on_a_guess(wrong, reason):
    with pytest.raises(InvalidArgument, match=reason) as raised:
        Client("nowhere:1", TLS).pay(*ACCOUNTS, **{"currency": "INR", **wrong})
    assert not raised.value.may_have_moved


def test_batches_fit_into_a_message_and_keep_the_order():
    requests = [PaymentOrder.create(*ACCOUNTS, "1", "INR", memo="₹" * 140) for _ in range(600)]
    batches = list(retry.split_batches(iter(requests)))
    assert [request for batch in batches for request in batch] == requests
    sizes = [pb.PayManyRequest(payments=[each.to_proto() for each in batch]).ByteSize() for batch in batches]
    assert (len(sizes), max(sizes) <= REQUEST_BYTES_MAX) == (3, True)


@pytest.mark.parametrize("scripted", [Client], indirect=True)
def test_an_interrupted_attempt_may_have_moved_money(scripted):
    pay, _ = scripted(TimeoutError("raised by a signal handler"), NotStarted("x"))
    with pytest.raises(TimeoutError):
        pay()
    assert (pay(0.05)).may_have_moved


def test_an_order_whose_id_is_already_in_the_batch_begins_the_next_batch():
    first, other = (PaymentOrder(ID, *ACCOUNTS, amount_minor, "INR") for amount_minor in (1, 2))
    assert list(retry.split_batches([first, other, other])) == [[first], [other], [other]]


def test_a_full_batch_ends_and_an_invalid_order_keeps_its_place():
    orders = [PaymentOrder(str(number), *ACCOUNTS, 1, "INR") for number in range(BATCH_MAX + 2)]
    invalid = PaymentOrder(ID, *ACCOUNTS, 1.5, "INR")
    full, rest, error, last = retry.split_batches([*orders[:-1], invalid, orders[-1]])
    assert (full, rest, error.payment_id, last) == (orders[:-2], orders[-2:-1], ID, orders[-1:])


def test_an_order_is_the_same_with_its_currency_in_either_case():
    assert PaymentOrder(ID, *ACCOUNTS, 1, "inr") == PaymentOrder(ID, *ACCOUNTS, 1, "INR")
