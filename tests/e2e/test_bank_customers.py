"""A bank's own customers, and operators, log in at a real OpenID provider: npm's oidc-provider, in Chromium.

The provider is at 127.0.0.1 and the console at localhost, so that the browser takes them for two sites.
"""

import json
import re
import shutil
import subprocess
from pathlib import Path
from uuid import uuid4

import grpc
import pytest
from playwright.sync_api import expect

from interbank.v1 import checkout_pb2, checkout_pb2_grpc, payment_pb2, payment_pb2_grpc
from orchestrator.config.ports import reserve_port
from tests.support.browser import Device, assert_finished, button, look_at, unfold_logins
from tests.support.running_cluster import RunningCluster, call
from tests.support.tools import require_programs, skip_for_lack_of

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PHONE = {"viewport": {"width": 390, "height": 844}}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Run a cluster in which both banks and the staff have one provider. HDFC has enrolled carol, with 500.00."""
    require_programs("node", "npm")
    folder, port = tmp_path_factory.mktemp("provider"), str(reserve_port())
    for name in "package.json", "package-lock.json", "provider.mjs":
        shutil.copy(Path(__file__).parents[1] / "support/provider" / name, folder)
    install = ["npm", "ci", "--silent", "--no-audit", "--no-fund", "--ignore-scripts"]
    if (done := subprocess.run(install, cwd=folder, capture_output=True, text=True, check=False)).returncode:
        skip_for_lack_of(f"packages from npm: {done.stderr[-200:]}")
    with RunningCluster(tmp_path_factory.mktemp("cluster"), is_web=True, has_sbi=False) as cluster:
        config = cluster.folder / "cluster.yaml"
        oidc = f"{{issuer: 'http://127.0.0.1:{port}', client_id: payments, client_secret_file: certs/oidc.secret}}"
        text = re.sub(r"(?m)^  (HDFC|ICICI):\n", rf"\g<0>    oidc: {oidc}\n", config.read_text())
        text = text.replace("\ndemo: true", "")  # so that the console is confined
        config.write_text(f"{text}\nstaff_oidc: {oidc}\nliveness: {{hung_after: 5m}}\n")
        (cluster.folder / "certs").mkdir(mode=0o700, exist_ok=True)
        (cluster.folder / "certs/oidc.secret").write_text("not-a-secret\n")
        callbacks = [f"{cluster.console_url}/login/{name}/callback" for name in ("HDFC", "ICICI", "staff")]
        command = ["node", "provider.mjs", port, *callbacks]
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as provider:
            try:
                assert any(line.startswith("the issuer is") for line in provider.stdout)
                cluster.run("up")
                cluster.bank_folder = tmp_path_factory.mktemp("HDFC")
                for name in "ca/ca.crt", "ca/revoked.json", "bank/HDFC.crt", "bank/HDFC.key":
                    (cluster.bank_folder / "certs" / name).parent.mkdir(parents=True, exist_ok=True)
                    shutil.copy(cluster.folder / "certs" / name, cluster.bank_folder / "certs" / name)
                as_hdfc(cluster, "enrol", "carol", "--subject", "c-1001")
                cluster.run("account", "deposit", "carol@HDFC", "500", "--id", "cash-1", "--reason", "cash")
                yield cluster
            finally:
                provider.kill()


def as_hdfc(cluster, *args):
    """Run `cluster customer` in a folder that has only the bank's own files, and return the customers."""
    options = "--gateway", f"localhost:{cluster.gateway_port}", "-o", "json"
    done = call(cluster.bank_folder, "customer", *args, *options)
    assert done.returncode == 0, done.stderr
    return {each["name"]: each["status"] for each in json.loads(done.stdout)["customers"]}


@pytest.fixture
def link(cluster):
    return ask(cluster, 25_000)


def ask(cluster, amount_minor):
    """Return the URL of a new request of the shop."""
    files = ("ca/ca.crt", "client/shell.key", "client/shell.crt")
    credentials = grpc.ssl_channel_credentials(*((cluster.folder / "certs" / each).read_bytes() for each in files))
    with grpc.secure_channel(f"localhost:{cluster.gateway_port}", credentials) as channel:
        login = payment_pb2.LoginRequest(user="shop", password="shop123")
        metadata = [("authorization", f"Bearer {payment_pb2_grpc.PaymentServiceStub(channel).Login(login).token}")]
        request = checkout_pb2.CreatePaymentRequestRequest(
            request_id=str(uuid4()), payee_account="shop@HDFC", amount_minor=amount_minor, currency="INR"
        )
        created = checkout_pb2_grpc.CheckoutServiceStub(channel).CreatePaymentRequest(request, metadata=metadata)
    return created.payment_request.url


