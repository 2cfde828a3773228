"""A treasurer with an auditor's login finds the faults of a month, in a cluster made by `cluster init`.

To save screenshots and the printed page, set the environment variable SCREENSHOTS to a directory.
"""

import csv
import json
import os
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from nodes.core.funding.top_up import reference_of
from tests.support import camt
from tests.support.browser import Device, button, look_at
from tests.support.pages import HOSTILE
from tests.support.running_cluster import call
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster, pytest.mark.timeout(400)]

INIT = "init", "--name=Campus Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", "--free-ports"
PASSWORD = "seven green lanterns"
FORMULA = f"=1+1 {HOSTILE}"


@pytest.fixture
def campus(tmp_path):
    def run(*arguments, expect=0, **options):
        done = call(tmp_path, *map(str, arguments), **options)
        assert done.returncode == expect, done.stdout + done.stderr
        return done.stdout

    run(*INIT, f"--iban={camt.IBAN}", "--account-holder=Student Union")
    try:
        run("up")
        link = re.search(r"http\S+", run("user", "add", "tina", "--role", "auditor", "--invite"))[0]
        yield SimpleNamespace(folder=tmp_path, run=run, link=link, console_url=link.partition("/activate")[0])
    finally:
        call(tmp_path, "down")


def day(days_ago):
    return str(datetime.now(UTC).date() - timedelta(days_ago))


def upload(campus, content, *options, expect=0):
    (path := campus.folder / "statement.xml").write_bytes(content)
    campus.run("account", "deposit-statement", path, "--yes", *options, expect=expect)


def play_the_month(campus):
    """Return the statement of the day that was skipped."""
    run, anna, jonas = campus.run, reference_of("anna@UNI"), reference_of("jonas@UNI")
    for name in ("anna", "jonas"):
        run("user", "add", name, "--invite", "--account=UNI", f"--display-name={name.title()} Weber")
    run("user", "add", "desk", "--invite", "--account=UNI", "--merchant=Cash Desk", "--cashier")
    run("user", "passwd", "desk", stdin=PASSWORD)
    run("account", "deposit", "desk@UNI", "500", "--id=float", "--reason=float")
    run("shell", "-u", "desk", "-e", "pay anna@UNI 50 from UNI", password=PASSWORD)

    upload(campus, camt.file_of(camt.booking(day(4), "100", anna), camt.booking(day(4), "30", jonas)))
    skipped = camt.booking(day(3), "20", jonas)
    recall = camt.booking(day(2), "-30", jonas, camt.tag("RtrInf/Rsn/Cd", "FOCR"))
    fee = camt.booking(day(2), "-4.90", "Account fee")
    later = camt.file_of(recall, fee, opening="150")
    upload(campus, later, expect=1)
    upload(campus, later, "--correct=20", "--reason=a day is missing", expect=3)
    run("account", "deposit", "anna@UNI", "77", "--id=forged", "--by=mallory", f"--reason={FORMULA}")
    run("settlement", "close", "1")
    run("account", "deposit", "desk@UNI", "50", "--id=late", "--reason=handed in late")
    return camt.file_of(skipped, recall, fee, opening="130", last=day(0))


def amounts(page, *lines):
    return [page.locator(f"#{line} td").last.inner_text() for line in lines]


def open_items(page, line):
    page.locator(f"#{line}").get_by_role("link").click()
    expect(page.get_by_role("link", name="Back to the reconciliation")).to_be_visible()
    return page.get_by_label("Items").locator("tbody tr")


def go_back(page):
    page.get_by_role("link", name="Back to the reconciliation").click()


def download(page):
    text = page.request.get(page.get_by_role("link", name="Download CSV").get_attribute("href")).text()
    return list(csv.DictReader(text.removeprefix("\ufeff").splitlines()))


def assert_prints_on_one_sheet(page):
    page.set_viewport_size({"width": 1280, "height": 900})
    page.evaluate("() => { window.print = () => { window.isPrinted = true; }; }")
    button(page, "Print").click()
    assert page.evaluate("window.isPrinted")
    pdf = page.pdf(prefer_css_page_size=True)
    if folder := os.environ.get("SCREENSHOTS"):
        Path(folder, "reconciliation.pdf").write_bytes(pdf)
        page.screenshot(path=Path(folder, "reconciliation-desktop.png"), full_page=True)
    assert len(re.findall(rb"/Type /Page\b", pdf)) == 1


def log_in(link, page):
    Device(page)
    page.goto(link)
    button(page, "Create a passkey").click()
    page.get_by_role("link", name="Log in").click()
    button(page, "Log in with a passkey").click()
    expect(button(page, "Log out")).to_be_visible()


def assert_names_the_missing_days_and_the_late_hand_in(page):
    gap = f"{day(4)} to {day(2)}"
    correction = re.compile(f"{gap}.*a day is missing.*€20.00", re.DOTALL)
    expect(open_items(page, "corrections")).to_have_text([correction])
    page.goto("/top-ups")
    expect(page.locator(".gap")).to_contain_text(gap)
    page.goto("/reconciliation?window=1")
    expect(open_items(page, "cash_in_office").filter(has_text="Cash in the drawer")).to_contain_text(day(0))


