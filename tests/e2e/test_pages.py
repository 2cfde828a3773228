"""The pages for customers and staff, without a browser, against a real gateway, banks and HTTP API.

The tests are in one file so that they share one cluster. A test that changes a user's access uses `newcomer`.
"""

import csv
import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cache, partial
from itertools import islice
from types import SimpleNamespace
from unittest.mock import Mock
from urllib.parse import urlsplit
from uuid import uuid4
from zoneinfo import ZoneInfo

import httpx
import psutil
import pytest
import segno
from anyio.from_thread import start_blocking_portal
from fastapi.routing import iter_route_contexts
from standardwebhooks import Webhook

from interbank import DeadlineExceeded, MandateTerms, NotStarted, PaymentOrder
from interbank.deadlines import deadlines
from interbank.v1.account_pb2 import ListAccountsRequest, ReversePaymentRequest
from interbank.v1.admin_pb2 import AddUserRequest, ListUsersRequest
from interbank.v1.operator_pb2 import ResolveInDoubtRequest
from interbank.v1.payment_pb2 import SESSION_SCOPE_APPROVAL, SESSION_SCOPE_CUSTOMER
from interbank.v1.reconciliation_pb2 import ListReconciliationItemsResponse
from interbank.v1.settlement_pb2 import GetWindowRequest
from nodes.core.short_references import short_reference
from nodes.http_server.statements import read_parts
from nodes.presentation.reconciliation import line_code
from nodes.web.base.cookie_jar import flow_cookie_name
from nodes.web.customers.app import create_app
from nodes.web.customers.merchant.sale import Seller
from nodes.web.staff.app import ALL_SCREENS
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.money.accounts import list_accounts
from orchestrator.admin.registry.apply import apply_additions
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.ports import reserve_port
from tests.support.authenticator import Authenticator
from tests.support.fake_provider import fake_provider
from tests.support.logs import read_lines
from tests.support.pages import HOSTILE, Form, Visitor, activate, open_link, read_events, serve_console
from tests.support.recalls import accept_recall
from tests.support.registry import cached_hash
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until
from tests.support.webhooks import receiving

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]

NEW_PASSWORD = "plover-quince-Xylem"
MONTHLY = MandateTerms(per_charge_minor=500, per_period_minor=800, period="month")
HTML = {"Accept": "text/html"}
POST_FORMS = "main form[method=post], main form[hx-post]"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Serve all screens from this process at ``url``, and only the customers' at ``customers_url``."""
    folder, address = tmp_path_factory.mktemp("pages"), f"localhost:{reserve_port()}"
    with RunningCluster(folder, is_web=True, has_sbi=False) as cluster:
        path, own = folder / "cluster.yaml", cluster.console_url.removeprefix("http://")
        # The gateway accepts passkeys only from the addresses in cluster.yaml, such as that of a load balancer.
        # Its browsers run no script that reports activity, and a slow machine may need long for this file.
        console = f"replicas: ['{own}']\n  address: {address}\n  idle_timeout: 1h"
        settings = "\nliveness: {hung_after: 5m}\ndefault_limits: {per_payment: 7654321}\n"
        path.write_text(path.read_text().replace(f"address: {own}", console) + settings)
        cluster.run("up")
        cluster.config, cluster.url = load_config(path), f"http://{address}"
        customers = f"localhost:{reserve_port()}"
        cluster.customers_url = f"http://{customers}"
        with (
            start_blocking_portal() as cluster.portal,
            serve_console(cluster.portal, cluster.config, customers, customers_only=True),
            serve_console(cluster.portal, cluster.config, address) as (cluster.gateway, cluster.options),
            connect_gateway(cluster.config) as cluster.admin,
            cluster.client("alice") as cluster.alice,
            cluster.client("shop") as cluster.shop,
        ):
            yield cluster


@pytest.fixture(scope="module")
def visit(cluster):
    """``visit(user)`` returns the browser in which a demo user stays logged in for all tests."""
    return cache(lambda user: log_in(cluster, user))


@pytest.fixture
def newcomer(cluster):
    """Return the name of a new customer, who has ₹100 at ICICI."""
    name = add_user(cluster, "ROLE_CUSTOMER", accounts=[{"bank": "ICICI", "opening_minor": 10_000}])
    wait_until(lambda: not find_user(cluster, name).accounts[0].is_pending, "the account")
    return name


@pytest.fixture
def trader(cluster):
    """Return the name, the client and the browser of a new merchant, who has ₹20 at HDFC and ₹100 at ICICI."""
    accounts = [{"bank": "HDFC", "opening_minor": 2000}, {"bank": "ICICI", "opening_minor": 10_000}]
    name = add_user(cluster, "ROLE_CUSTOMER", accounts=accounts, merchant={"name": f"Stall {uuid4().hex[:8]}"})
    wait_until(lambda: not any(each.is_pending for each in find_user(cluster, name).accounts), "the accounts")
    with cluster.client(name) as client:
        yield name, client, log_in(cluster, name)


@pytest.fixture
def desk(cluster):
    """Return the name, the client and the browser of a new cashier, who has ₹100 at HDFC and at ICICI."""
    accounts = [{"bank": bank, "opening_minor": 10_000} for bank in ("HDFC", "ICICI")]
    merchant = {"name": f"Desk {uuid4().hex[:8]}", "is_cashier": True}
    name = add_user(cluster, "ROLE_CUSTOMER", accounts=accounts, merchant=merchant)
    wait_until(lambda: not any(each.is_pending for each in find_user(cluster, name).accounts), "the accounts")
    with cluster.client(name) as client:
        yield name, client, log_in(cluster, name)


@contextmanager
def applied(cluster, setting):
    """Apply an additional line of cluster.yaml to the gateway, until the block ends."""
    path = cluster.folder / "changed.yaml"
    path.write_text((cluster.folder / "cluster.yaml").read_text() + setting)
    apply_additions(load_config(path), "dave")
    try:
        yield
    finally:
        apply_additions(cluster.config.model_copy(update={"second_approver": False}), "dave")


@pytest.fixture
def provider(cluster):
    """Return the provider at which staff log in."""
    (secret := cluster.folder / "oidc.secret").touch(0o600)
    secret.write_text("not-a-secret")
    with fake_provider() as provider:
        oidc = f"{{issuer: '{provider.issuer}', client_id: payments, client_secret_file: {secret.name}}}"
        with applied(cluster, f"staff_oidc: {oidc}"):
            yield provider


def add_user(cluster, role, **fields):
    name = f"user{uuid4().hex[:8]}"
    fields |= {} if "subject" in fields else {"password_hash": cached_hash(f"{name}123")}
    cluster.admin.call(AddUserRequest(name=name, role=role, actor="dave", reason="new", **fields))
    return name


def find_user(cluster, name):
    return cluster.admin.call(ListUsersRequest(prefix=name)).users[0]


def log_in(cluster, user, password="", at=""):
    """Return a browser with a new session, or None if the login is refused. ``at`` is an approval page."""
    visitor = Visitor(cluster.url)
    page = visitor.post(f"{at}/login", user=user, password=password or f"{user}123")
    assert (page.status, bool(visitor.cookies)) in ((303, True), (401, False))
    return visitor if visitor.cookies else None


def session_cookies(visitor):
    return {name: value for name, value in visitor.cookies.items() if not name.startswith("device-")}


def is_logged_in(visitor):
    return {200: True, 401: False}[visitor.get("/security").status]


def balance(cluster, account):
    user, bank = account.split("@")
    return list_accounts(cluster.admin, ListAccountsRequest(user=user, bank=bank)).accounts[0].posted_minor


def ask(cluster, amount="2.50", **fields):
    """Return a new payment request of the shop, and the path of its approval page."""
    request = cluster.shop.create_payment_request("shop@HDFC", amount, "INR", description=HOSTILE, **fields)
    return request, urlsplit(request.url).path


def payments_for(cluster, request):
    return list(cluster.shop.history(request_id=request.request_id))


def grant(cluster, user, count=1):
    """Have a user grant mandates to the shop, and return their IDs."""
    links = [ask(cluster, mandate=MONTHLY)[0].url for _ in range(count)]
    with cluster.client(user) as payer:
        options = {"grants_mandate": True, "password": f"{user}123"}
        return [payer.approve(link, f"{user}@ICICI", **options).mandate_id for link in links]


def open_transfer(visitor, payee):
    """Return the approval page of a new transfer."""
    return visitor.get("/send", payee=payee).follow()


def reload(page, headers=None):
    return page.visitor.get(str(page.response.url), headers)


def state(page):
    return page.attribute("main", "data-state")


def read_pages(page, selector):
    """Return the texts of the matching elements on this page of a list and on the following pages, up to five."""
    pages = [page]
    while pages[-1].select("[href*='after=']") and len(pages) < 5:
        pages.append(pages[-1].follow("[href*='after=']"))
    return [text for each in pages for text in each.texts(selector)]


def read_csv(page):
    assert page.text.startswith("\ufeff"), "Excel needs the byte order mark"
    return list(csv.DictReader(page.text[1:].splitlines()))


# -- every route ----------------------------------------------------------------

CUSTOMER, AUDITOR, OPERATOR = {"alice"}, {"eve"}, {"dave"}
STAFF, PUBLIC = AUDITOR | OPERATOR, None
ACCESS = {
    "(GET|HEAD|POST) /till(/.*)?": PUBLIC,  # A till has a key instead of a session.
    "(GET|HEAD|POST) /activate(/password|/passkey)?|(GET|POST) /new-link": PUBLIC,
    "(GET|HEAD|POST) /login|POST /login/passkey|GET /login/{provider}(/callback)?": PUBLIC,
    "(GET|HEAD) /(pay|send)/{link}(/status|/qr.svg)?|POST /(pay|send)/{link}/login": PUBLIC,
    "POST /pay/{link}/passkey": PUBLIC,
    "GET /to/{account}|GET /manifest.webmanifest": PUBLIC,
    "POST /(pay|send)/{link}": CUSTOMER,
    "(GET|POST) /(pay|send)/{link}/(activity|logout)": CUSTOMER | STAFF,
    "POST /security/mandates/.*": CUSTOMER,
    "(GET|POST) /(|activity|logout|security.*)": CUSTOMER | STAFF,
    "GET (/payments/{name}(/live)?|/account/payments/{transaction_id}/actions)": CUSTOMER | STAFF,
    "GET /account(|/live|/statement|/mandates.*|/requests)": CUSTOMER | AUDITOR,
    "(GET|POST) /account/.*|GET /(send|scan)": CUSTOMER,
    "GET /(reconciliation|payouts|recalls)(/.*)?": STAFF,
    "POST /(reconciliation|payouts|recalls)/.*": OPERATOR,
    "GET /(overview|payments|accounts|drawers|users|settlement|in-doubt|proposals|audit-log|top-ups)(/.*)?": STAFF,
    "(GET|POST) /(chaos|reversals|accounts|drawers|users|settlement|in-doubt|proposals|top-ups)(/.*)?": OPERATOR,
}
"""The users who may call the routes that match each pattern. The first match applies."""


def list_routes(link):
    """Yield the method, a path and the permitted users of every route of the application."""
    for route in iter_route_contexts(create_app(None, None, ALL_SCREENS).routes):
        for method in route.methods:
            rules = [users for rule, users in ACCESS.items() if re.fullmatch(rule, f"{method} {route.path}")]
            assert rules, f"add {method} {route.path} to ACCESS"
            path = route.path.replace("/pay/{link}", link).replace("{link}", f"bob@HDFC~{uuid4()}")
            yield method, re.sub("{.*?}", "1", path), rules[0]


@pytest.fixture(scope="module")
def routes(cluster):
    routes = list(list_routes(ask(cluster)[1]))
    assert ("POST", "/account/transactions", CUSTOMER) in routes
    return routes


def send(visitor, method, path, headers=None, **changes):
    """Call any route with fields that pass its validation. A field that is changed to None is omitted."""
    form = {"action": "void", "reference": "wire", "payment_id": "a", "original_id": "b", "bank": "ICICI"}
    form |= {"csrf_token": visitor.csrf_token(path)} | changes
    data = {name: value for name, value in form.items() if value is not None and method == "POST"}
    return visitor.request(method, path, data=data, headers=headers)


def assert_refused(page, status, code):
    path = page.response.url.path
    if not path.startswith(("/pay/", "/send/")):
        assert (page.status, page.code) == (status, code), path
    else:  # The approval page answers a refused form by showing itself again.
        assert page.status == (status if path.endswith("/activity") or code == "permission_denied" else 303), path
    assert "set-cookie" not in page.headers, path


def test_a_browser_may_keep_a_static_file_only_under_the_url_of_its_version(cluster):
    with httpx.Client(base_url=cluster.url) as browser:
        urls = re.findall(r'"(/static/.+?)"', browser.get("/login").text)
        assert len({url.partition("?")[2] for url in urls}) == len(set(urls)) > 1
        for url in urls:
            assert "immutable" in browser.get(url).raise_for_status().headers["cache-control"]
        for url in (f"{urls[0]}0", urls[0].partition("?")[0]):
            assert browser.get(url).raise_for_status().headers["cache-control"] == "no-store"
        missing = browser.get("/static/%2e%2e/app.py")
        assert (missing.status_code, missing.headers["cache-control"]) == (404, "no-store")


def test_every_route_checks_the_session_the_origin_the_csrf_token_and_the_role(cluster, visit, routes):
    anonymous, other_session = Visitor(cluster.url), log_in(cluster, "alice")
    for method, path, users in routes:
        assert send(visit("alice"), method, path, {"Origin": "http://localhost:1"}).status == 403, path
        page = send(anonymous, method, path)
        assert {"default-src 'self'", "frame-ancestors 'none'", "form-action 'self'", "base-uri 'none'"} == set(
            page.headers["content-security-policy"].split("; ")
        )
        headers = [page.headers[name] for name in ("cache-control", "x-content-type-options", "referrer-policy")]
        assert headers == ["no-store", "nosniff", "same-origin"]
        if users is PUBLIC:
            assert page.status < 500, path
            continue
        assert_refused(page, 401, "unauthenticated")
        for user in CUSTOMER | STAFF:
            if user not in users:
                assert_refused(send(visit(user), method, path), 403, "permission_denied")
            elif path == "/account/receive/sale/live":  # Only a merchant has the sale screen that it updates.
                assert [send(visit(name), method, path).status for name in (user, "shop")] == [403, 200]
            elif method == "GET":
                assert send(visit(user), method, path).status in (200, 303, 400, 404), (user, path)
        if method == "POST":
            visitor = visit(min(users))
            for token in (None, "", "é", visitor.csrf_token(path)[:-1], other_session.csrf_token(path)):
                assert_refused(send(visitor, method, path, csrf_token=token), 403, "csrf")


@pytest.mark.parametrize("user", sorted(CUSTOMER | STAFF))
def test_a_role_that_may_not_use_a_route_is_denied_on_the_record_whatever_its_form_contains(
    cluster, visit, routes, user
):
    payment = {"action": "refund", "payment_id": str(uuid4()), "amount": "1"}
    mistakes = {"amount": "much", "verb": "deposit", "per_day": "much", "days": "many"}
    empty = dict.fromkeys(("action", "reference", "payment_id", "original_id", "bank"))
    log = cluster.config.folder.audit_log("gateway")
    seen = len(read_lines(log))

    def has_new_denial():
        nonlocal seen
        lines = read_lines(log, skip=seen)
        seen += len(lines)
        return ("denied", user) in [(line["action"], line.get("user")) for line in lines]

    for method, path, users in routes:
        if users and user not in users:
            for fields in (payment, mistakes, empty) if method == "POST" else ({},):
                assert_refused(send(visit(user), method, path, **fields), 403, "permission_denied")
                wait_until(has_new_denial, f"the denial of {method} {path}")


def test_no_route_shows_an_anonymous_visitor_the_address_of_a_gateway_that_is_down(cluster, routes):
    with cluster.gateway.down():
        for method, path, _ in routes:
            page = send(Visitor(cluster.url), method, f"{path}?code=1", user="bob", password="bob123")
            assert "gateway.internal" not in page.text, path


def test_a_login_on_the_approval_page_opens_no_other_route_even_if_its_cookie_is_renamed(cluster, routes):
    [(name, value)] = session_cookies(log_in(cluster, "alice", at=ask(cluster)[1])).items()
    thief = Visitor(cluster.url, {name: value, name.replace("checkout", "session"): value})
    for method, path, users in routes:
        if users and not path.startswith("/pay/"):
            assert_refused(send(thief, method, path), 401, "unauthenticated")


def test_a_console_for_customers_has_no_route_for_staff_and_accepts_no_session_of_theirs(cluster, visit, routes):
    alice, dave, eve = (Visitor(cluster.customers_url, visit(user).cookies) for user in ("alice", "dave", "eve"))
    assert (alice.get("/").location, eve.get("/").status) == ("/account", 401)
    for method, path, users in routes:
        if users and "alice" in users:
            assert_refused(send(dave, method, path), 401, "unauthenticated")
        elif users:  # The customers' route /payments/{name} takes "export" for an invalid ID.
            assert send(alice, method, path).status == (400 if path.startswith("/payments/") else 404), path


def test_a_console_for_customers_offers_no_login_for_staff_or_demo_users(cluster, provider):
    page = Visitor(cluster.customers_url).get("/login")
    assert not page.select("a[href^='/login/staff'], [name=password][value]")
    assert page.visitor.get("/login/staff").status == 404


def test_staff_who_must_add_a_passkey_reach_only_the_routes_that_they_need_for_it(cluster, routes):
    # Only the console learns of the requirement, so the gateway cannot hide a check that the console omits.
    with cluster.gateway.intercepting(
        "ListSessions", edit=lambda listed: setattr(listed, "must_add_passkey", True)
    ):
        dave = log_in(cluster, "dave")
        for method, path, users in routes:
            if users and not path.startswith(("/security", "/activity", "/logout", "/pay/", "/send/")):
                assert send(dave, method, path).location == "/security", path
        assert (dave.get("/security").status, dave.post("/activity").status) == (200, 200)
        assert dave.post("/logout").location == "/login"


def test_without_the_gateway_staff_can_only_watch_the_cluster_and_an_operator_undo_faults(cluster, visit):
    visitors = [visit(user) for user in ("alice", "eve", "dave")]
    with cluster.gateway.down():
        for path, statuses in {"/overview": [503, 200, 200], "/chaos": [503, 503, 200]}.items():
            assert [visitor.get(path).status for visitor in visitors] == statuses
        for action in ("heal all", "resume HDFC", "load off"):
            assert [visitor.post("/chaos", action=action).status for visitor in visitors] == [503, 503, 200]
        for action in ("kill HDFC", "pause HDFC", "cut HDFC", "load on"):
            assert visit("dave").post("/chaos", action=action).status == 503
        for path in ("/payments", "/accounts", "/users", "/settlement", "/in-doubt", "/audit-log"):
            assert visit("dave").get(path, HTML).status == 503, path


# -- the help desk --------------------------------------------------------------


def test_the_help_desk_finds_a_person_and_her_top_up_and_the_overview_counts_it(cluster, visit):
    def read_figures():
        texts = eve.get("/overview/figures/live").texts(".stats strong")
        return [int(re.sub(r"\D", "", text)) for text in texts]

    eve, accounts = visit("eve"), [{"bank": "ICICI", "opening_minor": 900}]
    before = read_figures()
    name = add_user(cluster, "ROLE_CUSTOMER", accounts=accounts, display_name="Zoë Müller")
    wait_until(lambda: not find_user(cluster, name).accounts[0].is_pending, "the account")
    with cluster.client(name) as member:
        member.pay(f"{name}@ICICI", "shop@HDFC", "7", "INR")
    top_up = cluster.shop.pay("shop@HDFC", f"{name}@ICICI", "5", "INR").transaction_id
    assert [new - old for new, old in zip(read_figures(), before, strict=True)] == [700, 500, 900, 1]

    found, link = eve.get("/users", q="MUELLER, zoe"), f"[href='/payments/{top_up}']"
    assert found.texts("tbody th") == [name]
    assert found.follow("tbody [href^='/accounts']").status == 200
    assert found.follow("tbody [href^='/payments']").select(link)
    [reference] = visit("shop").get(f"/payments/{top_up}").texts(".short-reference")
    for typed in reference, reference.replace("-", " "):
        assert eve.get("/payments", q=typed).select(link)
    assert {eve.get(path, q=HOSTILE).status for path in ("/users", "/payments")} == {200}
    assert not any(b"MUELLER" in log.read_bytes() for log in (cluster.folder / "logs").rglob("*.log"))

    with cluster.gateway.intercepting("GetFigures", edit=lambda it: it.unavailable_banks.append("SBI")):
        assert "SBI" in eve.get("/overview/figures/live").texts("#outstanding")[0]
    with cluster.gateway.down():
        assert eve.get("/overview/figures/live").texts(".stats strong") == ["\u2013"] * 4


