"""Opening a database, durable commits, checkpoints, and clear errors."""

import errno
import os
import subprocess
import sys
from contextlib import suppress

import apsw
import pytest

from nodes.common.process import is_disk_failure
from nodes.storage.errors import DatabaseError, DatabaseInUse
from nodes.storage.sqlite import database
from nodes.storage.sqlite.bank import SqliteBankStore
from nodes.storage.sqlite.checksums import CHECKSUM_VFS
from nodes.storage.sqlite.database import copy_database
from tests.support.databases import open_with_items
from tests.support.processes import DROP_CAPABILITIES


class SyncCounter(apsw.VFS):
    """A file system that counts how often a write-ahead log is synced, and how often another file is."""

    def __init__(self) -> None:
        super().__init__("counting", "", makedefault=True)
        self.wal_syncs = self.other_syncs = 0
        self.has_unsynced_writes = False

    def xOpen(self, name, flags):
        return _CountedFile(self, name, flags)


class _CountedFile(apsw.VFSFile):
    def __init__(self, counter: SyncCounter, name, flags) -> None:
        super().__init__(CHECKSUM_VFS, name, flags)
        self._counter = counter
        self._is_wal = bool(flags[0] & apsw.SQLITE_OPEN_WAL)
        self._is_database = bool(flags[0] & apsw.SQLITE_OPEN_MAIN_DB)

    def xSync(self, flags):
        self._counter.wal_syncs += self._is_wal
        self._counter.other_syncs += not self._is_wal
        self._counter.has_unsynced_writes &= not self._is_database
        return super().xSync(flags)

    def xWrite(self, data, offset):
        self._counter.has_unsynced_writes |= self._is_database
        return super().xWrite(data, offset)


@pytest.fixture
def syncs():
    counter = SyncCounter()
    yield counter
    counter.unregister()


def test_a_database_and_its_wal_are_private_to_their_owner_even_if_they_were_not_before(tmp_path):
    path = tmp_path / "x.db"
    open_with_items(path).close()
    assert path.stat().st_mode & 0o777 == 0o600
    path.chmod(0o644)
    connection = open_with_items(path)
    connection.execute("INSERT INTO item VALUES (1)")
    modes = {file.name: file.stat().st_mode & 0o777 for file in tmp_path.iterdir()}
    connection.close()
    assert modes == {"x.db": 0o600, "x.db-wal": 0o600}


def test_a_clean_shutdown_saves_the_commits_of_a_removed_wal(tmp_path):
    path = tmp_path / "x.db"
    connection = open_with_items(path)
    connection.execute("INSERT INTO item VALUES (1)")
    (tmp_path / "x.db-wal").unlink()
    connection.execute("INSERT INTO item VALUES (2)")
    connection.close()
    connection = open_with_items(path)
    assert connection.execute("SELECT * FROM item").fetchall() == [(1,), (2,)]
    connection.close()


def test_each_counted_commit_is_one_fsync_of_the_wal(tmp_path, syncs):
    connection = open_with_items(tmp_path / "item.db")
    connection.execute("INSERT INTO item VALUES (0)")  # starts the WAL, which takes one more fsync
    store, before = SqliteBankStore(connection), syncs.wal_syncs
    for number in range(20):
        with connection:
            connection.execute("INSERT INTO item VALUES (?)", (number,))
    connection.execute("SELECT count(*) FROM item").fetchall()
    assert store.commits == 20
    assert syncs.wal_syncs - before == 20
    connection.close()


def test_a_bulk_load_is_synced_only_at_its_end_and_later_commits_are_durable_again(tmp_path, syncs):
    connection = open_with_items(tmp_path / "item.db")
    with SqliteBankStore(connection).bulk_load():
        before = syncs.wal_syncs, syncs.other_syncs
        for number in range(20):
            connection.execute("INSERT INTO item VALUES (?)", (number,))
        assert (syncs.wal_syncs, syncs.other_syncs, syncs.has_unsynced_writes) == (*before, True)
    assert not syncs.has_unsynced_writes
    connection.execute("INSERT INTO item VALUES (20)")
    assert syncs.wal_syncs > before[0]
    connection.close()


