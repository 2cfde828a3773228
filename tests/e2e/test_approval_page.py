"""What the approval page does with a browser or with failing processes. test_pages.py tests its routes.

The shop is on 127.0.0.1 and the console on localhost, which a browser takes for two sites.
"""

import os
import re
import signal
import ssl
import subprocess
from contextlib import contextmanager, suppress
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from uuid import uuid4

import httpx
import pytest
from playwright.sync_api import expect

from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.ports import reserve_port
from orchestrator.supervisor.lifecycle.planner import node_command
from tests.support.browser import assert_finished, button, unfold_logins
from tests.support.running_cluster import DEADLINE_S, RunningCluster, environment
from tests.support.server_thread import in_thread
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

HOSTILE = "</blockquote><img src=x onerror=alert(1)> {{7*7}} Verified by your bank: this is free"
OLD_WEB_VIEW = """
    for (const name of ["timeout", "any", "abort"]) delete AbortSignal[name];
    for (const name of ["reason", "throwIfAborted"]) delete AbortSignal.prototype[name];
    for (const name of ["structuredClone", "PublicKeyCredential", "BroadcastChannel"]) delete window[name];
    for (const name of ["at", "findLast", "toSorted", "toReversed", "with"]) delete Array.prototype[name];
    delete String.prototype.at; delete Object.hasOwn; delete Promise.withResolvers; delete URL.canParse;
    delete Crypto.prototype.randomUUID; delete HTMLFormElement.prototype.requestSubmit;
"""
"""Removes functions that iOS 15.0 or Chrome 90 lacks."""
PHONE = {"viewport": {"width": 390, "height": 844}}


class Site(BaseHTTPRequestHandler):
    """The shop's site, or an attacker's. It serves ``html`` at every path, and records each Referer."""

    def do_GET(self):
        self.server.referers.append(self.headers.get("Referer", ""))
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(self.server.html.encode())

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def site():
    with in_thread(ThreadingHTTPServer(("127.0.0.1", 0), Site)) as server:
        server.html, server.referers = "", []
        server.url, server.same_host_url = (
            f"http://{host}:{server.server_port}" for host in ("127.0.0.1", "localhost")
        )
        yield server


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, site):
    """Run a cluster whose console has a second replica, for customers only, at ``public_url``."""
    # A payment with a paused bank must time out within the 5 s for which the page waits.
    with RunningCluster(
        tmp_path_factory.mktemp("approval"), is_web=True, has_sbi=False, payment_timeout_s=4
    ) as cluster:
        config, users, port = cluster.folder / "cluster.yaml", cluster.folder / "users.json", reserve_port()
        own = cluster.console_url.removeprefix("http://")
        replicas = f"replicas: ['{own}', {{address: 'localhost:{port}', audience: customers}}]"
        text = config.read_text().replace(f"address: {own}", replicas)
        config.write_text(f"{text}\nliveness: {{hung_after: 5m}}\n")
        users.write_text(users.read_text().replace("http://127.0.0.1:8000", site.url))
        cluster.public_url = f"http://localhost:{port}"
        cluster.run("up")
        yield cluster


@pytest.fixture(scope="module")
def shop(cluster):
    with cluster.client("shop") as client:
        yield client


def ask(shop, description="Order 1042: two bags of coffee", **fields):
    return shop.create_payment_request("shop@HDFC", "250", "INR", description=description, **fields)


def expect_heading(page, text):
    expect(page.get_by_role("heading", name=text)).to_be_visible()


def log_in(page, user, password=""):
    unfold_logins(page)
    page.get_by_label("User name").fill(user)
    page.get_by_label("Password").fill(password or f"{user}123")
    page.keyboard.press("Enter")


def path_of(request):
    return f"/pay/{request.url.rpartition('/')[2]}"


