"""A snapshot shows all accounts as they were, while payments continue to change them."""

import pytest
from nodes.storage.sqlite.snapshot import AccountsSnapshot

from nodes.core.ledger import Account, LedgerChanges
from nodes.storage.sqlite import snapshot as snapshot_module
from nodes.storage.sqlite.database import SnapshotExpired
from tests.support.databases import make_bank_store

USERS = [f"user{number}" for number in range(10)]


@pytest.fixture
def store():
    return make_bank_store(**dict.fromkeys(USERS, 100))


def change(store, *names, posted):
    store.commit(LedgerChanges([Account(name, "INR", posted, 0, 0) for name in names], [], [], []), 0)


def read(snapshot, size, meanwhile=lambda _: None):
    accounts, has_more = [], True
    while has_more:
        page, has_more = snapshot.page(len(accounts), size)
        assert page
        accounts += page
        meanwhile(accounts)
    return [(account.name, account.posted) for account in accounts]


@pytest.mark.parametrize("size", [1, 3, 10, 11, 50])
def test_later_changes_are_never_visible(store, size):
    expected = sorted((account.name, account.posted) for account in store.accounts())
    snapshot = store.snapshot_accounts()
    change(store, "user3", "user7", posted=1)
    store.open_accounts({"another": 5, "user33": 5, "zoe": 5}, "INR", 0)

    def pay(accounts):
        change(store, *USERS, posted=len(accounts))

    assert read(snapshot, size, pay) == expected
    assert read(snapshot, size) == expected, "a second reader sees the same"
    assert store.load_account("user3").posted != 100


def test_two_snapshots_are_independent(store):
    first = store.snapshot_accounts()
    change(store, "user1", posted=1)
    second = store.snapshot_accounts()
    change(store, "user1", posted=2)
    assert [dict(read(snapshot, 4))["user1"] for snapshot in (first, second)] == [100, 1]


def test_a_page_out_of_order_is_refused(store):
    with pytest.raises(SnapshotExpired):
        store.snapshot_accounts().page(5, 5)


@pytest.mark.parametrize(
    ("size", "lifetime_s"), [(5, snapshot_module._IDLE_TIMEOUT_S), (50, snapshot_module._LINGER_S)]
)
def test_an_idle_snapshot_expires(store, size, lifetime_s):
    now_s = 0.0
    snapshot = AccountsSnapshot(store._connection, lambda: now_s)
    snapshot.page(0, size)
    now_s = lifetime_s
    snapshot.preserve(["user1"])
    assert snapshot.page(0, size)
    now_s += lifetime_s
    snapshot.preserve(["user2"])
    assert not snapshot.is_expired
    now_s += 1
    snapshot.preserve(["user2"])
    assert snapshot.is_expired
    with pytest.raises(SnapshotExpired):
        snapshot.page(0, size)
