"""The gateway's database on SQLite: query plans, triggers, and tamper detection at startup."""

import apsw
import pytest

from interbank.blocking import run_without_loop
from nodes.core.models import Contradiction, Outcome
from nodes.storage.books import AFTER_ALL_ENTRIES, BEFORE_ALL_ENTRIES, EntryScope, FundingScope
from nodes.storage.errors import TamperDetected
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from tests.support.databases import alter, flip_bit, full_table_scans, make_gateway_store
from tests.support.stored_records import RESOLVED, commit_gateway, decision


def reopen(path):
    run_without_loop(run_without_loop(SqliteGatewayStore.open(path)).close())


@pytest.fixture
async def store(tmp_path):
    store = await SqliteGatewayStore.open(tmp_path / "gateway.db")
    await store.begin_epoch()
    yield store
    await store.close()


@pytest.mark.parametrize("table", ["decision", "resolution", "recovery", "chain_entry", "peer_checkpoint"])
async def test_the_database_itself_refuses_to_change_a_record(store, table):
    await commit_gateway(
        store, [decision(1)], resolutions=[RESOLVED], checkpoints={"HDFC": await store.chain_head()}
    )
    store._execute("INSERT INTO recovery VALUES (9, 2, 'eve', 'disk lost', 5, '[]', 'gateway')")
    column = store._execute("SELECT name FROM pragma_table_info(?) LIMIT 1", (table,)).get
    for statement in (f"UPDATE {table} SET {column} = {column}", f"DELETE FROM {table}"):
        with pytest.raises(apsw.ConstraintError, match="written once"):
            store._execute(statement)


def test_the_queries_for_mandates_and_opened_accounts_use_their_partial_indexes():
    store, statements = make_gateway_store(), []
    store._connection.exec_trace = lambda _, *statement: statements.append(statement) or True
    run_without_loop(store.mandates_of("alice", 9, 3)), run_without_loop(store.opens_of("alice"))
    store._connection.exec_trace = None
    plans = str([store._execute(f"EXPLAIN QUERY PLAN {sql}", bindings).fetchall() for sql, bindings in statements])
    for index in ("mandate_by_payer", "mandate_by_payee", "decision_by_opened"):
        assert f"INDEX {index}" in plans


def test_the_sums_of_a_reconciliation_read_only_their_indexes():
    store, statements = make_gateway_store(), []
    funding, entries = FundingScope("SBI", 0, 9, 0, [], []), EntryScope("SBI", "", "", "", 9, [])
    store._connection.exec_trace = lambda _, *statement: statements.append(statement) or True
    for read in (
        store.books.find_funding_step("SBI", 0, 9),
        store.books.sum_paid_in_and_out("SBI", 0, 9),
        store.books.sum_funding(funding),
        store.books.find_entry_step("SBI", AFTER_ALL_ENTRIES),
        store.books.sum_entries(entries, BEFORE_ALL_ENTRIES, AFTER_ALL_ENTRIES),
        store.books.list_marked("SBI", BEFORE_ALL_ENTRIES, AFTER_ALL_ENTRIES, ""),
        store.books.list_repaid("SBI", BEFORE_ALL_ENTRIES, AFTER_ALL_ENTRIES),
        store.books.list_other_debits("SBI", BEFORE_ALL_ENTRIES, AFTER_ALL_ENTRIES, [9]),
    ):
        run_without_loop(read)
    store._connection.exec_trace = None
    steps = [
        row[3] for sql, bindings in statements for row in store._execute(f"EXPLAIN QUERY PLAN {sql}", bindings)
    ]
    reads = [step for step in steps if " decision" in step or " bank_transfer" in step]
    assert reads
    assert all(step.startswith("SEARCH") and "COVERING INDEX" in step for step in reads), reads


def test_the_settlements_are_found_without_reading_other_decisions():
    store, statements = make_gateway_store(), []
    store._connection.exec_trace = lambda _, *statement: statements.append(statement) or True
    run_without_loop(store.books.list_settlements("SBI", range(1, 9), 9))
    store._connection.exec_trace = None
    [(sql, bindings)] = statements
    [(*_, step)] = store._execute(f"EXPLAIN QUERY PLAN {sql}", bindings)
    assert "INDEX decision_by_reference" in step


def test_all_mandates_are_found_without_reading_other_decisions():
    store, statements = make_gateway_store(), []
    store._connection.exec_trace = lambda _, *statement: statements.append(statement) or True
    run_without_loop(store.read_grants(("alice", 9), 3))
    store._connection.exec_trace = None
    [(sql, bindings)] = statements
    [(*_, step)] = store._execute(f"EXPLAIN QUERY PLAN {sql}", bindings)
    assert "INDEX mandate_by_payer" in step


