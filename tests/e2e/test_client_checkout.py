"""Payment requests, mandates and metadata through the asyncio client, and the shell with its blocking client."""

import asyncio
import re
from datetime import UTC, datetime, timedelta

import pytest

import interbank
from interbank.names import transaction_id_from_key
from orchestrator.shell.checkout import render_event
from tests.support.running_cluster import run_lines

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

TERMS = interbank.MandateTerms(per_charge_minor=300, per_period_minor=100_000, period="month")


@pytest.fixture
async def clients(cluster):
    """Provide the clients of the shop, of alice, and of nobody."""
    options = f"localhost:{cluster.gateway_port}", cluster.folder / "certs", "shell"
    shop, alice, nobody = (interbank.AsyncClient(*options) for _ in range(3))
    async with shop, alice, nobody:
        await shop.login("shop", "shop123")
        await alice.login("alice", "alice123")
        yield shop, alice, nobody


async def listed(items):
    return [item async for item in items]


@pytest.fixture
def key(request):
    return request.node.name


@pytest.mark.ci
async def test_a_request_is_paid_once_and_its_mandate_is_charged_until_it_is_revoked(clients, key):
    shop, alice, nobody = clients
    cursor = (await shop.events_page("now")).cursor
    options = {"idempotency_key": key, "metadata": {"order": "17"}, "mandate": TERMS, "description": "Tea"}
    request = await shop.create_payment_request("shop@HDFC", "5", "INR", **options)
    assert await shop.create_payment_request("shop@HDFC", "5", "INR", **options) == request
    assert (request.status, request.idempotency_key, request.metadata) == ("open", key, {"order": "17"})
    assert (await nobody.checkout(request.url)).mandate == TERMS
    with pytest.raises(interbank.InvalidArgument, match="grants_mandate"):
        await alice.approve(request.url, "alice@ICICI")
    first, second = [await alice.approve(request.url, "alice@ICICI", grants_mandate=True) for _ in range(2)]
    assert (first.moved_minor, first.request_id, second.reason) == (
        500,
        request.request_id,
        "request_already_paid",
    )
    assert (await alice.checkout(request.url, as_payer=True)).payment.payment_id == first.payment_id
    assert (await shop.cancel_payment_request(key)).status == "paid"

    mandate_id, options = first.mandate_id, {"idempotency_key": f"{key}/1", "metadata": {"month": "1"}}
    charge, again = [await shop.charge(mandate_id, "3", "INR", **options) for _ in range(2)]
    assert (charge.moved_minor, charge.metadata, again.replayed) == (300, {"month": "1"}, True)
    assert (await shop.charge(mandate_id, amount_minor=301)).reason == "mandate_charge_limit_exceeded"
    assert (await listed(alice.mandates()))[0] == (mandate := await alice.mandate(mandate_id))
    assert (mandate.period_charged_minor, mandate.metadata) == (300, {})
    assert (await alice.revoke_mandate(mandate_id)).revoked_by == "alice"
    assert (await shop.charge(mandate_id, amount_minor=1)).reason == "mandate_revoked"

    events = await listed(shop.events(cursor))
    assert [each.payment_request.status for each in events if each.payment_request] == ["open", "paid"]
    assert [each.mandate.status for each in events if each.mandate] == ["active", "revoked"]
    watched = [payment for each in events for payment in render_event("shop", each).fields["payments"]]
    assert [each["amount_minor"] for each in watched if each["outcome"] == "committed"] == [500, 300]


@pytest.mark.ci
async def test_metadata_and_the_key_come_back_only_to_whoever_set_them(clients, key):
    shop, alice, _ = clients

    def marked(name):
        return {"idempotency_key": f"{key} {name}", "metadata": {"step": name}}

    order = "alice@ICICI", "shop@HDFC", "2", "INR"
    await alice.pay(*order, **marked("pay"))
    await alice.pay_many([interbank.PaymentOrder.create(*order, **marked(name)) for name in ("one", "two")])
    await asyncio.gather(*(alice.authorize(*order, **marked(name)) for name in ("kept", "dropped")))
    await shop.refund(transaction_id_from_key(f"{key} pay", "alice"), **marked("refund"))
    await shop.capture(transaction_id_from_key(f"{key} kept", "alice"), **marked("capture"))
    await shop.void(transaction_id_from_key(f"{key} dropped", "alice"), **marked("void"))
    for client, names in ((alice, "pay one two kept dropped"), (shop, "refund capture void")):
        views = [each for each in await listed(client.history()) if each.idempotency_key.startswith(key)]
        seen = {each.idempotency_key: each.metadata for each in views}
        assert seen == {f"{key} {name}": {"step": name} for name in names.split()}


@pytest.mark.ci
async def test_requests_are_listed_across_pages_and_by_status(clients, key, monkeypatch):
    shop, *_ = clients
    monkeypatch.setattr("interbank.checkout.HISTORY_PAGE_SIZE", 1)
    options = {"end_to_end_id": key[-20:], "expires_in": timedelta(days=1), "capture": "manual"}
    made = [await shop.create_payment_request("shop@HDFC", "1", "INR", **options) for _ in range(3)]
    await shop.cancel_payment_request(made[1].request_id)
    assert await listed(shop.payment_requests(status="open", end_to_end_id=key[-20:])) == [made[2], made[0]]


@pytest.mark.ci
def test_the_shell_takes_a_subscription_from_its_request_to_its_revocation(cluster):
    create = "request create to HDFC memo Club mandate 9 per day each 5 until 2999-12 id club"
    _, (club, order) = run_lines(cluster, "shop", create, "request create 4 to HDFC --manual from bob id order")
    club_link, order_link = (f"approve {each['payment_request']['url']} from HDFC" for each in (club, order))
    lines = order_link, "yes", f"{order_link} accept 4", order_link, f"{club_link} --mandate", "mandate ls"
    _, (unasked, _, approved, repeated, granted, listed) = run_lines(cluster, "bob", *lines)
    assert "cannot be asked for confirmation; to approve it, end the line with `accept 4.00`" in unasked["error"]
    assert (approved["payment"]["kind"], repeated["is_repeat"]) == ("authorization", True)
    mandate_id = granted["payment"]["mandate_id"]
    assert listed["mandates"][0]["mandate_id"] == mandate_id

    charge = f"charge {mandate_id} 5 id club-1"
    shown = cluster.shell(
        "shop",
        charge,
        charge,
        f"capture {approved['payment']['payment_id']} of bob id club-2",
        "request ls paid",
        "request show club",
    )
    assert shown.count("Charged ₹5.00 to shop@HDFC from bob@HDFC") == 2
    assert re.search(r"₹4.00 +authorized by bob@HDFC", shown)
    _, (cancelled, unknown) = run_lines(cluster, "shop", "request cancel order", "request show nothing")
    assert cancelled["error"] == "'order' was not cancelled: bob@HDFC has approved it"
    assert "'nothing'" in unknown["error"]

    days = f"{datetime.now(UTC).year - 1}-01..2999-01"
    lines = f"history kind payment with shop during {days}", f"mandate revoke {mandate_id}", "mandate ls"
    shown = cluster.shell("bob", *lines, "history during 2020-01")
    assert (shown.count("charged"), shown.count("captured")) == (1, 0)
    assert re.search("revoked by bob.*No payments", shown, re.DOTALL)
    assert "Not charged: the mandate was revoked" in cluster.shell("shop", f"charge {mandate_id} 1", expect=3)
    entries = cluster.shell("bob", "statement at HDFC --format camt053").split("<Ntry>")
    assert sum("<Cd>RDDT</Cd>" in entry for entry in entries) == 2  # with the capture
