"""CheckoutService on real processes: who may do what, what each party sees, and what bad input gets."""

import time
from contextlib import ExitStack
from functools import partial
from uuid import uuid4

import grpc
import pytest

from interbank.feed import Event
from interbank.names import PeerKind, payment_id_from_key, transaction_id_from_key
from interbank.v1 import checkout_pb2, checkout_pb2_grpc, feed_pb2, feed_pb2_grpc, payment_pb2, payment_pb2_grpc
from nodes.core.models import Kind, Reason
from tests.support.running_nodes import DEADLINE_S, UserClient
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]

MERCHANT = {"name": "Bob's Teas", "origins": ["https://shop.example", "http://localhost:8000"]}
MANDATE = {"per_charge_minor": 60, "per_period_minor": 100, "period": checkout_pb2.PERIOD_MONTH}
OPEN, PAID, CANCELLED, EXPIRED = range(1, 5)
SERVICES = (
    (checkout_pb2, checkout_pb2_grpc.CheckoutServiceStub),
    (feed_pb2, feed_pb2_grpc.FeedServiceStub),
    (payment_pb2, payment_pb2_grpc.PaymentServiceStub),
)


class Party:
    """Calls any RPC by its name, with the fields of its request."""

    def __init__(self, channel, user=""):
        self.channel, self.user, self.metadata = channel, user, UserClient(channel, user).metadata if user else ()

    def __call__(self, method, **fields):
        messages, stub = next(
            (each, stub(self.channel)) for each, stub in SERVICES if hasattr(stub(self.channel), method)
        )
        request = getattr(messages, f"{method}Request")(**fields)
        return getattr(stub, method)(request, metadata=self.metadata, timeout=DEADLINE_S)

    def create(self, **fields):
        fields = {
            "request_id": new_id(),
            "payee_account": "bob@HDFC",
            "amount_minor": 10,
            "currency": "INR",
        } | fields
        return self("CreatePaymentRequest", **fields).payment_request

    def approve(self, request, **fields):
        defaults = {
            "payment_id": new_id(),
            "payer_account": f"{self.user}@ICICI",
            "grants_mandate": request.HasField("mandate"),
        }
        return self("Approve", **{"link": request.url} | defaults | fields).payment

    def charge(self, mandate_id, amount_minor, **fields):
        return self(
            "Charge", **{"payment_id": new_id()} | fields, mandate_id=mandate_id, amount_minor=amount_minor
        ).payment

    def events(self, after, **fields):
        """Read one at a time, so that a cursor stands between the events of one decision."""
        while (page := self("ListEvents", after=after, page_size=1, **fields)).events or page.has_more:
            yield from page.events
            after = page.cursor


def new_id():
    return str(uuid4())


def refusal(call, *arguments, **fields):
    with pytest.raises(grpc.RpcError) as raised:
        call(*arguments, **fields)
    return f"{raised.value.code().name} {raised.value.details()}"


@pytest.fixture(scope="module")
def parties(nodes):
    nodes.change_user("bob", merchant=MERCHANT)
    with ExitStack() as stack:
        channel = stack.enter_context(nodes.channel("gateway", nodes.client_files, PeerKind.CLIENT))
        yield [Party(channel, user) for user in ("bob", "alice", "charlie", "")]
    assert nodes.audit().findings == []


def test_only_the_payer_sees_the_return_url_of_a_closed_request(parties):
    bob, alice, stranger, anybody = parties

    def seen(request):
        own = [user("GetOwnCheckout", link=request.url) for user in (alice, stranger)]
        return [bool(view.checkout.return_url) for view in (*own, anybody("GetCheckout", link=request.url))]

    paid, cancelled = (bob.create(return_url="https://shop.example/tickets") for _ in range(2))
    assert seen(paid) == [True, True, True]
    alice.approve(paid)
    bob("CancelPaymentRequest", request_id=cancelled.request_id)
    assert (seen(paid), seen(cancelled)) == ([True, False, False], [False, False, False])


