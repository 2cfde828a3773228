"""A machine without an off-site copy is lost after a payout run, and nobody is paid twice.

The tests tell one story, in order. To save screenshots, set the environment variable SCREENSHOTS to a directory.
"""

import json
import re
import shutil
from collections import Counter
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from playwright.sync_api import expect

from interbank.deadlines import deadlines
from interbank.v1.reconciliation_pb2 import GetReconciliationRequest
from nodes.core.funding.top_up import reference_of
from orchestrator.admin.client import connect_gateway
from orchestrator.config.cluster_yaml import load_config
from tests.support import camt
from tests.support.browser import PHONE, button, confirm, look_at
from tests.support.payout_evidence import backdate_recoveries
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]

IBANS = {"bar": "NL91ABNA0417164300", "cafe": "AT611904300234573201"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lost-payouts")
    with RunningCluster(folder, is_web=True, has_sbi=False) as cluster:
        path = folder / "cluster.yaml"
        text = re.sub(r"(?m)^(currency| *demo): .*\n", "", path.read_text()) + "\ncurrency: EUR\n"
        path.write_text(text.replace("  HDFC:\n", f"  HDFC:\n    iban: {camt.IBAN}\n    account_holder: Union\n"))
        cluster.config, cluster.booked = load_config(path), []
        cluster.today = f"{datetime.now(ZoneInfo(cluster.config.time_zone)):%F}"
        cluster.run("up")
        for name, iban in IBANS.items():
            cluster.run("user", "add", name, "--invite", "--account=HDFC", f"--merchant={name}")
            cluster.run("user", "iban", name, f"--set={iban}", f"--account-holder={name}")
            sell(cluster, name, "150")
        cluster.run("settlement", "close", "1")
        yield cluster


def sell(cluster, stall, amount):
    with cluster.client("alice") as alice:
        assert alice.pay("alice@ICICI", f"{stall}@HDFC", amount, "EUR").outcome == "committed"


def pay(cluster, window, *options, **fields):
    out = f"--out={cluster.folder / 'out'}"
    return cluster.run("payout", "run", "--bank=HDFC", out, f"--stalls={window}", "-o", "json", *options, **fields)


def upload(cluster, *entries, expect=3):
    cluster.booked += entries
    content = camt.file_of(*cluster.booked, opening="9000", last=cluster.today)
    (path := cluster.folder / "statement.xml").write_bytes(content)
    cluster.run("account", "deposit-statement", str(path), "--yes", expect=expect)


def check(cluster, exit_code=3):
    return json.loads(cluster.run("payout", "check", "-o", "json", expect=exit_code).stdout)["banks"]["HDFC"]


def balances(cluster):
    return [int(cluster.report("account", "ls", "--of", name)["accounts"][0]["posted_minor"]) for name in IBANS]


def test_the_debits_of_the_lost_run_stop_the_next_one(cluster):
    upload(cluster, expect=0)  # The morning's statement says nothing about the run.
    cluster.run("backup")
    run_id = json.loads(pay(cluster, 1, "--yes").stdout)["run"]["id"]
    [bar] = [it for it in cluster.report("payout", "show", run_id)["payouts"] if it["account"] == "bar@HDFC"]
    cluster.run("down")
    for lost in "state", "commit-log":
        shutil.rmtree(cluster.folder / lost)
    cluster.run("recover", "--accept-loss", "--yes")
    cluster.run("up")
    assert (balances(cluster), check(cluster)["recovery"]["missing_through"]) == ([15000] * 2, cluster.today)
    upload(cluster, expect=0)
    pay(cluster, 1, "--yes", "--no-order-waits", expect=1)
    cluster.run("payout", "confirm-account", "--bank=HDFC", "--balance=9000", expect=1)
    cluster.run("down")
    backdate_recoveries(cluster.folder)
    cluster.run("up")

    upload(
        cluster,
        camt.payout_debit(cluster.today, "150", bar["end_to_end_id"], IBANS["bar"]),
        camt.batch_debit(cluster.today, "150.50", f"RUN{run_id.upper()}"),
        camt.booking(cluster.today, "-12", "Card terminal &lt;b&gt;"),
    )
    assert "cluster payout check" in pay(cluster, 1, "--yes", "--no-order-waits", expect=1).stderr
    listed = {entry["account"]: entry["id"] for entry in check(cluster)["entries"]}
    assert all(entry_id in cluster.run("payout", "check", expect=3).stdout for entry_id in listed.values())
    cluster.run("payout", "dismiss", listed["bar@HDFC"], "--reason=old", expect=1)
    for _ in range(2):
        cluster.run("payout", "resolve-debits", listed["bar@HDFC"], "--withdraw=bar@HDFC=150", "--reason=lost run")
    assert balances(cluster) == [0, 15000]


def test_staff_find_the_debit_on_a_phone_and_withdraw_it(cluster, open_page):
    page = open_page(cluster, "dave", "/payouts/new?bank=HDFC&window=1", viewport=PHONE)
    expect(button(page, "Plan the run")).to_have_count(0)
    look_at(page, "stopped-preview")
    page.locator(".stopped a").click()
    page.get_by_label("Withdraw from these accounts").fill("cafe@HDFC 150")
    confirm(page, "A lost run")
    expect(page.locator("#debits .mistake")).to_contain_text("€0.50")
    look_at(page, "stopped-debits")
    page.get_by_label("Accept as a loss").fill("0.50")
    confirm(page, "A lost run, and its fee")
    page.wait_for_url("**/payouts")
    assert (balances(cluster), check(cluster, 0)["entries"]) == ([0, 0], [])


def test_the_first_run_must_be_confirmed_and_pays_only_the_new_takings(cluster, open_page):
    sell(cluster, "cafe", "20")
    sell(cluster, "bar", "7")
    cluster.run("settlement", "close", "2")
    assert "Card terminal" in pay(cluster, 2, "--yes", expect=1).stderr
    page = open_page(cluster, "dave", "/payouts/new?bank=HDFC&window=2", viewport=PHONE)
    page.get_by_label("Leave out: bar@HDFC").check()
    button(page, "Plan the run").click()
    page.get_by_label("No order waits there").check()
    expect(page.locator("#recovery")).to_contain_text("Card terminal <b>")
    look_at(page, "first-run")
    button(page, "Start the run").click()
    expect(page.locator("#file")).to_contain_text("€20.00")
    assert (balances(cluster), check(cluster, 0)["recovery"]) == ([700, 0], None)


def test_a_recall_stops_the_run_until_it_is_dismissed_and_payments_by_hand_are_recorded(cluster):
    [cafe] = cluster.report("payout", "show")["payouts"]
    cluster.run("payout", "resolve", "paid-by-hand", cafe["id"], "--reason=by another transfer")
    text = reference_of("bob@HDFC")
    recall = camt.entry(
        "<RvslInd>true</RvslInd>", camt.detail(text), direction="DBIT", day=camt.tag("Dt", cluster.today)
    )
    upload(cluster, recall)
    assert "cluster payout check" in pay(cluster, 2, "--yes", expect=1).stderr
    [entry] = check(cluster)["entries"]
    cluster.run("payout", "dismiss", entry["id"], "--keep-payouts", "--reason=withdrawn from bob")
    pay(cluster, 2, "--yes")
    [bar] = cluster.report("payout", "show")["payouts"]
    cluster.run("payout", "resolve", "paid-by-hand", bar["id"], "--cash", "--reason=from the till")
    resolved = [cluster.report("payout", "show", it["run_id"])["payouts"][0] for it in (cafe, bar)]
    assert [(it["state"], it["is_cash"]) for it in resolved] == [("paid_by_hand", False), ("paid_by_hand", True)]
    assert balances(cluster) == [0, 0]
    with connect_gateway(cluster.config) as gateway:
        books = gateway.call(GetReconciliationRequest(bank="HDFC"), deadlines.slow_call_s)
    assert books.surplus_minor == books.explained_minor
    cluster.run("audit")


def read_cash(cluster):
    lines = cluster.report("books", "--bank=HDFC")["lines_minor"]
    return Counter({name: lines[name] for name in ("cash_in_drawers", "cash_in_office", "cash_differences")})


def test_a_write_off_survives_a_lost_log_and_rescued_cash_is_marked_again(cluster, open_page):
    cluster.run("user", "add", "desk", "--invite", "--account=HDFC", "--merchant=Desk", "--cashier")
    cluster.run("account", "deposit", "desk@HDFC", "350", "--id=float", "--reason=float")
    cluster.run("user", "set", "desk", "--float=500")
    cluster.run("backup")
    expected = read_cash(cluster)
    page = open_page(cluster, "dave", "/drawers/desk@HDFC", viewport=PHONE)
    expect(page.get_by_label("Counted")).to_have_value("")
    page.get_by_label("Counted").fill("145,50")
    page.get_by_label("Write off any difference").check()
    look_at(page, "hand-in")
    confirm(page, "Monday")
    expect(page.locator(".receipt")).to_contain_text("€4.50")
    for verb, amount, *options in ("deposit", "40", "--cash"), ("deposit", "7"), ("withdraw", "5", "--cash"):
        cluster.run("account", verb, "cafe@HDFC", amount, f"--id=slip-{amount}", "--reason=slip", *options)
    expected.update(cash_in_drawers=-15000, cash_in_office=14550 + 3500, cash_differences=-450)
    assert read_cash(cluster) == expected

    cluster.run("down")
    (cluster.folder / "state" / "gateway.db").unlink()
    shutil.rmtree(cluster.folder / "commit-log")
    report = cluster.run("recover", "--accept-loss", "--yes").stderr
    cluster.run("up")
    rescued = {
        it["amount_minor"]: it["transaction_id"] for it in cluster.report("account", "rescued")["transactions"]
    }
    assert list(rescued) == [-500, 700, 4000]
    assert all(transaction_id in report for transaction_id in rescued.values()), report
    cluster.run("account", "mark-cash", rescued[-500], "--reason=receipt")
    page = open_page(cluster, "dave", "/drawers/rescued", viewport=PHONE)
    page.get_by_label("Tick €40.00").check()
    look_at(page, "rescued")
    confirm(page, "Receipt")
    expect(page.locator(".mark")).to_have_text([re.compile(f"^{text}") for text in ("Cash", "Not cash", "Cash")])
    assert read_cash(cluster) == expected
