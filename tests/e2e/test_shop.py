"""The shop of docs/shop.md takes each payment once, under every kind of gunicorn worker."""

import json
import re
import socket
import sqlite3
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from urllib.parse import urlencode

import httpx
import psutil
import pytest

import interbank
from interbank.testing import Cluster, ClusterError
from orchestrator.config.ports import reserve_port
from tests.support.running_cluster import ROOT, environment
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

SERVERS = {"sync": "", "preload": "--preload", "gevent": "-k gevent", "gevent-preload": "-k gevent --preload"}
COMMITTED = 200, "committed"


class Shop:
    def __init__(self, folder, port, pid):
        self.folder, self.port, self.server = folder, port, psutil.Process(pid)

    def call(self, path, **form):
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
            connection.request("POST" if form else "GET", path, urlencode(form), headers)
            response = connection.getresponse()
            return response.status, json.load(response)

    def order(self):
        return self.call("/orders", account="alice@ICICI")[1]["id"]

    def pay(self, order):
        code, body = self.call(f"/orders/{order}/pay", password="alice123")
        return code, body["status"]

    def show(self, order):
        code, body = self.call(f"/orders/{order}")
        return code, body["status"]


@contextmanager
def serve(folder, cluster, options, api):
    program = re.search(r"```python\n(.*?)```", (ROOT / "docs/shop.md").read_text(), re.DOTALL)[1]
    (folder / "shop.py").write_text(program)
    env = environment(GATEWAY=cluster.address, CERTS=str(cluster.certs), SHOP_PASSWORD="bob123", HOME=str(folder))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/webhooks"
        env["WEBHOOK_SECRET"] = api.post("/v1/webhook_endpoints", json={"url": url}).json()["secret"]
        fd = listener.fileno()
        command = [sys.executable, "-m", "gunicorn", "-w2", f"--bind=fd://{fd}", *options.split(), "shop:app"]
        with subprocess.Popen(command, cwd=folder, env=env, pass_fds=[fd]) as server:
            shop = Shop(folder, listener.getsockname()[1], server.pid)
            listener.close()
            try:
                yield shop
            finally:
                for process in [shop.server, *shop.server.children()]:
                    process.kill()


@pytest.fixture(scope="module")
def api_address():
    return f"localhost:{reserve_port()}"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, api_address):
    with Cluster(tmp_path_factory.mktemp("cluster"), ROOT / "cluster") as cluster:
        with (cluster.folder / "cluster.yaml").open("a") as config:
            config.write(f"api:\n  address: {api_address}\n  webhooks: {{allow: [127.0.0.0/8]}}\n")
        cluster.up()
        yield cluster


@pytest.fixture(scope="module")
def shops(cluster, api_address, tmp_path_factory):
    tls = ssl.create_default_context(cafile=cluster.certs / "ca/ca.crt")
    tls.load_cert_chain(cluster.certs / "client/shell.crt", cluster.certs / "client/shell.key")
    with ExitStack() as stack, httpx.Client(base_url=f"https://{api_address}", verify=tls, trust_env=False) as api:
        api.timeout = 60
        token = api.post("/v1/sessions", json={"user": "bob", "password": "bob123"}).json()["token"]
        api.headers["authorization"] = f"Bearer {token}"
        yield {
            name: stack.enter_context(serve(tmp_path_factory.mktemp(name), cluster, options, api))
            for name, options in SERVERS.items()
        }


@pytest.fixture(params=SERVERS)
def shop(shops, request):
    return shops[request.param]


@pytest.fixture
def orders_paid(cluster):
    """Return a function that counts the prices that have left alice's account during this test."""
    alice = cluster.client("alice")

    def available():
        (balance,) = alice.balances("ICICI").balances
        return balance.available_minor

    before = available()
    return lambda: (before - available()) / 49_900


def test_a_double_click_pays_once(shop, orders_paid):
    order = shop.order()
    assert shop.show(order) == (200, "open")
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(shop.pay, [order] * 3)) == [COMMITTED] * 3
    assert orders_paid() == 1


