"""Auditing a cluster: which findings count, what is locked meanwhile, and databases on a read-only disk."""

import shutil
import subprocess
import sys

import pytest

from interbank import Outbox, PaymentOrder, Unavailable, new_payment_id
from nodes.audit.checks import AuditReport, MoneyTotals
from nodes.audit.reconcile import Finding
from nodes.common.lock import is_held
from orchestrator.admin.money import audit
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki.certificates import ensure_certificates
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.processes import DROP_CAPABILITIES

WAITING_ID = new_payment_id()


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setattr(audit, "audit_commit_logs", lambda report, *_, **__: report)  # see test_log_trust.py
    banks = "".join(f"  {bank}: {{address: 'localhost:{port}'}}\n" for port, bank in enumerate(BANKS, 1001))
    (tmp_path / "cluster.yaml").write_text(f"banks:\n{banks}")
    (tmp_path / "users.json").write_text('{"users": []}')
    (tmp_path / "state").mkdir()
    return load_config(tmp_path / "cluster.yaml")


def report_with(*nodes):
    return AuditReport([Finding("money", node, "is wrong") for node in nodes], {}, 0, 0, 0, ())


@pytest.mark.parametrize(
    ("snapshots", "reported"),
    [([""], ""), (["A", ""], ""), (["A", "B"], ""), (["A B", "A C", "A B"], "A")],
)
def test_only_a_finding_that_recurs_in_every_snapshot_is_reported(config, monkeypatch, snapshots, reported):
    reports = (report_with(*nodes.split()) for nodes in snapshots)
    monkeypatch.setattr(audit, "_audit_snapshot", lambda *_: next(reports))
    assert audit.audit_running(config) == report_with(*reported.split())


def test_auditing_a_stopped_cluster_as_running_suggests_auditing_its_files(config, monkeypatch):
    def unavailable(_):
        raise Unavailable("the gateway is unavailable")

    monkeypatch.setattr(audit, "connect_gateway", unavailable)
    with pytest.raises(Unavailable) as raised:
        audit.audit_running(config)
    [note] = raised.value.__notes__
    assert "`cluster audit --files`" in note


def test_no_node_starts_while_its_database_is_audited(config, monkeypatch):
    lock = config.folder.state / "up.lock"
    monkeypatch.setattr(audit, "audit_files", lambda *_: AuditReport([], {}, int(is_held(lock)), 0, 0, []))
    assert audit.audit_stopped(config, {}, config.folder.outbox).decisions
    assert not is_held(lock)


def test_the_total_excludes_the_money_that_was_paid_to_an_absent_bank():
    money = {"INR": MoneyTotals(paid_in=5000, customers=4970, in_transit=0, due_to_unread=30)}
    assert audit.describe_money(report_with()._replace(money=money)).startswith("OK 49.70 INR")


def test_the_money_is_not_called_ok_if_no_balance_was_counted():
    summary = audit.describe_money(report_with()._replace(absent=["SBI"]))
    assert ("OK" in summary, "SBI" in summary) == (False, True)


def test_a_forged_currency_cannot_control_the_terminal():
    summary = audit.describe_money(report_with()._replace(money={"\x1b[2JOK": MoneyTotals(0, 1, 0)}))
    assert summary.startswith("FAILED")
    assert summary.isprintable()


@pytest.mark.slow
def test_a_read_only_folder_of_killed_nodes_can_be_audited_and_backed_up(config, tmp_path):
    """The only payment is in the WAL files, and another one waits in the outbox."""
    list(ensure_certificates(config))
    live, state = tmp_path / "live", config.folder.state
    cluster = InProcessCluster(live)
    cluster.pay()
    Outbox(live / "outbox.db").save("alice", PaymentOrder(WAITING_ID, "alice@SBI", "bob@SBI", 1, "INR"))
    shutil.copytree(live, state, dirs_exist_ok=True)
    cluster.stop()

    def run(*words):
        command = [sys.executable, "-P", "-m", "orchestrator", *words, "--file", config.folder.config]
        return subprocess.run([*DROP_CAPABILITIES, *command], capture_output=True, text=True, check=False)

    state.chmod(0o500)
    try:
        audited, saved = run("audit", "--files"), run("backup", tmp_path / "saved")
    finally:
        state.chmod(0o700)
    assert "| 1 decision, 8 entries | 0 in doubt | full audit | all records agree\n" in audited.stdout, (
        audited.stderr
    )
    assert "saved has 1 transaction, money OK" in saved.stderr
    [item] = Outbox(tmp_path / "saved/state/outbox.db").all_items()
    assert item.request.payment_id == WAITING_ID
