"""Migrations are applied in order, all or none. A file that cannot be migrated is refused, and not modified."""

import shutil
from contextlib import closing

import apsw
import pytest
from msgspec import field
from msgspec.structs import asdict, replace

from nodes.core.ledger import Entry
from nodes.core.models import Decision, Outcome, Reason, Transaction
from nodes.storage import database_at
from nodes.storage.errors import DatabaseError, SchemaVersionError, TamperDetected
from nodes.storage.sqlite import gateway, history_index, schema, tables
from tests.support.databases import alter
from tests.support.stored_records import commit_gateway, decision

OPEN = {"gateway": lambda database: database.open_gateway(), "bank": lambda database: database.open_bank("HDFC")}
ADD_COLUMN = "ALTER TABLE decision ADD COLUMN planned_field TEXT NOT NULL DEFAULT '';"


class LaterPayment(Transaction, frozen=True):
    planned_field: str = ""


class LaterDecision(Decision, frozen=True):
    transaction: LaterPayment = field(name="payment")


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.fixture
def add_migration(tmp_path_factory, monkeypatch):
    """Provide a function that adds a migration of the gateway, as a later version of the program would."""
    folder = shutil.copytree(schema._MIGRATIONS, tmp_path_factory.mktemp("later") / "migrations")
    monkeypatch.setattr(schema, "_MIGRATIONS", folder)

    def forget():
        schema._migrations.cache_clear()
        schema._expected_definitions.cache_clear()

    def add(sql, *, skip=0):
        number = max(schema._migrations("gateway")) + 1 + skip
        (folder / "gateway" / f"{number:04}_later.sql").write_text(sql)
        forget()

    yield add
    forget()


@pytest.fixture
async def database(tmp_path):
    database = database_at(tmp_path / "gateway.db")
    store = await database.open_gateway()
    await store.begin_epoch()
    await commit_gateway(store, [decision(1), decision(2)])
    await store.close()
    return database


@pytest.fixture
def add_field(database, add_migration, monkeypatch):
    """Give payments a new field, after ``database`` was written."""
    add_migration(ADD_COLUMN)
    for module in (tables, gateway, history_index):
        monkeypatch.setattr(module, "DECISION", tables.Table("decision", LaterDecision))


async def test_a_new_field_needs_only_a_migration_and_older_chain_entries_still_verify(database, add_field):
    store = await database.open_gateway()
    later = replace(decision(3), transaction=LaterPayment(**asdict(decision(3).transaction), planned_field="new"))
    await commit_gateway(store, [later])
    await store.close()
    store = await database.open_gateway()
    assert [each.transaction.planned_field for each in await store.read_decisions(0, 3)] == ["", "", "new"]
    await store.close()
    alter(database.path, "UPDATE decision SET planned_field = 'forged' WHERE sequence = 1")
    with pytest.raises(TamperDetected, match="records 1 to 2 were altered"):
        await database.open_gateway()


def test_a_file_that_awaits_a_migration_is_read_without_being_changed(database, add_field, tmp_path):
    before = contents(tmp_path)
    database.check_schema()
    with database.read_gateway() as records:
        assert [each.transaction.planned_field for page in records.decisions() for each in page] == ["", ""]
        assert records.file_errors == []
    assert contents(tmp_path) == before


@pytest.mark.parametrize("is_migrated", [False, True], ids=["before the migration", "after it"])
async def test_a_dropped_trigger_is_detected_although_a_migration_alters_its_table(
    database, add_field, is_migrated
):
    if is_migrated:
        await (await database.open_gateway()).close()
    alter(database.path, "DROP TRIGGER decision_is_written_once_1")
    with database.read_gateway() as records:
        assert records.file_errors == ["its schema is missing decision_is_written_once_1"]
    with pytest.raises(TamperDetected, match="its schema is missing decision_is_written_once_1"):
        await database.open_gateway()


async def test_migrations_are_applied_in_order_and_only_once(database, add_migration):
    add_migration("CREATE TABLE later (number INTEGER) STRICT;")
    add_migration("INSERT INTO later VALUES (1);")
    for _ in range(2):
        await (await database.open_gateway()).close()
    with closing(apsw.Connection(str(database.path))) as connection:
        assert connection.execute("SELECT number FROM later").fetchall() == [(1,)]


async def test_a_failed_migration_undoes_the_ones_before_it(database, add_migration, tmp_path):
    before = contents(tmp_path)
    add_migration(ADD_COLUMN)
    add_migration("INSERT INTO missing VALUES (1);")
    with pytest.raises(DatabaseError, match=r"migration \d+ of .*gateway\.db failed.*no such table: missing"):
        await database.open_gateway()
    assert contents(tmp_path) == before


async def test_a_gap_in_the_numbers_of_the_migrations_is_refused(database, add_migration):
    add_migration(ADD_COLUMN, skip=1)
    with pytest.raises(DatabaseError, match="must be numbered"):
        await database.open_gateway()


@pytest.mark.parametrize("was_killed", [False, True], ids=["stopped", "killed, with a WAL"])
@pytest.mark.parametrize(
    ("header", "message"),
    [
        ("PRAGMA user_version = 999", r"a newer version .*schema version 999"),
        ("PRAGMA user_version = 6", "a release before 2.0"),
        ("PRAGMA application_id = 0", "a release before 2.0"),
    ],
)
@pytest.mark.parametrize("node", OPEN)
async def test_a_file_of_another_version_is_refused_and_left_untouched(
    tmp_path, node, header, message, was_killed
):
    live, copy = tmp_path / "live", tmp_path / "copy"
    store = await OPEN[node](database_at(live / "node.db"))
    store._connection.execute(header)
    store._connection.wal_checkpoint()
    store._connection.execute("CREATE TABLE only_in_the_wal (value)")
    if not was_killed:
        await store.close()
    shutil.copytree(live, copy)
    await store.close()
    before, database = contents(copy), database_at(copy / "node.db")
    with pytest.raises(SchemaVersionError, match=rf"node\.db was written by {message}"):
        await OPEN[node](database)
    with pytest.raises(SchemaVersionError, match=message):
        database.check_schema()
    assert contents(copy) == before


@pytest.mark.parametrize(
    ("name", "table", "record"),
    [
        ("gateway", "decision", decision(1)),
        ("bank", "journal", Entry(b"p" * 16, "alice", 1, 1, Outcome.DECLINED, Reason.NONE, 7)),
    ],
)
def test_the_column_of_a_later_field_has_the_default_of_that_field(name, table, record):
    """Otherwise migrating would change the old records, and their node would refuse them as tampered with."""
    codec = getattr(tables, table.upper())
    with closing(apsw.Connection(":memory:")) as new, closing(apsw.Connection(":memory:")) as old:
        schema.migrate(new, name)
        codec.insert(new, [record])
        first, *later = schema.pending_migrations(old, name).values()
        old.execute(first)
        columns = [column for (column,) in old.execute("SELECT name FROM pragma_table_info(?)", (table,))]
        row = new.execute(f"SELECT {', '.join(columns)} FROM {table}").fetchone()
        old.execute(f"INSERT INTO {table} VALUES ({', '.join('?' * len(columns))})", row)
        for migration in later:
            old.execute(migration).fetchall()
        assert codec.select(old, "") == [record]
