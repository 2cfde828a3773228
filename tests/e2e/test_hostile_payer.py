"""A payer chooses every id, key and reference that it can, and the shop's view of its orders stays correct."""

import csv
import io
import re
from contextlib import ExitStack
from itertools import chain
from uuid import uuid4

import httpx
import pytest

from interbank import InvalidArgument, MandateTerms, NotFound
from interbank.names import payment_id_from_key, transaction_id_from_key
from tests.support.http_api import log_in, post, tls_context
from tests.support.running_cluster import DEADLINE_S, RunningCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.ci]

TERMS = MandateTerms(per_charge_minor=500, per_period_minor=5000, period="month")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("hostile"), is_web=True, has_sbi=False) as cluster:
        cluster.run("up")
        yield cluster
        cluster.run("audit")


def client_of(user):
    @pytest.fixture(scope="module", name=user)
    def client(cluster):
        with cluster.client(user) as connected:
            yield connected

    return client


_alice, _bob, _shop = [client_of(user) for user in ("alice", "bob", "shop")]


@pytest.fixture(scope="module")
def api(cluster):
    """Provide the shop's client of the HTTP API."""
    context = tls_context(cluster)
    with httpx.Client(base_url=cluster.api_url, verify=context, timeout=DEADLINE_S, trust_env=False) as client:
        client.headers["Authorization"] = f"Bearer {log_in(client, 'shop').json()['token']}"
        yield client


@pytest.fixture(scope="module")
def console(cluster):
    """Return a function that logs a user in to the console."""

    def console(user):
        headers = {"Origin": cluster.console_url, "Accept": "text/html"}
        client = stack.enter_context(
            httpx.Client(base_url=cluster.console_url, headers=headers, timeout=DEADLINE_S, trust_env=False)
        )
        assert client.post("/login", data={"user": user, "password": f"{user}123"}).is_redirect
        return client

    with ExitStack() as stack:
        yield console


@pytest.fixture
def key():
    """Return the shop's key of an order, which a payer can guess."""
    return f"order-{uuid4().hex[:8]}"


def ask(shop, key=None, amount_minor=400, **options):
    return shop.create_payment_request(
        "shop@HDFC", amount_minor=amount_minor, currency="INR", idempotency_key=key, **options
    )


def approve(payer, request, key=None, account="alice@ICICI"):
    result = payer.approve(request.url, account, idempotency_key=key, grants_mandate=request.mandate is not None)
    assert result.outcome == "committed"
    return result


def pay_a_little(payer, key, account="alice@ICICI", **options):
    return payer.pay(account, "shop@HDFC", amount_minor=1, currency="INR", idempotency_key=key, **options)


def ids_in(text):
    return set(re.findall(r"txn_[\w-]+", text))


# -- keys and ids ---------------------------------------------------------------


@pytest.mark.parametrize("has_request", [True, False])
def test_the_key_of_an_order_never_finds_a_strangers_payment(cluster, alice, shop, api, key, has_request):
    if has_request:
        ask(shop, key)
    stray = pay_a_little(alice, key)
    for payer in ("", "alice"):
        assert api.get(f"/v1/payments/{key}", params={"payer": payer}).status_code == 404
        assert post(api, "refunds", original_id=key, original_payer=payer).status_code == 404
        with pytest.raises(NotFound):
            shop.payment(key, payer=payer)
        with pytest.raises(NotFound):
            shop.refund(key, payer=payer)
    assert "paid" not in cluster.shell("shop", f"payment {key}", expect=1)
    assert alice.payment(key).transaction_id == stray.transaction_id
    assert shop.payment(stray.transaction_id).refunded_minor == 0


def test_a_uuid_with_a_payer_lists_both_the_shops_request_and_that_payers_payment(alice, shop, key):
    request, stray = ask(shop, key), pay_a_little(alice, key)
    for call in (shop.payment, shop.refund):
        with pytest.raises(InvalidArgument) as error:
            call(payment_id_from_key(key), payer="alice")
        assert ids_in(error.value.message) == {request.transaction_id, stray.transaction_id}


