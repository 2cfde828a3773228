"""The provider for django-payments, installed from its wheel into the example shop of its guide.

The shop runs on PostgreSQL behind TLS. After each test, its payments must agree exactly with the ledger.
"""

import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import expect
from standardwebhooks import Webhook

from orchestrator.config.ports import reserve_port
from tests.integrations.shops.shop_support import (
    ShopCluster,
    Totals,
    log_in_to_approve,
    require_environment,
    wait_until_listening,
)
from tests.support.browser import browser, button, open_page  # noqa: F401 - fixtures
from tests.support.postgres import PASSWORD
from tests.support.running_cluster import DEADLINE_S, ROOT
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PACKAGE = ROOT / "integrations/shops/django-payments"
WEBHOOK = "/payments/process/interbank/"
REFUNDS = "POST", "/v1/refunds"
READS = "GET", "/v1/payment_requests/"
OTHER_SECRET = "whsec_" + "A" * 43 + "="


class Site:
    """A copy of the example shop, and the environment in which its commands run."""

    def __init__(self, folder, python, variables):
        self.folder, self.port, self.log = folder, reserve_port(), folder / "shop.log"
        self.command, self.variables = [python, "manage.py"], variables
        shutil.copytree(PACKAGE / "example", folder)

    def manage(self, *arguments, expect=0, **variables):
        environment = os.environ | self.variables | variables
        options = {"cwd": self.folder, "env": environment, "capture_output": True, "text": True}
        done = subprocess.run([*self.command, *arguments], check=False, timeout=DEADLINE_S, **options)
        assert done.returncode == expect, done.stdout + done.stderr
        return done.stdout + done.stderr

    def start(self):
        with self.log.open("a") as log:
            options = {"cwd": self.folder, "env": os.environ | self.variables, "stdout": log, "stderr": log}
            self.process = subprocess.Popen([*self.command, "runserver", "--noreload", str(self.port)], **options)
        wait_until_listening(self.port, self.process, self.log)

    def kill(self):
        self.process.kill()
        self.process.wait()


