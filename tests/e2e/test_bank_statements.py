"""Staff without a shell credit a campus's top-ups from bank statements, in a cluster made by `cluster init`.

To save screenshots, set the environment variable SCREENSHOTS to a directory.
"""

import json
import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from datetime import date, timedelta
from decimal import Decimal
from secrets import token_urlsafe
from types import SimpleNamespace
from uuid import uuid4

import pytest
from playwright.sync_api import expect

from interbank.deadlines import deadlines
from interbank.v1.bank_statement_pb2 import ListUnmatchedTransfersRequest
from interbank.v1.payout_pb2 import PayoutRun, PlanPayoutRunRequest
from nodes.core.closed_loop.payouts import Note, end_to_end_id
from nodes.core.funding.top_up import reference_of
from nodes.presentation.payouts import NOTE_TEXTS, warn_of_execution
from orchestrator.admin.client import connect_gateway
from orchestrator.config.cluster_yaml import load_config
from tests.support import camt
from tests.support.browser import Device, button, confirm, look_at
from tests.support.payout_evidence import vouch_for_accounts
from tests.support.running_cluster import call
from tests.support.timing import wait_until
from tests.support.workbooks import xlsx

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(400)]

INIT = "init", "--name=Campus Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", "--free-ports"
MEMBERS = [f"m{number}" for number in range(20)]


@pytest.fixture(scope="module")
def campus(tmp_path_factory):
    folder = tmp_path_factory.mktemp("campus")

    def run(*arguments, expect=0):
        done = call(folder, *map(str, arguments))
        assert expect in (None, done.returncode), done.stdout + done.stderr
        return done.stdout

    run(*INIT, f"--iban={camt.IBAN}", "--account-holder=Student Union")
    with (folder / "cluster.yaml").open("a") as config:
        config.write("liveness: {hung_after: 5m}\n")  # One test pauses the bank.
    try:
        run("up")
        rows = [f"{name},UNI,Anna Schmidt,{name}@campus.example" for name in MEMBERS]
        (folder / "members.csv").write_text("\n".join(["name,bank,display_name,email", *rows]))
        run("user", "import", folder / "members.csv", "--links", folder / "links.csv")
        links = {
            name: re.search(r"http\S+", run("user", "add", name, "--role", "operator", "--invite"))[0]
            for name in ("olga", "omar")
        }
        console_url = links["olga"].partition("/activate")[0]
        yield SimpleNamespace(folder=folder, run=run, links=links, console_url=console_url, passkeys={})
    finally:
        call(folder, "down")


@pytest.fixture
def operators(campus, open_page):
    """Provide the pages of Olga and Omar, who have logged in with their passkeys."""
    pages = []
    for name, link in campus.links.items():
        pages.append(page := open_page(campus, "", "/login"))
        device = Device(page, campus.passkeys.get(name, ()))
        if name not in campus.passkeys:
            page.goto(link)
            button(page, "Create a passkey").click()
            page.get_by_role("link", name="Log in").click()
        button(page, "Log in with a passkey").click()
        expect(button(page, "Log out")).to_be_visible()
        page.device = device
    yield pages
    campus.passkeys = {name: page.device.credentials for name, page in zip(campus.links, pages, strict=True)}


class RealBank:
    """Writes the statements that continue the account, wherever earlier tests have left it."""

    def __init__(self, campus):
        with connect_gateway(load_config(campus.folder / "cluster.yaml")) as gateway:
            [account] = gateway.call(ListUnmatchedTransfersRequest()).accounts
        self.start = date.fromisoformat(account.imported_through or "2026-03-01")
        self.opening = Decimal(account.balance_minor) / 100

    def day(self, number):
        return str(self.start + timedelta(number))

    def transfer(self, text, amount, day, *content):
        return camt.booking(self.day(day), amount, text, camt.tag("RltdPties/Dbtr/Nm", "Anna Schmidt"), *content)

    def top_up(self, member, amount, day):
        return self.transfer(f"Top-up {reference_of(f'{member}@UNI').lower()}", amount, day)

    def file(self, *entries, after=(), **options):
        """Return a statement that begins after the entries ``after``."""
        return camt.file_of(*entries, opening=self.opening + camt.total(*after), **options)


@pytest.fixture
def bank(campus):
    return RealBank(campus)


def balances(campus):
    accounts = json.loads(campus.run("account", "ls", "-o", "json"))["accounts"]
    return {each["account"].removesuffix("@UNI"): int(each.get("posted_minor", 0)) for each in accounts}


def gains(campus, before):
    return {name: minor - before[name] for name, minor in balances(campus).items() if minor != before[name]}


def choose(form, *contents):
    files = [{"name": f"upload{n}", "mimeType": "text/plain", "buffer": data} for n, data in enumerate(contents)]
    form.locator("[type=file]").set_input_files(files)
    form.get_by_role("button", name="Preview").click()


