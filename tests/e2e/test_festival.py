"""A festival ends, and its guests are repaid with one file, although the gateway and the bank are killed.

To repay more guests, set the environment variable GUESTS, for example to 2000, and pass ``-s`` to see how long
the run takes. To save screenshots, set SCREENSHOTS to a directory.
"""

import json
import math
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from hashlib import sha256
from importlib.resources import files
from types import SimpleNamespace

import pytest
import xmlschema
from playwright.sync_api import expect
from stdnum import iban

from interbank import ClientError
from interbank.v1.admin_pb2 import AddUserRequest, ListUsersRequest
from interbank.v1.payout_pb2 import ListPayoutsRequest
from nodes.common.failpoints import Trigger, arm_failpoint, fired_at_s
from nodes.common.waiting import Deadline, poll
from nodes.core.funding.top_up import reference_of
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.money.payouts import list_payouts
from orchestrator.config.cluster_yaml import load_config
from orchestrator.lab.harness.cluster import ClusterHandle
from tests.support import camt
from tests.support.browser import button, look_at
from tests.support.pages import Visitor
from tests.support.registry import cached_hash
from tests.support.running_cluster import call, with_payment_timeout
from tests.support.timing import PAYMENT_TIMEOUT_S, wait_until

GUESTS = int(os.environ.get("GUESTS", "30"))
PASSWORD = "seven green lanterns"
INIT = "init", "--name=Festival", "--currency=EUR", "--time-zone=UTC", "--bank=FEST", "--free-ports"

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster, pytest.mark.timeout(400 + GUESTS)]


@pytest.fixture
def festival(tmp_path):
    def run(*arguments, expect=0, **options):
        done = call(tmp_path, *map(str, arguments), **options)
        assert done.returncode == expect, done.stdout + done.stderr
        return done.stdout

    run(*INIT, f"--iban={camt.IBAN}", "--account-holder=Festival e.V.")
    path = tmp_path / "cluster.yaml"
    text = path.read_text().replace("require_staff_passkeys: true", "require_staff_passkeys: false")
    text = text.replace("  FEST:\n", "  FEST:\n    payouts_per_run: 5000\n")  # for more GUESTS in one file
    path.write_text(with_payment_timeout(text, PAYMENT_TIMEOUT_S) + "profile: test\n")
    try:
        run("up")
        config = load_config(path)
        wallet_url, console_url = (f"http://{member.address}" for member in config.console.replicas)
        with connect_gateway(config) as admin:
            yield SimpleNamespace(
                config=config, run=run, admin=admin, wallet_url=wallet_url, console_url=console_url, entries=[]
            )
    finally:
        call(tmp_path, "down")


def make_guest(number):
    account = f"50010517{number:010}"
    return SimpleNamespace(
        user=f"guest{number}",
        name=f"Guest Number {number}",
        iban=f"DE{iban.calc_check_digits(f'DE00{account}')}{account}",
        amount=Decimal(500 + number * 37 % 4000).scaleb(-2),
    )


def add_user(festival, name, role="ROLE_CUSTOMER", password=PASSWORD, **fields):
    fields |= {"password_hash": cached_hash(password), "actor": "admin", "reason": "new"}
    fields["accounts"] = [{"bank": "FEST"}] if role == "ROLE_CUSTOMER" else []
    festival.admin.call(AddUserRequest(name=name, role=role, **fields))


def log_in(url, user, password=PASSWORD):
    visitor = Visitor(url)
    answer = visitor.post("/login", user=user, password=password)
    assert answer.status == 303, answer
    return visitor


def today():
    return str(datetime.now(UTC).date())


def import_statement(festival, *entries, expect=0):
    """Import everything that the real bank has booked so far, as a treasurer's overlapping downloads do."""
    festival.entries += entries
    (path := festival.config.folder.root / "statement.xml").write_bytes(camt.file_of(*festival.entries))
    festival.run("account", "deposit-statement", path, "--yes", expect=expect)


def assert_books(festival, *, members, payouts):
    """Check that the real account covers exactly the wallets and the payouts that have not arrived."""
    books = json.loads(festival.run("books", "-o", "json"))
    lines = books["lines_minor"]
    assert (books["surplus_minor"], books["agrees"]) == (0, True), books
    assert (lines["members"] + lines["stalls"], lines["payouts"]) == (members * 100, payouts * 100)