class Shop(Site):
    """The instrumented shop. ``front`` is its TLS proxy, and ``api`` is the proxy for its calls to the gateway."""

    def __init__(self, folder, python, packages, cluster, postgres, stack):
        super().__init__(folder, python, {"PYTHONPATH": f"{packages}:{Path(__file__).parent}"})
        self.cluster = cluster
        self.front = stack.enter_context(cluster.proxy_to_shop(self.port))
        self.api = stack.enter_context(cluster.proxy_to_api())
        self.database = stack.enter_context(postgres.connect(postgres.create_database("django_shop")))
        self.database.execute("SET search_path = public")
        trust = ssl.create_default_context(cafile=cluster.shop_tls.ca)
        self.http = httpx.Client(base_url=self.front.url, verify=trust, trust_env=False, timeout=DEADLINE_S)
        stack.enter_context(self.http)
        cluster.add_origin(self.front.url)
        self.api_key = cluster.create_api_key("requests", "refunds")
        self.webhook_secret = cluster.create_webhook_endpoint(self.front.url + WEBHOOK)
        database = {"NAME": "django_shop", "USER": "node", "PASSWORD": PASSWORD, "HOST": "localhost"}
        self.variables |= {
            "DJANGO_SETTINGS_MODULE": "instrumented.settings",
            "DATABASE": json.dumps(database | {"PORT": postgres.port}),
            "SHOP_HOST": self.front.url.removeprefix("https://"),
            "INTERBANK_URL": self.api.url,
            "INTERBANK_CA_FILE": str(cluster.shop_tls.ca),
            "INTERBANK_API_KEY": self.api_key,
            "INTERBANK_WEBHOOK_SECRET": self.webhook_secret,
        }
        self.manage("makemigrations", "shop")
        self.manage("migrate")
        self.start()
        stack.callback(self.kill)
        self.run(
            "", "from django.contrib.auth.models import User; User.objects.create_superuser('staff', '', 'x')"
        )

    def run(self, token, code):
        """Run code in the shop with a ``payment``. Return its ``result``, or the code of its PaymentError."""
        response = self.http.post("/run/", json={"token": token, "code": code})
        assert response.is_success, self.log.read_text()[-4000:]
        return response.json()["result"]

    def create(self, variant="interbank", **fields):
        fields = {"variant": variant, "total": "100.00", "currency": "INR", "description": "Tea"} | fields
        remember = "session['payments'] = [*session.get('payments', []), result]"
        return self.run("", f"result = Payment.objects.create(**{fields!r}).token; {remember}")

    def link(self, token):
        target = self.http.get(f"/orders/{token}/pay/").headers["location"]
        return self.http.get(target).headers["location"] if "?start=" in target else target

    def sell(self, variant="interbank"):
        """Return the token of a payment of 100.00 that the customer has approved, and the shop has recorded."""
        token = self.create(variant)
        assert self.cluster.approve(self.link(token)).outcome == "committed"
        assert self.come_back(token).is_redirect
        return token

    def come_back(self, token):
        return self.http.get(f"/payments/process/{token}/")

    def state(self, token):
        query = "SELECT status, captured_amount::text FROM shop_payment WHERE token = %s"
        return self.database.execute(query, [token]).fetchone()

    def message(self, token):
        return self.database.execute("SELECT message FROM shop_payment WHERE token = %s", [token]).fetchone()[0]

    def wait_for(self, token, status, captured_amount):
        wait_until(lambda: self.state(token) == (status, captured_amount), f"{status} with {captured_amount}")

    def announcements(self, token):
        return [tuple(pair) for pair in self.run(token, "result = announcements[payment.token]")]

    def webhook(self, token, event_type, requests=None):
        """Wait until the shop has answered a webhook of this type, or until it is among ``requests``."""

        def find():
            for request in self.front.requests if requests is None else requests:
                is_match = request.path == WEBHOOK and token.encode() in request.body
                is_answered = requests is not None or (request.response and request.response.status == 204)
                if is_match and is_answered and json.loads(request.body)["type"] == event_type:
                    return request
            return None

        wait_until(find, f"the webhook {event_type}")
        return find()

    def without_webhooks(self):
        return self.front.swallowing_requests("POST", WEBHOOK)

    def wait_for_blocked_calls(self, count):
        query = "SELECT count(*) FROM pg_stat_activity WHERE datname = 'django_shop' AND wait_event_type = 'Lock'"
        wait_until(lambda: self.database.execute(query).fetchone()[0] >= count, f"{count} calls wait for the row")

    def refunds(self, token):
        """Return the amounts of a payment's committed refunds in the ledger, in minor units and oldest first."""
        history = self.cluster.merchant.history(request_id=token, kind="refund", outcome="committed")
        return [refund.amount_minor for refund in history][::-1]

    def assert_agrees_with_ledger(self):
        ledger = self.cluster.ledger()
        rows = self.database.execute("SELECT transaction_id, status, total, captured_amount FROM shop_payment")
        for transaction_id, status, total, captured_amount in rows:
            totals = ledger.pop(transaction_id, Totals())
            assert captured_amount * 100 == totals.received_minor - totals.refunded_minor
            assert totals.reserved_minor == (total * 100 if status == "preauth" else 0)
            assert (status in ("confirmed", "error")) == (captured_amount > 0)
        for totals in ledger.values():
            assert (totals.received_minor, totals.reserved_minor) == (totals.refunded_minor, 0)


@pytest.fixture(scope="module")
def python():
    return require_environment(".venv-peers")


@pytest.fixture(scope="module")
def packages(python, tmp_path_factory):
    """Build and install both packages, so that a file that is missing from a wheel fails the tests."""
    folder = tmp_path_factory.mktemp("packages")
    install = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--no-deps",
        "--no-build-isolation",
        "--no-index",
    ]
    subprocess.run([*install, f"--target={folder}", PACKAGE.with_name("http-client"), PACKAGE], check=True)
    return folder


@pytest.fixture(scope="module")
def cluster(python, tmp_path_factory):
    with ShopCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def running_shop(python, packages, postgres, cluster, tmp_path_factory):
    with ExitStack() as stack:
        yield Shop(tmp_path_factory.mktemp("django") / "site", python, packages, cluster, postgres, stack)


@pytest.fixture
def shop(running_shop):
    yield running_shop
    running_shop.assert_agrees_with_ledger()
    stored = running_shop.database.execute("SELECT shop_payment::text FROM shop_payment").fetchall()
    pages = [request.response.body for request in running_shop.front.requests if request.response]
    for secret in (running_shop.api_key, running_shop.webhook_secret):
        assert secret not in f"{stored}{pages}{running_shop.log.read_text()}"


@pytest.fixture
def threads():
    with ThreadPoolExecutor(8) as executor:
        yield executor


@pytest.fixture
def page(shop, open_page):  # noqa: F811
    return open_page(shop.cluster, "", shop.front.url, ignore_https_errors=True)


def buy(page):
    button(page, "Buy for ₹499.00").click()
    log_in_to_approve(page)


def log_in_as_staff(page, url, user, password):
    page.goto(f"{url}/admin/shop/payment/")
    page.get_by_label("Username").fill(user)
    page.get_by_label("Password").fill(password)
    button(page, "Log in").click()