def preview(page, *contents):
    page.goto("/top-ups")
    choose(form := page.get_by_role("form", name="Upload a bank statement"), *contents)
    return form


def node_pids(campus):
    return {
        node["name"]: node["pid"] for node in json.loads(campus.run("status", "-o", "json", expect=None))["nodes"]
    }


def accept(proposer, approver):
    approver.goto(proposer.get_by_role("link", name="View the proposal").get_attribute("href"))
    button(approver, "Accept").click()
    expect(approver.get_by_text("The change has taken effect")).to_be_visible()


@pytest.mark.ci
def test_overlapping_statements_credit_each_transfer_once_and_staff_assign_the_rest(campus, operators, bank):
    (olga, omar), before = operators, balances(campus)
    monday = [
        bank.top_up("m1", "20.00", 2),
        bank.top_up("m1", "20.00", 2),
        bank.transfer("lunch money", "7.00", 2),
    ]
    ignored = [bank.transfer("account fee", "-5.00", 2), bank.top_up("m3", "6.00", 2).replace("BOOK", "PDNG")]
    form = preview(olga, bank.file(*monday, *ignored))
    expect(form.locator("summary")).to_contain_text(["€40.00 in 2", "€7.00 in 1", "2"])
    form.locator("#earlier-cash summary").click()
    form.get_by_label("Cash paid in earlier").fill("123.45")
    form.get_by_label("Cash paid in earlier").press("Enter")  # This previews again, and keeps the answer.
    expect(form.locator("[name=earlier_cash]")).to_have_attribute("value", "123.45")
    look_at(olga, "statement-preview")
    button(olga, "Import the statement").click()
    expect(olga.get_by_text("Waiting for a second operator")).to_be_visible()
    assert not gains(campus, before)
    own_copy = preview(omar, bank.file(*monday, *ignored)).locator("#fingerprint").inner_text()
    accept(olga, omar)
    expect(omar.locator(".facts")).to_contain_text(own_copy)
    expect(omar.locator(".facts")).to_contain_text("€123.45")
    look_at(omar, "statement-proposal")
    assert gains(campus, before) == {"m1": 4000}

    # The daily job gets a later export, in another version of the format.
    (path := campus.folder / "week.xml").write_bytes(
        bank.file(*monday, *ignored, bank.top_up("m2", "30.00", 3), name="camt.053.001.04")
    )
    report = json.loads(campus.run("account", "deposit-statement", path, "--yes", "-o", "json", expect=3))
    assert [len(report[name]) for name in ("credited", "credited_earlier", "unmatched")] == [1, 2, 1]
    expect(preview(omar, path.read_bytes())).to_contain_text("nothing new")

    olga.goto("/top-ups")
    look_at(olga, "top-ups")
    olga.locator("#unmatched").get_by_role("link", name="Anna Schmidt").click()
    olga.get_by_label("Search").fill("m4@campus")
    button(olga, "Search").click()
    expect(olga.get_by_role("link", name="Choose")).to_have_count(1)
    look_at(olga, "transfer")
    olga.get_by_role("link", name="Choose").click()
    expect(olga.get_by_role("form", name="Credit €7.00")).to_be_visible()
    confirm(olga, "she called")
    accept(olga, omar)
    olga.goto("/top-ups")
    expect(olga.locator("#unmatched").get_by_role("link")).to_have_count(0)
    campus.run("account", "deposit-statement", path, "--yes")
    early = bank.transfer("a donation", "3.00", 1)
    older = camt.file_of(early, opening=bank.opening - 3)
    form = preview(olga, path.read_bytes(), older, bank.file(*monday, *ignored))
    expect(form.locator("#early")).to_contain_text("€3.00")
    expect(form).to_contain_text("nothing new")
    assert gains(campus, before) == {"m1": 4000, "m2": 3000, "m4": 700}


