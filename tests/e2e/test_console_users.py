"""The console's Users screen, in a browser."""

import json
import os
import re
import signal
from itertools import product
from urllib.parse import parse_qsl

import httpx
import pytest
from playwright.sync_api import expect

from nodes.security.passwords import hash_password
from tests.support.browser import assert_finished, button, confirm, is_submission
from tests.support.logs import read_lines
from tests.support.running_cluster import DEADLINE_S, RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PASSWORD, OTHER_PASSWORD = "plover-quince-Xylem", "marmot-fjord-Quasar"
HOSTILE = "<img src=x onerror=alert(1)> {{7*7}} '$(id)'"
MEMBERS = [f"member{number:02}" for number in range(60)]
"""Customers without accounts, who have `PASSWORD`."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("console"), is_web=True, has_sbi=False) as cluster:
        file, hashed = cluster.folder / "users.json", hash_password(PASSWORD)
        members = [{"name": name, "role": "customer", "password_hash": hashed} for name in MEMBERS]
        file.write_text(json.dumps({"users": json.loads(file.read_text())["users"] + members}))
        with (cluster.folder / "cluster.yaml").open("a") as config:
            config.write("\nliveness: {hung_after: 5m}\n")  # Otherwise the supervisor would kill a paused bank.
        cluster.run("up")
        yield cluster


def log_in(cluster, user, password=PASSWORD):
    """Return the cookies of a new session, or None."""
    form = {"user": user, "password": password}
    response = httpx.post(f"{cluster.console_url}/login", data=form, trust_env=False, timeout=30)
    assert response.status_code in (303, 401)
    return response.cookies or None


def is_logged_in(cluster, cookies):
    return httpx.get(f"{cluster.console_url}/security", cookies=cookies, trust_env=False, timeout=30).is_success


def post(page, path, **form):
    """Send a form that the page does not have."""
    token = page.locator("[name=csrf_token]").first.input_value()
    usual = {"csrf_token": token, "reason": "ticket 1", "operator_password": "dave123"}
    return page.request.post(path, form=usual | form)


def audited(cluster, **fields):
    return [each for each in read_lines(cluster.folder / "logs") if fields.items() <= each.items()]


def changes(cluster, user):
    """Return what was changed about a user, by whom and why, other than by an apply."""
    records = audited(cluster, action="change_user", about_user=user)
    return [
        (each["change"], each["actor"], each["reason"]) for each in records if each["reason"] != "cluster apply"
    ]


def fact(page, name):
    return page.locator(f"dt:text-is('{name}') + dd")


def type_password(page, password, repeated=None):
    page.get_by_label("Password", exact=True).fill(password)
    page.get_by_label("Password again").fill(repeated or password)
    type_own_password(page)


def type_own_password(page):
    """Type the operator's password, which every form has whose change is not protective."""
    expect(button(page, "Confirm")).to_be_visible()
    for field in page.get_by_label("Your own password").all():
        field.fill("dave123")


def finish(page, receipt, reason="ticket 1"):
    type_own_password(page)
    confirm(page, reason)
    expect(page.locator("#receipt")).to_have_text(receipt)
    page.get_by_role("link", name="Done").click()


def wait_until_opened(page, account):
    wait_until(lambda: page.reload() and page.get_by_role("link", name=account).count(), f"{account} is open")


def test_an_auditor_searches_and_pages_and_is_offered_no_action(cluster, open_page):
    page = open_page(cluster, "eve", "/users")
    page.get_by_label("Search").fill(" Member")
    button(page, "Search").click()
    expect(page.get_by_role("rowheader")).to_have_text(MEMBERS[:50])
    page.get_by_role("link", name="Next page").click()
    expect(page.get_by_role("rowheader")).to_have_text(MEMBERS[50:])
    expect(page.get_by_role("link", name=re.compile("Next page|Add a user"))).to_have_count(0)
    assert_finished(page)
    assert [page.request.get(path).status for path in ("/users?q=a%20b", "/users/member")] == [400, 404]
    page.goto("/users/Alice?verb=disable")
    expect(fact(page, "In users.json")).to_contain_text("yes")
    expect(page.locator("main form")).to_have_count(0)
    page.get_by_role("link", name="Balances").click()
    expect(page.get_by_role("rowheader")).to_have_text(["alice@HDFC", "alice@ICICI"])


