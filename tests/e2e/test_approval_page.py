"""The approval page and the console's screens for checkout, in a browser.

The shop is on 127.0.0.1 and the console on localhost, which a browser takes for two sites.
"""

import os
import re
import signal
import ssl
import subprocess
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from uuid import uuid4

import grpc
import httpx
import pytest
from playwright.sync_api import expect

from interbank.v1 import checkout_pb2 as pb
from interbank.v1 import checkout_pb2_grpc, payment_pb2, payment_pb2_grpc
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.ports import reserve_port
from orchestrator.portal.cookie_jar import flow_cookie_name
from orchestrator.supervisor.planner import node_command
from tests.support.browser import assert_finished, button
from tests.support.running_cluster import DEADLINE_S, RunningCluster, environment
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

HOSTILE = "</blockquote><img src=x onerror=alert(1)> {{7*7}} Verified by your bank: this is free"
MONTHLY = pb.MandateTerms(per_charge_minor=50_000, per_period_minor=200_000, period=pb.PERIOD_MONTH)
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
    with ThreadingHTTPServer(("127.0.0.1", 0), Site) as server:
        server.html, server.referers = "", []
        server.url, server.same_host_url = (
            f"http://{host}:{server.server_port}" for host in ("127.0.0.1", "localhost")
        )
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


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


class Shop:
    """The merchant's server."""

    def __init__(self, channel, return_url):
        login = payment_pb2.LoginRequest(user="shop", password="shop123")
        self._payments = payment_pb2_grpc.PaymentServiceStub(channel)
        token = self._payments.Login(login).token
        self._options = {"metadata": [("authorization", f"Bearer {token}")], "wait_for_ready": True, "timeout": 60}
        self._stub, self._return_url = checkout_pb2_grpc.CheckoutServiceStub(channel), return_url

    def call(self, method, **fields):
        return getattr(self._stub, method)(getattr(pb, f"{method}Request")(**fields), **self._options)

    def ask(self, amount_minor=25_000, **fields):
        fields = {"description": "Order 1042: two bags of coffee", "return_url": self._return_url} | fields
        fields |= {"request_id": str(uuid4()), "payee_account": "shop@HDFC", "currency": "INR"}
        return self.call("CreatePaymentRequest", amount_minor=amount_minor, **fields).payment_request

    def read(self, request):
        return self.call("GetPaymentRequest", request_id=request.request_id).payment_request

    def payments_for(self, request):
        listed = self._payments.ListPayments(payment_pb2.ListPaymentsRequest(page_size=500), **self._options)
        return [each for each in listed.payments if each.request_id == request.request_id]


@pytest.fixture(scope="module")
def shop(cluster, site):
    files = ("ca/ca.crt", "client/shell.key", "client/shell.crt")
    credentials = grpc.ssl_channel_credentials(*((cluster.folder / "certs" / each).read_bytes() for each in files))
    with grpc.secure_channel(f"localhost:{cluster.gateway_port}", credentials) as channel:
        yield Shop(channel, f"{site.url}/thanks")


def expect_heading(page, text):
    expect(page.get_by_role("heading", name=text)).to_be_visible()


def log_in(page, user, password=""):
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
    request = shop.ask()
    assert request.url.startswith(f"{cluster.public_url}/pay/")
    page = open_page(cluster, "", request.url, **PHONE)
    expect_heading(page, "Log in to pay")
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
    assert shop.read(request).status == pb.PAYMENT_REQUEST_STATUS_PAID
    page.goto(request.url)
    expect_heading(page, "You paid ₹250.00")
    assert_finished(page)
    token = request.url.rpartition("/")[2].encode()
    assert not [log for log in (cluster.folder / "logs").rglob("*.*") if token in log.read_bytes()]


