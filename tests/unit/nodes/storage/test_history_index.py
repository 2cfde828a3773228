"""The history index: a user sees everything in order, whether it is in memory, on disk or being merged."""

from itertools import pairwise
from random import Random

import pytest

from nodes.core.models import Decision, Outcome, Reason, Transaction
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from nodes.storage.sqlite.history_index import HistoryIndex
from nodes.storage.sqlite.integrity import check_derived_tables
from tests.support.databases import make_gateway_store

USERS = [f"user{n}" for n in range(30)]


def decisions(random, first, count):
    for sequence in range(first, first + count):
        payer, payee = random.choice(USERS), random.choice(USERS)
        initiator = random.choice(["", "", payee, "@operator"])
        payment = Transaction(
            sequence.to_bytes(16), payer, "HDFC", payee, "ICICI", 1, "INR", "", other_initiator=initiator
        )
        yield Decision(
            sequence, 1, payment, random.choice([Outcome.COMMITTED, Outcome.DECLINED]), Reason.NONE, 5, 6
        )


def paid(sequence, payer, payee):
    payment = Transaction(sequence.to_bytes(16), payer, "HDFC", payee, "ICICI", 1, "INR", "")
    return Decision(sequence, 0, payment, Outcome.COMMITTED, Reason.NONE, 5, 6)


@pytest.mark.parametrize("seed", range(5))
async def test_a_users_history_is_complete_and_in_order_also_after_restarts(seed, monkeypatch):
    monkeypatch.setattr("nodes.storage.sqlite.history_index._SLICE_MIN", 16)
    monkeypatch.setattr("nodes.storage.sqlite.history_index._MERGE_THRESHOLD", 200)
    monkeypatch.setattr("nodes.storage.sqlite.history_index._SEQUENCES_PER_ROW", 4)
    random = Random(seed)
    store = make_gateway_store()
    await store.begin_epoch()
    connection = store._connection
    written: list[Decision] = []
    for _ in range(120):
        batch = list(decisions(random, len(written) + 1, random.choice([1, 3, 40])))
        await store.commit(GatewayChanges(batch))
        written += batch
        if random.random() < 0.1:
            store = SqliteGatewayStore(connection)  # a restart: what was in memory is gone
        user, before, limit = (
            random.choice(USERS),
            random.randrange(1, len(written) + 2),
            random.choice([1, 5, 50]),
        )
        expected = [d for d in reversed(written) if d.sequence < before and d.is_visible_to(user)]
        assert await store.history(user, before, limit) == expected[:limit]
        expected = [d for d in written if d.sequence >= before and d.is_visible_to(user)]
        assert await store.history_after(user, before - 1, limit) == expected[:limit]
    assert connection.execute("SELECT sequence FROM history_progress").get > 400
    assert check_derived_tables(connection) == []
    assert store._history.is_complete()


def test_the_part_in_memory_is_bounded_however_long_the_history(monkeypatch):
    monkeypatch.setattr("nodes.storage.sqlite.history_index._MERGE_THRESHOLD", 500)
    index = HistoryIndex(make_gateway_store()._connection)
    most = 0
    for first in range(1, 40_000, 200):
        index.add([paid(n, f"u{n % 700}", f"v{n % 900}") for n in range(first, first + 200)])
        most = max(most, sum(map(len, index._buffer.values())) + sum(map(len, index._merging.values())))
    assert most < 3 * 1000


def test_no_batch_writes_all_rows_of_a_user_who_has_most_of_them(monkeypatch):
    monkeypatch.setattr("nodes.storage.sqlite.history_index._MERGE_THRESHOLD", 2500)
    connection = make_gateway_store()._connection
    index, written = HistoryIndex(connection), [0]
    for first in range(1, 4001, 50):
        index.add([paid(n, f"u{n}", "shop") for n in range(first, first + 50)])
        written.append(connection.execute("SELECT count(*) FROM history, json_each(sequences)").get)
    assert 0 < max(after - before for before, after in pairwise(written)) <= 512
    assert index.sequences("shop", 2**62, 5000) == list(range(4000, 0, -1))


@pytest.mark.parametrize(
    ("statement", "missing", "wrong"),
    [
        ("DELETE FROM history WHERE user = 'bob'", 3, 0),
        ("UPDATE history SET user = 'eve' WHERE user = 'bob'", 3, 3),
        ("UPDATE history SET sequences = '[1,1,3]' WHERE user = 'bob'", 1, 0),
        ("UPDATE history SET sequences = '[1,2,3,4]' WHERE user = 'bob'", 0, 1),
        ("UPDATE history SET first_sequence = 9 WHERE user = 'bob'", 1, 1),
    ],
)
async def test_an_audit_of_the_file_finds_a_changed_history(monkeypatch, statement, missing, wrong):
    monkeypatch.setattr("nodes.storage.sqlite.history_index._MERGE_THRESHOLD", 3)
    store = make_gateway_store()
    await store.commit(GatewayChanges([paid(n, "alice", "bob") for n in (1, 2, 3)]))
    store._execute(statement)
    [error] = check_derived_tables(store._connection)
    assert error == f"the payment history index is missing {missing} rows and contains {wrong} incorrect rows"
