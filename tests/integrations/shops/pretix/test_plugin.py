"""The plugin in an unmodified pretix, on PostgreSQL and behind TLS, with a real cluster. Run `make test-pretix`.

pretix's periodic tasks run only when a test asks for them. The letters are pretix's statuses of an order:
n is pending, p is paid, e is expired, and c is cancelled.
"""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect
from standardwebhooks import Webhook

from tests.integrations.shops.pretix.shop import (
    PAYMENT_SETTINGS,
    SCOPES,
    WEBHOOK,
    Shop,
    check_out,
    log_in_as_staff,
    refund_in_back_office,
    save_settings,
    visiting,
)
from tests.integrations.shops.shop_support import ShopCluster, log_in_to_approve
from tests.support.browser import button
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

REFUNDS = ("POST", "/v1/refunds")
CANCELLATIONS = ("POST", "/cancel")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ShopCluster(tmp_path_factory.mktemp("cluster"), payment_timeout_s=4) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shop(cluster, postgres, tmp_path_factory):
    with Shop(cluster, postgres, tmp_path_factory.mktemp("pretix")) as shop:
        yield shop


@pytest.fixture(scope="module")
def staff(shop, browser):
    """Return the page of an administrator, who has connected the event."""
    with visiting(browser, shop.url) as page:
        page.goto(PAYMENT_SETTINGS.format("festival"))
        log_in_as_staff(page)
        connect(shop, page)
        yield page


@pytest.fixture
def customer(shop, browser):
    with visiting(browser, shop.url) as page:
        yield page


@pytest.fixture(scope="module")
def unrecorded():
    """Return the ids of the transactions that a test has deliberately removed from pretix."""
    return set()


@pytest.fixture(autouse=True)
def _require_agreement(cluster, shop, staff, unrecorded):
    """After each test, pretix has exactly the merchant's transactions, and has neither crashed nor leaked."""
    logged_before = len(shop.log.read_text())
    yield
    cluster.ledger()  # The merchant's balance equals the sum of these transactions.
    assert shop.recorded_transactions() == sorted(
        (moved.transaction_id, moved.amount_minor * (-1 if moved.kind == "refund" else 1))
        for moved in cluster.merchant.history(outcome="committed")
        if moved.kind in ("payment", "refund") and moved.transaction_id not in unrecorded
    )
    log = shop.log.read_text()[logged_before:]
    assert "Traceback" not in log, log
    stored = shop.sql(
        "SELECT info FROM pretixbase_orderpayment UNION SELECT info FROM pretixbase_orderrefund"
        " UNION SELECT data FROM pretixbase_logentry"
    )
    for secret in ("ibk_", "whsec_", f"{cluster.console_url}/pay/"):
        assert secret not in log + str(stored)


def connect(shop, page, event="festival", api_key=None):
    page.goto(PAYMENT_SETTINGS.format(event))
    save_settings(page, shop.api.url, api_key or shop.api_key, shop.ca_pem)
    expect(page.get_by_text("Your changes have been saved.")).to_be_visible()


def pay(page):
    """Approve on the approval page, return to the shop, and return the order's code."""
    log_in_to_approve(page)
    button(page, "Pay ₹250.00").click()
    page.get_by_role("link", name="Return to Example Shop").click()
    expect(page.get_by_text("We successfully received your payment.")).to_be_visible()
    return page.url.split("/order/")[1].split("/")[0]


def wait_for_states(shop, code, *states):
    with suppress(AssertionError):
        wait_until(lambda: shop.states(code) == states, "the order changes")
    assert shop.states(code) == states


def endpoints(shop):
    response = shop.http.get(
        f"{shop.api.url}/v1/webhook_endpoints", headers={"Authorization": f"Bearer {shop.api_key}"}
    )
    return response.json()["data"]


