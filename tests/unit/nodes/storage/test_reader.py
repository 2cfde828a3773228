"""The reader names a database that it cannot read, and modifies no file."""

import shutil

import pytest

from nodes.storage import database_at
from nodes.storage.errors import DatabaseError, SchemaVersionError
from tests.support.databases import alter, overwrite_page
from tests.support.in_process_cluster import InProcessCluster


@pytest.fixture
def cluster(tmp_path):
    cluster = InProcessCluster(tmp_path)
    yield cluster
    cluster.stop(flush_checkpoints=False)


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


@pytest.mark.parametrize("was_killed", [False, True], ids=["stopped", "killed, with a WAL"])
def test_an_audit_leaves_all_files_unchanged(cluster, tmp_path, tmp_path_factory, was_killed):
    cluster.pay()
    if not was_killed:
        cluster.stop()
    folder = tmp_path_factory.mktemp("copy")
    shutil.copytree(tmp_path, folder, dirs_exist_ok=True)
    before = contents(folder)
    cluster.paths = {name: folder / path.name for name, path in cluster.paths.items()}
    assert cluster.audit().decisions == 1
    assert contents(folder) == before


@pytest.mark.parametrize("node", ["gateway", "HDFC"])
def test_an_older_database_is_refused_and_left_unchanged(cluster, tmp_path, node):
    cluster.stop()
    alter(cluster.paths[node], "PRAGMA application_id = 0")
    before = contents(tmp_path)
    with pytest.raises(SchemaVersionError, match=rf"{node}\.db was written by a release before"):
        cluster.audit()
    assert contents(tmp_path) == before


def test_a_database_that_is_in_use_or_missing_is_reported(cluster):
    with pytest.raises(DatabaseError, match="is in use by its running node"):
        cluster.audit()
    cluster.stop()
    cluster.paths["SBI"].unlink()
    with pytest.raises(DatabaseError, match=r"there is no database .*SBI\.db"):
        cluster.audit()


def test_a_database_that_sqlite_cannot_open_is_reported_with_a_remedy(cluster):
    cluster.stop()
    path = cluster.paths["HDFC"]
    path.with_name(f"{path.name}-wal").mkdir()
    with pytest.raises(
        DatabaseError, match=r"cannot open .*HDFC\.db .*copy the file into a directory that you own"
    ):
        cluster.audit()


def test_a_file_that_is_not_a_database_is_named(cluster):
    cluster.stop()
    cluster.paths["gateway"].write_bytes(b"garbage" * 1000)
    with pytest.raises(DatabaseError, match=r"gateway\.db cannot be read as a node's database"):
        cluster.audit()


@pytest.mark.parametrize(
    ("node", "table"), [("gateway", "decision"), ("HDFC", "journal"), ("HDFC", "chain_entry")]
)
def test_a_database_with_a_corrupt_page_is_named(cluster, node, table):
    cluster.pay()
    cluster.stop()
    overwrite_page(cluster.paths[node], table)
    with pytest.raises(DatabaseError, match=rf"{node}\.db is corrupt"):
        cluster.audit()


@pytest.mark.parametrize("node", ["gateway", "HDFC"])
@pytest.mark.parametrize("statement", ["DROP TABLE chain_entry", "ALTER TABLE {} DROP COLUMN reason"])
def test_a_database_with_altered_tables_is_named(cluster, node, statement):
    cluster.pay()
    cluster.pay(missed_by="HDFC")
    cluster.stop()
    alter(cluster.paths[node], statement.format("decision" if node == "gateway" else "journal"))
    with pytest.raises(DatabaseError, match=rf"{node}\.db cannot be read as a node's database"):
        cluster.audit()


def test_a_column_that_no_migration_added_is_reported(cluster):
    cluster.stop()
    alter(cluster.paths["HDFC"], "ALTER TABLE journal ADD COLUMN planted TEXT")
    with database_at(cluster.paths["HDFC"]).read_bank("HDFC") as records:
        assert records.file_errors == ["journal in its schema was not created by this program"]


def test_a_view_in_place_of_a_table_is_not_read(cluster):
    """A view could return rows endlessly."""
    cluster.stop()
    alter(cluster.paths["SBI"], "ALTER TABLE account RENAME TO kept", "CREATE VIEW account AS SELECT * FROM kept")
    with pytest.raises(DatabaseError, match="cannot be read as a node's database: access to view"):
        cluster.audit()