def open_the_festival(festival, guests):
    """Let the guests top up and ask for their money. One more guest stays, with 1,000 euros."""

    def ask(guest):
        form = log_in(festival.wallet_url, guest.user).get("/account/payout").form(iban=guest.iban)
        answer = form.submit(password=PASSWORD)
        assert answer.location, answer

    for operator in "olga", "omar":
        add_user(festival, operator, "ROLE_OPERATOR", f"{operator}123")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda guest: add_user(festival, guest.user, display_name=guest.name), guests))
        add_user(festival, "bar", merchant={"name": "The Bar"})
        add_user(festival, "stayer")
        wait_until(
            lambda: not festival.admin.call(ListUsersRequest(prefix="stayer")).users[0].accounts[0].is_pending,
            "stayer",
        )
        top_ups = [(guest.user, guest.amount) for guest in guests] + [("stayer", 1000)]
        entries = (camt.booking(today(), str(amount), reference_of(f"{user}@FEST")) for user, amount in top_ups)
        import_statement(festival, *entries)
        list(pool.map(ask, guests))


def run_despite_kills(festival, approver, link):
    """Accept the proposal, and finish it whenever it is interrupted. The guest who stays keeps paying."""
    folder, finishes = festival.config.folder, []
    # The gateway dies when it has committed withdrawals that their payouts do not show yet. A hit is a batch.
    for process, point, hit in (
        ("gateway", "gateway.decision.before-dispatch", 1 + GUESTS // 400),
        ("FEST", "bank.prepare.received", 1 + GUESTS // 700),
    ):
        arm_failpoint(folder.failpoint_file(process), Trigger("1", point, "kill", hit, math.inf))

    def is_done():
        is_paid = False
        with suppress(ClientError):
            if fired_at_s(folder.failpoint_file("gateway")):
                is_paid = stayer.pay("stayer@FEST", "bar@FEST", "0.01", "EUR").outcome == "committed"
        page = approver.get(link)
        if is_paid and page.texts("h1 + .badge") == ["interrupted"]:
            finishes.append(page.form("/accept").submit())
        return page.texts("h1 + .badge") == ["done"]

    with ClusterHandle(folder, PASSWORD).connect("stayer") as stayer:
        started_s = time.monotonic()
        approver.get(link).form("/accept").submit()
        assert poll(is_done, deadline=Deadline(60 + GUESTS / 10)), approver.get(link)
    print(f"The run for {GUESTS} guests took {time.monotonic() - started_s:.0f} s with two kills.")  # noqa: T201
    assert finishes
    assert fired_at_s(folder.failpoint_file("FEST"))


def read_transfers(content):
    """Return a file's header and its transfers, as a parser that shares no code with the writer reads them."""
    schema = xmlschema.XMLSchema(str(files("sepaxml") / "schemas/pain.001.001.09.xsd"))
    document = schema.to_dict(content.decode())["CstmrCdtTrfInitn"]
    [batch] = document["PmtInf"]
    assert batch["DbtrAcct"]["Id"]["IBAN"] == camt.IBAN
    return document["GrpHdr"], [
        SimpleNamespace(
            name=row["Cdtr"]["Nm"],
            iban=row["CdtrAcct"]["Id"]["IBAN"],
            amount=row["Amt"]["InstdAmt"]["$"],
            reference=row["PmtId"]["EndToEndId"],
        )
        for row in batch["CdtTrfTxInf"]
    ]


def look(page, name):
    """Check a page on a phone. The checks of accessibility would need minutes for thousands of rows."""
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=f"{folder}/{name}-desktop.png", full_page=True)
    if GUESTS <= 100:
        look_at(page, name)
        page.set_viewport_size({"width": 1280, "height": 720})


def propose(page, total):
    look(page, "payouts")
    expect(page.locator("#members")).to_contain_text(f"{GUESTS:,} payouts, €{total:,}")
    page.get_by_role("link", name="Pay out the members who have asked").click()
    look(page, "payouts-preview")
    button(page, "Propose the run").click()
    page.get_by_role("link", name="View the proposal").click()
    look(page, "payouts-proposal")
    return page.url


def download(page):
    """Download the file, and then again, which the page allows only after its warning."""
    with page.expect_download() as first:
        button(page, "Download the bank file").click()
    button(page, "Download the bank file").click()
    expect(page.locator("#downloads li")).to_contain_text(["olga"])
    look(page, "payouts-run")
    page.get_by_label("I have checked").check()
    with page.expect_download() as second:
        button(page, "Download the bank file again").click()
    assert first.value.path().read_bytes() == second.value.path().read_bytes()
    return first.value.path().read_bytes()


def go_back(festival, moment_s, unlucky):
    """Return to a moment before the run, whose guests must not be paid again, and say what the bank has paid."""
    festival.run("down")
    festival.run("recover", "--to", f"{datetime.fromtimestamp(moment_s, UTC):%FT%TZ}", "--yes")
    festival.run("up")
    festival.run("payout", "run", "--members", f"--out={festival.config.folder.root}", "--yes", expect=1)
    import_statement(festival, expect=3)
    with connect_gateway(festival.config) as gateway:
        returned = next(list_payouts(gateway, ListPayoutsRequest(user=unlucky.user)))
    festival.run("payout", "resolve", "bank-did-not-pay", returned.id, "--reason=returned")
    festival.run("payout", "resolve", "bank-paid", f"--run={returned.run_id}", "--reason=on the statement")


def test_every_guest_is_repaid_exactly_once_despite_kills_a_returned_transfer_and_a_step_back(festival, open_page):
    guests = [make_guest(number) for number in range(GUESTS)]
    total = sum(guest.amount for guest in guests)
    open_the_festival(festival, guests)
    moment_s = int(time.time()) + 1
    wait_until(lambda: time.time() > moment_s, "the moment before the run has passed")

    page, omar = open_page(festival, "olga", "/payouts"), log_in(festival.console_url, "omar", "omar123")
    link = propose(page, total)
    shown = "".join(omar.get(link).texts(".proposal-steps")[0].split())
    assert all(guest.iban in shown for guest in guests)
    run_despite_kills(festival, omar, link)
    assert_books(festival, members=1000, payouts=total)

    page.reload()
    page.get_by_role("link", name="Open the run").click()
    content = download(page)
    header, transfers = read_transfers(content)
    assert sorted((it.name, it.iban, it.amount) for it in transfers) == sorted(
        (guest.name, guest.iban, guest.amount) for guest in guests
    )
    assert (header["CtrlSum"], int(header["NbOfTxs"])) == (total, GUESTS)
    expect(page.locator("#message-id, #digest")).to_have_text([header["MsgId"], sha256(content).hexdigest()])

    import_statement(festival, camt.batch_debit(today(), str(total), header["MsgId"], count=GUESTS))
    assert_books(festival, members=1000, payouts=0)
    unlucky = guests[0]
    wallet = log_in(festival.wallet_url, unlucky.user)
    assert "Sent on" in wallet.get("/account/payout").texts(".items li")[0]
    [back] = [transfer for transfer in transfers if transfer.iban == unlucky.iban]
    import_statement(festival, camt.payout_return(today(), str(back.amount), back.reference, back.iban), expect=3)
    assert_books(festival, members=1000, payouts=unlucky.amount)

    page.goto("/payouts")
    look(page, "payouts-returned")
    page.get_by_label(f"Resolve: {unlucky.user}@FEST").check()
    page.get_by_label("Put the money back").check()
    page.get_by_label("Reason").fill("her account is closed")
    button(page, "Resolve").click()
    link = page.get_by_role("link", name="View the proposal").get_attribute("href")
    omar.get(link).form("/accept").submit()
    wait_until(lambda: omar.get(link).texts("h1 + .badge") == ["done"], "the deposit")
    assert_books(festival, members=1000 + unlucky.amount, payouts=0)
    assert f"€{unlucky.amount}" in wallet.get("/account/payout").texts("main form")[0]
    assert not omar.get("/payouts").select("#returned, .attention")
    go_back(festival, moment_s, unlucky)
    assert_books(festival, members=1000 + unlucky.amount, payouts=0)
    festival.run("audit")
