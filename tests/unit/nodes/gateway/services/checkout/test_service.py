"""The guards of requests and mandates that depend on the registry, the clock or a restart."""

import time
from datetime import datetime
from functools import partial
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest

from interbank.names import payment_id_from_key
from interbank.v1 import checkout_pb2
from nodes.common.clock import clock
from nodes.core.mandates import format_mandate_id
from nodes.core.models import Reason
from nodes.core.roles import Role
from nodes.gateway.services.checkout.service import CheckoutService
from nodes.storage.search.reader import search_requests
from tests.support.gateway.calling import approval, assert_fields, payment, refusal
from tests.support.gateway.switch import TERMS


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"limits": {"per_payment_minor": 5}}, Reason.NONE),
        ({"limits": {"per_payment_minor": 4}}, Reason.USER_LIMIT_EXCEEDED),
        ({"is_disabled": True}, Reason.PAYER_DISABLED),
        ({"role": Role.AUDITOR, "remove_merchant": True}, Reason.PAYER_DISABLED),
    ],
)
async def test_after_a_restart_a_charge_obeys_the_record_of_a_payer_without_a_session(services, change, reason):
    mandate_id = await services.grant()
    await services.gateway.change("alice", end_sessions=True, **change)
    await services.fail_over()
    assert (await services.order("bob", "Charge", mandate_id=mandate_id, amount_minor=5)).reason == reason


async def test_a_payer_who_is_also_a_merchant_cannot_charge_her_own_mandate(services):
    charge = services.order("alice", "Charge", mandate_id=await services.grant(), amount_minor=1)
    assert await refusal(charge) == "PERMISSION_DENIED"


@pytest.mark.parametrize("change", [{"is_disabled": True}, {"remove_merchant": True}])
async def test_the_open_link_of_a_disabled_or_former_merchant_is_neither_shown_nor_paid(services, change):
    link = await services.ask(amount_minor=5)
    await services.gateway.change("bob", **change)
    assert await refusal(services.call("alice", "GetCheckout", link=link)) == "NOT_FOUND link"
    assert await refusal(services.call("alice", "Approve", **approval(link))) == "NOT_FOUND link"
    assert (await services.call("alice", "CheckLinks", links=[link])).is_open == [False]


async def test_a_link_counts_as_open_only_with_its_secret_and_until_it_is_paid_or_expires(services, monkeypatch):
    link, paid = await services.ask(amount_minor=5), await services.ask(amount_minor=5)
    await services.call("alice", "Approve", **approval(paid))
    guessed = link[:-10] + ("B" if link[-10] == "A" else "A") + link[-9:]
    checked = await services.call("alice", "CheckLinks", links=[link, paid, guessed, "nonsense", link])
    assert checked.is_open == [True, False, False, False, True]
    assert not (await services.call("alice", "CheckLinks")).is_open
    expires_at = (await services.call("alice", "GetCheckout", link=link)).checkout.expires_at
    monkeypatch.setattr(clock, "now_us", expires_at.ToMicroseconds)
    assert (await services.call("alice", "CheckLinks", links=[link])).is_open == [False]


async def test_a_former_merchant_gains_nothing_from_the_key_of_another_transaction(services):
    mandate_id, key = (
        await services.grant(),
        (await services.order("bob", "Pay", **payment("bob", "alice"))).payment_id,
    )
    await services.gateway.change("bob", remove_merchant=True)
    for method, fields in (
        ("Charge", {"payment_id": key, "mandate_id": mandate_id}),
        ("CreatePaymentRequest", {"request_id": key}),
    ):
        assert await refusal(services.call("bob", method, amount_minor=1, **fields)) == "PERMISSION_DENIED"