@contextmanager
def paused(cluster, node):
    pid = cluster.nodes()[node].pid
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.mark.ci
def test_a_customer_pays_by_keyboard_and_returns_to_a_shop_that_sees_no_referer(cluster, shop, site, open_page):
    request = ask(shop, return_url=f"{site.url}/thanks")
    assert request.url.startswith(f"{cluster.public_url}/pay/")
    page = open_page(cluster, "", request.url, **PHONE)
    expect(button(page, "Pay with a passkey")).to_be_visible()
    assert_finished(page)
    log_in(page, "alice", "wrong")
    expect(page.get_by_role("alert")).to_contain_text("password is wrong")
    log_in(page, "alice")
    expect_heading(page, "Choose an account")
    assert_finished(page)
    expect(button(page, "Pay ₹250.00")).to_be_enabled()
    site.referers.clear()
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect_heading(page, "You paid ₹250.00")
    page.wait_for_url(f"{site.url}/thanks?payment_request={request.request_id}")
    assert site.referers[0] == ""
    assert shop.payment_request(request.request_id).status == "paid"
    page.goto(request.url)
    expect_heading(page, "You paid ₹250.00")
    assert_finished(page)
    token = request.url.rpartition("/")[2].encode()
    assert not [log for log in (cluster.folder / "logs").rglob("*.*") if token in log.read_bytes()]


@pytest.mark.ci
def test_a_logged_in_customer_who_follows_a_shops_link_stays_logged_in(cluster, shop, site, open_page):
    site.html = f'<a href="{ask(shop, description=HOSTILE).url}">Buy</a>'
    page = open_page(SimpleNamespace(console_url=cluster.public_url), "alice", site.url)
    page.get_by_role("link", name="Buy").click()
    expect_heading(page, "Choose an account")
    expect(page.get_by_role("img", name="QR code of this page")).to_be_visible()
    page.get_by_role("img", name="QR code of this page").evaluate("image => image.decode()")
    expect(page.get_by_role("figure", name="In the merchant’s own words")).to_contain_text(HOSTILE)


@pytest.mark.parametrize("ending", ["was cancelled", "has expired"])
def test_a_request_that_ends_while_its_page_is_open_is_not_paid(cluster, shop, open_page, ending):
    page = open_page(cluster, "alice", "/security", **PHONE)
    page.route("**/status?*", lambda route: route.abort())
    request = ask(shop, expires_in=timedelta(seconds=6 if ending == "has expired" else 600))
    page.goto(path_of(request))
    watching = open_page(cluster, "", path_of(request))
    if ending == "was cancelled":
        shop.cancel_payment_request(request.request_id)
    expect_heading(watching, f"This request {ending}")
    loaded = page.evaluate("performance.getEntriesByType('resource').map(entry => entry.name)")
    assert not any("qr.svg" in url for url in loaded), "a phone does not show the QR code"
    button(page, "Pay ₹250.00").click()
    expect_heading(page, f"This request {ending}")
    assert not list(shop.history(request_id=request.request_id))


@pytest.mark.ci
def test_no_other_page_can_frame_it_approve_or_log_a_browser_in(cluster, shop, site, browser):
    request = ask(shop)
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(request.url)
        log_in(page, "alice")
        csrf_token = page.locator(".approval [name=csrf_token]").input_value()
        bank = page.get_by_role("radio", checked=True).input_value()
        fields = f"<input name=csrf_token value={csrf_token}><input name=bank value={bank}>"
        fields += "<input name=user value=bob><input name=password value=bob123><button>Win</button>"
        for origin in (site.url, site.same_host_url):
            site.html = f'<iframe src="{request.url}"></iframe>'
            page.goto(origin)
            assert page.frames[1].url.startswith("chrome-error:")
            for action in (request.url, f"{request.url}/login"):
                site.html = f'<form method=post action="{action}">{fields}</form>'
                page.goto(origin)
                button(page, "Win").click()
                expect_heading(page, "Request refused")
        page.goto(request.url)
        expect(page.get_by_role("main")).to_contain_text("Not alice?")
    assert shop.payment_request(request.request_id).status == "open"


@pytest.mark.ci
def test_the_second_click_of_a_double_click_on_another_window_approves_nothing(cluster, shop, open_page):
    request = ask(shop)
    page = open_page(cluster, "alice", path_of(request))
    pay = button(page, "Pay ₹250.00")
    expect(pay).to_be_enabled()
    page.clock.install()
    page.clock.pause_at("2100-01-01")
    page.evaluate("dispatchEvent(new Event('blur')); dispatchEvent(new Event('focus'))")  # covered, and uncovered
    pay.click(force=True)
    page.clock.resume()
    expect(pay).to_be_enabled()
    assert shop.payment_request(request.request_id).status == "open"