def test_a_uuid_finds_a_strangers_payment_only_together_with_its_payer(cluster, alice, shop, api, console):
    stray = pay_a_little(alice, uuid := str(uuid4()))
    for call in (shop.payment, shop.refund, shop.capture, shop.void):
        with pytest.raises(NotFound):
            call(uuid)
    for response in (
        api.get(f"/v1/payments/{uuid}"),
        post(api, "refunds", original_id=uuid),
        *(post(api, f"authorizations/{uuid}/{action}") for action in ("capture", "void")),
        console("shop").get(f"/payments/{uuid}"),
    ):
        assert response.status_code == 404
    for command in ("payment", "refund"):
        cluster.shell("shop", f"{command} {uuid}", expect=1)
    assert alice.payment(uuid).transaction_id == stray.transaction_id
    assert shop.refund(uuid, payer="alice").original_transaction_id == stray.transaction_id


def test_an_approval_under_the_id_of_a_capture_leads_to_its_own_voided_authorization(alice, shop, api):
    first, second = ask(shop, capture="manual"), ask(shop, capture="manual")
    approve(alice, first)
    capture = shop.capture(first)
    approve(alice, second, capture.payment_id)
    shop.void(second)
    request = api.get(f"/v1/payment_requests/{second.request_id}").json()
    payment = api.get(f"/v1/payments/{request['payment_transaction_id']}").json()
    assert (payment["kind"], payment["authorization_state"]) == ("authorization", "voided")
    assert api.get(f"/v1/payments/{request['payment_id']}", params={"payer": "alice"}).status_code == 400


def test_two_payers_who_approve_under_one_key_each_have_their_own_payment(alice, bob, shop, key):
    requests = ask(shop, amount_minor=100), ask(shop, amount_minor=200)
    approve(alice, requests[0], key)
    approve(bob, requests[1], key, "bob@HDFC")
    paid = [shop.payment(shop.payment_request(it.transaction_id).payment_transaction_id) for it in requests]
    assert [(it.payer_account, it.amount_minor) for it in paid] == [("alice@ICICI", 100), ("bob@HDFC", 200)]


def test_the_console_refunds_the_payment_on_the_screen(alice, shop, console):
    mandate_id = approve(alice, ask(shop, mandate=TERMS)).mandate_id
    charge = shop.charge(mandate_id, amount_minor=500)
    purchase = approve(alice, ask(shop, amount_minor=50), charge.payment_id)
    browser = console("shop")
    form = browser.get(f"/account/payments/{purchase.transaction_id}/actions").text
    fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="(.*?)"', form))
    assert browser.post("/account/transactions", data=fields | {"action": "refund"}).is_success
    assert [shop.payment(it.transaction_id).refunded_minor for it in (purchase, charge)] == [50, 0]
    listed = console("dave").get(f"/payments/{charge.payment_id}")
    assert (listed.status_code, ids_in(listed.text)) == (400, {purchase.transaction_id, charge.transaction_id})
    assert charge.transaction_id in browser.get(f"/payments/{charge.payment_id}").text


def test_another_users_id_looks_like_one_that_does_not_exist(alice, bob, shop, key):
    request = ask(shop, capture="manual")
    for existing in (approve(alice, request).transaction_id, request.transaction_id):
        for call in (
            bob.payment,
            bob.refund,
            bob.capture,
            bob.void,
            bob.payment_request,
            bob.cancel_payment_request,
        ):
            messages = set()
            for name in (existing, transaction_id_from_key(key, "alice")):
                with pytest.raises(NotFound) as error:
                    call(name)
                messages.add(error.value.message.replace(name, "ID"))
            assert len(messages) == 1
    assert shop.void(request.transaction_id).outcome == "committed"


