"""The console's scripts, layout and accessibility, and real outages. test_pages.py tests its routes."""

import csv
import json
import os
import re
import signal
import ssl
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit
from uuid import uuid4

import httpx
import pytest
import segno
from playwright.sync_api import expect

from interbank import MandateTerms
from interbank.arguments import new_payment_id
from orchestrator.admin.client import connect_bank
from orchestrator.config.paths import ClusterFolder
from orchestrator.lab.chaos.failpoints import Crash, armed, get_failpoint
from orchestrator.lab.demo import is_prepared
from orchestrator.lab.harness.cluster import ClusterHandle
from tests.support.browser import assert_accessible, assert_finished, button, look_at
from tests.support.lost_connection import Form, press_despite
from tests.support.recalls import accept_recall
from tests.support.running_cluster import DEADLINE_S, RunningCluster
from tests.support.server_thread import in_thread
from tests.support.silent_proxy import SilentProxy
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
        cluster.handle = ClusterHandle(ClusterFolder(cluster.folder))
        yield cluster


@pytest.fixture(scope="module")
def alice(cluster):
    with cluster.client("alice") as client:
        yield client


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


def send(api, payer, payee, rupees, memo=""):
    accounts = {"payer_account": payer, "payee_account": payee}
    body = accounts | {"amount_minor": f"{rupees}00", "currency": "INR", "memo": memo}
    return api(payer.partition("@")[0], "/payments", **body)["transaction_id"]


def outcomes(api, memo):
    return [each["outcome"] for each in api("alice", "/payments")["data"] if each["memo"] == memo]


def fill_payment(page, amount, memo):
    page.goto("/send?payee=bob@HDFC")
    page.locator("[name=bank][value=ICICI]").check()
    page.get_by_label("Amount").fill(amount)
    page.get_by_text("Add a memo").click()
    page.get_by_label("Memo").fill(memo)


# -- sessions -------------------------------------------------------------------


@pytest.mark.ci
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


# -- the customer's screen ------------------------------------------------------


@pytest.mark.ci
def test_a_double_click_pays_once_and_a_hostile_memo_stays_text(cluster, open_page, api):
    page, payee = open_page(cluster, "alice"), open_page(cluster, "bob")
    fill_payment(page, "12.50", HOSTILE)
    button(page, "Pay").dblclick()
    expect(page.get_by_role("heading", name="You paid ₹12.50")).to_be_visible()
    expect(payee.get_by_role("row").filter(has_text=HOSTILE)).to_contain_text("+₹12.50")
    assert outcomes(api, HOSTILE) == ["committed"]
    assert_finished(payee)
    payee.get_by_role("link", name="Statement").click()
    expect(payee.get_by_role("cell", name=HOSTILE)).to_be_visible()
    assert page.locator("blockquote *").count() == payee.locator("main img, main b").count() == 0


@pytest.mark.ci
def test_a_mistake_and_a_decline_keep_what_was_typed(cluster, open_page, api):
    page = open_page(cluster, "alice")
    fill_payment(page, "ten", "typo")
    button(page, "Pay").click()
    expect(page.locator("label:has([name=amount]) + [role=alert]")).to_contain_text("is not an amount")
    expect(page.get_by_label("Amount")).to_have_value("ten")
    expect(page.get_by_label("Amount")).to_have_accessible_description(re.compile("is not an amount"))
    page.get_by_label("Amount").fill("999999")
    button(page, "Pay").click()
    expect(page.get_by_role("alert")).to_contain_text("not enough money")
    assert_accessible(page)
    page.get_by_label("Amount").fill("10.01")
    button(page, "Pay").click()
    expect(page.get_by_role("heading", name="You paid")).to_be_focused()
    page.reload()
    expect(page.locator("h1")).to_have_text("You paid ₹10.01")
    assert outcomes(api, "typo") == ["committed", "declined"]


def test_a_lost_answer_a_reload_and_the_back_button_pay_once_but_a_second_purchase_works(cluster, open_page, api):
    page = open_page(cluster, "alice")
    fill_payment(page, "3.07", "lost")
    page.route(page.url, lambda route: (route.fetch(), route.abort()), times=1)
    for repeat in (button(page, "Pay").click, page.reload, lambda: (page.go_back(), page.go_forward())):
        repeat()
        expect(page.locator("h1")).to_have_text("You paid ₹3.07")
    fill_payment(page, "3.07", "lost")
    button(page, "Pay").click()
    expect(page.locator(".duplicate")).to_be_visible()
    assert_finished(page)
    assert outcomes(api, "lost") == ["committed"]
    button(page, "Pay again").click()
    expect(page.locator("h1")).to_have_text("You paid ₹3.07")
    assert outcomes(api, "lost") == ["committed"] * 2


