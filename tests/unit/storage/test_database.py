"""Opening a database, durable commits, bulk statements, paused checkpoints, and clear errors."""

import errno
import os
import subprocess
import sys
from contextlib import suppress

import apsw
import pytest

from nodes.common.process import is_disk_failure
from nodes.storage.sqlite import database
from nodes.storage.sqlite.database import (
    DatabaseError,
    DatabaseInUse,
    copy_database,
    insert_rows,
    open_database,
    pause_checkpoints,
    resume_checkpoints,
    select_in,
)
from nodes.storage.sqlite.store import Store
from tests.support.processes import DROP_CAPABILITIES

SCHEMA = "CREATE TABLE item (number INTEGER) STRICT"


@pytest.fixture
def paused(tmp_path):
    """Pause checkpoints after one row, then write another. Yield the path, the connection and its bytes."""
    path = tmp_path / "x.db"
    connection = open_database(path, SCHEMA, 1)
    connection.execute("INSERT INTO item VALUES (1)")
    pause_checkpoints(connection)
    at_pause = path.read_bytes()
    connection.execute("INSERT INTO item VALUES (2)")
    yield path, connection, at_pause
    connection.close()


class SyncCounter(apsw.VFS):
    """A file system that counts how often a write-ahead log is synced."""

    def __init__(self) -> None:
        super().__init__("counting", "", makedefault=True)
        self.wal_syncs = 0

    def xOpen(self, name, flags):
        return _CountedFile(self, name, flags)


class _CountedFile(apsw.VFSFile):
    def __init__(self, counter: SyncCounter, name, flags) -> None:
        super().__init__("unix", name, flags)
        self._counter = counter
        self._is_wal = bool(flags[0] & apsw.SQLITE_OPEN_WAL)

    def xSync(self, flags):
        self._counter.wal_syncs += self._is_wal
        return super().xSync(flags)


@pytest.fixture
def syncs():
    counter = SyncCounter()
    yield counter
    counter.unregister()


def test_a_database_and_its_wal_are_private_to_their_owner_even_if_they_were_not_before(tmp_path):
    path = tmp_path / "x.db"
    open_database(path, SCHEMA, 1).close()
    assert path.stat().st_mode & 0o777 == 0o600
    path.chmod(0o644)
    connection = open_database(path, SCHEMA, 1)
    connection.execute("INSERT INTO item VALUES (1)")
    modes = {file.name: file.stat().st_mode & 0o777 for file in tmp_path.iterdir()}
    connection.close()
    assert modes == {"x.db": 0o600, "x.db-wal": 0o600}


def test_a_clean_shutdown_saves_the_commits_of_a_removed_wal(tmp_path):
    path = tmp_path / "x.db"
    connection = open_database(path, SCHEMA, 1)
    connection.execute("INSERT INTO item VALUES (1)")
    (tmp_path / "x.db-wal").unlink()
    connection.execute("INSERT INTO item VALUES (2)")
    connection.close()
    connection = open_database(path, SCHEMA, 1)
    assert connection.execute("SELECT * FROM item").fetchall() == [(1,), (2,)]
    connection.close()


def test_each_counted_commit_is_one_fsync_of_the_wal(tmp_path, syncs):
    connection = open_database(tmp_path / "item.db", SCHEMA, 1)
    connection.execute("INSERT INTO item VALUES (0)")  # starts the WAL, which takes one more fsync
    store, before = Store(connection, None), syncs.wal_syncs
    for number in range(20):
        with connection:
            connection.execute("INSERT INTO item VALUES (?)", (number,))
    connection.execute("SELECT count(*) FROM item").fetchall()
    assert store.commits == 20
    assert syncs.wal_syncs - before == 20
    connection.close()


@pytest.mark.parametrize("count", [0, 1, 7, 8, 9, 64, 75, 512, 1100])
def test_each_key_is_looked_up_once_however_many_there_are(count):
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE item (name BLOB PRIMARY KEY) STRICT")
    keys = [number.to_bytes(16, "big") for number in range(count)]
    insert_rows(connection, "INSERT INTO item", [(key,) for key in [*keys, b"another"]])
    found = select_in(connection, "SELECT name FROM item WHERE name IN", keys)
    assert sorted(found) == [(key,) for key in keys]


@pytest.mark.parametrize("count", [0, 1, 3, 4, 15, 16, 17, 100])
def test_each_row_is_inserted_once_and_in_order_however_many_there_are(count):
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE item (number INTEGER PRIMARY KEY, name TEXT, half REAL) STRICT")
    rows = [(None, f"name {number}", number / 2) for number in range(count)]
    insert_rows(connection, "INSERT INTO item", rows)
    assert connection.execute("SELECT name, half FROM item ORDER BY number").fetchall() == [
        row[1:] for row in rows
    ]


def test_a_copy_on_a_full_disk_is_reported_with_its_name(paused, tmp_path, monkeypatch):
    """SQLite's own message for it is "not an error"."""

    class Full(apsw.Connection):
        def backup(self, *_):
            raise apsw.FullError("not an error")

    _, connection, _ = paused
    monkeypatch.setattr(apsw, "Connection", Full)
    with pytest.raises(OSError, match=r"No space left on device.*copy\.db"):
        copy_database(connection, tmp_path / "copy.db")


