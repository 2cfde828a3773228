"""The console's sessions, the customer's screen, Accounts and Settlement, in a browser."""

import csv
import os
import re
import shlex
import signal
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from subprocess import PIPE, STDOUT
from urllib.parse import parse_qsl
from uuid import uuid4

import httpx
import pytest
from fastapi.routing import iter_route_contexts
from playwright.sync_api import expect
from pycamt.parser import Camt053Parser

from interbank.v1.admin_pb2 import AddUserRequest
from nodes.security.passwords import hash_password
from orchestrator.config.cluster_yaml import load_config
from orchestrator.console.staff import ALL_SCREENS
from orchestrator.ops.users import send_change
from orchestrator.portal.app import create_app
from tests.support.browser import assert_accessible, assert_finished, button, confirm, is_submission
from tests.support.running_cluster import DEADLINE_S, RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

HOSTILE = "<img src=x onerror=alert(1)> {{7*7}} <b hx-get=/logout>'$(id)'</b>"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    # Some tests wait until calls to a silent node time out.
    with RunningCluster(
        tmp_path_factory.mktemp("console"), is_test=True, is_web=True, payment_timeout_s=3
    ) as cluster:
        config = cluster.folder / "cluster.yaml"
        config.write_text(config.read_text().replace("  SBI:\n", "  SBI:\n    net_debit_cap: 1,000.00\n"))
        cluster.run("up")
        yield cluster


@pytest.fixture(scope="module")
def api(cluster):
    """``api(user, path, **body)`` calls the HTTP API, to prepare and to check what the browser does."""
    certs = cluster.folder / "certs"
    context = ssl.create_default_context(cafile=certs / "ca/ca.crt")
    context.load_cert_chain(certs / "client/shell.crt", certs / "client/shell.key")
    tokens = {}
    with httpx.Client(base_url=f"{cluster.api_url}/v1", verify=context, trust_env=False, timeout=30) as client:

        def call(user, path, **body):
            if user not in tokens:
                tokens[user] = client.post("/sessions", json={"user": user, "password": f"{user}123"}).json()[
                    "token"
                ]
            headers = {"Authorization": f"Bearer {tokens[user]}", "Idempotency-Key": str(uuid4())}
            response = client.request("POST" if body else "GET", path, json=body or None, headers=headers)
            assert response.is_success, response.text
            return response.json()

        yield call


