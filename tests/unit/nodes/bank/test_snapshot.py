"""A snapshot shows all accounts as they were, while payments continue to change them."""

import pytest

from nodes.audit.service import SnapshotExpired
from nodes.bank import snapshot as snapshot_module
from nodes.bank.batch import commit, load_state, open_accounts
from nodes.bank.snapshot import AccountsSnapshot
from nodes.core.ledger import Hold
from tests.support.databases import make_bank_store

USERS = [f"user{number}" for number in range(10)]


@pytest.fixture
async def state():
    return await load_state("HDFC", make_bank_store(**dict.fromkeys(USERS, 100)))


def take_snapshot(state):
    state.snapshots.append(AccountsSnapshot(state.store))
    return state.snapshots[-1]


async def transfer(state, payer, payee):
    ledger, hold = state.participant.ledger, Hold(bytes(16), payer, 1, payer, payee, 1, "INR", 0)
    ledger.cache(await state.store.load_accounts([payer, payee]))
    ledger.place_hold(hold, ledger.accounts[payer], ledger.accounts[payee])
    ledger.post(hold)
    await commit(state, 0)


async def read(snapshot, size, meanwhile=None):
    accounts, has_more = [], True
    while has_more:
        page, has_more = await snapshot.page(len(accounts), size)
        assert page
        accounts += page
        if meanwhile:
            await meanwhile()
    return [(account.name, account.posted) for account in accounts]


@pytest.mark.parametrize("size", [1, 3, 10, 11, 50])
async def test_later_changes_are_never_visible(state, size):
    expected = [(account.name, account.posted) for account in await state.store.read_accounts("", 99)]
    snapshot = take_snapshot(state)
    await transfer(state, "user3", "user7")
    await open_accounts(state, {"another": 5, "user33": 5, "zoe": 5}, "INR", 0)

    async def pay():
        for user in USERS:
            await transfer(state, user, "zoe")

    assert await read(snapshot, size, pay) == expected
    assert await read(snapshot, size) == expected, "a second reader sees the same"
    assert (await state.store.load_accounts(["user3"]))[0].posted != 100


async def test_two_snapshots_are_independent(state):
    first = take_snapshot(state)
    await transfer(state, "user1", "user2")
    second = take_snapshot(state)
    await transfer(state, "user1", "user2")
    assert [dict(await read(snapshot, 4))["user1"] for snapshot in (first, second)] == [100, 99]


async def test_a_page_out_of_order_is_refused(state):
    with pytest.raises(SnapshotExpired):
        await take_snapshot(state).page(5, 5)


@pytest.mark.parametrize(
    ("size", "lifetime_s"), [(5, snapshot_module._IDLE_TIMEOUT_S), (50, snapshot_module._LINGER_S)]
)
async def test_an_idle_snapshot_expires(state, size, lifetime_s):
    now_s = 0.0
    snapshot = AccountsSnapshot(state.store, lambda: now_s)
    await snapshot.page(0, size)
    now_s = lifetime_s
    await snapshot.preserve(["user1"])
    assert await snapshot.page(0, size)
    now_s += lifetime_s
    await snapshot.preserve(["user2"])
    assert not snapshot.is_expired
    now_s += 1
    await snapshot.preserve(["user2"])
    assert snapshot.is_expired
    with pytest.raises(SnapshotExpired):
        await snapshot.page(0, size)