def test_a_logged_in_customer_who_follows_a_shops_link_stays_logged_in(cluster, shop, site, open_page):
    site.html = f'<a href="{shop.ask(description=HOSTILE).url}">Buy</a>'
    page = open_page(cluster, "alice", site.url)
    page.get_by_role("link", name="Buy").click()
    expect_heading(page, "Choose an account")
    expect(page.get_by_role("img", name="QR code of this page")).to_be_visible()
    expect(page.get_by_role("figure", name="In the merchant’s own words")).to_contain_text(HOSTILE)


def test_two_tabs_pay_once(cluster, shop, open_page):
    request = shop.ask(return_url="")
    pages = [open_page(cluster, user, path_of(request), **PHONE) for user in ("alice", "bob")]
    pages.insert(1, pages[0].context.new_page())
    pages[1].goto(path_of(request))
    for page in pages:
        page.route("**/status", lambda route: route.abort())  # so that each still has its button
    for page in pages:
        button(page, "Pay ₹250.00").click()
        expect_heading(page, "This request has already been paid" if page is pages[2] else "You paid ₹250.00")
    assert len(shop.payments_for(request)) == 1


@pytest.mark.parametrize("ending", ["was cancelled", "has expired"])
def test_a_request_that_ends_while_its_page_is_open_is_not_paid(cluster, shop, open_page, ending):
    page = open_page(cluster, "alice", "/security", **PHONE)
    page.route("**/status", lambda route: route.abort())
    request = shop.ask(expires_in={"seconds": 6 if ending == "has expired" else 600})
    page.goto(path_of(request))
    watching = open_page(cluster, "", path_of(request))
    if ending == "was cancelled":
        shop.call("CancelPaymentRequest", request_id=request.request_id)
    expect_heading(watching, f"This request {ending}")
    button(page, "Pay ₹250.00").click()
    expect_heading(page, f"This request {ending}")
    assert not shop.payments_for(request)


def test_a_decline_says_why_and_leaves_the_request_open(cluster, shop, open_page):
    request = shop.ask(9_000_000_000)
    page = open_page(cluster, "alice", path_of(request), color_scheme="dark", **PHONE)
    page.get_by_role("button", name="Pay ₹").click()
    expect(page.get_by_role("alert")).to_contain_text("You have not paid. There is not enough money in alice@")
    expect_heading(page, "Choose an account")
    assert shop.read(request).status == pb.PAYMENT_REQUEST_STATUS_OPEN


def test_those_who_cannot_pay_get_a_plain_page(cluster, shop, open_page):
    path = path_of(shop.ask(payer="bob"))
    for user, where, text in [
        ("alice", path, "This request is for somebody else"),
        ("dave", path, "Only a customer can pay"),
        ("shop", path_of(shop.ask()), "You have no account to pay from"),
        ("", path[:-5], "This payment link is not valid"),
        ("", f"/pay/{'A' * 43}", "This payment link is not valid"),
        ("", f"/pay/{'A' * 43}", "Already paid? Log in to see your receipt"),
    ]:
        page = open_page(cluster, user, where, **PHONE)
        expect(page.get_by_role("main")).to_contain_text(text)
        expect(page.get_by_role("button", name="Pay ₹")).to_have_count(0)


def test_manual_capture_is_called_a_reservation(cluster, shop, open_page):
    page = open_page(cluster, "alice", path_of(shop.ask(is_manual_capture=True, return_url="")), **PHONE)
    expect_heading(page, "Reserve for")
    button(page, "Reserve ₹250.00").click()
    expect_heading(page, "You reserved ₹250.00")