def act_on_newest_payment(page, action, amount=""):
    page.locator(".action-select").first.check()
    page.locator("select[name=action]").select_option(action)
    page.get_by_label("Amount").fill(amount)
    page.locator("button[name=index]").click()


# -- sales --------------------------------------------------------------------------


@pytest.mark.ci
def test_a_customer_buys_and_the_staff_refunds_in_two_parts(shop, page):
    buy(page)
    button(page, "Pay ₹499.00").click()
    expect(page.get_by_text("Status: Confirmed")).to_be_visible()
    token = page.url.split("/")[-2]
    log_in_as_staff(page, shop.front.url, "staff", "x")
    act_on_newest_payment(page, "Refund", "99.50")
    expect(page.get_by_text("is confirmed, with 399.50 captured")).to_be_visible()
    act_on_newest_payment(page, "Refund")
    expect(page.get_by_text("is refunded, with 0.00 captured")).to_be_visible()
    assert shop.refunds(token) == [9950, 39950]
    assert shop.announcements(token) == [("confirmed", "499.00"), ("refunded", "0.00")]


@pytest.mark.ci
def test_a_customer_who_goes_back_without_paying_cancels_the_link(shop, page):
    buy(page)
    page.get_by_role("link", name="without paying").click()
    expect(page.get_by_text("Status: Cancelled")).to_be_visible()
    assert shop.cluster.merchant.payment_request(page.url.split("/")[-2]).status == "cancelled"


@pytest.mark.ci
def test_a_customer_who_returns_while_the_gateway_is_unreachable_is_not_told_of_a_failure(shop, page):
    with shop.without_webhooks():
        shop.cluster.approve(shop.link(token := shop.create()))
        host = httpx.URL(shop.front.url).host
        page.context.add_cookies(
            [
                {"name": cookie.name, "value": cookie.value, "domain": host, "path": cookie.path}
                for cookie in shop.http.cookies.jar
            ]
        )
        with shop.api.dropping_requests(*READS):
            page.goto(f"{shop.front.url}/payments/process/{token}/")
            expect(page.get_by_text("do not pay again")).to_be_visible()
        expect(page.get_by_text("Status: Confirmed")).to_be_visible()


@pytest.mark.ci
def test_another_browser_can_neither_cancel_a_payment_nor_see_its_order(shop, page):
    link = shop.link(token := shop.create())
    own_start, other_start = (
        shop.http.get(f"/orders/{started}/pay/").headers["location"].partition("?")[2]
        for started in (token, shop.create())
    )

    def visit(path):
        return page.request.get(shop.front.url + path, max_redirects=0).status

    assert [visit(f"/payments/process/{token}/?{query}") for query in (other_start, "")] == [200, 200]
    assert shop.cluster.approve(link).outcome == "committed"
    assert shop.come_back(token).is_redirect
    assert [visit(f"/payments/process/{token}/?{query}") for query in (own_start, "")] == [200, 200]
    assert visit(f"/orders/{token}/") == visit(f"/orders/{token}/pay/") == 404


@pytest.mark.ci
def test_a_webhook_confirms_a_payment_whose_customer_never_returns(shop):
    token = shop.create(description="Two\nlines " + "x" * 200)
    # The payer chooses the id of the approval, and here makes it equal to the id of the request.
    shop.cluster.customer.approve(shop.link(token), "alice@ICICI", idempotency_key=token)
    shop.wait_for(token, "confirmed", "100.00")
    assert shop.link(token) == f"/orders/{token}/"
    assert shop.run(token, "payment.refund(10)") is None


@pytest.mark.ci
def test_a_payment_has_one_link_even_if_the_response_to_its_creation_is_lost(shop):
    token = shop.create()
    with shop.without_webhooks(), shop.api.losing_responses("POST", "/v1/payment_requests$") as lost:
        assert shop.http.get(f"/orders/{token}/pay/").status_code == 503
    shop.run(token, "payment.description = 'Changed'; payment.save()")
    assert shop.link(token) == shop.link(token) == json.loads(lost[0].response.body)["url"]


@pytest.mark.ci
@pytest.mark.parametrize("fields", [{"currency": "EUR"}, {"total": "0"}], ids=["currency", "zero"])
def test_a_payment_that_the_gateway_cannot_take_raises_a_payment_error(shop, fields):
    assert shop.run(shop.create(**fields), "payment.get_form()") == "invalid_request"


@pytest.mark.ci
def test_a_request_has_the_orders_description_and_number_and_the_configured_account(shop):
    shop.link(token := shop.create(description="Green\ntea"))
    request = shop.cluster.merchant.payment_request(token)
    assert (request.description, request.end_to_end_id) == (
        "Green tea",
        shop.run(token, "result = str(payment.pk)"),
    )
    assert shop.run(shop.create("misdirected"), "payment.get_form()") == "invalid_request"