@pytest.mark.ci
def test_the_first_screen_of_a_phone_shows_the_name_the_balance_the_code_and_a_payment(cluster, open_page, api):
    send(api, "alice@HDFC", "shop@HDFC", 1)
    for user in ("alice", "shop"):
        page = open_page(cluster, user, viewport={"width": 390, "height": 700}, locale="de")
        for part in ("h1", ".funds strong", ".own-code svg", ".history tr"):
            expect(page.locator(part).first).to_be_in_viewport(ratio=1)


def test_a_phone_shows_all_of_a_customers_pages_without_scrolling_sideways(cluster, open_page, api):
    paid = send(api, "alice@HDFC", "bob@HDFC", 1, "W" * 140)
    cluster.shell("bob", "pay alice@HDFC 999999999999 from HDFC memo yacht", expect=3)
    page = open_page(cluster, "bob", viewport={"width": 390, "height": 844})
    expect(page.get_by_role("row").filter(has_text="yacht")).to_contain_text("not enough money")
    cut_off = "all => all.filter(it => it.scrollWidth > it.clientWidth + 1).map(it => it.className)"
    for path in ("/account", "/account/statement", "/account/webhooks", "/security", f"/payments/{paid}"):
        page.goto(path)
        assert not page.locator("html, .card, .scroll, td, button").evaluate_all(cut_off), path
    expect(button(page, "Refund")).to_be_in_viewport()


@pytest.mark.ci
def test_a_merchant_copies_a_new_link_sees_it_listed_and_cancels_it(cluster, open_page):
    page = open_page(cluster, "shop", "/account/requests", permissions=["clipboard-read", "clipboard-write"])
    page.get_by_label("Amount in INR").fill("250")
    button(page, "Create link").click()
    button(page, "Copy link").click()
    expect(button(page, "Copied")).to_be_visible()
    link = page.evaluate("navigator.clipboard.readText()")
    modules = page.get_by_role("img", name="QR code of the link").locator("path").last.get_attribute("d")
    assert f'd="{modules}"' in segno.make_qr(link).svg_inline(omitsize=True, light="#fff", border=3)
    assert_finished(page)
    page.on("dialog", lambda dialog: dialog.accept())
    button(page, "Cancel").click()
    expect(page.get_by_role("list", name="Payment requests")).to_contain_text("cancelled")


def test_the_other_screens_are_accessible_and_fit_a_phone(cluster, open_page, alice, api):
    api("shop", "/webhook_endpoints", url="http://127.0.0.1:9/")
    with cluster.client("shop") as shop:
        shop.create_api_key("web shop", "read", password="shop123")
        terms = MandateTerms(per_charge_minor=500, per_period_minor=800, period="anchored_month")
        links = [shop.create_payment_request("shop@HDFC", "1", "INR", mandate=terms).url for _ in range(2)]
    paid = alice.approve(links[0], "alice@HDFC", grants_mandate=True, password="alice123").transaction_id
    recalled = alice.pay("alice@ICICI", "shop@HDFC", "1.07", "INR").transaction_id
    recall_id = accept_recall(cluster, recalled, "1", "The customer has mistyped the account")
    for user, paths in {
        "": links[1],
        "shop": "/account /account/statement /account/mandates /account/webhooks"
        f" /account/api-keys /payments/{paid}",
        "eve": f"/payments /payments/{paid} /accounts /drawers /drawers/rescued /users /audit-log /chaos"
        " /reconciliation /reconciliation/members /payouts /payouts/evidence /payouts/new",
        "dave": f"/reversals/{paid} /accounts/bob@HDFC?verb=freeze"
        f" /recalls /recalls/{recall_id} /payments/{recalled}"
        " /users/_new /users/_import/file /users/_leave/list /users/shop /users/shop?verb=invite",
    }.items():
        page = open_page(cluster, user, "/login")
        for path in paths.split():
            assert page.goto(path).status == (403 if path == "/chaos" else 200)
            expect(page.get_by_text("Loading…")).to_have_count(0)
            assert_finished(page)
        page.close()
    cluster.run("recall", "reject", recall_id, "--reason", "so that nothing needs attention")


# -- settlement -----------------------------------------------------------------