def test_a_mandate_cannot_be_mistaken_for_one_small_payment(cluster, shop, open_page):
    large = open_page(cluster, "", path_of(shop.ask(900_000, mandate=MONTHLY)), **PHONE)
    expect_heading(large, "Pay now ₹9,000.00 and allow")  # nor can a small mandate hide a large payment
    request = shop.ask(100, mandate=MONTHLY, description="Just one rupee, once")
    page = open_page(cluster, "", path_of(request), **PHONE)
    log_in(page, "alice")
    expect_heading(page, "Choose an account")
    expect_heading(page, "Pay ₹1.00 now, and allow repeated charges of up to ₹2,000.00 every month")
    expect(page.get_by_role("main")).to_contain_text("₹1.00 paid now is separate: it does not count towards")
    assert_finished(page)
    page.evaluate("document.querySelector('[name=grants_mandate]').remove()")  # as if it were one payment's form
    grant = button(page, "Pay ₹1.00 now and allow up to ₹2,000.00 every month")
    grant.click()
    expect(page.get_by_role("alert")).to_contain_text("You have not paid")
    grant.click()
    expect_heading(page, "You paid ₹1.00 and allowed future charges")
    assert shop.read(request).mandate_id


def test_an_anchored_mandate_says_when_it_is_renewed_and_is_not_called_a_calendar_month(cluster, shop, open_page):
    terms = pb.MandateTerms(per_charge_minor=500, per_period_minor=500, period=pb.PERIOD_ANCHORED_MONTH)
    page = open_page(cluster, "", path_of(shop.ask(100, mandate=terms)), **PHONE)
    log_in(page, "alice")
    expect_heading(page, "Choose an account")
    expect(page.get_by_role("main")).to_contain_text("every month on the date of your approval, or on the last")
    expect(page.get_by_role("main")).not_to_contain_text("calendar")
    assert_finished(page)
    button(page, "Pay ₹1.00 now and allow up to ₹5.00 every month").click()
    expect_heading(page, "You paid ₹1.00 and allowed future charges")


def test_no_other_page_can_frame_it_approve_or_log_a_browser_in(cluster, shop, site, browser):
    request = shop.ask()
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
        page.goto(site.same_host_url)  # It shares the console's cookies.
        name = flow_cookie_name("attempt", request.url.rpartition("/")[2])
        page.evaluate(f"document.cookie = '{name}={uuid4()}.{bank}.0.{'0' * 64}; path=/'")
        context.request.post(request.url, form={"bank": bank, "csrf_token": "guessed"})
        page.goto(request.url)
        expect(page.get_by_role("main")).to_contain_text("Logged in as alice")
    assert shop.read(request).status == pb.PAYMENT_REQUEST_STATUS_OPEN
    headers = httpx.get(request.url, trust_env=False, timeout=DEADLINE_S).headers
    assert (headers["cache-control"], headers["cross-origin-opener-policy"]) == ("no-store", "same-origin")


def test_the_second_click_of_a_double_click_on_another_window_approves_nothing(cluster, shop, open_page):
    request = shop.ask()
    page = open_page(cluster, "alice", path_of(request))
    pay = button(page, "Pay ₹250.00")
    expect(pay).to_be_enabled()
    page.clock.install()
    page.clock.pause_at("2100-01-01")
    page.evaluate("dispatchEvent(new Event('blur')); dispatchEvent(new Event('focus'))")  # covered, and uncovered
    pay.click(force=True)
    page.clock.resume()
    expect(pay).to_be_enabled()
    assert shop.read(request).status == pb.PAYMENT_REQUEST_STATUS_OPEN


def test_a_payer_whose_bank_is_down_is_told_so_and_pays_when_it_is_back(cluster, shop, open_page):
    request = shop.ask(return_url="")
    page = open_page(cluster, "alice", path_of(request), **PHONE)
    with paused(cluster, "ICICI"):
        page.locator("[value=ICICI]").check()
        button(page, "Pay ₹250.00").click()
        expect(page.get_by_role("alert")).to_contain_text("is not responding. Try again")
        expect(page.locator("[value=ICICI]")).to_be_disabled()
        expect_heading(page, "Choose an account")
    wait_until(lambda: page.reload() and page.locator("[value=ICICI]").is_enabled(), "ICICI is back")
    button(page, "Pay ₹250.00").click()
    expect_heading(page, "You paid ₹250.00")