# -- receiving ------------------------------------------------------------------


def test_a_stall_reads_only_after_an_event_lists_only_money_received_and_notices_a_logout(cluster, newcomer):
    stall, account = log_in(cluster, newcomer), f"{newcomer}@ICICI"
    with cluster.client(newcomer) as owner, stall.http.stream("GET", "/account/receive/live") as response:
        events = islice(read_events(response), 60)
        with cluster.gateway.intercepting("ListPayments") as reads:
            assert [name for name, _ in islice(events, 3)] == ["current", "", "current"]
        assert not reads

        owner.pay(account, "alice@ICICI", "1", "INR")
        cluster.alice.authorize("alice@ICICI", account, "1", "INR")
        paid = cluster.alice.pay("alice@ICICI", account, "1", "INR", memo=HOSTILE).transaction_id
        fragment = next(data for _, data in events if paid in data)
        assert (fragment.count("<li"), HOSTILE in fragment) == (1, False)

        stall.copy().post("/logout")
        assert "logged-out" in dict(events)


def test_a_poster_has_the_link_of_the_chosen_account_and_of_no_missing_account(cluster, visit):
    for bank in ("HDFC", "ICICI"):
        page = visit("alice").get("/account/receive/poster", bank=bank)
        assert page.texts(".poster code") == [f"{cluster.url}/to/alice@{bank}"]
    assert visit("shop").get("/account/receive/poster", bank="ICICI").status == 404


def test_a_stall_gets_a_code_for_a_frozen_account_but_not_for_a_closed_one(cluster):
    name = add_user(cluster, "ROLE_CUSTOMER", accounts=[{"bank": "HDFC"}, {"bank": "ICICI"}])
    wait_until(lambda: not any(each.is_pending for each in find_user(cluster, name).accounts), "the accounts")
    stall = log_in(cluster, name)
    cluster.run("account", "close", f"{name}@HDFC", "--reason", "moved")
    cluster.run("account", "freeze", f"{name}@ICICI", "--reason", "case 12")
    assert f"{name}@ICICI" in stall.get("/account/receive").texts("h2")
    assert stall.get("/account/receive/poster").texts(".poster code") == [f"{cluster.url}/to/{name}@ICICI"]
    assert stall.get("/account/receive/poster", bank="HDFC").status == 404

    cluster.run("account", "unfreeze", f"{name}@ICICI", "--reason", "case 12")
    cluster.run("account", "close", f"{name}@ICICI", "--reason", "left")
    page = stall.get("/account/receive")
    assert (page.status, page.texts(".qr-code")) == (200, [])
    assert stall.get("/account/receive/poster").status == 404


def test_a_sale_keeps_its_id_after_a_mistake_or_a_lost_response_and_gets_one_code(cluster, trader):
    _, client, stall = trader
    form = stall.get("/account/receive").form(amount="4")
    assert form.submit(amount="much").status == 400
    with cluster.gateway.losing_responses("CreatePaymentRequest"):
        assert form.submit().status == 503
    assert stall.get("/account/receive").select("#screen .qr-code")
    assert form.submit().follow().select("#screen .qr-code")
    assert [request.amount_minor for request in client.payment_requests()] == [400]


def test_a_poster_can_be_printed_while_its_bank_is_unavailable(cluster, visit):
    def lose_bank(response):
        response.ClearField("balances")
        response.unavailable_banks.append("HDFC")

    with cluster.gateway.intercepting("GetBalance", edit=lose_bank):
        page = visit("shop").get("/account/receive/poster")
    assert page.texts(".poster code") == [f"{cluster.url}/to/shop@HDFC"]


def test_a_stall_lists_a_capture_but_neither_a_declined_payment_nor_a_refund(cluster, newcomer):
    account, alice = f"{newcomer}@ICICI", cluster.alice
    with cluster.client(newcomer) as owner:
        captured = owner.capture(alice.authorize("alice@ICICI", account, "1", "INR").transaction_id)
        refund = alice.refund(owner.pay(account, "alice@ICICI", "1", "INR").transaction_id)
        declined = alice.pay("alice@ICICI", account, "900000", "INR")
    assert (refund.outcome, declined.outcome) == ("committed", "declined")
    page = log_in(cluster, newcomer).get("/account/receive")
    assert len(page.texts(".received li")) == 1
    assert page.attribute(".received a", "href") == f"/payments/{captured.transaction_id}"


def pairing_code(name, stall):
    return (
        stall.get("/account/tills")
        .form(name=HOSTILE, password=f"{name}123")
        .submit()
        .texts(".secret")[0]
        .split("#")[1]
    )


@pytest.fixture(params=["/account/receive", "/till"])
def counter(request, cluster, trader):
    """Return a new stall's client, and the Receive screen of its owner or of its till."""
    name, client, phone = trader
    if request.param == "/till":
        code, phone = pairing_code(name, phone), Visitor(cluster.url)
        phone.post("/till/pair", token=code, is_confirmed="true")
    return client, phone.get(request.param)


def sell(screen, amount):
    return screen.form(amount=amount).submit().follow()


def press(screen, action):
    return screen.form(action).submit().follow()


def sale_state(screen):
    return screen.attribute("#screen", "data-state")


def open_codes(client):
    return {request.amount_minor: request.url for request in client.payment_requests() if request.status == "open"}


def test_a_phone_shows_its_open_sale_on_every_page_instead_of_starting_another(counter):
    client, start = counter
    other_phone = start.visitor.copy()
    other_phone.cookies.delete(next(name for name in other_phone.cookies if name.startswith("sale-")))
    sell(other_phone.get(str(start.response.url)), "99")
    form = start.form(amount="35")
    assert [form.submit(amount=text).status for text in ("much", "0", "", "9" * 17)] == [400] * 4
    for screen in (sell(start, "35"), sell(start, "3.50"), reload(start)):
        assert (sale_state(screen), screen.texts(".amount"), screen.select("[name=amount]")) == (
            "open",
            ["₹35.00"],
            [],
        )
    assert open_codes(client).keys() == {9900, 3500}
    assert press(screen, "/cancel").select("#cancelled")
    assert (sale_state(sell(start, "1")), open_codes(client).keys()) == ("new", {9900})


def test_a_sale_that_is_paid_before_its_cancellation_stays_paid_until_its_own_page_moves_on(
    cluster, trader, counter
):
    (name, _, _), (client, start) = trader, counter
    code = sell(start, "35")
    cluster.alice.pay("alice@ICICI", f"{name}@HDFC", "35", "INR")
    status = code.attribute(".live", "hx-sse:connect")
    assert (sale_state(reload(code)), code.visitor.get(status).select("#reload")) == ("open", [])
    cluster.alice.approve(open_codes(client)[3500], "alice@ICICI")
    assert code.visitor.get(status).select("#reload")
    first = press(code, "/cancel")
    assert [sale_state(screen) for screen in (first, reload(start), sell(start, "1"))] == ["paid"] * 3
    sell(press(first, "/next"), "2")
    assert sale_state(press(first, "/next")) == "open"
    cluster.alice.approve(open_codes(client)[200], "alice@ICICI")
    assert press(first, "/next").texts(".is-paid .amount") == ["₹2.00"]


def test_the_undo_of_an_earlier_sale_names_its_payer(cluster, counter):
    client, start = counter
    accounts = [{"bank": "ICICI", "opening_minor": 500}]
    anna = add_user(cluster, "ROLE_CUSTOMER", accounts=accounts, display_name="Anna Schmidt")
    wait_until(lambda: not find_user(cluster, anna).accounts[0].is_pending, "the account")
    code = sell(start, "2")
    with cluster.client(anna) as member:
        member.approve(open_codes(client)[200], f"{anna}@ICICI")
    cancelled = press(sell(press(reload(code), "/next"), "2"), "/cancel")
    assert cancelled.texts("#last-sale bdi") == ["Anna S."]
    assert "Anna S." in cancelled.attribute(".undo", "hx-confirm")


def test_a_sale_that_a_recovery_lost_is_reported_and_its_id_is_not_used_again(counter, monkeypatch):
    _, start = counter
    lost_id = sell(start, "35").attribute("#screen", "data-sale")
    for seller in Seller.__subclasses__():

        async def read(self, request_id, watch=None, read=seller.read):
            return await read(self, str(uuid4()) if request_id == lost_id else request_id, watch)

        monkeypatch.setattr(seller, "read", read)
    for screen in (sell(start, "35"), reload(start)):
        assert (sale_state(screen), len(screen.select("#lost"))) == ("new", 1)
    assert sell(screen, "35").attribute(".is-open", "data-sale") != lost_id


def test_an_expired_code_gives_way_to_the_next_amount(counter, monkeypatch):
    _, start = counter
    monkeypatch.setattr("nodes.web.customers.merchant.sale.SALE_S", 1)
    start.form(amount="35").submit()
    wait_until(lambda: reload(start).select("#expired"), "the expiry")
    assert sale_state(reload(start)) == "new"


def test_a_sale_stays_on_the_screen_until_it_is_known_to_be_cancelled(cluster, counter):
    client, start = counter
    form, method = sell(start, "35").form("/cancel"), "CancelPaymentRequest"
    with cluster.gateway.intercepting(method, error=NotStarted("the gateway is unavailable")):
        assert (form.submit().status, sale_state(reload(start))) == (503, "open")
    with cluster.gateway.losing_responses(method):
        assert (form.submit().status, list(open_codes(client))) == (503, [])
    assert sale_state(sell(form.submit().follow(), "3.50")) == "open"
    assert list(open_codes(client)) == [350]


def test_an_undo_from_the_amount_screen_reports_a_decline_and_survives_a_lost_response(cluster, trader, counter):
    (name, _, _), (client, start) = trader, counter
    sell(start, "35")
    paid = cluster.alice.approve(open_codes(client)[3500], "alice@ICICI").transaction_id
    form = press(reload(start), "/next").form("/undo")
    freeze = f"{name}@HDFC", "--reason", "case 12"
    cluster.run("account", "freeze", *freeze)
    assert form.submit().status == 402
    cluster.run("account", "unfreeze", *freeze)
    with cluster.gateway.losing_responses("UndoSale"):
        assert form.submit().status == 503
    screen = form.submit().follow()
    assert (sale_state(screen), screen.select(".undo"), len(screen.select("#last-sale"))) == ("new", [], 1)
    owner = log_in(cluster, name)
    [refund] = owner.get(f"/payments/{paid}").texts("dd br + a")
    for page in (owner.get("/account"), owner.get(f"/payments/{refund}")):
        assert page.status == 200
        assert (HOSTILE in "".join(page.texts(".undo"))) == (start.response.url.path == "/till")


def test_a_pairing_link_needs_a_confirmation_and_replaces_neither_a_login_nor_a_till(cluster, trader):
    name, _, stall = trader
    member, first, second = log_in(cluster, "bob"), pairing_code(name, stall), pairing_code(name, stall)
    assert member.post("/till/pair", token=first).status == 200
    assert member.get("/till").status == 401
    screen = member.post("/till/pair", token=first, is_confirmed="true").follow()
    assert member.get("/").location == "/account"
    assert member.post("/till/pair", token=second, is_confirmed="true").status == 409
    for token, status in (first, 404), ("é", 404), (second, 200):
        assert Visitor(cluster.url).post("/till/pair", token=token).status == status
    for path in ("/till", "/till/cancel", "/till/undo", "/till/next", "/till/shift", "/till/leave"):
        assert_refused(member.post(path), 403, "csrf")
    with cluster.gateway.down():
        page = member.get("/till", HTML)
    assert (page.status, "refresh" in page.headers, "gateway.internal" in page.text) == (503, True, False)
    assert len(stall.get("/account/tills").select(".tills li")) == 2
    screen.follow("[href='/till/payments']").form("/till/leave").submit()
    assert len(stall.get("/account/tills").select(".tills li")) == 1
    assert (member.get("/till").status, is_logged_in(member)) == (401, True)


def test_an_owner_who_unpairs_a_code_too_late_is_told_that_its_till_still_works(cluster, trader):
    name, _, stall = trader
    phone, code = Visitor(cluster.url), pairing_code(name, stall)
    page = stall.get("/account/tills")
    phone.post("/till/pair", token=code, is_confirmed="true")
    for notices, status in (1, 200), (0, 401):
        page = page.form("/unpair").submit().follow()
        assert (len(page.select("main .notice.red")), phone.get("/till").status) == (notices, status)


def test_a_stall_sees_a_payers_short_name_on_every_page_and_its_till_sees_no_user_name(cluster, trader):
    name, client, stall = trader
    phone, accounts = Visitor(cluster.url), [{"bank": "HDFC", "opening_minor": 100}]
    phone.post("/till/pair", token=pairing_code(name, stall), is_confirmed="true")
    anna = add_user(cluster, "ROLE_CUSTOMER", accounts=accounts, display_name="Anna Schmidt")
    wait_until(lambda: not find_user(cluster, anna).accounts[0].is_pending, "the account")
    with cluster.client(anna) as member:
        for screen in (stall.get("/account/receive"), phone.get("/till")):
            sell(screen, "0.50")
            paid = member.approve(open_codes(client)[50], f"{anna}@HDFC").transaction_id
    tick = phone.get("/till")
    details, till = stall.get(f"/payments/{paid}"), phone.get("/till/payments")
    for page, selector in (
        (details, "#summary"),
        (details, ".order"),
        (stall.get("/account/statement", first="2020-01-01"), "td.title"),
        (stall.get("/account/receive"), ".payer"),
        (stall.get("/account/receive/payments"), ".received"),
        (tick, ".payer"),
        (till, ".received"),
    ):
        assert ("Anna S." in " ".join(page.texts(selector)), "Schmidt" in page.text) == (True, False), selector
    assert (anna in till.text + tick.text, paid in till.text + tick.text) == (False, False)
    declined = client.pay(f"{name}@HDFC", f"{anna}@HDFC", "999", "INR").transaction_id
    for path in (f"/payments/{declined}", "/account/statement?output=xml&bank=HDFC"):
        assert "Anna S." not in stall.get(path).text
    assert not stall.get(details.attribute("[hx-get*=attempts]", "hx-get")).text.strip()


def test_a_till_opens_no_other_page_and_reads_nothing_from_the_http_api(cluster, trader, routes):
    name, _, stall = trader
    phone = Visitor(cluster.url)
    phone.post("/till/pair", token=pairing_code(name, stall), is_confirmed="true")
    for method, path, users in routes:
        if users and path != "/":
            assert_refused(send(phone, method, path), 401, "unauthenticated")
    [cookie] = phone.cookies.values()
    api, bearer = Visitor(cluster.api_url).http, {"Authorization": f"Bearer {cookie.partition('.')[2]}"}
    del api.headers["Origin"]
    for path in (
        "balances",
        "payments",
        "events",
        "payment_requests",
        "mandates",
        "webhook_endpoints",
        "api_keys/current",
    ):
        assert api.get(f"/v1/{path}", headers=bearer).json()["code"] == "permission_denied", path
    sale = {
        "json": {"amount_minor": "1", "payee_account": f"{name}@HDFC"},
        "headers": bearer | {"Idempotency-Key": str(uuid4())},
    }
    link = api.post("/v1/payment_requests", **sale).json()["url"]
    with cluster.client("alice") as alice:
        paid = alice.approve(link, "alice@ICICI")
    repeated = api.post("/v1/payment_requests", **sale)
    assert repeated.json()["status"] == "paid"
    assert not [each for each in ("alice", paid.transaction_id, paid.payment_id) if each in repeated.text]


# -- sessions -------------------------------------------------------------------


def test_a_login_returns_to_the_requested_page_with_cookies_that_scripts_cannot_read(cluster):
    visitor = Visitor(cluster.url)
    form = visitor.get("/account?kind=refund", HTML).follow().form("/login?", user="bob", password="bob123")
    refused = form.submit(user=HOSTILE, password=NEW_PASSWORD)
    assert (refused.status, NEW_PASSWORD in refused.text, dict(visitor.cookies)) == (400, False, {})
    page = form.submit()
    assert page.location == "/account?kind=refund"
    assert {line.partition("-")[0]: set(line.split("; ")[1:]) for line in page.headers.get_list("set-cookie")} == {
        "session": {"HttpOnly", "Path=/", "SameSite=strict"},
        "checkout": {"HttpOnly", "Path=/", "SameSite=lax"},
        "device": {"HttpOnly", "Path=/", "SameSite=lax", "Max-Age=15552000"},
    }
    tokens = {cookie.rsplit(".", 3)[0] for cookie in session_cookies(visitor).values()}
    assert len(tokens) == 2, "each has its own token"
    assert visitor.post("/login?next=//example.org", user="bob", password="bob123").location == "/"
    assert visitor.get("/login", {"Host": "example.org"}).code == "unknown_host"


def test_an_error_of_an_htmx_request_keeps_its_status_and_never_replaces_the_form(cluster, visit):
    headers = {"HX-Request": "true", "HX-Current-URL": f"{cluster.url}/users?q=b"}
    page = send(Visitor(cluster.url), "POST", "/users/bob", headers)
    assert (page.status, page.location) == (401, "/login?next=%2Fusers%3Fq%3Db")
    page = send(visit("eve"), "POST", "/users/bob", headers)
    assert (page.status, page.headers["HX-Retarget"]) == (403, "#toast")


def test_a_cookie_is_refused_if_any_part_comes_from_another_cookie(cluster, visit):
    [name] = (name for name in visit("alice").cookies if name.startswith("session-"))
    own, other = (visit(user).cookies[name].rsplit(".", 3) for user in ("alice", "dave"))
    other[2] = str(int(own[2]) + 1)
    assert is_logged_in(Visitor(cluster.url, {name: ".".join(own)}))
    for index, part in enumerate(other):
        assert not is_logged_in(Visitor(cluster.url, {name: ".".join([*own[:index], part, *own[index + 1 :]])}))


def test_a_flood_of_wrong_passwords_from_its_address_does_not_stop_a_returning_browser(cluster, newcomer):
    def at_campus(cookies=None):
        visitor = Visitor(cluster.url)
        transport = httpx.HTTPTransport(
            local_address="127.0.0.7", limits=httpx.Limits(max_keepalive_connections=0)
        )
        visitor.http = httpx.Client(
            base_url=cluster.url,
            cookies=cookies,
            headers={"Origin": cluster.url},
            transport=transport,
            timeout=None,
        )
        visitor.cookies = visitor.http.cookies
        return visitor

    def flood():
        assert any(at_campus().post("/login", user=newcomer, password="guess").status == 429 for _ in range(200))

    password, (_, link) = f"{newcomer}123", ask(cluster)
    member = at_campus(log_in(cluster, newcomer).cookies)
    member.post("/login", user="bob", password="bob123")  # The browser is shared.
    member.post("/logout")
    flood()
    login = member.get(link).form(user=newcomer.upper(), password=password)
    assert state(login.submit().follow().form().submit().follow()) == "receipt"
    flood()
    assert member.post("/login", user=f"{newcomer}@ICICI", password=password).status == 303
    flood()
    form = member.get("/account/api-keys").form(name="key", scope=["read"], days=7, password=password)
    assert form.submit().texts(".secret")


