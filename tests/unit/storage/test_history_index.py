"""The history index: a user sees everything in order, whether it is in memory, on disk or being merged."""

from random import Random

import pytest

from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.storage.sqlite.history_index import HistoryIndex
from tests.support.databases import make_gateway_store

USERS = [f"user{n}" for n in range(30)]


def decisions(random, first, count):
    for sequence in range(first, first + count):
        payer, payee = random.choice(USERS), random.choice(USERS)
        payment = Payment(sequence.to_bytes(16), payer, "HDFC", payee, "ICICI", 1, "INR", "")
        yield Decision(
            sequence, 1, payment, random.choice([Outcome.COMMITTED, Outcome.DECLINED]), Reason.NONE, 5, 6
        )


def is_in_history(decision, user):
    payment = decision.payment
    return user == payment.payer or (user == payment.payee and decision.is_committed)


@pytest.mark.parametrize("seed", range(5))
def test_a_users_history_is_complete_and_in_order_also_after_restarts(seed, monkeypatch):
    monkeypatch.setattr("nodes.storage.sqlite.history_index._SLICE_MIN", 16)
    monkeypatch.setattr("nodes.storage.sqlite.history_index._MERGE_THRESHOLD", 400)
    random = Random(seed)
    store = make_gateway_store()
    connection = store._connection
    written: list[Decision] = []
    for _ in range(120):
        batch = list(decisions(random, len(written) + 1, random.choice([1, 3, 40])))
        store.commit(batch, [], 7)
        written += batch
        if random.random() < 0.1:
            store = GatewayStore(connection)  # a restart: what was in memory is gone
        user, before, limit = (
            random.choice(USERS),
            random.randrange(1, len(written) + 2),
            random.choice([1, 5, 50]),
        )
        expected = [d for d in reversed(written) if d.sequence < before and is_in_history(d, user)]
        assert store.history(user, before, limit) == expected[:limit]
    assert connection.execute("SELECT sequence FROM user_payment_progress").get > 400


def test_the_part_in_memory_is_bounded_however_long_the_history(monkeypatch):
    monkeypatch.setattr("nodes.storage.sqlite.history_index._MERGE_THRESHOLD", 1000)
    index = HistoryIndex(make_gateway_store()._connection)
    most = 0
    for first in range(1, 40_000, 200):
        index.add((n, f"u{n % 700}", f"v{n % 900}", Outcome.COMMITTED) for n in range(first, first + 200))
        most = max(most, sum(map(len, index._buffer.values())) + sum(map(len, index._merging.values())))
    assert most < 3 * 1000


def test_no_batch_writes_all_rows_of_a_user_who_has_most_of_them(monkeypatch):
    monkeypatch.setattr("nodes.storage.sqlite.history_index._MERGE_THRESHOLD", 5000)
    connection = make_gateway_store()._connection
    index, written = HistoryIndex(connection), []
    for first in range(1, 4001, 50):
        before = connection.total_changes()
        index.add((n, f"u{n}", "shop", Outcome.COMMITTED) for n in range(first, first + 50))
        written.append(connection.total_changes() - before)
    assert 0 < max(written) <= 512
    assert index.sequences("shop", 2**62, 5000) == list(range(4000, 0, -1))