@pytest.mark.ci
def test_a_new_total_cancels_an_open_link_but_leaves_a_paid_order_confirmed(shop):
    paid, unpaid = shop.sell(), shop.create()
    link = shop.link(unpaid)
    for token in (paid, unpaid):
        shop.run(token, "payment.total = 60; payment.save(update_fields=['total'])")
        shop.link(token)
    assert shop.cluster.approve(link).reason == "request_cancelled"
    assert shop.state(paid) == ("confirmed", "100.00")


def test_an_unpaid_payment_is_rejected_when_its_request_expires(shop):
    shop.link(token := shop.create("brief"))
    shop.wait_for(token, "rejected", "0.00")
    assert shop.link(token) == f"/orders/{token}/"


@pytest.mark.ci
def test_a_payment_that_the_shop_has_cancelled_cannot_be_paid(shop):
    link = shop.link(token := shop.create())
    assert shop.run(token, "payment.cancel()") is None
    assert shop.cluster.approve(link).reason == "request_cancelled"
    shop.webhook(token, "payment_request.cancelled")
    assert shop.announcements(token) == [("cancelled", "0.00")]


@pytest.mark.ci
def test_a_payment_that_was_cancelled_before_it_started_gets_no_link(shop):
    assert shop.run(token := shop.create(), "payment.cancel()") is None
    assert shop.link(token) == f"/orders/{token}/"


@pytest.mark.ci
def test_cancelling_a_payment_that_was_just_paid_fails_and_confirms_it(shop):
    with shop.without_webhooks():
        shop.cluster.approve(shop.link(token := shop.create()))
        assert shop.run(token, "payment.cancel()") == "request_already_paid"
        assert shop.announcements(token) == [("confirmed", "100.00")]


@pytest.mark.ci
def test_a_payment_for_an_order_that_has_expired_in_the_shop_is_recorded_and_reported(shop):
    with shop.without_webhooks() as swallowed:
        link = shop.link(token := shop.create())
        shop.webhook(token, "payment_request.created", swallowed)
    shop.run(token, "payment.change_status('rejected')")
    shop.cluster.approve(link)
    shop.wait_for(token, "confirmed", "100.00")
    assert "the shop had marked the payment as rejected" in shop.message(token)
    assert shop.message(token) in shop.log.read_text()


@pytest.mark.ci
def test_a_payment_of_an_outdated_total_is_not_confirmed(shop):
    with shop.without_webhooks() as swallowed:
        link = shop.link(token := shop.create())
        shop.webhook(token, "payment_request.created", swallowed)
    shop.run(token, "payment.total = 900; payment.save()")
    shop.cluster.approve(link)
    shop.wait_for(token, "error", "100.00")
    assert "paid 100.00 INR" in shop.message(token)


# -- webhooks -----------------------------------------------------------------------


@pytest.mark.ci
def test_duplicate_webhooks_that_race_the_customers_return_confirm_a_payment_once(shop, threads):
    with shop.without_webhooks() as swallowed:
        shop.cluster.approve(shop.link(token := shop.create()))
        paid = shop.webhook(token, "payment_request.paid", swallowed)
        with shop.api.holding_responses(*READS) as held:
            calls = [threads.submit(shop.come_back, token)]
            wait_until(lambda: held, "the return has read the request")
            calls += [threads.submit(shop.front.forward, replace(paid)) for _ in range(3)]
            shop.wait_for_blocked_calls(3)
        assert calls[0].result().headers["location"] == f"/orders/{token}/"
        assert [call.result().status for call in calls[1:]] == [204] * 3
    assert shop.announcements(token) == [("confirmed", "100.00")]


@pytest.mark.ci
def test_an_old_webhook_does_not_undo_a_refund(shop):
    paid = shop.webhook(token := shop.sell(), "payment_request.paid")
    shop.run(token, "payment.refund()")
    assert shop.front.forward(replace(paid)).status == 204
    assert shop.state(token) == ("refunded", "0.00")


def post_event(shop, secret, event_type, **data):
    body, now = json.dumps({"type": event_type, "data": data}), datetime.now(UTC)
    headers = {"webhook-id": "evt_1", "webhook-timestamp": str(int(now.timestamp()))}
    headers["webhook-signature"] = Webhook(secret).sign("evt_1", now, body)
    return shop.http.post(WEBHOOK, content=body, headers=headers).status_code