def test_both_login_forms_accept_a_name_as_a_phone_types_it(cluster):
    for at in ("", ask(cluster)[1]):
        assert log_in(cluster, "Alice ", "alice123", at)


def test_both_login_forms_accept_an_account_and_ignore_its_bank(cluster):
    for at in ("", ask(cluster)[1]):
        assert log_in(cluster, "alice@HDFC", "alice123", at)
        assert log_in(cluster, "Alice@nowhere", "alice123", at)
        assert not log_in(cluster, "alice@HDFC", "wrong", at)


def test_without_mail_no_new_link_is_offered_and_an_email_address_is_still_explained(cluster):
    page = Visitor(cluster.url).post("/login", user="alice@example.org", password="alice123")
    assert (page.status, page.select("[href='/new-link']")) == (400, [])
    assert "email address" in page.texts("main [role=alert]")[0]
    assert Visitor(cluster.url).post("/new-link", address_or_name="alice").status == 404


def test_pages_for_customers_treat_an_operators_password_as_wrong(cluster):
    for url, path in ((cluster.customers_url, "/login"), (cluster.url, f"{ask(cluster)[1]}/login")):
        right, wrong = (Visitor(url).post(path, user="dave", password=typed) for typed in ("dave123", "wrong"))
        assert (right.status, right.text, dict(right.visitor.cookies)) == (401, wrong.text, {})


def test_a_logout_during_an_outage_ends_every_copy_and_stream_and_reaches_the_gateway_later(cluster, newcomer):
    visitor = log_in(cluster, newcomer)
    thief = visitor.copy()
    with thief.http.stream("GET", "/account/live") as stream, cluster.gateway.down():
        events = (name for name, _ in read_events(stream))
        assert "stale" in events
        assert (visitor.post("/logout").location, session_cookies(visitor)) == ("/login", {})
        assert not is_logged_in(thief)
        assert "logged-out" in events
    wait_until(lambda: not find_user(cluster, newcomer).sessions, "the logout at the gateway")


def test_a_user_ends_one_session_or_all_and_an_outage_revives_none(cluster):
    user = add_user(cluster, "ROLE_OPERATOR")
    owner, thief = log_in(cluster, user), log_in(cluster, user)
    owner.post(owner.get("/security").attribute("li form[action$='/end']", "action"))
    assert (is_logged_in(owner), is_logged_in(thief)) == (True, False)
    with cluster.gateway.down():
        assert thief.get("/overview").status == 401
    log_in(cluster, user).get("/security").form("/all/end").submit()
    assert not is_logged_in(owner)


def test_an_outage_does_not_extend_a_session_past_its_expiry(cluster):
    with cluster.gateway.intercepting("Login", edit=lambda login: login.expires_at.FromSeconds(1)):
        dave = log_in(cluster, "dave")
    with cluster.gateway.down():
        assert dave.get("/overview").status == 503


def test_a_password_change_ends_other_sessions_and_offers_to_revoke_the_mandates(cluster, newcomer):
    [mandate_id], owner, thief = grant(cluster, newcomer), log_in(cluster, newcomer), log_in(cluster, newcomer)
    typed = {"password": f"{newcomer}123", "new_password": NEW_PASSWORD, "repeated": NEW_PASSWORD}
    form = owner.get("/security").form("/password", **typed)
    assert [form.submit(password="wrong").status, form.submit(repeated="a typing error").status] == [400, 400]
    review = form.submit().follow()
    assert not is_logged_in(thief)
    assert log_in(cluster, newcomer, NEW_PASSWORD)
    assert mandate_id not in review.form("/revoke").submit().follow().text
    assert cluster.shop.mandate(mandate_id).status == "revoked"


def test_the_security_screen_warns_of_every_active_key_and_granted_mandate_and_of_no_other(cluster, trader):
    name, client, owner = trader
    oldest, revoked, newest = grant(cluster, name, 3)
    client.revoke_mandate(revoked)
    link = client.create_payment_request(f"{name}@HDFC", None, "INR", mandate=MONTHLY).url
    cluster.alice.approve(link, "alice@HDFC", grants_mandate=True, password="alice123")
    for label in ("kept", "lost"):
        client.create_api_key(label, "read", password=f"{name}123")
    client.revoke_api_key(next(key.id for key in client.api_keys() if key.name == "lost"))
    with cluster.gateway.intercepting("ListMandates", page_size=1):
        page = owner.get("/security?changed=true")
    assert [form.action.split("/")[3] for form in page.select("[action$=revoke]")] == [newest, oldest]
    assert page.texts(".notice li bdi") == ["kept"]


def test_the_audit_log_has_the_browsers_address_and_not_the_consoles(cluster):
    user, visitor = add_user(cluster, "ROLE_CUSTOMER"), Visitor(cluster.url)
    transport = httpx.HTTPTransport(local_address="127.0.0.9", verify=False)
    with httpx.Client(base_url=cluster.url, transport=transport, timeout=None) as visitor.http:
        visitor.post("/login", user=user, password=f"{user}123")
        visitor.get("/users")

    def read_hosts():
        lines = read_lines(cluster.config.folder.audit_log("gateway"))
        return {line["action"]: line.get("host") for line in lines if line.get("user") == user}

    wait_until(lambda: "denied" in read_hosts(), "the denial")
    assert read_hosts().items() >= {"login": "127.0.0.9", "denied": "127.0.0.9"}.items()


def test_a_login_at_a_provider_begins_only_on_this_site_and_ends_only_in_the_same_browser(cluster, provider):
    add_user(cluster, "ROLE_AUDITOR", subject="s-1")
    for target, allowed in (("/users", "/users"), ("//example.org", "/")):
        visitor, stranger = Visitor(cluster.url), Visitor(cluster.url)
        for site in ("cross-site", "same-site", "none"):
            assert visitor.get("/login/staff", {"Sec-Fetch-Site": site}).location.startswith("/login?")
        url = visitor.get("/login/staff", next=target).location
        done = provider.log_in("staff", SimpleNamespace(authorization_url=url, ticket=""), "s-1")
        callback = f"{done.redirect_uri}?code={done.code}&state={done.state}"
        assert (stranger.get(callback).status, is_logged_in(stranger)) == (401, False)
        assert visitor.get(f"{callback}&iss=https://example.org").status == 401
        assert [visitor.get(callback).attribute("main a", "href") for _ in range(2)] == [allowed] * 2
        assert is_logged_in(visitor)


def confirm(form, device):
    """Submit a form, and return the header with which a passkey confirms it."""
    prompt = form.submit()
    assert (prompt.status, prompt.code) == (428, "passkey_required")
    return {"X-Passkey-Credential": device.sign(prompt.response.json()["options"])}


def add_passkey(form, headers=None):
    device = Authenticator(form.visitor.url)
    created = device.create(form.submit(headers).response.json()["options"])
    assert form.submit({"X-Passkey-Created": created}).follow().status == 200
    return device


def test_a_passkey_replaces_the_password_and_confirms_exactly_one_payment_or_approval(cluster, newcomer):
    owner, (_, link) = log_in(cluster, newcomer), ask(cluster)
    form = owner.get("/security").form("/passkeys", name=HOSTILE, password=f"{newcomer}123")
    assert form.submit(password="wrong").status == 403
    device = add_passkey(form)
    assert not log_in(cluster, newcomer)
    form = open_transfer(owner, "bob@HDFC").form(amount="1")
    confirmation = confirm(form, device)
    assert form.submit(confirmation, amount="90").status == 403
    assert form.submit(confirm(form, device)).status == 200

    payer = Visitor(cluster.url)
    login = payer.get(link).form("/login/passkey")
    assert login.submit(confirm(login, device)).response.json() == {"next": link}
    assert not is_logged_in(payer), "the session is only for approval pages"
    form = payer.get(link).form()
    assert form.submit(confirm(form, Authenticator(cluster.url))).status == 403
    confirmation = confirm(form, device)
    assert (state(payer.get(link)), balance(cluster, f"{newcomer}@ICICI")) == ("form", 9_900)
    assert (state(form.submit(confirmation)), balance(cluster, f"{newcomer}@ICICI")) == ("receipt", 9_650)


def test_each_task_takes_one_confirmation_with_the_operators_passkey(cluster, newcomer):
    owner = log_in(cluster, user := add_user(cluster, "ROLE_OPERATOR"))
    device = add_passkey(owner.get("/security").form("/passkeys", name="Phone", password=f"{user}123"))
    cashier = {
        "name": f"{newcomer}-desk",
        "merchant_name": f"Desk {newcomer}",
        "bank": "HDFC",
        "float_amount": "5",
    }
    for path, fields in (
        ("_new/merchant?kind=cashier", cashier),
        (f"{newcomer}/lost-phone", {}),
        (f"{newcomer}/leave", {}),
    ):
        form = owner.get(f"/users/{path}").form(reason="why", **fields)
        assert form.submit(confirm(form, device)).status == 200
    assert (balance(cluster, f"{newcomer}-desk@HDFC"), balance(cluster, f"{newcomer}@ICICI")) == (500, 0)


def test_an_operators_passkey_confirms_a_link_and_no_longer_logs_in_once_it_is_removed(cluster, newcomer):
    owner = log_in(cluster, user := add_user(cluster, "ROLE_OPERATOR"))
    form = owner.get("/security").form("/passkeys", name="Phone", password=f"{user}123")
    lost = add_passkey(form)
    form.fields = {"csrf_token": owner.csrf_token("/"), "name": "Key"}
    kept = add_passkey(form, confirm(form, lost))
    form = owner.get(f"/users/{newcomer}?verb=invite").form(reason="a")
    assert form.submit(confirm(form, kept)).status == 200
    page = owner.get("/security").form("/rename", name="Lost").submit().follow()
    assert page.texts("li bdi") == ["Lost", "Key"]
    form = page.form("/remove")
    login = form.submit(confirm(form, kept)).follow().form("/login/passkey")
    assert (owner.get("/").status, login.submit(confirm(login, lost)).status) == (401, 403)
    login.url = f"/login/passkey?next={ask(cluster)[1]}"
    assert login.submit(confirm(login, kept)).status == 403, "only customers log in on an approval page"
    login.url = "/login/passkey?next=//example.org"
    assert login.submit(confirm(login, kept)).response.json() == {"next": "/"}


# -- forms that move money ------------------------------------------------------


@pytest.fixture(params=["refund", "capture", "charge", "withdraw"])
def order(request, cluster, visit):
    """Return a browser, the path of a form for ₹1.25, what to type, the RPC, and the change to alice@ICICI."""
    typed = {"action": request.param, "amount": "1.25", "memo": HOSTILE}
    match request.param:
        case "refund":
            paid = cluster.alice.pay("alice@ICICI", "bob@HDFC", "5", "INR").transaction_id
            return visit("bob"), f"/account/payments/{paid}/actions", typed, "Refund", 125
        case "capture":
            held = cluster.alice.authorize("alice@ICICI", "bob@HDFC", "5", "INR").transaction_id
            return visit("bob"), f"/account/payments/{held}/actions", typed, "Capture", -125
        case "charge":
            del typed["action"]
            return visit("shop"), f"/account/mandates/{grant(cluster, 'alice')[0]}", typed, "Charge", -125
    path = "/accounts/alice@ICICI?verb=withdraw&amount=1.25"
    return visit("dave"), path, {"reason": HOSTILE}, "ChangeAccount", -125


def test_a_form_keeps_its_id_until_it_is_declined_and_so_moves_money_once(cluster, order):
    visitor, path, typed, method, change_minor = order
    before, form = balance(cluster, "alice@ICICI"), visitor.get(path).form(**typed)
    first_id = form.fields["payment_id"]
    assert visitor.get(path).form(**typed).fields["payment_id"] != first_id
    assert (form.submit(amount=HOSTILE).status, form.fields["payment_id"]) == (400, first_id)
    assert form.submit(amount="9999999").status == 402
    assert (second_id := form.fields["payment_id"]) != first_id

    with cluster.gateway.intercepting(method, error=NotStarted("overloaded")):
        unsent = form.submit()
    assert (unsent.status, balance(cluster, "alice@ICICI")) == (503, before)
    with cluster.gateway.losing_responses(method):
        unknown = form.submit()
    assert (unknown.status, form.fields["payment_id"]) == (503, second_id)
    assert [page.attribute(".notice", "data-outcome") for page in (unsent, unknown)] == ["not-started", "unknown"]

    assert form.submit(amount="2").status == 422
    for _ in range(2):
        assert "₹1.25" in form.submit().texts("#receipt")[0]
    assert balance(cluster, "alice@ICICI") == before + change_minor
    assert next(cluster.alice.history()).memo == HOSTILE


def test_a_transfer_pays_once_through_failures_and_again_only_after_a_warning(cluster, newcomer):
    account, page = f"{newcomer}@ICICI", open_transfer(payer := log_in(cluster, newcomer), " Bob@hdfc ")
    form = page.form(amount="1,25", memo=HOSTILE)
    assert [form.submit(amount="much").status, form.submit(memo="a" * 141).status] == [400, 400]
    for error, shown in (NotStarted("overloaded"), "form"), (DeadlineExceeded("too slow"), "waiting"):
        with cluster.gateway.intercepting("Approve", error=error):
            assert state(form.submit()) == shown
    assert (reload(page).form().url, balance(cluster, account)) == (form.url, 10_000)
    with cluster.gateway.losing_responses("Approve"):
        first = form.submit()
    for receipt in first, form.submit(amount="2"), reload(page):
        assert receipt.texts("h1, blockquote") == ["You paid ₹1.25", HOSTILE]
    warning = open_transfer(payer, "bob@HDFC").form(amount="1.25").submit()
    assert warning.follow(".duplicate a").texts(".short-reference") == first.texts(".short-reference")
    assert balance(cluster, account) == 9875
    assert (state(warning.form().submit()), balance(cluster, account)) == ("receipt", 9750)
    for payee, amount in ("bob@HDFC", "1.26"), ("shop@HDFC", "1.25"):
        assert state(open_transfer(payer, payee).form(amount=amount).submit()) == "receipt"


def test_a_transfer_leaves_the_chosen_account_and_repeats_only_a_payment_by_the_payer(cluster, trader):
    name, client, owner = trader
    client.refund(cluster.alice.pay("alice@HDFC", f"{name}@ICICI", "3", "INR").transaction_id)
    for payee in (f"{name}@HDFC", "alice@HDFC"):
        pages = [open_transfer(owner, payee).form(amount="3", bank="ICICI").submit() for _ in range(2)]
        assert (state(pages[0]), pages[1].form().fields["bank"]) == ("receipt", ["ICICI"])
    assert [balance(cluster, f"{name}@{bank}") for bank in ("HDFC", "ICICI")] == [2300, 9400]


def test_a_transfer_shows_no_success_for_money_that_was_refunded_reserved_or_paid_to_another(cluster, visit):
    refunded, elsewhere = (cluster.alice.pay("alice@HDFC", to, "2", "INR") for to in ("shop@HDFC", "bob@HDFC"))
    cluster.shop.refund(refunded.transaction_id)
    for sent in (refunded, elsewhere, cluster.alice.authorize("alice@HDFC", "shop@HDFC", "2", "INR")):
        assert visit("alice").get(f"/pay/shop@HDFC~{sent.payment_id}").select(".icon:not(.green)")


def test_the_refund_form_offers_what_was_captured_less_what_was_refunded(cluster, visit):
    held = cluster.alice.authorize("alice@HDFC", "shop@HDFC", "5", "INR").transaction_id
    captured = cluster.shop.capture(held, "3", "INR").transaction_id
    cluster.shop.refund(captured, "1", "INR")
    for name in (held, captured):
        page = visit("shop").get(f"/account/payments/{name}/actions")
        assert "₹2.00" in page.attribute("[name=amount]", "placeholder")
    [command] = page.form(action="refund", amount="0.50", memo="cold").submit().texts(".command")
    assert shlex.split(shlex.split(command)[-1])[:5] == ["refund", captured, "0.50", "memo", "cold"]


def test_a_recipient_needs_no_bank_only_if_the_cluster_has_one_bank(cluster, visit, monkeypatch):
    alice = visit("alice")
    assert alice.get("/send", payee="bob").status == 400
    monkeypatch.setitem(vars(cluster.options), "banks", ("HDFC",))
    for typed, account in ("Bob", "bob@HDFC"), ("bob@HDFC", "bob@HDFC"), ("bob@ICICI", "bob@ICICI"):
        assert alice.get("/send", payee=typed).location.startswith(f"/send/{account}~")
    assert [alice.get("/send", payee=typed).status for typed in ("", HOSTILE)] == [200, 400]


def test_declined_transfers_reveal_no_more_accounts_than_lookups_do(cluster, newcomer):
    payer, payees = log_in(cluster, newcomer), [*(f"m{number}@HDFC" for number in range(17)), "bob@HDFC"]
    pages = [payer.post(f"/send/{payee}~{uuid4()}", bank="ICICI", amount="999") for payee in payees]
    assert [state(pages[index]) for index in (0, -2, -1)] == ["form", "refused", "refused"]


def test_a_declined_transfer_keeps_its_entries_and_is_tried_again_once_in_all_tabs(cluster, newcomer):
    page = open_transfer(log_in(cluster, newcomer), "bob@HDFC")
    tabs = page.form(amount="1234.50", memo=HOSTILE).submit(), reload(page)
    assert not re.search("(?i)choose (an|another) account", tabs[0].text), "this payer has only one"
    for tab, amount in zip(tabs, "12", strict=True):
        assert (len(tab.select(".notice.red")), tab.form().fields["memo"]) == (1, [HOSTILE])
        assert state(tab.form().submit(amount=amount)) == "receipt"
    assert state(reload(page)) == "receipt"
    assert balance(cluster, f"{newcomer}@ICICI") == 9900


def test_a_transfer_above_a_limit_names_that_limit_and_what_is_still_possible(cluster):
    accounts, limits = (
        [{"bank": "ICICI", "opening_minor": 10_000}],
        {"per_payment_minor": 2000, "per_day_minor": 3000},
    )
    name = add_user(cluster, "ROLE_CUSTOMER", accounts=accounts, limits=limits)
    wait_until(lambda: not find_user(cluster, name).accounts[0].is_pending, "the account")
    payer = log_in(cluster, name)
    for amount, named in (
        ("25", ["20.00", "20.00"]),
        ("18", []),
        ("15", ["30.00", "12.00"]),
        ("25", ["20.00", "12.00"]),
    ):
        page = open_transfer(payer, "bob@HDFC").form(amount=amount).submit()
        assert re.findall(r"[\d.]+\d", "".join(page.texts(".notice.red"))) == named


def test_a_transfer_tells_a_merchant_from_a_person_and_warns_of_a_missing_name(cluster, visit, newcomer):
    named = add_user(cluster, "ROLE_CUSTOMER", display_name="Anna Schmidt", accounts=[{"bank": "ICICI"}])
    wait_until(lambda: not find_user(cluster, named).accounts[0].is_pending, "the account")
    payees = "shop@HDFC", f"{named}@ICICI", f"{newcomer}@ICICI", "nobody@ICICI"
    pages = [visit("alice").get(f"/send/{payee}~{uuid4()}") for payee in payees]
    assert [page.attribute(".payee", "data-kind") for page in pages] == [
        "merchant",
        "person",
        "person",
        "unlisted",
    ]
    assert [len(page.select(".summary .notice")) for page in pages] == [0, 0, 1, 1]
    assert pages[1].texts("h1") == ["Anna S."]
    assert [len(page.select("form.approval")) for page in pages] == [1, 1, 1, 0]
    for typed in HOSTILE, "nobody@ICICI", "Anna Schmidt":
        assert visit("alice").get("/send", payee=typed).attribute(".notice.red", "data-field") == "payee"
    known, unknown = (Visitor(cluster.url).get(f"/to/{user}@ICICI").follow() for user in (named, "nobody"))
    assert known.texts("main")[0].replace(named, "nobody") == unknown.texts("main")[0]


