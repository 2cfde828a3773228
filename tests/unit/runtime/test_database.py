"""Database files: durable commits, rows in bulk, frozen copies, and clear errors."""

import errno
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import apsw
import pytest

from nodes.common.process import is_disk_failure
from nodes.storage.sqlite import database
from nodes.storage.sqlite.database import (
    CommitCounter,
    DatabaseError,
    DatabaseInUse,
    copy_database,
    insert_rows,
    open_database,
    pause_checkpoints,
    resume_checkpoints,
    select_in,
)
from tests.support.powers import WITHOUT_POWERS

SCHEMA = "CREATE TABLE kept (number INTEGER) STRICT"


@pytest.fixture
def frozen(tmp_path):
    """Freeze a file with one row, then write another; yield its path, connection, and frozen bytes."""
    path = tmp_path / "x.db"
    connection = open_database(path, SCHEMA, 1)
    connection.execute("INSERT INTO kept VALUES (1)")
    pause_checkpoints(connection)
    as_it_was = path.read_bytes()
    connection.execute("INSERT INTO kept VALUES (2)")
    yield path, connection, as_it_was
    connection.close()


class SyncCounter(apsw.VFS):
    """A file system that counts how often a write-ahead log is synced."""

    def __init__(self) -> None:
        super().__init__("counting", "", makedefault=True)
        self.log_syncs = 0

    def xOpen(self, name, flags):
        return _CountedFile(self, name, flags)


class _CountedFile(apsw.VFSFile):
    def __init__(self, counter: SyncCounter, name, flags) -> None:
        super().__init__("unix", name, flags)
        self._counter = counter
        self._is_log = bool(flags[0] & apsw.SQLITE_OPEN_WAL)

    def xSync(self, flags):
        self._counter.log_syncs += self._is_log
        return super().xSync(flags)


@pytest.fixture
def syncs():
    counter = SyncCounter()
    yield counter
    counter.unregister()


def test_a_database_is_made_private_to_its_owner_also_if_it_is_an_older_one(tmp_path):
    path = tmp_path / "x.db"
    open_database(path, SCHEMA, 1).close()
    assert path.stat().st_mode & 0o777 == 0o600
    path.chmod(0o644)
    connection = open_database(path, SCHEMA, 1)
    connection.execute("INSERT INTO kept VALUES (1)")
    modes = {file.name: file.stat().st_mode & 0o777 for file in tmp_path.iterdir()}
    connection.close()
    assert modes == {"x.db": 0o600, "x.db-wal": 0o600}


def test_a_log_that_another_process_removes_meanwhile_does_no_harm(tmp_path, monkeypatch):
    path = tmp_path / "outbox.db"
    open_database(path, SCHEMA, 1).close()
    # It was there at the check, and is gone now.
    monkeypatch.setattr(Path, "exists", lambda _: True)
    open_database(path, SCHEMA, 1).close()


def test_an_orderly_end_saves_what_was_in_a_removed_log(tmp_path):
    path = tmp_path / "x.db"
    connection = open_database(path, SCHEMA, 1)
    connection.execute("INSERT INTO kept VALUES (1)")
    (tmp_path / "x.db-wal").unlink()
    connection.execute("INSERT INTO kept VALUES (2)")
    connection.close()
    connection = open_database(path, SCHEMA, 1)
    assert connection.execute("SELECT * FROM kept").fetchall() == [(1,), (2,)]
    connection.close()


def test_each_counted_commit_is_one_sync_of_the_log(tmp_path, syncs):
    connection = open_database(tmp_path / "kept.db", SCHEMA, 1)
    connection.execute("INSERT INTO kept VALUES (0)")  # begins the log, which takes one more sync
    commits, before = CommitCounter(connection), syncs.log_syncs
    for number in range(20):
        with connection:
            connection.execute("INSERT INTO kept VALUES (?)", (number,))
    connection.execute("SELECT count(*) FROM kept").fetchall()
    assert commits.total == 20
    assert syncs.log_syncs - before == 20
    connection.close()


@pytest.mark.parametrize("count", [0, 1, 7, 8, 9, 64, 75, 512, 1100])
def test_each_key_is_looked_up_once_however_many_there_are(count):
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE kept (name BLOB PRIMARY KEY) STRICT")
    keys = [number.to_bytes(16, "big") for number in range(count)]
    insert_rows(connection, "INSERT INTO kept", [(key,) for key in [*keys, b"another"]])
    found = select_in(connection, "SELECT name FROM kept WHERE name IN", keys)
    assert sorted(found) == [(key,) for key in keys]


@pytest.mark.parametrize("count", [0, 1, 3, 4, 15, 16, 17, 100])
def test_each_row_is_inserted_once_and_in_order_however_many_there_are(count):
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE kept (number INTEGER PRIMARY KEY, name TEXT, half REAL) STRICT")
    rows = [(None, f"name {number}", number / 2) for number in range(count)]
    insert_rows(connection, "INSERT INTO kept", rows)
    assert connection.execute("SELECT name, half FROM kept ORDER BY number").fetchall() == [
        row[1:] for row in rows
    ]


def test_a_copy_without_room_is_reported_as_a_full_disk_with_its_name(frozen, tmp_path, monkeypatch):
    """SQLite says "not an error", and a backup ended with a traceback."""

    class Full(apsw.Connection):
        def backup(self, *_):
            raise apsw.FullError("not an error")

    _, connection, _ = frozen
    monkeypatch.setattr(apsw, "Connection", Full)
    with pytest.raises(OSError, match=r"No space left on device.*copy\.db"):
        copy_database(connection, tmp_path / "copy.db")