@pytest.mark.ci
def test_an_operator_closes_one_window_and_settles_it_while_an_auditor_watches(cluster, open_page, api):
    page, auditor = open_page(cluster, "dave", "/settlement"), open_page(cluster, "eve", "/settlement")
    send(api, "alice@SBI", "bob@HDFC", 400)
    position = auditor.get_by_label("Positions").get_by_role("row").filter(has_text=re.compile(r"^\s*SBI"))
    expect(position).to_contain_text("₹400.00 to HDFC")
    expect(auditor.get_by_role("meter")).to_have_attribute("value", re.compile("39500|40000"))
    assert auditor.locator("main button").count() == 0
    assert_finished(page)

    page.once("dialog", lambda question: question.dismiss())
    button(page, "Close window 1").click()
    assert cluster.report("settlement", "show", "1")["state"] == "open"
    page.on("dialog", lambda question: question.accept())
    with page.expect_request("**/close") as sent:
        button(page, "Close window 1").dblclick()
    expect(page.get_by_text("SBI pays HDFC")).to_be_visible()
    assert page.request.fetch(sent.value).ok
    assert page.get_by_role("link", name="transfer").get_attribute("href") == "/payments?window=1"
    assert_finished(page)
    page.get_by_label("Reference of their transfers").fill("a\u202eb")
    button(page, "Settle window 1").click()
    expect(page.locator("form .mistake")).to_contain_text("reference", ignore_case=True)
    page.get_by_label("Reference of their transfers").fill(HOSTILE)
    button(page, "Settle window 1").click()
    expect(page.get_by_text("SBI paid HDFC")).to_be_visible()
    expect(page.locator("dd", has_text="by dave")).to_have_count(2)
    expect(auditor.get_by_label("Windows").locator(".badge")).to_have_text(["open", "settled"])
    expect(auditor.get_by_role("cell", name=HOSTILE)).to_be_visible()
    expect(position).to_contain_text("nothing")


def test_a_creditor_and_an_operator_confirm_the_debts_of_a_window_one_by_one(cluster, open_page, api):
    def read_window():
        return cluster.report("settlement", "show", number)

    for payer, payee, rupees in ("SBI", "HDFC", 30), ("ICICI", "HDFC", 20), ("ICICI", "SBI", 10):
        send(api, f"alice@{payer}", f"alice@{payee}", rupees)
    number = str(cluster.report("settlement", "show")["number"])
    cluster.run("settlement", "close", number)
    page = open_page(cluster, "dave", "/overview")
    expect(page.locator("#positions tr", has_text="SBI").locator("td")).to_have_text(
        ["-₹20.00", "₹30.00", "₹20.00", "₹1,000.00"]
    )
    look_at(page, "overview-positions")
    page.goto("/settlement")
    expect(page.locator("#debts tbody tr")).to_have_count(3)
    expect(page.locator("#cap-SBI")).to_contain_text("₹30.00")
    look_at(page, "open-debts")

    confirm = "bank", "confirm", number, "ICICI", "--bank", "HDFC", "--reference", HOSTILE, "-o", "json"
    assert [json.loads(cluster.run(*confirm).stdout)["replayed"] for _ in range(2)] == [False, True]
    page.clock.install()
    page.goto(f"/settlement/{number}")
    expect(page.locator(".confirmation")).to_contain_text(f"by HDFC, reference {HOSTILE}")
    look_at(page, "window-debts")
    page.get_by_label("Debt that was paid").select_option("SBI/HDFC")
    page.get_by_label("Reference of its transfer").fill("second")
    form = Form(button(page, "Confirm this debt"), "SBI paid HDFC", 30)
    press_despite(form, "answer lost", lambda: len(read_window()["settlements"]) == 2)
    cluster.run("settlement", "confirm", number, "ICICI", "SBI", "--reference", "third")
    window = read_window()
    assert window["state"] == "settled"
    assert [paid["reference"] for paid in window["settlements"]] == [HOSTILE, "second", "third"]

    rows = csv.DictReader(
        page.request.get("/payments/export?kind=settlement").text().lstrip("\ufeff").splitlines()
    )
    assert next((row["payer"], row["payee"]) for row in rows) == ("'@ICICI", "'@SBI")


# -- outages --------------------------------------------------------------------


def steps(page):
    return page.get_by_role("list", name="The steps of the diagram").get_by_role("listitem")


def test_every_kind_of_live_page_replaces_a_silent_connection_and_shows_what_it_missed(cluster, open_page, alice):
    with cluster.client("shop") as shop, in_thread(SilentProxy(cluster.console_url)) as proxy:
        link = shop.create_payment_request("shop@HDFC", "7.31", "INR").url
        rival = open_page(cluster, "bob", proxy.url + urlsplit(link).path)
        auditor = open_page(cluster, "eve", f"{proxy.url}/payments")
        home = open_page(cluster, "shop", f"{proxy.url}/account")
        expect(sales := home.get_by_role("link", name="Takings today").locator("strong")).to_contain_text("₹")
        sales_before = sales.inner_text()
        stall = open_page(cluster, "shop", f"{proxy.url}/account/receive/payments")
        alice.pay("alice@HDFC", "shop@HDFC", "1", "INR", memo="before the silence")
        expect(stall.locator(".live")).to_contain_text("before the silence")
        expect(sales).not_to_have_text(sales_before)
        sales_before = sales.inner_text()
        # The browser would try each of these idle connections before it opens a new one.
        stall.evaluate("Promise.all([...'12345'].map((n) => fetch(`/livez?${n}`).then((got) => got.text())))")

        with proxy.silence():
            alice.approve(link, "alice@HDFC")
            for page in (stall, home, auditor):
                expect(page.locator("#connection")).not_to_be_empty()
        for page in (stall, home, auditor):
            expect(page.locator(".live")).to_contain_text("₹7.31")
            expect(page.locator("#connection")).to_be_empty()
        expect(sales).not_to_have_text(sales_before)
        expect(rival.locator("h1")).to_have_text("You have not paid", timeout=90_000)  # after its long poll