@pytest.mark.parametrize("payee", ["shop", "bob"])
def test_a_permanent_link_is_paid_after_a_login_that_is_restricted_for_a_merchant(cluster, newcomer, payee):
    visitor = Visitor(cluster.customers_url)  # This console serves only customers.
    login = visitor.get(f"/to/{payee}@HDFC").follow().form(user=newcomer, password=f"{newcomer}123")
    assert not visitor.cookies
    assert state(login.submit().follow().form(amount="3,50").submit()) == "receipt"
    assert (balance(cluster, f"{newcomer}@ICICI"), is_logged_in(visitor)) == (9650, payee == "bob")


OWN_PAGE = {"Sec-Fetch-Site": "same-origin"}


def scan(visitor, path, site="none"):
    """Open an approval page, with the Sec-Fetch-Site of a camera's scan unless ``site`` is another or ""."""
    headers = {"Sec-Fetch-Site": site} if site else {}
    page = visitor.get(path, headers)
    return visitor.get(page.location, headers) if page.location else page


def log_in_on(page, user, password=""):
    return page.form(user=user, password=password or f"{user}123").submit(OWN_PAGE)


def give_passkey(cluster, user):
    return add_passkey(
        log_in(cluster, user).get("/security").form("/passkeys", name="Phone", password=f"{user}123")
    )


def pay_with_one_prompt(form, device):
    return form.submit(confirm(form, device) | OWN_PAGE)


@pytest.mark.parametrize(
    ("site", "terms", "opens_wallet"),
    [
        ("none", {}, True),
        ("cross-site", {}, False),
        ("same-site", {}, False),
        ("same-origin", {}, False),
        ("", {}, False),
        ("none", {"return_url": "http://localhost:8000/thanks"}, False),
        ("none", {"return_url": "http://localhost:8000/thanks", "payer": "USER"}, False),
        ("none", {"mandate": MONTHLY}, False),
    ],
)
def test_a_login_to_pay_opens_the_wallet_only_if_no_other_site_is_involved(
    cluster, newcomer, site, terms, opens_wallet
):
    terms = {name: newcomer if value == "USER" else value for name, value in terms.items()}
    page = scan(payer := Visitor(cluster.url), f"{ask(cluster, **terms)[1]}?wallet", site)
    assert not payer.cookies
    assert state(log_in_on(log_in_on(page, newcomer, "mistyped"), newcomer).follow()) == "form"
    assert is_logged_in(payer) == opens_wallet


def test_a_page_that_another_site_has_prefetched_does_not_open_the_wallet(cluster, newcomer):
    prefetch = {"Sec-Fetch-Site": "none", "Sec-Purpose": "prefetch"}
    page = (payer := Visitor(cluster.url)).get(ask(cluster)[1], prefetch)
    assert (state(log_in_on(page, newcomer).follow()), is_logged_in(payer)) == ("form", False)


def test_a_login_at_a_provider_carries_the_pages_decision_about_the_wallet(cluster, provider):
    for headers, scope in (OWN_PAGE, SESSION_SCOPE_CUSTOMER), ({}, SESSION_SCOPE_APPROVAL):
        url = (
            (payer := Visitor(cluster.url)).get("/login/staff", headers, next=ask(cluster)[1], wallet="").location
        )
        done = provider.log_in("staff", SimpleNamespace(authorization_url=url, ticket=""), "nobody")
        with cluster.gateway.intercepting("CompleteLogin") as sent:
            payer.get(f"{done.redirect_uri}?code={done.code}&state={done.state}")
        assert [login.scope for login in sent] == [scope]


def test_one_prompt_opens_the_wallet_but_its_lax_cookie_stays_restricted_and_a_logout_ends_both(cluster, newcomer):
    device, payer = give_passkey(cluster, newcomer), Visitor(cluster.url)
    with cluster.gateway.intercepting("GetBalance") as lookups:
        receipt = pay_with_one_prompt(scan(payer, "/to/shop@HDFC").form("/passkey", amount="2"), device)
    assert (receipt.texts(".balance"), len(lookups)) == (["₹98.00"], 1), "one account needs no choice"
    for page in (receipt, payer.get(receipt.attribute("main", "data-url"))):
        assert "₹98.00" in page.follow("a.primary").text
    [(name, value)] = (cookie for cookie in payer.cookies.items() if cookie[0].startswith("checkout-"))
    thief = Visitor(cluster.url, {name: value, name.replace("checkout", "session"): value})
    assert state(thief.get(f"/pay/bob@HDFC~{uuid4()}")) == "unknown"
    thief.request("POST", f"{ask(cluster)[1]}/passkey?wallet", headers=OWN_PAGE)
    assert not is_logged_in(thief)
    copy = payer.copy()
    receipt.form("/logout").submit()
    assert not session_cookies(payer)
    wait_until(lambda: not is_logged_in(copy), "the end of the wallet's session")


def buy_at_stall(cluster, device, amount, link=""):
    action = f"{link or f'/pay/shop@HDFC~{uuid4()}'}/passkey"
    return pay_with_one_prompt(Form(Visitor(cluster.url), action, {"amount": amount}), device)


def test_one_prompt_pays_from_the_only_account_without_reading_the_checkout_and_only_once(cluster, newcomer):
    device = give_passkey(cluster, newcomer)
    with cluster.gateway.intercepting("GetOwnCheckout") as reads:
        receipt = buy_at_stall(cluster, device, "2")
    assert (reads, receipt.texts(".balance"), "Example Shop" in receipt.texts("dd")) == ([], ["₹98.00"], True)
    for amount in ("2", "3"):
        again = buy_at_stall(cluster, device, amount, receipt.attribute("main", "data-url"))
        assert (state(again), again.texts("dd")) == ("receipt", receipt.texts("dd"))
    assert buy_at_stall(cluster, device, "2").select("[name=duplicate_id]")


def test_one_prompt_explains_why_the_only_account_cannot_pay(cluster, newcomer):
    device = give_passkey(cluster, newcomer)
    pages = [buy_at_stall(cluster, device, "101")]
    with cluster.gateway.intercepting("Approve", error=NotStarted("ICICI is unavailable")):
        pages.append(buy_at_stall(cluster, device, "1"))
    cluster.run("account", "freeze", f"{newcomer}@ICICI", "--reason", "lost phone")
    pages.append(buy_at_stall(cluster, device, "1"))
    assert [(state(page), "Example Shop" in page.text) for page in pages] == [("form", True)] * 3
    assert len({page.texts(".notice")[0] for page in pages}) == 3
    assert balance(cluster, f"{newcomer}@ICICI") == 10_000


def test_one_prompt_asks_for_the_balances_of_several_accounts_only_once(cluster, trader):
    form = scan(Visitor(cluster.url), "/to/shop@HDFC").form("/passkey", amount="2")
    device = give_passkey(cluster, trader[0])
    with cluster.gateway.intercepting("GetBalance") as lookups:
        assert (pay_with_one_prompt(form, device).texts(".balance"), len(lookups)) == (["₹18.00"], 1)


def test_only_a_payment_that_returns_to_no_shop_keeps_the_wallet_open(cluster, newcomer):
    def renews_wallet(page):
        assert state(page) == "receipt"
        return "session-" in page.headers.get("set-cookie", "")

    member = log_in(cluster, newcomer)
    receipt = scan(member, "/to/shop@HDFC").form(amount="1").submit()
    at_shop = member.get(ask(cluster, return_url="http://localhost:8000/thanks")[1]).form().submit().follow()
    assert [*map(renews_wallet, (receipt, reload(receipt), at_shop))] == [True, False, False]


def test_a_receipt_offers_a_login_instead_of_a_wallet_that_is_closed_or_somebody_elses(cluster, newcomer):
    for payer in (Visitor(cluster.url), log_in(cluster, "bob")):
        link = ask(cluster)[1]
        payer.post(f"{link}/login", user=newcomer, password=f"{newcomer}123")
        receipt = payer.get(link).form().submit().follow()
        assert (len(receipt.select("a[href^='/login']")), receipt.select("a[href='/account']")) == (1, [])


def test_a_visitor_cannot_pay_a_person_without_seeing_the_name(cluster, newcomer):
    device, page = give_passkey(cluster, newcomer), scan(Visitor(cluster.url), "/to/bob@HDFC")
    assert (state(page), page.select("[name=amount], .express")) == ("login_first", [])
    transfer = f"bob@HDFC~{uuid4()}/passkey?wallet"
    assert page.visitor.post(f"/send/{transfer}", amount="1").status != 428
    pay_with_one_prompt(Form(Visitor(cluster.url), f"/pay/{transfer}", {"amount": "1"}), device)
    assert balance(cluster, f"{newcomer}@ICICI") == 10_000
    login = page.form("/login/passkey")
    login.submit(confirm(login, device))
    assert reload(page).attribute(".payee", "data-kind") == "person"


def test_only_a_cashiers_transfer_to_a_person_is_a_top_up(cluster, desk, trader, newcomer, visit):
    name, _, cashier = desk
    for payer, payee, is_top_up in (
        (cashier, f"{newcomer}@ICICI", True),
        (cashier, "bob@HDFC", True),  # The next member in the queue brings the same amount.
        (cashier, f"{name}@HDFC", False),
        (trader[2], f"{newcomer}@ICICI", False),
        (visit("alice"), f"{newcomer}@ICICI", False),
    ):
        page = open_transfer(payer, payee)
        receipt = page.form(amount="5").submit()
        assert (page.texts(".approval button") == ["Top up"], state(receipt)) == (is_top_up, "receipt")
        assert receipt.attribute("a.primary", "href") == ("/account/desk" if is_top_up else "/account")
    at_stall = open_transfer(cashier, "shop@HDFC")
    assert at_stall.texts(".approval button") == ["Pay"]
    assert state(at_stall.form(amount="5").submit()) == "form"  # A float cannot pay a stall.


def test_a_receipt_whose_balance_cannot_be_read_is_still_a_receipt(cluster, newcomer):
    form = open_transfer(log_in(cluster, newcomer), "shop@HDFC").form(amount="1")
    with cluster.gateway.intercepting("GetBalance", error=DeadlineExceeded("too slow")):
        receipt = form.submit()
    assert (receipt.status, state(receipt), receipt.select(".balance")) == (200, "receipt", [])
    assert reload(receipt).texts(".balance") == ["₹99.00"]


def test_the_approval_page_does_not_name_the_only_bank(cluster, monkeypatch):
    monkeypatch.setitem(vars(cluster.options), "banks", ("HDFC",))
    name = add_user(cluster, "ROLE_CUSTOMER", accounts=[{"bank": "HDFC", "opening_minor": 1000}])
    wait_until(lambda: not find_user(cluster, name).accounts[0].is_pending, "the account")
    payer, link = log_in(cluster, name), ask(cluster)[1]
    pages = [Visitor(cluster.url).get(link), payer.get(link), payer.get(link).form().submit().follow()]
    for path in ("/to/shop@HDFC", "/to/bob@HDFC"):
        declined = scan(payer, path).form(amount="99").submit()
        pages += scan(Visitor(cluster.url), path), declined, declined.form(amount="1").submit()
    assert [page for page in pages if "HDFC" in page.texts("main")[0]] == []


def test_the_permanent_link_of_a_former_merchant_leads_to_an_ordinary_transfer(cluster, trader):
    name, _, _ = trader
    open_code = partial(Visitor(cluster.url).get, f"/to/{name}@HDFC")
    assert open_code().location.startswith("/pay/")
    cluster.run("user", "set", name, "--no-merchant")
    wait_until(lambda: open_code().location.startswith("/send/"), "the console to forget the merchant")


def test_one_prompt_pays_a_merchants_code_once_from_an_account_that_covers_it(cluster, trader):
    name, _, owner = trader
    device = add_passkey(owner.get("/security").form("/passkeys", name="Phone", password=f"{name}123"))
    for link, left in (ask(cluster, "23")[1], "₹77.00"), (owner.get("/to/shop@HDFC").location, "₹56.00"):
        form = (payer := Visitor(cluster.url)).get(link).form(f"{link}/passkey")
        form.fields["amount"] = "21"
        for _ in range(2):
            payer.cookies.clear()  # The first response is lost.
            receipt = form.submit(confirm(form, device))
            assert (state(receipt), receipt.texts(".balance")) == ("receipt", [left])
        assert state(payer.get(link)) == "receipt"
    assert form.submit(confirm(form, device), amount="22").status == 403
    assert balance(cluster, f"{name}@ICICI") == 5600


@pytest.mark.parametrize(("method", "action", "amount"), [("pay", "refund", ""), ("authorize", "void", "1")])
def test_only_the_payee_can_return_the_whole_amount(cluster, visit, method, action, amount):
    before = cluster.alice.balances()
    original_id = getattr(cluster.alice, method)("alice@ICICI", "bob@HDFC", "5", "INR").transaction_id
    path = visit("bob").get(f"/payments/{original_id}").attribute(".actions", "hx-get")
    for user in ("alice", "charlie"):
        assert not visit(user).get(path).select("form")
        forged = {"action": action, "original_id": original_id, "payment_id": uuid4()}
        assert visit(user).post("/account/transactions", **forged).status in (403, 404)
    assert visit("bob").get(path).form(action=action, amount=amount).submit().status == 200
    assert cluster.alice.balances() == before
    assert not visit("bob").get(path).select("form")


# -- the approval page ----------------------------------------------------------


def test_a_payer_logs_in_and_pays_once_from_the_chosen_account_however_many_tabs_are_open(cluster, visit):
    request, link = ask(cluster, return_url="http://localhost:8000/thanks")
    payer = Visitor(cluster.url)
    page = payer.get(link).form(f"{link}/login", user="alice", password="alice123").submit().follow()
    assert (page.texts(".amount"), page.texts("blockquote")) == (["₹2.50"], [HOSTILE])
    assert page.select(".approval button[disabled]"), "only the script that prevents clickjacking enables it"
    form, rival = page.form(bank="ICICI"), visit("bob").get(link).form()
    assert payer.get(f"{link}/status").text == "open"
    receipts = [form.submit().follow() for _ in range(2)]
    assert [*map(state, receipts), state(rival.submit().follow())] == ["receipt", "receipt", "closed"]
    assert receipts[0].attribute("a[rel=noreferrer]", "href").startswith("http://localhost:8000/thanks?")
    assert [(paid.payer_account, paid.amount_minor) for paid in payments_for(cluster, request)] == [
        ("alice@ICICI", 250)
    ]
    assert payer.get(f"{link}/status?wait=true").text == "closed"
    thief = payer.copy()
    receipts[0].form("/logout").submit()
    assert (session_cookies(payer), state(thief.get(link))) == ({}, "closed")
    secret = link.removeprefix("/pay/").encode()
    assert not [log for log in cluster.config.folder.logs.rglob("*.*") if secret in log.read_bytes()]


@pytest.mark.parametrize("capture", ["automatic", "manual"])
def test_of_two_people_who_pay_one_code_at_once_only_the_payer_ever_sees_a_success(cluster, visit, capture):
    request, link = ask(cluster, capture=capture)
    pressed = {user: visit(user).get(link).form(bank="HDFC").submit() for user in ("alice", "bob")}
    with ThreadPoolExecutor() as threads:
        pages = dict(zip(pressed, threads.map(lambda page: page.follow(), pressed.values()), strict=True))
    [payer] = [
        paid.payer_account.partition("@")[0]
        for paid in payments_for(cluster, request)
        if paid.outcome == "committed"
    ]
    assert pages.pop(payer).select(".icon.green")
    [(rival, refusal)] = pages.items()
    anonymous = Visitor(cluster.url).get(link)
    for page in (refusal, anonymous, *(visit(user).get(link) for user in (rival, "shop", "eve"))):
        assert not page.select(".green, .short-reference")
        assert "You have not paid" in page.text
    assert anonymous.form(user=payer, password="wrong").submit().select(".notice.red")
    for user, shown in ((rival, "closed"), (payer, "receipt")):
        assert state(anonymous.form(user=user, password=f"{user}123").submit().follow()) == shown


def test_a_link_shows_nobody_a_success_after_a_cancellation_a_release_or_a_full_refund(cluster, visit):
    asked = [ask(cluster, payer="alice", capture=capture) for capture in ("automatic", "manual", "automatic")]
    cancelled, released, refunded = (request for request, _ in asked)
    cluster.shop.cancel_payment_request(cancelled.request_id)
    cluster.shop.void(cluster.alice.approve(released.url, "alice@HDFC").transaction_id)
    cluster.shop.refund(cluster.alice.approve(refunded.url, "alice@HDFC").transaction_id)
    for visitor in (visit("alice"), visit("shop"), Visitor(cluster.url)):
        assert [len(visitor.get(link).select(".icon:not(.green)")) for _, link in asked] == [1, 1, 1]


def test_an_approval_with_an_unknown_outcome_waits_and_continues_under_the_same_id(cluster, visit):
    (request, link), payer = ask(cluster), visit("alice")
    form = payer.get(link).form(bank="ICICI")
    with cluster.gateway.intercepting("Approve", error=DeadlineExceeded("too slow")) as sent:
        for page in (form.submit().follow(), payer.get(link), form.submit(bank="HDFC").follow()):
            assert (state(page), page.select("form")) == ("waiting", [])
    with cluster.gateway.down():
        pages = payer.get(link), Visitor(cluster.url).get(link)
    assert [(page.status, state(page)) for page in pages] == [(503, "waiting"), (503, "unavailable")]
    assert not any("gateway.internal" in page.text for page in pages)
    with cluster.gateway.losing_responses("Approve"):
        assert state(payer.get(link)) == "receipt"
    [paid] = payments_for(cluster, request)
    assert [(order.payment_id, order.payer_account) for order in sent] == [(paid.payment_id, "alice@ICICI")] * 3


def test_an_approval_that_is_in_flight_from_another_device_is_not_shown_as_paid_or_payable(cluster, visit):
    def add_payment(view):
        view.payment.outcome = "OUTCOME_PENDING"

    with cluster.gateway.intercepting("GetOwnCheckout", edit=add_payment):
        assert state(visit("alice").get(ask(cluster)[1])) == "waiting"


def test_an_approval_that_has_failed_is_repeated_only_if_the_payer_presses_the_button_again(cluster, newcomer):
    (_, link), payer = ask(cluster, "101"), log_in(cluster, newcomer)
    form = payer.get(link).form()
    declined = form.submit().follow()
    cluster.alice.pay("alice@ICICI", f"{newcomer}@ICICI", "1", "INR")
    with cluster.gateway.intercepting("Approve", error=NotStarted("overloaded")):
        unsent = form.submit().follow()
    shown = [(state(page), len(page.select(".notice.red"))) for page in (declined, unsent, payer.get(link))]
    assert shown == [("form", 1), ("form", 1), ("form", 0)]
    assert (state(form.submit().follow()), balance(cluster, f"{newcomer}@ICICI")) == ("receipt", 0)


def test_an_attempt_is_not_sent_by_a_prefetch_or_for_another_link_session_or_account(cluster, visit):
    (request, link), (_, other_link), payer = ask(cluster), ask(cluster), visit("alice").copy()
    [attempt] = payer.get(link).form(bank="ICICI").submit().response.cookies.values()
    payer.request("HEAD", link)
    for headers in ({"Sec-Purpose": "prefetch;prerender"}, {"Purpose": "prefetch"}, {"X-Purpose": "preview"}):
        payer.get(link, headers)
    for user, path, value in (
        ("alice", other_link, attempt),
        ("bob", link, attempt),
        ("alice", link, attempt.replace("ICICI", "HDFC")),
        ("alice", link, attempt[:-64]),
    ):
        victim = visit(user).copy()
        victim.cookies.set(flow_cookie_name("attempt", path.removeprefix("/pay/")), value)
        assert state(victim.get(path)) == "form"
    assert not payments_for(cluster, request)
    assert state(payer.get(link)) == "receipt"