@pytest.mark.ci
def test_a_forged_webhook_changes_nothing_even_with_the_right_secret(shop):
    shop.link(token := shop.create())
    claim = {"id": token, "status": "paid", "payment_state": "captured", "captured_minor": "10000"}
    assert post_event(shop, OTHER_SECRET, "payment_request.paid", **claim) == 400
    assert shop.http.post(WEBHOOK, json={"type": "payment_request.paid", "data": claim}).status_code == 400
    assert post_event(shop, shop.webhook_secret, "payment_request.paid", **claim) == 204
    assert shop.http.post(f"/payments/process/{token}/", json=claim).status_code == 204
    assert (shop.state(token), shop.announcements(token)) == (("waiting", "0.00"), [])


@pytest.mark.ci
def test_events_that_concern_no_payment_of_the_shop_are_acknowledged(shop):
    assert post_event(shop, shop.webhook_secret, "webhook.test", endpoint_id="1") == 200
    assert (
        post_event(shop, shop.webhook_secret, "history.truncated", history_ends_at="2027-01-01T00:00:00Z") == 200
    )
    assert post_event(shop, shop.webhook_secret, "payment.committed", request_id=None) == 200
    assert post_event(shop, shop.webhook_secret, "payment_request.paid", id="of another shop") == 200


@pytest.mark.ci
def test_a_webhook_that_cannot_be_verified_with_the_gateway_is_not_acknowledged(shop):
    paid = shop.webhook(shop.sell(), "payment_request.paid")
    with shop.api.dropping_requests(*READS):
        assert shop.front.forward(replace(paid)).status == 503


# -- refunds ------------------------------------------------------------------------


@pytest.mark.ci
def test_two_refunds_of_the_same_amount_are_two_refunds(shop):
    token = shop.sell()
    code = "payment.refund(Decimal(30)); payment.refund(Decimal(30)); result = payment.captured_amount"
    assert Decimal(shop.run(token, code)) == 40
    assert shop.refunds(token) == [3000, 3000]


@pytest.mark.ci
@pytest.mark.parametrize("amount", ["0", "-5", "Decimal('0.001')"])
def test_an_invalid_amount_refunds_nothing(shop, amount):
    assert shop.run(token := shop.sell(), f"payment.refund({amount})") == "invalid_request"
    assert shop.refunds(token) == []


@pytest.mark.ci
def test_refunds_that_are_made_elsewhere_reach_the_shop(shop):
    shop.cluster.merchant.refund(token := shop.sell(), "25.00", "INR")
    shop.wait_for(token, "confirmed", "75.00")
    shop.cluster.merchant.refund(token)
    shop.wait_for(token, "refunded", "0.00")


@pytest.mark.ci
def test_a_webhook_that_overtakes_the_response_to_a_refund_is_not_counted_twice(shop, threads):
    shop.webhook(token := shop.sell(), "payment_request.paid")
    with shop.api.holding_responses(*REFUNDS):
        refund = threads.submit(shop.run, token, "payment.refund(Decimal(50))")
        shop.wait_for_blocked_calls(1)
    assert refund.result() is None
    shop.webhook(token, "refund.committed")
    assert (shop.state(token), shop.announcements(token)) == (("confirmed", "50.00"), [("confirmed", "100.00")])


@pytest.mark.ci
def test_the_frameworks_final_save_does_not_undo_another_refund(shop, threads):
    token = shop.sell()
    refund = threads.submit(shop.run, token, "with pausing_before_full_save(payment): payment.refund(Decimal(30))")
    assert shop.run(token, "result = gates['paused'].wait(120)")
    shop.webhook(token, "refund.committed")
    shop.cluster.merchant.refund(token, "20.00", "INR")
    shop.wait_for(token, "confirmed", "50.00")
    shop.run(token, "gates['resume'].set()")
    assert (refund.result(), shop.state(token)) == (None, ("confirmed", "50.00"))


@pytest.mark.ci
def test_a_refund_whose_response_is_lost_once_succeeds(shop):
    token = shop.sell()
    with shop.api.losing_responses(*REFUNDS, times=1):
        assert shop.run(token, "payment.refund(Decimal(30))") is None
    assert (shop.refunds(token), shop.message(token)) == ([3000], "")


@pytest.mark.ci
@pytest.mark.parametrize("context", ["if True", "with transaction.atomic()"], ids=["autocommit", "atomic"])
def test_a_refund_with_an_unknown_outcome_is_not_repeated_even_after_its_webhook(shop, context):
    token, refund = shop.sell(), f"{context}: payment.refund(Decimal(30))"
    with shop.api.losing_responses(*REFUNDS):
        assert shop.run(token, refund) == "outcome_unknown"
    shop.wait_for(token, "confirmed", "70.00")
    assert shop.run(token, "payment.refund(Decimal(5))") is None
    assert shop.run(token, refund) is None
    assert shop.refunds(token) == [3000, 500]
    assert "nothing more was refunded" in shop.message(token)
    assert shop.run(token, refund) is None
    assert (shop.refunds(token), shop.message(token)) == ([3000, 500, 3000], "")