@pytest.mark.ci
def test_only_staff_credit_what_was_declined_and_a_return_leads_to_its_deposit(campus, operators, bank):
    (olga, omar), before, path = operators, balances(campus), campus.folder / "declined.xml"
    member = next(name for name in reversed(MEMBERS) if reference_of(f"{name}@UNI")[4] == "0")
    reference = reference_of(f"{member}@UNI")
    entries = bank.transfer(reference[:4] + reference[5:], "50.00", 1), bank.top_up(member, "5.00", 1)
    path.write_bytes(bank.file(*entries))
    campus.run("account", "freeze", f"{member}@UNI", "--reason", "a test")
    campus.run("account", "deposit-statement", path, "--yes", expect=3)
    campus.run("account", "unfreeze", f"{member}@UNI", "--reason", "a test")
    campus.run("account", "deposit-statement", path, "--yes", expect=3)
    expect(preview(olga, path.read_bytes())).to_contain_text("nothing new")
    olga.goto("/top-ups")
    for amount in "€50.00", "€5.00":
        olga.get_by_label(f"Tick {amount}").check()
    look_at(olga, "top-ups-ticked")
    button(olga, "Credit the ticked…").click()
    expect(olga.get_by_role("form", name="Credit €55.00 in 2")).to_be_visible()
    look_at(olga, "credit-several")
    confirm(olga, "the account is open again")
    expect(olga.get_by_text("Waiting for a second operator")).to_be_visible()
    assert not gains(campus, before)
    accept(olga, omar)
    campus.run("account", "deposit-statement", path, "--yes")

    returned = bank.transfer(reference, "-50.00", 2, camt.tag("RtrInf/Rsn/Cd", "FOCR"))
    path.write_bytes(bank.file(returned, after=entries))
    report = json.loads(campus.run("account", "deposit-statement", path, "--yes", "-o", "json", expect=3))
    assert [row["account"] for row in report["to_dismiss"]] == [f"{member}@UNI"]
    assert gains(campus, before) == {member: 5500}
    olga.goto(f"/top-ups/{report['to_dismiss'][0]['id']}")
    expect(olga.locator("#recalled")).to_contain_text(f"{member}@UNI")
    look_at(olga, "reversal")
    olga.locator("#recalled").get_by_role("link", name="The deposit").click()
    expect(olga.locator("main")).to_contain_text("€50.00")


def test_a_top_up_that_a_dismissed_debit_may_have_taken_back_needs_a_tick(campus, operators, bank):
    (olga, omar), before, path = operators, balances(campus), campus.folder / "sent-back.xml"
    path.write_bytes(bank.file(bank.top_up("m3", "21.00", 1), bank.top_up("m3", "-21.00", 2)))
    campus.run("account", "freeze", "m3@UNI", "--reason", "a test")
    report = json.loads(campus.run("account", "deposit-statement", path, "--yes", "-o", "json", expect=3))
    campus.run("account", "unfreeze", "m3@UNI", "--reason", "a test")
    campus.run("payout", "dismiss", report["to_dismiss"][0]["id"], "--keep-payouts", "--reason", "not credited")
    olga.goto(f"/top-ups/{report['unmatched'][0]['id']}?account=m3@UNI")
    olga.get_by_label("I have checked").check()
    look_at(olga, "credit-despite-debit")
    confirm(olga, "the debit was something else")
    expect(olga.get_by_text("Waiting for a second operator")).to_be_visible()
    accept(olga, omar)
    assert gains(campus, before) == {"m3": 2100}


@pytest.mark.ci
def test_one_proposal_dismisses_the_recalled_cents_of_all_pages_but_not_a_real_recall(campus, operators, bank):
    (olga, omar), path, recall = operators, campus.folder / "cents.xml", camt.tag("RtrInf/Rsn/Cd", "FOCR")
    entries = []
    for text, amount in [("hello", "0.01"), (reference_of("m2@UNI"), "0.01")] * 60 + [
        (reference_of("m3@UNI"), "2")
    ]:
        entries.append((bank.transfer(text, amount, 1), bank.transfer(text, f"-{amount}", 2, recall)))
    credited, recalled = zip(*entries, strict=True)
    for content in bank.file(*credited), bank.file(*recalled, after=credited):
        path.write_bytes(content)
        campus.run("account", "deposit-statement", path, "--yes", expect=3)
    olga.goto("/top-ups")
    olga.locator("#all-pages summary").click()
    olga.get_by_label("Each of at most").fill("0.01")
    button(olga, "Dismiss them…").click()
    expect(olga.get_by_role("form", name="Dismiss 120 entries")).to_be_visible()
    look_at(olga, "dismiss-several")
    confirm(olga, "a stranger's cents")
    accept(olga, omar)
    look_at(omar, "dismiss-several-proposal")
    report = json.loads(campus.run("account", "deposit-statement", path, "--yes", "-o", "json", expect=3))
    assert [row["amount_minor"] for row in report["to_dismiss"]] == [200]

    olga.goto("/top-ups/several?verb=dismiss&kind=recalls")
    confirm(olga, "they have paid it back")
    accept(olga, omar)
    campus.run("account", "deposit-statement", path, "--yes")