def test_a_purchase_is_told_to_each_party_without_the_others_private_fields(parties):
    bob, alice, _, anybody = parties
    starts = [each("ListEvents", after="now").cursor for each in (bob, alice)]
    order = {"request_id": payment_id_from_key("Order 1"), "idempotency_key": "Order 1", "metadata": {"cart": "7"}}
    created = bob.create(**order, description="tea", return_url="https://shop.example/done?a=1#top", payer="alice")
    view = anybody("GetCheckout", link=f"https://pay.example{created.url}").checkout
    assert (view.merchant_name, view.amount_minor, view.description, view.status) == (
        "Bob's Teas",
        10,
        "tea",
        OPEN,
    )
    assert not view.return_url
    view = alice("GetOwnCheckout", link=created.url).checkout
    assert view.return_url == f"https://shop.example/done?a=1&payment_request={created.request_id}#top"
    assert [*alice.events(starts[1])] == []
    paid = alice.approve(created, payment_id=payment_id_from_key("mine"), idempotency_key="mine")
    assert (paid.outcome, paid.request_id, paid.idempotency_key) == (
        payment_pb2.OUTCOME_COMMITTED,
        created.request_id,
        "mine",
    )
    assert alice("GetOwnCheckout", link=created.url).payment == paid

    events = [*bob.events(starts[0])]
    assert [each.type for each in events] == [
        "payment_request.created",
        "payment.committed",
        "payment_request.paid",
    ]
    assert len({each.event_id for each in events}) == 3
    now = bob("GetPaymentRequest", request_id=created.request_id).payment_request
    assert [events[0].payment_request, events[2].payment_request] == [created, now]
    assert (now.status, now.payment_id, now.metadata, now.idempotency_key) == (
        PAID,
        paid.payment_id,
        {"cart": "7"},
        "Order 1",
    )
    assert events[1].payment.idempotency_key == ""
    [seen] = alice.events(starts[1])
    assert (seen.type, seen.payment.metadata, seen.HasField("payment_request")) == ("payment.committed", {}, False)
    assert [each.payment_id for each in bob("ListPayments", page_size=1).payments] == [paid.payment_id]
    assert bob("CancelPaymentRequest", request_id=created.request_id).payment_request == now


def test_the_events_of_an_approval_count_its_money_once(parties):
    bob, alice, _, _ = parties
    starts = {each: each("ListEvents", after="now").cursor for each in (bob, alice)}
    alice.approve(bob.create(mandate=MANDATE))
    for party, start in starts.items():
        moved = {each.type: Event.from_proto(each).payment.moved_minor for each in party.events(start)}
        assert sum(moved.values()) == moved["payment.committed"] == 10


def test_a_payers_choice_of_ids_neither_pays_an_order_nor_redirects_a_refund(parties):
    bob, alice, *_ = parties
    dear, cheap = bob.create(amount_minor=500), bob.create(amount_minor=20)
    stray = {"payer_account": "alice@ICICI", "payee_account": "bob@HDFC", "amount_minor": 1, "currency": "INR"}
    alice("Pay", payment_id=dear.request_id, **stray)
    assert bob("GetPaymentRequest", request_id=dear.request_id).payment_request.status == OPEN
    assert refusal(bob, "Refund", payment_id=new_id(), request_id=dear.request_id).startswith("NOT_FOUND")
    alice.approve(dear, payment_id=cheap.request_id), alice.approve(cheap)
    originals = [
        {"original_id": transaction_id_from_key(dear.request_id, "alice")},
        {"request_id": cheap.request_id},
        {"request_id": dear.request_id},
    ]
    refunds = [bob("Refund", payment_id=new_id(), **each).payment for each in originals]
    assert [(each.amount_minor, each.reason) for each in refunds] == [(each, Reason.NONE) for each in (1, 20, 500)]
    assert refusal(alice, "Refund", payment_id=new_id(), request_id=dear.request_id).startswith("NOT_FOUND")


