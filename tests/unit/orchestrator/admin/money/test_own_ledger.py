"""The operator's commands on the files of a cluster in which SBI has its own ledger."""

import io
import json
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from interbank import Unavailable
from interbank.blocking import run_without_loop
from interbank.v1.bank_pb2 import ReconcileResponse
from nodes.bank.batch import load_state
from nodes.bank.recover import recover_ledger
from nodes.bank_history.reader import BankHistory
from nodes.core.history.hash_chain import ChainPage
from nodes.core.history.replay import RecoveryError
from nodes.core.ledger import LedgerChanges
from nodes.core.models import Reason
from nodes.core.own_ledger.outbox import Outbox
from nodes.core.participant import Participant
from nodes.core.validation import ProtocolError
from nodes.storage import database_at
from nodes.wire.validation import validate_reconciliation
from orchestrator.admin.money import reconcile
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.certificates import ensure_certificates
from tests.support.cluster_files import set_database
from tests.support.every_kind import opening
from tests.support.fake_admin import FakeAdmin
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster
from tests.support.lazy_names import replace_everywhere
from tests.support.recovery import declare_in_file, open_store, rebuild_gateway, recover_files

pytestmark = pytest.mark.slow

OUTBOX = {"": '{"generation": "abc", "position": 2, "last_id": "x"}'}
DIFFERENT = ReconcileResponse(
    difference_count=1, differences=[{"account": "bob", "missing_minor": "-250"}], digest="1"
)


@pytest.fixture
def folder(tmp_path):
    """Return a stopped cluster in which alice has paid 300 from SBI, where her net flow is negative."""
    folder = ClusterFolder(tmp_path)
    banks = "".join(f"  {bank}: {{address: 'localhost:{port}'}}\n" for port, bank in enumerate(BANKS, 9001))
    folder.config.write_text(f"banks:\n{banks}")
    (tmp_path / "users.json").write_text('{"users": []}')
    list(ensure_certificates(load_config(folder.config)))
    folder.state.mkdir()
    cluster = InProcessCluster(folder.state)
    run_without_loop(cluster.banks["SBI"].store.close())
    cluster.paths["SBI"].unlink()
    # It posts net flows, as if its ledger had allowed everything.
    bank = cluster.banks["SBI"] = run_without_loop(
        load_state("SBI", run_without_loop(database_at(cluster.paths["SBI"]).open_bank("SBI")))
    )
    bank.participant = Participant("SBI", bank.participant.ledger, has_own_ledger=True)
    run_without_loop(bank.store.commit(LedgerChanges(outbox=OUTBOX), ChainPage()))
    assert cluster.submit(opening("alice", 0)).decision.reason is Reason.ACCOUNT_EXISTS
    cluster.pay(300, payer_bank="SBI")
    cluster.stop()
    declare_in_file(cluster.paths["gateway"], dict.fromkeys(("alice", "bob"), OPENING_MINOR))
    return folder


def assert_intact(run):
    report = json.loads(run("audit", "--files", "-o", "json").stdout)
    assert (report["findings"], report["own_ledgers"]) == ([], ["SBI"])
    assert report["money"]["INR"] == {
        "paid_in": 4000,
        "customers": 4300,
        "in_transit": 0,
        "external_flow": -300,
        "due_to_unread": 0,
    }


def is_stopped(folder):
    with open_store(folder.database("SBI")) as store:
        return bool(Outbox(run_without_loop(store.outbox()), "new", has_journal=False).link.stopped)


def test_an_audit_of_the_files_says_what_it_does_not_cover(folder, run):
    assert_intact(run)
    log, scope, summary = run("audit", "--files").stdout.splitlines()
    assert log.startswith("commit log: gateway: not verified")
    assert scope.startswith("SBI has its own ledger: this audit did not read it")
    assert summary.startswith("money OK 40.00 INR, not counting the balances at SBI |")


def test_a_bank_that_goes_back_in_time_is_stopped_and_the_command_says_so(folder, run):
    assert run("backup", "saved").code == 0
    assert not is_stopped(folder)
    assert "`cluster reconcile SBI --correct" in run("restore", "--accept-loss", "saved").stderr
    assert is_stopped(folder)
    assert_intact(run)


def test_a_lost_database_is_recovered_as_net_flows_and_is_stopped(folder, run):
    """Only the bank's past votes show that it has its own ledger."""
    folder.database("SBI").unlink()
    assert "`cluster reconcile SBI --correct" in run("recover", "--yes").stderr
    assert is_stopped(folder)
    assert_intact(run)


def test_a_bank_that_rebuilds_itself_is_stopped_unless_its_database_was_current(folder):
    path = folder.database("SBI")
    with open_store(folder.database("gateway")) as gateway:
        for is_lost in (False, True):
            if is_lost:
                path.unlink()
            run_without_loop(
                recover_ledger(database_at(path), None, BankHistory(gateway, "SBI"), True, reports=path.parent)
            )
            assert bool(is_stopped(folder)) is is_lost


def test_a_bank_that_moves_from_a_current_file_keeps_its_outbox(folder):
    former, database = folder.database("SBI").rename(folder.state / "former"), database_at(folder.database("SBI"))
    with open_store(folder.database("gateway")) as gateway:
        for _ in range(2):
            history = BankHistory(gateway, "SBI")
            assert not run_without_loop(
                recover_ledger(database, None, history, True, reports=folder.state, former=former)
            )
    with open_store(folder.database("SBI")) as store:
        assert run_without_loop(store.outbox()) == OUTBOX