async def test_an_approval_needs_another_account_of_the_caller_and_is_shown_only_to_its_payer(services):
    link = await services.ask(amount_minor=5)
    for user, wrong, error in [
        ("bob", {}, "PERMISSION_DENIED"),
        ("bob", {"payer_account": "bob@HDFC"}, "INVALID_ARGUMENT payer_account"),
        ("alice", {"payer_account": "alice"}, "INVALID_ARGUMENT payer_account"),
        ("alice", {"grants_mandate": True}, "INVALID_ARGUMENT grants_mandate"),
    ]:
        assert await refusal(services.call(user, "Approve", **approval(link, **wrong))) == error
    await services.call("alice", "Approve", **approval(link))
    views = [await services.call(user, "GetOwnCheckout", link=link) for user in ("alice", "bob")]
    assert [view.HasField("payment") for view in views] == [True, False]


async def test_only_a_committed_approval_with_terms_is_a_mandate(services):
    asked = (
        await services.call("bob", "CreatePaymentRequest", request_id=str(uuid4()), mandate=TERMS)
    ).payment_request
    await services.call("bob", "CancelPaymentRequest", request_id=asked.request_id)
    declined = await services.order("alice", "Approve", **approval(asked.url, grants_mandate=True))
    plain = await services.order("alice", "Approve", **approval(await services.ask(amount_minor=5)))
    for key, user in (asked.request_id, "bob"), (declined.payment_id, "alice"), (plain.payment_id, "alice"):
        mandate_id = format_mandate_id((UUID(key).bytes, user))
        assert await refusal(services.call(user, "GetMandate", mandate_id=mandate_id)) == "NOT_FOUND mandate_id"


async def test_a_stranger_cannot_tell_that_a_transaction_exists_by_listing_with_its_id(services):
    paid = (await services.order("alice", "Pay", **payment())).transaction_id
    await services.gateway.add("carol")
    listing = partial(services.call, method="ListPayments")
    assert await refusal(listing("carol", page_token=paid)) == "INVALID_ARGUMENT page_token"
    assert await refusal(listing("bob", filter={"request_id": paid})) == "INVALID_ARGUMENT request_id"
    assert not (await listing("carol", filter={"request_id": paid})).payments


async def test_a_wrong_index_does_not_reveal_the_requests_of_another_merchant(services, monkeypatch):
    await services.ask(amount_minor=5)
    monkeypatch.setattr(
        "nodes.gateway.services.checkout.service.search_requests",
        lambda store, _merchant, *rest: search_requests(store, "bob", *rest),
    )
    for user, count in ("bob", 1), ("alice", 0):
        page = await services.call(user, "ListPaymentRequests", status=checkout_pb2.PAYMENT_REQUEST_STATUS_OPEN)
        assert len(page.payment_requests) == count


async def test_a_merchant_with_two_accounts_must_choose_one_except_in_a_repeat(services):
    create, key = partial(services.call, "bob", "CreatePaymentRequest", amount_minor=1), str(uuid4())
    first = await create(request_id=key)
    await services.gateway.change("bob", accounts=[{"bank": "ICICI"}])
    assert (await create(request_id=key)).payment_request == first.payment_request
    assert await refusal(create(request_id=str(uuid4()))) == "INVALID_ARGUMENT payee_account"


async def test_a_stale_database_neither_creates_nor_cancels_a_request(services):
    await services.ask(request_id=(key := str(uuid4())), amount_minor=1)
    services.gateway.engine.divergence.gateway_error = "stale"
    assert await refusal(services.ask()) == "UNAVAILABLE"
    assert await refusal(services.call("bob", "CancelPaymentRequest", request_id=key)) == "UNAVAILABLE"


async def test_a_link_and_a_mandate_have_expired_as_soon_as_their_time_has_passed(services, monkeypatch):
    ends_at_s, key = int(time.time()) + 120, str(uuid4())
    ask = partial(services.ask, mandate=TERMS | {"ends_at": {"seconds": ends_at_s}}, expires_in={"seconds": 60})
    granted = await services.order("alice", "Approve", **approval(await ask(), grants_mandate=True))
    link = await ask(request_id=key)
    monkeypatch.setattr(clock, "now_us", lambda: (ends_at_s + 1) * 10**6)
    shown = (await services.call("alice", "GetCheckout", link=link)).checkout
    ended = (await services.call("bob", "CancelPaymentRequest", request_id=key)).payment_request
    assert shown.status == ended.status == checkout_pb2.PAYMENT_REQUEST_STATUS_EXPIRED
    found = await services.call("bob", "GetMandate", mandate_id=granted.mandate_id)
    assert found.mandate.status == checkout_pb2.MANDATE_STATUS_EXPIRED