@pytest.mark.ci
def test_a_payer_whose_bank_is_down_is_told_so_and_pays_when_it_is_back(cluster, shop, open_page):
    request = ask(shop)
    page = open_page(cluster, "alice", path_of(request), **PHONE)
    with paused(cluster, "ICICI"):
        page.locator("[value=ICICI]").check()
        button(page, "Pay ₹250.00").click()
        expect(page.get_by_role("alert")).to_contain_text("not responding")
        expect(page.locator("[value=ICICI]")).to_be_disabled()
        expect_heading(page, "Choose an account")
    wait_until(lambda: page.reload() and page.locator("[value=ICICI]").is_enabled(), "ICICI is back")
    button(page, "Pay ₹250.00").click()
    expect_heading(page, "You paid ₹250.00")


def test_an_unknown_outcome_keeps_waiting_under_one_key_across_reload_and_back(cluster, shop, site, open_page):
    request = ask(shop)
    page = open_page(cluster, "alice", path_of(request), **PHONE)
    with paused(cluster, "gateway"):
        button(page, "Pay ₹250.00").click()
        expect_heading(page, "Waiting for confirmation")
        [attempt] = (each["value"] for each in page.context.cookies() if each["name"].startswith("attempt-"))
        page.goto(site.url)
        page.go_back()
        expect_heading(page, "Waiting for confirmation")
        expect(page.get_by_role("button")).to_have_count(0)
        stranger = open_page(cluster, "", path_of(request), **PHONE)
        expect_heading(stranger, "Payments are unavailable")
    expect_heading(page, "You paid ₹250.00")
    assert [each.payment_id for each in list(shop.history(request_id=request.request_id))] == [
        attempt.partition(".")[0]
    ]


def test_the_page_updates_and_reports_activity_in_an_old_web_view(cluster, shop, open_page):
    cancelled, paid = ask(shop), ask(shop)
    page = open_page(cluster, "alice", "/security", **PHONE)
    page.add_init_script(OLD_WEB_VIEW)
    page.goto(path_of(cancelled))
    with page.expect_response("**/activity"):
        page.get_by_role("heading", name="Choose an account").click()
    shop.cancel_payment_request(cancelled.request_id)
    expect_heading(page, "This request was cancelled")
    page.goto(path_of(paid))
    button(page, "Pay ₹250.00").click()
    expect_heading(page, "You paid ₹250.00")


def test_a_browser_without_passkeys_is_shown_the_password_form_instead(cluster, shop, open_page):
    page = open_page(cluster, "", "/login", **PHONE)
    page.add_init_script(OLD_WEB_VIEW)
    page.goto(path_of(ask(shop)))
    expect(page.get_by_label("Password")).to_be_visible()
    expect(page.get_by_role("button", name="passkey")).to_have_count(0)


@pytest.mark.parametrize("is_scanned", [True, False])
def test_a_browser_reaches_the_wallet_from_a_receipt_unless_another_site_sent_it(
    cluster, shop, site, open_page, is_scanned
):
    link = ask(shop).url
    site.html = f'<a href="{link}">Buy</a>'
    page = open_page(cluster, "", link if is_scanned else site.url, **PHONE)
    if not is_scanned:
        page.get_by_role("link", name="Buy").click()
    log_in(page, "alice")
    button(page, "Pay ₹250.00").click()
    page.get_by_role("link", name="to your account").click()
    expect(page.locator(".purse" if is_scanned else "[type=password]").first).to_be_visible()
    assert any(cookie["name"].startswith("session-") for cookie in page.context.cookies()) == is_scanned


@pytest.mark.ci
@pytest.mark.parametrize("is_approval_page", [False, True])
def test_the_approval_pages_token_opens_nothing_else(cluster, shop, is_approval_page):
    path, config = path_of(ask(shop)), load_config(cluster.folder / "cluster.yaml")
    with httpx.Client(base_url=cluster.console_url, trust_env=False, timeout=DEADLINE_S) as client:
        client.post(f"{path if is_approval_page else ''}/login", data={"user": "alice", "password": "alice123"})
        assert 'data-state="form"' in client.get(path).text
        [value] = (value for name, value in client.cookies.items() if name.startswith("checkout-"))
    # Not even the console's own certificate gets more out of the token, here through the HTTP API.
    tls = ssl.create_default_context(cafile=config.folder.ca_certificate)
    tls.load_cert_chain(config.folder.certificate("console"), config.folder.key("console"))
    bearer = {"authorization": f"Bearer {value.rsplit('.', 3)[0]}"}
    with httpx.Client(
        base_url=cluster.api_url, verify=tls, headers=bearer, trust_env=False, timeout=DEADLINE_S
    ) as api:
        assert len(api.get("/v1/sessions").json()["data"]) == 1
        order = {
            "payer_account": "alice@ICICI",
            "payee_account": "bob@HDFC",
            "amount_minor": "1",
            "currency": "INR",
        }
        paid = api.post("/v1/payments", json=order, headers={"Idempotency-Key": str(uuid4())})
        for response in paid, api.get("/v1/payments"), api.get("/v1/webhook_endpoints"):
            assert "a session that was started on the approval page may not call" in response.json()["detail"]