def test_a_recovery_refuses_a_kind_of_ledger_that_the_old_copy_contradicts(folder):
    old = folder.database("HDFC").read_bytes()
    cluster = InProcessCluster(folder.state)
    cluster.pay()
    cluster.stop()
    folder.database("HDFC").write_bytes(old)
    with pytest.raises(RecoveryError, match="HDFC has the built-in ledger"):
        recover_files(cluster.paths, own_ledgers={"HDFC": True})


def test_a_recovery_of_the_gateway_does_not_stop_the_bank(folder, run):
    folder.database("gateway").unlink()
    rebuild_gateway({node: folder.database(node) for node in ("gateway", *BANKS)})
    assert not is_stopped(folder)
    assert_intact(run)


def test_a_migration_carries_the_outbox(folder, run, postgres):
    target = replace(postgres.create_database("own"), cluster_id=folder.read_cluster_id())
    set_database(folder.root, "SBI", target.url, target.password_file)
    assert run("recover", "--yes").code == 0
    assert dict(postgres.sql("SELECT key, record FROM interbank.outbox", target)) == OUTBOX
    assert_intact(run)


@pytest.fixture
def bank(folder, monkeypatch):
    client = FakeAdmin(Reconcile=Mock(), GetStatus=Mock())
    replace_everywhere(monkeypatch, "orchestrator.admin.client.connect_bank", lambda *_: nullcontext(client))
    return client


@pytest.mark.parametrize(
    ("answer", "finding"),
    [
        (DIFFERENT, "differs from the node's records in 1 account"),
        (ReconcileResponse(stopped="it was restored"), "has stopped"),
        (ReconcileResponse(findings=["@suspense has 7"]), "@suspense has 7"),
        (Unavailable("connection refused"), "could not be reconciled: connection refused"),
    ],
)
def test_whatever_is_not_known_to_agree_fails_the_audit_and_the_command(folder, bank, run, answer, finding):
    bank.Reconcile.side_effect = [answer, answer]
    [found] = reconcile.audit_own_ledger(load_config(folder.config), "SBI")
    assert finding in found.message
    assert run("reconcile", "SBI").code == 1


def test_differences_that_have_changed_are_shown_and_confirmed_again(bank):
    changed, corrected = (
        ReconcileResponse(difference_count=2, digest="2", is_corrected=each) for each in (False, True)
    )
    bank.Reconcile.side_effect = [DIFFERENT, changed, corrected, ReconcileResponse(unapplied_minor={"bob": "-9"})]
    shown = []
    correction = reconcile.correct_ledger(bank, shown.append, actor="eve", reason="restored")
    assert (shown, correction.unapplied_minor) == ([DIFFERENT, changed], {"bob": -9})
    assert [call.args[0].digest for call in bank.Reconcile.call_args_list] == ["", "1", "2", ""]


@pytest.mark.parametrize(("oldest_ms", "corrections"), [(100, 0), (60_000, 1)])
def test_the_command_corrects_an_outbox_that_is_stuck_although_nothing_differs(bank, oldest_ms, corrections):
    bank.GetStatus.return_value.bank.own_ledger.oldest_ms = oldest_ms
    bank.Reconcile.side_effect = lambda request: ReconcileResponse(is_corrected=request.correct)
    shown = []
    reconcile.correct_ledger(bank, shown.append, actor="eve", reason="stuck")
    assert len(shown) == sum(call.args[0].correct for call in bank.Reconcile.call_args_list) == corrections


def test_an_amount_that_is_no_integer_is_rejected():
    with pytest.raises(ProtocolError):
        validate_reconciliation(ReconcileResponse(unapplied_minor={"bob": "1e9"}))


@pytest.mark.parametrize("reply", ["y\n", "n\n", ""])
def test_a_correction_is_shown_and_confirmed_and_reports_only_what_is_newly_unapplied(
    bank, run, monkeypatch, reply
):
    differences = [{"account": "bob", "missing_minor": "-900"}, {"account": "eve", "missing_minor": "5"}]
    before = {"differences": differences, "difference_count": 2, "unapplied_minor": {"bob": "-1", "dan": "3"}}
    after = ReconcileResponse(unapplied_minor={"bob": "-901", "dan": "3"})
    bank.Reconcile.side_effect = [
        ReconcileResponse(**before),
        ReconcileResponse(**before, is_corrected=True),
        after,
    ]
    monkeypatch.setattr("sys.stdin", io.StringIO(reply))
    code, stdout, stderr = run("reconcile", "SBI", "--correct", "--reason", "restored", "-o", "json")
    assert "bob -₹9.00 eve +₹0.05" in " ".join(stderr.split())
    assert all(part in stderr for part in ("₹0.03 in place of dan", "debited ₹9.00", "must settle"))
    assert (code, bank.Reconcile.call_count) == ((0, 3) if reply == "y\n" else (1, 1))
    if not code:
        report = json.loads(stdout)
        assert (report["corrected_minor"], report["differences_minor"]) == ({"bob": -900, "eve": 5}, {})
        assert report["newly_unapplied_minor"] == {"bob": -900}
