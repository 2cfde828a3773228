"""Swapping in a replacement, and the write-back of a database that is removed while in use."""

import errno
from contextlib import closing

import pytest

from nodes.common.file_watch import FileWatch
from nodes.storage.sqlite.database import copy_database
from nodes.storage.sqlite.swap import DatabaseReplaced, guard_database, staging_path, swap_in
from tests.support.databases import open_with_items
from tests.support.fsyncs import recording_fsyncs


@pytest.fixture
def database(tmp_path):
    return tmp_path / "cluster" / "state" / "HDFC.db"


@pytest.fixture
def watch(database):
    with closing(open_with_items(database)) as connection:
        watch = FileWatch(lambda _: None)
        guard_database(watch, database, lambda path: copy_database(connection, path))
        connection.execute("INSERT INTO item VALUES (7)")
        watch.poll()
        yield watch


def read(database):
    with closing(open_with_items(database)) as connection:
        return connection.execute("SELECT number FROM item").fetchall()


def test_a_database_is_written_back_when_its_whole_folder_was_removed(database, watch):
    for file in database.parent.iterdir():
        file.unlink()
    database.parent.rmdir()
    with pytest.raises(
        DatabaseReplaced,
        match=r"HDFC\.db was removed or replaced while in use, so the node wrote its open copy back",
    ):
        watch.poll()
    assert read(database) == [(7,)]


def test_a_database_is_written_back_when_only_its_wal_was_removed(database, watch):
    database.with_name("HDFC.db-wal").unlink()
    with pytest.raises(DatabaseReplaced):
        watch.poll()
    assert read(database) == [(7,)]


def test_another_file_that_was_put_in_its_place_is_kept_beside_it(database, watch):
    open_with_items(database.with_name("old.db")).close()
    database.with_name("old.db").replace(database)
    with pytest.raises(
        DatabaseReplaced,
        match=r"the file that was found in its place has been renamed to .*HDFC\.db\.before-recovery-",
    ):
        watch.poll()
    assert read(database) == [(7,)]
    (beside,) = (path for path in database.parent.glob("*.before-recovery-*") if not path.name.endswith("-wal"))
    assert read(beside) == []


def test_the_wal_of_a_file_that_was_put_in_its_place_is_kept_too(database, watch):
    open_with_items(database.with_name("old.db")).close()
    database.with_name("old.db").replace(database)
    database.with_name("old.db-wal").write_text("what it had not written yet")
    database.with_name("old.db-wal").replace(f"{database}-wal")
    with pytest.raises(DatabaseReplaced):
        watch.poll()
    (wal,) = database.parent.glob("*.before-recovery-*-wal")
    assert wal.read_text() == "what it had not written yet"


def test_a_cluster_whose_folder_was_moved_is_not_recreated_at_its_old_place(database, watch):
    cluster = database.parent.parent
    cluster.rename(cluster.with_name("moved"))
    watch.poll()
    assert (
        "has disappeared together with its directory: move the directory back, or stop the cluster"
        in watch.errors[0]
    )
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
    assert "cannot write its open copy back ([Errno 28] No space left on device)" in watch.errors[0]
    database.touch()  # as the message says
    with pytest.raises(DatabaseReplaced):
        watch.poll()
    assert read(database) == [(7,)]


def test_the_wal_of_a_lost_database_is_not_applied_to_its_replacement(tmp_path):
    database, wal = tmp_path / "node.db", tmp_path / "node.db-wal"
    with closing(open_with_items(database)) as lost:
        lost.execute("INSERT INTO item VALUES (1)")
        left_by_a_crash = wal.read_bytes()
    database.unlink()
    wal.write_bytes(left_by_a_crash)
    with staging_path(database) as staging:
        with closing(open_with_items(staging)) as replacement:
            replacement.execute("INSERT INTO item VALUES (2)")
        assert swap_in(staging, database) is None
    assert read(database) == [(2,)]
    [previous] = tmp_path.glob("node.db.before-recovery-*")
    assert previous.name.endswith("-wal")


def test_the_old_wal_is_durably_gone_before_the_new_database_appears(tmp_path):
    for name in "new", "HDFC.db-wal":
        (tmp_path / name).touch()
    with recording_fsyncs(tmp_path) as synced:
        swap_in(tmp_path / "new", tmp_path / "HDFC.db")
    assert [{"HDFC.db", "HDFC.db-wal"} & set(names) for names in synced] == [set(), {"HDFC.db"}]
