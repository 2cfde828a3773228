"""A database that is removed or replaced while its process uses it is written back."""

import errno
from contextlib import closing

import pytest

from nodes.common.file_watch import FileWatch
from nodes.storage.sqlite.database import copy_database, open_database
from nodes.storage.sqlite.swap import DatabaseReplaced, guard_database

SCHEMA = "CREATE TABLE kept (number INTEGER) STRICT"


@pytest.fixture
def database(tmp_path):
    return tmp_path / "cluster" / "state" / "HDFC.db"


@pytest.fixture
def watch(database):
    with closing(open_database(database, SCHEMA, 1)) as connection:
        watch = FileWatch(lambda _: None)
        guard_database(watch, database, lambda path: copy_database(connection, path))
        connection.execute("INSERT INTO kept VALUES (7)")
        watch.poll()
        yield watch


def read(database):
    with closing(open_database(database, SCHEMA, 1)) as connection:
        return connection.execute("SELECT number FROM kept").fetchall()


def test_a_database_is_written_back_when_its_whole_folder_was_removed(database, watch):
    for file in database.parent.iterdir():
        file.unlink()
    database.parent.rmdir()
    with pytest.raises(
        DatabaseReplaced, match=r"HDFC\.db was removed or replaced while in use, and was written back"
    ):
        watch.poll()
    assert read(database) == [(7,)]


def test_a_database_is_written_back_when_only_its_log_was_removed(database, watch):
    database.with_name("HDFC.db-wal").unlink()
    with pytest.raises(DatabaseReplaced):
        watch.poll()
    assert read(database) == [(7,)]


def test_another_file_that_was_put_in_its_place_is_kept_beside_it(database, watch):
    open_database(database.with_name("old.db"), SCHEMA, 1).close()
    database.with_name("old.db").replace(database)
    with pytest.raises(DatabaseReplaced, match=r"the file found in its place is now .*HDFC\.db\.before-recovery-"):
        watch.poll()
    assert read(database) == [(7,)]
    (beside,) = (path for path in database.parent.glob("*.before-recovery-*") if not path.name.endswith("-wal"))
    assert read(beside) == []


def test_the_log_of_a_file_that_was_put_in_its_place_is_kept_beside_it_too(database, watch):
    open_database(database.with_name("old.db"), SCHEMA, 1).close()
    database.with_name("old.db").replace(database)
    database.with_name("old.db-wal").write_text("what it had not written yet")
    database.with_name("old.db-wal").replace(f"{database}-wal")
    with pytest.raises(DatabaseReplaced):
        watch.poll()
    (log,) = database.parent.glob("*.before-recovery-*-wal")
    assert log.read_text() == "what it had not written yet"


def test_a_cluster_whose_folder_was_moved_is_not_recreated_at_its_old_place(database, watch):
    cluster = database.parent.parent
    cluster.rename(cluster.with_name("moved"))
    watch.poll()
    assert "is gone with its folder: move the folder back, or run `cluster down`" in watch.errors[0]
    assert not cluster.exists()
    cluster.with_name("moved").rename(cluster)
    watch.poll()
    assert not watch.errors


def test_a_failure_to_write_back_is_reported_and_the_attempt_repeated(database, watch, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    database.unlink()
    with monkeypatch.context() as full:
        full.setattr("nodes.storage.sqlite.swap.swap_in", fail)
        watch.poll()
    assert "cannot be written back ([Errno 28] No space left on device)" in watch.errors[0]
    database.touch()  # as the message says
    with pytest.raises(DatabaseReplaced):
        watch.poll()
    assert read(database) == [(7,)]
