"""Passkeys on a whole cluster, in Chromium with virtual authenticators. The tests run in order.

With SCREENSHOTS set to a folder, each page that is checked at a phone's width is also saved there.
"""

from contextlib import contextmanager
from subprocess import PIPE, STDOUT

import pytest
from playwright.sync_api import expect

from interbank import MandateTerms, Unauthenticated
from tests.support.browser import PHONE, Device, button, confirm, look_at
from tests.support.replicated import ReplicatedCluster
from tests.support.running_cluster import RunningCluster
from tests.support.safeguards import decline_safeguards
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

NEW_PASSWORD = "plover-quince-Xylem"
CANCEL_ONCE = """() => {
  const credentials = navigator.credentials;
  credentials.get = async () => { delete credentials.get; throw new DOMException("", "NotAllowedError"); };
}"""
"""A virtual authenticator has no prompt that could be cancelled."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("passkeys"), is_test=True, is_web=True, has_sbi=False) as cluster:
        with (cluster.folder / "cluster.yaml").open("a") as config:
            config.write("\nrequire_staff_passkeys: true\n")
        cluster.passkeys = {}
        cluster.run("up")
        yield cluster


def add_first_passkey(cluster, page, user, password=""):
    device, form = Device(page), page.get_by_role("form", name="Replace your password")
    form.get_by_label("Name of the passkey").fill("Phone")
    form.get_by_label("Your password").fill(password or f"{user}123")
    button(page, "Add a passkey").click()
    expect(page.get_by_text("Your passkey has replaced your password")).to_be_visible()
    cluster.passkeys[user] = device.credentials
    return device


@pytest.fixture
def log_in(open_page):
    """``log_in(cluster, user, url)`` opens a page in a new browser, and logs in with the user's passkey."""

    def log_in(cluster, user, url="/account"):
        page = open_page(cluster, "", url, viewport=PHONE)
        page.device = Device(page, cluster.passkeys[user])
        button(page, "Log in with a passkey").click()
        expect(button(page, "Log out")).to_be_visible()
        return page

    return log_in


def pay(page, amount, memo):
    page.goto("/send?payee=bob@HDFC")
    page.get_by_label("Amount").fill(amount)
    page.get_by_text("Add a memo").click()
    page.get_by_label("Memo").fill(memo)
    button(page, "Pay").click()


def received(cluster, user, memo):
    with cluster.client(user) as client:
        return [payment.amount_minor for payment in client.history() if payment.memo == memo]


def ask(cluster, description, **fields):
    with cluster.client("shop") as shop:
        return shop.create_payment_request("shop@HDFC", "250", "INR", description=description, **fields).url


@contextmanager
def crashing(cluster, point):
    with cluster.begin("chaos", "crash", "gateway", "--at", point, stdout=PIPE, stderr=STDOUT) as crash:
        assert "will crash" in crash.stdout.readline()
        yield
        assert crash.wait() == 0, crash.stdout.read()


@pytest.mark.ci
def test_the_first_passkey_replaces_the_password_after_a_warning_about_api_keys(cluster, open_page):
    with cluster.client("alice") as alice:
        alice.create_api_key("web shop", ["read", "refunds"], password="alice123")
    page = open_page(cluster, "alice", "/security")
    expect(page.get_by_role("list", name="API keys that stop working")).to_contain_text("web shop")
    look_at(page, "security-before")
    add_first_passkey(cluster, page, "alice")
    expect(page.get_by_text("You have only one passkey")).to_be_visible()
    look_at(page, "security-after")
    with pytest.raises(Unauthenticated):
        cluster.client("alice")
    assert "invalidated" in cluster.run("user", "keys", "alice").stderr
    assert "--remove-passkeys" in cluster.run("user", "passwd", "alice", stdin=NEW_PASSWORD, expect=1).stderr


