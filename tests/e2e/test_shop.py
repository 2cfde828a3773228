"""The example shop, as `cluster shop` runs it. docs/how-to/checkout.md has a test that runs a copy of its file."""

import json
import re
import secrets
import socket
import sqlite3
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import httpx
import pytest
from playwright.sync_api import expect
from standardwebhooks import Webhook

import interbank
from tests.support.browser import assert_finished, button, unfold_logins
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

TEA_MINOR, CLUB_MINOR = 49_900, 19_900


class Shop:
    """The shop's process, and a customer who visits it."""

    def __init__(self, cluster):
        self.cluster, self.port = cluster, cluster.ports["8000"]
        self.url, self.log = f"http://127.0.0.1:{self.port}", cluster.folder / "shop.log"

    def start(self, password=""):
        with self.log.open("w") as log:
            options = {"stdout": log, "stderr": subprocess.STDOUT, "password": password}
            self.process = self.cluster.begin("shop", "--port", self.port, **options)

        def responds():
            assert self.process.poll() is None, self.log.read_text()
            with suppress(httpx.ConnectError):
                return self.call("GET", "/")

        wait_until(responds, "the shop responds")
        self.staff = re.search(r"/staff/\S+", self.log.read_text())[0]

    def kill(self):
        self.process.kill()
        self.process.communicate()

    @contextmanager
    def killed(self):
        self.kill()
        try:
            yield
        finally:
            self.start()

    def call(self, method, path, customer="regular", **options):
        cookies = {"customer": customer}
        return httpx.request(method, self.url + path, cookies=cookies, trust_env=False, timeout=60, **options)

    def order(self, product="tea", order=""):
        """Return the path of an order, and where its customer is sent."""
        order = order or f"/orders/{secrets.token_hex(16)}"
        return order, self.call("POST", f"{order}?product={product}").headers["location"]

    def status(self, url):
        return re.search(r"Status: (\w+)", self.call("GET", url.removeprefix(self.url)).text)[1]

    def stored_status(self, order):
        """Return the status without making the shop ask for it."""
        with closing(sqlite3.connect(self.cluster.folder / "state/shop.sqlite")) as database:
            query = "SELECT status FROM orders WHERE id = ?"
            return database.execute(query, [order.removeprefix("/orders/")]).fetchone()[0]

    def refund(self, order):
        return self.call("POST", order.replace("/orders", f"{self.staff}/refund")).status_code

    def charge(self):
        return self.call("POST", f"{self.staff}/charge").status_code


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("shop"), is_web=True, has_sbi=False) as cluster:
        users = cluster.folder / "users.json"
        users.write_text(users.read_text().replace(":8000", f":{cluster.ports['8000']}"))
        cluster.run("up")
        yield cluster


@pytest.fixture(scope="module")
def shop(cluster):
    shop = Shop(cluster)
    shop.start()
    yield shop
    shop.kill()


@contextmanager
def logged_in(cluster, user):
    with interbank.Client(f"localhost:{cluster.gateway_port}", cluster.folder / "certs", "shell") as client:
        client.login(user, f"{user}123")
        yield client


@pytest.fixture
def alice(cluster):
    with logged_in(cluster, "alice") as client:
        yield client


@pytest.fixture
def spent(alice):
    """Return a function that tells how much has left alice@ICICI during this test, in minor units."""

    def available():
        return alice.balances("ICICI").balances[0].available_minor

    before = available()
    return lambda: before - available()


def approve(alice, link):
    approval = alice.approve(link, "alice@ICICI", grants_mandate=alice.checkout(link).mandate is not None)
    assert approval.outcome == "committed"
    return approval


@pytest.mark.ci
def test_a_customer_buys_on_a_phone_and_the_staff_refunds(cluster, shop, open_page):
    page = open_page(cluster, "", shop.url, viewport={"width": 390, "height": 844})
    button(page, "Buy").first.click()
    unfold_logins(page)
    page.get_by_label("User name").fill("alice")
    page.get_by_label("Password").fill("alice123")
    assert page.url.startswith(f"{cluster.console_url}/pay/")
    button(page, "Log in").click()
    button(page, "Pay ₹499.00").click()
    page.get_by_role("link", name="Return to Example Shop").click()
    expect(page.get_by_role("heading", name="Thank you for your order")).to_be_visible()
    assert_finished(page)
    page.goto(shop.url + shop.staff)
    button(page, "Refund").first.click()
    expect(page.get_by_text("Refund: committed").first).to_be_visible()
    assert_finished(page)
    page.goto(shop.url)
    assert_finished(page)


@pytest.mark.ci
def test_a_double_click_makes_one_request(shop):
    order = f"/orders/{secrets.token_hex(16)}"
    with ThreadPoolExecutor() as pool:
        (link,) = {link for _, link in pool.map(shop.order, ["tea"] * 4, [order] * 4)}
    assert "/pay/" in link