@pytest.mark.parametrize(("stray", "method"), [("Pay", "Refund"), ("Authorize", "Capture"), ("Authorize", "Void")])
def test_a_requests_id_is_not_taken_for_a_strangers_payment_with_that_id(parties, stray, method):
    bob, alice, charlie, _ = parties
    alice.approve(created := bob.create(is_manual_capture=stray == "Authorize"))
    accounts = {"payer_account": "charlie@ICICI", "payee_account": "bob@HDFC"}
    charlie(stray, payment_id=created.request_id, amount_minor=1, currency="INR", **accounts)
    follow_on = {"payment_id": new_id(), "original_id": created.request_id}
    assert "is the ID of 2 transactions" in refusal(bob, method, **follow_on, original_payer="charlie")
    assert bob(method, **follow_on | {"payment_id": new_id()}).payment.request_id == created.request_id
    stray_id = transaction_id_from_key(created.request_id, "charlie")
    assert bob(method, **follow_on | {"original_id": stray_id}).payment.amount_minor == 1
    assert bob(method, **follow_on).replayed


def test_a_payer_who_reuses_the_id_of_a_charge_does_not_get_the_charge_refunded(parties):
    bob, alice, *_ = parties
    charged = bob.charge(alice.approve(bob.create(amount_minor=0, mandate=MANDATE)).mandate_id, 60)
    alice.approve(bob.create(amount_minor=1), payment_id=charged.payment_id)
    refund = {"payment_id": new_id(), "original_id": charged.payment_id, "original_payer": "alice"}
    assert "is the ID of 2 transactions" in refusal(bob, "Refund", **refund)
    refund["original_id"] = transaction_id_from_key(charged.payment_id, "alice")
    assert bob("Refund", **refund).payment.amount_minor == 1


def test_a_manual_request_is_captured_and_refunded_by_its_own_id(parties):
    bob, alice, *_ = parties
    created = bob.create(is_manual_capture=True)
    assert alice.approve(created).kind == Kind.AUTHORIZATION
    too_early = partial(bob, "Refund", payment_id=new_id(), request_id=created.request_id)
    assert too_early().payment.reason == Reason.NOT_REFUNDABLE
    for method, amount_minor in (("Capture", 7), ("Refund", 3)):
        done = bob(
            method,
            payment_id=new_id(),
            request_id=created.request_id,
            amount_minor=amount_minor,
            metadata={"a": "b"},
        )
        assert (done.payment.outcome, done.payment.metadata) == (payment_pb2.OUTCOME_COMMITTED, {"a": "b"})
    assert too_early().replayed


def test_a_request_that_is_cancelled_or_has_expired_declines_with_its_own_reason(parties):
    bob, alice, *_ = parties
    cancelled, expired = bob.create(), bob.create(expires_in={"seconds": 1})
    assert [
        bob("CancelPaymentRequest", request_id=cancelled.request_id).payment_request.status for _ in range(2)
    ] == [CANCELLED] * 2
    wait_until(lambda: bob("ListPaymentRequests", status=EXPIRED).payment_requests, "the expiry")
    [found] = bob("ListPaymentRequests", status=EXPIRED).payment_requests
    assert (found.request_id, found.ended_at.ToNanoseconds() >= expired.expires_at.ToNanoseconds()) == (
        expired.request_id,
        True,
    )
    assert [alice.approve(each).reason for each in (cancelled, expired)] == [
        Reason.REQUEST_CANCELLED,
        Reason.REQUEST_EXPIRED,
    ]