def test_no_query_for_a_payment_its_user_or_a_handshake_scans_a_table():
    store = make_gateway_store()
    run_without_loop(commit_gateway(store, [decision(n) for n in range(1, 8)]))

    async def work():
        decisions, found = [decision(8), decision(9, Outcome.DECLINED)], Contradiction(b"x" * 16, "a", 1, "b", "c")
        await commit_gateway(
            store, decisions, contradictions=[found], checkpoints={"HDFC": await store.chain_head()}
        )
        assert await store.load_decisions([decision(n).transaction.key for n in range(1, 10)])
        assert await store.decisions_of(decision(3).transaction.payment_id)
        assert await store.decisions_between([(decision(3).transaction.payment_id,) * 2])
        assert await store.history("alice", 2**63 - 1, 3)
        assert await store.history("bob", 2**63 - 1, 3)
        assert await store.newest_checkpoint("HDFC")
        assert await store.newest_committed("HDFC")
        SqliteGatewayStore(store._connection)

    assert full_table_scans(store._connection, lambda: run_without_loop(work())) == [
        "UPDATE counters SET committed = committed + ?, declined = declined + ?"
    ]


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("UPDATE resolution SET is_commit = 0", "record 0"),
        ("UPDATE resolution SET reason = 'a mistake'", "record 0"),
        ("DELETE FROM resolution", "record 0"),
        ("INSERT INTO resolution VALUES (1, zeroblob(16), 'bob', 9, 0, 'eve', 'x', 5)", "operator actions"),
        (
            "INSERT INTO resolution VALUES (2, zeroblob(16), 'bob', 9, 0, 'eve', 'x', 5)",
            "1 recorded operator actions are not covered",
        ),
    ],
)
async def test_a_file_with_an_altered_missing_or_inserted_resolution_is_not_opened(
    store, tmp_path, statement, error
):
    await commit_gateway(store, resolutions=[RESOLVED])
    await store.close()
    alter(tmp_path / "gateway.db", statement)
    with pytest.raises(TamperDetected, match=error):
        reopen(tmp_path / "gateway.db")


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
        "the counters show 3 decisions, but the newest decision is number 2",
    ),
    ("an unknown reason", "UPDATE decision SET reason = 99", "records 1 to 2 were altered"),
    ("half a reference", "UPDATE decision SET reference_payer = ''", "records 1 to 2 were altered"),
    (
        "a count",
        "UPDATE counters SET declined = 0",
        "the counters show 2 decisions, but the newest decision is number 3",
    ),
    ("the epoch", "UPDATE epoch SET number = 0", "the newest decision belongs to epoch 1, which has not started"),
    ("the epoch, upwards", f"UPDATE epoch SET number = {2**63 - 1}", "is impossibly high"),
    ("the epoch is gone", "DELETE FROM epoch", "its table epoch has 0 rows, but should have exactly one"),
    (
        "a second count",
        "INSERT INTO counters VALUES (2, 1)",
        "its table counters has 2 rows, but should have exactly one",
    ),
    (
        "the progress of the history index",
        "UPDATE history_progress SET sequence = 3",
        "the payment history index is incomplete",
    ),
    ("an index", "DROP INDEX decision_by_payment", "its schema is missing decision_by_payment"),
    ("a trigger", "DROP TRIGGER decision_is_written_once_1", "its schema is missing decision_is_written_once_1"),
    (
        "a trigger is added",
        "CREATE TRIGGER planted AFTER INSERT ON decision BEGIN DELETE FROM bank; END",
        "planted in its schema was not created by this program",
    ),
]


@pytest.mark.parametrize(("statement", "found"), [a[1:] for a in ALTERATIONS], ids=[a[0] for a in ALTERATIONS])
async def test_a_tampered_file_is_not_opened(store, tmp_path, statement, found):
    await commit_gateway(store, [decision(1), decision(2, Outcome.DECLINED)])
    await commit_gateway(store, [decision(3)])
    await store.close()
    reopen(tmp_path / "gateway.db")
    alter(tmp_path / "gateway.db", statement)
    with pytest.raises(TamperDetected) as raised:
        reopen(tmp_path / "gateway.db")
    assert found in str(raised.value)


async def test_a_small_file_with_a_forged_index_is_not_opened(store, tmp_path):
    """Otherwise a payment would be executed again when its client retries."""
    await commit_gateway(store, [decision(1), decision(2)])
    await store.close()
    reopen(tmp_path / "gateway.db")
    flip_bit(tmp_path / "gateway.db", "decision_by_payment", decision(2).transaction.payment_id)
    with pytest.raises(TamperDetected, match=r"decision_by_payment.*cluster recover"):
        reopen(tmp_path / "gateway.db")