@pytest.mark.ci
def test_an_order_is_not_paid_because_its_return_url_was_visited(shop, alice):
    _, link = shop.order()
    assert shop.status(alice.checkout(link).return_url) == "open"


@pytest.mark.ci
def test_a_dear_order_is_not_paid_by_replaying_the_return_url_of_a_cheap_one(shop, alice):
    (cheap, link), (dear, _) = shop.order("tea"), shop.order("pot")
    approve(alice, link)
    return_url = alice.checkout(link, as_payer=True).return_url
    assert (shop.status(return_url), shop.status(return_url.replace(cheap, dear))) == ("paid", "open")
    shop.order("pot", cheap)
    assert "₹499.00" in shop.call("GET", cheap).text


@pytest.mark.ci
def test_only_the_browser_that_placed_an_order_sees_or_cancels_it(shop, alice):
    order, link = shop.order()
    approve(alice, link)
    for stranger in ("", "another"):
        assert shop.call("POST", f"{order}?product=tea", stranger).status_code == 404
        assert shop.call("POST", f"{order}/cancel", stranger).status_code == 404
        assert "Darjeeling" not in shop.call("GET", order, stranger).text
    assert shop.stored_status(order) == shop.status(order) == "paid"


@pytest.mark.ci
def test_a_webhook_completes_an_order_whose_customer_never_returns(shop, alice):
    order, link = shop.order()
    approve(alice, link)
    wait_until(lambda: shop.stored_status(order) == "paid", "the webhook has arrived")


@pytest.mark.ci
def test_a_webhook_completes_an_order_that_was_paid_while_the_shop_was_killed(shop, alice):
    order, link = shop.order()
    with shop.killed():
        approve(alice, link)
    wait_until(lambda: shop.stored_status(order) == "paid", "the webhook was sent again")


@pytest.mark.ci
def test_a_forged_webhook_is_refused(shop):
    order, _ = shop.order()
    data = {"status": "paid", "metadata": {"order": order.removeprefix("/orders/")}}
    body, now = json.dumps({"type": "payment_request.paid", "data": data}), datetime.now(UTC)
    for signature in (Webhook("whsec_Zm9yZ2Vk").sign("evt_1", now, body), "v1,?", "nonsense"):
        headers = {"webhook-id": "evt_1", "webhook-timestamp": str(int(now.timestamp()))}
        response = shop.call("POST", "/webhooks", content=body, headers=headers | {"webhook-signature": signature})
        assert (response.status_code, shop.stored_status(order)) == (400, "open")


@pytest.mark.ci
def test_only_the_staff_refunds_and_only_once(shop, alice, spent):
    order, link = shop.order()
    assert shop.refund(order) == 409
    approve(alice, link)
    assert shop.status(order) == "paid"
    for method, path in ("GET", ""), ("POST", "/charge"), ("POST", order.replace("orders", "refund")):
        assert shop.call(method, f"/staff/guessé{path}").status_code == 404
    assert spent() == TEA_MINOR
    with ThreadPoolExecutor() as pool:
        assert set(pool.map(shop.refund, [order] * 3)) == {303}
    assert (spent(), shop.call("GET", order).text.count("Refund: ")) == (0, 1)


@pytest.mark.ci
def test_a_subscription_is_charged_once_a_month_until_its_customer_revokes_it(shop, alice, spent):
    order, link = shop.order("club")
    mandate_id = approve(alice, link).mandate_id
    assert [shop.charge(), shop.charge()] == [303, 303]
    assert re.findall(r"Charge for \d{4}-\d\d: (\w+)", shop.call("GET", order).text) == ["committed"]
    assert alice.mandate(mandate_id).terms.period == "anchored_month"
    alice.revoke_mandate(mandate_id)
    wait_until(lambda: shop.stored_status(order) == "revoked", "the webhook has arrived")
    assert spent() == CLUB_MINOR


@pytest.mark.ci
def test_a_member_in_an_older_database_keeps_the_calendar_month_and_is_not_charged_twice(
    cluster, shop, alice, spent
):
    order_id = secrets.token_hex(16)
    with shop.killed(), closing(sqlite3.connect(cluster.folder / "state/shop.sqlite")) as database, database:
        database.execute("ALTER TABLE orders DROP COLUMN period")
        insert = "INSERT INTO orders (id, name, price, is_monthly) VALUES (?, 'Tea club', ?, 1)"
        database.execute(insert, [order_id, CLUB_MINOR])
    order, link = shop.order("club", f"/orders/{order_id}")
    mandate = alice.mandate(approve(alice, link).mandate_id)
    month = f"{datetime.now(ZoneInfo(mandate.terms.time_zone)):%Y-%m}"
    with logged_in(cluster, "shop") as merchant:  # as the older shop charged
        key, memo = f"order/{order_id}/{month}/0", f"Tea club, {month}"
        merchant.charge(mandate.mandate_id, amount_minor=CLUB_MINOR, idempotency_key=key, memo=memo)
    assert (mandate.terms.period, shop.charge(), spent()) == ("month", 303, CLUB_MINOR)
    assert re.findall(r"Charge for (\S+): (\w+)", shop.call("GET", order).text) == [(month, "committed")]


