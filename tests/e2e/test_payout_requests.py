"""A member asks for her balance in a browser, and staff enter a stall's IBAN.

With SCREENSHOTS set to a folder, each page that is checked at a phone's width is also saved there.
"""

import json
import re

import pytest
from playwright.sync_api import expect

from tests.support.browser import PHONE, Device, assert_accessible, button, look_at
from tests.support.running_cluster import RunningCluster
from tests.support.smtp import SmtpServer, link_in

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

OPERATORS, HERS, OTHER = "DE89 3704 0044 0532 0130 00", "DE02 1203 0000 0000 2020 51", "AT61 1904 3002 3457 3201"
HOLDER = "Zoë <b>Müller</b>"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with (
        SmtpServer(tmp_path_factory.mktemp("mail") / "smtp") as server,
        RunningCluster(tmp_path_factory.mktemp("payouts"), is_test=True, is_web=True, has_sbi=False) as cluster,
    ):
        cluster.mail = server
        server.configure(cluster.folder, language="de")
        config = cluster.folder / "cluster.yaml"
        settings = f"    iban: {OPERATORS}\n    account_holder: Union\n"
        config.write_text(re.sub(r"(?m)^  HDFC:\n", rf"\g<0>{settings}", config.read_text()))
        cluster.run("up")
        cluster.run("payout", "confirm-account", "--bank=HDFC", "--no-statements")
        yield cluster


def show_iban(cluster, user, *options):
    return json.loads(cluster.run("user", "iban", user, *options, "-o", "json").stdout)["iban"]


def ask(page, iban, password=""):
    page.locator("[name=iban]").fill(iban)
    page.locator("[name=holder]").fill(HOLDER)
    if password:
        page.locator("[name=password]").fill(password)
    page.locator(".payout button.primary").click()


@pytest.mark.ci
def test_a_member_asks_with_her_password_sees_the_request_at_home_and_cancels_it(cluster, open_page):
    page = open_page(cluster, "alice", "/account", viewport=PHONE, locale="de-DE")
    page.locator(".more [href='/account/payout']").click()
    for iban, hint in (HERS.replace("51", "15"), "Tippfehler"), (OPERATORS, "Aufladen"):
        ask(page, iban, "alice123")
        expect(page.locator("form .mistake")).to_contain_text(hint)
    look_at(page, "payout-form")
    assert_accessible(page)
    ask(page, HERS, "a guess")
    expect(page.locator("form .mistake")).to_contain_text("Passwort")
    ask(page, HERS.lower(), "alice123")
    expect(page.locator("#request")).to_contain_text(HOLDER)
    look_at(page, "payout-request")

    page.goto("/account")
    expect(page.locator(".open-request")).to_contain_text(HERS)
    look_at(page, "payout-home")
    page.locator(".open-request a").click()
    page.locator("#request button").click()
    expect(page.locator("[name=iban]")).to_have_value("")
    assert not show_iban(cluster, "alice")
    logs = "".join(file.read_text() for file in (cluster.folder / "logs").glob("*.*") if file.is_file())
    assert "request_payout" in logs
    assert not re.search("1203 ?0000|ller</b>", logs)


def test_a_member_with_a_passkey_confirms_her_iban_with_it_and_follows_her_payout(cluster, open_page, tmp_path):
    page = open_page(cluster, "bob", "/security", viewport=PHONE)
    Device(page)
    form = page.get_by_role("form", name="Replace your password")
    form.get_by_label("Name of the passkey").fill("Phone")
    form.get_by_label("Your password").fill("bob123")
    button(page, "Add a passkey").click()
    expect(page.get_by_text("Your passkey has replaced your password")).to_be_visible()
    page.goto("/account/payout")
    ask(page, OTHER)
    expect(page.locator("#request")).to_contain_text(OTHER)
    assert show_iban(cluster, "bob") == OTHER.replace(" ", "")

    cluster.run("payout", "run", "--members", "--bank", "HDFC", "--out", str(tmp_path), "--yes")
    page.locator("#request button").click()
    expect(page.locator("#too-late")).to_be_visible()
    expect(page.locator(".payout form")).to_have_count(0)
    expect(page.get_by_role("list", name="Latest payouts")).to_contain_text("On its way")
    look_at(page, "payout-open")
    assert_accessible(page)
    page.set_extra_http_headers({"Accept-Language": "de"})
    for path in "/account/statement", "/account":
        page.goto(path)
        expect(page.locator(".memo").get_by_text("Auszahlung", exact=True)).to_be_visible()
    look_at(page, "payout-history")
    page.locator(".history .title a").first.click()
    expect(page.locator("#memo")).to_have_text("Auszahlung")


