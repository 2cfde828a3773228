"""A running gateway finds a wrong row in any table that derives from its records, one page at a time."""

import pytest

from nodes.core.history.hash_chain import HashChain
from nodes.core.models import Kind, Outcome
from nodes.core.roles import Role
from nodes.core.users.registry import User, UserAccount
from nodes.core.users.registry_log import RegistryChange
from nodes.storage import database_at
from nodes.storage.derived_check import FIRST_PAGE, check_derived_page
from nodes.storage.registry_change import store_registry_change
from nodes.storage.search import tree
from tests.support.stored_records import commit_gateway, decision

OLD_ROW = "WHERE user = 'bob' AND first_sequence = 1"
WRONG_HISTORY = [
    f"DELETE FROM history {OLD_ROW}",
    f"UPDATE history SET sequences = '[1]' {OLD_ROW}",
    f"UPDATE history SET sequences = 'no JSON' {OLD_ROW}",
    f"UPDATE history SET sequences = '[1,3,2,4]' {OLD_ROW}",
    f"UPDATE history SET sequences = '[1,2,2,4]' {OLD_ROW}",
    "INSERT INTO history VALUES ('bob', 2, '[2]')",  # A lookup of what follows 2 would skip 3 and 4.
    f"UPDATE history SET sequences = '[1,2,4]' {OLD_ROW}; INSERT INTO history VALUES ('bob', 4, '[4]')",
    "DELETE FROM history WHERE user = 'bob'",
    "UPDATE history_progress SET sequence = 70",
    "INSERT INTO history VALUES ('zoe', 2, '[2]')",
    "INSERT INTO history VALUES ('zoe', 999, '[999]')",
]
WRONG_ROWS = {
    "DELETE FROM search_index WHERE id = (SELECT min(id) FROM search_index)": "search_index",
    "DELETE FROM open_authorization WHERE sequence = 20": "open_authorization",
    "UPDATE open_authorization SET expires_at_us = 1 WHERE sequence = 60": "open_authorization",
    "UPDATE open_authorization SET sequence = 9999 WHERE sequence = 60": "open_authorization",
    "UPDATE counters SET committed = committed - 1, declined = declined + 1": "counters",
    "DELETE FROM user_account": "user_account",
    "UPDATE user_account SET iban = 'DE89370400440532013000'": "user_account",
}


def make_decision(sequence):
    if sequence % 20 == 0:
        return decision(sequence, kind=Kind.AUTHORIZATION, expires_at_us=99)
    return decision(sequence, Outcome.COMMITTED if sequence % 7 else Outcome.DECLINED)


async def pay(store, first, last):
    for start in range(first, last, 5):
        await commit_gateway(store, [make_decision(sequence) for sequence in range(start, start + 5)])


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
async def store(request, tmp_path, monkeypatch):
    """Provide a store with 70 decisions, which fill several pages, and of which the newest are only buffered."""
    monkeypatch.setattr(tree, "FANOUT", 4)
    for name, value in {"_MERGE_THRESHOLD": 20, "_SEQUENCES_PER_ROW": 4, "_ROWS_PER_CHECK": 3}.items():
        monkeypatch.setattr(f"nodes.storage.sqlite.history_index.{name}", value)
    is_file = request.param == "sqlite"
    location = (
        tmp_path / "gateway.db" if is_file else request.getfixturevalue("postgres").create_database("gateway")
    )
    async with await database_at(location).open_gateway() as store:
        await store.begin_epoch()
        users = [User("alice", Role.CUSTOMER, "", "", accounts=(UserAccount("HDFC"),))]
        await store_registry_change(
            store, HashChain(await store.chain_head()), RegistryChange(0, "", "", 0), users
        )
        await pay(store, 1, 70)
        if is_file:
            store.alter = store._connection.execute
        else:
            server = request.getfixturevalue("postgres")
            store.alter = lambda statement: server.sql(f"SET search_path = interbank; {statement}", location)
        yield store


async def check(store):
    cursor = FIRST_PAGE
    while cursor:
        errors, cursor = await check_derived_page(store, cursor)
        if errors:
            return errors
    return []


async def test_payments_between_two_pages_are_no_errors(store):
    cursor, last = FIRST_PAGE, 70
    while cursor:
        errors, cursor = await check_derived_page(store, cursor)
        assert errors == []
        if last < 200:
            await pay(store, last + 1, last + 5)
            last += 5


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
@pytest.mark.parametrize("statement", WRONG_HISTORY)
async def test_a_wrong_history_is_found(store, statement):
    store.alter(statement)
    [error] = await check(store)
    assert "history" in error


@pytest.mark.parametrize(("statement", "table"), WRONG_ROWS.items())
async def test_a_wrong_row_of_any_other_derived_table_is_found(store, statement, table):
    store.alter(statement)
    [error] = await check(store)
    assert table in error