# Settings


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ({"url": "http://localhost:5443"}, "must begin with https://"),
        ({"url": "https://localhost:1"}, "No response came from https://localhost:1"),
        ({"ca_pem": ""}, "is not trusted"),
        ({"api_key": "ibk_shop_123"}, "The API key is incomplete"),
        ({"api_key": f"ibk_shop_{'0' * 56}"}, "The gateway refused the API key"),
        ({"scopes": ("requests", "read")}, "missing scopes that the shop needs: refunds, webhooks"),
        ({"account": "bob@HDFC"}, "bob@HDFC is not one of the accounts of shop"),
    ],
    ids=["scheme", "port", "certificate", "short key", "unknown key", "scopes", "account"],
)
def test_a_wrong_setting_is_explained_and_not_saved(cluster, shop, staff, mistake, message):
    values = {"url": shop.api.url, "api_key": shop.api_key, "ca_pem": shop.ca_pem} | mistake
    if scopes := values.pop("scopes", None):
        values["api_key"] = cluster.create_api_key(*scopes)
    staff.goto(PAYMENT_SETTINGS.format("festival"))
    save_settings(staff, **values)
    expect(staff.locator(".has-error")).to_contain_text(message)
    staff.goto(PAYMENT_SETTINGS.format("festival"))
    expect(staff.get_by_text("Connected. Customers pay the merchant Example Shop.")).to_be_visible()
    assert shop.api_key not in staff.content()


def test_an_unregistered_origin_is_explained(cluster, shop, staff):
    cluster.run("user", "set", "shop", "--merchant=Example Shop", "--origin=https://other.example")
    try:
        staff.goto(PAYMENT_SETTINGS.format("festival"))
        button(staff, "Save").click()
        expect(staff.locator(".has-error")).to_contain_text(f"{shop.url} is not a registered origin of shop")
    finally:
        cluster.run("user", "set", "shop", "--merchant=Example Shop", f"--origin={shop.url}")


def save_while_disabled(staff, label, value):
    """Save a value without its validation, which pretix skips for a disabled payment method."""
    staff.goto(PAYMENT_SETTINGS.format("festival"))
    staff.get_by_role("checkbox", name="Enable payment method").uncheck()
    staff.get_by_label(label).evaluate("(input, value) => (input.value = value)", value)
    button(staff, "Save").click()
    staff.goto(PAYMENT_SETTINGS.format("festival"))
    expect(staff.get_by_text("These settings take effect when you enable")).to_be_visible()


def test_the_saved_key_is_not_sent_to_another_url(cluster, shop, staff):
    with cluster.proxy_to_api() as other:
        staff.goto(PAYMENT_SETTINGS.format("festival"))
        staff.get_by_label("API URL").fill(other.url)
        button(staff, "Save").click()
        expect(staff.locator(".has-error")).to_contain_text("Enter the API key again")
        save_while_disabled(staff, "API URL", other.url)
        shop.run_periodic_tasks()
        staff.get_by_role("checkbox", name="Enable payment method").check()
        button(staff, "Save").click()
        expect(staff.locator(".has-error")).to_contain_text("Enter the API key again")
        assert other.requests == []
    connect(shop, staff)


def test_the_merchant_cannot_be_replaced_while_a_link_can_be_paid(cluster, shop, staff):
    code = shop.open_order()
    shop.sql("UPDATE pretixbase_orderpayment SET created = created - interval '2 hours'")  # but its link is new
    cluster.run("user", "set", "bob", "--merchant=Bob", f"--origin={shop.url}")
    with cluster.client("bob") as bob:
        key = bob.create_api_key("pretix", SCOPES, password="bob123").secret
    staff.goto(PAYMENT_SETTINGS.format("festival"))
    save_settings(staff, shop.api.url, key, shop.ca_pem, "bob@HDFC")
    expect(staff.locator(".has-error")).to_contain_text("belongs to another merchant")
    save_while_disabled(staff, "API key", key)
    shop.approve(code)
    wait_until(lambda: shop.order(code)["status"] == "p", "the order is paid")
    connect(shop, staff)


def test_an_order_cannot_claim_the_payment_of_another(cluster, shop):
    [payment] = shop.order(shop.paid_order())["payments"]
    request_id = cluster.merchant.payment(payment["details"]["transaction_id"]).request_transaction_id
    [(info,)] = shop.sql(f"SELECT info FROM pretixbase_orderpayment WHERE info LIKE '%{request_id}%'")
    codes = [shop.place_order(payment_info={"key": key}) for key in (request_id, json.loads(info)["key"])]
    shop.run_periodic_tasks()
    assert [shop.order(code)["status"] for code in codes] == ["n", "n"]


def copy_event(shop, slug, currency):
    members = {"name": {"en": "A\ncopy"}, "slug": slug, "currency": currency, "date_from": "2099-01-01T10:00:00Z"}
    shop.rest("POST", "events/?clone_from=festival", event="", **members)