@pytest.mark.ci
def test_a_customer_without_a_session_pays_with_one_prompt(cluster, open_page):
    page = open_page(cluster, "", ask(cluster, "coffee"), viewport=PHONE)
    Device(page, cluster.passkeys["alice"])
    look_at(page, "approval-login")
    page.evaluate(CANCEL_ONCE)
    button(page, "Pay with a passkey").click()
    expect(page.get_by_role("alert")).to_contain_text("Nothing was confirmed")
    look_at(page, "approval-cancelled")
    assert not received(cluster, "shop", "coffee")
    button(page, "Pay with a passkey").click()
    expect(page.get_by_role("heading", name="You paid ₹250.00")).to_be_visible()
    look_at(page, "approval-receipt")
    page.reload()
    expect(page.get_by_role("heading", name="You paid ₹250.00")).to_be_visible()
    assert received(cluster, "shop", "coffee") == [25_000]


@pytest.mark.ci
def test_a_mandate_needs_the_passkey_and_no_second_login(cluster, log_in):
    page, terms = log_in(cluster, "alice"), MandateTerms(per_charge_minor=500, per_period_minor=900, period="day")
    page.goto(ask(cluster, "subscription", mandate=terms))
    page.get_by_role("button", name="Pay ₹250.00 now and allow").click()
    expect(page.get_by_role("heading", name="You paid ₹250.00 and allowed future charges")).to_be_visible()


@pytest.mark.ci
def test_a_stolen_session_or_a_bad_signature_pays_nothing_and_the_form_still_works(cluster, log_in):
    page, link = log_in(cluster, "alice"), ask(cluster, "stolen")
    form = {"csrf_token": page.locator("[name=csrf_token]").first.input_value()}
    form |= {"bank": "ICICI", "amount": "900", "memo": "attempts"}
    transfer = page.request.get("/send?payee=bob@HDFC").url
    assert page.request.post(transfer, form=form).status == 428
    for bits in ({"isBogusSignature": True}, {"isBadUV": True}):
        page.device.misbehave(**bits)
        with page.expect_response(lambda response: response.status == 403):
            pay(page, "7", "attempts")
        expect(page.locator(".passkey-problem")).to_contain_text("This passkey was not accepted")
    look_at(page, "account-refused")
    page.device.misbehave()
    with page.expect_request(lambda request: "x-passkey-credential" in request.headers) as confirmed:
        button(page, "Pay").click()
    expect(page.locator("h1")).to_contain_text("You paid ₹7.00")
    headers = {"x-passkey-credential": confirmed.value.headers["x-passkey-credential"]}
    assert page.request.post(transfer, form=form, headers=headers).status == 403
    assert received(cluster, "bob", "attempts") == [700]

    page.goto(link)
    approval = {"csrf_token": page.locator("[name=csrf_token]").first.input_value(), "bank": "ICICI"}
    assert page.request.post(link, form=approval).status == 428
    page.reload()
    expect(page.get_by_role("alert")).to_contain_text("You have not paid")
    assert not received(cluster, "shop", "stolen")


@pytest.mark.parametrize("point", ["gateway.vote.received", "gateway.decision.before-dispatch"])
def test_a_gateway_that_is_killed_after_the_confirmation_pays_once(cluster, log_in, point):
    page, is_decided = log_in(cluster, "alice"), point.endswith("dispatch")
    with crashing(cluster, point):
        pay(page, str(3 + is_decided), point)
    if not is_decided:
        expect(page.locator(".not-paid")).to_be_visible()
        assert (page.locator(".unanswered").count(), received(cluster, "bob", point)) == (0, [])
        button(page, "Pay").click()
    expect(page.locator("h1")).to_contain_text("You paid")
    assert received(cluster, "bob", point) == [100 * (3 + is_decided)]

    page.goto(ask(cluster, point))
    with crashing(cluster, point):
        button(page, "Pay ₹250.00").click()
    if not is_decided:
        expect(page.get_by_role("alert")).to_contain_text("You have not paid")
        button(page, "Pay ₹250.00").click()
    expect(page.get_by_role("heading", name="You paid ₹250.00")).to_be_visible()
    assert received(cluster, "shop", point) == [25_000]