@pytest.mark.ci
def test_a_refund_whose_transaction_was_rolled_back_is_not_repeated(shop):
    token = shop.sell()
    shop.run(token, "with transaction.atomic(): payment.refund(Decimal(30)); transaction.set_rollback(True)")
    shop.run(token, "payment.refund(Decimal(30))")
    assert shop.refunds(token) == [3000]


def test_a_refund_during_which_the_shop_is_killed_is_not_repeated(shop, threads):
    token = shop.sell()
    with shop.without_webhooks():
        with shop.api.holding_responses(*REFUNDS) as held:
            refund = threads.submit(shop.run, token, "payment.refund(Decimal(30))")
            wait_until(lambda: held, "the refund commits")
            shop.kill()
        assert isinstance(refund.exception(), httpx.TransportError)
        shop.start()
        assert shop.run(token, "payment.refund(Decimal(30))") is None
    assert shop.refunds(token) == [3000]


@contextmanager
def empty_account(cluster):
    amount = cluster.merchant.balances().balances[0].available
    assert cluster.merchant.pay("shop@HDFC", "alice@ICICI", amount, "INR").outcome == "committed"
    try:
        yield
    finally:
        assert cluster.customer.pay("alice@ICICI", "shop@HDFC", amount, "INR").outcome == "committed"


@pytest.mark.ci
def test_a_declined_refund_can_be_tried_again_even_if_the_decline_was_rolled_back(shop):
    token, refund = shop.sell(), "with transaction.atomic(): payment.refund()"
    with empty_account(shop.cluster):
        assert shop.run(token, refund) == "insufficient_funds"
    assert shop.state(token) == ("confirmed", "100.00")
    assert shop.run(token, refund) is None
    assert shop.refunds(token) == [10000]


# -- manual capture -----------------------------------------------------------------


@pytest.mark.ci
def test_a_part_of_an_authorization_is_captured_and_refunded(shop):
    token = shop.sell("manual")
    shop.assert_agrees_with_ledger()
    with shop.api.losing_responses("POST", "/capture", times=1):
        assert shop.run(token, "payment.capture(Decimal(80))") is None
    assert shop.run(token, "payment.refund(Decimal(30))") is None
    shop.webhook(token, "capture.committed")
    assert shop.state(token) == ("confirmed", "50.00")
    assert shop.announcements(token) == [("preauth", "0.00"), ("confirmed", "80.00")]


@pytest.mark.ci
def test_an_authorization_stays_open_after_a_declined_capture_and_can_be_released(shop):
    token = shop.sell("manual")
    assert shop.run(token, "payment.capture(Decimal(101))") == "exceeds_authorized"
    assert shop.run(token, "payment.release()") is None
    shop.webhook(token, "void.committed")
    assert shop.announcements(token) == [("preauth", "0.00"), ("refunded", "0.00")]


@pytest.mark.ci
def test_releasing_an_authorization_that_was_captured_elsewhere_fails_and_confirms_it(shop):
    with shop.without_webhooks():
        shop.cluster.merchant.capture(token := shop.sell("manual"))
        assert shop.run(token, "payment.release()") == "already_captured"
        assert shop.state(token) == ("confirmed", "100.00")


@pytest.mark.ci
def test_an_authorization_that_is_voided_elsewhere_reaches_the_shop(shop):
    shop.cluster.merchant.void(token := shop.sell("manual"))
    shop.wait_for(token, "refunded", "0.00")


@pytest.mark.ci
def test_an_authorization_that_has_expired_is_reported(shop):
    """An authorization lasts for seven days, so the proxy reports a void as an expiry."""

    def report_expiry(request):
        response = shop.api.forward(request)
        return response._replace(body=response.body.replace(b'"voided"', b'"expired"'))

    # A read that began before the interception could reach the gateway after the void, and pass unchanged.
    with shop.api.intercepting(*READS, report_expiry):
        shop.cluster.merchant.void(token := shop.sell("manual"))
        shop.wait_for(token, "refunded", "0.00")
    assert "expired before it was captured" in shop.message(token)


@pytest.mark.ci
def test_a_receiver_of_status_changed_can_capture(shop):
    token = shop.create("manual")
    shop.run(token, "receivers[payment.token] = lambda changed: changed.status == 'preauth' and changed.capture()")
    shop.cluster.approve(shop.link(token))
    shop.wait_for(token, "confirmed", "100.00")