@pytest.mark.ci
def test_a_skipped_day_is_refused_until_it_is_corrected_and_a_later_download_fills_it(campus, operators, bank):
    (olga, omar), before = operators, balances(campus)
    days = [bank.top_up("m8", "8.00", 1), bank.top_up("m9", "9.00", 2), bank.transfer("cash", "300.00", 3)]
    first, skipped, third = (bank.file(day, after=days[:n], name=camt.REPORT) for n, day in enumerate(days))
    (path := campus.folder / "days.zip").write_bytes(camt.zip_of({"a.xml": third, "b.xml": first}))
    refusal = json.loads(campus.run("account", "deposit-statement", path, "-y", "-o", "json", expect=1))["refusal"]
    assert (refusal["code"], refusal["difference_minor"]) == ("does_not_continue", 900)
    form = preview(olga, third, first)
    expect(form.locator("#refusal")).to_contain_text("€9.00")
    expect(form.get_by_role("button", name="Import")).to_have_count(0)
    look_at(olga, "statement-refusal")
    assert not gains(campus, before)

    form.locator("#correction summary").click()
    form.get_by_label("Reason").fill("The bank has lost a day")
    button(olga, "Check the correction").click()
    expect(button(olga, "Import with the correction")).to_be_visible()
    look_at(olga, "statement-correction")
    button(olga, "Import with the correction").click()
    accept(olga, omar)
    expect(omar.locator(".facts")).to_contain_text("The bank has lost a day")
    assert not gains(campus, before)

    olga.goto("/top-ups")
    expect(olga.locator(".imported")).to_contain_text(bank.day(3))
    olga.locator("#unmatched tr", has_text="€300.00").get_by_role("link").click()
    transfer_url = olga.url
    for answer in "Our own money, or interest", "Cash that we paid in":
        olga.get_by_label("What was this money?").select_option(label=answer)
        look_at(olga, "transfer-dismissal")
        confirm(olga, "the treasurer says so")
        accept(olga, omar)
        olga.goto(transfer_url)
        expect(olga.locator("#disposition")).to_have_text(answer)

    (late := campus.folder / "late.xml").write_bytes(skipped)
    report = json.loads(campus.run("account", "deposit-statement", late, path, "-y", "-o", "json", expect=None))
    assert [row["account"] for row in report["credited"] + report["unmatched"]] == ["m9@UNI", "m8@UNI"]


@pytest.mark.ci
def test_staff_are_told_of_a_skipped_day_whose_entries_cancel(campus, operators, bank):
    def numbered(number, *entries, **options):
        return bank.file(*entries, **options).replace(b"<Acct>", b"<ElctrncSeqNb>%d</ElctrncSeqNb><Acct>" % number)

    before, path = balances(campus), campus.folder / "days.zip"
    tuesday = next(number for number in range(2, 9) if date.fromisoformat(bank.day(number)).weekday() == 1)
    days = [
        numbered(700, first=bank.day(1), last=bank.day(tuesday - 1)),
        numbered(701, bank.top_up("m11", "12.00", tuesday), bank.transfer("fee", "-12.00", tuesday)),
        numbered(702, last=bank.day(tuesday + 1)),
    ]
    form = preview(operators[0], days[0], days[2])
    expect(form.locator("#refusal")).to_contain_text(bank.day(tuesday))
    look_at(operators[0], "statement-skips-days")
    form = preview(operators[0], days[0], bank.file(last=bank.day(tuesday + 1)))
    expect(form.locator("#skipped")).to_contain_text(bank.day(tuesday))
    look_at(operators[0], "statement-perhaps-skips-days")
    for files, code in (days[::2], 1), (days, 0):
        path.write_bytes(camt.zip_of({f"{number}.xml": file for number, file in enumerate(files)}))
        campus.run("account", "deposit-statement", path, "--yes", expect=code)
    assert gains(campus, before) == {"m11": 1200}


def test_the_command_imports_a_statement_that_does_not_add_up_only_with_its_difference(campus, bank):
    before, path = balances(campus), campus.folder / "trimmed.xml"
    path.write_bytes(bank.file(bank.top_up("m10", "10.00", 1), closing=bank.opening + Decimal("5.10")))
    command = "account", "deposit-statement", path, "--yes"
    campus.run(*command, "--dry-run", expect=1)
    campus.run(*command, "--correct", "-4.90", expect=2)
    campus.run(*command, "--correct", "4.90", "--reason", "a fee", expect=1)
    assert not gains(campus, before)
    for _ in range(2):
        campus.run(*command, "--correct", "-4.90", "--reason", "a fee", "--earlier-cash", "7", expect=3)
    assert not gains(campus, before), "the balance does not vouch for the top-up"
    assert RealBank(campus).opening == bank.opening + Decimal("5.10")


def test_a_bad_file_is_explained_and_a_file_that_was_swapped_after_its_preview_is_previewed_again(
    campus, operators, bank
):
    olga, entry = operators[0], bank.top_up("m5", "1.00", 5)
    other_account = camt.document(camt.statement(entry, account=camt.tag("IBAN", "NL91ABNA0417164300")))
    hostile = bank.file(entry, prolog='<!DOCTYPE x [<!ENTITY e SYSTEM "file:///etc/passwd">]>')
    misdeclared = bank.file(entry, prolog='<?xml version="1.0" encoding="UTF-16"?>')
    one_bad = camt.zip_of({"good.xml": bank.file(entry), "bad.xml": bank.file(entry)[:-9]})
    for content in other_account, hostile, misdeclared, one_bad:
        expect(preview(olga, content).locator(".notice.red")).to_be_visible()
        expect(button(olga, "Import the statement")).to_have_count(0)
    expect(preview(olga, bank.file(last=bank.day(1))).get_by_role("button", name="Import")).to_be_visible()
    form = preview(olga, bank.file(entry))
    expect(form).to_contain_text("€1.00 in 1")
    swapped = {"name": "upload", "mimeType": "text/xml", "buffer": bank.file(bank.top_up("m5", "900.00", 5))}
    form.locator("[type=file]").set_input_files(swapped)
    button(olga, "Import the statement").click()
    expect(form).to_contain_text("€900.00 in 1")
    expect(olga.get_by_text("Waiting for a second operator")).to_have_count(0)