@pytest.mark.ci
def test_a_subscription_that_is_cancelled_at_the_shop_is_not_charged(shop, alice, spent):
    order, link = shop.order("club")
    mandate_id = approve(alice, link).mandate_id
    assert shop.status(order) == "active"
    shop.call("POST", f"{order}/cancel")
    assert (alice.mandate(mandate_id).status, shop.charge(), spent()) == ("revoked", 303, 0)


@pytest.mark.ci
def test_a_declined_charge_is_tried_again_under_a_new_key(shop, alice, spent):
    order, link = shop.order("club")
    approve(alice, link)
    savings = {"amount_minor": alice.balances("ICICI").balances[0].available_minor, "currency": "INR"}
    alice.pay("alice@ICICI", "alice@HDFC", **savings)
    shop.charge()
    alice.pay("alice@HDFC", "alice@ICICI", **savings)
    shop.charge()
    outcomes = re.findall(r"Charge for \S+: ([^<]+)", shop.call("GET", order).text)
    assert (outcomes, spent()) == (["declined (insufficient funds)", "committed"], CLUB_MINOR)


def test_an_error_is_not_a_decline(cluster, shop, alice, spent):
    paid, link = shop.order()
    approve(alice, link)
    assert shop.status(paid) == "paid"
    cluster.run("down")
    try:
        order, location = shop.order()
        assert (location, shop.call("GET", order).status_code, shop.status(order)) == (order, 503, "open")
        assert shop.refund(paid) == 503
        assert "Refund: unknown" in shop.call("GET", paid).text
        assert "`cluster up`" in cluster.run("shop", expect=1).stderr
    finally:
        cluster.run("up")
    wait_until(lambda: shop.charge() == 303, "the daily job has finished what was left")
    assert ("/pay/" in shop.call("GET", order).text, spent()) == (True, 0)


def test_restarts_leave_one_key_with_the_least_scopes_and_one_endpoint(cluster, shop):
    with shop.killed(), logged_in(cluster, "shop") as merchant:
        key = merchant.create_api_key("another", "webhooks", password="shop123")
    with logged_in(cluster, "shop") as merchant:
        scopes = [sorted(each.scopes) for each in merchant.api_keys() if each.status == "active"]
    assert scopes == [["charge", "refunds", "requests"], ["webhooks"]]
    curl = "curl", "-s", "--cacert", cluster.folder / "certs/ca/ca.crt", "--oauth2-bearer", key.secret
    endpoints = json.loads(subprocess.check_output([*curl, f"{cluster.api_url}/v1/webhook_endpoints"]))["data"]
    assert [(each["url"], each["enabled"]) for each in endpoints] == [(f"{shop.url}/webhooks", True)]


def test_the_shop_starts_with_an_api_key_in_place_of_the_password(cluster, shop, alice):
    with logged_in(cluster, "shop") as merchant:
        new = merchant.create_api_key("own", ["requests", "refunds", "charge", "webhooks"], password="shop123")
    with shop.killed():
        shop.start(password=new.secret)
        try:
            order, link = shop.order()
            approve(alice, link)
            wait_until(lambda: shop.stored_status(order) == "paid", "the webhook")
        finally:
            shop.kill()


@pytest.mark.ci
def test_the_command_says_what_keeps_the_shop_from_starting(cluster, shop):
    def error(port=shop.port, **options):
        return cluster.run("shop", "--port", str(port), expect=1, **options).stderr

    assert str(shop.port) in error()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        free_port = listener.getsockname()[1]
    assert f"--origin {shop.url} --origin http://localhost:{shop.port} --origin http://127" in error(free_port)
    with shop.killed():
        assert "set CLUSTER_PASSWORD" in error(password="not the password")
        cluster.run("user", "set", "shop", "--no-merchant")
        remedy = re.search(
            r"shop is not a merchant: run `cluster user set shop --merchant '(.*)' --origin (.*)`", error()
        )
        cluster.run("user", "set", "shop", "--merchant", remedy[1], "--origin", remedy[2])


def test_the_shop_works_where_webhooks_may_not_reach_it_as_after_cluster_init(tmp_path):
    with RunningCluster(tmp_path, is_web=True, has_sbi=False) as cluster:
        config, users, shop = tmp_path / "cluster.yaml", tmp_path / "users.json", Shop(cluster)
        config.write_text(re.sub(r"(?m)^ *(webhooks|demo): .*", "", config.read_text()))
        users.write_text(users.read_text().replace(":8000", f":{shop.port}"))
        cluster.run("up")
        shop.start()
        try:
            assert "webhooks: {allow: [127.0.0.1/32]}" in shop.log.read_text()
            order, link = shop.order()
            with logged_in(cluster, "alice") as alice:
                approve(alice, link)
            assert shop.status(order) == "paid"
        finally:
            shop.kill()