def test_a_subscription_is_granted_charged_and_revoked(parties):
    bob, alice, charlie, _ = parties
    start, created = (
        bob("ListEvents", after="now").cursor,
        bob.create(amount_minor=0, mandate=MANDATE, metadata={"plan": "a"}),
    )
    assert "lets the merchant charge you again" in refusal(alice.approve, created, grants_mandate=False)
    mandate_id = alice.approve(created).mandate_id
    first = bob.charge(mandate_id, 60, metadata={"month": "1"})
    assert (first.kind, first.mandate_id, first.original_id, first.reason) == (
        Kind.PAYMENT,
        mandate_id,
        "",
        Reason.NONE,
    )
    assert bob.charge(mandate_id, 41).reason == Reason.MANDATE_PERIOD_LIMIT_EXCEEDED
    [seen] = alice("ListPayments", page_size=1, filter={"kinds": [Kind.PAYMENT]}).payments
    assert (seen.payment_id, seen.metadata) == (first.payment_id, {})
    own, merchants = (each("ListMandates", page_size=1).mandates[0] for each in (alice, bob))
    assert (own.merchant_name, own.period_charged_minor, own.metadata, merchants.metadata) == (
        "Bob's Teas",
        60,
        {},
        {"plan": "a"},
    )
    assert refusal(alice.charge, mandate_id, 1).startswith("PERMISSION_DENIED")
    for method in ("GetMandate", "RevokeMandate"):
        assert refusal(charlie, method, mandate_id=mandate_id).startswith("NOT_FOUND")
    assert refusal(charlie.charge, mandate_id, 1).startswith("NOT_FOUND")
    assert [each("RevokeMandate", mandate_id=mandate_id).mandate.revoked_by for each in (alice, bob)] == [
        "alice"
    ] * 2
    assert bob.charge(mandate_id, 1).reason == Reason.MANDATE_REVOKED
    assert [each.type for each in bob.events(start)] == [
        *("payment_request.created", "mandate.created", "payment_request.paid", "payment.committed"),
        *("payment.declined", "mandate.revoked", "payment.declined"),
    ]
    [revoked] = bob.events(start, types=["mandate.revoked"])
    assert (revoked.mandate.mandate_id, revoked.mandate.metadata) == (mandate_id, {"plan": "a"})


@pytest.mark.parametrize(
    "url",
    [
        "javascript://shop.example/%0Aalert(1)",
        "//shop.example/",
        "http://shop.example/",
        "http://shop:3000/done",
        "https://shop.example.evil.example/",
        "https://shop.example@evil.example/",
        "https://shop.example:8443/",
        "https://shop.example\\@evil.example/",
        "https://shop.example/\n",
        "http://localhost:80001/",
    ],
)
def test_a_foreign_return_url_is_refused(parties, url):
    assert refusal(parties[0].create, return_url=url).startswith("INVALID_ARGUMENT return_url")


@pytest.mark.parametrize(
    ("field", "fields"),
    [
        ("amount_minor", {"amount_minor": 0}),
        ("amount_minor", {"amount_minor": -1, "mandate": MANDATE}),
        ("currency", {"currency": "USD"}),
        ("payee_account", {"payee_account": "bob@SBI"}),
        ("description", {"description": "a\nb"}),
        ("expires_in", {"expires_in": {"seconds": 30 * 86_400 + 1}}),
        ("payer", {"payer": "alice@ICICI"}),
        ("is_manual_capture", {"amount_minor": 0, "mandate": MANDATE, "is_manual_capture": True}),
        ("metadata", {"metadata": dict.fromkeys(map(str, range(21)), "")}),
        ("metadata", {"metadata": {"a": "é" * 1024}}),
        ("metadata", {"metadata": {"a": "\0"}}),
        ("idempotency_key", {"idempotency_key": "another"}),
        ("mandate.period", {"mandate": MANDATE | {"period": 99}}),
        ("mandate.starts_at", {"mandate": MANDATE | {"starts_at": {"seconds": 1}}}),
        ("mandate.per_charge_minor", {"mandate": MANDATE | {"per_charge_minor": 101}}),
        ("mandate.ends_at", {"mandate": MANDATE | {"ends_at": {"seconds": int(time.time())}}}),
        ("mandate.time_zone", {"mandate": MANDATE | {"time_zone": "UTC"}}),
    ],
)
def test_an_invalid_request_names_its_field_and_is_not_recorded(parties, field, fields):
    bob, request_id = parties[0], new_id()
    assert refusal(bob.create, request_id=request_id, **fields).startswith(f"INVALID_ARGUMENT {field}:")
    assert refusal(bob, "GetPaymentRequest", request_id=request_id).startswith("NOT_FOUND")