def test_a_copy_of_the_event_in_another_currency_cannot_go_live(shop, staff):
    copy_event(shop, "euros", "EUR")
    assert "have not been checked" in str(shop.rest("PATCH", "", expect=[400], event="euros", live=True))
    staff.goto(PAYMENT_SETTINGS.format("euros"))
    button(staff, "Save").click()
    expect(staff.locator(".has-error")).to_contain_text("settles only in INR, but the shop sells in EUR")


def test_the_events_of_an_organizer_share_one_webhook_endpoint(shop, staff):
    copy_event(shop, "encore", "INR")
    shop.rest("PATCH", "", event="encore", live=True)
    shop.paid_order("encore")
    connect(shop, staff, "encore")
    shop.paid_order("festival")
    assert len(endpoints(shop)) == 1


def test_a_refund_waits_for_the_replacement_of_a_revoked_key(cluster, shop, staff):
    key = cluster.merchant.create_api_key("old", SCOPES, password="shop123")
    connect(shop, staff, api_key=key.secret)
    code = shop.paid_order()
    cluster.merchant.revoke_api_key(key.key.id)
    assert shop.refund(code, "250.00")["state"] == "transit"
    staff.goto(PAYMENT_SETTINGS.format("festival"))
    expect(staff.locator(".alert-danger")).to_contain_text("was revoked")

    connect(shop, staff)
    shop.run_periodic_tasks()
    assert shop.states(code)[1:] == (["refunded"], ["done"])
    shop.paid_order()  # Webhooks arrive again.


# Sales


def test_a_ticket_is_sold_and_refunded_in_two_parts(shop, staff, customer):
    customer.goto("/club/festival/")
    check_out(customer)
    code = pay(customer)

    staff.goto(f"/control/event/club/festival/orders/{code}/")
    expect(staff.get_by_text(shop.order(code)["payments"][0]["details"]["transaction_id"])).to_be_visible()
    refund_in_back_office(staff, "100.00")
    assert shop.states(code) == ("p", ["confirmed"], ["done"])
    refund_in_back_office(staff)
    assert shop.states(code) == ("c", ["refunded"], ["done", "done"])


def test_a_customer_in_the_widget_approves_in_a_new_tab(shop, customer):
    frame = f'<iframe src="/club/festival/w/{"a" * 16}/?iframe=1" width="1000" height="700"></iframe>'
    customer.route("**/embedded", lambda route: route.fulfill(body=frame, content_type="text/html"))
    customer.goto("/embedded")
    with customer.expect_popup() as popup:
        check_out(customer.frame_locator("iframe"))
    assert shop.states(pay(popup.value)) == ("p", ["confirmed"], [])


def try_again(shop, page, code):
    page.goto(shop.order(code)["url"])
    page.get_by_role("link", name="Re-try payment").click()
    button(page, "Continue").click()


def test_a_second_attempt_ends_the_first_link(shop, customer):
    code = shop.open_order()
    try_again(shop, customer, code)
    assert shop.checkout(code).status == "cancelled"
    with customer.expect_popup() as popup:  # because the test's console does not use HTTPS
        button(customer, "Pay now").click()
    pay(popup.value)
    assert shop.states(code) == ("p", ["canceled", "confirmed"], [])


def test_a_customer_who_has_already_paid_is_not_asked_to_pay_again(shop, customer):
    code = shop.open_order()
    with shop.losing_webhooks(code):
        shop.approve(code)
    try_again(shop, customer, code)
    button(customer, "Pay now").click()
    assert shop.states(code) == ("p", ["confirmed", "canceled"], [])


def test_a_payment_has_one_request_although_its_responses_are_lost(shop):
    code = shop.place_order()
    with shop.api.losing_responses("POST", "/v1/payment_requests$") as lost:
        assert "/order/" in shop.start_payment(code)
    assert shop.start_payment(code) == json.loads(lost[0].response.body)["url"]
    shop.approve(code)
    wait_for_states(shop, code, "p", ["confirmed"], [])


def test_a_return_without_a_payment_proves_nothing(shop):
    code = shop.open_order()
    return_url = shop.checkout(code).return_url
    assert shop.http.get(return_url).headers["location"] in shop.order(code)["url"]
    assert shop.http.get(f"/club/festival/interbank/return/{code}/{'0' * 32}/").status_code == 404
    assert shop.states(code) == ("n", ["created"], [])


