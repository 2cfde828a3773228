"""An auditor reads all accounts as they were at the cut, at leisure, while payments continue."""

import pytest

from nodes.core.ledger import Account, LedgerChanges
from nodes.storage.sqlite import snapshot as accounts_at_cut
from nodes.storage.sqlite.database import SnapshotExpired
from nodes.storage.sqlite.snapshot import AccountsSnapshot
from tests.support.memory_stores import make_bank_store

USERS = [f"user{number}" for number in range(10)]


@pytest.fixture
def store():
    return make_bank_store(**dict.fromkeys(USERS, 100))


def change(store, *names, posted):
    store.commit(LedgerChanges([Account(name, "INR", posted, 0, 0) for name in names], [], [], []), 0)


def read(kept, size, meanwhile=lambda _: None):
    accounts, has_more = [], True
    while has_more:
        page, has_more = kept.page(len(accounts), size)
        assert page
        accounts += page
        meanwhile(accounts)
    return [(account.name, account.posted) for account in accounts]


@pytest.mark.parametrize("size", [1, 3, 10, 11, 50])
def test_changes_after_the_cut_are_never_seen_whenever_they_happen(store, size):
    wanted = sorted((account.name, account.posted) for account in store.accounts())
    kept = store.snapshot_accounts()
    change(store, "user3", "user7", posted=1)
    store.open_accounts({"another": 5, "user33": 5, "zoe": 5}, "INR", 0)

    def pay(accounts):
        change(store, *USERS, posted=len(accounts))

    assert read(kept, size, pay) == wanted
    assert read(kept, size) == wanted, "whoever shares the cut reads the same"
    assert store.load_account("user3").posted != 100


def test_two_cuts_are_independent(store):
    first = store.snapshot_accounts()
    change(store, "user1", posted=1)
    second = store.snapshot_accounts()
    change(store, "user1", posted=2)
    assert [dict(read(kept, 4))["user1"] for kept in (first, second)] == [100, 1]


def test_a_page_out_of_order_is_refused(store):
    with pytest.raises(SnapshotExpired):
        store.snapshot_accounts().page(5, 5)


@pytest.mark.parametrize(("size", "kept_s"), [(5, accounts_at_cut._WAITS_S), (50, accounts_at_cut._LINGERS_S)])
def test_accounts_that_nobody_reads_any_more_are_released(store, size, kept_s):
    now_s = 0.0
    kept = AccountsSnapshot(store._connection, lambda: now_s)
    kept.page(0, size)
    now_s = kept_s
    kept.note(["user1"])
    assert kept.page(0, size)
    now_s += kept_s
    kept.note(["user2"])
    assert not kept.is_over
    now_s += 1
    kept.note(["user2"])
    assert kept.is_over
    assert not kept._before
    with pytest.raises(SnapshotExpired):
        kept.page(0, size)


def test_the_store_records_nothing_for_a_reader_that_has_stopped(store):
    kept = store.snapshot_accounts()
    change(store, "user1", posted=1)
    assert store._kept == [kept]
    kept._until_s = 0.0
    change(store, "user2", posted=2)
    assert store._kept == []
