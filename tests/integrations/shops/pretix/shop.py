"""A pretix on PostgreSQL behind TLS, as its staff, its customers and its REST API see it."""

import json
import os
import re
import ssl
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx

from orchestrator.config.ports import reserve_port
from tests.integrations.shops.shop_support import require_environment, wait_until_listening
from tests.support.browser import button
from tests.support.postgres import PASSWORD
from tests.support.running_cluster import DEADLINE_S
from tests.support.timing import wait_until

SCOPES = ("requests", "refunds", "read", "webhooks")
WEBHOOK = ("POST", "/_interbank/webhook/")
PAYMENT_SETTINGS = "/control/event/club/{}/settings/payment/interbank"


def clean_environment():
    return {name: value for name, value in os.environ.items() if not re.match("PRETIX_|PYTHON|DJANGO_", name)}


@contextmanager
def visiting(browser, base_url=None):
    """Yield the page of a new visitor. The first request to pretix imports most of its code, which is slow."""
    with browser.new_context(base_url=base_url, ignore_https_errors=True) as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        yield context.new_page()


def log_in_as_staff(page):
    page.get_by_label("Email").fill("admin@localhost")
    page.get_by_label("Password").fill("admin")
    button(page, "Log in").click()


def save_settings(page, url, api_key, ca_pem, account=""):
    page.get_by_role("checkbox", name="Enable payment method").check()
    page.get_by_label("API URL").fill(url)
    page.get_by_label("API key").fill(api_key)
    page.get_by_label("CA certificate").fill(ca_pem)
    page.locator("[name=payment_interbank_payee_account]").fill(account)
    button(page, "Save").click()


def check_out(page):
    """Put a ticket into the cart of the event's page, and order it. ``page`` can also be a frame."""
    page.locator("input[name^=item_]").fill("1")
    page.get_by_role("button", name="Add to cart").click()
    page.get_by_role("button", name="Proceed with checkout").click()
    page.locator("input[name=email]").fill("alice@example.org")
    button(page, "Continue").click()
    page.get_by_text("Pay from your bank account").click()
    button(page, "Continue").click()
    button(page, "Place binding order").click()


def refund_in_back_office(page, amount=None):
    """On an order's page, refund a part of it, or everything and cancel the order."""
    page.get_by_role("link", name="Create a refund").click()
    if amount:
        page.locator("[name=start-mode][value=partial]").check()
        page.locator("[name=start-partial_amount]").fill(amount)
    page.locator(f"[name=start-action][value={'do_nothing' if amount else 'mark_refunded'}]").check()
    button(page, "Continue").click()
    button(page, "Perform refund").click()