def test_the_return_url_leads_to_the_tickets_only_in_the_session_that_began_the_payment(shop, customer):
    code = shop.paid_order()
    return_url, secret = shop.checkout(code).return_url, shop.order(code)["secret"]
    customer.goto(return_url)
    expect(customer.get_by_text("open the link in the email")).to_be_visible()
    assert secret not in customer.url + customer.content()
    assert secret in shop.http.get(return_url).headers["location"]


def test_duplicate_webhooks_that_race_the_return_confirm_once(shop):
    code = shop.open_order()
    with shop.losing_webhooks(code) as lost:
        shop.approve(code)
    with ThreadPoolExecutor(4) as pool:
        with shop.api.holding_responses("GET", "/v1/payment_requests/") as held:
            calls = [pool.submit(shop.front.forward, lost[-1]) for _ in range(3)]
            returned = pool.submit(shop.http.get, shop.checkout(code).return_url)
            wait_until(lambda: len(held) == 4, "all four have read the request")
        assert [call.result().status for call in calls] == [204] * 3
        assert returned.result().headers["location"].endswith("?paid=yes")
    assert [shop.logged(code).count(action) for action in ("payment.confirmed", "paid", "overpaid")] == [1, 1, 0]


def test_a_forged_webhook_changes_nothing(shop):
    paid, unpaid = shop.open_order(), shop.open_order()
    with shop.losing_webhooks(paid) as lost:
        shop.approve(paid)
    genuine = lost[-1]

    def signed(body, secret, path=genuine.path):
        signature = Webhook(secret).sign("evt_1", datetime.now(UTC), body.decode())
        headers = {
            "webhook-id": "evt_1",
            "webhook-timestamp": str(int(time.time())),
            "webhook-signature": signature,
        }
        return shop.http.post(path, content=body, headers=headers).status_code

    assert signed(genuine.body, f"whsec_{'A' * 32}") == 400
    assert signed(genuine.body, f"whsec_{'A' * 32}", "/_interbank/webhook/1/unknown/") == 400
    assert shop.front.forward(replace(genuine, body=genuine.body.replace(b"25000", b"25001"))).status == 400
    assert shop.states(paid) == ("n", ["created"], [])
    # Even a thief of the endpoint's secret can only make the plugin ask the gateway.
    [(secret,)] = shop.sql("SELECT value FROM pretixbase_organizer_settingsstore WHERE key LIKE 'interbank_%'")
    assert signed(genuine.body.replace(paid.encode(), unpaid.encode()), secret) == 204
    assert (
        signed(b'{"type": "history.truncated", "data": {"history_ends_at": "2027-01-01T00:00:00Z"}}', secret)
        == 204
    )
    assert shop.states(unpaid) == ("n", ["created"], [])
    assert shop.front.forward(genuine).status == 204


def test_the_periodic_task_finds_a_payment_whose_webhook_was_lost(shop):
    code = shop.open_order()
    with shop.losing_webhooks(code):
        shop.approve(code)
    shop.run_periodic_tasks()
    assert shop.states(code) == ("p", ["confirmed"], [])


# Cancellation and expiry


def test_cancelling_an_order_ends_its_link(shop):
    code = shop.open_order()
    shop.rest("POST", f"orders/{code}/mark_canceled/")
    assert (shop.states(code), shop.checkout(code).status) == (("c", ["canceled"], []), "cancelled")


def test_a_link_that_could_not_be_ended_is_ended_later(shop):
    code = shop.open_order()
    with shop.api.dropping_requests(*CANCELLATIONS):
        shop.rest("POST", f"orders/{code}/mark_canceled/")
    assert shop.checkout(code).status == "open"
    shop.run_periodic_tasks()
    assert (shop.states(code), shop.checkout(code).status) == (("c", ["canceled"], []), "cancelled")


def test_a_customer_who_cancels_a_paid_order_is_refunded(shop, customer):
    shop.rest("PATCH", "settings/", cancel_allow_user_paid=True)
    code = shop.paid_order()
    customer.goto(f"{shop.order(code)['url']}cancel")
    button(customer, "Yes, cancel order").click()
    wait_for_states(shop, code, "c", ["refunded"], ["done"])