async def test_pages_list_each_mandate_once(services):
    granted = [await services.grant() for _ in range(3)]
    first = await services.call("alice", "ListMandates", page_size=2)
    rest = await services.call("alice", "ListMandates", page_token=first.next_page_token)
    assert [mandate.mandate_id for mandate in (*first.mandates, *rest.mandates)] == granted[::-1]


@pytest.mark.slow
async def test_a_request_and_its_link_show_every_term_that_the_merchant_chose(services):
    await services.gateway.change(
        "bob",
        merchant={"name": "Shop", "origins": ["https://a.example", "https://b.example"]},
        accounts=[{"bank": "ICICI"}],
    )
    public = {"payee_account": "bob@ICICI", "amount_minor": 7, "description": "tea", "is_manual_capture": True}
    terms = public | {"request_id": str(uuid4()), "end_to_end_id": "INV-1", "return_url": "https://b.example"}
    before_s = int(time.time())
    created = await services.call(
        "bob", "CreatePaymentRequest", payer="Alice", expires_in={"seconds": 600}, **terms
    )
    asked = created.payment_request
    assert_fields(asked, **terms, payer="alice", currency="INR")
    assert before_s <= asked.expires_at.seconds - 600 <= time.time()
    shown = (await services.call("alice", "GetOwnCheckout", link=f" {asked.url}?from=mail\n")).checkout
    assert_fields(shown, **public, url=asked.url, expires_at=asked.expires_at)
    assert shown.return_url == f"https://b.example?payment_request={asked.request_id}"

    await services.gateway.change("bob", merchant={"name": "Shop", "origins": ["https://a.example"]})
    assert not (await services.call("alice", "GetOwnCheckout", link=asked.url)).checkout.return_url


@pytest.mark.slow
async def test_a_request_that_is_created_again_after_its_payment_is_shown_as_paid(services):
    create = partial(
        services.call, "bob", "CreatePaymentRequest", request_id=str(uuid4()), amount_minor=5, mandate=TERMS
    )
    paid = await services.order(
        "alice", "Approve", **approval((await create()).payment_request.url, grants_mandate=True)
    )
    assert_fields(
        (await create()).payment_request,
        status=checkout_pb2.PAYMENT_REQUEST_STATUS_PAID,
        payer_account="alice@HDFC",
        payment_transaction_id=paid.transaction_id,
        mandate_id=paid.mandate_id,
        ended_at=paid.decided_at,
    )


@pytest.mark.slow
async def test_the_period_of_a_mandate_begins_at_midnight_in_the_clusters_time_zone(services, monkeypatch):
    gateway, zone = services.gateway, ZoneInfo("Asia/Kolkata")
    parts = gateway.engine, gateway.audit, gateway.submitter, gateway.access
    services.checkout = CheckoutService(*parts, time_zone=zone, base_url="https://pay.example/")
    assert (await services.ask()).startswith("https://pay.example/pay/")
    mandate_id = await services.grant()
    await services.order("bob", "Charge", mandate_id=mandate_id, amount_minor=3)
    today = (await services.call("alice", "GetMandate", mandate_id=mandate_id)).mandate
    assert f"{datetime.fromtimestamp(today.period_starts_at.seconds, zone):%H:%M}" == "00:00"
    monkeypatch.setattr(clock, "now_us", today.period_ends_at.ToMicroseconds)
    tomorrow = (await services.call("alice", "GetMandate", mandate_id=mandate_id)).mandate
    assert_fields(tomorrow, period_starts_at=today.period_ends_at, period_charged_minor=0)


