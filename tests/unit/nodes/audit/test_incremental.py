"""An incremental audit reaches the verdict of a full audit, wherever its checkpoint is, and reads little."""

import tracemalloc
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec import json
from msgspec.structs import replace

from nodes.audit.checkpoint import AuditCheckpoint
from nodes.audit.checks import audit
from nodes.core.follow_ons import capture_of, refund_of
from nodes.core.history.hash_chain import ChainHead
from nodes.core.history.records import BankRecords, Chain, ClientReceipt, GatewayRecords
from nodes.core.models import Decision, Outcome, Reason
from nodes.storage.errors import NotInChain
from nodes.storage.sqlite import reader
from tests.simulation.simulator.mutation import applied
from tests.support.checkout import write_checkout_history
from tests.support.databases import alter
from tests.support.every_kind import authorization, new_id, payment, write_history
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.rule_bugs import BUGS

pytestmark = pytest.mark.slow


def audit_now(cluster, since=None):
    """Audit a cluster whose databases are open. The checkpoint goes through JSON, as it does in a file."""
    since = since and json.decode(json.encode(since), type=AuditCheckpoint)
    after = since.heads if since else {}
    gateway = reader.gateway_records(
        cluster.gateway.store._connection, Path("gateway"), ExitStack(), after.get("gateway")
    )
    banks = [
        reader.bank_records(cluster.banks[name].store._connection, Path(name), ExitStack(), name, after.get(name))
        for name in BANKS
    ]
    return audit(gateway, banks, since=since)


@pytest.fixture
def audits(monkeypatch):
    """Audit before and after each transaction, until an audit fails. Return the (incremental, full) reports."""
    reports, submit, stop = [], InProcessCluster.submit, InProcessCluster.stop

    def audit_both(cluster):
        if not reports or not reports[-1][0].findings:
            reports.append(
                (audit_now(cluster, reports[-1][0].checkpoint if reports else None), audit_now(cluster))
            )

    def submit_and_audit(cluster, *arguments, **options):
        audit_both(cluster)
        answer = submit(cluster, *arguments, **options)
        audit_both(cluster)
        return answer

    monkeypatch.setattr(InProcessCluster, "submit", submit_and_audit)
    monkeypatch.setattr(InProcessCluster, "stop", lambda cluster: (audit_both(cluster), stop(cluster)))
    return reports


def assert_same_verdicts(audits):
    assert len(audits) > 1
    for incremental, full in audits[1:]:
        assert incremental.is_incremental
        assert incremental._replace(is_incremental=False, checked=full.checked) == full


def write_late_decisions(folder):
    """Banks learn of decisions after several checkpoints, and one never hears of a payment."""
    cluster, reserved = InProcessCluster(folder), authorization(50)
    late = [payment(10), reserved, payment(5000)]
    for transaction in late:
        cluster.submit(transaction, missed_by="HDFC")
    cluster.pay(unavailable="HDFC")
    cluster.submit(refund_of(late[0], new_id(), 11))
    held = cluster.banks["HDFC"].participant.in_doubt()
    recorded = {decision.transaction.key: decision for decision in audit_decisions(cluster)}
    for answer in cluster.gateway.coordinator.answer_inquiry("HDFC", held, recorded):
        cluster.send("HDFC", [], [answer])
        cluster.pay(1)
    cluster.submit(capture_of(reserved, new_id(), 20), missed_by="ICICI")
    cluster.pay(1)
    cluster.stop()


def audit_decisions(cluster):
    records = reader.gateway_records(cluster.gateway.store._connection, Path("gateway"), ExitStack())
    return [decision for page in records.decisions() for decision in page]


@pytest.mark.parametrize("write", [write_history, write_checkout_history, write_late_decisions])
def test_a_chain_of_incremental_audits_has_the_reports_and_checkpoints_of_full_audits(write, audits, tmp_path):
    write(tmp_path)
    assert_same_verdicts(audits)
    assert audits[-1][0].findings == []
    assert max(incremental.checked[0] for incremental, _ in audits) == 1


@pytest.mark.parametrize(
    ("scenario", "mutants"),
    [pytest.param(scenario, mutants, id=name) for scenario, bugs in BUGS.items() for name, _, mutants in bugs],
)
def test_a_bug_in_the_rules_fails_the_first_incremental_audit_after_it(scenario, mutants, audits, tmp_path):
    with ExitStack() as stack:
        for mutant in mutants:
            stack.enter_context(applied(mutant))
        scenario(cluster := InProcessCluster(tmp_path))
        cluster.stop()
    assert_same_verdicts(audits)
    assert audits[-1][0].findings
    assert audits[-1][0].checkpoint is None


