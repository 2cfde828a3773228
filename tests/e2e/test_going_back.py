"""The administrator of a real installation undoes a thief's work, and repairs the figures of the statements."""

import json
import time
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from interbank.deadlines import deadlines
from interbank.v1 import bank_statement_pb2
from interbank.v1.payout_pb2 import ListPayoutsRequest
from interbank.v1.reconciliation_pb2 import GetReconciliationRequest
from nodes.core.funding.top_up import reference_of
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.money.payouts import list_payouts
from orchestrator.config.cluster_yaml import load_config
from tests.support import camt
from tests.support.databases import alter
from tests.support.payout_evidence import backdate_recoveries
from tests.support.running_cluster import call
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(400)]

INIT = "init", "--name=Campus Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", "--free-ports"


@pytest.fixture(scope="module")
def campus(tmp_path_factory):
    folder = tmp_path_factory.mktemp("campus")

    def run(*arguments, expect=0):
        done = call(folder, *map(str, arguments))
        assert expect in (None, done.returncode), done.stdout + done.stderr
        return done

    def report(*arguments):
        return json.loads(run(*arguments, "-o", "json", expect=None).stdout)

    def up():
        run("up")
        wait_until((folder / "state/backup.job.json").exists, "the backup after the start has ended")

    run(*INIT, f"--iban={camt.IBAN}", "--account-holder=Student Union")
    try:
        up()
        run("user", "add", "anna", "--invite", "--account", "UNI")
        yield SimpleNamespace(folder=folder, run=run, report=report, up=up)
    finally:
        call(folder, "down")


def upload(campus, *amounts, expect=0, **balances):
    """Import the account's whole history, which has a transfer from Anna for each amount, one a day."""
    text = reference_of("anna@UNI")
    entries = [camt.booking(f"2026-03-0{day}", str(euros), text) for day, euros in enumerate(amounts, 1)]
    (path := campus.folder / "statement.xml").write_bytes(camt.file_of(*entries, **balances))
    campus.run("account", "deposit-statement", path, "--yes", expect=expect)


def balance_minor(campus):
    [account] = campus.report("account", "ls", "--of", "anna")["accounts"]
    return int(account["posted_minor"])


def call_as_operator(campus, method, **fields):
    """Make a call for which no command exists."""
    request = getattr(bank_statement_pb2, f"{method}Request")(**fields)
    with connect_gateway(load_config(campus.folder / "cluster.yaml")) as gateway:
        return gateway.call(request)


@pytest.mark.ci
def test_going_back_forgets_a_thiefs_transfers_and_leaves_the_start_to_the_administrator(campus):
    upload(campus, 21)
    moment_s = int(time.time()) + 1
    wait_until(lambda: time.time() > moment_s, "the moment has passed")
    upload(campus, 21, 400)
    campus.run("account", "freeze", "anna@UNI", "--reason", "so that the next transfer is not credited")
    upload(campus, 21, 400, 300, expect=3)
    [real] = call_as_operator(campus, "ListUnmatchedTransfers").transfers
    call_as_operator(campus, "ResolveTransfer", id=real.id, reason="mischief", actor="thief")
    campus.run("account", "unfreeze", "anna@UNI", "--reason", "done")
    campus.run("down")

    plan = campus.run("recover", "--to", f"{datetime.fromtimestamp(moment_s, UTC):%FT%TZ}", "--yes").stderr
    assert "€300.00" in plan
    # A unit restarts after any other exit code.
    campus.run("up", "--foreground", "--signal-exit-code", "143", expect=0)
    assert not (campus.folder / "state/control.sock").exists()
    campus.up()
    assert not (campus.folder / "state/recovered").exists()
    # Staff may have sent back the transfer that was waiting for them, so they decide about it and its equal.
    upload(campus, 21, 300, expect=3)
    equal, held = sorted(
        call_as_operator(campus, "ListUnmatchedTransfers").transfers, key=lambda it: it.entry.booking_date
    )
    assert (held.id, balance_minor(campus)) == (real.id, 2100)
    call_as_operator(campus, "ResolveTransfer", id=held.id, reason="not in the online banking", actor="eve")
    call_as_operator(campus, "ResolveTransfer", id=equal.id, account="anna@UNI", reason="checked", actor="eve")
    assert balance_minor(campus) == 32100


