"""The check of the hash chain at startup."""

import apsw
import pytest

from nodes.storage import verify
from tests.support.databases import make_gateway_store
from tests.support.stored_records import commit_gateway, decision


@pytest.fixture
async def store():
    """Return a store with six chain entries of one decision each, and without its triggers."""
    store = make_gateway_store()
    await store.begin_epoch()
    for sequence in range(1, 7):
        await commit_gateway(store, [decision(sequence)])
    store._connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    return store


async def test_a_record_that_bypassed_the_chain_is_found(store):
    store._execute("DELETE FROM chain_entry WHERE number = 6")
    assert await store.check_tampering() == ["records 6 to 6 are not covered by the hash chain"]


@pytest.mark.parametrize("limit", ["_ENTRIES_MAX", "_RECORDS_MAX"])
async def test_startup_verifies_only_the_end_of_a_long_chain(store, monkeypatch, limit):
    monkeypatch.setattr(verify, limit, 3)
    store._execute("UPDATE decision SET memo = 'forged' WHERE sequence = 3")
    assert await store.check_tampering() == []
    store._execute("UPDATE decision SET memo = 'forged' WHERE sequence = 4")
    assert await store.check_tampering() == ["records 4 to 4 were altered (chain entry 4)"]


async def test_the_entry_from_which_the_check_starts_must_exist(store, monkeypatch):
    monkeypatch.setattr(verify, "_ENTRIES_MAX", 3)
    store._execute("DELETE FROM chain_entry WHERE number = 3")
    assert await store.check_tampering() == ["the chain entries before entry 4 are missing"]