def test_a_row_that_may_not_be_deleted_may_not_be_replaced(tmp_path):
    keep = (
        "CREATE TABLE kept (number INTEGER PRIMARY KEY, what TEXT) STRICT;"
        "CREATE TRIGGER stays BEFORE DELETE ON kept BEGIN SELECT RAISE(ABORT, 'written once'); END;"
    )
    connection = open_database(tmp_path / "x.db", keep, 1)
    connection.execute("INSERT INTO kept VALUES (1, 'true')")
    with pytest.raises(apsw.ConstraintError, match="written once"):
        connection.execute("INSERT OR REPLACE INTO kept VALUES (1, 'false')")
    assert connection.execute("SELECT what FROM kept").get == "true"


def test_a_frozen_file_can_be_copied_unchanged_while_writing_continues(frozen, tmp_path, monkeypatch):
    monkeypatch.setattr(database, "_LOG_PAGES", 1)
    path, connection, as_it_was = frozen
    assert path.read_bytes() == as_it_was
    (tmp_path / "copy.db").write_bytes(as_it_was)
    copy = open_database(tmp_path / "copy.db", SCHEMA, 1)
    assert copy.execute("SELECT number FROM kept").fetchall() == [(1,)]
    copy.close()
    resume_checkpoints(connection)
    connection.execute("INSERT INTO kept VALUES (3)")
    assert path.read_bytes() != as_it_was


def test_a_file_that_stays_frozen_is_written_again_once_its_log_is_long(frozen, monkeypatch):
    path, connection, as_it_was = frozen
    monkeypatch.setattr(database, "_LOG_PAGES_FROZEN", 2)
    monkeypatch.setattr(database, "_LOG_PAGES", 1)
    connection.execute("INSERT INTO kept VALUES (3)")
    assert path.read_bytes() == as_it_was
    connection.execute("INSERT INTO kept VALUES (4)")
    assert path.read_bytes() != as_it_was


def test_a_failed_open_locks_out_nobody_even_while_its_error_is_kept(tmp_path):
    open_database(tmp_path / "x.db", SCHEMA, 1).close()
    other = apsw.Connection(str(tmp_path / "x.db"))
    other.execute("SELECT * FROM kept").fetchall()
    with pytest.raises(DatabaseInUse) as told:
        open_database(tmp_path / "x.db", SCHEMA, 1)
    other.close()
    open_database(tmp_path / "x.db", SCHEMA, 1).close()
    assert told.value.__traceback__ is not None


def test_a_file_that_belongs_to_another_user_is_reported_as_such(tmp_path):
    open_database(tmp_path / "x.db", SCHEMA, 1).close()
    (tmp_path / "x.db").chmod(0)
    code = "import sys, pathlib; from nodes.storage.sqlite.database import open_database as open_it; "
    code += "open_it(pathlib.Path(sys.argv[1]), '', 1)"
    command = [*WITHOUT_POWERS, sys.executable, "-c", code, str(tmp_path / "x.db")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert f"user {os.geteuid()} may not read and write it: chown or chmod it" in done.stderr


def test_a_disk_without_room_for_another_file_is_reported_as_full(tmp_path, monkeypatch):
    """It was reported as a lack of permission, after which no node is started again."""

    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(database.os, "open", refuse)
    with pytest.raises(DatabaseError, match="No space left on device") as told:
        open_database(tmp_path / "x.db", SCHEMA, 1)
    assert is_disk_failure(told.value)


def test_threads_that_create_a_file_at_once_do_not_unlock_it_for_other_processes(tmp_path, monkeypatch):
    path, create, first = tmp_path / "x.db", os.open, []

    def be_late(*options):
        monkeypatch.undo()
        first.append(open_database(path, SCHEMA, 1))
        return create(*options)

    monkeypatch.setattr(database.os, "open", be_late)
    with pytest.raises(DatabaseInUse):
        open_database(path, SCHEMA, 1)
    code = "import sys, apsw; apsw.Connection(sys.argv[1]).execute('SELECT * FROM kept')"
    command = [sys.executable, "-c", code, str(path)]
    assert "BusyError" in subprocess.run(command, capture_output=True, text=True, check=False).stderr
    first[0].close()


class FailingFile(apsw.VFS):
    """A file system that fails to write databases once ``fails`` is set, but still writes their logs."""

    def __init__(self) -> None:
        super().__init__("failing", "", makedefault=True)
        self.fails = False

    def xOpen(self, name, flags):
        return _FailingFile(self, name, flags)


class _FailingFile(apsw.VFSFile):
    def __init__(self, owner: FailingFile, name, flags) -> None:
        super().__init__("unix", name, flags)
        self._owner = owner
        self._is_log = bool(flags[0] & apsw.SQLITE_OPEN_WAL)

    def xWrite(self, data, offset):
        if self._owner.fails and not self._is_log:
            raise apsw.IOError("disk I/O error")
        return super().xWrite(data, offset)


def test_a_database_that_cannot_take_in_its_log_ends_the_process_and_is_not_opened(tmp_path, monkeypatch):
    """Otherwise the log would grow until the disk is full, and nobody would be told."""
    monkeypatch.setattr(database, "_LOG_PAGES", 3)
    disk, path = FailingFile(), tmp_path / "x.db"
    connection = open_database(path, SCHEMA, 1)
    connection.execute("INSERT INTO kept VALUES (1)")
    disk.fails = True
    insert = "INSERT INTO kept VALUES (2)"
    with pytest.raises(apsw.IOError):
        connection.execute("; ".join([insert] * 10))
    with suppress(apsw.IOError):
        connection.close()
    with pytest.raises(DatabaseError, match="disk I/O error") as told:
        open_database(path, SCHEMA, 1)
    assert is_disk_failure(told.value)
    disk.fails = False
    connection = open_database(path, SCHEMA, 1)
    assert connection.execute("SELECT count(*) FROM kept").get >= 1
    connection.close()
    disk.unregister()