@pytest.mark.parametrize("user", ["eve", "alice"])
def test_the_gateway_refuses_every_form_of_an_auditor_or_a_customer(cluster, open_page, user):
    page = open_page(cluster, user, "/security")
    form = {"role": "operator", "password": PASSWORD, "repeated": PASSWORD, "bank": "HDFC", "opening": "1"}
    for verb in (
        "add",
        "disable",
        "enable",
        "passwd",
        "limits",
        "role",
        "open",
        "end-sessions",
        "merchant",
        "no-merchant",
        "secure",
    ):
        response = post(
            page, "/users/mallory" if verb == "add" else "/users/member00", verb=verb, merchant_name="Shop", **form
        )
        assert (response.status, response.json()["code"]) == (403, "permission_denied"), verb
    assert changes(cluster, "mallory") == changes(cluster, "member00") == []
    statuses = {page.request.get(path).status for path in ("/users", "/users/_new", "/users/bob")}
    assert statuses == {200 if user == "eve" else 403}


def test_a_user_is_added_once_and_the_password_is_neither_shown_nor_stored(cluster, open_page):
    page = open_page(cluster, "dave", "/users")
    page.get_by_role("link", name="Add a user").click()
    for name, opening, error in (("bob", "1", "already a user bob"), ("Frank", "1.234", "balance at ICICI")):
        page.get_by_label("Name").fill(name)
        page.get_by_label("ICICI").fill(opening)
        button(page, "Add…").click()
        expect(page.locator(".notice.red")).to_contain_text(error)
    assert_finished(page)
    page.get_by_label("ICICI").fill("1,250.5")
    button(page, "Add…").click()
    page.get_by_role("link", name="Back").click()
    button(page, "Add…").click()
    expect(page.get_by_role("form", name="Add the customer frank")).to_contain_text(
        "ICICI opens an account with ₹1,250.50."
    )
    for passwords, error in (((PASSWORD, OTHER_PASSWORD), "differ"), (("frank2024!",), "easy to guess")):
        type_password(page, *passwords)
        confirm(page, HOSTILE)
        expect(page.locator(".answer")).to_contain_text(error)
        assert passwords[0] not in page.content()
    assert_finished(page)
    type_password(page, PASSWORD)
    with page.expect_request(is_submission) as sent:
        button(page, "Confirm").dblclick()
    expect(page.locator("#receipt")).to_have_text("Added frank")
    assert PASSWORD not in page.content()
    form = dict(parse_qsl(sent.value.post_data))
    assert "Added frank" in page.request.post(sent.value.url, form=form).text()
    other = form | {"password": OTHER_PASSWORD, "repeated": OTHER_PASSWORD}
    assert "already a user frank" in page.request.post(sent.value.url, form=other).text()
    assert changes(cluster, "frank") == [("created", "dave", HOSTILE)]
    assert log_in(cluster, "frank")
    page.get_by_role("link", name="Done").click()
    wait_until_opened(page, "frank@ICICI")
    expect(page.locator("dd")).to_have_text(
        ["customer", "no limit", "no limit", "1", re.compile("by dave$"), "no"]
    )
    expect(page.get_by_role("listitem")).to_have_text(["frank@ICICI opened with ₹1,250.50"])
    assert_finished(page)
    files = [path for path in cluster.folder.rglob("*") if path.is_file()]
    assert not [path for path in files if PASSWORD.encode() in path.read_bytes()]
    assert not [path for path in files if "logs" in path.parts and b"$argon2" in path.read_bytes()]


def test_each_change_of_access_ends_the_sessions_and_is_recorded(cluster, open_page):
    cookies, page = log_in(cluster, "member01"), open_page(cluster, "dave", "/users/member01")
    assert is_logged_in(cluster, cookies)
    button(page, "End sessions…").click()
    finish(page, "Ended the sessions of member01")
    assert not is_logged_in(cluster, cookies)
    for label, receipt, can_log_in in (("Disable…", "Disabled", False), ("Enable…", "Enabled", True)):
        button(page, label).click()
        finish(page, f"{receipt} member01")
        assert bool(cookies := log_in(cluster, "member01")) == can_log_in
    button(page, "To auditor…").click()
    finish(page, "Changed the role of member01")
    expect(fact(page, "Role")).to_have_text("auditor")
    assert not is_logged_in(cluster, cookies)
    assert post(page, "/users/member01", verb="disable", reason=" ").status == 400
    assert changes(cluster, "member01") == [
        (each, "dave", "ticket 1") for each in ("disabled", "enabled", "role changed")
    ]


