"""A child process finds the same errors in the gateway's file as its parent would, and never passes by failing."""

import subprocess
from contextlib import closing

import apsw
import pytest
from msgspec import DecodeError
from msgspec.structs import replace

from nodes.core.history.hash_chain import HashChain
from nodes.storage import database_at
from nodes.storage.errors import DatabaseError
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.sqlite import file_check
from nodes.storage.sqlite.database import connect_unmodified
from tests.support.stored_records import decision

WRONG_INDEX = "DELETE FROM search_index WHERE id = 3"
WRONG_COUNTERS = "UPDATE counters SET declined = 1"


@pytest.fixture
async def database(tmp_path, monkeypatch):
    """Provide a gateway's database with one leaf of the search index, which a child process checks."""
    monkeypatch.setattr(file_check, "_PAGES_APART_MIN", 0)
    database = database_at(tmp_path / "a file?#%41.db")
    async with await database.open_gateway() as store:
        await store.begin_epoch()
        decisions = [replace(decision(1, payment_id=it.to_bytes(16)), sequence=it) for it in range(1, 1030)]
        (chain := HashChain(await store.chain_head())).append(decisions, 0)
        await store.commit(GatewayChanges(decisions, chain=chain.take_changes()))
    return database


def alter(database, statement, *, keeps_wal=False):
    with closing(connect_unmodified(database.path, "gateway")) as connection:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, keeps_wal)
        connection.execute(statement)


@pytest.mark.parametrize("keeps_wal", [False, True])
def test_a_wrong_index_and_a_wrong_table_are_found_even_if_they_are_only_in_the_wal(database, keeps_wal):
    alter(database, f"{WRONG_INDEX}; {WRONG_COUNTERS}", keeps_wal=keeps_wal)
    with database.read_gateway() as records:
        counters, index = records.file_errors
    assert ("counters" in counters, "search_index" in index) == (True, True)


def test_only_the_search_index_is_exempt_if_it_is_new(database):
    alter(database, f"{WRONG_INDEX}; {WRONG_COUNTERS}")
    with database.read_gateway(is_index_new=True) as records:
        [error] = records.file_errors
    assert "counters" in error


def test_an_intact_file_passes_and_stays_as_it_is(database):
    before = {path: path.read_bytes() for path in database.path.parent.iterdir()}
    with database.read_gateway() as records:
        assert records.file_errors == []
    assert {path: path.read_bytes() for path in database.path.parent.iterdir()} == before


def test_a_check_that_is_killed_does_not_pass_and_an_abandoned_one_ends(database, monkeypatch):
    def start(*_, **options):
        children.append(popen(["sleep", "600"], **options))
        return children[-1]

    popen, children = subprocess.Popen, []
    monkeypatch.setattr(subprocess, "Popen", start)
    with database.read_gateway() as records, pytest.raises(DatabaseError):  # noqa: PT012
        children[0].kill()
        len(records.file_errors)
    with database.read_gateway():
        pass
    assert children[1].returncode


@pytest.mark.parametrize("program", ["raise MemoryError", "pass"])
def test_a_check_that_crashes_or_says_nothing_does_not_pass(database, monkeypatch, program):
    popen = subprocess.Popen
    monkeypatch.setattr(subprocess, "Popen", lambda command, **it: popen([command[0], "-c", program], **it))
    with database.read_gateway() as records, pytest.raises((DatabaseError, DecodeError)):
        list(records.file_errors)