@pytest.fixture(scope="module")
def other_site():
    """Serve a site on the console's host, so that the browser sends it the same cookies."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()

        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://localhost:{server.server_port}"
        server.shutdown()


def send(api, path, payer, payee, rupees, memo=""):
    accounts = {"payer_account": payer, "payee_account": payee}
    body = accounts | {"amount_minor": f"{rupees}00", "currency": "INR", "memo": memo}
    return api(payer.partition("@")[0], path, **body)["transaction_id"]


def outcomes(api, memo, user="alice"):
    return [each["outcome"] for each in api(user, "/payments")["data"] if each["memo"] == memo]


def fill_payment(page, amount, memo):
    page.get_by_label("From").select_option("ICICI")
    page.get_by_label("To", exact=True).fill("bob@HDFC")
    page.get_by_label("Amount").fill(amount)
    page.get_by_label("Memo").fill(memo)


# -- sessions -------------------------------------------------------------------


def guarded_routes():
    for route in iter_route_contexts(create_app(None, None, ALL_SCREENS).routes):
        if not route.path.startswith(("/login", "/static", "/pay/")):  # test_approval_page.py has the last
            yield from ((method, re.sub(r"{.*?}", "1", route.path)) for method in route.methods)


def test_every_route_refuses_an_anonymous_caller_and_an_invented_token(cluster):
    routes = list(guarded_routes())
    assert ("POST", "/account/transactions") in routes
    form = {"user": "charlie", "password": "charlie123"}
    names = httpx.post(f"{cluster.console_url}/login", data=form, trust_env=False, timeout=DEADLINE_S).cookies
    for cookies in ({}, dict.fromkeys(names, "invented")):
        with httpx.Client(
            base_url=cluster.console_url, cookies=cookies, trust_env=False, timeout=DEADLINE_S
        ) as client:
            assert [route for route in routes if client.request(*route).status_code != 401] == []


@pytest.mark.parametrize(
    ("user", "allowed"),
    [
        ("alice", r"GET /$|\w+ /account\b|GET /payments/1"),
        ("eve", r"GET /(?!chaos|account/(webhooks|api-keys|sales))"),
        ("dave", r"\w+ /(?!account\b)|GET /account/payments"),
    ],
)
def test_every_route_refuses_other_roles_and_a_missing_csrf_token(cluster, user, allowed):
    with httpx.Client(base_url=cluster.console_url, trust_env=False, timeout=30) as client:
        client.post("/login", data={"user": user, "password": f"{user}123"})
        token = re.search(r'name="csrf_token" value="(\w+)"', client.get("/", follow_redirects=True).text)[1]
        form = {"csrf_token": token, "action": "void", "reference": "wire", "payment_id": "a", "original_id": "b"}
        for method, path in guarded_routes():
            if method != "GET":
                assert client.request(method, path).json()["code"] == "csrf", path
            if not path.startswith(("/logout", "/security", "/activity")) and not re.match(
                allowed, f"{method} {path}"
            ):
                with client.stream(method, path, data=form) as response:
                    assert response.status_code == 403, path
                    assert b"permission_denied" in response.read(), path


@pytest.mark.parametrize("target", ["//example.org", "/\\example.org", "/\t/example.org", "https://example.org"])
def test_a_login_never_leads_to_another_site(cluster, target):
    form = {"user": "charlie", "password": "charlie123"}
    response = httpx.post(
        f"{cluster.console_url}/login", params={"next": target}, data=form, trust_env=False, timeout=DEADLINE_S
    )
    assert response.headers["location"] == "/"


def test_a_foreign_host_is_refused(cluster):
    response = httpx.get(
        f"{cluster.console_url}/login", headers={"Host": "example.org"}, trust_env=False, timeout=DEADLINE_S
    )
    assert (response.status_code, response.json()["code"]) == (421, "unknown_host")


def test_a_login_returns_to_the_page_that_was_asked_for_and_a_logout_ends_every_tab(cluster, open_page):
    page = open_page(cluster, "", "/account?after=")
    page.get_by_label("User").fill("bob")
    page.get_by_label("Password").fill("not his password")
    page.keyboard.press("Enter")
    expect(page.locator(".notice")).to_be_visible()
    assert "not his password" not in page.content()
    assert_finished(page)
    button(page, "Log in as bob").click()
    expect(page).to_have_url("/account?after=")

    cookies, tab = page.context.cookies(), page.context.new_page()
    tab.goto("/account/statement")
    button(tab, "Log out").click()
    expect(page).to_have_url("/login?next=%2Faccount%3Fafter%3D")
    page.context.add_cookies(cookies)
    assert page.request.get("/account").status == 401


def test_a_form_on_another_origin_pays_nothing_even_with_the_csrf_token(cluster, open_page, api, other_site):
    page = open_page(cluster, "alice")
    fill_payment(page, "1", "forged")
    form = page.evaluate("Object.fromEntries(new FormData(document.querySelector('main form')))")
    fields = "".join(f'<input name="{name}" value="{value}">' for name, value in form.items())
    page.goto(other_site)
    page.set_content(
        f'<form method="post" action="{cluster.console_url}/account/transactions">{fields}'
        '<button name="action" value="pay">Win</button></form>'
    )
    with page.expect_response("**/transactions") as response:
        button(page, "Win").click()
    assert response.value.status == 403
    assert outcomes(api, "forged") == []
    assert page.request.post("/account/transactions", form=form | {"action": "pay"}).ok
    assert outcomes(api, "forged") == ["committed"]


# -- the customer's screen ------------------------------------------------------


def test_a_double_click_pays_once_and_a_hostile_memo_stays_text(cluster, open_page, api):
    page, payee = open_page(cluster, "alice"), open_page(cluster, "bob")
    fill_payment(page, "12.50", HOSTILE)
    button(page, "Pay").dblclick()
    expect(page.get_by_role("heading", name="Paid ₹12.50 to bob@HDFC")).to_be_visible()
    expect(payee.get_by_role("row").filter(has_text=HOSTILE)).to_contain_text("+₹12.50")
    cluster.run(*shlex.split(page.locator(".command").inner_text())[1:], password="alice123")  # a replay
    assert outcomes(api, HOSTILE) == ["committed"]
    assert_finished(payee)
    payee.get_by_role("link", name="Statement").click()
    expect(payee.get_by_role("cell", name=HOSTILE)).to_be_visible()
    assert page.locator("main img, main b").count() == payee.locator("main img, main b").count() == 0


def test_errors_keep_what_was_typed_and_only_a_decline_changes_the_id(cluster, open_page, api):
    page = open_page(cluster, "alice")
    key = page.locator("[name=payment_id]")
    first = key.input_value()
    fill_payment(page, "ten", "typo")
    button(page, "Pay").click()
    expect(page.locator(".answer")).to_contain_text("'ten' is not an amount")
    assert key.input_value() == first
    page.get_by_label("Amount").fill("999999")
    button(page, "Pay").click()
    expect(page.locator(".answer")).to_contain_text("Declined: insufficient funds")
    assert_accessible(page)
    page.get_by_label("Amount").fill("10")
    page.keyboard.press("Enter")
    expect(page.locator(".receipt")).to_be_focused()
    assert outcomes(api, "typo") == ["committed", "declined"]


def test_a_form_whose_answer_was_lost_pays_once_when_it_is_sent_again(cluster, open_page, api):
    page = open_page(cluster, "alice")
    page.route("**/transactions", lambda route: (route.fetch(), route.abort()), times=1)
    fill_payment(page, "3", "lost")
    button(page, "Pay").click()
    expect(page.locator("#toast")).to_contain_text("No response")
    page.get_by_label("Amount").fill("4")
    button(page, "Pay").click()
    expect(page.locator(".answer")).to_contain_text("already sent with different values")
    page.get_by_label("Amount").fill("3")
    button(page, "Pay").click()
    expect(page.locator(".receipt")).to_contain_text("Paid ₹3.00")
    assert outcomes(api, "lost") == ["committed"]


def test_the_payee_refunds_a_part_once_and_then_the_rest(cluster, open_page, api):
    paid = send(api, "/payments", "alice@HDFC", "bob@HDFC", 100, "shoes")
    payer = open_page(cluster, "alice", f"/account/payments/{paid}/actions")
    assert button(payer, "Refund").count() == 0
    page = open_page(cluster, "bob")
    page.get_by_role("row").filter(has_text="shoes").get_by_role("link").click()
    page.get_by_label("Amount").fill("30")
    assert_finished(page)
    with page.expect_request("**/transactions") as sent:
        button(page, "Refund").dblclick()
    expect(page.locator(".receipt")).to_contain_text("Refunded ₹30.00")
    assert "Refunded ₹30.00" in " ".join(page.request.fetch(sent.value).text().split())
    cluster.run(*shlex.split(page.locator(".receipt .command").inner_text())[1:], password="bob123")
    page.get_by_role("link", name="Done").click()
    button(page, "Refund").click()
    expect(page.locator(".receipt")).to_contain_text("Refunded ₹70.00")


@pytest.mark.parametrize(("action", "receipt"), [("Capture", "Captured ₹15.00"), ("Void", "Released ₹40.00")])
def test_the_payee_ends_an_authorization(cluster, open_page, api, action, receipt):
    authorized = send(api, "/authorizations", "alice@HDFC", "bob@HDFC", 40)
    page = open_page(cluster, "bob", f"/payments/{authorized}")
    expect(page.locator(".headline .badge")).to_have_text("reserved")
    expect(page.locator("#summary")).to_contain_text("Nothing has been paid yet")
    page.get_by_label("Amount").fill("15")
    tops = [page.locator(part).bounding_box()["y"] for part in (".headline", ".actions form", ".payment")]
    assert tops == sorted(tops)
    button(page, action).click()
    expect(page.locator(".receipt")).to_contain_text(receipt)
    expect(page.locator(".headline .badge")).to_have_text("released" if action == "Void" else "partly captured")
    page.goto("/account")
    page.get_by_role("link", name=f"{action} from alice@HDFC").click()
    expect(page.locator("main")).to_contain_text(authorized)


def test_a_phone_shows_all_of_a_customers_pages_without_scrolling_sideways(cluster, open_page, api):
    paid = send(api, "/payments", "alice@HDFC", "bob@HDFC", 1, "W" * 140)
    cluster.shell("bob", "pay alice@HDFC 999999999999 from HDFC memo yacht", expect=3)
    page = open_page(cluster, "bob", viewport={"width": 390, "height": 844})
    expect(page.get_by_role("row").filter(has_text="yacht")).to_contain_text("declined insufficient funds")
    cut_off = "all => all.filter(it => it.scrollWidth > it.clientWidth + 1).map(it => it.className)"
    for path in ("/account", "/account/statement", "/account/webhooks", "/security", f"/payments/{paid}"):
        page.goto(path)
        assert not page.locator("html, .card, .scroll, td, button").evaluate_all(cut_off), path
    expect(button(page, "Refund")).to_be_in_viewport()


def test_an_auditor_pages_through_a_history_and_downloads_a_statement(cluster, open_page, api):
    for number in range(21):
        send(api, "/payments", "charlie@ICICI", "alice@ICICI", 1, f"=tea {number}")
    page = open_page(cluster, "eve", "/account")
    assert_finished(page)
    page.get_by_role("link", name="charlie@ICICI").click()
    assert page.locator("main form").count() == 0
    page.get_by_role("link", name="History and statements").click()
    expect(page.locator("td.memo")).to_have_text([f"=tea {number}" for number in range(20, 0, -1)])
    assert page.locator("main form[method=post]").count() == 0
    page.get_by_role("link", name="Older").click()
    expect(page.locator("td.memo").first).to_have_text("=tea 0")

    page.get_by_role("link", name="Statement").click()
    page.get_by_label("First day").fill("2999-01-01")
    button(page, "Show").click()
    expect(page.locator(".notice")).to_be_visible()
    page.get_by_label("First day").fill("2020-01-01")
    button(page, "Show").click()
    expect(page.get_by_label("Statement of charlie@ICICI").get_by_role("row").last).to_contain_text("₹7,479.00")
    assert_finished(page)
    with page.expect_download() as download:
        button(page, "Download CSV").click()
    assert download.value.path().read_bytes().startswith(b"\xef\xbb\xbfaccount,")  # Excel needs the mark
    rows = list(csv.DictReader(download.value.path().read_text().splitlines()))
    assert [row["memo"] for row in rows if row["amount"] == "-1.00"] == [f"'=tea {n}" for n in range(21)]
    section = page.locator("section", has=page.get_by_role("heading", name="charlie@ICICI"))
    section.get_by_label("Version").select_option("08")
    with page.expect_download() as download:
        button(section, "Download camt.053").click()
    document = Camt053Parser.from_file(download.value.path())
    assert (download.value.suggested_filename[-4:], document.version) == (".xml", "camt.053.001.08")
    assert [each["ClosingBalance"] for each in document.get_statement_info()] == ["7479.00"]


def test_a_customer_cannot_read_another(cluster, open_page):
    page = open_page(cluster, "bob", "/account?user=alice")
    expect(page.get_by_role("heading", name="Not allowed")).to_be_visible()
    assert_finished(page)
    assert page.request.get("/account/statement?user=alice&output=csv").status == 403


def test_a_customer_sees_the_deliveries_of_their_own_webhooks(cluster, open_page, api, other_site):
    api("shop", "/webhook_endpoints", url=other_site)
    paid = send(api, "/payments", "alice@ICICI", "shop@HDFC", 5)
    page = open_page(cluster, "shop", "/account/webhooks")
    expect(page.get_by_role("row").filter(has_text="payment.committed")).to_contain_text("delivered 200")
    assert_finished(page)
    page.get_by_role("link", name="payment.committed").click()
    expect(page).to_have_url(f"/payments/{paid}")
    expect(page.get_by_label("Webhook deliveries")).to_contain_text("delivered 200")
    expect(open_page(cluster, "alice", "/account/webhooks").get_by_text("No deliveries")).to_be_visible()


def test_a_user_ends_a_thiefs_session_changes_the_password_and_reviews_endpoints(
    cluster, open_page, api, other_site
):
    user, config = "frank", load_config(cluster.folder / "cluster.yaml")
    fields = {
        "role": "ROLE_CUSTOMER",
        "password_hash": hash_password("frank123"),
        "actor": "dave",
        "reason": "new",
    }
    send_change(config, AddUserRequest(name=user, **fields))
    for path in ("own", "thief"):
        api(user, "/webhook_endpoints", url=f"{other_site}/{path}")
    other_browser, page = open_page(cluster, user), open_page(cluster, user, "/security")
    sessions = page.get_by_role("list", name="Sessions").get_by_role("listitem")
    button(sessions.filter(has_text="shell"), "End").click()
    expect(sessions).to_have_count(2)
    with pytest.raises(AssertionError, match="session has ended"):
        api(user, "/payments")

    new = "plum orbit lantern"
    for entries, answer in (
        (("wrong", new, new), "not your current password"),
        ((f"{user}123", new, "typing error"), "entries differ"),
        ((f"{user}123", new, new), "Your password is changed"),
    ):
        for field, text in zip(page.locator("[action$=password] [type=password]").all(), entries, strict=True):
            field.fill(text)
        button(page, "Change password").click()
        expect(page.get_by_text(answer)).to_be_visible()
    expect(other_browser).to_have_url(re.compile("/login"))
    assert_finished(page)

    page.get_by_role("link", name="webhook endpoints").click()
    endpoints = page.get_by_role("list", name="Endpoints").get_by_role("listitem")
    wait_until(lambda: page.reload() and endpoints.filter(has_text="suspended").count() == 2, "the suspension")
    assert_finished(page)
    page.on("dialog", lambda dialog: dialog.accept())
    button(endpoints.filter(has_text="/thief"), "Delete").click()
    expect(endpoints).to_have_count(1)
    button(page, "Confirm").click()
    expect(endpoints).to_contain_text("/own enabled")


# -- settlement -----------------------------------------------------------------


def test_an_operator_closes_one_window_and_settles_it_while_an_auditor_watches(cluster, open_page, api):
    page, auditor = open_page(cluster, "dave", "/settlement"), open_page(cluster, "eve", "/settlement")
    send(api, "/payments", "alice@SBI", "bob@HDFC", 400)
    position = auditor.get_by_label("Positions").get_by_role("row").filter(has_text=re.compile(r"^\s*SBI"))
    expect(position).to_contain_text("₹400.00 to HDFC")
    expect(auditor.get_by_role("meter")).to_have_attribute("value", re.compile("39500|40000"))
    assert auditor.locator("main button").count() == 0
    assert_finished(page)

    with page.expect_request("**/close") as sent:
        button(page, "Close window 1").dblclick()
    expect(page.get_by_text("SBI pays HDFC")).to_be_visible()
    assert page.request.fetch(sent.value).ok
    assert page.get_by_role("link", name="transfer").get_attribute("href") == "/payments?window=1"
    assert_finished(page)
    page.get_by_label("Reference").fill("a\u202eb")
    button(page, "Settle window 1").click()
    expect(page.locator("#toast")).to_contain_text("reference", ignore_case=True)
    page.get_by_label("Reference").fill(HOSTILE)
    button(page, "Settle window 1").click()
    expect(page.get_by_text("SBI paid HDFC")).to_be_visible()
    expect(page.locator("dd", has_text="by dave")).to_have_count(2)
    expect(auditor.get_by_label("Windows").locator(".badge")).to_have_text(["open", "settled"])
    expect(auditor.get_by_role("cell", name=HOSTILE)).to_be_visible()
    expect(position).to_contain_text("nothing")


# -- outages --------------------------------------------------------------------


def test_a_crash_of_the_gateway_leaves_the_outcome_unknown_until_the_form_is_sent_again(cluster, open_page, api):
    page = open_page(cluster, "alice")
    fill_payment(page, "7", "crash")
    point = "gateway.decision.before-dispatch"
    with cluster.begin("chaos", "crash", "gateway", "--at", point, stdout=PIPE, stderr=STDOUT) as crash:
        assert "will crash" in crash.stdout.readline()
        button(page, "Pay").click()
        crash.communicate()
    expect(page.locator(".answer")).to_contain_text("The outcome is unknown")
    expect(page.get_by_role("cell", name="crash")).to_be_visible()
    button(page, "Pay").click()
    expect(page.locator(".receipt")).to_contain_text("Paid ₹7.00")
    assert outcomes(api, "crash") == ["committed"]


def test_the_console_stops_cleanly_while_a_page_is_open(cluster, open_page):
    page = open_page(cluster, "eve", "/settlement")
    expect(page.get_by_role("group", name="Positions")).to_be_visible()
    cluster.run("restart", "console")
    assert "Traceback" not in (cluster.folder / "logs/console.stderr").read_text()


def test_a_page_is_live_though_one_of_its_scripts_arrives_late(cluster, open_page, api):
    page = open_page(cluster, "bob")

    def wait_for_htmx(route):
        page.wait_for_function("() => window.htmx", polling=10)
        page.evaluate("() => new Promise((resolve) => setTimeout(resolve))")  # after any timer that htmx has set
        route.continue_()

    page.route("**/hx-sse.min.js", wait_for_htmx)
    page.reload()
    send(api, "/payments", "alice@HDFC", "bob@HDFC", 1, "late script")
    expect(page.get_by_role("cell", name="late script")).to_be_visible()


# -- Accounts -------------------------------------------------------------------


def test_an_operator_finds_an_account_and_a_deposit_sent_again_is_made_once(cluster, open_page, api):
    page = open_page(cluster, "dave", "/accounts?q=Charlie&bank=sbi")
    expect(page.get_by_role("rowheader")).to_have_text(["charlie@SBI"])
    assert_finished(page)
    page.get_by_role("link", name="charlie@SBI").click()
    page.get_by_label("Amount").fill("1.234")
    button(page, "Deposit…").click()
    expect(page.locator(".notice.red")).to_be_visible()
    page.get_by_label("Amount").fill("12.5")
    button(page, "Deposit…").click()
    expect(page.get_by_role("heading", name="Deposit ₹12.50 into charlie@SBI")).to_be_visible()
    assert_finished(page)
    with page.expect_request(is_submission) as sent:
        confirm(page, HOSTILE)
    expect(page.locator("#receipt")).to_have_text("Deposited ₹12.50 into charlie@SBI")
    form = dict(parse_qsl(sent.value.post_data))
    # Playwright reuses the connection of an earlier test, which the console may be closing as idle just now.
    assert "Deposited" in page.request.post(sent.value.url, form=form, max_retries=1).text()
    assert "already sent" in page.request.post(sent.value.url, form=form | {"amount": "99"}).text()
    deposits = [each for each in api("charlie", "/payments")["data"] if each["kind"] == "deposit"]
    assert [(each["amount_minor"], each["memo"]) for each in deposits] == [("1250", HOSTILE)]


def test_an_operator_freezes_and_unfreezes_and_a_decline_is_explained(cluster, open_page):
    page = open_page(cluster, "dave", "/accounts/charlie@SBI?verb=withdraw&amount=9999999")
    confirm(page, "cash")
    expect(page.locator(".answer")).to_contain_text("Declined: the available balance is less than that.")
    page.goto("/accounts/charlie@SBI?verb=close")
    confirm(page, "moved abroad")
    expect(page.locator(".answer")).to_contain_text("Declined: the account is not empty")
    page.get_by_role("link", name="Back").click()
    for label, is_frozen in (("Freeze…", True), ("Unfreeze…", False)):
        button(page, label).click()
        confirm(page, "case 12")
        page.get_by_role("link", name="Done").click()
        assert ("/accounts/charlie@SBI" in page.request.get("/accounts?status=frozen").text()) == is_frozen


def test_a_deposit_with_an_unknown_outcome_says_so_and_is_safe_to_send_again(cluster, open_page, api):
    page = open_page(cluster, "dave", "/accounts/bob@HDFC?verb=deposit&amount=1")
    point = "gateway.decision.before-dispatch"
    with cluster.begin("chaos", "crash", "gateway", "--at", point, stdout=PIPE, stderr=STDOUT) as crash:
        assert "will crash" in crash.stdout.readline()
        confirm(page, "slip 17")
        crash.communicate()
    expect(page.locator(".answer")).to_contain_text("The outcome is unknown")
    wait_until(lambda: page.request.get("/accounts/bob@HDFC").ok, "the console has reconnected")
    button(page, "Confirm").click()
    expect(page.locator("#receipt")).to_contain_text("Deposited")
    assert outcomes(api, "slip 17", "bob") == ["committed"]


# -- Last, because it leaves the API and the gateway paused ---------------------


def test_a_page_says_when_it_has_lost_the_console_the_api_or_the_gateway(cluster, open_page, api):
    nodes, page = cluster.nodes(), open_page(cluster, "bob")
    page.route("**/account/live*", lambda route: route.abort())
    page.reload()
    expect(page.locator("#connection")).to_contain_text("The connection to the console is lost")
    page.unroute_all()
    expect(page.locator("#connection")).to_be_empty()
    os.kill(nodes["console"].pid, signal.SIGKILL)
    expect(page.locator("#connection")).to_contain_text("The connection to the console is lost")
    send(api, "/payments", "alice@HDFC", "bob@HDFC", 1, "meanwhile")
    expect(page.get_by_role("cell", name="meanwhile")).to_be_visible()
    expect(page.locator("#connection")).to_be_empty()

    cluster.run("chaos", "pause", "api", "--hold")
    deliveries = open_page(cluster, "bob", "/account/webhooks")
    cluster.run("chaos", "pause", "gateway", "--hold")
    expect(deliveries.get_by_text("The HTTP API is unavailable")).to_be_visible()
    expect(page.locator("#connection")).to_contain_text("This page may be out of date: the gateway")