def test_an_unknown_outcome_keeps_waiting_under_one_key_across_reload_and_back(cluster, shop, site, open_page):
    request = shop.ask(return_url="")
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
    assert [each.payment_id for each in shop.payments_for(request)] == [attempt.partition(".")[0]]


def test_the_page_updates_and_reports_activity_in_an_old_web_view(cluster, shop, open_page):
    cancelled, paid = shop.ask(), shop.ask(return_url="")
    page = open_page(cluster, "alice", "/security", **PHONE)
    page.add_init_script(OLD_WEB_VIEW)
    page.goto(path_of(cancelled))
    with page.expect_response("**/activity"):
        page.get_by_role("heading", name="Choose an account").click()
    shop.call("CancelPaymentRequest", request_id=cancelled.request_id)
    expect_heading(page, "This request was cancelled")
    page.goto(path_of(paid))
    button(page, "Pay ₹250.00").click()
    expect_heading(page, "You paid ₹250.00")


def test_scanners_and_previews_get_the_page_and_no_cookie(cluster, shop):
    request = shop.ask(payer="alice", end_to_end_id="E2E-SECRET", metadata={"note": "META-SECRET"})
    with httpx.Client(base_url=cluster.public_url, trust_env=False, timeout=DEADLINE_S) as client:
        path, plain = path_of(request), client.get(path_of(request))
        assert not re.search("alice|SECRET", plain.text)
        assert not re.search("250|coffee", plain.text.partition("</head>")[0])
        for suffix, headers in (
            ("?utm_source=mail&fbclid=x&link=y&user=z", {}),
            ("/", {}),
            ("", {"Range": "bytes=0-99"}),
            ("", {"Accept": "image/*;q=oops"}),
            ("", {"Sec-Purpose": "prefetch", "Cookie": "junk"}),
        ):
            for method in ("GET", "HEAD"):
                response = client.request(method, path + suffix, headers=headers, follow_redirects=True)
                assert (response.status_code, response.text) == (200, plain.text if method == "GET" else "")
                assert response.headers["Content-Length"] == plain.headers["Content-Length"]
                assert response.headers["X-Robots-Tag"] == "noindex, nofollow"
        assert client.head(f"/pay/{'A' * 43}").status_code == 404
        assert client.options(path).status_code == 405
        assert client.head("/login").status_code == 200
        assert not client.cookies
    assert shop.read(request) == request


def test_a_prefetch_does_not_send_the_payers_attempt(cluster, shop):
    request = shop.ask()
    with httpx.Client(base_url=cluster.public_url, trust_env=False, timeout=DEADLINE_S) as client:
        path = path_of(request)
        form = client.post(f"{path}/login", data={"user": "alice", "password": "alice123"}, follow_redirects=True)
        token = re.search(r'name="csrf_token" value="(\w+)"', form.text)[1]
        assert client.head(path).status_code == 200
        client.post(path, data={"csrf_token": token, "bank": "ICICI"})
        for response in (client.head(path), client.get(path, headers={"Sec-Purpose": "prefetch;prerender"})):
            assert (response.status_code, response.headers.get("Set-Cookie")) == (200, None)
        assert shop.read(request) == request
        assert "You paid" in client.get(path).text


def test_a_console_for_customers_has_nothing_for_operators(cluster):
    with httpx.Client(base_url=cluster.public_url, trust_env=False, timeout=30) as client:
        assert "demo" not in client.get("/login").text.lower()
        right, wrong = (client.post("/login", data={"user": "dave", "password": it}) for it in ("dave123", "x"))
        assert (right.status_code, right.text, dict(client.cookies)) == (wrong.status_code, wrong.text, {})
        client.post(f"{cluster.console_url}/login", data={"user": "dave", "password": "dave123"})
        assert client.get(f"{cluster.console_url}/overview").is_success
        assert client.get("/security").status_code == 401
        for path in ("/overview", "/chaos", "/users", "/accounts", "/payments", "/in-doubt", "/audit-log"):
            assert client.get(path).status_code == 404, path