def test_a_reset_whose_answer_was_lost_is_made_once_when_it_is_sent_again(cluster, open_page):
    page = open_page(cluster, "dave", "/users/member02")
    button(page, "Reset the password…").click()
    type_password(page, OTHER_PASSWORD)
    page.route("**/users/member02", lambda route: (route.fetch(), route.abort()), times=1)
    confirm(page, "forgotten")
    expect(page.locator("#toast")).to_contain_text("No response")
    cookies = log_in(cluster, "member02", OTHER_PASSWORD)
    finish(page, "Reset the password of member02", "forgotten")
    assert is_logged_in(cluster, cookies)
    assert not log_in(cluster, "member02")
    assert changes(cluster, "member02") == [("password changed", "dave", "forgotten")]


def test_an_operators_cookie_alone_resets_no_password(cluster, open_page):
    page = open_page(cluster, "dave", "/users")
    for user, typed in product(("member07", "dave"), ("", "a wrong guess")):
        form = {"verb": "passwd", "password": OTHER_PASSWORD, "repeated": OTHER_PASSWORD}
        assert post(page, f"/users/{user}", **form, operator_password=typed).status == 403
    assert changes(cluster, "member07") == changes(cluster, "dave") == []


def test_an_account_is_secured_without_the_operators_password(cluster, open_page):
    cookies, page = log_in(cluster, "member08"), open_page(cluster, "dave", "/users/member08")
    button(page, "Secure the account…").click()
    confirm(page, "phished")
    expect(page.locator("#receipt")).to_have_text("Secured the account of member08")
    expect(page.get_by_role("list", name="Revoked")).to_contain_text("Sessions ended: 1.")
    assert_finished(page)
    assert not is_logged_in(cluster, cookies)
    assert not log_in(cluster, "member08")
    assert changes(cluster, "member08") == [("secured", "dave", "phished")]


def test_limits_are_set_and_removed_one_by_one(cluster, open_page):
    page = open_page(cluster, "dave", "/users/member03?verb=limits&per_day=much")
    expect(page.locator(".notice.red")).to_contain_text("Limit per day")
    for typed, shown in (
        ({"Per payment": "0", "Per day": "1,00,000"}, ["₹0.00", "₹1,00,000.00"]),
        ({"Per payment": ""}, ["no limit", "₹1,00,000.00"]),
    ):
        for label, text in typed.items():
            page.get_by_label(label).fill(text)
        button(page, "Set limits…").click()
        expect(page.get_by_role("form")).to_contain_text("{} per payment, and {} per day".format(*shown))
        finish(page, "Set the limits of member03")
        expect(fact(page, "Per payment").or_(fact(page, "Per day"))).to_have_text(shown)


def test_an_account_is_pending_while_its_bank_is_paused_and_is_then_emptied_and_closed(cluster, open_page):
    page, bank = open_page(cluster, "dave", "/users/member04"), cluster.nodes()["HDFC"].pid
    page.get_by_label("Opening balance").fill("75")
    button(page, "Open…").click()
    os.kill(bank, signal.SIGSTOP)
    try:
        finish(page, "Ordered an account for member04")
        expect(page.get_by_role("listitem")).to_have_text(["member04@HDFC pending to be opened with ₹75.00"])
    finally:
        os.kill(bank, signal.SIGCONT)
    wait_until_opened(page, "member04@HDFC")
    expect(page.get_by_label("Bank").locator("option")).to_have_text(["ICICI"])
    page.get_by_role("link", name="member04@HDFC").click()
    page.get_by_label("Amount").fill("75")
    button(page, "Withdraw…").click()
    finish(page, "Withdrew ₹75.00 from member04@HDFC")
    expect(page.locator(".balances strong")).to_have_text(["₹0.00"] * 4)
    button(page, "Close…").click()
    finish(page, "Closed member04@HDFC")
    expect(page.locator("main .badge")).to_have_text("closed")


