"""What the pages of a closed loop leave out, and what its Overview begins with.

To save a screenshot of every page, set the environment variable SCREENSHOTS to a directory.
"""

import re
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from nodes.core.funding.top_up import reference_of
from tests.support import camt
from tests.support.browser import Device, button, look_at
from tests.support.running_cluster import call

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster, pytest.mark.timeout(400)]

INIT = "init", "--name=Campus Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", "--free-ports"
PASSWORD = "seven green lanterns"


@pytest.fixture(scope="module")
def campus(tmp_path_factory):
    folder = tmp_path_factory.mktemp("campus")

    def run(*arguments, **options):
        done = call(folder, *map(str, arguments), **options)
        assert done.returncode in (0, 3), done.stdout + done.stderr
        return done.stdout

    run(*INIT, f"--iban={camt.IBAN}", "--account-holder=Student Union")
    try:
        run("up")
        link = re.search(r"http\S+", run("user", "add", "olga", "--role", "operator", "--invite"))[0]
        for name, *options in ("anna",), ("cafe", "--merchant=Café"), ("desk", "--merchant=Desk", "--cashier"):
            run("user", "add", name, "--invite", "--account=UNI", *options)
            run("user", "passwd", name, stdin=PASSWORD)
        yield SimpleNamespace(folder=folder, run=run, link=link, console_url=link.partition("/activate")[0])
    finally:
        call(folder, "down")


def open_wallet(campus, open_page, user):
    page = open_page(campus, "", "/login", locale="de-DE")
    page.request.post("/login", form={"user": user, "password": PASSWORD})
    page.goto("/")
    return page


def links(page):
    return set(page.eval_on_selector_all("main a", "links => links.map(link => link.pathname)"))


def test_only_a_stall_is_offered_the_pages_for_developers(campus, open_page):
    anna, cafe = (open_wallet(campus, open_page, user) for user in ("anna", "cafe"))
    assert links(anna) & {"/send", "/account/api-keys"} == {"/send"}
    assert links(cafe) >= {"/account/api-keys", "/account/tills", "/account/requests"}
    look_at(anna, "wallet")
    for page, is_developer in (anna, False), (cafe, True):
        page.goto("/security?changed=true")
        assert bool(re.search("Shell|Webhook|API", page.inner_text("main"))) == is_developer
        expect(page.locator("li:has(.badge) strong")).to_have_text("Chrome, Linux")
    look_at(anna, "security")


def test_a_cashier_starts_at_the_cash_desk_and_reaches_her_history_and_her_passkeys(campus, open_page):
    page = open_wallet(campus, open_page, "desk")
    expect(page).to_have_url("/account/desk")
    look_at(page, "cash-desk")
    page.locator(".dock [href^='/account?']").click()
    expect(page.locator(".history")).to_be_visible()
    expect(page.locator(".more, [hx-get*=takings]")).to_have_count(0)
    expect(page.locator(".dock [href='/security'], [action='/logout']")).to_have_count(2)
    look_at(page, "cashier-history")


def check_member_page(page):
    page.goto("/users/anna")
    expect(page.locator("[name=role], [name=merchant_name]")).to_have_count(0)
    expect(button(page, "Replace a lost phone…")).to_be_visible()
    expect(page.locator("[value=secure]")).to_be_hidden()
    look_at(page, "member")
    page.locator("details:has([value=secure]) summary").click()
    button(page, "Disable…").click()
    expect(page.get_by_role("heading", name="Disable anna")).to_be_visible()
    page.goto("/users/cafe")
    expect(page.locator("[name=merchant_name]")).to_have_value("Café")


def check_list_without_a_bank(page):
    page.goto("/top-ups")
    form = page.locator("form:has([name=is_cash])")
    form.get_by_label("Name of the list").fill("allowance")
    form.get_by_label("Text for the members").fill("Allowance")
    content = b"account,amount\nAnna,5\ncafe@UNI,1\n"
    form.locator("[type=file]").set_input_files({"name": "list.csv", "mimeType": "text/csv", "buffer": content})
    button(form, "Preview").click()
    expect(form.locator("tbody tr")).to_contain_text(["anna@UNI", "cafe@UNI"])
    button(form, "Deposit").click()
    expect(page.get_by_role("link", name="View the proposal")).to_be_visible()


def check_months(page):
    month = f"{datetime.now(UTC):%B %Y}"
    page.get_by_role("link", name="Months").click()
    look_at(page, "months")
    page.get_by_role("link", name=month).click()
    expect(page.locator("h1")).to_have_text(month)
    expect(page.locator("main")).not_to_contain_text(re.compile("Debts|Banks|[Ww]indow"))
    look_at(page, "month")
    page.goto("/accounts")
    expect(page.locator("[name=bank]")).to_have_count(0)
    page.goto("/payments")
    expect(page.locator("[name=bank]")).to_have_count(0)
    page.locator("[name=window]").select_option(label=month)
    button(page, "Search").click()
    expect(page.locator("main h2")).to_contain_text(month)
    look_at(page, "payments")
    page.locator("tbody a[href^='/payments/']").first.click()
    expect(page.locator("[href='/settlement/1']")).to_have_text(month)


