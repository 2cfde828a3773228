"""A repeated order gets its recorded outcome, whatever has been lost or has changed since it committed.

The gateway here has only what the ledgers show of each transaction. It has lost the payment requests, bob is no
longer a merchant, the IBAN belongs to nobody, the bank SBI has been removed, and the currency is no longer EUR.
"""

import asyncio
from base64 import urlsafe_b64encode
from datetime import UTC
from types import SimpleNamespace
from uuid import UUID

import pytest
from msgspec.structs import replace

from interbank import InvalidFile
from interbank.file_payer import FileOptions, FilePayer, summarize
from interbank.file_reader import read_payment_file
from interbank.file_registration import file_payment_id
from interbank.models import answer_from_proto
from interbank.names import format_transaction_id, payment_id_from_key
from interbank.v1 import account_pb2, checkout_pb2, file_pb2, payment_pb2
from nodes.core.follow_ons import capture_of, refund_of, void_of
from nodes.core.heuristic import as_inferred
from nodes.core.mandates import charge_of, format_mandate_id
from nodes.core.models import BY_OPERATOR, Decision, Kind, MandateTerms, Outcome, Period, Reason, Transaction
from nodes.core.payment_requests import approval_of
from nodes.gateway.services.accounts.service import AccountService
from nodes.gateway.services.checkout.service import CheckoutService
from nodes.gateway.services.payments.files import FileService
from nodes.gateway.services.payments.service import PaymentService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import DataLoss, FailedPrecondition, NotFound, PermissionDenied
from tests.support import checkout, every_kind
from tests.support.gateway.administered import caller, entry
from tests.support.gateway.engine import OPERATOR, store_decisions
from tests.support.gateway.enrolling import CONTEXT
from tests.support.payment_files import csv_file

new_id = every_kind.new_id
IBAN = "DE89370400440532013000"


def id_of(transaction):
    return str(UUID(bytes=transaction.payment_id))


def link_of(request):
    return urlsafe_b64encode(request.payment_id + request.request_terms.secret).decode().rstrip("=")


def paid_request(key, amount_minor=50, mandate=None, **terms):
    """Return a request of bob and its approval by alice."""
    request = checkout.request(amount_minor, mandate, **terms)
    request = replace(request, payment_id=UUID(payment_id_from_key(key)).bytes, currency="EUR")
    return request, approval_of(request, new_id(), ("alice", "SBI"), 1)


def file_payment(position):
    payment_id = UUID(file_payment_id("alice", "salaries", position)).bytes
    return Transaction(payment_id, "alice", "SBI", "dan", "HDFC", 100, "EUR", "")


PAYMENT = Transaction(new_id(), "alice", "SBI", "dan", "HDFC", 50, "EUR", "")
AUTHORIZATION = replace(PAYMENT, payment_id=new_id(), kind=Kind.AUTHORIZATION, expires_at_us=1)
SALE, PAID = paid_request("sale")
BOOKING, RESERVED = paid_request("booking", is_manual_capture=True)
VOIDED_BOOKING, VOIDED = paid_request("voided", is_manual_capture=True)
STUCK_BOOKING, STUCK = paid_request("stuck", is_manual_capture=True)
SUBSCRIPTION, GRANT = paid_request("subscription", 0, MandateTerms(60, 100, Period.DAY, "Asia/Kolkata", 10**6))
REFUND, CAPTURE = refund_of(PAID, new_id(), 10), capture_of(RESERVED, new_id(), 30)
CAPTURE_REFUND = refund_of(CAPTURE, new_id(), 30)
VOID, OPERATORS_VOID = void_of(VOIDED, new_id(), "bob"), void_of(STUCK, new_id(), BY_OPERATOR)
CHARGE, DEPOSIT = charge_of(GRANT, new_id(), 20, 1), every_kind.order(Kind.DEPOSIT, "alice", 5)
REVERSAL = replace(refund_of(PAID, new_id(), 5), other_initiator=BY_OPERATOR)
HISTORY = [
    *(PAYMENT, AUTHORIZATION, PAID, RESERVED, VOIDED, STUCK, GRANT, REFUND, CAPTURE, CAPTURE_REFUND, VOID),
    *(OPERATORS_VOID, REVERSAL, CHARGE, DEPOSIT, file_payment(0), file_payment(1)),
]

