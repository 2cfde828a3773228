"""Damage to a SQLite file or to its WAL is detected, and the files of release 1.2 get checksums safely."""

import shutil
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import apsw
import pytest

from nodes.common.errors import TransientError
from nodes.storage.copy import read_node
from nodes.storage.errors import CorruptDatabase
from nodes.storage.sqlite import SqliteDatabase
from nodes.storage.sqlite.checksums import lacks_checksums
from nodes.storage.sqlite.database import close_database, wal_path
from tests.support.databases import alter, damage, open_with_items, page_extent, released_database

PAGE = 4096
FRAME = 24 + PAGE


def contents(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir() if file.is_file()}


def dump(path):
    with closing(apsw.Connection(str(path))) as connection:
        names = connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").get
        return {name: connection.execute(f"SELECT * FROM {name}").fetchall() for name in names}


@pytest.fixture
def path(tmp_path):
    open_with_items(tmp_path / "HDFC.db").close()
    return tmp_path / "HDFC.db"


@pytest.fixture
def killed(path):
    """Return the file of a killed node, whose WAL contains three commits of one frame each."""
    with closing(open_with_items(path)) as connection:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        connection.executemany("INSERT INTO item VALUES (?)", [(1,), (2,), (3,)])
    return path


def test_a_flipped_bit_is_found_in_every_page_and_in_every_byte_of_the_header(path):
    for offset in (*range(100), *range(2000, path.stat().st_size, PAGE)):
        damage(path, offset)
        with pytest.raises(CorruptDatabase, match=r"HDFC\.db.*cluster recover"):
            SqliteDatabase(path).check_pages()
        damage(path, offset)
    SqliteDatabase(path).check_pages()


@pytest.mark.parametrize("ending", [bytes(PAGE), b"", b"\x0d"], ids=["zeroed", "missing", "cut short"])
def test_a_lost_page_is_found(path, ending):
    path.write_bytes(path.read_bytes()[:-PAGE] + ending)
    with pytest.raises(CorruptDatabase):
        SqliteDatabase(path).check_pages()


async def test_a_flipped_bit_cannot_switch_the_checksums_off(path):
    damage(path, 20)
    assert lacks_checksums(path)
    with pytest.raises(CorruptDatabase, match="header"):
        await SqliteDatabase(path).open_bank("HDFC")


def test_damage_to_the_wal_does_not_silently_drop_later_commits(killed):
    for offset in (*range(32 + 25), 2000, FRAME + 2000):
        damage(wal_path(killed), offset)
        before = contents(killed.parent)
        with pytest.raises(CorruptDatabase):
            open_with_items(killed)
        assert contents(killed.parent) == before
        damage(wal_path(killed), offset)


def test_a_torn_last_commit_and_a_torn_checkpoint_are_not_damage(killed):
    damage(wal_path(killed), 2 * FRAME + 2000)
    damage(killed, int.from_bytes(wal_path(killed).read_bytes()[32:36]) * PAGE - 2000)
    SqliteDatabase(killed).check_pages()
    assert dump(killed)["item"] == [(1,), (2,)]


def test_no_checkpoint_gives_a_valid_checksum_to_a_page_that_was_damaged_in_the_wal(path, monkeypatch):
    monkeypatch.setattr("nodes.storage.sqlite.database._CHECKPOINT_PAGES", 20)
    before, connection = path.read_bytes(), open_with_items(path)
    connection.executemany("INSERT INTO item VALUES (?)", [(1,)] * 19)
    damage(wal_path(path), 17 * FRAME + 2000)
    with pytest.raises(apsw.CorruptError):
        connection.execute("INSERT INTO item VALUES (2)")
    close_database(connection)
    assert path.read_bytes() == before