def test_an_operator_who_disables_themselves_is_logged_out(cluster, open_page):
    assert post(open_page(cluster, "dave", "/users"), "/users/member05", verb="role", role="operator").ok
    page = open_page(cluster, "", "/login")
    page.request.post("/login", form={"user": "member05", "password": PASSWORD}, max_redirects=0)
    page.goto("/users/member05?verb=disable")
    expect(page.locator(".notice.amber")).to_contain_text("you will be logged out")
    confirm(page, "leaving")
    expect(page).to_have_url("/login")
    assert page.request.get("/", max_redirects=0).status == 401
    assert changes(cluster, "member05")[-1] == ("disabled", "member05", "leaving")


# -- Last, because they change the demo users and the cluster's files -----------


def test_the_login_page_and_the_demo_load_leave_out_those_whose_password_no_longer_works(cluster, open_page):
    login, page = open_page(cluster, "", "/login"), open_page(cluster, "dave", "/users")
    offered = login.get_by_role("button", name="Log in as")
    expect(offered).to_have_count(6)
    assert post(page, "/users/alice", verb="passwd", password=PASSWORD, repeated=PASSWORD).ok
    assert post(page, "/users/charlie", verb="disable").ok
    login.reload()
    expect(offered).to_have_text(["Log in as dave", "Log in as bob", "Log in as shop", "Log in as eve"])
    assert post(page, "/chaos", action="load on").ok
    wait_until(lambda: len(audited(cluster, action="pay")) > 30, "every worker has paid")
    assert post(page, "/chaos", action="load off").ok
    accounts = {each[side] for each in audited(cluster, action="pay") for side in ("payer", "payee")}
    assert accounts == {"bob@HDFC", "bob@ICICI"}
    assert post(page, "/users/bob", verb="disable").ok
    assert "needs two accounts" in post(page, "/chaos", action="load on").text()


def restart_console(cluster):
    os.kill(pid := cluster.nodes()["console"].pid, signal.SIGKILL)

    def responds():
        try:
            return httpx.get(f"{cluster.console_url}/login", trust_env=False, timeout=DEADLINE_S).is_success
        except httpx.TransportError:
            return False

    wait_until(responds, f"another console than {pid} responds")


def test_a_new_console_without_users_json_accepts_an_open_form(cluster, open_page):
    page = open_page(cluster, "dave", "/users/member06?verb=disable")
    (cluster.folder / "users.json").unlink()
    restart_console(cluster)
    finish(page, "Disabled member06")


def test_outside_a_demo_nobody_is_enabled_with_a_demo_password(cluster, open_page):
    config = cluster.folder / "cluster.yaml"
    config.write_text(re.sub(r"(?m)^(demo|allow_demo_passwords): true", r"\1: false", config.read_text()))
    restart_console(cluster)
    page = open_page(cluster, "dave", "/users")
    assert post(page, "/users/charlie", verb="disable").ok
    assert "reset the password first" in post(page, "/users/charlie", verb="enable").text()
    assert not log_in(cluster, "charlie", "charlie123")
    assert post(page, "/users/charlie", verb="passwd", password=PASSWORD, repeated=PASSWORD).ok
    assert post(page, "/users/charlie", verb="enable").ok
    assert log_in(cluster, "charlie")


def test_a_merchant_is_set_and_removed(cluster, open_page):
    page = open_page(cluster, "dave", "/users/member59")
    page.get_by_label("Name that payers see").fill(HOSTILE)
    page.get_by_label("Origins").fill("https://a.example/")
    button(page, "Set the merchant…").click()
    expect(page.locator(".notice.red")).to_contain_text("an origin: https://a.example")
    assert_finished(page)
    page.get_by_label("Origins").fill("https://a.example http://localhost:8000")
    button(page, "Set the merchant…").click()
    expect(page.get_by_role("form", name="Set the merchant of member59")).to_contain_text(f"“{HOSTILE}”")
    finish(page, "Set the merchant of member59")
    expect(fact(page, "Merchant")).to_have_text(HOSTILE)
    expect(fact(page, "Origins")).to_have_text("https://a.example, http://localhost:8000")
    assert "http://localhost:8000" in cluster.run("user", "ls", "member59", "-o", "wide").stdout
    button(page, "Remove the merchant…").click()
    finish(page, "Removed the merchant of member59")
    expect(fact(page, "Role")).to_have_text("customer")
    expect(fact(page, "Merchant")).to_have_count(0)
    assert changes(cluster, "member59") == [("merchant changed", "dave", "ticket 1")] * 2