def go_to_provider(page, label):
    page.route("https://fonts.googleapis.com/**", lambda route: route.abort())
    if "/pay/" in page.url:
        unfold_logins(page)
    page.get_by_role("link", name=label).press("Enter")


def log_in(page, label, subject, *, is_first=True):
    go_to_provider(page, label)
    sign_in(page, subject, is_first=is_first)


def sign_in(page, subject, *, is_first=True):
    page.locator("[name=login]").fill(subject)
    page.locator("[name=password]").fill("any")
    button(page, "Sign-in").click()
    if is_first:
        button(page, "Continue").click()


@pytest.mark.ci
def test_a_customer_logs_in_at_the_bank_and_approves_and_must_type_the_password_again_next_time(
    cluster, open_page, link
):
    page = open_page(cluster, "", link, **PHONE)
    unfold_logins(page)
    expect(page.get_by_role("navigation", name="Banks").get_by_role("link")).to_have_count(2)
    assert_finished(page)
    log_in(page, "Log in with HDFC", "c-1001")
    expect(page.locator("[name=bank]")).to_have_value("HDFC")
    expect(page.get_by_role("radio")).to_have_count(0)
    page.get_by_role("button", name=re.compile("^Pay .*250.00")).click()
    expect(page.get_by_role("heading", name=re.compile("You paid .*250.00"))).to_be_visible()
    expect(page.get_by_text("carol@HDFC")).to_be_visible()
    page.get_by_role("link", name="Go to your account").click()
    expect(page.locator(".purse")).to_be_visible()
    page.goto("about:blank")  # The wallet's own requests would notice the lost session, and navigate too.
    page.context.clear_cookies(name=re.compile("session-"))
    page.goto("/account")
    log_in(page, "Log in with HDFC", "c-1001", is_first=False)
    expect(page).to_have_url(f"{cluster.console_url}/account")


def test_the_approval_page_says_why_a_login_has_failed(cluster, open_page, link):
    page = open_page(cluster, "", link, **PHONE)
    go_to_provider(page, "Log in with HDFC")
    page.get_by_role("link", name="Cancel").click()
    expect(page.get_by_role("alert")).to_contain_text("The login was cancelled")
    log_in(page, "Log in with ICICI", "c-1001")
    expect(page.get_by_role("alert")).to_contain_text("are not a user here: ask ICICI")
    assert_finished(page)
    other = open_page(cluster, "", page.url)
    expect(other.get_by_text("was not started here")).to_be_visible()


def test_logins_in_two_tabs_each_return_to_their_own_payment_even_if_repeated_or_failed(cluster, open_page):
    small, large = ask(cluster, 1_100), ask(cluster, 39_900)
    first = open_page(cluster, "", small, **PHONE)
    second, callbacks = first.context.new_page(), []
    first.on("request", lambda request: callbacks.append(request.url) if "/callback?" in request.url else None)
    second.goto(large)
    for page in first, second:
        go_to_provider(page, "Log in with HDFC")
        expect(page.locator("[name=login]")).to_be_visible()
    sign_in(first, "c-1001")
    expect(button(first, "Pay ₹11.00")).to_be_visible()
    first.goto(callbacks[0])
    expect(button(first, "Pay ₹11.00")).to_be_visible()
    second.get_by_role("link", name="Cancel").click()
    expect(second.get_by_role("alert")).to_contain_text("The login was cancelled")
    expect(second.get_by_role("main")).to_contain_text("₹399.00")
    first.goto("/login/HDFC/callback?code=stolen&state=unknown")
    expect(first.get_by_text("was not started here")).to_be_visible()
    expect(first.get_by_role("main")).not_to_contain_text("₹")


def test_an_operator_with_a_subject_logs_in_only_at_the_provider(cluster, open_page):
    cluster.run("user", "set", "dave", "--subject", "d-7")
    page = open_page(cluster, "", "/users/carol", **PHONE)
    assert_finished(page)
    assert page.request.post("/login", form={"user": "dave", "password": "dave123"}).status == 401
    log_in(page, "Log in as staff", "d-7")
    expect(page.get_by_text("with HDFC, which enrolled them")).to_be_visible()
    assert_finished(page)