def test_a_list_that_the_page_has_deposited_is_complete_for_the_command_too(campus, operators):
    (olga, omar), before = operators, balances(campus)
    (path := campus.folder / "list.csv").write_text("account;amount\nm6@UNI;12,50\nm7@UNI;3\n")
    olga.goto("/top-ups")
    form = olga.get_by_role("form", name="from a list")
    form.get_by_label("Name of the list").fill("allowance-1")
    form.get_by_label("Text for the members").fill("Allowance")
    choose(form, b"account,amount\nnobody@UNI,1\n")
    expect(form.get_by_role("listitem")).to_contain_text("Line 2")
    choose(form, path.read_bytes())
    expect(form).to_contain_text("€15.50 in 2")
    look_at(olga, "list-preview")
    button(olga, "Deposit").click()
    accept(olga, omar)
    campus.run("account", "deposit-file", path, "--id", "allowance-1", "--reason", "Allowance", "--yes")
    assert gains(campus, before) == {"m6": 1250, "m7": 300}


def test_a_row_whose_id_has_changed_is_deposited_only_if_its_own_list_is_confirmed(campus, operators):
    (olga, omar), before = operators, balances(campus)
    (path := campus.folder / "ids.csv").write_text("id,account,amount\n2027-01,m6@UNI,4\n")
    campus.run("account", "deposit-file", path, "--id", "prizes", "--reason", "Prize", "--yes")
    olga.goto("/top-ups")
    form = olga.get_by_role("form", name="from a list")
    form.get_by_label("Name of the list").fill("prizes")
    form.get_by_label("Text for the members").fill("Prize")
    choose(form, b"id,account,amount\nJan 27,m6@UNI,4\n")
    expect(form.get_by_role("listitem")).to_contain_text("Line 2")
    (tick := form.get_by_label("These rows are new")).check()
    look_at(olga, "list-doubt")
    choose(form, b"id,account,amount\nFeb 27,m6@UNI,4\n")
    expect(tick).not_to_be_checked()
    tick.check()
    button(form, "Check again").click()
    button(olga, "Deposit").click()
    accept(olga, omar)
    assert gains(campus, before) == {"m6": 800}


def test_a_bad_file_beyond_the_size_of_an_upload_is_refused_with_that_size(operators, tmp_path):
    olga = operators[0]
    with (path := tmp_path / "huge.xml").open("wb") as file:
        file.truncate(400_000_000)
    olga.goto("/top-ups")
    form = olga.get_by_role("form", name="Upload a bank statement")
    form.locator("[type=file]").set_input_files(path)
    form.get_by_role("button", name="Preview").click()
    expect(olga.locator("body")).to_contain_text("150 MB")


def test_the_next_day_leads_to_the_statement_that_waits_for_approval(campus, operators, bank):
    (olga, omar), monday = operators, bank.top_up("m1", "20.00", 1)
    preview(olga, bank.file(monday))
    button(olga, "Import the statement").click()
    expect(olga.get_by_text("Waiting for a second operator")).to_be_visible()
    tuesday = bank.file(bank.top_up("m2", "5.00", 2), after=[monday])
    form = preview(omar, tuesday)
    expect(form.locator("#refusal")).to_be_visible()
    expect(form.locator("#correction")).to_have_count(0)
    look_at(omar, "statement-waiting")
    form.get_by_role("link", name="View that proposal").click()
    button(omar, "Accept").click()
    expect(omar.get_by_text("The change has taken effect")).to_be_visible()
    expect(preview(olga, tuesday)).to_contain_text("€5.00 in 1 transfer")


@pytest.mark.release
@pytest.mark.timeout(1200)
def test_the_largest_statement_is_previewed_proposed_and_accepted(campus, operators, bank, tmp_path):
    (olga, omar), before, patience = operators, balances(campus), {"timeout": 600_000}
    texts = [f"{reference_of(f'{member}@UNI')} {'for the festival ' * 20}" for member in MEMBERS]
    (path := tmp_path / "presale.xml").write_bytes(
        bank.file(*[bank.transfer(it, "0.01", 1) for it in texts] * 2500)
    )
    olga.goto("/top-ups")
    form = olga.get_by_role("form", name="Upload a bank statement")
    form.locator("[type=file]").set_input_files(path)
    form.get_by_role("button", name="Preview").click()
    expect(form).to_contain_text("€500.00 in 50,000 transfers", **patience)
    button(olga, "Import the statement").click()
    expect(olga.get_by_text("Waiting for a second operator")).to_be_visible(**patience)
    omar.goto(olga.get_by_role("link", name="View the proposal").get_attribute("href"), **patience)
    button(omar, "Accept").click(**patience)
    expect(omar.get_by_text("The change has taken effect")).to_be_visible(**patience)
    assert gains(campus, before) == dict.fromkeys(MEMBERS, 2500)