def test_a_member_reads_one_date_for_her_hold_and_is_told_to_ask_again_after_a_new_link(cluster, open_page):
    address, password = "nina@uni.example", "seven green lanterns"
    cluster.run("user", "add", "nina", "--account=HDFC=5", f"--contact={address}", "--invite")
    page = open_page(cluster, "", viewport=PHONE, locale="de-DE")

    def set_password():
        for name in "new_password", "repeated":
            page.locator(f"[name={name}]").fill(password)
        page.locator("[name=repeated]").press("Enter")
        page.wait_for_url("**/account*")

    page.goto(link_in(cluster.mail.wait_for(address)))
    set_password()
    page.goto("/account/payout")
    ask(page, HERS, password)
    [until] = re.findall(r"\d\d\.\d\d\.\d{4}, \d\d:\d\d", page.locator("#held").inner_text())
    expect(page.locator("#request")).to_contain_text(until)
    look_at(page, "payout-held")
    page.goto("/account")
    expect(page.locator(".open-request")).to_contain_text(until)
    look_at(page, "payout-held-home")
    staff = open_page(cluster, "dave", "/payouts/new?bank=HDFC", viewport=PHONE)
    expect(staff.locator("#left-out")).to_contain_text(until[-5:])
    look_at(staff, "payout-held-preview")

    cluster.run("user", "invite", "nina")
    page.goto(link_in(cluster.mail.wait_for(address, 2)))
    expect(page.locator("#voids-request")).to_be_visible()
    look_at(page, "payout-new-link")
    set_password()
    expect(page.locator(".voided-request")).to_be_visible()
    look_at(page, "payout-voided-home")
    page.locator(".voided-request a").click()
    expect(page.locator("#voided")).to_be_visible()
    look_at(page, "payout-voided")
    assert "Auszahlung" in cluster.mail.wait_for(address, 3).get_content()


def test_staff_enter_a_stalls_iban_which_the_stall_can_only_read(cluster, open_page):
    cluster.run("user", "iban", "bob", "--set", HERS, "--account-holder", "Mallory", expect=1)
    assert show_iban(cluster, "shop", "--set", OTHER, "--account-holder", "Shop", "--bank", "HDFC")
    page = open_page(cluster, "dave", "/users/shop")
    page.locator("#iban summary").click()
    page.get_by_label("Reason for the IBAN").fill("new bank")
    page.locator("[name=holder]").fill(HOLDER)
    for iban, part in (OPERATORS, ".mistake"), (HERS, ".facts"):
        page.locator("[name=iban]").fill(iban)
        page.locator("#iban [name=operator_password]").fill("dave123")
        button(page, "Set the IBAN").click()
        expect(page.locator(f"#iban {part}")).to_contain_text(HOLDER if iban == HERS else "IBAN")
    page.locator("#iban summary").click()
    look_at(page, "payout-staff")
    assert_accessible(page)

    stall = open_page(cluster, "shop", "/account/payout", viewport=PHONE)
    expect(stall.locator(".payout")).to_contain_text(HERS)
    expect(stall.locator(".payout form")).to_have_count(0)
    look_at(stall, "payout-stall")
    page.get_by_label("Reason for the IBAN").fill("closed")
    button(page, "Remove the IBAN").click()
    expect(page.locator("#iban .facts")).to_have_count(0)
