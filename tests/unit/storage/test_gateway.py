"""The gateway's database: durability, write-once records, and tamper detection at startup."""

from collections import Counter

import apsw
import pytest

from nodes.core.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.heuristic import Resolution
from nodes.core.models import Contradiction, Decision, Outcome, Payment, Reason
from nodes.core.records import RebuiltRecords, Recovery
from nodes.storage.sqlite import gateway as gateway_store
from nodes.storage.sqlite.database import TamperDetected
from nodes.storage.sqlite.gateway import GatewayStore
from tests.support.databases import alter, flip_bit, full_table_scans


@pytest.fixture
def store(tmp_path):
    store = GatewayStore.open(tmp_path / "gateway.db")
    yield store
    store.close()


def decision(sequence, outcome=Outcome.COMMITTED, **fields):
    payment = Payment(bytes([sequence]) * 16, "alice", "HDFC", "bob", "ICICI", 100, "INR", "")._replace(**fields)
    reason = Reason.NONE if outcome is Outcome.COMMITTED else Reason.INSUFFICIENT_FUNDS
    return Decision(sequence, 1, payment, outcome, reason, 5, 6)


def test_each_start_begins_a_new_epoch(tmp_path):
    epochs = []
    for _ in range(3):
        store = GatewayStore.open(tmp_path / "gateway.db")
        epochs.append(store.begin_epoch())
        store.close()
    assert epochs == [1, 2, 3]


def test_decisions_survive_a_restart(store, tmp_path):
    decisions = [decision(1), decision(2, Outcome.DECLINED)]
    store.begin_epoch()
    store.commit(decisions, [], 0)
    store.close()
    again = GatewayStore.open(tmp_path / "gateway.db")
    assert list(again.decisions_since(0)) == decisions
    assert again.last_sequence() == 2
    assert again.counters() == (1, 1)
    again.close()


def test_a_second_decision_on_a_payment_fails_its_whole_batch(store):
    store.commit([decision(1)], [], 0)
    second = decision(2, Outcome.DECLINED, payment_id=bytes([1]) * 16)
    with pytest.raises(apsw.ConstraintError):
        store.commit([decision(3), second], [], 0)
    store._execute("ROLLBACK")
    assert store.load_decisions([second.payment.key, decision(3).payment.key]) == {second.payment.key: decision(1)}


@pytest.mark.parametrize("statement", ["UPDATE decision SET outcome = 3", "DELETE FROM decision"])
def test_the_database_itself_refuses_to_change_a_decision(store, statement):
    store.commit([decision(1)], [], 0)
    with pytest.raises(apsw.ConstraintError, match="written once"):
        store._execute(statement)


def test_two_users_may_use_the_same_payment_id(store):
    mine, theirs = decision(1), decision(2, payer="carol", payment_id=bytes([1]) * 16)
    store.commit([mine, theirs], [], 0)
    assert store.load_decisions([theirs.payment.key]) == {theirs.payment.key: theirs}
    assert store.decisions_of(bytes([1]) * 16) == [mine, theirs]


def test_no_query_for_a_payment_or_its_user_scans_a_table(store):
    store.commit([decision(n) for n in range(1, 8)], [], 0)

    def work():
        store.commit([decision(8), decision(9, Outcome.DECLINED)], [Contradiction(b"x" * 16, "a", 1, "b", "c")], 0)
        assert store.load_decisions([decision(n).payment.key for n in range(1, 10)])
        assert store.decisions_of(decision(3).payment.payment_id)
        assert store.history("alice", 2**63 - 1, 3)
        assert store.history("bob", 2**63 - 1, 3)
        assert store.last_sequence() == 9
        GatewayStore(store._connection)

    assert full_table_scans(store._connection, work) == [
        "UPDATE counters SET committed = committed + ?, declined = declined + ?"
    ]


def test_decisions_are_found_whether_or_not_their_ids_come_in_order(store):
    newest, older, newer = decision(7), decision(3), decision(9)
    store.commit([newest, older], [], 0)
    keys = [newest.payment.key, older.payment.key, newer.payment.key]
    assert set(store.load_decisions(keys)) == set(keys[:2])
    assert set(GatewayStore(store._connection).load_decisions(keys)) == set(keys[:2])


RESOLVED = Resolution(b"x" * 16, "alice", 9, True, "eve", "restored", 5)