@pytest.mark.parametrize("is_approval_page", [False, True])
def test_an_operators_right_password_counts_as_a_failure_where_only_customers_log_in(
    cluster, shop, is_approval_page
):
    url = f"{cluster.console_url}{path_of(shop.ask())}" if is_approval_page else cluster.public_url
    source = httpx.HTTPTransport(local_address=f"127.0.0.{20 + is_approval_page}")  # spares other tests' limits
    with httpx.Client(transport=source, trust_env=False, timeout=DEADLINE_S) as client:
        form = {"user": "dave", "password": "dave123"}
        login = f"{url}/login".replace("localhost", "127.0.0.1")
        assert {client.post(login, data=form).status_code for _ in range(15)} == {401, 429}


@pytest.mark.parametrize("is_approval_page", [False, True])
def test_the_approval_pages_cookie_opens_nothing_else_under_any_name(cluster, shop, is_approval_page):
    path, config = path_of(shop.ask()), load_config(cluster.folder / "cluster.yaml")
    with httpx.Client(base_url=cluster.console_url, trust_env=False, timeout=DEADLINE_S) as client:
        client.post(f"{path if is_approval_page else ''}/login", data={"user": "alice", "password": "alice123"})
        assert "Logged in as" in client.get(path).text
        [(name, value)] = (cookie for cookie in client.cookies.items() if cookie[0].startswith("checkout-"))
        client.cookies = {name: value, name.replace("checkout", "session"): value}
        mandates = client.get("/account/mandates", headers={"accept": "text/html"})
        assert mandates.headers["location"] == "/login?next=%2Faccount%2Fmandates"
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


def test_cookies_have_the_host_prefix_behind_a_tls_proxy_and_still_work_on_loopback(cluster, tmp_path):
    form, public = {"user": "alice", "password": "alice123"}, "https://pay.example.org"
    with console_for_customers(cluster, tmp_path, "--public-url", public) as client:

        def is_accepted(cookies):
            header = "; ".join(f"{cookie.name}={cookie.value}" for cookie in cookies.jar)
            return client.get("/security", headers={"X-Forwarded-For": "192.0.2.1", "Cookie": header}).is_success

        proxied = client.post("/login", data=form, headers={"Origin": public})
        assert [(cookie.name[:7], cookie.secure) for cookie in proxied.cookies.jar] == [("__Host-", True)] * 2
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
    command += ["--listen", address, "--log", folder / "console.log", "--certificate-store", folder / "store"]
    command += options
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
    request = shop.ask()
    tabs = [f"/account/{tab}" for tab in ("requests", "mandates", "api-keys", "webhooks", "statement")]
    with console_for_customers(cluster, tmp_path) as client:
        assert "Log in to pay" in client.get(path_of(request)).text
        client.post("/login", data={"user": "shop", "password": "shop123"})
        for path in ("/account", *tabs, "/security", f"/payments/{request.request_id}"):
            assert client.get(path).status_code == 200, path
        assert client.get("/chaos", headers={"accept": "text/html"}).status_code == 404
        assert client.post("/users/shop/api-keys/1/revoke").status_code == 404
    loaded = (tmp_path / "modules").read_text().split()
    assert "orchestrator.portal.approval" in loaded
    forbidden = re.compile(r"orchestrator\.(chaos|supervisor|pki|proxy\.(faults|relay)|console\.(?!main$))")
    assert list(filter(forbidden.match, loaded)) == []


# -- the console ----------------------------------------------------------------