@pytest.mark.ci
def test_a_page_outlasts_the_error_pages_of_a_reverse_proxy(cluster, open_page, api):
    page = open_page(cluster, "bob", "/security")
    page.route(re.compile("/(live|actions)$"), lambda route: route.fulfill(status=502, body="Bad Gateway"))
    page.goto(f"/payments/{send(api, 'alice@HDFC', 'bob@HDFC', 1)}")
    expect(page.locator("#connection")).not_to_be_empty()
    expect(page.locator("main")).not_to_contain_text("Bad Gateway")
    page.unroute_all()
    expect(button(page, "Refund")).to_be_visible()
    expect(page.locator("#connection")).to_be_empty()


@pytest.mark.ci
def test_a_crash_between_the_decision_and_the_posting_is_drawn_on_its_bank(cluster, open_page, alice):
    with armed(cluster.handle, Crash("HDFC", get_failpoint("bank.decision.received")), DEADLINE_S):
        paid = alice.pay("alice@ICICI", "bob@HDFC", "5.00", "INR")
        page = open_page(cluster, "bob", f"/payments/{paid.transaction_id}")
        expect(steps(page)).to_contain_text(
            ["HDFC: prepared", "decision: commit", "HDFC: crashed", "HDFC: restarted", "HDFC: posted"]
        )
    crash, lifeline = (
        page.locator(f"svg.full {each}").bounding_box() for each in (".outage", "text:text-is('HDFC')")
    )
    assert crash["x"] + crash["width"] / 2 == pytest.approx(lifeline["x"] + lifeline["width"] / 2, abs=2)


def test_no_payment_is_shown_while_the_gateway_is_down_and_its_crash_is_drawn_afterwards(
    cluster, open_page, alice
):
    page, payment_id = open_page(cluster, "dave", "/payments"), new_payment_id()
    starts = cluster.nodes()["gateway"].starts
    cluster.handle.control("pause", "SBI", hold=True)
    with ThreadPoolExecutor() as threads, connect_bank(cluster.handle.config, "ICICI") as bank:
        paying = threads.submit(
            alice.pay,
            "alice@ICICI",
            "charlie@SBI",
            "6",
            "INR",
            idempotency_key=payment_id,
            timeout=DEADLINE_S,
        )
        assert cluster.handle.poll(lambda: is_prepared(bank, payment_id))
        cluster.handle.control("kill", "gateway")
        assert cluster.handle.poll(lambda: cluster.nodes()["gateway"].starts > starts)
        cluster.handle.control("pause", "gateway", hold=True)  # before it listens
        cluster.handle.control("resume", "SBI")
        page.reload()
        expect(page.get_by_text("The payments cannot be listed")).to_be_visible()
        page.goto(f"/payments/{payment_id}")
        expect(page.get_by_role("link", name="Try again")).to_be_visible()
        cluster.handle.control("resume", "gateway")
        paying.result()
    wait_until(lambda: page.reload().ok, "the console has reconnected")
    expect(steps(page)).to_contain_text(["gateway: crashed", "gateway: paused", "decision: commit"])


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

    page.route("**/hx-sse.min.js*", wait_for_htmx)
    page.reload()
    send(api, "alice@HDFC", "bob@HDFC", 1, "late script")
    expect(page.get_by_role("cell", name="late script")).to_be_visible()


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
    send(api, "alice@HDFC", "bob@HDFC", 1, "meanwhile")
    expect(page.get_by_role("cell", name="meanwhile")).to_be_visible()
    expect(page.locator("#connection")).to_be_empty()

    cluster.run("chaos", "pause", "api", "--hold")
    deliveries = open_page(cluster, "bob", "/account/webhooks")
    cluster.run("chaos", "pause", "gateway", "--hold")
    expect(deliveries.get_by_text("The HTTP API is unavailable")).to_be_visible()
    expect(page.locator("#connection")).to_contain_text("This page may be out of date: the gateway")