PAY = {"payer_account": "alice@SBI", "payee_account": "dan@HDFC", "amount_minor": 50, "currency": "EUR"}
FROM_SBI, WHY = {"payer_account": "alice@SBI"}, {"actor": "eve", "memo": "why"}
OTHER_AMOUNT = {"amount_minor": 7}
ORDERS = {
    # The recorded transaction, the RPC and the fields that ordered it, and a change that makes it another order.
    "payment": (PAYMENT, "Pay", PAY, OTHER_AMOUNT),
    "authorization": (AUTHORIZATION, "Authorize", PAY, OTHER_AMOUNT),
    "approval": (PAID, "Approve", {"link": link_of(SALE), **FROM_SBI}, {"payer_account": "alice@HDFC"}),
    "approval with manual capture": (
        RESERVED, "Approve", {"link": link_of(BOOKING), **FROM_SBI}, {"link": link_of(SALE)},
    ),
    "grant of a mandate": (
        GRANT, "Approve", {"link": link_of(SUBSCRIPTION), "grants_mandate": True, **FROM_SBI},
        {"payer_account": "alice@HDFC"},
    ),
    "refund by the request's key": (
        REFUND, "Refund", {"original_idempotency_key": "sale", "amount_minor": 10}, OTHER_AMOUNT,
    ),
    "refund by request_id": (
        REFUND, "Refund", {"request_id": id_of(SALE), "amount_minor": 10}, {"request_id": id_of(BOOKING)},
    ),
    "refund of the rest of a capture": (
        CAPTURE_REFUND, "Refund", {"original_idempotency_key": "booking"}, {"original_payer": "carol"},
    ),
    "capture": (CAPTURE, "Capture", {"original_id": id_of(BOOKING), "amount_minor": 30}, OTHER_AMOUNT),
    "void": (
        VOID, "Void", {"original_id": format_transaction_id(*VOIDED_BOOKING.key)}, {"original_id": id_of(STUCK)},
    ),
    "charge": (CHARGE, "Charge", {"mandate_id": format_mandate_id(GRANT.key), "amount_minor": 20}, OTHER_AMOUNT),
    "operator's void": (
        OPERATORS_VOID, "VoidAuthorization", {"original_id": id_of(STUCK_BOOKING), **WHY},
        {"original_id": id_of(BOOKING)},
    ),
    "reversal": (REVERSAL, "ReversePayment", {"original_id": id_of(SALE), "amount_minor": 5, **WHY}, OTHER_AMOUNT),
    "deposit": (
        DEPOSIT, "ChangeAccount",
        {"kind": Kind.DEPOSIT, "account": "alice@SBI", "amount_minor": 5, "currency": "INR", **WHY}, OTHER_AMOUNT,
    ),
}  # fmt: skip


@pytest.fixture
async def recovered(administered):
    """Return the gateway, and a function that calls any of its RPCs as a user."""
    gateway = administered
    await gateway.start()
    await gateway.apply(entry(name, accounts={"HDFC": 0}) for name in ("alice", "bob", "carol"))

    async def record(state):
        for transaction in map(as_inferred, HISTORY):
            state.coordinator.last_sequence += 1
            decision = Decision(
                state.coordinator.last_sequence, 1, transaction, Outcome.COMMITTED, Reason.NONE, 5, 6
            )
            await store_decisions(state.store, [decision], state.chain)

    await gateway.engine.query(record)
    gateway.engine.divergence.may_lack_records = lambda _: False  # No bank connects that could confirm it.
    parts = gateway.engine, gateway.audit, gateway.submitter
    services = [
        (PaymentService(gateway.access, *parts), payment_pb2),
        (CheckoutService(*parts, gateway.access, time_zone=UTC, base_url=""), checkout_pb2),
        (AccountService(gateway.engine, gateway.submitter), account_pb2),
        (FileService(gateway.engine, gateway.audit, gateway.registry, "EUR", UTC), file_pb2),
    ]

    async def call(user, method, request=None, **fields):
        if user == BY_OPERATOR:
            set_caller(OPERATOR)
        else:
            token = await gateway.log_in(user)
            gateway.clock.now_s += 600  # too late for a new mandate
            set_caller(
                caller()._replace(
                    principal=gateway.access.authenticator.authenticate(token, caller().binding), token=token
                )
            )
        service, messages = next(pair for pair in services if hasattr(pair[0], method))
        return await getattr(service, method)(request or getattr(messages, f"{method}Request")(**fields), CONTEXT)

    return SimpleNamespace(call=call, coordinator=gateway.engine.coordinator)


@pytest.mark.parametrize(("recorded", "method", "fields", "change"), ORDERS.values(), ids=ORDERS)
async def test_a_repeat_gets_its_outcome_and_another_order_under_its_key_conflicts(
    recovered, recorded, method, fields, change
):
    fields = fields | {"payment_id": id_of(recorded)}
    response = await recovered.call(recorded.initiator, method, **fields)
    payment = getattr(response, "payment", response)
    assert (response.replayed, payment.outcome) == (True, payment_pb2.OUTCOME_COMMITTED)
    assert payment.transaction_id == format_transaction_id(*recorded.key)
    with pytest.raises(FailedPrecondition, match="differs"):
        await recovered.call(recorded.initiator, method, **fields | change)


