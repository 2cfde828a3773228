"""The hash chain in a database: restarts, peer checkpoints, and the check at startup."""

import apsw
import pytest
from nodes.storage.sqlite.chain_table import CHAIN_SCHEMA, ChainTable

from nodes.core.hash_chain import ChainHead, genesis_head
from nodes.storage.sqlite import chain_table

NOTES = CHAIN_SCHEMA + "CREATE TABLE note (sequence INTEGER PRIMARY KEY, id BLOB, body TEXT, at INTEGER) STRICT;"
HEAD = ChainHead(4, 40, b"a" * 32)


@pytest.fixture
def connection():
    connection = apsw.Connection(":memory:")
    connection.execute(NOTES)
    return connection


def open_chain(connection):
    return ChainTable(connection, "HDFC", table="note", columns="id, body, at")


def write(connection, chain, *body, at=0, now_us=0):
    records = [(word.encode().ljust(16), word, at) for word in body]
    connection.executemany("INSERT INTO note VALUES (NULL, ?, ?, ?)", records)
    chain.append(records, now_us)


def test_a_chain_continues_after_a_restart(connection):
    write(connection, open_chain(connection), "a", "b")
    write(connection, open_chain(connection), "c")
    chain = open_chain(connection)
    assert (chain.head.number, chain.head.last_sequence) == (2, 3)
    assert chain.head_at(2) == chain.head
    assert chain.head_at(0) == genesis_head("HDFC")
    assert chain.head_at(3) is None
    assert chain.check_entries(whole=True) == []


def test_a_record_that_bypassed_the_chain_is_found(connection):
    chain = open_chain(connection)
    write(connection, chain, "a")
    connection.execute("INSERT INTO note VALUES (NULL, zeroblob(16), 'planted', 0)")
    assert chain.check_entries() == ["records 2 to 2 were never chained"]


def test_startup_verifies_the_end_of_the_chain_and_an_audit_all_of_it(connection, monkeypatch):
    monkeypatch.setattr(chain_table, "_STARTUP_CHECK_ENTRIES", 3)
    chain = open_chain(connection)
    for word in "abcdef":
        write(connection, chain, word)
    connection.execute("UPDATE note SET at = 5 WHERE body = 'a'")
    assert chain.check_entries() == []
    assert chain.check_entries(whole=True) == ["records 1 to 1 were altered (chain entry 1)"]
    connection.execute("UPDATE note SET at = 5 WHERE body = 'd'")
    assert chain.check_entries() == ["records 4 to 4 were altered (chain entry 4)"]


def stored(connection):
    checkpoint = open_chain(connection).last_checkpoint("ICICI")
    return [checkpoint.number] if checkpoint else []


def test_a_checkpoint_is_known_at_once_and_stored_periodically(connection):
    chain = open_chain(connection)
    chain.add_checkpoint("ICICI", HEAD)
    assert chain.last_checkpoint("ICICI") == ("ICICI", 4, b"a" * 32)
    assert chain.last_checkpoint("HDFC") is None
    assert stored(connection) == []
    write(connection, chain, "a", now_us=1)
    assert stored(connection) == [4]
    chain.add_checkpoint("ICICI", HEAD._replace(number=5))
    write(connection, chain, "b", now_us=2)
    assert (chain.last_checkpoint("ICICI").number, stored(connection)) == (5, [4])
    chain.add_checkpoint("ICICI", HEAD._replace(number=6))
    write(connection, chain, "c", now_us=6_000_000)
    assert stored(connection) == [6]
    assert chain.check_entries(whole=True) == []


def test_buffered_checkpoints_are_stored_at_shutdown(connection):
    chain = open_chain(connection)
    for number in (4, 5):
        chain.add_checkpoint("ICICI", HEAD._replace(number=number))
        write(connection, chain, "a", now_us=1)
    chain.flush_checkpoints()
    before = chain.head
    chain.flush_checkpoints()
    assert (stored(connection), chain.head) == ([5], before)
    assert open_chain(connection).check_entries(whole=True) == []


def test_a_clock_set_back_does_not_delay_checkpoints(connection):
    chain = open_chain(connection)
    for number, now_us in ((4, 10_000_000), (5, 0)):
        chain.add_checkpoint("ICICI", HEAD._replace(number=number))
        write(connection, chain, f"note {number}", now_us=now_us)
        assert stored(connection) == [number]


def test_a_checkpoint_is_stored_once(connection):
    chain = open_chain(connection)
    chain.add_checkpoint("ICICI", HEAD)
    for now_us in (1, 10_000_000):
        write(connection, chain, "a", now_us=now_us)
    assert len(chain.checkpoints_between(0, 2)) == 1


@pytest.mark.parametrize("table", ["chain_entry", "peer_checkpoint"])
@pytest.mark.parametrize("statement", ["UPDATE {} SET number = 9", "DELETE FROM {}"])
def test_the_database_itself_refuses_to_change_the_chain(connection, table, statement):
    chain = open_chain(connection)
    chain.add_checkpoint("ICICI", HEAD)
    write(connection, chain, "a")
    with pytest.raises(apsw.ConstraintError, match="written once"):
        connection.execute(statement.format(table))


def test_the_last_checkpoint_is_found_without_a_table_scan(connection):
    chain, banks = open_chain(connection), ["HDFC", "ICICI", "SBI"]
    rows = [(node, entry, entry, bytes(32)) for node in banks for entry in range(1, 300)]
    connection.executemany("INSERT INTO peer_checkpoint VALUES (?, ?, ?, ?)", rows)
    assert [chain.last_checkpoint(bank)[:2] for bank in banks] == [(bank, 299) for bank in banks]
    plan = [
        row[3] for row in connection.execute(f"EXPLAIN QUERY PLAN {chain_table._NEWEST_CHECKPOINTS}", ("HDFC",))
    ]
    assert not [step for step in plan if step.startswith(("SCAN peer_checkpoint", "USE TEMP B-TREE"))]