def test_a_webhook_completes_an_order_at_which_nobody_looks(shop, cluster):
    order = shop.order()
    cluster.client("alice").pay("alice@ICICI", "bob@HDFC", "499", "INR", idempotency_key=order)
    with closing(sqlite3.connect(shop.folder / "shop.db")) as database:
        query = "SELECT 1 FROM orders WHERE id = ? AND status = 'committed'"
        wait_until(lambda: database.execute(query, [order]).fetchall(), "the webhook has arrived")
    assert httpx.post(f"http://127.0.0.1:{shop.port}/webhooks", json={}, trust_env=False).status_code == 400


def test_an_order_is_paid_once_if_its_worker_is_killed_before_it_records_the_outcome(shop, cluster, orders_paid):
    order, alice = shop.order(), cluster.client("alice")

    def is_committed():
        with suppress(interbank.NotFound):
            return alice.payment(order).outcome == "committed"

    with ThreadPoolExecutor() as pool, closing(sqlite3.connect(shop.folder / "shop.db")) as database:
        database.execute("BEGIN IMMEDIATE")  # the worker waits for this lock
        click = pool.submit(shop.pay, order)
        wait_until(is_committed, "the payment is committed")
        for worker in shop.server.children():
            worker.kill()
        assert isinstance(click.exception(), ConnectionError)
    assert (shop.show(order), shop.pay(order), orders_paid()) == (COMMITTED, COMMITTED, 1)


def test_orders_stay_open_while_the_gateway_is_down_and_are_then_paid_once(shops, cluster, orders_paid):
    orders = {shop: shop.order() for shop in shops.values()}
    cluster.run("down")
    assert {shop.pay(order) for shop, order in orders.items()} == {(503, "open")}
    cluster.up()
    for shop, order in orders.items():
        wait_until(lambda shop=shop, order=order: shop.show(order) == (200, "open"), "the shop has reconnected")
        assert shop.pay(order) == COMMITTED
    assert orders_paid() == len(orders)


def test_a_smaller_payment_under_the_key_of_an_order_does_not_pay_for_it(shops, cluster):
    shop = shops["sync"]
    order = shop.order()
    cluster.client("alice").pay("alice@ICICI", "bob@HDFC", "0.01", "INR", idempotency_key=order)
    assert (shop.show(order), shop.pay(order)) == ((200, "open"), (400, "open"))


def test_an_authorization_under_the_key_of_an_order_does_not_pay_for_it(shops, cluster):
    shop = shops["sync"]
    order = shop.order()
    reserved = cluster.client("alice").authorize("alice@ICICI", "bob@HDFC", "499", "INR", idempotency_key=order)
    assert (reserved.outcome, shop.show(order), shop.pay(order)) == ("committed", (200, "open"), (400, "open"))


def test_a_return_is_refunded_once(shops, cluster, orders_paid):
    shop = shops["sync"]
    order = shop.order()
    assert shop.pay(order) == COMMITTED
    command, env = [sys.executable, "-m", "flask", "--app=shop", "refund", order, "1"], shop.server.environ()
    outputs = [subprocess.check_output(command, cwd=shop.folder, env=env).strip() for _ in range(2)]
    assert (outputs, orders_paid()) == ([b"committed"] * 2, 0)


def test_the_faults_of_the_fixture_last_as_long_as_their_block(cluster):
    with cluster.pause("SBI"), cluster.delay("HDFC->gateway", 0.25):
        active = json.loads(cluster.run("chaos", "ls", "-o", "json").stdout)
    assert (active["paused"], [fault["delay_s"] for fault in active["faults"]]) == (["SBI"], [0.25])
    assert json.loads(cluster.run("chaos", "ls", "-o", "json").stdout) == {"faults": [], "paused": []}
    with pytest.raises(ClusterError, match="no connection AXIS->gateway"), cluster.cut("AXIS->gateway"):
        pass
