"""Damage to a SQLite file or to its WAL is detected."""

from contextlib import closing

import apsw
import pytest

from nodes.storage.errors import CorruptDatabase
from nodes.storage.sqlite import SqliteDatabase
from nodes.storage.sqlite.database import close_database, wal_path
from tests.support.databases import damage, open_with_items, page_extent, released_database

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


async def test_damage_that_a_node_has_found_in_a_large_file_prevents_its_restart(tmp_path, monkeypatch):
    monkeypatch.setattr("nodes.storage.sqlite.integrity._FULL_CHECK_PAGES_MAX", 0)
    monkeypatch.setattr("nodes.storage.sqlite.store._PAGES_PER_CHECK", 1)
    database = released_database(tmp_path, "HDFC")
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
    damage(database.path, page_extent(database.path, "registration")[0] + 2000)
    executor = database.open_api()
    with pytest.raises(CorruptDatabase, match=r"api\.db"):
        await executor.run((statement, ()))
    await executor.close()