class Shop:
    """``front`` is the proxy through which browsers and webhooks reach pretix, and ``api`` that of its calls."""

    def __init__(self, cluster, postgres, folder):
        self.cluster, self.postgres, self.folder, self.port = cluster, postgres, folder, reserve_port()
        self.python, self.log = require_environment(".venv-pretix"), folder / "server.log"
        self.links = {}
        """The latest payment link of each order, by its code."""

    def __enter__(self):
        with ExitStack() as stack:
            self.front = stack.enter_context(self.cluster.proxy_to_shop(self.port))
            self.api = stack.enter_context(self.cluster.proxy_to_api())
            self.url = self.front.url
            self.cluster.add_origin(self.url)
            self.ca_pem, self.api_key = self.cluster.shop_tls.ca.read_text(), self.cluster.create_api_key(*SCOPES)
            self._configure()
            self.database = self.postgres.create_database("pretix")
            self.start()
            stack.callback(self.kill)
            tls = ssl.create_default_context(cafile=self.cluster.shop_tls.ca)
            self.http = httpx.Client(base_url=self.url, verify=tls, trust_env=False, timeout=DEADLINE_S)
            stack.enter_context(self.http)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def _configure(self):
        (self.folder / "pretix.cfg").write_text(
            f"[pretix]\nurl = {self.url}\ndatadir = {self.folder / 'data'}\ntrust_x_forwarded_proto = on\n"
            "allow_http_to_private_networks = on\n"
            f"[database]\nbackend = postgresql\nname = pretix\nuser = node\npassword = {PASSWORD}\n"
            f"host = localhost\nport = {self.postgres.port}\nsslmode = require\nsslrootcert = {self.postgres.ca}\n"
        )
        self.environment = clean_environment() | {
            "PRETIX_CONFIG_FILE": str(self.folder / "pretix.cfg"),
            "DJANGO_SETTINGS_MODULE": "pretix.settings",
        }

    def start(self):
        with self.log.open("a") as log:
            command = [self.python, "-P", Path(__file__).with_name("serve.py"), str(self.port)]
            self.process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
        wait_until_listening(self.port, self.process, self.log)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def sql(self, statement):
        with self.postgres.connect(self.database) as connection:
            connection.execute("SET search_path = public")
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def run_periodic_tasks(self):
        self.http.post("/_periodic").raise_for_status()

    def rest(self, method, path, expect=(200, 201, 204), event="festival", **body):
        """Call pretix's own API, under an event or, with ``event=""``, under the organizer."""
        url = f"/api/v1/organizers/club/{f'events/{event}/' if event else ''}{path}"
        response = self.http.request(method, url, json=body or None, headers={"Authorization": "Token tests"})
        assert response.status_code in expect, response.text
        return response.json() if response.content else None

    def place_order(self, event="festival", **members):
        """Order one ticket for ₹250.00, and return the order's code."""
        item = self.rest("GET", "items/", event=event)["results"][0]["id"]
        members = {"email": "alice@example.org", "payment_provider": "interbank", **members}
        return self.rest("POST", "orders/", event=event, positions=[{"item": item}], **members)["code"]

    def start_payment(self, code, event="festival"):
        """Do what the last step of the checkout does, and return where the customer is sent."""
        query = "SELECT max(p.id) FROM pretixbase_orderpayment p JOIN pretixbase_order o ON o.id = p.order_id"
        [(payment_id,)] = self.sql(f"{query} WHERE o.code = '{code}'")
        response = self.http.get(f"{self.order(code, event)['url']}pay/{payment_id}/complete")
        self.links[code] = response.headers["location"]
        return self.links[code]

    def open_order(self, event="festival", **members):
        """Return the code of a new order whose customer is on the approval page."""
        code = self.place_order(event, **members)
        assert self.start_payment(code, event).startswith(self.cluster.console_url)
        return code

    def approve(self, code):
        assert self.cluster.approve(self.links[code]).outcome == "committed"

    def paid_order(self, event="festival"):
        code = self.open_order(event)
        self.approve(code)
        wait_until(lambda: self.order(code, event)["status"] == "p", "the webhook marks the order as paid")
        return code

    def checkout(self, code):
        """Return what the approval page shows: the request's ``status`` and ``return_url``."""
        return self.cluster.customer.checkout(self.links[code], as_payer=True)

    def order(self, code, event="festival"):
        return self.rest("GET", f"orders/{code}/", event=event)

    def states(self, code):
        """Return the status of an order, and the states of its payments and of its refunds."""
        order = self.order(code)
        return order["status"], *([record["state"] for record in order[kind]] for kind in ("payments", "refunds"))

    def refund(self, code, amount, **options):
        return self.rest("POST", f"orders/{code}/payments/1/refund/", amount=amount, **options)

    def refund_elsewhere(self, code, amount):
        original = self.order(code)["payments"][0]["details"]["transaction_id"]
        assert self.cluster.merchant.refund(original, amount, "INR").outcome == "committed"

    def logged(self, code):
        """Return the actions in an order's history, without their common prefix."""
        rows = self.sql(
            "SELECT action_type FROM pretixbase_logentry l JOIN pretixbase_order o ON o.id = l.object_id"
            f" WHERE o.code = '{code}' AND action_type LIKE 'pretix.event.order.%'"
        )
        return [action.removeprefix("pretix.event.order.") for (action,) in rows]

    @contextmanager
    def losing_webhooks(self, code):
        """Lose the webhooks about an order for good. The block must cause at least one."""
        with self.front.swallowing_requests(*WEBHOOK) as lost:
            yield lost
            wait_until(lambda: any(code.encode() in webhook.body for webhook in lost), "the webhook is lost")

    def recorded_transactions(self):
        """Return the money that has moved according to pretix, as sorted pairs of an id and signed minor units."""
        rows = self.sql(
            "SELECT info, amount FROM pretixbase_orderpayment WHERE state IN ('confirmed', 'refunded') UNION ALL"
            " SELECT info, -amount FROM pretixbase_orderrefund WHERE state IN ('done', 'external')"
        )
        return sorted((json.loads(info).get("transaction_id", ""), int(amount * 100)) for info, amount in rows)
