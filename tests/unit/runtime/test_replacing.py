"""A file put in a database's place is read as it is, whatever the old one has left behind."""

import shutil

from nodes.storage.sqlite.database import open_database
from nodes.storage.sqlite.swap import staging_path, swap_in


def write(path, word):
    connection = open_database(path, "CREATE TABLE said (word TEXT) STRICT", 1)
    connection.execute("INSERT INTO said VALUES (?)", (word,))
    return connection


def test_the_log_of_a_lost_file_is_not_taken_for_that_of_the_new_one(tmp_path):
    database, log = tmp_path / "node.db", tmp_path / "node.db-wal"
    lost = write(database, "old")
    # What a killed node leaves behind.
    shutil.copy(log, tmp_path / "left")
    lost.close()
    database.unlink()
    shutil.move(tmp_path / "left", log)
    with staging_path(database) as made:
        write(made, "new").close()
        assert swap_in(made, database) is None
    connection = write(database, "newer")
    assert connection.execute("SELECT word FROM said").fetchall() == [("new",), ("newer",)]
    connection.close()
    [kept] = tmp_path.glob("node.db.before-recovery-*")
    assert kept.name.endswith("-wal")
