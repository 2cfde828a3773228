"""Two institutions settle a debt, and staff mark its transfer on both statements.

To save screenshots, set the environment variable SCREENSHOTS to a directory.
"""

import json
import re
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
import yaml
from playwright.sync_api import expect

from tests.support import camt
from tests.support.browser import Device, button, confirm, look_at
from tests.support.running_cluster import call

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster, pytest.mark.timeout(400)]

INIT = "init", "--name=Campus Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", "--bank=ART", "--free-ports"
IBANS = {"UNI": camt.IBAN, "ART": "AT611904300234573201"}
PASSWORD = "seven green lanterns"


@pytest.fixture
def campus(tmp_path):
    def run(*arguments, expect=0, **options):
        done = call(tmp_path, *map(str, arguments), **options)
        assert done.returncode == expect, done.stdout + done.stderr
        return done.stdout

    run(*INIT)
    settings = yaml.safe_load((path := tmp_path / "cluster.yaml").read_text())
    for bank, iban in IBANS.items():
        settings["banks"][bank] |= {"iban": iban, "account_holder": bank}
    path.write_text(yaml.safe_dump(settings))
    try:
        run("up")
        links = [
            re.search(r"http\S+", run("user", "add", name, "--role", "operator", "--invite"))[0]
            for name in ("olga", "omar")
        ]
        yield SimpleNamespace(
            folder=tmp_path, run=run, links=links, console_url=links[0].partition("/activate")[0]
        )
    finally:
        call(tmp_path, "down")


def log_in(page, link):
    page.device = Device(page)
    page.goto(link)
    button(page, "Create a passkey").click()
    page.get_by_role("link", name="Log in").click()
    button(page, "Log in with a passkey").click()
    expect(button(page, "Log out")).to_be_visible()
    return page


def upload(campus, bank, opening, *amounts, expect=0):
    """Import a statement whose entries are dated yesterday."""
    day = str(datetime.now(UTC).date() - timedelta(1))
    entries = [camt.booking(day, amount, "Window 1") for amount in amounts]
    content = camt.file_of(*entries, opening=opening, first=day, last=day)
    (path := campus.folder / "statement.xml").write_bytes(
        content.replace(camt.IBAN.encode(), IBANS[bank].encode())
    )
    campus.run("account", "deposit-statement", path, "--yes", expect=expect)


def standing(campus):
    """Return each bank's debts to other banks, and its surplus."""
    books = [json.loads(campus.run("books", "--bank", bank, "-o", "json")) for bank in IBANS]
    return [(it["lines_minor"]["bank_debts"], it["surplus_minor"]) for it in books]


def accept(proposer, approver, name):
    approver.goto(proposer.get_by_role("link", name="View the proposal").get_attribute("href"))
    look_at(approver, name)
    button(approver, "Accept").click()
    expect(approver.get_by_text("The change has taken effect")).to_be_visible()


def test_the_debtor_stays_short_and_the_creditor_even_through_a_settlement(campus, open_page):
    run = campus.run
    run("user", "add", "anna", "--invite", "--account=UNI")
    run("user", "add", "ben", "--invite", "--account=ART")
    run("user", "passwd", "anna", stdin=PASSWORD)
    run("account", "deposit", "anna@UNI", "200", "--id=a", "--reason=an allowance")
    run("shell", "-u", "anna", "-e", "pay ben@ART 100 from UNI", password=PASSWORD)
    upload(campus, "UNI", "120", "-0.01")
    upload(campus, "ART", "0.01", "-0.01")
    assert standing(campus) == [(10_000, -8001), (-10_000, 0)]
    run("settlement", "close", "1")
    run("settlement", "settle", "1", "--reference=SEPA")
    assert standing(campus) == [(10_000, -8001), (-10_000, 0)]

    upload(campus, "UNI", "120", "-0.01", "-100")
    upload(campus, "ART", "0.01", "-0.01", "100", expect=3)
    olga, omar = (log_in(open_page(campus, "", "/login"), link) for link in campus.links)
    olga.goto("/reconciliation/bank_debts?bank=UNI")
    look_at(olga, "debts-items")
    olga.goto("/reconciliation/other_debits?bank=UNI")
    olga.get_by_role("row").filter(has_text="100.00").get_by_role("link").click()
    expect(button(olga, "Confirm")).to_be_visible()
    debit_id = olga.url.rpartition("/")[2]
    look_at(olga, "debts-debit")
    confirm(olga, "window 1")
    accept(olga, omar, "debts-proposal")
    olga.goto("/reconciliation/waiting_credits?bank=ART")
    olga.get_by_role("row").filter(has_text="100.00").get_by_role("link").click()
    olga.get_by_label("What was this money?").select_option(label="Settlement from another bank")
    confirm(olga, "window 1")
    accept(olga, omar, "debts-proposal-credit")
    assert standing(campus) == [(0, -8001), (0, 0)]
    olga.goto("/reconciliation?bank=UNI")
    look_at(olga, "debts-reconciliation")

    run("settlement", "mark", debit_id, "--as=other-debit", "--reason=a mistake")
    assert standing(campus)[0] == (10_000, -18_001)
    for _ in range(2):
        run("settlement", "mark", debit_id, "--reason=no mistake")
    assert standing(campus)[0] == (0, -8001)