def test_nobody_but_its_payer_can_approve_a_request_and_not_after_it_is_cancelled(cluster, visit):
    request, link = ask(cluster, payer="bob")
    assert state(visit("alice").copy().post(link, bank="ICICI").follow()) == "another_payer"
    assert state(visit("dave").post(link, bank="ICICI")) == "login"
    form = visit("bob").get(link).form()
    visit("shop").get("/account/requests").form(f"{request.request_id}/cancel").submit()
    assert (state(form.submit().follow()), payments_for(cluster, request)) == ("closed", [])
    for path in (link[:-5], f"/pay/{'A' * 43}"):
        page = Visitor(cluster.url).get(path)
        assert (page.status, state(page)) == (404, "unknown")


def test_a_reservation_is_not_called_a_payment_nor_an_anchored_period_a_calendar_month(cluster, visit):
    page = visit("alice").get(ask(cluster, capture="manual")[1])
    for text in (*page.texts(".approval button"), *page.form().submit().follow().texts("h1")):
        assert "reserve" in text.lower()
    for period in ("month", "anchored_month"):
        page = visit("alice").get(ask(cluster, mandate=replace(MONTHLY, period=period))[1])
        assert ("calendar" in page.text) == (period == "month")


def test_the_approval_page_chooses_an_account_that_can_pay_but_no_other_after_a_decline(cluster, trader):
    _, _, payer = trader
    assert payer.get(ask(cluster, "20")[1]).form().fields["bank"] == ["HDFC"]
    request, link = ask(cluster, "20.01")
    form = payer.get(link).form()
    assert form.fields["bank"] == ["ICICI"]
    assert form.submit(bank="HDFC").follow().form().fields["bank"] == ["HDFC"]
    drawing = segno.make_qr(request.url).svg_inline(omitsize=True, light="#fff", border=3)
    assert drawing.partition("<path")[2] in payer.get(f"{link}/qr.svg").text


def test_a_mandate_with_an_anchored_period_is_granted_on_the_page_and_shows_what_was_charged(cluster, visit):
    request, link = ask(cluster, None, mandate=replace(MONTHLY, period="anchored_year"))
    assert state(log_in(cluster, "bob", at=link).get(link).form().submit().follow()) == "receipt"
    mandate_id = cluster.shop.payment_request(request.request_id).mandate_id
    cluster.shop.charge(mandate_id, "3", "INR")
    for user, query in (("bob", ""), ("eve", "user=bob")):
        page = visit(user).get(f"/account/mandates/{mandate_id}?{query}")
        assert re.findall(r"₹(\d)\.00", *page.texts(".facts")) == ["5", "8", "3"]


def test_a_link_scanner_gets_no_cookie_and_nothing_private(cluster):
    _, link = ask(cluster, payer="eve", end_to_end_id="SECRET", metadata={"note": "SECRET"})
    page = (scanner := Visitor(cluster.url)).get(link)
    assert not re.search(r"\beve\b|SECRET", page.text)
    assert not re.search(r"2\.50|xss", page.text.partition("</head>")[0]), "a chat's preview quotes the head"
    assert page.attribute("meta[name=referrer]", "content") == "strict-origin"
    assert page.headers["cross-origin-opener-policy"] == "same-origin"
    assert page.headers["x-robots-tag"] == "noindex, nofollow"
    unusual = {"Range": "bytes=0-99", "Accept": "image/*;q=oops", "Sec-Purpose": "prefetch", "Cookie": "junk"}
    assert scanner.get(link, unusual, link="y", user="z").text == page.text
    assert [scanner.request(method, link).status for method in ("HEAD", "OPTIONS")] == [200, 405]
    assert not scanner.cookies


@pytest.mark.parametrize(("amount", "headline"), [("1", ["₹8.00"]), ("9", ["₹9.00", "₹8.00"])])
def test_a_mandate_shows_its_limits_and_needs_a_new_login_and_explicit_consent(cluster, visit, amount, headline):
    request, link = ask(cluster, amount, mandate=MONTHLY)
    page = visit("bob").copy().post(link, bank="ICICI", grants_mandate=True).follow()
    assert (state(page), page.texts("h1 .amount")) == ("login_first", headline)
    assert re.findall(r"₹(\d)\.00", page.texts(".rows")[0]) == [amount, "5", "8"]
    form = page.form(f"{link}/login", password="bob123").submit().follow().form()
    assert (state(form.submit(grants_mandate=[]).follow()), payments_for(cluster, request)) == ("form", [])
    assert state(form.submit().follow()) == "receipt"
    mandate_id = cluster.shop.payment_request(request.request_id).mandate_id
    path = f"/account/mandates/{mandate_id}"
    assert visit("charlie").get(path).status == visit("charlie").post(f"{path}/revoke").status == 404
    visit("bob").get("/account/mandates").form(f"{path}/revoke").submit()
    assert cluster.shop.charge(mandate_id, "1", "INR").reason == "mandate_revoked"


# -- a customer's and a merchant's screens --------------------------------------


def test_a_customer_sees_nothing_of_another_but_an_auditor_does(cluster, visit):
    paid = cluster.alice.pay("alice@ICICI", "shop@HDFC", "1", "INR", memo=HOSTILE).transaction_id
    grant(cluster, "alice")
    for tab in ("?", "/statement?", "/statement?output=csv&", "/mandates?", "/requests?"):
        path = f"/account{tab}user=shop"
        assert visit("charlie").get(path).code == "permission_denied"
        page = visit("eve").get(path)
        assert ("alice@ICICI" in page.text, page.select(POST_FORMS)) == (True, []), path
    assert paid in visit("shop").get("/account/live").text
    for user in ("charlie", "eve"):
        assert paid not in visit(user).get("/account/live?user=shop").text
    assert visit("charlie").get(f"/payments/{paid}").status == 404
    for user in ("alice", "shop", "eve"):
        page = visit(user).get(f"/payments/{paid}/live")
        assert page.texts("#memo") == [HOSTILE]
        assert bool(re.search("localhost|process|epoch|/settlement|explain", page.text)) == (user == "eve")


def test_the_wallet_names_its_owner_and_marks_merchants_but_names_a_person_only_if_paid(cluster, visit):
    anna = add_user(cluster, "ROLE_CUSTOMER", accounts=[{"bank": "HDFC"}], display_name="Dr. Anna Schmidt")
    wait_until(lambda: not find_user(cluster, anna).accounts[0].is_pending, "the account")
    for payee in ("shop@HDFC", f"{anna}@HDFC"):
        for amount in ("1", "9999999"):
            cluster.alice.pay("alice@HDFC", payee, amount, "INR", memo="Example Shop")
    page = visit("alice").get("/account")
    assert page.texts(".title a")[:4] == [f"{anna}@HDFC", "Anna S.", "Example Shop", "Example Shop"]
    assert [bool(row.cssselect(".merchant")) for row in page.select("tr")[:4]] == [False, False, True, True]
    assert "Schmidt" not in page.text
    cluster.shop.pay("shop@HDFC", f"{anna}@HDFC", "1", "INR")
    page = log_in(cluster, anna).get("/account")
    assert page.texts("h1, .funds strong, .title a")[:3] == ["Dr. Anna Schmidt", "₹2.00", "Example Shop"]
    assert page.select(".own-code svg")
    assert not re.search("paid|HDFC|merchant", " ".join(page.texts("tr")))

    def lose_bank(response):
        del response.balances[:]
        response.unavailable_banks.append("HDFC")

    with cluster.gateway.intercepting("GetBalance", edit=lose_bank):
        outage = page.visitor.get("/account")
    assert outage.texts("h1, .own-code, tr") == page.texts("h1, .own-code, tr")
    assert "HDFC" in outage.texts(".notice")[0]
    for path in ("/account/requests", "/account/webhooks"):
        assert not visit("alice").get(path).select(POST_FORMS)


def test_the_wallet_links_a_manifest_and_icons_that_load_without_a_login(cluster, visit):
    wallet = visit("alice").get("/account")
    with httpx.Client(base_url=cluster.customers_url) as phone:
        app = phone.get(wallet.attribute("[rel=manifest]", "href")).json()
        assert (app["start_url"], app["display"]) == ("/account", "standalone")
        assert app["name"] == cluster.config.operator_name
        for url in (wallet.attribute("[rel=apple-touch-icon]", "href"), *(icon["src"] for icon in app["icons"])):
            image = phone.get(url)
            assert (image.headers["content-type"], image.content[:4]) == ("image/png", b"\x89PNG")
    assert not visit("eve").get("/account", user="alice").select("[rel=manifest]")


def test_the_wallet_leads_back_to_the_till_only_on_a_paired_phone(cluster, trader):
    name, _, stall = trader
    phone = log_in(cluster, "bob")
    assert not phone.get("/account").select("[href='/till']")
    phone.post("/till/pair", token=pairing_code(name, stall), is_confirmed="true")
    assert phone.post("/logout", csrf_token=phone.csrf_token("/logout")).location == "/till"
    phone.post("/login", user="bob", password="bob123")
    phone.get("/account").follow("[href='/till']").follow("[href='/till/payments']").form("/till/leave").submit()
    assert not phone.get("/account").select("[href='/till']")


def test_the_wallet_offers_mandates_and_filters_only_once_there_is_something_to_list(cluster, newcomer):
    member, entries = log_in(cluster, newcomer), "[href='/account/mandates'], [popovertarget=filters]"
    assert not member.get("/account").select(entries)
    with cluster.gateway.intercepting("ListMandates", error=NotStarted("the gateway is unavailable")):
        assert member.get("/account").select("[href='/account/mandates']")
    grant(cluster, newcomer)
    cluster.alice.pay("alice@ICICI", f"{newcomer}@ICICI", "1", "INR")
    assert len(member.get("/account").select(entries)) == 2


def test_the_wallet_does_not_name_the_only_bank_of_a_cluster(cluster, newcomer, monkeypatch):
    member = log_in(cluster, newcomer)
    cluster.alice.pay("alice@ICICI", f"{newcomer}@ICICI", "1", "INR")
    assert member.get("/account").texts(".own-code") == [f"{newcomer}@ICICI"]
    monkeypatch.setitem(vars(cluster.options), "banks", ("ICICI",))
    assert member.get("/account").texts(".own-code") == [newcomer]

    def lose_bank(response):
        del response.balances[:]
        response.unavailable_banks.append("ICICI")

    with cluster.gateway.intercepting("GetBalance", edit=lose_bank):
        outage = member.get("/account")
    assert outage.select(".notice")
    assert "ICICI" not in outage.texts("main")[0]
    assert member.get("/account/receive").texts("h2")[0] == newcomer


def test_only_staff_see_the_only_bank_in_statements_and_payment_details(cluster, visit, newcomer, monkeypatch):
    member = log_in(cluster, newcomer)
    paid = cluster.alice.pay("alice@ICICI", f"{newcomer}@ICICI", "1", "INR").transaction_id
    monkeypatch.setitem(vars(cluster.options), "banks", ("ICICI",))
    shown = member.get("/account/statement").texts("main") + member.get(f"/payments/{paid}").texts(
        "header, .order"
    )
    assert "ICICI" not in "".join(shown)
    assert newcomer in shown[0]
    assert f"{newcomer}@ICICI" in visit("eve").get("/account/statement", user=newcomer).texts("h2")


def test_only_a_cashier_is_offered_the_cash_desk(desk, trader):
    offers = [
        bool(browser.get("/account?history").select("[href='/account/desk']")) for *_, browser in (desk, trader)
    ]
    assert offers == [True, False]


def drawer(cashier):
    [figure] = cashier.get("/account/desk").texts(".drawer strong")
    assert cashier.get("/account/desk/drawer").texts("strong") == [figure]
    return figure


def test_the_office_and_two_devices_see_one_drawer_and_one_proposal_hands_it_in(
    cluster, visit, desk, newcomer, second_operator
):
    (name, client, phone), dave = desk, visit("dave")
    account, laptop = f"{name}@HDFC", log_in(cluster, name)

    def figures():
        office = [
            visit("eve").get(path) for path in (f"/drawers/{account}", f"/accounts/{account}", f"/users/{name}")
        ]
        return {drawer(phone), drawer(laptop), *(page.texts(".drawer strong")[0] for page in office)}

    def accept(waiting):
        page = second_operator.get(waiting.attribute("a", "href"))
        page.form("/accept").submit()
        return page.texts("dd")

    wrong, _ = (client.pay(account, f"{newcomer}@ICICI", amount, "INR") for amount in ("20", "30"))
    cluster.admin.call(
        ReversePaymentRequest(payment_id=str(uuid4()), original_id=wrong.transaction_id, actor="dave", memo="why")
    )
    assert figures() == {"₹30.00"}
    page = dave.get("/accounts").follow("[href='/drawers']").follow(f"[href='/drawers/{account}']")
    assert not page.select("[name=amount][value]")
    waiting = page.form(account, amount="29", reason=HOSTILE).submit()
    client.pay(account, f"{newcomer}@ICICI", "5", "INR")
    assert {account, "₹30.00", "₹29.00", "-₹1.00", HOSTILE} <= set(accept(waiting))
    assert page.form(account, amount="30", reason="the same cash").submit().select(".notice.red")
    assert figures() == {"₹6.00"}

    accept(dave.get(f"/drawers/{account}?resize=true").form("/float", amount="150", reason="fair").submit())
    assert (figures(), balance(cluster, account)) == ({"₹6.00"}, 14_400)
    assert "₹29.00" in laptop.get("/account/desk").texts(".last-hand-in")[0]

    cluster.alice.pay("alice@HDFC", account, "10", "INR")
    assert figures() == {"-₹4.00"}
    accept(
        dave.get(f"/drawers/{account}").form(account, amount="3,50", writes_off="true", reason="payout").submit()
    )
    assert figures() == {"₹0.00"}
    assert "₹0.50" in dave.get(f"/drawers/{account}").texts(".last-hand-in")[0]
    with cluster.gateway.intercepting("ListDrawers", error=NotStarted("the gateway is unavailable")):
        assert not re.search(r"\d", drawer(phone))


def test_staff_correct_the_size_of_a_float_without_moving_money(cluster, visit, desk):
    name, _, cashier = desk
    asked = visit("dave").get(
        f"/users/{name}", verb="merchant", merchant_name=name, is_cashier="true", float_size="120"
    )
    assert asked.form(f"/users/{name}", reason="why", operator_password="dave123").submit().select("#receipt")
    assert (drawer(cashier), balance(cluster, f"{name}@HDFC")) == ("₹20.00", 10_000)


def test_only_staff_see_that_a_deposit_was_paid_in_cash(cluster, visit, newcomer):
    dave, member = visit("dave"), log_in(cluster, newcomer)
    for fields in ({"is_cash": "true"}, {}):
        form = dave.get(f"/accounts/{newcomer}@ICICI?verb=deposit&amount=5").form(reason="why", **fields)
        path = form.submit().attribute("[href^='/payments/']", "href")
        assert [bool(reader.get(path).select("#cash")) for reader in (dave, member)] == [bool(fields), False]


def test_the_cash_desk_accepts_the_link_that_a_barcode_scanner_types(cluster, desk):
    scan = partial(desk[2].get, desk[2].get("/account/desk").attribute("form.send", "action"))
    assert scan(payee=cluster.options.account_link("bob", "HDFC")).follow().location.startswith("/send/bob@HDFC~")
    assert scan(payee="https://elsewhere.example/to/bob@HDFC").status == 400


def test_the_history_the_statement_and_the_export_list_each_payment_once(cluster, visit, newcomer, monkeypatch):
    account, memos, owner = f"{newcomer}@ICICI", [f"={number}" for number in range(26)], log_in(cluster, newcomer)
    for memo in memos:
        cluster.alice.send(PaymentOrder.create("alice@ICICI", account, "1", "INR", memo=memo))
    exported = [f"'{memo}" for memo in memos]
    monkeypatch.setattr("nodes.web.staff.money.payments._EXPORT_PAGE_SIZE", 10)
    page = visit("eve").get("/payments", q=account, kind="payment")
    assert page.texts(".memo") + page.follow("[rel=next]").texts(".memo") == memos[::-1]
    rows = read_csv(page.follow("[href*=export]"))[::-1]
    assert [(row["payer"], row["payee"], row["amount"], row["memo"]) for row in rows] == [
        ("alice@ICICI", account, "1.00", memo) for memo in exported
    ]

    days = {"first": rows[0]["time"][:10], "last": rows[-1]["time"][:10]}
    page = owner.get("/account", counterparty="alice", **days)
    assert page.texts(".memo") + page.follow("[href*='after=']").texts(".memo") == memos[::-1]
    assert (page.texts(".funds strong"), set(page.texts("td.figure"))) == (["₹126.00"], {"+₹1.00"})
    for query in ("kind=refund", "outcome=declined", "counterparty=bob", "last=2020-01-01", "first=2999-01-01"):
        assert not owner.get(f"/account?{query}").select(".memo"), query

    assert owner.get("/account/statement", **days).texts("td.figure")[-27:] == ["+₹1.00"] * 26 + ["₹126.00"]
    assert len(owner.get("/account/statement", **days).select("section ~ details [name=output]")) == 2
    rows = read_csv(owner.get("/account/statement", output="csv", **days))
    assert [row["memo"] for row in rows if row["amount"] == "1.00"] == exported
    document = owner.get("/account/statement", output="xml", version="08", bank="ICICI", **days).text
    assert re.search(r"camt\.053\.001\.08.*CLBD.*>126\.00<", document, re.DOTALL)
    assert owner.get("/account/statement?first=2999-01-01").status == 400


def test_the_history_finds_the_payments_of_an_order_a_request_or_a_mandate_and_stays_filtered(cluster, visit):
    [mandate_id], (request, _) = grant(cluster, "alice"), ask(cluster, "4")
    cluster.shop.charge(mandate_id, "3", "INR")
    cluster.alice.approve(request.url, "alice@HDFC")
    cluster.alice.pay("alice@HDFC", "shop@HDFC", "5", "INR", end_to_end_id="B-5")
    for query, amounts in {
        f"mandate_id={mandate_id}": ["-₹3.00", "-₹2.50"],
        f"request_id={request.transaction_id}": ["-₹4.00"],
        "end_to_end_id=B-5": ["-₹5.00"],
    }.items():
        for path in ("/account", "/account/live"):
            assert visit("alice").get(f"{path}?{query}").texts("td.figure") == amounts, query
    assert visit("eve").get("/payments/live?end_to_end_id=B-5").texts(".payments a") == ["₹5.00"]


def test_searches_and_exports_use_the_days_of_the_clusters_time_zone(cluster, visit, monkeypatch):
    cluster.alice.pay("alice@HDFC", "shop@HDFC", "1", "INR", end_to_end_id="B-6")
    paid = next(cluster.alice.history())
    for zone in ("Etc/GMT+12", "Etc/GMT-14"):  # At any time, at least one of them has another date than UTC.
        monkeypatch.setitem(vars(cluster.options), "time_zone", zone)
        local = paid.decided_at.astimezone(ZoneInfo(zone))
        day, one = local.date(), timedelta(days=1)
        for days, count in ((f"first={day}&last={day}", 1), (f"first={day + one}", 0), (f"last={day - one}", 0)):
            assert len(visit("alice").get(f"/account?end_to_end_id=B-6&{days}").select(".memo")) == count
            rows = read_csv(visit("eve").get(f"/payments/export?end_to_end_id=B-6&{days}"))
            assert [row["time"] for row in rows] == [local.isoformat(timespec="seconds")] * count
    now = datetime.fromisoformat("2026-03-14T12:00Z")
    monkeypatch.setattr("nodes.web.customers.wallet.account.clock", Mock(now_s=now.timestamp))
    fields = visit("alice").get("/account/statement").select("[type=date]")
    assert [field.value for field in fields] == ["2026-03-01", "2026-03-15"]


def test_a_long_statement_is_shortened_only_on_the_page_and_covers_the_chosen_accounts(trader, monkeypatch):
    async def read_small_parts(*arguments):
        async for part in read_parts(*arguments):
            yield replace(part, movements=part.movements[:1])
            yield replace(part, movements=part.movements[1:])

    name, client, owner = trader
    for memo in ("first", "second", "third"):
        client.pay(f"{name}@ICICI", f"{name}@HDFC", "1", "INR", memo=memo)
    monkeypatch.setattr("nodes.web.customers.wallet.account.read_parts", read_small_parts)
    monkeypatch.setattr("nodes.web.customers.wallet.account._STATEMENT_ROWS_MAX", 2)
    get = partial(owner.get, "/account/statement", first=next(client.history()).decided_at.date() - timedelta(1))
    page = get()
    assert (len(page.select(".memo")), page.texts("td strong")) == (4, ["₹23.00", "₹97.00"])
    for output in ("csv", "xml"):
        text = get(output=output, bank="ICICI").text
        assert ("third" in text, "97.00" in text, "23.00" in text) == (True, True, False)
    assert "camt.053.001.02" in text