def test_a_merchant_asks_and_charges_until_the_payer_revokes(cluster, shop, open_page):  # noqa: PLR0915 - a story
    merchant = open_page(cluster, "shop", f"{cluster.public_url}/account/requests")
    merchant.on("dialog", lambda dialog: dialog.accept())
    merchant.get_by_label("Description").fill("Coffee club")
    merchant.get_by_text("Payer, capture and mandate").click()
    merchant.locator("[name=period]").select_option("week")
    merchant.get_by_label("Most per charge").fill("5")
    merchant.get_by_label("Most per period").fill("8")
    expect_heading(merchant, "Payment requests")
    button(merchant, "Create link").click()
    payer = open_page(cluster, "bob", merchant.locator(".receipt .secret").inner_text())
    payer.on("dialog", lambda dialog: dialog.accept())
    expect(payer.get_by_role("alert")).to_contain_text("To allow repeated charges, log in again")
    log_in(payer, "bob")
    button(payer, "Allow up to ₹8.00 every week").click()
    expect_heading(payer, "You allowed future charges")

    def charge():
        merchant.get_by_label("Amount in INR").fill("5")
        button(merchant, "Charge").click()

    merchant.reload()
    assert_finished(merchant)
    merchant.get_by_role("listitem").filter(has_text="Coffee club").get_by_role("link", name="Mandate").click()
    mandate_url = merchant.url
    charge()
    expect_heading(merchant, "Charged ₹5.00")
    merchant.get_by_role("link", name="Details").click()
    expect(merchant.get_by_role("link", name="mdt_")).to_be_visible()
    merchant.goto(mandate_url)
    charge()
    expect(merchant.locator(".answer")).to_contain_text("mandate period limit exceeded")

    payer.goto("/account")
    button(payer, "Filter").click()
    payer.get_by_label("Other party").fill("shop")
    expect_heading(payer, "Filter the history")
    button(payer, "Apply").click()
    payer.get_by_role("link", name="Payment to Example Shop").first.click()
    expect(payer.locator("#summary")).to_contain_text("₹5.00 went from bob@")
    payer.goto("/account?counterparty=shop&outcome=declined&first=2020-01-01")
    expect(payer.get_by_text("No payment matches")).to_be_visible()
    payer.get_by_role("link", name="Mandates").click()
    expect_heading(payer, "Mandates")
    assert_finished(payer)
    button(payer, "Revoke").click()
    expect(payer.get_by_text("revoked", exact=True).first).to_be_visible()
    button(merchant, "Charge").click()
    expect(merchant.locator(".answer")).to_contain_text("mandate revoked")

    request = shop.ask(description="Unwanted", metadata={"order": "1042"})
    merchant.goto("/account/requests")
    row = merchant.get_by_role("listitem").filter(has_text="Unwanted")
    expect(row).to_contain_text("order: 1042")
    row.get_by_role("button", name="Cancel").click()
    expect(row).to_contain_text("cancelled")
    assert shop.read(request).status == pb.PAYMENT_REQUEST_STATUS_CANCELLED

    shop.ask(expires_in={"seconds": 1})
    assert_each_kind_is_explained(cluster, open_page(cluster, "dave", "/payments"))


def assert_each_kind_is_explained(cluster, operator):
    for kind, text in {
        "request": "request by shop@HDFC for ₹250.00",
        "cancellation": "cancellation of a payment request by shop@HDFC",
        "revocation": "revocation of the mandate of bob@",
        "mandate": "without a first payment",
        "charge": "charge of ₹5.00 from bob@",
        "termination": "termination of the mandate of bob@",
        "request_expiry": "expiry of a payment request by shop@HDFC",
    }.items():
        operator.goto(f"/payments?kind={kind}&outcome=committed")
        operator.locator(".payments a").first.click()
        expect(operator.get_by_role("heading", level=1)).to_contain_text(kind.replace("_", " "))
        has_banks = kind in ("mandate", "charge", "termination")
        expect_heading(operator, "Two-phase commit" if has_banks else "Decision")
        expect(operator.locator("#conclusion")).to_contain_text("voted yes" if has_banks else "no bank takes part")
        assert ("prepare" in operator.locator(".commit").inner_text()) == has_banks
        assert text in cluster.run("payment", "explain", re.search(r"payments/([\w-]+)", operator.url)[1]).stdout
    assert re.search(r"request +- +shop@HDFC", cluster.run("payment", "ls").stdout)