def test_a_damaged_id_is_an_error_and_moves_no_money(cluster, alice, shop, api):
    paid = pay_a_little(alice, None).transaction_id
    for damaged in (paid[:-1], paid[:-4], f"{paid}A", paid.lower(), "txn_"):
        for response in (
            *(
                api.get(f"/v1/{path}{damaged}")
                for path in ("payments/", "payment_requests/", "payments?request_id=")
            ),
            *(post(api, f"payment_requests/{damaged}/{action}") for action in ("cancel", "capture", "void")),
            *(post(api, "refunds", **{field: damaged}) for field in ("original_id", "request_id")),
        ):
            assert (response.status_code, "complete and unchanged" in response.text) == (400, True)
    for command in ("show", "explain"):
        assert "complete and unchanged" in cluster.run("payment", command, paid[:-1], expect=1).stderr
    assert "no user has a payment 'typo'" in cluster.run("payment", "show", "typo", expect=1).stderr
    for command in ("payment", "request show", "history request"):
        done = cluster.run("shell", "-u", "shop", "-e", f"{command} {paid[:-1]}", password="shop123", expect=1)
        assert "complete and unchanged" in done.stderr
    assert shop.payment(paid).refunded_minor == 0


def test_a_transaction_id_is_refused_as_a_key_but_other_text_with_its_prefix_is_a_key(alice, api, key):
    paid = pay_a_little(alice, f"txn_{key}")
    assert alice.payment(f"txn_{key}").transaction_id == paid.transaction_id
    with pytest.raises(InvalidArgument, match="not an idempotency key"):
        pay_a_little(alice, paid.transaction_id)
    assert post(api, "refunds", paid.transaction_id, original_id=paid.transaction_id).status_code == 400


def test_an_operator_voids_only_the_authorization_that_is_named(cluster, alice, bob, key):
    own = alice.authorize("alice@ICICI", "shop@HDFC", "1", "INR", idempotency_key=key)
    other = bob.authorize("bob@HDFC", "shop@HDFC", "1", "INR", idempotency_key=key)
    void = "payment", "void", "--reason", "test"
    assert "--of" in cluster.run(*void, key, expect=2).stderr
    assert ids_in(cluster.run(*void, own.payment_id, expect=1).stderr) == {
        own.transaction_id,
        other.transaction_id,
    }
    cluster.run(*void, own.transaction_id)
    assert [payer.payment(key).authorization_state for payer in (alice, bob)] == ["voided", "authorized"]
    shown = cluster.run("payment", "show", other.transaction_id).stdout
    assert ids_in(shown) == {other.transaction_id}
    assert ids_in(cluster.run("payment", "explain", other.transaction_id).stdout) == {other.transaction_id}


# -- following an order ---------------------------------------------------------


def test_a_request_shows_what_was_authorized_captured_and_refunded(cluster, alice, shop, api, key):
    def state():
        found = api.get(f"/v1/payment_requests/{key}").json()
        amounts = (int(found[f"{name}_minor"]) for name in ("authorized", "captured", "refunded"))
        return found["status"], found["payment_state"], *amounts

    request = ask(shop, key, capture="manual")
    assert state() == ("open", None, 0, 0, 0)
    approve(alice, request)
    assert state() == ("paid", "authorized", 400, 0, 0)
    cluster.shell("shop", f"capture {key} 3")
    assert state() == ("paid", "captured", 400, 300, 0)
    cluster.shell("shop", f"refund {request.transaction_id} 1")
    assert state() == ("paid", "partially_refunded", 400, 300, 100)
    assert "₹3.00 captured, ₹3.00 refunded" in cluster.shell("shop", f"refund {key}", f"request show {key}")
    assert state() == ("paid", "refunded", 400, 300, 300)


@pytest.mark.parametrize(
    ("ending", "badge", "receipt"),
    [
        ("void", "voided", "Your reservation of ₹4.00 was released"),
        ("refund", "refunded", "You were refunded ₹4.00"),
        ("cancel_payment_request", "cancelled", "This request was cancelled"),
    ],
)
def test_every_page_shows_how_an_order_has_ended(alice, shop, console, key, ending, badge, receipt):
    request = ask(shop, key, capture="manual" if ending == "void" else "automatic", description=key)
    if badge != "cancelled":
        approve(alice, request)
    getattr(shop, ending)(key)
    shown, operator = f'<span class="badge gray">{badge}</span>', console("dave")
    assert f"{shown} <bdi>{key}" in console("shop").get("/account/requests").text
    assert shown in operator.get(f"/payments/{request.transaction_id}").text
    assert shown in operator.get("/payments", params={"q": key}).text
    page = console("alice").get(request.url).text
    assert (receipt in page, "can take up to" in page) == (True, False)