@pytest.mark.parametrize(
    ("statement", "culprit"),
    [
        ("INSERT INTO turnover VALUES (9, 'anna', 'UNI', 1, 1, 0, 10000, 1, 1)", "anna@UNI"),
        ("INSERT INTO history VALUES ('stranger', 1, '[1]')", "stranger"),
    ],
    ids=["turnover", "history"],
)
def test_the_weekly_check_finds_a_wrong_derived_table_and_a_recovery_repairs_it(campus, statement, culprit):
    def warnings():
        return [warning["code"] for warning in campus.report("status")["coded_warnings"]]

    campus.run("down")
    alter(campus.folder / "state/gateway.db", statement)
    campus.up()
    assert culprit in campus.run("backup", "--full-audit", expect=1).stderr
    wait_until(lambda: "audit_failed" in warnings(), "the status warns")
    campus.run("down")
    assert campus.report("recover", "--yes")["recovered"] == ["gateway"]
    campus.up()
    wait_until(lambda: "audit_failed" not in warnings(), "the backup after the start has ended the warning")


@pytest.mark.ci
def test_going_back_keeps_a_downloaded_file_and_freezes_its_accounts_until_staff_say_what_the_bank_paid(
    campus, tmp_path
):
    def read_payouts():
        with connect_gateway(load_config(campus.folder / "cluster.yaml")) as gateway:
            return {name: next(list_payouts(gateway, ListPayoutsRequest(user=name))) for name in ibans}

    def list_accounts():
        found = (campus.report("account", "ls", "--of", name)["accounts"][0] for name in ibans)
        return [(int(account["posted_minor"]), "frozen" in account["status"].lower()) for account in found]

    ibans = {"bar": "NL91ABNA0417164300", "cafe": "AT611904300234573201"}
    for name, iban in ibans.items():
        campus.run("user", "add", name, "--invite", "--account=UNI", f"--merchant={name}")
        campus.run("user", "iban", name, f"--set={iban}", f"--account-holder={name}")
        campus.run("account", "deposit", f"{name}@UNI", "10", "--reason=takings", f"--id={name}")
    moment_s = int(time.time()) + 1
    wait_until(lambda: time.time() > moment_s, "the moment has passed")
    campus.run("account", "deposit", "cafe@UNI", "5", "--reason=forged", "--id=forged")
    campus.run("settlement", "close", "1")
    pay = "payout", "run", "--stalls=1", f"--out={tmp_path}", "--yes", "--no-order-waits"
    campus.run("down")
    backdate_recoveries(campus.folder)
    campus.up()
    upload(campus, 21, 300, last=f"{datetime.now(UTC):%F}")
    campus.run(*pay)
    campus.run("down")

    plan = campus.run("recover", "--to", f"{datetime.fromtimestamp(moment_s, UTC):%FT%TZ}", "--yes").stderr
    assert ("bar@UNI, cafe@UNI" in plan, "cluster account withdraw" in plan) == (True, False)
    backdate_recoveries(campus.folder)
    campus.up()
    upload(campus, 21, 300, last=f"{datetime.now(UTC):%F}")
    bar, cafe = read_payouts().values()
    assert list_accounts() == [(1000, True)] * 2
    campus.run("payout", "download", bar.run_id, f"--out={tmp_path / 'again'}", expect=1)
    campus.run("account", "unfreeze", "bar@UNI", "--reason=a mistake")
    campus.run("settlement", "close", "1")
    campus.run(*pay, expect=1)

    campus.run("payout", "resolve", "bank-paid", cafe.id, "--reason=on the statement", expect=1)
    campus.run("payout", "resolve", "bank-paid", cafe.id, "--reason=on the statement", "--accept-loss=5")
    campus.run("payout", "resolve", "bank-did-not-pay", bar.id, "--reason=rejected")
    assert (list_accounts(), read_payouts()["cafe"].shortfall_minor) == ([(1000, False), (0, False)], 500)
    campus.run(*pay)
    assert list_accounts() == [(0, False)] * 2
    with connect_gateway(load_config(campus.folder / "cluster.yaml")) as gateway:
        books = gateway.call(GetReconciliationRequest(bank="UNI"), deadlines.slow_call_s)
    assert books.surplus_minor == books.explained_minor
    campus.run("audit")