@pytest.mark.ci
def test_a_browser_without_passkeys_or_at_an_ip_address_is_told_what_to_do(cluster, open_page):
    page = open_page(cluster, "", cluster.console_url.replace("localhost", "127.0.0.1"))
    button(page, "Log in with a passkey").click()
    expect(page.locator(".passkey-problem")).to_contain_text(f"open this page at {cluster.console_url}")
    look_at(page, "login-wrong-address")
    page.goto(f"{cluster.console_url}/login")
    page.evaluate("delete window.PublicKeyCredential")
    button(page, "Log in with a passkey").click()
    expect(page.locator(".passkey-problem")).to_contain_text("does not support passkeys")


@pytest.mark.ci
def test_the_shell_pays_with_an_api_key_that_the_passkey_has_confirmed(cluster, log_in):
    page = log_in(cluster, "alice", "/account/api-keys")
    page.get_by_label("Name").fill("shell")
    for scope in ("read", "pay"):
        page.locator(f"[name=scope][value={scope}]").check()
    page.get_by_label("Daily limit in").fill("100")
    button(page, "Create key").click()
    key = page.locator(".secret").inner_text()
    cluster.run("shell", "-u", "alice", "-e", "pay bob@HDFC 2 from ICICI memo shell", password=key)
    assert received(cluster, "bob", "shell") == [200]


@pytest.mark.ci
def test_a_merchant_confirms_a_new_webhook_endpoint_with_the_passkey(cluster, log_in):
    cluster.run("user", "set", "alice", "--merchant", "Alice", "--reason", "new shop")
    page = log_in(cluster, "alice", "/account/webhooks")
    page.get_by_label("URL").fill("http://127.0.0.1:9/")
    with page.expect_response(lambda response: response.status == 428):
        button(page, "Add endpoint").click()
    expect(page.locator(".secret")).to_contain_text("whsec_")
    cluster.run("user", "set", "alice", "--no-merchant", "--reason", "closed")


@pytest.mark.ci
def test_the_password_in_the_file_does_not_take_effect_after_the_user_is_secured(cluster, open_page):
    add_first_passkey(cluster, open_page(cluster, "charlie", "/security"), "charlie")
    cluster.run("user", "secure", "charlie", "--reason", "theft")
    cluster.run("apply", "--yes")
    assert "no password" in cluster.run("user", "ls", "charlie").stdout


@pytest.mark.ci
def test_staff_add_a_passkey_first_and_then_confirm_their_changes_with_it(cluster, open_page):
    page = open_page(cluster, "dave", "/users")
    expect(page.get_by_text("This cluster requires a passkey for staff")).to_be_visible()
    look_at(page, "security-staff")
    assert (
        "requires a passkey"
        in cluster.run("shell", "-u", "eve", "-e", "balance", password="eve123", expect=None).stderr
    )
    assert "eve" in cluster.run("doctor", expect=None).stdout.partition("no passkey yet")[2]
    add_first_passkey(cluster, page, "dave")
    page.goto("/accounts/bob@HDFC?verb=deposit&amount=11")
    page.evaluate(CANCEL_ONCE)
    confirm(page, "cash")
    expect(page.locator(".passkey-problem")).to_be_visible()
    assert not received(cluster, "bob", "cash")
    confirm(page, "cash")
    expect(page.locator("#receipt")).to_be_visible()
    assert received(cluster, "bob", "cash") == [1100]
    page.goto("/accounts/shop@HDFC?verb=freeze")
    page.evaluate(CANCEL_ONCE)
    confirm(page, "theft")
    expect(page.locator(".passkey-problem")).to_be_visible()
    confirm(page, "theft")
    expect(page.locator("#receipt")).to_be_visible()