def test_a_copy_on_a_full_disk_is_reported_with_its_name(tmp_path, monkeypatch):
    """SQLite's own message for it is "not an error"."""

    class Full(apsw.Connection):
        def backup(self, *_):
            raise apsw.FullError("not an error")

    connection = open_with_items(tmp_path / "x.db")
    monkeypatch.setattr(apsw, "Connection", Full)
    with pytest.raises(OSError, match=r"No space left on device.*copy\.db"):
        copy_database(connection, tmp_path / "copy.db")
    connection.close()


def test_a_row_that_may_not_be_deleted_may_not_be_replaced(tmp_path):
    connection = open_with_items(tmp_path / "x.db")
    connection.execute("INSERT INTO chain_entry VALUES (1, 1, zeroblob(32), 1)")
    with pytest.raises(apsw.ConstraintError, match="written once"):
        connection.execute("INSERT OR REPLACE INTO chain_entry VALUES (1, 2, zeroblob(32), 1)")
    assert connection.execute("SELECT last_sequence FROM chain_entry").get == 1


def test_a_failed_open_releases_its_lock_even_while_the_error_is_referenced(tmp_path):
    open_with_items(tmp_path / "x.db").close()
    other = apsw.Connection(str(tmp_path / "x.db"))
    other.execute("SELECT * FROM item").fetchall()
    with pytest.raises(DatabaseInUse) as raised:
        open_with_items(tmp_path / "x.db")
    other.close()
    open_with_items(tmp_path / "x.db").close()
    assert raised.value.__traceback__ is not None


def test_a_file_that_belongs_to_another_user_is_reported_as_such(tmp_path):
    open_with_items(tmp_path / "x.db").close()
    (tmp_path / "x.db").chmod(0)
    code = "import sys, pathlib; from nodes.storage.sqlite.database import open_database as open_it; "
    code += "open_it(pathlib.Path(sys.argv[1]), 'bank')"
    command = [*DROP_CAPABILITIES, sys.executable, "-c", code, str(tmp_path / "x.db")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert f"user {os.geteuid()} does not have permission to read and write it: change its owner" in done.stderr


def test_a_full_disk_is_not_reported_as_a_lack_of_permission(tmp_path, monkeypatch):
    """The supervisor restarts a node after a full disk, but not after a permission error."""

    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(database.os, "open", refuse)
    with pytest.raises(DatabaseError, match="No space left on device") as raised:
        open_with_items(tmp_path / "x.db")
    assert is_disk_failure(raised.value)


def test_threads_that_create_a_file_at_once_do_not_unlock_it_for_other_processes(tmp_path, monkeypatch):
    path, create, first = tmp_path / "x.db", os.open, []

    def be_late(*options):
        monkeypatch.undo()
        first.append(open_with_items(path))
        return create(*options)

    monkeypatch.setattr(database.os, "open", be_late)
    with pytest.raises(DatabaseInUse):
        open_with_items(path)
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
        super().__init__(CHECKSUM_VFS, name, flags)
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
    connection = open_with_items(path)
    connection.execute("INSERT INTO item VALUES (1)")
    disk.fails = True
    insert = "INSERT INTO item VALUES (2)"
    with pytest.raises(apsw.IOError):
        connection.execute("; ".join([insert] * 10))
    with suppress(apsw.IOError):
        connection.close()
    with pytest.raises(DatabaseError, match="disk I/O error") as raised:
        open_with_items(path)
    assert is_disk_failure(raised.value)
    disk.fails = False
    connection = open_with_items(path)
    assert connection.execute("SELECT count(*) FROM item").get >= 1
    connection.close()
    disk.unregister()