def test_the_lists_of_requests_and_mandates_continue_with_the_same_user_and_filter(cluster, visit, trader):
    name, client, owner = trader
    for amount in "123":
        owner.get("/account/requests").form(amount=amount, bank="ICICI", description="Tea").submit()
    newest, _, oldest = client.payment_requests()
    assert (newest.payee_account, newest.description, newest.capture) == (f"{name}@ICICI", "Tea", "automatic")
    client.cancel_payment_request(oldest.request_id)
    for order_number in ("C-1", "C-2"):
        client.create_payment_request(
            f"{name}@HDFC", "4", "INR", end_to_end_id="C-1", idempotency_key=order_number
        )
    for amount in "56":
        client.create_payment_request(f"{name}@HDFC", amount, "INR", end_to_end_id="C-2")
    with cluster.gateway.intercepting("ListPaymentRequests", page_size=1):
        for query, amounts in {"status=cancelled": "1", "q=C-1": "44", "q=C-2": "465"}.items():
            page = visit("eve").get(f"/account/requests?user={name}&{query}")
            assert read_pages(page, "li strong") == [f"₹{amount}.00" for amount in amounts], query
    client.revoke_mandate(grant(cluster, name, 2)[0])
    for method, path in (
        ("ListMandates", "/account/mandates?user="),
        ("ListUserMandates", "/users/"),
    ):
        with cluster.gateway.intercepting(method, page_size=1):
            assert read_pages(visit("eve").get(path + name), "li .badge") == ["active", "revoked"]


def test_a_merchant_creates_one_request_with_the_terms_in_the_form(cluster, visit):
    typed = {"amount": "3", "description": HOSTILE, "order_number": "A-1", "payer": "bob", "capture": "manual"}
    typed |= {"expires_in_s": 86_400, "period": "month", "per_charge": "5", "per_period": "8"}
    form = visit("shop").get("/account/requests?status=expired").form(**typed)
    assert [form.submit(per_charge="much").status, form.submit(period="").status] == [400, 400]
    with cluster.gateway.losing_responses("CreatePaymentRequest"):
        assert form.submit().status == 503
    links = form.submit().texts(".secret")
    [request] = cluster.shop.payment_requests(end_to_end_id="A-1")
    assert (request.amount_minor, request.payer, request.capture, request.mandate) == (
        300,
        "bob",
        "manual",
        MONTHLY,
    )
    assert (links, round((request.expires_at - request.created_at) / timedelta(hours=1))) == ([request.url], 24)


def test_a_merchant_finds_an_order_and_only_the_merchant_sees_its_metadata(cluster, visit):
    request, _ = ask(cluster, end_to_end_id="A-1042", idempotency_key="cart 7/b", metadata={"SECRET": HOSTILE})
    paid, shop = cluster.alice.approve(request.url, "alice@ICICI").transaction_id, visit("shop")
    refund = cluster.shop.refund(paid, "0.20", "INR", idempotency_key="return-1").transaction_id
    for text in (" A-1042 ", "cart 7/b", request.request_id.upper(), paid, refund, "return-1"):
        assert shop.get("/account/requests", q=text).texts("li code") == [request.transaction_id], text
        assert not shop.get("/account/requests", q=text, status="open").select("li code"), text
    assert not shop.get("/account/requests", q="A-104").select("li code")
    assert ["SECRET" in visit(user).get(f"/payments/{paid}").text for user in ("shop", "alice")] == [True, False]
    assert visit("alice").get(f"/payments/{paid}").texts(".order strong bdi") == ["Example Shop"]
    assert shop.get(f"/payments/{paid}").follow(f".facts [href$='{refund}']").select(f"[href$='{paid}']")


def test_the_home_page_shows_todays_takings_net_of_refunds_and_never_a_guess(cluster, trader):
    name, client, stall = trader

    def read_takings():
        return stall.get("/account/takings/today").texts("a[href='/account/takings'] strong")

    assert read_takings() == ["₹0.00"]
    with cluster.gateway.intercepting("GetDailySales", error=NotStarted("the gateway is unavailable")):
        assert read_takings() == ["…"]
        page = stall.get("/account/takings")
        assert (page.status, page.select("#total")) == (503, [])
    sale = cluster.alice.pay("alice@ICICI", f"{name}@HDFC", "2.50", "INR")
    client.refund(sale.transaction_id, "0.20", "INR")
    top_up = client.pay(f"{name}@HDFC", "alice@ICICI", "0.70", "INR")
    cluster.alice.refund(top_up.transaction_id, "0.10", "INR")
    assert read_takings() == stall.get("/account/takings").texts("#total strong") == ["₹2.30"]
    assert stall.get("/account/takings").follow(".tabs a:last-child").texts("#total strong") == ["₹0.00"]


@pytest.mark.parametrize(
    ("start", "end"),
    [
        ("2026-04-01T18:00", "2026-04-01T02:00"),
        ("2026-04-01T18:00", "2026-04-01T18:00"),
        ("2026-04-01T18:00", ""),
        ("2026-02-30T18:00", "2026-04-01T02:00"),
        ("0001-01-01T00:00", "9999-12-31T23:59"),
    ],
)
def test_a_bad_period_is_explained_beside_its_form_and_shows_no_takings(visit, start, end):
    page = visit("shop").get("/account/takings", start=start, end=end)
    assert (page.status, len(page.select("main .notice.red")), page.select("#total")) == (400, 1, [])
    assert page.attribute("details[open] [name=start]", "value") == start


def test_a_merchant_finds_her_own_sales_by_reference_or_by_the_name_that_she_is_shown(cluster, trader):
    name, client, stall = trader
    accounts = [{"bank": "HDFC", "opening_minor": 500}]
    anna = add_user(cluster, "ROLE_CUSTOMER", accounts=accounts, display_name="Anna Schmidt")
    wait_until(lambda: not find_user(cluster, anna).accounts[0].is_pending, "the account")
    with cluster.client(anna) as member:
        paid, elsewhere = (member.pay(f"{anna}@HDFC", f"{it}@HDFC", "1", "INR") for it in (name, "shop"))
    spent = client.pay(f"{name}@HDFC", f"{anna}@HDFC", "1", "INR")
    unnamed = cluster.alice.pay("alice@ICICI", f"{name}@HDFC", "1", "INR")

    def find(text, day=""):
        page = stall.get("/account/takings/search", q=text, day=day)
        assert page.status == 200
        return [link.get("href").removeprefix("/payments/") for link in page.select(".found a")]

    reference = short_reference(paid.transaction_id)
    for text in (
        reference,
        reference.replace("-", ""),
        "Anna S.",
        " aNN ",
        f"{anna}@HDFC",
        "anna schmidt",
        "Anna Sauer",
        "Ánna Šimon",
    ):
        assert find(text) == [paid.transaction_id], text
    day = client.payment(paid.transaction_id).created_at.astimezone(ZoneInfo(cluster.config.time_zone)).date()
    assert [find(reference, str(day + timedelta(days))) for days in (-1, 0, 1)] == [[], [paid.transaction_id], []]
    assert find("alice") == [unnamed.transaction_id]
    others = [short_reference(payment.transaction_id) for payment in (elsewhere, spent)]
    for text in ("Schmidt", "Anna Meier", "", ".", *others):
        assert find(text) == [], text
    pages = [stall.get("/account/takings/search", q=text) for text in ("Anna Sauer", reference)]
    assert [bool(page.select("#namesakes")) for page in pages] == [True, False]
    refund = client.refund(paid.transaction_id, amount_minor=1)
    assert find(short_reference(refund.transaction_id)) == [refund.transaction_id]
    assert "₹0.01" in stall.get("/account/takings/search", q=reference).texts(".found .badge")[0]
    assert stall.get("/account/takings/search", q="a" * 101).status == 400


def test_a_search_that_was_cut_short_offers_to_continue(cluster, visit):
    def cut_short(response):
        response.Clear()
        response.next_page_token = token
        response.searched_back_to.FromJsonString("2020-03-04T12:00:00Z")

    token = cluster.alice.pay("alice@ICICI", "shop@HDFC", "0.01", "INR").transaction_id
    with cluster.gateway.intercepting("ListPayments", edit=cut_short):
        page = visit("shop").get("/account/takings/search", q="Anna", day="2020-03-04")
    assert page.attribute("[rel=next]", "href") == f"/account/takings/search?q=Anna&after={token}&day=2020-03-04"
    assert "4 Mar 2020" in page.texts("#searched")[0]


@pytest.mark.parametrize(("user", "path"), [("alice", "/account/api-keys"), ("dave", "/users/alice")])
def test_an_api_key_needs_the_password_is_shown_once_and_can_be_revoked(cluster, visit, user, path):
    typed = {"name": HOSTILE, "scope": ["read", "pay"], "daily_limit": "12", "days": 7, "password": "alice123"}
    form = visit("alice").get("/account/api-keys").form(**typed)
    assert [form.submit(password="wrong").status, form.submit(daily_limit="much").status] == [403, 400]
    [secret] = form.submit().texts(".secret")
    [key] = (key for key in cluster.alice.api_keys() if key.status == "active")
    assert (set(key.scopes), key.daily_limit_minor) == ({"read", "pay"}, 1200)
    assert round((key.expires_at - key.created_at) / timedelta(days=1)) == 7
    assert visit("bob").post(f"/account/api-keys/{key.id}/revoke").status == 404
    page = visit(user).get(path)
    assert secret not in page.text
    page.form(f"{key.id}/revoke").submit(reason="published")
    assert {key.status for key in cluster.alice.api_keys()} == {"revoked"}


def test_a_webhook_secret_needs_the_password_and_only_its_owner_controls_the_endpoint(
    cluster, visit, tmp_path, monkeypatch
):
    shop, path = visit("shop"), "/account/webhooks"
    with receiving(tmp_path / "requests") as receiver:
        typed = {"url": receiver.url, "description": HOSTILE, "event_type": "refund.committed"}
        form = shop.get(path).form(**typed, password="shop123")
        assert [form.submit(password=password).status for password in ("", "wrong")] == [403, 403]
        assert form.submit(url="https://169.254.169.254/").status == 400
        with cluster.gateway.losing_responses("ConfirmEndpointChange"):
            assert form.submit().status == 503
        [first_secret], page = form.submit().texts(".secret"), shop.get(path)
        [endpoint] = page.texts(".items li")
        assert ("refund.committed" in endpoint, first_secret in page.text) == (True, False)
        rotation = page.form("/rotate", password="shop123")
        assert rotation.submit(password="wrong").status == 403
        for action in ("rotate", "enable", "test", "delete"):
            assert visit("bob").post(rotation.url.replace("rotate", action), password="bob123").status == 404

        receiver.respond = lambda _: (410, {})  # This status disables the endpoint.
        page.form("/test").submit()
        wait_until(lambda: shop.get(path).select("[action$=enable]"), "the first delivery")
        receiver.respond = lambda _: (204, {})
        [second_secret] = rotation.submit().texts(".secret")
        shop.get(path).form("/enable").submit()
        assert shop.get(f"{path}/attempts").form("/resend").submit().status == 200
        wait_until(lambda: len(receiver.requests()) > 1, "the second delivery")
    failed, resent, *_ = receiver.requests()
    assert first_secret != second_secret
    for secret in (first_secret, second_secret):
        Webhook(secret).verify(failed["body"], resent["headers"])
    assert not visit("bob").get(f"{path}/attempts").select("tr")
    with monkeypatch.context() as patch:
        patch.setattr(
            "nodes.web.customers.merchant.webhooks.request_api",
            api := Mock(side_effect=NotStarted("api.internal")),
        )
        unknown = rotation.submit()
        assert (unknown.status, len(unknown.select(".notice.amber"))) == (503, 1)
        assert not api.call_args.kwargs["is_repeatable"], "a second rotation would end the secret that is in use"
        assert "api.internal" not in page.form("/test").submit().text
    assert not page.form("/delete").submit().follow().select(".items li")


def test_a_payments_page_lists_the_webhooks_about_it_and_its_request_newest_first(cluster, trader, tmp_path):
    def wait_for_attempts(count):
        wait_until(lambda: len(owner.get("/account/webhooks/attempts").select(".event")) >= count, "the webhooks")

    name, client, owner = trader
    with receiving(tmp_path / "requests") as receiver:
        types = ["payment_request.created", "payment.committed"]
        typed = {"url": receiver.url, "description": "The till", "event_type": types, "password": f"{name}123"}
        owner.get("/account/webhooks").form(**typed).submit()
        links = [client.create_payment_request(f"{name}@HDFC", "1", "INR").url for _ in range(2)]
        wait_for_attempts(2)
        paid = cluster.alice.approve(links[0], "alice@HDFC").transaction_id
        wait_for_attempts(3)
    path = owner.get(f"/payments/{paid}").attribute("[hx-get*=attempts]", "hx-get")
    assert owner.get(path).texts(".event") == types[::-1]
    assert "The till" in owner.get("/account/webhooks").text


# -- the screens for staff ------------------------------------------------------


def test_staff_search_payments_by_key_party_amount_day_and_id(cluster, visit, newcomer):
    account, get = f"{newcomer}@ICICI", visit("eve").get
    paid = cluster.alice.pay("alice@HDFC", account, "9.87", "INR", idempotency_key="rent", memo=HOSTILE)
    cluster.shop.pay("shop@HDFC", "bob@HDFC", "9999", "INR", idempotency_key="rent", end_to_end_id="INV-7")
    day = cluster.alice.payment(paid.transaction_id).decided_at.date()
    for query, amounts in {
        "q=rent": ["₹9,999.00", "₹9.87"],
        "q=rent&outcome=declined": ["₹9,999.00"],
        "q=rent&bank=icici": ["₹9.87"],
        "end_to_end_id=INV-7": ["₹9,999.00"],
        f"q=+{newcomer.upper()}": ["₹9.87", "₹100.00"],
        f"q=hdfc&amount=9.87&first={day}&last={day}": ["₹9.87"],
        f"amount=9.87&first={day + timedelta(days=1)}": [],
        f"amount=9.87&last={day - timedelta(days=1)}": [],
        f"q={HOSTILE}": [],
    }.items():
        page = get(f"/payments?{query}")
        assert (page.status, page.texts(".payments a")) == (200, amounts), query
    assert get("/payments", q=paid.transaction_id).follow().texts("#memo") == [HOSTILE]
    assert len(get("/payments", q=paid.payment_id.upper()).follow().select("a[href^='/payments/txn_']")) == 2
    assert log_in(cluster, newcomer).get(f"/payments/{paid.payment_id}").status == 404, "the payer chose this UUID"
    for query in (
        "kind=gift",
        "window=-1",
        f"before={2**64}",
        "bank=%00",
        "amount=0",
        "amount=a",
        "last=9999-12-31",
        "first=2020-01-02&last=2020-01-01",
    ):
        assert get(f"/payments?{query}").status == 400, query
    assert [get(f"/payments{rest}").status for rest in ("/rent", "?window=99", f"/{uuid4()}")] == [400, 404, 404]


def test_each_screen_tells_a_users_accounts_apart_and_deducts_what_is_reserved(cluster, visit, trader):
    (name, client, owner), get = trader, visit("eve").get
    client.authorize(f"{name}@ICICI", "alice@ICICI", "30", "INR")
    for page in (owner.get("/account"), get("/account", user=name)):
        assert page.texts("[aria-label=Balances] strong") == ["₹20.00", "₹70.00"]
    for query in (f"q={name}@ICICI", f"q={name}&bank=icici"):
        assert get(f"/accounts?{query}").texts("td.number") == ["₹100.00", "₹0.00", "₹30.00", "₹70.00"]
        assert get(f"/payments?{query}").texts(".payments a") == ["₹30.00", "₹100.00"]
    assert "₹70.00" in get(f"/accounts/{name}@ICICI").text
    assert f"{name}@ICICI" not in get("/payments?q=hdfc").text
    assert {get(f"/account{tab}").location for tab in ("", "/mandates", "/requests")} == {"/accounts"}


def test_no_screen_hides_that_a_bank_is_unavailable(cluster, visit):
    for method, path, status in (
        ("GetBalance", "/account?user=bob", 200),
        ("ListAccounts", "/accounts", 200),
        ("ListAccounts", "/accounts/bob@HDFC", 503),
        ("CollectInDoubt", "/in-doubt", 200),
        ("CollectInDoubt", f"/in-doubt/LOST/{uuid4()}", 503),
    ):
        with cluster.gateway.intercepting(method, edit=lambda response: response.unavailable_banks.append("LOST")):
            page = visit("eve").get(path)
        assert (page.status, "LOST" in page.text) == (status, True), path
    paid = cluster.alice.pay("alice@ICICI", "bob@HDFC", "1", "INR").transaction_id
    with cluster.gateway.intercepting(
        "TracePayment", edit=lambda found: setattr(found.traces[0].banks[0], "error", "LOST")
    ):
        assert "LOST" in visit("eve").get(f"/payments/{paid}").texts(".notice")[0]


def test_each_kind_of_checkout_transaction_has_a_page_that_draws_the_banks_only_if_they_take_part(cluster, visit):
    ask(cluster, expires_in=timedelta(seconds=1))
    cluster.shop.cancel_payment_request(ask(cluster)[0].request_id)
    link = ask(cluster, None, mandate=MONTHLY)[0].url
    mandate_id = cluster.alice.approve(link, "alice@HDFC", grants_mandate=True, password="alice123").mandate_id
    cluster.shop.charge(mandate_id, "1", "INR")
    cluster.shop.revoke_mandate(mandate_id)
    with_banks = "open", "mandate", "charge", "termination"
    for kind in (*with_banks, "request", "cancellation", "revocation", "request_expiry"):
        search = partial(visit("eve").get, "/payments", kind=kind, outcome="committed")
        wait_until(lambda search=search: search().select(".payments a"), kind)
        assert ("prepare" in search().follow(".payments a").texts(".commit")[0]) == (kind in with_banks), kind


def test_an_operator_deposits_freezes_and_closes_and_the_owner_does_not_see_why(cluster, visit, newcomer):
    dave, account = visit("dave"), f"{newcomer}@ICICI"
    for verb, amount, status, balance_minor, listed_as in (
        ("deposit", "12.5", 200, 11_250, "active"),
        ("freeze", "", 200, 11_250, "frozen"),
        ("unfreeze", "", 200, 11_250, "active"),
        ("close", "", 402, 11_250, "active"),
        ("withdraw", "112.50", 200, 0, "active"),
        ("close", "", 200, 0, "closed"),
    ):
        page = dave.get(f"/accounts/{account}", verb=verb, amount=amount).form(reason=f"why-{verb}").submit()
        assert (page.status, balance(cluster, account)) == (status, balance_minor)
        assert dave.get("/accounts", q=newcomer, status=listed_as).texts("tbody th a") == [account]
    assert not dave.get("/accounts", q=newcomer, status="active").select("tbody th")
    assert [dave.get(f"/accounts/{account}?verb=deposit&amount={text}").status for text in "0a"] == [400, 400]
    assert not visit("eve").get(f"/accounts/{account}?verb=freeze").select(POST_FORMS)
    path = dave.get("/payments", q=newcomer, kind="freeze").attribute(".payments a", "href")
    pages = dave.get(path), log_in(cluster, newcomer).get(path)
    assert [(page.status, "why-freeze" in page.text) for page in pages] == [(200, True), (200, False)]