def test_a_statement_of_2000_entries_is_finished_after_the_gateway_is_killed_during_it(campus, operators, bank):
    (olga, omar), before = operators, balances(campus)
    content = bank.file(*(bank.top_up(member, "1.00", 1 + day // 10) for day in range(100) for member in MEMBERS))
    expect(preview(olga, content)).to_contain_text("€2,000.00 in 2,000")
    button(olga, "Import the statement").click()
    omar.goto(link := olga.get_by_role("link", name="View the proposal").get_attribute("href"))
    pids = node_pids(campus)
    os.kill(pids["UNI"], signal.SIGSTOP)  # so that the import cannot end before the kill
    try:
        button(omar, "Accept").click()
        wait_until(
            lambda: olga.goto("/top-ups") and bank.day(10) in olga.locator(".imported").inner_text(), "the records"
        )
        os.kill(pids["gateway"], signal.SIGKILL)
    finally:
        os.kill(pids["UNI"], signal.SIGCONT)
    wait_until(lambda: call(campus.folder, "account", "ls", "--of", "m1").stdout.count("m1@UNI"), "the restart")
    omar.goto(link)
    if omar.url.partition("?")[0].endswith("/login"):
        button(omar, "Log in with a passkey").click()
    expect(omar.get_by_text("Steps left")).to_be_visible()
    omar.get_by_role("button", name="Finish").click()
    expect(omar.get_by_text("The change has taken effect")).to_be_visible(timeout=120_000)
    assert gains(campus, before) == dict.fromkeys(MEMBERS, 10_000)
    assert "all records agree" in campus.run("audit")


@pytest.mark.parametrize("node", ["UNI", "gateway"])
def test_a_daily_job_that_is_repeated_after_a_kill_credits_each_transfer_once(campus, bank, node):
    before, path, pid = balances(campus), campus.folder / "month.zip", node_pids(campus)[node]
    days = [[bank.top_up(member, "1.00", day) for member in MEMBERS * 10] for day in range(1, 11)]
    files = {f"{9 - n}.xml": bank.file(*day, after=map("".join, days[:n])) for n, day in enumerate(days)}
    path.write_bytes(camt.zip_of(files))
    command = "account", "deposit-statement", str(path), "--yes"
    with ThreadPoolExecutor(1) as thread:
        job = thread.submit(call, campus.folder, *command)
        wait_until(lambda: RealBank(campus).start > bank.start, "the entries are recorded")
        os.kill(pid, signal.SIGKILL)
        assert not job.done()
    wait_until(lambda: call(campus.folder, *command).returncode == 0, "the job succeeds")
    assert gains(campus, before) == dict.fromkeys(MEMBERS, 10_000)
    assert RealBank(campus).opening == bank.opening + 2000
    assert "all records agree" in campus.run("audit")


def test_a_credit_that_names_a_payout_is_no_top_up_and_cannot_be_assigned(campus, operators, bank):
    (olga, omar), before = operators, balances(campus)
    text = f"{reference_of('m1@UNI')} {end_to_end_id('a' * 24)}"
    expect(preview(olga, bank.file(bank.transfer(text, "12.34", 1))).locator("#payout-faults")).to_be_visible()
    button(olga, "Import the statement").click()
    accept(olga, omar)
    assert not gains(campus, before)
    olga.goto("/top-ups")
    olga.get_by_role("row").filter(has_text="€12.34").get_by_role("link").click()
    expect(olga.get_by_role("heading", name="Dismiss it")).to_be_visible()
    expect(olga.get_by_role("heading", name="Assign it to a member")).to_have_count(0)
    wait_until(lambda: "payout_mismatch" in campus.run("status", "-o", "json", expect=None), "the warning")


@pytest.mark.ci
def test_operators_with_passkeys_use_every_form_of_the_payouts(campus, operators, bank, tmp_path):  # noqa: PLR0915
    def set_iban(user, iban):
        olga.get_by_text("Enter an IBAN").click()
        for name, value in {"iban": iban, "holder": user, "reason": "by letter"}.items():
            olga.get_by_role("form", name="Set the IBAN").locator(f"[name={name}]").fill(value)
        button(olga, "Set the IBAN").click()
        accept(olga, omar)

    def list_runs():
        return json.loads(campus.run("payout", "ls", "-o", "json"))["runs"]

    (olga, omar), ibans = operators, ("DE02120300000000202051", "DE02500105170137075030")
    campus.run("user", "add", "cafe", "--account=UNI", "--merchant=Cafe", "--invite")
    olga.goto("/users/cafe")
    set_iban("cafe", "NL91ABNA0417164300")
    for member in "m18", "m19":
        campus.run("account", "deposit", f"{member}@UNI", "5", "--reason=allowance", f"--id={uuid4()}")
    olga.goto("/users/_leave/list")
    olga.get_by_label("Paste the list").fill(f"m18,{ibans[0]},Anna Schmidt\nm19")
    button(olga, "Preview").click()
    confirm(olga, "graduated")
    accept(olga, omar)
    olga.goto("/payouts/new")
    expect(olga.locator("#left-out")).to_contain_text("still owed")
    olga.goto("/payouts")
    expect(olga.locator("#owed")).to_contain_text("DE02 1203")
    olga.locator("#owed tr", has_text="m19").get_by_role("link", name="Enter one").click()
    set_iban("m19", ibans[1])
    vouch_for_accounts(campus.folder)

    olga.goto("/payouts/new")
    button(olga, "Propose the run").click()
    accept(olga, omar)
    [run] = list_runs()
    olga.goto(path := f"/payouts/{run['id']}")
    with olga.expect_download() as file:
        button(olga, "Download the bank file").click()
    assert all(iban in file.value.path().read_text() for iban in ibans)
    download = "payout", "download", run["id"], f"--out={tmp_path}"
    assert call(campus.folder, *download).stderr.splitlines()[-1].startswith("WARNING")

    sent, rejected = json.loads(campus.run("payout", "show", run["id"], "-o", "json"))["payouts"]
    debit = camt.booking(bank.day(1), f"-{Decimal(sent['amount_minor']) / 100:.2f}", sent["end_to_end_id"])
    preview(olga, bank.file(debit))
    button(olga, "Import the statement").click()
    accept(olga, omar)
    warning = warn_of_execution(PayoutRun(is_executed=True, pain_version="09"))
    refused = call(campus.folder, *download[:-1], f"--out={tmp_path / 'again'}")
    assert (refused.returncode, [*(tmp_path / "again").iterdir()]) == (1, [])
    olga.goto(path)
    expect(olga.locator("#executed")).to_have_text(warning)
    expect(olga.locator("#file form")).to_have_count(0)

    olga.get_by_label(f"Resolve: {rejected['account']}").check()
    olga.get_by_text("Resolve the ticked payouts").click()
    olga.get_by_label("Put the money back").check()
    olga.get_by_label("Reason").fill("rejected")
    button(olga, "Resolve").click()
    accept(olga, omar)
    olga.goto("/payouts/new")
    expect(button(olga, "Propose the run")).to_have_count(0)  # The debit contradicts the balance that was typed.
    olga.get_by_role("link", name="type the closing balance").click()
    look_at(olga, "type-the-balance")
    olga.get_by_label("Booked closing balance").fill(f"{RealBank(campus).opening:.2f}")
    button(olga, "Confirm the account").click()
    expect(olga.locator(".confirmed")).to_be_visible()
    olga.goto("/payouts/new")
    expect(olga.locator(".unusual", has_text=NOTE_TEXTS[Note.FAILED_BEFORE])).to_be_visible()

    # The form that proposes a stored plan is also the one that finishes a run.
    with connect_gateway(load_config(campus.folder / "cluster.yaml")) as gateway:
        planned = gateway.call(PlanPayoutRunRequest(actor="olga"), deadlines.slow_call_s).run
    olga.goto(f"/payouts/{planned.id}")
    button(olga, "Propose the run").click()
    accept(olga, omar)
    assert [run["state"] for run in list_runs()] == ["sealed"] * 2


def test_a_leaver_is_paid_what_a_recall_leaves_and_the_banks_charge_is_booked(campus, operators):
    def upload(make_entry):
        (path := campus.folder / "leaver.xml").write_bytes((bank := RealBank(campus)).file(make_entry(bank)))
        campus.run("account", "deposit-statement", path, "--yes", expect=None)

    (olga, omar), reference = operators, reference_of("lea@UNI")
    campus.run("user", "add", "lea", "--account=UNI", "--invite")
    wait_until(lambda: "lea" in balances(campus), "her account to be opened")
    upload(lambda bank: bank.top_up("lea", "200", 1))
    upload(lambda bank: bank.top_up("lea", "50", 1))
    (listed := campus.folder / "lea.csv").write_text("lea,DE75512108001245126199,Lea Roe\n")
    campus.run("user", "leave", "--list", listed, "--reason=graduated", "--yes")
    upload(lambda bank: bank.transfer(reference, "-200", 1, camt.tag("RtrInf/Rsn/Cd", "FOCR")))
    [recall] = json.loads(campus.run("payout", "check", "-o", "json", expect=3))["banks"]["UNI"]["entries"]
    olga.goto(f"/top-ups/{recall['id']}")
    expect(olga.locator(".unsettled")).to_contain_text("€250.00")
    look_at(olga, "recall-of-a-leaver")
    confirm(olga, "recalled")
    accept(olga, omar)
    look_at(omar, "recall-proposal")

    vouch_for_accounts(campus.folder)
    day = str(date.today() + timedelta(3))
    olga.goto("/payouts/new")
    olga.get_by_label("Execution date").fill(day)
    look_at(olga, "run-preview")
    button(olga, "Propose the run").click()
    accept(olga, omar)
    run = json.loads(campus.run("payout", "ls", "-o", "json"))["runs"][0]
    assert run["totals"] == {"open": {"count": 1, "amount_minor": 5000}}
    olga.goto(f"/payouts/{run['id']}")
    expect(olga.locator("#upload-by")).to_contain_text(day)
    look_at(olga, "run-with-a-date")
    with olga.expect_download() as file:
        button(olga, "Download the bank file").click()
    assert f"<Dt>{day}</Dt>" in file.value.path().read_text()

    upload(lambda bank: camt.booking(bank.day(1), "-50.30", run["message_id"]))
    olga.goto("/payouts/evidence")
    olga.get_by_label("The bank has paid the whole run").check()
    olga.get_by_label("Accept as a loss").fill("0.30")
    look_at(olga, "debit-with-a-charge")
    confirm(olga, "the bank's charge")
    accept(olga, omar)
    assert [*json.loads(campus.run("payout", "show", run["id"], "-o", "json"))["run"]["totals"]] == ["sent"]
    vouch_for_accounts(campus.folder)
    campus.run("payout", "check")


@pytest.mark.ci
@pytest.mark.parametrize(
    ("path", "rows"),
    [
        ("/users/_import/file", [["name", "display_name", "phone"], ["cook", "Küche", "+49 1"]]),
        (
            "/users/_leave/list",
            [["name", "iban", "holder", "phone"], ["m1", "DE02120300000000202051", "Küche", ""]],
        ),
        ("/top-ups", [["account", "amount", "reason", "phone"], ["m1", "1.250,00", "Küche", "+49 1"]]),
    ],
    ids=["members", "leavers", "deposits"],
)
def test_every_page_takes_a_workbook_and_asks_for_an_encoding_and_about_a_further_column(operators, path, rows):
    olga, rows = operators[0], [["Spring term"], [], *rows]
    for content in "\r".join(map(";".join, rows)).encode("macintosh"), xlsx(*rows):
        olga.goto(path)
        form = olga.locator("form", has=olga.get_by_label("Encoding"))
        for field in form.locator("[name=name], [name=reason]").all():
            field.fill("spring")
        form.locator("[type=file]").set_input_files({"name": "list", "mimeType": "text/csv", "buffer": content})
        if not content.startswith(b"PK"):
            button(form, "Preview").click()
            expect(form.locator("#errors")).to_contain_text("Encoding")
            form.get_by_label("Encoding").select_option("macintosh")
        button(form, "Preview").click()
        form.get_by_label("phone").check()
        expect(form).not_to_contain_text("--")
        look_at(olga, f"list-{rows[2][1]}")
        button(form, "Preview").click()
        expect(olga.locator("main")).to_contain_text("Küche")
        expect(olga.locator(".notice", has_text="phone")).to_be_visible()


@pytest.mark.ci
def test_staff_import_a_file_of_members_as_one_proposal(campus, operators):
    def upload(*rows):
        content = "\n".join(["name,bank,display_name,email,member_number,language", *rows]).encode()
        olga.get_by_label("CSV file").set_input_files({"name": "m.csv", "mimeType": "text/csv", "buffer": content})
        button(olga, "Preview").click()

    olga, omar = operators
    olga.goto("/users")
    olga.get_by_role("link", name="Import members").click()
    upload("new0,UNI,,,,", "new1,NONE,,,,", "new2,UNI,<b>,,,")
    expect(olga.locator("#errors li")).to_contain_text(["Line 3", "Line 4"])
    look_at(olga, "import-errors")
    # Random member numbers make the form, even compressed, larger than any form but an operator's may be.
    rows = [
        f"new{number},UNI,Zoë Müller,new{number}@campus.example,{token_urlsafe(128)},de" for number in range(600)
    ]
    upload(*rows, "m0,UNI,,m0@campus.example,17,", "twin,UNI,,m1@campus.example,,")
    expect(olga.locator("form .notice")).to_contain_text(["m0", "twin"])
    look_at(olga, "import-preview")
    confirm(olga, "spring semester")
    omar.goto(olga.get_by_role("link", name="View the proposal").get_attribute("href"))
    expect(omar.locator("main")).to_contain_text("new299@campus.example")
    look_at(omar, "import-proposal")
    accept(olga, omar)
    users = json.loads(campus.run("user", "ls", "new", "-o", "json"))["users"]
    assert [user["status"] for user in users] == ["no password"] * 600
    wait_until(lambda: "twin@UNI" in campus.run("account", "ls"), "the last account to be opened")