def check_leaver(campus, page):
    campus.run("user", "add", "lena", "--invite", "--account=UNI=5")
    page.goto("/users/lena")
    expect(page.locator(".stats strong")).to_be_visible()
    campus.run("user", "leave", "lena", "--reason=graduated", "--yes")
    page.goto("/overview")
    expect(page.locator("#attention [href='/payouts/new?bank=UNI#left-out']")).to_be_visible()
    page.goto("/users/lena")
    button(page, "Enable…").click()
    expect(page.locator("#left")).to_be_visible()
    look_at(page, "enable-a-leaver")
    page.locator("[name=reason]").fill("asked for her statement")
    page.locator("form:has([name=reason]) button.primary").click()
    page.get_by_role("link", name="View the proposal").click()
    expect(page.locator("main")).to_contain_text("has left")
    campus.run("user", "enable", "lena", "--reason=asked")
    page.goto("/users/lena")
    expect(page.locator("#left")).to_be_visible()
    look_at(page, "enabled-leaver")
    page.goto("/audit-log?user=lena")
    for action in "change_user", "withdrawal", "request":
        expect(page.locator(".records .badge", has_text=action).first).to_be_visible()
    look_at(page, "audit-log")


def test_staff_see_what_needs_attention_first_and_nothing_of_a_switch_between_banks(campus, open_page):
    page = open_page(campus, "", "/login")
    Device(page)
    page.goto(campus.link)
    button(page, "Create a passkey").click()
    page.get_by_role("link", name="Log in").click()
    button(page, "Log in with a passkey").click()
    attention = page.locator("#attention")
    expect(attention).to_be_visible()
    expect(attention).not_to_contain_text("Checking")
    expect(page.locator("#attention a, .diagram, #charts, [href='/in-doubt']")).to_have_count(0)
    expect(page.locator("main")).not_to_contain_text(re.compile("Epoch|p50|In doubt"))

    check_member_page(page)
    check_list_without_a_bank(page)
    day = str(datetime.now(UTC).date() - timedelta(1))
    bookings = camt.booking(day, "20", reference_of("anna@UNI")), camt.booking(day, "7", "for my daughter")
    (statement := campus.folder / "statement.xml").write_bytes(camt.file_of(*bookings))
    campus.run("account", "deposit-statement", statement, "--yes")
    campus.run("account", "deposit", "anna@UNI", "77", "--id=forged", "--reason=forged")
    campus.run("shell", "-u", "anna", "-e", "pay cafe@UNI 3 from UNI", password=PASSWORD)
    check_months(page)

    wallet = open_wallet(campus, open_page, "anna")
    wallet.goto("/account/payout")
    wallet.locator("[name=iban]").fill("DE02120300000000202051")
    wallet.locator("[name=holder]").fill("Anna Weber")
    wallet.locator("[type=password]").fill(PASSWORD)
    wallet.locator("main button.primary").click()
    expect(wallet.locator("[action='/account/payout/cancel']")).to_be_visible()

    check_leaver(campus, page)
    page.goto("/overview")
    for path in "/proposals", "/top-ups#unmatched", "/payouts/new?bank=UNI", "/reconciliation":
        expect(attention.locator(f"[href='{path}']")).to_be_visible(timeout=60_000)
    tops = [page.locator(part).bounding_box()["y"] for part in ("#attention", "#sales", "#ledgers")]
    assert tops == sorted(tops)
    look_at(page, "overview")

    campus.run("chaos", "pause", "UNI", "--hold")
    page.reload()
    expect(attention.locator(".red")).to_contain_text("UNI")
    expect(attention.locator("[href='/top-ups#unmatched']")).to_be_visible()
    look_at(page, "overview-with-the-bank-down")
    campus.run("chaos", "resume", "UNI")


def test_cash_is_paid_out_once_on_both_screens_and_not_while_a_top_up_may_be_recalled(campus, open_page):
    def show_code(amount):
        desk.locator("[name=amount]").fill(amount)
        desk.locator("form.start button").click()
        expect(desk.locator(".qr-code")).to_be_visible()
        listed = campus.run("shell", "-u", "desk", "-o", "json", "-e", "request ls", password=PASSWORD)
        member.goto(re.search(r"/pay/[\w-]+", listed)[0])
        expect(member.locator("#cash")).to_be_visible()

    campus.run("account", "deposit", "desk@UNI", "100", "--id=float", "--reason=float")
    campus.run("shell", "-u", "desk", "-e", "pay anna@UNI 50 from UNI", password=PASSWORD)
    desk, member = (open_wallet(campus, open_page, user) for user in ("desk", "anna"))
    desk.locator("#pay-out").click()
    show_code("20")
    look_at(desk, "payout-code")
    look_at(member, "payout-approval")
    member.locator("form.approval button.primary").click()
    expect(member.locator("main h1")).to_contain_text("20,00")
    member.reload()
    look_at(member, "payout-receipt")
    expect(desk.locator("#screen")).to_have_attribute("data-state", "paid")
    look_at(desk, "payout-confirmed")
    desk.locator("form.next button").click()

    recall = camt.booking(str(datetime.now(UTC).date()), "-20", reference_of("anna@UNI"))
    (statement := campus.folder / "recall.xml").write_bytes(camt.file_of(recall, opening="27"))
    campus.run("account", "deposit-statement", statement, "--yes")
    show_code("5")
    member.locator("form.approval button.primary").click()
    expect(member.locator(".notice.red")).to_be_visible()
    expect(desk.locator("#declined")).to_be_visible()
    look_at(member, "payout-stopped")
    look_at(desk, "payout-declined")
    desk.goto("/account/desk")
    expect(desk.locator(".drawer strong")).to_contain_text("30,00")
    look_at(desk, "cash-desk-after-a-payout")