def test_a_file_of_deposits_or_withdrawals_moves_its_money_once(cluster, newcomer, tmp_path):
    for verb, amount, expected_minor in (("deposit", "2,50", 10_250), ("withdraw", "all", 0)):
        (path := tmp_path / "rows.csv").write_text(f"account;amount\n{newcomer}@ICICI;{amount}\n")
        for is_repeat in (False, True):
            report = cluster.report("account", f"{verb}-file", str(path), "--id", "may", "--reason", "why", "-y")
            assert bool(report["earlier_minor"]) is is_repeat
            assert balance(cluster, f"{newcomer}@ICICI") == expected_minor


def user_form(operator, user, verb, **query):
    """Return the form that confirms a change to a user, which may ask only for the operator's password."""
    page = operator.get(f"/users/{user}", verb=verb, **query)
    passwords = {"operator_password": "dave123"}
    typed = {field.name: passwords[field.name] for field in page.select("[type=password]")}
    return page.form(reason=HOSTILE, **typed)


def invite(operator, user):
    """Return the URL of a new activation link."""
    return user_form(operator, user, "invite").submit().texts(".secret")[0]


def test_a_user_is_added_once_and_neither_the_link_nor_the_password_is_shown_again_or_logged(cluster, visit):
    dave = visit("dave")
    for query in ("name=bob", "name=a+b", "name=frank&bank=HDFC&opening=1.234"):
        assert dave.get(f"/users/_new?verb=add&{query}").status == 400
    form = user_form(dave, "_new", "add", name="Frank", bank=["HDFC", "ICICI"], opening=["", "1,250.5"])
    assert form.submit(operator_password="").status == 403
    with cluster.gateway.losing_responses("AddUser"):
        assert form.submit().status == 503
    receipt = form.submit()
    assert shlex.split(receipt.texts(".command")[0])[-4:] == ["--reason", HOSTILE, "--by", "dave"]
    assert not receipt.select(".secret")
    form = receipt.follow(".notice a").form(reason="the response was lost", operator_password="dave123")
    [url] = form.submit().texts(".secret")
    token = urlsplit(url).fragment
    assert token not in form.submit().text + dave.get("/users/frank").text + dave.get("/audit-log").text
    receipt = activate(url, NEW_PASSWORD)
    [account] = find_user(cluster, "frank").accounts
    assert (account.bank, account.opening_minor) == ("ICICI", 125_050)
    assert log_in(cluster, "frank", NEW_PASSWORD).get("/").location == "/account"
    assert NEW_PASSWORD not in receipt.text
    logs = b"".join(log.read_bytes() for log in cluster.config.folder.logs.rglob("*.*"))
    assert not re.search(f"{token}|{NEW_PASSWORD}|dave123|argon2".encode(), logs)


def test_one_form_adds_and_invites_a_stall(cluster, visit):
    fields = {"name": "Kiosk", "merchant_name": "The Kiosk", "bank": "HDFC", "operator_password": "dave123"}
    form = visit("dave").get("/users/_new/merchant").form(reason="new stall", **fields)
    assert form.submit(merchant_name="").status == 400
    assert activate(form.submit().texts(".secret")[0], NEW_PASSWORD).status == 200
    stall = find_user(cluster, "kiosk")
    assert (stall.merchant.name, stall.merchant.is_cashier, len(stall.accounts)) == ("The Kiosk", False, 1)


def test_a_secured_and_disabled_members_page_offers_a_new_login_in_one_form(cluster, visit, newcomer):
    dave = visit("dave")
    for verb in ("disable", "secure"):
        user_form(dave, newcomer, verb).submit()
    form = dave.get(f"/users/{newcomer}").follow("#task a").form(reason="why", operator_password="dave123")
    assert form.submit(operator_password="").status == 403
    activate(form.submit().texts(".secret")[0], NEW_PASSWORD)
    assert is_logged_in(log_in(cluster, newcomer, NEW_PASSWORD))


def test_the_amount_to_pay_a_leaving_member_appears_only_once_it_is_withdrawn(cluster, visit, newcomer):
    dave, url = visit("dave"), f"/users/{newcomer}"
    outdated = dave.get(f"{url}/leave").form(reason="graduated")
    paid = cluster.alice.pay("alice@ICICI", f"{newcomer}@ICICI", "1.23", "INR")
    assert outdated.submit().select(".notice.red")
    assert not dave.get(url).select("#task")
    form = dave.get(f"{url}/leave").form(reason="graduated")
    with cluster.gateway.losing_responses("OffboardUser"):
        assert form.submit().status == 503
    assert form.submit().status == 200
    [payout] = dave.get(url).texts("#payouts li")
    assert ("₹101.23" in payout, balance(cluster, f"{newcomer}@ICICI")) == (True, 0)
    assert dave.get("/users", q=newcomer).texts("tbody .badge")[0] == "left"
    reversal = dave.get(f"/reversals/{paid.transaction_id}")
    assert (len(reversal.select("#closed")), reversal.select(POST_FORMS)) == (1, [])
    cluster.run("user", "set", newcomer, "--per-day=5", "--reason=tidying")
    assert dave.get(url, verb="enable").select("#left"), "a later change does not hide the departure"


def test_a_cashier_is_listed_as_such_and_is_not_asked_for_an_iban_when_she_leaves(visit, desk, trader):
    dave, names = visit("dave"), (desk[0], trader[0])
    assert [bool(dave.get(f"/users/{name}/leave").select("[name=iban]")) for name in names] == [False, True]
    assert ["cashier" in dave.get("/users", q=name).texts("tbody td") for name in names] == [True, False]


def test_the_page_of_the_api_keys_leads_to_the_reference_of_the_api(cluster, visit):
    assert visit("shop").get("/account/api-keys").attribute(".api-address a", "href") == f"{cluster.api_url}/docs"


def test_the_members_of_a_pasted_list_leave_except_those_who_cannot(cluster, visit, newcomer):
    dave, iban = visit("dave"), "DE89370400440532013000"
    form = dave.get("/users").follow("[href*=_leave]").form()
    assert form.submit(text=f"{newcomer}\n{newcomer}").status == 400
    quoted = HOSTILE.replace('"', '""')
    assert form.submit(text=f'{newcomer}\n"{quoted}"').status == 400
    preview = form.submit(text=f"{newcomer},{iban},Lena Leaver\nolga\nnobody")
    assert len(preview.texts("#blocked tbody tr")) == 2
    [row] = preview.texts("form tbody tr")
    assert all(text in row for text in (newcomer, iban, "₹100.00"))
    assert preview.form(reason="graduated").submit(operator_password="wrong").status == 403
    assert preview.form(reason="graduated").submit(operator_password="dave123").select(".receipt .green")
    assert (find_user(cluster, newcomer).owed_minor, balance(cluster, f"{newcomer}@ICICI")) == (10_000, 0)


@pytest.mark.parametrize(
    ("verb", "is_protective", "home"),
    [
        ("end-sessions", True, "/account"),
        ("disable", True, None),
        ("secure", True, None),
        ("role", False, None),
    ],
)
def test_only_an_operator_changes_access_which_ends_the_users_sessions(cluster, visit, verb, is_protective, home):
    victim = log_in(cluster, user := add_user(cluster, "ROLE_CUSTOMER"))
    form = user_form(visit("dave"), user, verb, role="auditor")
    assert not visit("eve").get(form.url, verb=verb).select(POST_FORMS)
    for other in ("alice", "eve"):
        own = {"csrf_token": visit(other).csrf_token("/"), "operator_password": f"{other}123"}
        assert visit(other).post(form.url, **form.fields | own).code == "permission_denied"
    assert is_logged_in(victim)
    assert form.submit(operator_password="").status == (200 if is_protective else 403)
    assert (form.submit().status, is_logged_in(victim)) == (200, False)
    again = log_in(cluster, user)
    assert (again and again.get("/").location) == home
    if verb == "role":  # A promotion removes the password.
        activate(invite(visit("dave"), user), NEW_PASSWORD)
        assert log_in(cluster, user, NEW_PASSWORD).get("/").location == "/overview"


@pytest.mark.parametrize(("choice", "status"), [({}, "revoked"), ({"keep_mandates": "true"}, "active")])
def test_only_an_operator_creates_a_link_whose_use_ends_sessions_and_mandates(
    cluster, visit, newcomer, choice, status
):
    dave, mandate_ids, owner = visit("dave"), grant(cluster, newcomer, 2), log_in(cluster, newcomer)
    dave.get(f"/users/{newcomer}").form(mandate_ids[0], reason="unknown merchant").submit()
    form = user_form(dave, newcomer, "invite")
    for other in ("alice", "eve"):
        own = {"csrf_token": visit(other).csrf_token("/"), "operator_password": f"{other}123"}
        assert visit(other).post(form.url, **form.fields | own).code == "permission_denied"
    assert form.submit(operator_password="").status == 403
    [url] = form.submit(**choice).texts(".secret")
    assert is_logged_in(owner)
    assert [cluster.shop.mandate(mandate_id).status for mandate_id in mandate_ids] == ["revoked", "active"]
    assert (activate(url, NEW_PASSWORD).status, is_logged_in(owner), log_in(cluster, newcomer)) == (
        200,
        False,
        None,
    )
    assert [cluster.shop.mandate(mandate_id).status for mandate_id in mandate_ids] == ["revoked", status]
    assert not form.submit().select(".secret")


def test_a_link_survives_previews_and_mistakes_and_every_bad_link_gets_the_same_page(cluster, visit):
    user = add_user(cluster, "ROLE_CUSTOMER")
    replaced, url = invite(visit("dave"), user), invite(visit("dave"), user)
    bad = [open_link(link) for link in (replaced, url[:-3], url + HOSTILE + "é" * 300, f"{cluster.url}/activate#")]
    assert open_link(url).texts("strong") == [user]
    form = open_link(url).form(new_password=NEW_PASSWORD, repeated=NEW_PASSWORD)
    refused = [form.submit(repeated="a typing error"), form.submit(new_password="password1", repeated="password1")]
    with cluster.gateway.down():
        refused.append(form.submit())
    assert [page.status for page in refused] == [400, 400, 503]
    assert not any("HX-Retarget" in page.headers for page in refused), "the form stays"
    assert not form.visitor.cookies
    assert (form.submit().location, is_logged_in(form.visitor)) == ("/account", True)
    [(status, text)] = {(page.status, page.text) for page in (*bad, open_link(url), form.submit())}
    assert (status, user in text) == (404, False)


def test_every_link_opens_with_the_punctuation_that_followed_it_in_a_mail(cluster, visit, trader):
    name, _, stall = trader
    visitor, code, (request, path) = Visitor(cluster.url), pairing_code(name, stall), ask(cluster)
    invitation = invite(visit("dave"), add_user(cluster, "ROLE_CUSTOMER"))
    for end in (".", ")", ").", ",", "!", "%3E", "%22.", "%E2%80%9C", "%5D;"):
        assert open_link(invitation + end).status == 200, end
        assert visitor.post("/till/pair", token=code + end).status == 200, end
        for link in (path, "/to/shop@HDFC", f"/send/bob@HDFC~{uuid4()}", "/account"):
            assert visitor.get(link + end).location == link
    assert cluster.alice.checkout(f"{request.url}).").amount_minor == 250
    assert activate(f"{invitation}).", NEW_PASSWORD).status == 200
    for other in (f"{path[:-1]}.", f"{cluster.url}//evil.example/.x.", "/payments/order-1."):
        assert visitor.get(other).location is None, other


def test_a_console_for_customers_accepts_only_the_links_of_customers(cluster, visit):
    for role, statuses in (("ROLE_CUSTOMER", [200, 404]), ("ROLE_AUDITOR", [403, 200])):
        url = invite(visit("dave"), add_user(cluster, role))
        links = url.replace(cluster.url, cluster.customers_url), url
        assert [activate(link, NEW_PASSWORD).status for link in links] == statuses


def test_a_link_registers_a_passkey_and_survives_one_from_another_site(cluster, visit):
    form = open_link(invite(visit("dave"), user := add_user(cluster, "ROLE_CUSTOMER"))).form("/passkey")
    for device, status in ((Authenticator("https://example.org"), 403), (Authenticator(cluster.url), 200)):
        created = device.create(form.submit().response.json()["options"])
        assert form.submit({"X-Passkey-Created": created}).status == status
        assert is_logged_in(form.visitor) == (status == 200)
    login = form.visitor.get("/login").form("/login/passkey")
    assert (login.submit(confirm(login, device)).status, log_in(cluster, user)) == (200, None)