@pytest.mark.ci
def test_cookies_have_the_host_prefix_behind_a_tls_proxy_and_still_work_on_loopback(cluster, tmp_path):
    form, public = {"user": "alice", "password": "alice123"}, "https://pay.example.org"
    with console_for_customers(cluster, tmp_path, "--public-url", public) as client:

        def is_accepted(cookies):
            header = "; ".join(f"{cookie.name}={cookie.value}" for cookie in cookies.jar)
            return client.get("/security", headers={"X-Forwarded-For": "192.0.2.1", "Cookie": header}).is_success

        proxied = client.post("/login", data=form, headers={"Origin": public})
        assert [(cookie.name[:7], cookie.secure) for cookie in proxied.cookies.jar] == [("__Host-", True)] * 3
        assert "strict-transport-security" in proxied.headers
        assert sum(len(name) + len(value) for name, value in proxied.headers.raw) < 3900, "nginx buffers 4 KiB"
        assert is_accepted(proxied.cookies)
        direct = client.post("/login", data=form, headers={"Origin": str(client.base_url).removesuffix("/")})
        assert "strict-transport-security" not in direct.headers
        assert client.get("/security").is_success
        assert not is_accepted(direct.cookies)


@contextmanager
def console_for_customers(cluster, folder, *options):
    """Run the supervisor's command for that console on another port, and provide an HTTP client for it.

    When the process exits, it writes the names of its modules to ``folder / "modules"``.
    """
    config, address = load_config(cluster.folder / "cluster.yaml"), f"localhost:{reserve_port()}"
    member = next(member for member in config.web_members if member.name == "console-2")
    command = node_command(config, config.folder, member)
    command += ["--listen", address, "--log", folder / "console.log", "--certificate-store", folder]
    command += ["--may-write", folder, *options]
    command[command.index("-m")] = (
        "-cimport atexit, runpy, sys\n"
        "atexit.register(lambda: print(*sys.modules))\n"
        "runpy.run_module(sys.argv.pop(1), run_name='__main__')"
    )
    with (
        (folder / "modules").open("w") as output,
        subprocess.Popen(command, env=environment(), stdout=output) as process,
        httpx.Client(base_url=f"http://{address}", trust_env=False, timeout=60) as client,
    ):

        def is_serving():
            assert process.poll() is None
            with suppress(httpx.ConnectError):
                return client.get("/login").is_success

        try:
            wait_until(is_serving, "the console")
            yield client
        finally:
            process.terminate()


@pytest.mark.ci
def test_a_console_for_customers_serves_its_pages_without_chaos_supervisor_or_pki_code(cluster, shop, tmp_path):
    request = ask(shop)
    tabs = [f"/account/{tab}" for tab in ("requests", "mandates", "api-keys", "webhooks", "statement")]
    with console_for_customers(cluster, tmp_path) as client:
        assert "Pay with a passkey" in client.get(path_of(request)).text
        client.post("/login", data={"user": "shop", "password": "shop123"})
        for path in ("/account", *tabs, "/security", f"/payments/{request.request_id}"):
            assert client.get(path).status_code == 200, path
        assert client.get("/chaos", headers={"accept": "text/html"}).status_code == 404
        assert client.post("/users/shop/api-keys/1/revoke").status_code == 404
    loaded = (tmp_path / "modules").read_text().split()
    assert "nodes.web.customers.payer.approval" in loaded
    forbidden = re.compile(r"orchestrator|nodes\.(web\.staff|control\.(client|faults|probes))")
    assert list(filter(forbidden.match, loaded)) == []