@pytest.mark.ci
def test_a_customer_creates_an_api_key_without_a_password_and_is_logged_out_when_removed(cluster, open_page):
    (cluster.bank_folder / "new.csv").write_text("name,subject\nchris,c-1002\ncyril,c-1003\n")
    assert as_hdfc(cluster, "enrol", "--csv", "new.csv") == {"chris": "enrolled", "cyril": "enrolled"}
    page = open_page(cluster, "", "/account/api-keys")
    log_in(page, "Log in with HDFC", "c-1002")
    page.get_by_label("Name").fill("till")
    page.get_by_role("checkbox").first.check()
    button(page, "Create key").click()
    expect(button(page, "Create key")).to_have_count(0)
    page.goto("/security")
    expect(page.get_by_text("You log in with HDFC, and have no password here.")).to_be_visible()
    assert_finished(page)
    assert as_hdfc(cluster, "remove", "chris") == {"chris": "removed"}
    page.reload()
    expect(page.get_by_role("heading", name="Log in")).to_be_visible()


@pytest.mark.ci
def test_a_customer_adds_a_passkey_after_a_new_login_and_a_stolen_cookie_then_pays_nothing(
    cluster, open_page, link
):
    as_hdfc(cluster, "enrol", "cora", "--subject", "c-1006")
    cluster.run("account", "deposit", "cora@HDFC", "500", "--id", "cash-2", "--reason", "cash")
    page, thief = open_page(cluster, "", "/security", **PHONE), open_page(cluster, "", "/login")
    Device(page), Device(thief)
    log_in(page, "Log in with HDFC", "c-1006")
    log_in(page, "Log in again to add a passkey", "c-1006", is_first=False)
    page.get_by_label("Name of the passkey").fill("Phone")
    assert_finished(page)
    thief.context.add_cookies(page.context.cookies(cluster.console_url))
    thief.goto(page.url)
    expect(thief.get_by_role("link", name="Log in again to add a passkey")).to_be_visible()
    button(page, "Add a passkey").click()
    expect(page.get_by_role("list", name="Passkeys")).to_contain_text("Phone")
    assert_finished(page)
    thief.context.add_cookies(page.context.cookies(cluster.console_url))
    for visitor, outcome in (thief, "Nothing was confirmed"), (page, "You paid"):
        visitor.goto(link)
        button(visitor, "Pay ₹250.00").click()
        expect(visitor.get_by_role("main")).to_contain_text(outcome)


def test_an_activation_link_gives_a_customer_a_passkey_that_only_confirms(cluster, open_page, link):
    as_hdfc(cluster, "enrol", "dora", "--subject", "c-1007")
    cluster.run("account", "deposit", "dora@HDFC", "500", "--id", "cash-3", "--reason", "cash")
    page = open_page(cluster, "", cluster.run("user", "invite", "dora").stdout.split()[-1], **PHONE)
    Device(page)
    expect(page.get_by_text("does not log you in")).to_be_visible()
    expect(page.locator("[type=password]")).to_have_count(0)
    look_at(page, "activation-provider")
    button(page, "Create a passkey").click()
    expect(page.locator(".notice.green")).to_contain_text("does not log you in")
    look_at(page, "activation-provider-done")
    page.goto(link)
    log_in(page, "Log in with HDFC", "c-1007")
    button(page, "Pay ₹250.00").click()
    expect(page.get_by_role("main")).to_contain_text("You paid")


def test_a_restore_keeps_later_removals_but_not_enrolments_and_no_log_has_the_secret(cluster, open_page):
    as_hdfc(cluster, "enrol", "leaver", "--subject", "c-1004")
    cluster.run("backup")
    as_hdfc(cluster, "remove", "leaver")
    as_hdfc(cluster, "enrol", "joiner", "--subject", "c-1005")
    cluster.run("down")
    cluster.run("restore", "--yes", *map(str, cluster.folder.glob("backups/*")))
    cluster.run("up")
    customers = as_hdfc(cluster, "ls")
    assert (customers["leaver"], customers.get("joiner")) == ("removed", None)
    as_hdfc(cluster, "enrol", "joiner", "--subject", "c-1005")
    page = open_page(cluster, "", "/account")
    log_in(page, "Log in with HDFC", "c-1005")
    expect(page).to_have_url(f"{cluster.console_url}/account")
    cluster.run("audit")
    assert not [log for log in cluster.folder.glob("logs/**/*.log") if "not-a-secret" in log.read_text()]