def test_only_a_merchant_asks_only_the_named_payer_pays_and_only_the_link_shows_a_request(nodes, parties):
    bob, alice, charlie, anybody = parties
    created = bob.create(payer="alice")
    assert "is not a merchant" in refusal(alice.create, payee_account="alice@HDFC")
    assert refusal(bob.create, payee_account="alice@HDFC").startswith("PERMISSION_DENIED")
    assert refusal(charlie.approve, created).startswith("PERMISSION_DENIED")
    assert refusal(charlie.approve, created, payer_account="alice@ICICI").startswith("PERMISSION_DENIED")
    assert [each("GetOwnCheckout", link=created.url).is_for_another_payer for each in (alice, charlie)] == [
        False,
        True,
    ]
    for method in ("GetPaymentRequest", "CancelPaymentRequest"):
        assert refusal(alice, method, request_id=created.request_id).startswith("NOT_FOUND")
    wrong = created.url[:-8] + "A" * 8
    for error in (refusal(anybody, "GetCheckout", link=wrong), refusal(alice.approve, created, link=wrong)):
        assert error.startswith("NOT_FOUND")
        assert wrong[5:25] not in error
    logs = [path for path in nodes.folder.iterdir() if path.suffix in (".log", ".json", ".stderr")]
    assert not [path.name for path in logs if created.url[5:] in path.read_text()]


def test_a_former_merchant_gets_no_more_money_but_retries_are_still_answered(nodes, parties):
    bob, alice, *_ = parties
    unpaid, subscription = bob.create(), bob.create(mandate=MANDATE)
    approved = alice.approve(subscription)
    charged = bob.charge(approved.mandate_id, 1)
    nodes.change_user("bob", remove_merchant=True)
    try:
        assert refusal(alice.approve, unpaid).startswith("NOT_FOUND")
        assert "is not a merchant" in refusal(bob.charge, approved.mandate_id, 1)
        assert alice.approve(subscription, payment_id=approved.payment_id) == approved
        assert bob.charge(approved.mandate_id, 1, payment_id=charged.payment_id) == charged
        assert bob.create(request_id=unpaid.request_id) == unpaid
    finally:
        nodes.change_user("bob", merchant=MERCHANT)


def test_an_audit_reads_more_large_records_than_fit_into_one_message(nodes, parties):
    bob, metadata = parties[0], {"a": '"' * 2047}
    terms = {"payer_account": "bob@HDFC", "payee_account": "alice@HDFC", "amount_minor": 1, "currency": "INR"}
    batches = (
        payment_pb2.PayManyRequest(
            payments=[{"payment_id": new_id(), "metadata": metadata, **terms} for _ in range(50)]
        )
        for _ in range(80)
    )
    stream = payment_pb2_grpc.PaymentServiceStub(bob.channel).PayMany(batches, metadata=bob.metadata)
    assert sum(bool(result.outcome) for response in stream for result in response.results) == 4000
    assert nodes.audit().findings == []


def test_only_a_client_that_knows_an_anchored_period_grants_it_and_the_merchant_reads_its_bounds(parties):
    bob, alice, _, _ = parties
    created = bob.create(amount_minor=0, mandate=MANDATE | {"period": checkout_pb2.PERIOD_ANCHORED_WEEK})
    assert "the period anchored_week, which your client does not support" in refusal(alice.approve, created)
    mandate_id = alice.approve(created, known_periods=[checkout_pb2.PERIOD_ANCHORED_WEEK]).mandate_id
    assert [bob.charge(mandate_id, 60).reason for _ in range(2)] == [0, Reason.MANDATE_PERIOD_LIMIT_EXCEEDED]
    mandate = bob("GetMandate", mandate_id=mandate_id).mandate
    start_s, end_s = mandate.period_starts_at.seconds, mandate.period_ends_at.seconds
    assert start_s <= mandate.terms.starts_at.seconds < start_s + 86_400
    assert (end_s - start_s, mandate.period_charged_minor) == (7 * 86_400, 60)