def test_an_order_that_expires_ends_its_link(shop):
    code = shop.open_order()
    shop.sql(f"UPDATE pretixbase_order SET expires = now() - interval '1 minute' WHERE code = '{code}'")
    shop.run_periodic_tasks()
    assert (shop.states(code), shop.checkout(code).status) == (("e", ["canceled"], []), "cancelled")


def test_a_request_that_ends_at_the_gateway_fails_its_payment(cluster, shop):
    code = shop.open_order()
    cluster.merchant.cancel_payment_request(shop.checkout(code).request_id)
    shop.run_periodic_tasks()
    assert shop.states(code) == ("n", ["failed"], [])


def pay_too_late(shop, action):
    code = shop.open_order()
    with shop.api.dropping_requests(*CANCELLATIONS):
        shop.rest("POST", f"orders/{code}/{action}/")
    return code


def test_a_late_payment_revives_an_expired_order_if_tickets_are_left(shop):
    code = pay_too_late(shop, "mark_expired")
    shop.approve(code)
    wait_for_states(shop, code, "p", ["confirmed"], [])


@pytest.mark.parametrize(
    ("action", "status", "notice"), [("mark_expired", "e", "fully paid"), ("mark_canceled", "c", "overpaid")]
)
def test_a_payment_that_an_order_cannot_use_is_shown_to_both_sides(shop, staff, customer, action, status, notice):
    code = pay_too_late(shop, action)
    shop.rest("PATCH", "quotas/1/", size=0)
    try:
        shop.approve(code)
        wait_for_states(shop, code, status, ["confirmed"], [])
    finally:
        shop.rest("PATCH", "quotas/1/", size=100)
    assert "overpaid" in shop.logged(code)
    customer.goto(shop.checkout(code).return_url)
    expect(customer.get_by_text("We have received your payment, but your order was no longer")).to_be_visible()
    staff.goto("/control/event/club/festival/")
    expect(staff.locator("#warnings_target").get_by_text(f"{notice} orders").first).to_be_visible()
    assert shop.refund(code, "250.00")["state"] == "done"


def test_a_payment_for_a_deleted_order_is_reported_in_the_events_log(cluster, shop, staff, unrecorded):
    code = shop.open_order(testmode=True)
    shop.rest("DELETE", f"orders/{code}/")
    unrecorded.add(cluster.approve(shop.links[code]).transaction_id)
    shop.run_periodic_tasks()
    shop.run_periodic_tasks()
    staff.goto("/control/event/club/festival/logs/")
    expect(staff.get_by_text("pretix has no record of that")).to_contain_text(f"250.00 INR for the payment {code}")


# Refunds


def test_refunds_made_elsewhere_are_recorded_once_each(shop):
    code = shop.paid_order()
    shop.refund(code, "10.00")
    with shop.losing_webhooks(code) as lost:
        shop.refund_elsewhere(code, "10.00")
        # The first refund's webhook may also be lost, and must not end the block.
        wait_until(lambda: any(b"pretix/" not in webhook.body for webhook in lost), "the second refund's webhook")
    with ThreadPoolExecutor(4) as pool, shop.api.holding_responses("GET", r"/v1/payments\?") as held:
        webhook = next(webhook for webhook in lost if b"pretix/" not in webhook.body)
        for _ in range(4):
            pool.submit(shop.front.forward, webhook)
        wait_until(lambda: len(held) >= 4, "all four have read the refunds")
    assert shop.states(code)[2] == ["done", "external"]
    shop.refund_elsewhere(code, "20.00")
    wait_for_states(shop, code, shop.states(code)[0], ["confirmed"], ["done", "external", "external"])


@pytest.mark.parametrize("is_cursor_lost", [False, True])
def test_the_periodic_task_finds_a_refund_whose_webhook_was_lost(shop, is_cursor_lost):
    code = shop.paid_order()
    with shop.losing_webhooks(code):
        shop.refund_elsewhere(code, "50.00")
    if is_cursor_lost:
        shop.sql("UPDATE pretixbase_event_settingsstore SET value = 'AAAA' WHERE key = 'payment_interbank_cursor'")
    shop.run_periodic_tasks()
    assert shop.states(code) == ("p", ["confirmed"], ["external"])