@pytest.mark.slow
async def test_each_listed_mandate_has_its_own_merchant_charges_and_status(services):
    granted, received = await services.grant(), await services.grant("bob", "alice")
    for amount_minor in (1, 2, 5):  # The last charge exceeds the limit.
        await services.order("bob", "Charge", mandate_id=granted, amount_minor=amount_minor)
    await services.call("alice", "RevokeMandate", mandate_id=received)
    newer, older = (await services.call("alice", "ListMandates")).mandates
    assert_fields(
        newer, payer_account="bob@HDFC", merchant_name="Attic", period_charged_minor=0, revoked_by="alice"
    )
    assert_fields(older, payee_account="bob@HDFC", merchant_name="Shop", period_charged_minor=3, revoked_by="")
    assert (await services.call("alice", "ListMandates", granted_only=True)).mandates == [older]
    as_operator = partial(services.call, "dave", "ListUserMandates", user="alice", page_size=1)
    assert (await as_operator(page_token=(await as_operator()).next_page_token)).mandates == [older]


@pytest.mark.slow
async def test_a_charge_keeps_its_details_and_its_refund_names_the_same_order(services):
    details = {
        "mandate_id": await services.grant(),
        "memo": "May",
        "end_to_end_id": "INV-5",
        "metadata": {"a": "b"},
        "idempotency_key": "may",
    }
    charged = await services.order(
        "bob", "Charge", payment_id=payment_id_from_key("may"), amount_minor=5, **details
    )
    assert_fields(charged, **details)
    refund = await services.order("bob", "Refund", original_idempotency_key="may", memo="sorry")
    assert_fields(
        refund, memo="sorry", description="May", end_to_end_id="INV-5", original_mandate_id=charged.mandate_id
    )


@pytest.mark.slow
async def test_links_of_two_merchants_with_the_same_request_id_stay_apart(services):
    key = str(uuid4())
    links = [await services.ask(merchant, request_id=key, amount_minor=5) for merchant in ("alice", "bob")]
    assert (await services.order("alice", "Approve", **approval(links[1]))).payee_account == "bob@HDFC"
    assert (await services.call("alice", "CheckLinks", links=links)).is_open == [True, False]
    assert (await services.call("bob", "GetCheckout", link=links[0])).checkout.merchant_name == "Attic"


@pytest.mark.slow
async def test_a_link_shows_an_approval_in_flight_only_to_its_payer_and_only_on_that_link(services):
    link, other = await services.ask(), await services.ask()
    approving = await services.begin_approval(await services.log_in("alice"), link)
    vote, services.vote = services.vote, lambda: None
    for user, url, is_shown in ("alice", link, True), ("alice", other, False), ("bob", link, False):
        assert (await services.call(user, "GetOwnCheckout", link=url)).HasField("payment") == is_shown
    vote()
    await approving


@pytest.mark.slow
async def test_a_page_token_of_requests_remembers_its_filter(services):
    links = [await services.ask(amount_minor=5, end_to_end_id=text) for text in "ABA"]
    first = await services.call("bob", "ListPaymentRequests", end_to_end_id="A", page_size=1)
    rest = partial(services.call, "bob", "ListPaymentRequests", page_token=first.next_page_token)
    assert [request.url for request in (await rest()).payment_requests] == links[:1]
    assert await refusal(rest(end_to_end_id="B")) == "INVALID_ARGUMENT page_token"


async def test_a_sandbox_returns_the_payer_to_any_plain_http_address(services):
    services.gateway.registry.is_sandbox = True
    link = await services.ask(amount_minor=5, return_url="http://127.0.0.1:3000/done")
    shown = (await services.call("alice", "GetOwnCheckout", link=link)).checkout
    assert shown.return_url == f"http://127.0.0.1:3000/done?payment_request={shown.request_id}"
    services.gateway.registry.is_sandbox = False
    assert not (await services.call("alice", "GetCheckout", link=link)).checkout.return_url