# -- crashes ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("node", "failpoint"),
    [
        ("gateway", "gateway.decision.after-commit"),
        ("ICICI", "bank.prepare.received"),
        ("HDFC", "bank.decision.received"),
    ],
)
def test_an_order_is_sold_and_refunded_once_although_a_node_is_killed_each_time(shop, threads, node, failpoint):
    link = shop.link(token := shop.create())
    with shop.cluster.killing_at(node, failpoint):
        approval = threads.submit(shop.cluster.approve, link)
    if approval.result().outcome == "declined":
        assert shop.cluster.approve(link).outcome == "committed"
    shop.come_back(token)
    shop.assert_agrees_with_ledger()
    with shop.cluster.killing_at(node, failpoint):
        refund = threads.submit(shop.run, token, "payment.refund(Decimal(30))")
    if refund.result() is not None:
        wait_until(lambda: shop.run(token, "payment.refund(Decimal(30))") is None, "the refund succeeds")
    assert (shop.state(token), shop.refunds(token)) == (("confirmed", "70.00"), [3000])


# -- reconciliation -----------------------------------------------------------------


@pytest.mark.ci
def test_the_reconciliation_catches_up_on_missed_webhooks(shop):
    with shop.without_webhooks():
        refunded, paid, expired, abandoned = shop.sell(), shop.create(), shop.create("brief"), shop.create()
        shop.link(expired), shop.link(abandoned)
        shop.cluster.merchant.refund(refunded, "10.00", "INR")
        shop.cluster.approve(shop.link(paid))
        shop.run(abandoned, "payment.change_status('rejected')")
        wait_until(lambda: shop.cluster.merchant.payment_request(expired).status == "expired", "the expiry")
        shop.manage("interbank_reconcile", "--days=0")
        assert shop.state(paid) == ("waiting", "0.00")
        shop.manage("interbank_reconcile")
        assert [shop.state(token) for token in (refunded, paid, expired, abandoned)] == [
            ("confirmed", "90.00"),
            ("confirmed", "100.00"),
            ("rejected", "0.00"),
            ("rejected", "0.00"),
        ]
        assert shop.cluster.merchant.payment_request(abandoned).status == "cancelled"
        assert "Payments updated: 0" in shop.manage("interbank_reconcile")


@pytest.mark.ci
def test_the_reconciliation_reports_money_that_belongs_to_no_payment_until_it_is_refunded(shop):
    merchant = shop.cluster.merchant
    deleted, switched = shop.create(), shop.create()
    links = [shop.link(deleted), shop.link(switched)]
    of_another_shop = merchant.create_payment_request("shop@HDFC", "5.00", "INR")
    shop.run(deleted, "payment.delete()")
    shop.run(switched, "payment.variant = 'dummy'; payment.save()")
    for link in (*links, of_another_shop.url):
        shop.cluster.approve(link)
    shop.webhook(switched, "payment_request.paid")
    assert shop.state(switched) == ("waiting", "0.00")
    output = shop.manage("interbank_reconcile", expect=1)
    assert set(re.findall(r"txn_\S+", output)) == {
        merchant.payment_request(token).transaction_id for token in (deleted, switched)
    }
    for request in (deleted, switched, of_another_shop):
        merchant.refund(request)
    shop.manage("interbank_reconcile")


# -- settings -----------------------------------------------------------------------


def with_variants(**changes):
    """Return settings with one variant for each set of changed options, so that one command checks them all."""
    return f"PAYMENT_VARIANTS = {{name: (provider, options | change) for name, change in {changes!r}.items()}}"


def assert_reports(output, **expected):
    for variant, text in expected.items():
        assert re.search(rf"(?m)^PAYMENT_VARIANTS\['{variant}'\]: \S+ .*{text}", output), output


@pytest.mark.ci
def test_every_command_reports_malformed_settings(shop):
    overrides = with_variants(
        url={"url": "http://localhost"},
        key={"api_key": shop.api_key[:-1]},
        secret={"webhook_secret": None},
        ca={"ca_file": "missing.crt"},
        currency={"currency": "rupees"},
        expiry={"expires_in": 0},
        typo={"acount": "shop@HDFC"},
        dinar={"currency": "KWD"},
        pay_2={},
    )
    overrides += "; DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': ':memory:'}}"
    overrides += "; ROOT_URLCONF = __name__; urlpatterns = []"
    output = shop.manage("check", expect=1, OVERRIDES=overrides)
    assert_reports(output, url="url: .*https://", key="api_key: .*incomplete", secret="webhook_secret: ")
    assert_reports(output, ca="ca_file: missing.crt", currency="ISO 4217", expiry="expires_in: ", typo="'acount'")
    assert_reports(output, dinar="decimal_places=3", pay_2="Rename")
    assert "payments.urls" in output
    assert "transaction_mode" in output
    assert shop.api_key[:-1] not in output