def test_a_row_that_may_not_be_deleted_may_not_be_replaced(tmp_path):
    keep = (
        "CREATE TABLE item (number INTEGER PRIMARY KEY, what TEXT) STRICT;"
        "CREATE TRIGGER stays BEFORE DELETE ON item BEGIN SELECT RAISE(ABORT, 'append only'); END;"
    )
    connection = open_database(tmp_path / "x.db", keep, 1)
    connection.execute("INSERT INTO item VALUES (1, 'true')")
    with pytest.raises(apsw.ConstraintError, match="append only"):
        connection.execute("INSERT OR REPLACE INTO item VALUES (1, 'false')")
    assert connection.execute("SELECT what FROM item").get == "true"


def test_the_file_does_not_change_while_checkpoints_are_paused(paused, tmp_path, monkeypatch):
    monkeypatch.setattr(database, "_CHECKPOINT_PAGES", 1)
    path, connection, at_pause = paused
    assert path.read_bytes() == at_pause
    (tmp_path / "copy.db").write_bytes(at_pause)
    copy = open_database(tmp_path / "copy.db", SCHEMA, 1)
    assert copy.execute("SELECT number FROM item").fetchall() == [(1,)]
    copy.close()
    resume_checkpoints(connection)
    connection.execute("INSERT INTO item VALUES (3)")
    assert path.read_bytes() != at_pause


def test_paused_checkpoints_resume_by_themselves_once_the_wal_is_long(paused, monkeypatch):
    path, connection, at_pause = paused
    monkeypatch.setattr(database, "_PAUSED_WAL_PAGES_MAX", 2)
    monkeypatch.setattr(database, "_CHECKPOINT_PAGES", 1)
    connection.execute("INSERT INTO item VALUES (3)")
    assert path.read_bytes() == at_pause
    connection.execute("INSERT INTO item VALUES (4)")
    assert path.read_bytes() != at_pause


def test_a_failed_open_releases_its_lock_even_while_the_error_is_referenced(tmp_path):
    open_database(tmp_path / "x.db", SCHEMA, 1).close()
    other = apsw.Connection(str(tmp_path / "x.db"))
    other.execute("SELECT * FROM item").fetchall()
    with pytest.raises(DatabaseInUse) as raised:
        open_database(tmp_path / "x.db", SCHEMA, 1)
    other.close()
    open_database(tmp_path / "x.db", SCHEMA, 1).close()
    assert raised.value.__traceback__ is not None


def test_a_file_that_belongs_to_another_user_is_reported_as_such(tmp_path):
    open_database(tmp_path / "x.db", SCHEMA, 1).close()
    (tmp_path / "x.db").chmod(0)
    code = "import sys, pathlib; from nodes.storage.sqlite.database import open_database as open_it; "
    code += "open_it(pathlib.Path(sys.argv[1]), '', 1)"
    command = [*DROP_CAPABILITIES, sys.executable, "-c", code, str(tmp_path / "x.db")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert f"user {os.geteuid()} may not read and write it: chown or chmod it" in done.stderr


def test_a_full_disk_is_not_reported_as_a_lack_of_permission(tmp_path, monkeypatch):
    """The supervisor restarts a node after a full disk, but not after a permission error."""

    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(database.os, "open", refuse)
    with pytest.raises(DatabaseError, match="No space left on device") as raised:
        open_database(tmp_path / "x.db", SCHEMA, 1)
    assert is_disk_failure(raised.value)


def test_threads_that_create_a_file_at_once_do_not_unlock_it_for_other_processes(tmp_path, monkeypatch):
    path, create, first = tmp_path / "x.db", os.open, []

    def be_late(*options):
        monkeypatch.undo()
        first.append(open_database(path, SCHEMA, 1))
        return create(*options)

    monkeypatch.setattr(database.os, "open", be_late)
    with pytest.raises(DatabaseInUse):
        open_database(path, SCHEMA, 1)
    code = "import sys, apsw; apsw.Connection(sys.argv[1]).execute('SELECT * FROM item')"
    command = [sys.executable, "-c", code, str(path)]
    assert "BusyError" in subprocess.run(command, capture_output=True, text=True, check=False).stderr
    first[0].close()


class FailingFile(apsw.VFS):
    """A file system that fails to write databases once ``fails`` is set, but still writes their WALs."""

    def __init__(self) -> None:
        super().__init__("failing", "", makedefault=True)
        self.fails = False

    def xOpen(self, name, flags):
        return _FailingFile(self, name, flags)


class _FailingFile(apsw.VFSFile):
    def __init__(self, owner: FailingFile, name, flags) -> None:
        super().__init__("unix", name, flags)
        self._owner = owner
        self._is_wal = bool(flags[0] & apsw.SQLITE_OPEN_WAL)

    def xWrite(self, data, offset):
        if self._owner.fails and not self._is_wal:
            raise apsw.IOError("disk I/O error")
        return super().xWrite(data, offset)


def test_a_failed_checkpoint_fails_the_commit_and_the_next_open(tmp_path, monkeypatch):
    """Otherwise the WAL would grow unnoticed until the disk is full."""
    monkeypatch.setattr(database, "_CHECKPOINT_PAGES", 3)
    disk, path = FailingFile(), tmp_path / "x.db"
    connection = open_database(path, SCHEMA, 1)
    connection.execute("INSERT INTO item VALUES (1)")
    disk.fails = True
    insert = "INSERT INTO item VALUES (2)"
    with pytest.raises(apsw.IOError):
        connection.execute("; ".join([insert] * 10))
    with suppress(apsw.IOError):
        connection.close()
    with pytest.raises(DatabaseError, match="disk I/O error") as raised:
        open_database(path, SCHEMA, 1)
    assert is_disk_failure(raised.value)
    disk.fails = False
    connection = open_database(path, SCHEMA, 1)
    assert connection.execute("SELECT count(*) FROM item").get >= 1
    connection.close()
    disk.unregister()