def test_a_removed_passkey_stays_removed_after_a_restore_and_a_recovery(cluster, log_in, open_page, tmp_path):
    page, lost = log_in(cluster, "alice", "/security"), cluster.passkeys["alice"]
    page.on("dialog", lambda dialog: dialog.accept())
    page.get_by_label("Name of the passkey").fill("Key")
    button(page, "Add a passkey").click()
    expect(page.locator(".passkey-problem")).to_contain_text("already has a passkey of yours")

    def change_device(route):
        if "x-passkey-credential" in route.request.headers:
            page.device.replace()
        route.continue_()

    page.route("**/security/passkeys", change_device)
    button(page, "Add a passkey").click()
    listed = page.get_by_role("list", name="Passkeys").get_by_role("listitem")
    expect(listed).to_have_count(2)
    cluster.passkeys = cluster.passkeys | {"alice": page.device.credentials}
    listed.last.get_by_text("Rename").click()
    listed.last.get_by_label("New name").fill("Blue key")
    button(listed.last, "Save").click()
    expect(listed.last.locator("strong")).to_have_text("Blue key")
    look_at(page, "security-two")
    cluster.run("backup", str(tmp_path / "backup"))
    button(listed.first, "Remove").click()
    expect(page.get_by_text("The passkey was removed")).to_be_visible()

    def assert_removed(amount, memo):
        thief = open_page(cluster, "", "/login")
        Device(thief, lost)
        button(thief, "Log in with a passkey").click()
        expect(thief.locator(".passkey-problem")).to_contain_text("This passkey was not accepted")
        with pytest.raises(Unauthenticated):
            cluster.client("alice")
        pay(owner := log_in(cluster, "alice"), amount, memo)
        expect(owner.locator("h1")).to_contain_text("You paid")

    cluster.run("down")
    cluster.run("restore", "--yes", str(tmp_path / "backup"))
    cluster.run("up")
    cluster.run("user", "enable", "alice", "--reason", "checked after the restore")
    assert_removed("1.01", "restored")
    cluster.run("down")
    for path in (cluster.folder / "state").glob("gateway.db*"):
        path.unlink()
    cluster.run("recover", "--yes")
    cluster.run("up")
    assert_removed("1.02", "recovered")
    cluster.run("audit")


def choose_password(page, password):
    for label in ("New password", "New password again"):
        page.get_by_label(label, exact=True).fill(password)
    button(page, "Set the password").click()


@pytest.mark.ci
def test_invited_users_choose_a_password_or_a_passkey_on_a_phone(cluster, log_in, open_page):
    page, links, sent = log_in(cluster, "dave", "/"), [], []
    for query in ("name=ivan", "name=heidi&role=operator"):
        page.goto(f"/users/_new?verb=add&{query}")
        confirm(page, "joined")
        links.append(page.locator(".secret").inner_text())
    look_at(page, "activation-link")
    phone = open_page(cluster, "", "/login", viewport=PHONE)
    phone.on("request", lambda request: sent.append(f"{request.url} {request.headers}"))
    phone.goto(links[0])
    choose_password(phone, "password1")
    expect(phone.locator(".mistake")).to_be_visible()
    look_at(phone, "activation-choice")
    phone.get_by_role("link", name="Skip to the content").press("Enter")
    expect(phone).to_have_url(links[0])
    choose_password(phone, NEW_PASSWORD)
    expect(phone).to_have_url("/account")
    look_at(phone, "activation-done")
    button(phone, "Log out").click()
    expect(button(phone, "Log in")).to_be_visible()
    phone.goto(links[0])
    expect(phone.get_by_role("heading")).to_have_text("This link does not work")
    look_at(phone, "activation-used")

    device = Device(phone)
    phone.goto(links[1])
    expect(phone.get_by_role("heading")).to_have_text("Welcome, heidi")
    expect(phone.locator("[type=password]")).to_have_count(0)
    button(phone, "Create a passkey").click()
    phone.get_by_role("link", name="Log in").click()
    button(phone, "Log in with a passkey").click()
    expect(button(phone, "Log out")).to_be_visible()
    cluster.passkeys["heidi"] = device.credentials
    assert not any(link.partition("#")[2] in request for link in links for request in sent)