def test_resolutions_are_kept_and_written_once(store):
    store.commit([], [], 0, [RESOLVED])
    assert store.resolutions() == [(1, RESOLVED)]
    assert store.chain.check_entries(whole=True) == []
    with pytest.raises(apsw.ConstraintError):
        store.commit([], [], 0, [RESOLVED._replace(commit=False)])
    for statement in ("UPDATE resolution SET is_commit = 0", "DELETE FROM resolution"):
        with pytest.raises(apsw.ConstraintError, match="written once"):
            store._execute(statement)


def test_a_transaction_is_committed_by_its_own_decision_or_resolution_only(store):
    aborted = RESOLVED._replace(payer="carol", commit=False)
    store.commit([decision(1), decision(2, Outcome.DECLINED)], [], 0, [RESOLVED, aborted])
    one, two = bytes([1]) * 16, bytes([2]) * 16
    asked = [(one, "alice", 1), (one, "alice", 0), (one, "alice", 2), (two, "alice", 1)]
    asked += [RESOLVED.transaction, aborted.transaction, (RESOLVED.payment_id, "alice", 8)]
    assert [key for key in asked if store.has_committed(key)] == [(one, "alice", 1), RESOLVED.transaction]


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("UPDATE resolution SET is_commit = 0", "operator actions after record 0 were altered"),
        ("UPDATE resolution SET reason = 'a mistake'", "operator actions after record 0 were altered"),
        ("DELETE FROM resolution", "operator actions after record 0 were altered"),
        ("INSERT INTO resolution VALUES (1, zeroblob(16), 'bob', 9, 0, 'eve', 'x', 5)", "operator actions"),
        (
            "INSERT INTO resolution VALUES (2, zeroblob(16), 'bob', 9, 0, 'eve', 'x', 5)",
            "1 recorded operator actions are not covered",
        ),
    ],
)
def test_a_file_with_an_altered_missing_or_inserted_resolution_is_not_opened(tmp_path, statement, error):
    path = tmp_path / "gateway.db"
    store = GatewayStore.open(path)
    store.commit([], [], 0, [RESOLVED])
    store.close()
    alter(path, statement)
    with pytest.raises(TamperDetected, match=error):
        GatewayStore.open(path)


def test_the_chain_continues_after_a_resolution(tmp_path):
    store = GatewayStore.open(tmp_path / "gateway.db")
    store.begin_epoch()
    store.commit([decision(1)], [], 0)
    store.commit([], [], 0, [RESOLVED])
    store.commit([decision(2)], [], 0)
    store.close()
    store = GatewayStore.open(tmp_path / "gateway.db")
    assert store.chain.head[:2] == (3, 2)
    assert store.chain.check_entries(whole=True) == []
    store.close()


@pytest.mark.parametrize("count", [0, 1, 2, 3, 5])
def test_a_recovery_writes_every_decision_and_never_lowers_the_epoch(store, monkeypatch, count):
    monkeypatch.setattr(gateway_store, "_RECOVERY_BATCH", 2)
    for _ in range(3):
        store.begin_epoch()
    rebuilt = [decision(sequence) for sequence in range(1, count + 1)]
    store.recover(Recovery(7, 0, "eve", "disk lost", 5, "[]"), RebuiltRecords(rebuilt, Counter(), [], 1))
    assert list(store.decisions_since(0)) == rebuilt
    assert store.epoch() == 3
    assert store.check_tampering() == []


def test_a_recovered_bank_is_checkpointed_at_its_new_chain_head(store):
    older, newer = ChainHead(9, 90, b"a" * 32), ChainHead(3, 30, b"b" * 32)
    store.chain.add_checkpoint("HDFC", older)
    store.commit([decision(1)], [], 0)
    store.record_bank_recovery("eve", "disk lost", "HDFC", newer, 10**7)
    [recovery] = store.recoveries()
    assert recovery.superseded() == {"HDFC": PeerCheckpoint("HDFC", 9, older.hash)}
    assert (recovery.node, recovery.entry, recovery.follows) == ("HDFC", 2, 1)
    assert store.chain.checkpoints_between(1, 2) == [(2, PeerCheckpoint("HDFC", 3, newer.hash))]
    assert store.chain.check_entries(whole=True) == []