@pytest.mark.ci
def test_only_the_explicit_checks_ask_the_gateway_about_the_settings(shop):
    revoked = shop.cluster.merchant.create_api_key("old", ["requests", "refunds"], password="shop123")
    shop.cluster.merchant.revoke_api_key(revoked.key.id)
    overrides = with_variants(
        url={"url": f"https://localhost:{reserve_port()}"},
        key={"api_key": revoked.secret},
        scope={"api_key": shop.cluster.create_api_key("requests")},
        ca={"ca_file": None},
        currency={"currency": "EUR"},
        account={"payee_account": "bob@HDFC"},
        origin={},
    )
    variables = {"OVERRIDES": overrides, "SHOP_HOST": "other.example"}
    assert "no issues" in shop.manage("check", **variables)
    output = shop.manage("interbank_check", expect=1, **variables)
    assert_reports(output, url="url: No response", key="revoked", scope="needs: refunds", ca="ca_file: ")
    assert_reports(
        output, currency="only in INR", account="not one of the accounts", origin="https://other.example"
    )
    assert_reports(shop.manage("check", "--deploy", expect=1, SHOP_HOST="other.example"), interbank="PAYMENT_HOST")


def test_the_providers_migrations_are_complete(shop):
    shop.manage("makemigrations", "--check", "--dry-run", "payments_interbank")


# -- the guide ----------------------------------------------------------------------

GUIDE = ROOT / "docs/how-to/django-payments.md"


def guide_blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", GUIDE.read_text(), re.DOTALL | re.MULTILINE)


def test_the_code_in_the_guide_is_the_examples():
    source = "".join(file.read_text() for file in (PACKAGE / "example/shop").glob("*.py"))
    assert [block in source for block in guide_blocks("py")] == [True] * 3


def test_the_trial_in_the_guide_sells_and_refunds_an_order(cluster, python, packages, open_page, tmp_path):  # noqa: F811
    """This runs the example as it is, on SQLite. The fixtures replace `cluster up` and the installation."""
    start, _, configure, reconcile = guide_blocks("sh")
    site = Site(tmp_path / "site", python, {"PYTHONPATH": str(packages)})
    host = f"127.0.0.1:{site.port}"
    cluster.run(*shlex.split(start.splitlines()[1].replace("127.0.0.1:8000", host))[1:])

    console = open_page(cluster, "bob", "/account/api-keys")
    console.get_by_label("Name").fill("Tea shop")
    for scope in ("requests", "refunds"):
        console.locator(f"[name=scope][value={scope}]").check()
    console.get_by_label("Your password").fill("bob123")
    button(console, "Create key").click()
    configure = configure.replace("ibk_...", console.locator("code.secret").inner_text())
    console.goto("/account/webhooks")
    console.get_by_label("URL").fill(f"http://{host}{WEBHOOK}")
    console.get_by_label("Your password").fill("bob123")
    button(console, "Add endpoint").click()
    configure = configure.replace("whsec_...", console.locator("code.secret").inner_text())
    console.get_by_role("link", name="Done").click()

    *commands, _runserver = configure.replace("https://localhost:5443", cluster.api_url).splitlines()
    site.variables |= {"CHECKOUT": str(cluster.folder), "SHOP_HOST": host}
    environment = os.environ | site.variables | {"PATH": f"{python.parent}:{os.environ['PATH']}"}
    script = "\n".join([*commands, reconcile, "env"])
    output = subprocess.check_output(["bash", "-ec", script], cwd=site.folder, env=environment, text=True)
    assert f"interbank can take payments. Its webhook URL is http://{host}{WEBHOOK}" in output
    site.variables |= dict(re.findall(r"(?m)^(INTERBANK_\w+)=(.*)", output))
    site.start()
    try:
        button(console, "Send test event").click()
        expect(console.get_by_role("row").filter(has_text="webhook.test")).to_contain_text("200")
        customer = open_page(cluster, "", f"http://{host}")
        buy(customer)
        button(customer, "Pay ₹499.00").click()
        expect(customer.get_by_text("Status: Confirmed")).to_be_visible()
        order_url = customer.url
        log_in_as_staff(customer, f"http://{host}", "staff", "staff123")
        act_on_newest_payment(customer, "Refund", "99")
        expect(customer.get_by_text("with 400.00 captured")).to_be_visible()
        with cluster.client("bob") as bob:
            assert bob.refund(order_url.split("/")[-2]).amount_minor == 40_000
        wait_until(
            lambda: "Status: Refunded" in customer.request.get(order_url).text(), "the shop sees the refund"
        )
    finally:
        site.kill()