@pytest.mark.ci
def test_two_operators_with_passkeys_replace_the_lost_passkeys_of_a_customer(cluster, log_in, open_page):
    with (cluster.folder / "cluster.yaml").open("a") as config:
        config.write("second_approver: true\n")
    cluster.run("apply", "--add-only")
    second = log_in(cluster, "heidi", "/")
    # The console learns of the setting from the gateway's next health check.
    wait_until(lambda: second.reload() and second.get_by_role("link", name="Proposals").count(), "the setting")
    page = log_in(cluster, "dave", "/users/heidi?verb=invite")
    expect(page.locator(".command")).to_have_text("./cluster user invite heidi")
    assert "own proposals by logging in as dave" not in cluster.run("doctor", expect=None).stdout
    page.goto("/users/alice")
    button(page, "Create an activation link…").click()
    confirm(page, "she lost her phone")
    second.goto(page.get_by_role("link", name="View the proposal").get_attribute("href"))
    expect(second.get_by_text("activation link").first).to_be_visible()
    look_at(second, "proposal")
    second.evaluate(CANCEL_ONCE)
    button(second, "Accept").click()
    expect(second.locator(".passkey-problem")).to_be_visible()
    expect(second.locator(".secret")).to_have_count(0)
    button(second, "Accept").click()
    code = second.locator(".secret").inner_text()
    page.get_by_role("link", name="View the proposal").click()
    expect(page.get_by_text("Accepted by heidi.")).to_be_visible()
    phone = open_page(cluster, "", page.locator(".secret").inner_text(), viewport=PHONE)
    phone.get_by_label("Activation code").fill("00000-00000")
    look_at(phone, "activation-code")
    button(phone, "Continue").click()
    expect(phone.get_by_role("heading")).to_contain_text("does not work")
    look_at(phone, "activation-wrong-code")
    phone.get_by_label("Activation code").fill(code.lower())
    button(phone, "Continue").click()
    choose_password(phone, NEW_PASSWORD)
    expect(phone).to_have_url("/account")
    cluster.run("shell", "-u", "alice", "-e", "balance", password=NEW_PASSWORD)


def test_moving_the_console_to_another_host_is_warned_of_before_it_takes_effect(cluster):
    config = cluster.folder / "cluster.yaml"
    address = cluster.console_url.removeprefix("http://")
    moved = f"address: {address.replace('localhost', '127.0.0.1')}\n  public_url: https://pay.example"
    config.write_text(config.read_text().replace(f"address: {address}", moved))
    decline_safeguards(config)
    warning = "moves the console away from localhost"
    report = cluster.run("doctor", expect=None).stdout
    assert warning in report
    assert any("passkeys" in line and "dave, heidi" in line for line in report.splitlines())
    cluster.run("down")
    assert warning in cluster.run("up").stderr


def test_a_passkey_confirms_through_any_replica_and_after_a_failover(tmp_path, open_page):
    with ReplicatedCluster(tmp_path, is_web=True, has_sbi=False) as cluster:
        cluster.passkeys = {}
        cluster.run("up")
        page = open_page(cluster, "alice", "/security")
        add_first_passkey(cluster, page, "alice")
        # The console stays with one replica, which is a follower before or after each failover.
        for amount, memo in enumerate(("before", "after", "after another"), 1):
            pay(page, str(amount), memo)
            expect(page.locator("h1")).to_contain_text("You paid")
            assert received(cluster, "bob", memo) == [100 * amount]
            if memo != "after another":
                cluster.run("chaos", "kill", "gateway")
                cluster.run("up")