def test_the_default_limit_is_enforced_and_shown_unless_the_user_has_their_own(cluster, visit, newcomer):
    with cluster.client(newcomer) as client:
        for own, shown_minor, reason in (
            ("9000000", 900_000_000, "insufficient_funds"),
            ("none", 765_432_100, "user_limit_exceeded"),
        ):
            cluster.run("user", "set", newcomer, "--per-payment", own)
            assert client.pay(f"{newcomer}@ICICI", "bob@HDFC", "8000000", "INR").reason == reason
            [row] = json.loads(cluster.run("user", "ls", newcomer, "-o", "json").stdout)["users"]
            assert (row["per_payment_minor"], row["per_day_minor"]) == (shown_minor, None)
            shown = " ".join(visit("dave").get(f"/users/{newcomer}").texts("dd")).replace(",", "")
            assert str(shown_minor // 100) in shown


def test_an_operator_sets_and_removes_limits_and_a_merchant_and_opens_an_account(cluster, visit, newcomer):
    def change(verb, **query):
        assert user_form(visit("dave"), newcomer, verb, **query).submit().status == 200
        return find_user(cluster, newcomer)

    for typed, stored in (("0", {"per_payment_minor": 0}), ("", {})):
        limits = change("limits", per_payment=typed, per_day="1.000,00").limits
        assert {field.name: minor for field, minor in limits.ListFields()} == stored | {"per_day_minor": 100_000}
    merchant = change("merchant", merchant_name=HOSTILE, origins="https://a.example https://b.example").merchant
    assert (merchant.name, merchant.origins) == (HOSTILE, ["https://a.example", "https://b.example"])
    with cluster.client(newcomer) as client:
        link = client.create_payment_request(f"{newcomer}@ICICI", "1", "INR").url
    assert visit("alice").get(link).texts(".merchant bdi") == [HOSTILE]
    assert not change("no-merchant").HasField("merchant")
    accounts = change("open", bank="HDFC", opening="75").accounts
    assert {account.bank: account.opening_minor for account in accounts} == {"HDFC": 7500, "ICICI": 10_000}
    for query in ("verb=limits&per_day=much", "verb=open", "verb=merchant&merchant_name=A&origins=a"):
        assert visit("dave").get(f"/users/{newcomer}?{query}").status == 400
    assert visit("dave").get(f"/users/{newcomer[:-1]}").status == 404


def test_a_user_gets_everything_in_the_form_and_the_receipt_has_the_equivalent_command(cluster, visit):
    def submit(user, verb, query, **typed):
        [command] = user_form(visit("dave"), user, verb, **query).submit(**typed).texts(".command")
        return " ".join(shlex.split(command)[2:-4])

    accounts = {"name": "gina", "bank": ["HDFC", "ICICI"], "opening": ["0", "2"]}
    assert submit("_new", "add", accounts, display_name="Gina") == (
        "add gina --role customer --account HDFC=0.00 --account ICICI=2.00 --display-name Gina --invite"
    )
    gina = find_user(cluster, "gina")
    assert ([account.opening_minor for account in gina.accounts], gina.display_name) == ([0, 200], "Gina")
    submit("gina", "limits", {"per_day": "9"})
    assert submit("gina", "limits", {"per_payment": "5"}) == "set gina --per-payment 5.00 --per-day none"
    assert submit("gina", "display-name", {}, display_name="") == "set gina --no-display-name --no-contact"
    gina = find_user(cluster, "gina")
    assert ([minor for _, minor in gina.limits.ListFields()], gina.display_name) == ([500], "")
    submit("_new", "add", {"name": "gin", "role": "auditor"})
    with cluster.gateway.intercepting("ListUsers", page_size=1):
        assert read_pages(visit("eve").get("/users?q=Gin"), "td:nth-of-type(3)") == ["auditor", "customer"]
    with cluster.gateway.intercepting("ListAccounts", page_size=1):
        assert read_pages(visit("eve").get("/accounts?q=bob"), "tbody th a") == ["bob@HDFC", "bob@ICICI"]
        accounts = read_pages(visit("eve").get("/accounts?bank=HDFC"), "tbody th a")
        assert {account.partition("@")[2] for account in accounts} == {"HDFC"}


def test_an_operator_who_disables_themselves_is_logged_out_at_once(cluster):
    operator = log_in(cluster, user := add_user(cluster, "ROLE_OPERATOR"))
    assert user_form(operator, user, "disable").submit().location == "/login"
    assert operator.get("/").status == 401


@pytest.mark.parametrize(
    ("module", "path", "cells"),
    [
        ("members.users", "/users", "tbody th"),
        ("money.accounts", "/accounts", "tbody th a"),
        ("oversight.audit_log", "/audit-log?action=Login", ".records .facts"),
    ],
)
def test_the_second_page_of_a_list_continues_the_first(visit, monkeypatch, module, path, cells):
    visit("dave")  # With the logins of eve and the two clients, the audit log then fills two pages.
    rows = visit("eve").get(path).texts(cells)
    monkeypatch.setattr(f"nodes.web.staff.{module}._PAGE_SIZE", 2)
    first = visit("eve").get(path)
    assert [first.texts(cells), first.follow("[rel=next], [href*='after=']").texts(cells)] == [rows[:2], rows[2:4]]


def test_the_settlement_screen_of_a_single_bank_shows_only_its_windows(cluster, visit, monkeypatch):
    eve = visit("eve")
    assert len(eve.get("/settlement").texts("main h2")) == 3
    monkeypatch.setitem(vars(cluster.options), "banks", ("HDFC",))
    assert eve.get("/settlement").texts("main h2") == ["Windows"]
    assert eve.get("/settlement/live").select("[aria-label=Positions]"), "a bank has joined since the start"


def test_a_window_is_closed_once_and_is_reported_as_settled_only_if_no_debt_remains(cluster, visit):
    dave = visit("dave")
    dave.get("/settlement").form("/close").submit()
    cluster.run("settlement", "settle", "1", "--reference", "earlier tests")
    cluster.alice.pay("alice@ICICI", "bob@HDFC", "4", "INR")
    assert dave.get("/settlement/live").texts("[aria-label=Positions] td.number") == [
        *("+₹4.00", "₹0.00", "+₹4.00"),
        *("-₹4.00", "₹0.00", "-₹4.00"),
    ]
    with cluster.gateway.intercepting(
        "CreateSnapshot", edit=lambda response: response.absent_banks.update(SBI="down")
    ) as requests:
        [notice] = dave.get("/settlement/live").texts(".notice")
    assert (requests[0].allow_absent, "SBI" in notice) == (True, True)
    assert not visit("eve").get("/settlement").select(POST_FORMS)
    closing = dave.get("/settlement").form("/close")
    assert [closing.submit().location for _ in range(2)] == ["/settlement/2"] * 2
    page = dave.get("/settlement/2")
    assert re.fullmatch(r"ICICI .* HDFC ₹4\.00", *page.texts("p.spread"))
    assert page.texts("[aria-label=Banks] td")[:6] == ["+₹4.00", "0", "₹0.00", "1", "₹4.00", "₹0.00"]
    assert page.texts("[aria-label^=Customers] tbody th") == ["HDFC", "ICICI"]
    form = page.form("/settle", reference=HOSTILE)
    assert form.submit(reference="a\u202eb").status == 400
    with cluster.gateway.intercepting(
        "SettleWindow",
        edit=lambda response: response.remaining.add(amount_minor="400", currency="INR", error="down"),
    ):
        assert form.submit().status == 503
    assert HOSTILE in form.submit().follow().texts("dd")
    for path in "/settle", "/debts":
        stale = dave.post(f"/settlement/2{path}", debt="ICICI/HDFC", reference="another")
        assert (stale.status, "already settled" in stale.text) == (400, True)
    assert dave.get("/settlement").texts("tbody .badge") == ["open", "settled", "settled"]
    for path in ("/settlement", "/settlement/live"):
        assert dave.get(path, before=2).texts("tbody .badge") == ["settled"]
    assert page.texts(".badge.amber") == ["closed"]
    without_debts = dave.get("/settlement").form("/close").submit().follow()
    assert without_debts.texts("main .badge") == ["closed"]
    assert not without_debts.select(".badge.amber, [hx-post$=settle]")
    assert not dave.get("/settlement").select(".badge.amber")


def test_the_last_item_of_a_signed_line_leads_to_the_line_that_has_its_resolved_items(cluster, visit, monkeypatch):
    def resolve_later(figures):
        figures.present.ParseFromString(figures.SerializeToString())
        for line in figures.present.lines:
            line.amount_minor += 5 * (line.code in map(line_code, ("waiting_credits", "other_credits")))

    async def list_sum(*_):
        yield ListReconciliationItemsResponse(items=[{"kind": "RECONCILIATION_ITEM_KIND_CHANGED_SINCE_SIGNED"}])

    monkeypatch.setattr("nodes.web.staff.money.reconciliation._read_items", list_sum)
    with cluster.gateway.intercepting("GetReconciliation", edit=resolve_later):
        page = visit("eve").get("/reconciliation/waiting_credits", bank="HDFC")
    paths = [urlsplit(link.get("href")).path for link in page.select("td.memo a")]
    assert paths == ["/reconciliation/other_credits", "/reconciliation"]


def test_the_reconciliation_says_if_its_two_ways_disagree_and_offers_the_other_banks_if_one_is_down(
    cluster, visit
):
    eve, method = visit("eve"), "GetReconciliation"
    page = eve.get("/reconciliation", bank="ICICI")
    assert (bool(page.select("#agreement")), page.select("#disagreement, #real_account, .red")) == (True, [])
    with cluster.gateway.intercepting(method, edit=lambda figures: setattr(figures, "explained_minor", 1)):
        page = eve.get("/reconciliation")
    assert (bool(page.select("#disagreement")), page.select("#agreement")) == (True, [])
    with cluster.gateway.intercepting(method, error=NotStarted("HDFC is unavailable")):
        page = eve.get("/reconciliation")
    assert (page.status, page.texts("[name=bank] option")) == (503, ["HDFC", "ICICI"])
    for path, query in (
        ("", {"bank": HOSTILE}),
        ("", {"window": 99}),
        ("/x", {}),
        ("/members", {"after": HOSTILE}),
    ):
        assert eve.get(f"/reconciliation{path}", HTML, **query).status in (400, 404, 422)


def test_the_lines_and_a_lines_items_download_under_different_names(visit):
    page = visit("eve").get("/reconciliation")
    lines, items = (it.follow("[href*=export]") for it in (page, page.follow("#members a")))
    assert lines.headers["content-disposition"] != items.headers["content-disposition"]


def test_top_ups_offers_to_upload_a_statement_only_if_a_bank_has_an_iban(cluster, visit):
    dave, method = visit("dave"), "ListUnmatchedTransfers"
    assert "/top-ups/statement" not in dave.get("/top-ups").text
    with cluster.gateway.intercepting(method, edit=lambda listed: listed.accounts.add(bank="HDFC", iban="DE89")):
        assert "/top-ups/statement" in dave.get("/top-ups").text


def test_the_payouts_that_need_attention_come_first_and_an_auditor_cannot_resolve_them(cluster, visit):
    def add(listed):
        for state in "OWED", "OPEN", "RETURNED", "IN_DOUBT":
            payout = listed.payouts.add(state=f"PAYOUT_STATE_{state}", name=HOSTILE, holder=HOSTILE, iban="DE1")
            payout.run_id, payout.notes[:] = "" if state == "OWED" else state, range(1, 9)
        listed.payouts.add(state="PAYOUT_STATE_OPEN", run_id="recent").withdrawn_at.GetCurrentTime()

    with cluster.gateway.intercepting("ListPayouts", edit=add):
        dave, eve = visit("dave").get("/payouts"), visit("eve").get("/payouts")
    found = [part.get("id") or part.get("href") for part in dave.select(".attention strong a, main > div[id]")]
    assert found == ["/payouts/IN_DOUBT#in-doubt", "returned", "/payouts/OPEN#open", "owed"]
    assert (len(dave.select(POST_FORMS)), eve.select(POST_FORMS), len(eve.select("#returned, #owed"))) == (
        2,
        [],
        2,
    )


def test_a_line_of_the_reconciliation_lists_its_items_page_by_page(cluster, visit):
    def lengthen(listed):
        for _ in range(30):
            listed.items.add(kind="RECONCILIATION_ITEM_KIND_DEBIT", name=HOSTILE, note=HOSTILE, actor=HOSTILE)
        listed.next_page_token = "a&b"

    first = visit("eve").get("/reconciliation", bank="ICICI")
    assert "alice@ICICI" in [
        row["account"] for row in read_csv(first.follow("#members a").follow("[href*=export]"))
    ]
    with cluster.gateway.intercepting("ListReconciliationItems", edit=lengthen) as requests:
        first.follow("#members a").follow("[rel=next]")
    assert (requests[-1].bank, requests[-1].line, requests[-1].page_token) == ("ICICI", requests[0].line, "a&b")


def test_an_auditors_spreadsheets_agree_with_the_banks_and_suit_her_browser(cluster, visit):
    def download(path):
        return read_csv(eve.get(path).follow(".button[href*=export]"))

    def minor(text):
        return int(re.sub(r"\D", "", text))

    eve = visit("eve")
    cluster.alice.pay("alice@ICICI", "bob@HDFC", "4", "INR")
    cluster.alice.balances()  # This returns only after the banks have received the decision.
    windows = [row["window"] for row in download("/settlement")]
    assert windows == [str(number) for number in range(len(windows), 0, -1)]
    rows = download(window := f"/settlement/{windows[0]}")
    with cluster.gateway.intercepting("ListAccounts", page_size=2):
        posted = {row["account"]: row["posted"] for row in download("/accounts")}
    assert {row["account"]: row["closing_balance"] for row in rows} == posted
    page = eve.get(window)
    *_, sent, _, received, within = map(minor, page.texts("[aria-label=Banks] td")[:6])
    deposits, withdrawals, closing = map(minor, page.texts("[aria-label^=Customers] td")[:3])
    sums = [
        sum(minor(row[name]) for row in rows if row["bank"] == "HDFC") for name in ("in", "out", "closing_balance")
    ]
    assert sums == [received + within + deposits, sent + within + withdrawals, closing]

    german = {"Accept-Language": "de-DE"}
    for path in (window, "/settlement", "/accounts", "/payments"):
        text = eve.request("GET", path, headers=german).follow(".button[href*=export]").text
        assert re.match(r"\ufeff\w+;", text), path
    assert '"-4,00"' in visit("alice").get("/account/statement", output="csv", dialect="de").text
    assert eve.request("GET", "/payments/export", headers=german).text.startswith("\ufefftime,")
    with cluster.gateway.intercepting("ListAccounts", edit=lambda listed: listed.unavailable_banks.append("SBI")):
        assert eve.get("/accounts/export").status == 503


@pytest.fixture
def second_operator(cluster):
    """Require a second approver, and return the browser of another operator than dave."""
    operator = log_in(cluster, add_user(cluster, "ROLE_OPERATOR"))
    with applied(cluster, "second_approver: true"):
        yield operator


def test_a_proposed_deposit_is_made_once_and_only_if_another_operator_accepts_it(cluster, visit, second_operator):
    dave, before = visit("dave"), balance(cluster, "bob@HDFC")
    for action, deposited_minor in (("/reject", 0), ("/accept", 500)):
        waiting = dave.get("/accounts/bob@HDFC?verb=deposit&amount=5").form(reason=HOSTILE).submit()
        link = waiting.attribute("a", "href")
        assert waiting.form().submit().attribute("a", "href") == link
        page = second_operator.get("/proposals").follow(f"[href='{link}']")
        assert {"bob@HDFC", "₹5.00", HOSTILE} <= set(page.texts("dd"))
        assert page.select("[href='/proposals'] .badge")[0].text == "1"
        assert dave.get("/proposals/about", subject="bob@HDFC").attribute("a", "href") == link
        assert (dave.post(page.form("/accept").url).status, balance(cluster, "bob@HDFC")) == (403, before)
        with cluster.gateway.losing_responses(f"{action[1:].title()}Proposal"):
            assert page.form(action).submit().status == 503
        assert not page.form(action).submit().follow().select(POST_FORMS)
        page.form("/accept").submit()
        assert balance(cluster, "bob@HDFC") == before + deposited_minor
        dropped = dave.get(f"/proposals/0?{urlsplit(link).query}")
        assert (dropped.status, bool(dropped.select(".notice.green"))) == (404, bool(deposited_minor))
    assert waiting.form().submit().select("#receipt")
    assert balance(cluster, "bob@HDFC") == before + 500


def test_a_reversal_needs_a_second_operator_and_the_money_and_tells_both_parties_why(
    cluster, visit, trader, second_operator
):
    name, stall, browser = trader
    paid, dave = cluster.alice.pay("alice@ICICI", f"{name}@HDFC", "35", "INR"), visit("dave")
    stall.pay(f"{name}@HDFC", f"{name}@ICICI", "43", "INR")
    path = f"/payments/{paid.transaction_id}"
    assert not visit("eve").get(path).select("[href^='/reversals']")
    form = dave.get(path).follow("[href^='/reversals']")
    assert "₹12.00" in form.texts("#available")[0]
    assert form.select("#shortfall")
    waiting = form.form(reason=HOSTILE).submit()
    proposal = second_operator.get(waiting.attribute("a", "href"))
    assert {"alice@ICICI", f"{name}@HDFC", "₹35.00", HOSTILE} <= set(proposal.texts("dd"))
    assert "₹12.00" in proposal.form("/accept").submit().follow().texts(".notice.red")[0]
    declined = waiting.form().submit()
    assert (declined.status, "₹12.00" in declined.text) == (402, True)

    stall.pay(f"{name}@ICICI", f"{name}@HDFC", "43", "INR")
    waiting = dave.get(path).follow("[href^='/reversals']").form(reason=HOSTILE).submit()
    assert balance(cluster, f"{name}@HDFC") == 5500
    second_operator.get(waiting.attribute("a", "href")).form("/accept").submit()
    assert waiting.form().submit().select("#receipt")
    assert stall.refund(paid.transaction_id).reason == "exceeds_refundable"
    assert balance(cluster, f"{name}@HDFC") == 2000
    assert not dave.get(path).select("[href^='/reversals']")
    [refund_id] = stall.payment(paid.transaction_id).refund_transaction_ids
    [row] = read_csv(dave.get(f"/payments/export?q={name}&kind=refund&outcome=committed"))
    assert (row["reversed_by"], row["receipt_reference"][0].isalpha()) == ("dave", True)
    assert row in read_csv(dave.get("/payments/export", q=row["receipt_reference"]))
    for party in (browser, visit("alice")):
        page = party.get(f"/payments/{refund_id}")
        assert (page.texts("#reversed-by")[0].split()[0], page.texts("#memo")) == ("dave", [HOSTILE])
        who, why = party.get("/account").texts(f"#row-{refund_id} .reversal, #row-{refund_id} .memo")
        assert (who.split()[-1], why) == ("dave", HOSTILE)


def test_an_accepted_recall_waits_for_two_operators_and_shows_a_banks_text_as_text(
    cluster, visit, trader, second_operator
):
    name, _, browser = trader
    paid, dave = cluster.alice.pay("alice@ICICI", f"{name}@HDFC", "36", "INR").transaction_id, visit("dave")
    before, recall_id = balance(cluster, f"{name}@HDFC"), accept_recall(cluster, paid, "30", HOSTILE)
    for staff in dave, visit("eve"):
        assert HOSTILE in staff.get(f"/payments/{paid}").texts(".recall dd")
        assert staff.get("/recalls?waiting=true").select(f"[href='/recalls/{recall_id}']")
    assert not browser.get(f"/payments/{paid}").select(".recall")
    assert not visit("eve").get(f"/recalls/{recall_id}").select("main form")
    assert "accepted only ₹30.00" in dave.get("/recalls?waiting=true").texts("tbody td")
    page = dave.get(f"/recalls/{recall_id}")
    assert HOSTILE in page.texts("#recall dd")
    form = page.form("/confirm", reason="by phone")
    waiting = form.submit()
    assert balance(cluster, f"{name}@HDFC") == before
    second_operator.get(waiting.attribute("a", "href")).form("/accept").submit()
    assert form.submit().follow().texts("main .badge") == ["returned"]
    assert balance(cluster, f"{name}@HDFC") == before - 3000
    assert not dave.get("/recalls?waiting=true").select(f"[href='/recalls/{recall_id}']")
    assert "₹30.00" in dave.get("/audit-log?action=accept_recall").texts("tbody summary")[0]


def test_racing_refunds_and_reversals_repay_once_and_count_as_no_deposit_or_withdrawal(cluster, trader):
    name, stall, _ = trader
    before = cluster.admin.call(GetWindowRequest(include_balances=True), deadlines.slow_call_s).balances
    paid = cluster.alice.pay("alice@ICICI", f"{name}@HDFC", "5", "INR").transaction_id
    command = partial(cluster.run, "payment", "refund", paid, "--reason", "wrong stall")
    command("--amount", "1", expect=2)
    for _ in range(2):
        command("--amount", "1", "--id", name)
    assert stall.payment(paid).refunded_minor == 100

    def refund(number):
        request = ReversePaymentRequest(payment_id=str(uuid4()), original_id=paid, actor="dave", memo="why")
        return cluster.admin.call(request).payment if number % 2 else stall.refund(paid)

    with ThreadPoolExecutor(8) as threads:
        assert [result.amount_minor for result in threads.map(refund, range(8)) if not result.reason] == [400]
    command(expect=3)
    assert balance(cluster, f"{name}@HDFC") == 2000
    assert cluster.admin.call(GetWindowRequest(include_balances=True), deadlines.slow_call_s).balances == before


def test_a_proposed_user_is_shown_with_the_opening_balance_and_without_a_password(cluster, visit, second_operator):
    form = user_form(visit("dave"), "_new", "add", name="mule", bank="HDFC", opening="900")
    assert form.submit(role="operator").response.is_client_error
    waiting = form.submit()
    page = second_operator.get(waiting.attribute("a", "href"))
    assert "₹900.00" in page.text
    assert not re.search("argon2|activate#|dave123", waiting.text + page.text)
    assert not cluster.admin.call(ListUsersRequest(prefix="mule")).users


@pytest.mark.parametrize("verb", ["commit", "abort"])
def test_a_resolution_names_the_attempt_on_the_screen_and_a_refusal_gives_no_receipt(cluster, visit, verb):
    """The holds are invented, because real ones need a lost database, as in test_console_in_doubt.py."""
    key = {"payment_id": uuid4().bytes, "payer": "alice", "epoch": 7}

    def add_holds(collected):
        for bank, epoch, debit, credit in (
            ("ICICI", 7, "alice", "@HDFC/INR"),
            ("HDFC", 7, "@ICICI/INR", "bob"),
            ("HDFC", 8, "@ICICI/INR", "mallory"),
        ):
            hold = {"debit_account": debit, "credit_account": credit, "amount_minor": 700, "currency": "INR"}
            collected.transactions.add(bank=bank, hold=hold | {"kind": 1, "key": key | {"epoch": epoch}})

    with cluster.gateway.intercepting("CollectInDoubt", edit=add_holds):
        path = f"{visit('dave').get('/in-doubt').attribute('tbody a', 'href')}&verb={verb}"
        page = visit("dave").get(path)
        assert not visit("eve").get(path).select(POST_FORMS)
        assert visit("dave").get(path.replace("ICICI", "HDFC")).texts("h1") == page.texts("h1")
    assert re.findall(r"\w+@\w+", *page.texts("h1")) == ["alice@ICICI", "bob@HDFC"]
    form = page.form(reason=HOSTILE)
    with cluster.gateway.intercepting("ResolveInDoubt") as sent:
        assert form.submit().status == visit("dave").get(path).status == 404
        assert form.submit(verb="retry").select("#receipt")
    assert sent == [ResolveInDoubtRequest(bank="ICICI", transaction=key, commit=verb == "commit", reason=HOSTILE)]
    assert HOSTILE in visit("eve").get("/audit-log?user=dave&action=retry").texts("summary bdi")
    assert not visit("eve").get("/audit-log?user=bob&action=retry").select(".records")


def test_outside_a_demo_the_menu_offers_in_doubt_only_while_something_is(cluster, visit, monkeypatch):
    eve = visit("eve")
    assert eve.get("/users").select("nav [href='/in-doubt']")
    monkeypatch.setitem(vars(cluster.options), "demo", False)
    wait_until(lambda: not eve.get("/users").select("nav [href='/in-doubt']"), "the end of earlier doubts")
    monkeypatch.setattr("nodes.web.staff.state.oldest_in_doubt_s", lambda _: 5.0)
    wait_until(lambda: eve.get("/users").select("nav [href='/in-doubt']"), "the first status")


def test_outside_a_demo_no_fault_is_injected_and_no_demo_password_is_offered_or_enabled(cluster, visit):
    def offered(url):
        return {field.value for field in Visitor(url).get("/login").select("[type=hidden][name=user]")}

    address = f"localhost:{reserve_port()}"
    config = cluster.config.model_copy(update={"demo": False, "allow_demo_passwords": False})
    user_form(visit("dave"), "charlie", "disable").submit()
    assert offered(cluster.url) == {"alice", "bob", "dave", "eve", "shop"}
    form = user_form(visit("dave"), "charlie", "enable")
    with serve_console(cluster.portal, config, address):
        dave = Visitor(f"http://{address}", visit("dave").cookies)
        assert not offered(dave.url)
        for visitor, first, tabs in (dave, "attention", 0), (visit("dave"), "attention", 1):
            page = visitor.get("/overview")
            assert (page.attribute("#attention, #sales, #ledgers", "id"), len(page.select("[href='/chaos']"))) == (
                first,
                tabs,
            )
        assert {dave.post("/chaos", action=action).code for action in ("load on", "kill HDFC")} == {"demo_only"}
        assert (dave.post(form.url, **form.fields).status, log_in(cluster, "charlie")) == (400, None)
    form.submit()
    visit("charlie").cookies.update(log_in(cluster, "charlie").cookies)


def test_an_operator_pauses_and_resumes_a_bank_but_cannot_stop_the_web_servers(cluster, visit):
    dave, bank = visit("dave"), psutil.Process(cluster.nodes()["HDFC"].pid)
    wait_until(lambda: dave.get("/chaos").select("[value='pause HDFC']"), "the supervisor's first report")
    assert not visit("eve").get("/overview").select("main button")
    for action in ("kill api", "pause console-1", "kill", "cut gateway"):
        assert dave.post("/chaos", action=action).code == "invalid_request"
    assert dave.post("/chaos", action="cut HDFC").code == "fault_not_possible", "it needs `profile: test`"
    for remedy in ("resume HDFC", "heal all"):
        assert dave.post("/chaos", action="pause HDFC").status == 200
        wait_until(lambda: bank.status() == psutil.STATUS_STOPPED, "the pause")
        assert dave.post("/chaos", action=remedy).status == 200
        assert bank.status() != psutil.STATUS_STOPPED


def test_the_demo_load_pays_only_between_demo_customers(cluster, visit):
    """This test is the last, because payments that are in flight still complete after it."""
    dave = visit("dave")

    def list_parties():
        rows = read_csv(dave.get("/payments/export?kind=payment&outcome=committed"))
        paid = [row for row in rows if row["memo"] == "Demo load"]
        return {row[side].partition("@")[0] for row in paid for side in ("payer", "payee")}

    assert dave.post("/chaos", action="load on").status == 200
    wait_until(lambda: len(list_parties()) >= 3, "the load")
    dave.post("/chaos", action="load off")
    assert dave.get("/overview/live").select("[value='load on']")
    assert list_parties() == {"alice", "bob", "charlie"}