@pytest.mark.parametrize("node", ["gateway", "HDFC", "api"])
def test_a_file_of_1_2_is_unchanged_by_readers_and_keeps_every_row_when_it_gets_checksums(tmp_path, node):
    old = released_database(tmp_path, node)
    rows, before = dump(old.path), contents(tmp_path)
    old.check_pages()
    if node != "api":
        with read_node(old, node) as records:
            assert not records.file_errors
    assert contents(tmp_path) == before
    old.upgrade()
    assert contents(tmp_path).keys() == before.keys()
    old.check_pages()
    assert not lacks_checksums(old.path)
    assert dump(old.path) == rows


@pytest.mark.parametrize(
    ("node", "change"),
    [
        ("gateway", "UPDATE decision SET memo = 'x' WHERE sequence = 1"),
        ("HDFC", "UPDATE journal SET at_us = at_us + 1 WHERE sequence = 1"),
        ("HDFC", "UPDATE account SET posted = posted + 1"),
    ],
)
def test_a_damaged_file_of_1_2_gets_no_checksums(tmp_path, node, change):
    old = released_database(tmp_path, node)
    alter(old.path, change)
    before = contents(tmp_path)
    for operation in old.upgrade, old.check_pages:
        with pytest.raises(CorruptDatabase):
            operation()
    assert contents(tmp_path) == before


def test_a_conversion_that_lacks_space_or_is_interrupted_can_be_repeated(tmp_path, monkeypatch):
    old = released_database(tmp_path, "HDFC")
    with closing(apsw.Connection(str(old.path))) as connection:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        connection.execute("PRAGMA journal_mode = WAL; INSERT INTO outbox VALUES ('in the', 'WAL')").fetchall()
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    with pytest.raises(TransientError, match="MB of free space"):
        old.upgrade()
    monkeypatch.undo()
    monkeypatch.setattr(Path, "replace", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        old.upgrade()
    monkeypatch.undo()
    Path(f"{old.path}.recovering").write_text("left by a kill")
    old.upgrade()
    assert not lacks_checksums(old.path)
    assert ("in the", "WAL") in dump(old.path)["outbox"]


async def test_damage_that_a_node_has_found_in_a_large_file_prevents_its_restart(tmp_path, monkeypatch):
    monkeypatch.setattr("nodes.storage.sqlite.integrity._FULL_CHECK_PAGES_MAX", 0)
    monkeypatch.setattr("nodes.storage.sqlite.store._PAGES_PER_CHECK", 1)
    database = released_database(tmp_path, "HDFC")
    database.upgrade()
    offset, _ = page_extent(database.path, "outbox")
    damage(database.path, offset)
    async with await database.open_bank("HDFC") as store:
        following = store.check_pages(offset // PAGE)
        with pytest.raises(CorruptDatabase):
            store.check_pages(following)
    with pytest.raises(CorruptDatabase):
        await database.open_bank("HDFC")
    damage(database.path, offset)
    await (await database.open_bank("HDFC")).close()
    assert list(contents(tmp_path)) == ["HDFC.db"]


@pytest.mark.parametrize("statement", ["SELECT * FROM registration", "UPDATE registration SET total = 1"])
async def test_damage_inside_a_transaction_of_the_api_is_reported_as_damage(tmp_path, statement):
    database = released_database(tmp_path, "api")
    database.upgrade()
    damage(database.path, page_extent(database.path, "registration")[0] + 2000)
    executor = database.open_api()
    with pytest.raises(CorruptDatabase, match=r"api\.db"):
        await executor.run((statement, ()))
    await executor.close()


def test_a_file_of_1_2_that_is_larger_than_the_page_cache_gets_a_checksum_on_every_page(tmp_path):
    old = released_database(tmp_path, "api")
    with closing(apsw.Connection(str(old.path))) as connection:
        connection.execute("CREATE TABLE item (content); INSERT INTO item VALUES (randomblob(40000000))")
    rows = dump(old.path)
    old.upgrade()
    old.check_pages()
    assert not lacks_checksums(old.path)
    assert dump(old.path) == rows