@pytest.fixture
def continued(tmp_path):
    """Return a stopped cluster with every kind of record, its checkpoint, and a refund that is newer than that."""
    history = write_history(tmp_path)
    checkpoint = history.cluster.audit().checkpoint
    cluster = InProcessCluster(tmp_path)
    cluster.submit(refund_of(history.paid, new_id(), 200))
    cluster.stop()
    return cluster, checkpoint, history


def checks_of(report):
    return {finding.check for finding in report.findings}


def test_only_a_full_audit_finds_an_altered_old_record(continued):
    cluster, checkpoint, _ = continued
    alter(cluster.paths["gateway"], "UPDATE decision SET memo = 'altered' WHERE sequence = 3")
    assert (checks_of(cluster.audit(since=checkpoint)), checks_of(cluster.audit())) == (set(), {"chain"})


NEWEST = "sequence = (SELECT max(sequence) FROM {})"


@pytest.mark.parametrize(
    ("node", "statement", "check"),
    [
        ("gateway", f"UPDATE decision SET memo = 'altered' WHERE {NEWEST.format('decision')}", "chain"),
        ("gateway", f"UPDATE decision SET amount_minor = 201 WHERE {NEWEST.format('decision')}", "follow-up"),
        ("gateway", "UPDATE settlement_window SET record = replace(record, 'RTGS', 'cash')", "chain"),
        ("HDFC", f"DELETE FROM journal WHERE {NEWEST.format('journal')}", "atomicity"),
        ("SBI", "UPDATE account SET posted = posted + 1 WHERE name = 'alice'", "double entry"),
        ("SBI", "UPDATE account SET status = 1 WHERE name = 'alice'", "double entry"),
        ("ICICI", "UPDATE account SET reserved = 0", "reservation"),
        ("ICICI", "DROP INDEX journal_by_transaction", "file"),
        ("ICICI", "UPDATE peer_checkpoint SET number = number + 99", "checkpoint"),
    ],
)
def test_an_incremental_audit_finds_altered_new_records_and_balances(continued, node, statement, check):
    cluster, checkpoint, _ = continued
    assert cluster.audit(since=checkpoint).checked == (1, 2)
    alter(cluster.paths[node], statement)
    assert check in checks_of(cluster.audit(since=checkpoint))


def test_a_receipt_of_an_old_payment_is_checked(continued):
    cluster, checkpoint, history = continued
    receipt = ClientReceipt(history.paid.key, "alice@ICICI", "bob@HDFC", 300, "INR", Outcome.COMMITTED)
    assert checks_of(cluster.audit((receipt,), checkpoint)) == set()
    assert checks_of(cluster.audit((replace(receipt, outcome=Outcome.DECLINED),), checkpoint)) == {"receipt"}


@pytest.mark.parametrize("node", ["gateway", "SBI"])
@pytest.mark.parametrize("change", [{"hash": bytes(32)}, {"number": 10**6}, {"last_sequence": 1}, {"number": 0}])
def test_a_checkpoint_that_is_not_in_a_chain_is_refused(continued, node, change):
    cluster, checkpoint, _ = continued
    heads = {**checkpoint.heads, node: replace(checkpoint.heads[node], **change)}
    with pytest.raises(NotInChain, match=f"the hash chain of {node} does not contain"):
        cluster.audit(since=replace(checkpoint, heads=heads))


def measure_audit(pages):
    """Return the peak bytes of auditing declines that no bank saw, and refunds of payments long before them."""

    def paid(number):
        return replace(payment(9), payment_id=number.to_bytes(16), payer_bank="GONE", payee_bank="GONE")

    def decisions():
        for page in range(pages):
            numbers = range(page * 100, (page + 1) * 100)
            made = [(paid(number), Outcome.COMMITTED) for number in numbers]
            made += [(refund_of(paid(number // 2), new_id(), 1), Outcome.COMMITTED) for number in numbers]
            made += [(payment(1), Outcome.DECLINED) for _ in numbers]
            yield [
                Decision(sequence, 1, transaction, outcome, Reason.NONE, 1, 1)
                for sequence, (transaction, outcome) in enumerate(made, page * 300 + 1)
            ]

    # No hash is right, which costs one finding for each page.
    chain = Chain(lambda: (ChainHead(page, page * 300, b"") for page in range(1, pages + 1)), lambda: iter(()))
    bank = BankRecords("HDFC", [], [], lambda: iter(()), Chain(lambda: iter(()), lambda: iter(())))
    tracemalloc.start()
    try:
        assert checks_of(audit(GatewayRecords(1, decisions, [], [], chain), [bank])) == {"chain"}
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_the_memory_of_an_audit_does_not_grow_with_the_history(monkeypatch):
    monkeypatch.setattr("nodes.audit.matching._ITEMS_IN_MEMORY_MAX", 200)
    measure_audit(1)  # This fills the caches of statements and encoders.
    assert measure_audit(40) < 1.2 * measure_audit(10)