def test_follow_ons_inherit_the_references_of_their_order_everywhere(alice, shop, api, console, key):
    start = shop.events_page("now").cursor
    request = ask(shop, key, capture="manual", description="Tea", end_to_end_id=key, mandate=TERMS)
    approval = approve(alice, request)
    capture, refund = shop.capture(request), shop.refund(request, amount_minor=100)
    charge = shop.charge(approval.mandate_id, amount_minor=5)
    charge_refund = shop.refund(charge.transaction_id)
    stray = pay_a_little(alice, key, end_to_end_id=key, memo="Tea")
    order = [it.transaction_id for it in (refund, capture, approval)]

    events = [event.payment for event in shop.events(start) if event.payment.transaction_id in order[:2]]
    for follow_on in (capture, refund, *events, alice.payment(refund.transaction_id)):
        references = follow_on.request_id, follow_on.end_to_end_id, follow_on.description, follow_on.mandate_id
        assert (references, follow_on.is_charge) == ((request.request_id, key, "Tea", approval.mandate_id), False)
    assert (len(events), charge_refund.mandate_id, charge_refund.is_charge) == (2, approval.mandate_id, False)

    def listed(client, **conditions):
        return [view.transaction_id for view in client.history(**conditions)]

    assert listed(shop, request_id=key) == listed(alice, request_id=request.transaction_id) == order
    assert listed(shop, request_id=approval.transaction_id) == order
    with pytest.raises(InvalidArgument, match="must be the ID of a payment request"):
        listed(shop, request_id=stray.transaction_id)
    assert listed(shop, end_to_end_id=key) == [stray.transaction_id, *order]
    assert listed(shop, mandate_id=approval.mandate_id) == [
        charge_refund.transaction_id,
        charge.transaction_id,
        *order,
    ]
    with pytest.raises(NotFound):
        listed(alice, request_id=key)
    assert ids_in(console("dave").get("/payments", params={"end_to_end_id": key}).text) >= set(order)

    rows = {row["transaction_id"]: row for row in csv.DictReader(io.StringIO(api.get("/v1/statements.csv").text))}
    entries = api.get("/v1/statements.camt053").text.split("<Ntry>")
    for name in order[:2]:
        assert [rows[name][it] for it in ("request_id", "end_to_end_id", "memo")] == [
            request.request_id,
            key,
            "Tea",
        ]
        [entry] = [entry for entry in entries if f"<AddtlTxInf>Tea | {name}" in entry]
        assert all(
            text in entry for text in (f"<EndToEndId>{key}<", "<Ustrd>Tea<", f"request={request.transaction_id}")
        )


def test_the_body_of_a_replay_says_that_it_is_one(alice, shop, api, key):
    asked = {"payee_account": "shop@HDFC", "amount_minor": "400", "currency": "INR"}
    assert post(api, "payment_requests", key, **asked).json()["replayed"] is False
    approve(alice, shop.payment_request(key))
    assert post(api, "payment_requests", key, **asked).json()["replayed"] is True
    assert ask(shop, key).replayed
    refunds = [post(api, "refunds", f"{key}/refund", request_id=key).json() for _ in range(2)]
    assert [refund["replayed"] for refund in refunds] == [False, True]


@pytest.mark.parametrize(
    ("path", "field", "value", "other"),
    [
        ("payment_requests", "status", "paid", "open"),
        ("payments", "kind", "refund", "payment"),
        ("events", "type", "refund.committed", "payment.committed"),
    ],
)
def test_a_cursor_remembers_its_filter_and_refuses_another(alice, shop, api, path, field, value, other):
    for _ in range(2):
        approve(alice, paid := ask(shop))
        shop.refund(paid)
        ask(shop)
    pages = [api.get(f"/v1/{path}", params={field: value, "limit": 1}).json()]
    cursor = pages[0]["next_cursor"]
    pages += [api.get(f"/v1/{path}", params={"cursor": cursor} | more).json() for more in ({}, {field: value})]
    assert pages[1]["data"] == pages[2]["data"] != []
    assert {item[field] for item in chain(*(page["data"] for page in pages))} == {value}
    assert api.get(f"/v1/{path}", params={"cursor": cursor, field: other}).status_code == 400