@pytest.mark.parametrize("name", [name for name, (recorded, *_) in ORDERS.items() if recorded.reference])
async def test_an_order_that_is_in_doubt_is_not_refused_as_if_it_had_failed(recovered, name):
    recorded, method, fields, _ = ORDERS[name]
    in_doubt = replace(recorded, payment_id=new_id())
    recovered.coordinator.contradicted[in_doubt.key] = None
    with pytest.raises(DataLoss):
        await recovered.call(recorded.initiator, method, payment_id=id_of(in_doubt), **fields)


@pytest.mark.parametrize("name", ["approval", "refund by request_id", "capture", "void", "charge"])
async def test_another_user_learns_nothing_by_repeating_an_order(recovered, name):
    recorded, method, fields, _ = ORDERS[name]
    own_account = {"payer_account": "carol@HDFC"} if method == "Approve" else {}
    with pytest.raises(NotFound):
        await recovered.call("carol", method, payment_id=id_of(recorded), **fields | own_account)


@pytest.mark.parametrize(("asked", "approval"), [(SALE, PAID), (BOOKING, RESERVED), (SUBSCRIPTION, GRANT)])
async def test_a_lost_link_shows_its_payer_the_payment_and_shows_others_nothing(recovered, asked, approval):
    view = await recovered.call("alice", "GetOwnCheckout", link=link_of(asked))
    assert view.payment.transaction_id == format_transaction_id(*approval.key)
    assert (view.checkout.status, view.checkout.description) == (checkout_pb2.PAYMENT_REQUEST_STATUS_PAID, "")
    assert view.checkout.amount_minor == asked.amount_minor
    for user, method in [("alice", "GetCheckout"), ("bob", "GetOwnCheckout"), ("carol", "GetOwnCheckout")]:
        with pytest.raises(NotFound):
            await recovered.call(user, method, link=link_of(asked))
    with pytest.raises(NotFound):
        await recovered.call("alice", "GetOwnCheckout", link=link_of(checkout.request(5)))


@pytest.mark.parametrize(
    ("asked", "fields"),
    [
        (SALE, {"amount_minor": 50, "return_url": "https://shop.example/thanks"}),
        (
            SUBSCRIPTION,
            {"mandate": {"per_charge_minor": 60, "per_period_minor": 100, "period": 1, "ends_at": {"seconds": 1}}},
        ),
    ],
)
async def test_a_paid_request_that_is_created_again_is_paid(recovered, asked, fields):
    order = {"request_id": id_of(asked), "payee_account": "bob@HDFC", "currency": "EUR"} | fields
    for _ in range(2):
        created = (await recovered.call("bob", "CreatePaymentRequest", **order)).payment_request
        assert created.status == checkout_pb2.PAYMENT_REQUEST_STATUS_PAID
        with pytest.raises(FailedPrecondition, match="amount_minor differs"):
            await recovered.call("bob", "CreatePaymentRequest", **order | OTHER_AMOUNT)
    assert (await recovered.call("alice", "GetOwnCheckout", link=link_of(asked))).HasField("payment")
    new_order = order | {"request_id": str(UUID(bytes=new_id())), "currency": "INR"}
    with pytest.raises(PermissionDenied, match="not a merchant"):
        await recovered.call("bob", "CreatePaymentRequest", **new_order)


@pytest.mark.parametrize("is_registered", [True, False], ids=["its hash is known", "its hash was lost"])
@pytest.mark.parametrize("payee", [IBAN, "dan@HDFC"])
async def test_a_file_whose_accounts_are_gone_reports_what_it_has_paid(recovered, is_registered, payee):
    async def send(batch):
        assert is_registered, "a file with mistakes starts no payment unless it is known to have been valid"
        refusal = payment_pb2.PayResult(error={"code": 3, "message": "this is no account"})
        return [answer_from_proto(refusal, order) for order in batch]

    async def call(method, request):
        return await recovered.call("alice", method, request)

    payer = FilePayer("alice", call, send, None, asyncio.sleep, asyncio.to_thread)
    source = csv_file("alice@SBI", [(payee, "1")] * 3)
    if is_registered:
        digest = read_payment_file(source, "salaries", "EUR").sha256
        await recovered.call("alice", "RegisterFile", name="salaries", sha256=digest)
    else:
        with pytest.raises(InvalidFile):
            await payer.pay(csv_file("alice@SBI", [(payee, "2")] * 3), "salaries", FileOptions())
    summary = summarize(await payer.pay(source, "salaries", FileOptions()))
    assert [summary[figure] for figure in ("already_paid", "paid", "declined", "unknown")] == [2, 0, 0, 1]


@pytest.mark.slow
async def test_a_lost_request_cannot_be_created_as_paid_with_another_amount(recovered):
    with pytest.raises(FailedPrecondition):
        await recovered.call("bob", "CreatePaymentRequest", request_id=id_of(SALE), currency="EUR", **OTHER_AMOUNT)