@pytest.mark.parametrize("fault", ["losing_responses", "dropping_requests"])
def test_a_refund_with_an_unknown_outcome_stays_in_transit_and_happens_once(shop, fault):
    code, before = shop.paid_order(), len(shop.api.requests)
    with shop.front.swallowing_requests(*WEBHOOK):
        with getattr(shop.api, fault)(*REFUNDS):
            assert shop.refund(code, "100.00")["state"] == "transit"
        shop.run_periodic_tasks()
    assert shop.states(code)[2] == ["done"]
    keys = {call.headers["idempotency-key"] for call in shop.api.requests[before:] if call.path == "/v1/refunds"}
    assert len(keys) == 1


def test_a_refund_that_the_staff_cancel_in_transit_follows_the_ledger(shop):
    arrived, unsent = shop.paid_order(), shop.paid_order()
    with shop.losing_webhooks(arrived), shop.api.losing_responses(*REFUNDS):
        shop.refund(arrived, "100.00")
    with shop.api.dropping_requests(*REFUNDS):
        shop.refund(unsent, "100.00")
    for code in (arrived, unsent):
        shop.rest("POST", f"orders/{code}/refunds/1/cancel/")
    shop.run_periodic_tasks()
    assert (shop.states(arrived)[2], shop.states(unsent)[2]) == (["done"], ["canceled"])


def test_a_declined_refund_fails_with_its_reason(shop, staff):
    code = shop.paid_order()
    with shop.losing_webhooks(code):
        shop.refund_elsewhere(code, "200.00")
    assert "exceeds refundable" in shop.refund(code, "100.00", expect=[400])["detail"]
    staff.goto(f"/control/event/club/festival/orders/{code}/")
    refund_in_back_office(staff, "100.00")
    expect(staff.locator("dd", has_text="The gateway declined the refund: exceeds refundable.")).to_have_count(2)
    shop.run_periodic_tasks()
    assert shop.states(code)[2] == ["failed", "failed", "external"]


# Crashes


def test_pretix_is_killed_before_it_learns_that_a_refund_has_committed(shop, staff):
    code, killed = shop.paid_order(), threading.Event()

    def kill_pretix(request):
        shop.api.forward(request)
        shop.kill()
        killed.set()

    staff.goto(f"/control/event/club/festival/orders/{code}/")
    with shop.losing_webhooks(code), shop.api.intercepting(*REFUNDS, kill_pretix):
        refund_in_back_office(staff, "100.00")
        assert killed.wait(60)
    shop.start()
    assert shop.states(code)[2] == ["transit"]
    shop.run_periodic_tasks()
    assert shop.states(code)[2] == ["done"]


@pytest.mark.parametrize(
    ("node", "failpoint"),
    [
        ("ICICI", "bank.vote.before-send"),
        ("HDFC", "bank.decision.received"),
        ("gateway", "gateway.prepare.before-send"),
        ("gateway", "gateway.decision.before-dispatch"),
    ],
)
def test_a_ticket_is_sold_and_refunded_while_a_node_is_killed(cluster, shop, node, failpoint):
    code = shop.open_order()
    with ThreadPoolExecutor(1) as pool:
        with cluster.killing_at(node, failpoint):
            approval = pool.submit(cluster.approve, shop.links[code])
        if approval.result().outcome == "declined":
            shop.approve(code)
        wait_for_states(shop, code, "p", ["confirmed"], [])

        with cluster.killing_at(node, failpoint):
            refund = pool.submit(shop.refund, code, "250.00", mark_canceled=True)
        assert refund.result()["state"] in ("done", "transit")
    shop.run_periodic_tasks()
    assert shop.states(code) == ("c", ["refunded"], ["done"])


def test_a_refund_that_a_dying_bank_declines_is_repeated_under_a_new_key(cluster, shop, staff):
    code = shop.paid_order()
    staff.goto(f"/control/event/club/festival/orders/{code}/")
    with cluster.killing_at("ICICI", "bank.vote.before-send"):
        refund_in_back_office(staff, "100.00")  # The gateway gives up waiting for the vote.
        expect(staff.get_by_text("The gateway declined the refund: bank unavailable.")).to_be_visible()
    assert shop.states(code)[2] == ["transit"]

    def is_done():
        with ThreadPoolExecutor(2) as pool:  # Two cron jobs overlap.
            list(pool.map(lambda _: shop.run_periodic_tasks(), range(2)))
        return shop.states(code)[2] == ["done"]

    wait_until(is_done, "the refund is done")