def sign_the_month(campus, open_page):
    olga, omar = open_page(campus, "", "/login"), open_page(campus, "", "/login")
    for name, page in ("olga", olga), ("omar", omar):
        log_in(re.search(r"http\S+", campus.run("user", "add", name, "--role=operator", "--invite"))[0], page)
    olga.goto("/reconciliation?window=1")
    expect(olga.locator("#missing li")).to_have_id("missing-transfers")
    look_at(olga, "reconciliation-unsigned")
    olga.locator("[name=allow_unresolved]").check()
    olga.locator("#sign button").click()
    omar.goto(olga.locator("main a[href^='/proposals/']").first.get_attribute("href"))
    expect(omar.locator("main")).to_contain_text("-€111.90")
    look_at(omar, "reconciliation-proposal")
    button(omar, "Accept").click()
    wait_until(lambda: json.loads(campus.run("books", "1", "-o", "json"))["signature"], "the signature")


def assert_a_late_fee_changes_only_the_present(campus, page):
    def read_month():
        page.goto("/reconciliation?window=1")
        parts = page.locator("#signature, #surplus, #owed, #held, #explained, #count").all_inner_texts()
        return parts, download(page), campus.run("books", "1")

    signed = read_month()
    expect(page.locator("#signature")).to_contain_text(re.compile("olga.*omar"))
    expect(page.locator("#changed, #missing, #sign")).to_have_count(0)
    upload(campus, camt.file_of(camt.booking(day(0), "-1.25", "Late fee"), opening="115.10"))
    assert read_month() == signed
    assert amounts(page, "changes") == ["-€113.15"]
    assert_prints_on_one_sheet(page)
    look_at(page, "reconciliation-signed")
    expect(open_items(page, "other_debits").last).to_contain_text(
        re.compile("after the signature.* €1.25", re.DOTALL)
    )
    look_at(page, "reconciliation-signed-items")


def test_a_treasurer_finds_a_skipped_day_a_fee_a_recall_a_forged_deposit_and_late_cash(campus, open_page):
    missing_days, page = play_the_month(campus), open_page(campus, "", "/login")
    log_in(campus.link, page)
    page.goto("/settlement/1")
    page.get_by_role("link", name="Show the reconciliation").click()

    expect(page.locator("#surplus")).to_contain_text(re.compile("Shortfall -€91.90"))
    assert amounts(page, "owed", "held", "explained") == ["€257.00", "€165.10", "-€91.90"]
    expect(page.locator("#agreement")).to_be_visible()
    expect(page.locator("#missing-statements")).to_contain_text(day(0))
    assert amounts(page, "cash_in_office") == ["€50.00"]
    expect(page.locator("#cash_in_drawers, #count li")).to_have_count(0)
    expect(page.locator("#negative-cash")).to_have_count(0)
    expect(page.locator(".signatures")).not_to_contain_text("Cash counted")
    assert_prints_on_one_sheet(page)
    look_at(page, "reconciliation")
    printed = campus.run("books", "1", "-o", "csv").removeprefix("\ufeff")
    assert download(page) == list(csv.DictReader(printed.splitlines()))

    assert_names_the_missing_days_and_the_late_hand_in(page)
    go_back(page)
    debits = open_items(page, "other_debits")
    expect(debits.filter(has_text="-€4.90")).to_contain_text("Fee")
    expect(debits.filter(has_text="-€30.00")).to_contain_text(re.compile("Recall.*jonas@UNI", re.DOTALL))
    look_at(page, "reconciliation-items")
    for amount in ("-€4.90", "-€30.00"):
        debits.filter(has_text=amount).get_by_role("link").first.click()
        expect(page.get_by_role("heading", level=1)).to_contain_text(amount)
        page.go_back()
    go_back(page)
    forged = open_items(page, "other_deposits")
    expect(forged).to_have_text([re.compile(f"anna@UNI.*{re.escape(FORMULA)}.*mallory.*-€77.00", re.DOTALL)])
    assert [(row["amount"], row["note"]) for row in download(page)] == [("-77.00", f"'{FORMULA}")]
    [item] = json.loads(campus.run("books", "1", "--line=other_deposits", "-o", "json"))["items"]
    forged.get_by_role("link", name="Deposit").click()
    expect(page).to_have_url(re.compile(f"/payments/{item['transaction_id']}"))

    # The missing day fills the gap, and its transfer is credited after the close.
    upload(campus, missing_days, expect=3)
    page.goto("/top-ups")
    expect(page.locator(".imported, .gap")).to_have_count(1)
    page.goto("/reconciliation?window=1")
    assert amounts(page, "corrections", "waiting_credits", "explained") == ["€0.00", "€20.00", "-€111.90"]
    page.get_by_label("Period").select_option("Now")
    button(page, "Show").click()
    expect(page.locator("#count li")).to_have_text(["Office €50.00"])
    expect(page.locator(".signatures")).to_contain_text("Cash counted")
    expect(page.locator("#agreement")).to_be_visible()
    expect(page.locator("#coverage")).to_have_count(0)
    expect(open_items(page, "cash_in_office").filter(has_text="handed in late")).to_contain_text("€50.00")
    assert re.search(r"Shortfall +-€111\.90", campus.run("books"))

    # The office pays out more cash than the records say that it has.
    campus.run("account", "withdraw", "anna@UNI", "60", "--cash", "--id=payout", "--reason=payout")
    page.goto("/reconciliation")
    assert page.locator("#negative-cash").inner_text() in campus.run("books")
    assert_prints_on_one_sheet(page)

    sign_the_month(campus, open_page), assert_a_late_fee_changes_only_the_present(campus, page)