def test_a_contradiction_is_kept_once_whatever_else_was_on_record(store):
    found = Contradiction(b"x" * 16, "alice", 9, "HDFC holds it", "epoch 1")
    for epoch in range(1, 4):
        store.commit([], [found._replace(recorded=f"epoch {epoch}")], 5)
    assert store.contradictions() == [found]
    other = found._replace(received="ICICI holds it")
    store.commit([], [found, other], 5)
    assert store.contradictions() == [found, other]


def test_the_last_address_of_a_bank_is_remembered(store):
    store.save_bank("HDFC", "localhost:1")
    store.save_bank("HDFC", "localhost:2")
    assert store.banks() == {"HDFC": "localhost:2"}


ALTERATIONS = [
    (
        "a decision",
        "UPDATE decision SET outcome = 2 WHERE sequence = 2",
        "records 1 to 2 were altered",
    ),
    (
        "a decision is gone",
        "DELETE FROM decision WHERE sequence = 3",
        "records 3 to 3: 0 found, 1 expected",
    ),
    (
        "the end is truncated",
        "DELETE FROM decision WHERE sequence = 3; DELETE FROM chain_entry WHERE number = 2",
        "3 decisions were counted, but the newest is number 2",
    ),
    ("a count", "UPDATE counters SET declined = 0", "2 decisions were counted, but the newest is number 3"),
    ("the epoch", "UPDATE epoch SET number = 0", "the newest decision is of epoch 1, which has not started"),
    ("the epoch, upwards", f"UPDATE epoch SET number = {2**63 - 1}", "is impossibly high"),
    ("the epoch is gone", "DELETE FROM epoch", "its table epoch has 0 rows, not one"),
    ("a second count", "INSERT INTO counters VALUES (2, 1)", "its table counters has 2 rows, not one"),
    (
        "the progress of the history index",
        "UPDATE user_payment_progress SET sequence = 3",
        "the payment history index is incomplete",
    ),
    ("an index", "DROP INDEX decision_by_payment", "its schema lacks decision_by_payment"),
    ("a trigger", "DROP TRIGGER decision_is_written_once_1", "its schema lacks decision_is_written_once_1"),
    (
        "a trigger is added",
        "CREATE TRIGGER planted AFTER INSERT ON decision BEGIN DELETE FROM bank; END",
        "planted in its schema was not created by this program",
    ),
]


@pytest.mark.parametrize(("statement", "found"), [a[1:] for a in ALTERATIONS], ids=[a[0] for a in ALTERATIONS])
def test_a_tampered_file_is_not_opened(store, tmp_path, statement, found):
    store.begin_epoch()
    store.commit([decision(1), decision(2, Outcome.DECLINED)], [], 0)
    store.commit([decision(3)], [], 0)
    store.close()
    GatewayStore.open(tmp_path / "gateway.db").close()
    alter(tmp_path / "gateway.db", statement)
    with pytest.raises(TamperDetected) as raised:
        GatewayStore.open(tmp_path / "gateway.db")
    assert found in str(raised.value)


@pytest.mark.parametrize("is_large", [False, True], ids=["small file", "large file"])
def test_a_file_with_a_damaged_index_is_not_opened(store, tmp_path, monkeypatch, is_large):
    """Otherwise a payment would be executed again when its client retries."""
    store.begin_epoch()
    store.commit([decision(1), decision(2)], [], 0)
    store.close()
    if is_large:
        monkeypatch.setattr("nodes.storage.sqlite.integrity._FULL_CHECK_PAGES_MAX", 0)
    GatewayStore.open(tmp_path / "gateway.db").close()
    flip_bit(tmp_path / "gateway.db", "decision_by_payment", decision(2).payment.payment_id)
    with pytest.raises(TamperDetected, match=r"decision_by_payment.*; restore the newest intact copy"):
        GatewayStore.open(tmp_path / "gateway.db")


def test_a_removed_bank_is_forgotten_unless_it_took_part_in_a_payment(store):
    for bank in ("HDFC", "ICICI", "SBI", "AXIS"):
        store.save_bank(bank, "localhost:1")
    paid = decision(1)
    declined = decision(2, Outcome.DECLINED)
    declined = declined._replace(payment=declined.payment._replace(payee_bank="SBI"))
    store.commit([paid, declined], [], 0)
    assert {paid.payment.payer_bank, paid.payment.payee_bank} == {"HDFC", "ICICI"}
    assert store.forget_banks(["AXIS"]) == ["SBI"]
    assert list(store.banks()) == ["AXIS", "HDFC", "ICICI"]
