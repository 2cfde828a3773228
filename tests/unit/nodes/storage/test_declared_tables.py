"""Declaring a table is enough: backups, copies, audits and recoveries cover it.

The rows are made up from the records' types, so a new table needs no change here. For a step back in time, see
tests/unit/nodes/recovery/test_table_rules.py.
"""

import asyncio
from datetime import UTC
from enum import IntEnum
from types import SimpleNamespace
from typing import get_args
from unittest.mock import Mock

import apsw
import pytest
from msgspec import Struct
from msgspec.structs import fields, replace

from interbank.blocking import run_without_loop
from interbank.names import PeerKind
from interbank.v1 import bank_pb2, operator_pb2
from nodes.audit.remote import DamagedNode, read_snapshot
from nodes.audit.service import GatewayAuditService
from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import HashChain
from nodes.recovery.copies import stage_move
from nodes.recovery.point_in_time.tables import TABLE_RULES, Source
from nodes.storage import database_at
from nodes.storage.copy import clone_node, copy_node
from nodes.storage.errors import DatabaseError
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import (
    CHAINED,
    RECENT_COMMIT,
    SIDE_TABLES,
    TABLES,
    UNCHAINED,
    key_of,
    save_rows,
    with_serial,
)
from nodes.storage.postgres.schema import table_names
from nodes.storage.sqlite import migrate
from nodes.storage.sqlite.tables import GATEWAY_TABLES
from tests.support.commit_logs import Logged
from tests.support.databases import alter, damage, make_gateway_store, page_extent
from tests.support.fake_admin import FakeAdmin
from tests.support.recovery import commit_resolution, open_store, record_gateway_recovery

OF_THE_STORES = {"decision", "chain_entry", "peer_checkpoint", "epoch", "bank", "search_secret", "node", "lease"}
"""The stores have their own code for these tables, and for those that derive from the decisions."""
BACKED_UP = [name for name, spec in TABLES.items() if spec.is_backed_up]
ROWS = 3
ON_POSTGRES = pytest.mark.slow, pytest.mark.ci
ON_BOTH = pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgres", marks=ON_POSTGRES)])


def make_up(annotation, number):
    """Return a value of a type. Texts, bytes and numbers differ for each ``number``."""
    kind = (*get_args(annotation), annotation)[0]
    if issubclass(kind, Struct):
        return kind(**{field.name: make_up(field.type, number) for field in fields(kind)})
    if issubclass(kind, IntEnum):
        return min(kind)
    values = {str: f"text{number}", bytes: bytes([number]) * 32, int: number, float: number + 0.5, bool: True}
    return values[kind]


def made_up_rows(table):
    return [make_up(TABLES[table].record, number) for number in range(1, ROWS + 1)]


def fill_side_tables():
    return save_rows({table: made_up_rows(table) for table in SIDE_TABLES})


def read_tables(database, tables):
    async def read():
        async with await database.open_gateway() as store:
            return {table: sorted(await store.tables._select(table, ""), key=repr) for table in tables}

    return asyncio.run(read())


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """Return a gateway's database that has rows in each table that is backed up."""
    logged = Logged(tmp_path_factory.mktemp("original"))
    with logged.running():
        logged.use_everything()
        logged.commit(rows=fill_side_tables().rows)
    with open_store(logged.database) as store:
        chain = HashChain(run_without_loop(store.chain_head()))
        commit_resolution(store, chain, Resolution(bytes(16), "alice", 1, False, "eve", "why", 7))
    record_gateway_recovery(logged.database)
    database = database_at(logged.database)
    assert [table for table, rows in read_tables(database, BACKED_UP).items() if not rows] == []
    return database


@pytest.fixture
def database(kind, original, request, tmp_path):
    """Return a copy of ``original`` in one kind of database."""
    is_postgres = kind == "postgres"
    copy = database_at(request.getfixturevalue("postgres").create_database() if is_postgres else tmp_path / "a.db")
    asyncio.run(clone_node(original, copy, "gateway"))
    return copy


class RunningGateway(FakeAdmin):
    """Calls the audit service of a gateway that has no banks."""

    def __init__(self, database, runner):
        self._run = runner.run
        self.store = self._run(database.open_gateway())
        self._service = GatewayAuditService(lambda function: function(SimpleNamespace(store=self.store)), Mock())

    def CreateSnapshot(self, _request):
        head = self._run(self.store.chain_head())
        head = bank_pb2.ChainHead(number=head.number, last_sequence=head.last_sequence, hash=head.hash)
        return operator_pb2.CreateSnapshotResponse(head=head, epoch=self._run(self.store.tables.position()).epoch)

    def ReadSnapshot(self, request):
        return self._run(self._service.ReadSnapshot(request, None))

    def ReadRecords(self, request):
        return self._run(self._service.ReadRecords(request, None))

    def ReadChain(self, request):
        return self._run(self._service.ReadChain(request, None))


@pytest.fixture
def gateway(database, monkeypatch):
    monkeypatch.setattr("nodes.audit.service.current_caller", lambda: Mock(identity=Mock(kind=PeerKind.OPERATOR)))
    with asyncio.Runner() as runner:
        yield (running := RunningGateway(database, runner))
        runner.run(running.store.close())


def test_every_migrated_table_is_declared_with_all_of_its_columns():
    migrate(connection := apsw.Connection(":memory:"), "gateway")
    in_sqlite = {name for (name,) in connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")}
    derived = {table for table, rule in TABLE_RULES.items() if rule is Source.DERIVED}
    assert {*in_sqlite, *table_names("gateway")} == TABLES.keys() | OF_THE_STORES | derived
    assert TABLES.keys() <= in_sqlite.intersection(table_names("gateway"))
    for table in TABLES.keys() - {"contradiction"}:  # The database numbers the contradictions.
        columns = {name for _, name, *_ in connection.execute(f"PRAGMA table_info({table})")}
        assert columns == {*GATEWAY_TABLES[table].names}, table


@ON_BOTH
def test_an_offline_backup_has_every_table(original, database, tmp_path):
    asyncio.run(clone_node(database, backup := database_at(tmp_path / "backup.db"), "gateway"))
    assert read_tables(backup, BACKED_UP) == read_tables(original, BACKED_UP)


@ON_BOTH
@pytest.mark.parametrize("page_size", [2, 4000])
def test_an_online_backup_has_every_table(original, gateway, page_size, tmp_path, monkeypatch):
    monkeypatch.setattr("nodes.audit.service.RECORDS_PAGE", page_size)
    with read_snapshot(gateway, {}, for_backup=True) as (records, _):
        asyncio.run(copy_node(records, backup := database_at(tmp_path / "backup.db")))
    assert read_tables(backup, BACKED_UP) == read_tables(original, BACKED_UP)
    assert read_tables(backup, ["session", "registry_note"]) == {"session": [], "registry_note": []}


@pytest.mark.slow
@pytest.mark.ci
def test_a_move_to_postgresql_has_every_table(original, postgres):
    asyncio.run(stage_move(original, "gateway", moved := database_at(postgres.create_database()), UTC))
    assert read_tables(moved, [*CHAINED, *UNCHAINED]) == read_tables(original, [*CHAINED, *UNCHAINED])


def test_a_recovery_from_the_commit_log_has_every_table(tmp_path):
    logged = Logged(tmp_path)
    with logged.running():
        logged.use_everything()
        logged.commit(rows=fill_side_tables().rows)
    logged.database.unlink()
    logged.recover()
    # A recovery may mark a row, for example as in doubt, so only the keys are compared.
    for table, rows in read_tables(database_at(logged.database), SIDE_TABLES).items():
        assert {key_of(table, row) for row in rows} >= {key_of(table, row) for row in made_up_rows(table)}, table


@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize("table", SIDE_TABLES)
def test_an_audit_of_a_stopped_gateway_finds_a_missing_table(database, table):
    alter(database.path, f"DROP TABLE {table}")
    with database.read_gateway() as records:
        assert [error for error in records.file_errors if table in error]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["postgres"])
def test_an_audit_of_a_stopped_gateway_reads_every_table_of_postgresql(database, postgres):
    for table in SIDE_TABLES:
        postgres.sql(f"ALTER TABLE {table} RENAME TO hidden", database.location)
        with pytest.raises(DatabaseError, match=table), database.read_gateway():
            pass
        postgres.sql(f"ALTER TABLE hidden RENAME TO {table}", database.location)


@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize("table", SIDE_TABLES)
def test_an_audit_of_a_running_gateway_finds_a_damaged_table(database, table, request):
    _, end = page_extent(database.path, table)
    gateway = request.getfixturevalue("gateway")
    damage(database.path, end - 100)
    with pytest.raises(DamagedNode), read_snapshot(gateway, {}):
        pass


@ON_BOTH
def test_a_row_of_every_table_can_be_deleted(database):
    tables = [table for table in SIDE_TABLES if len(TABLES[table].key) == 1]
    before = read_tables(database, tables)

    async def delete_first_rows():
        async with await database.open_gateway() as store:
            changes = [RowChange(table, deleted=key_of(table, rows[0])) for table, rows in before.items()]
            await store.commit(GatewayChanges(rows=changes))

    asyncio.run(delete_first_rows())
    assert read_tables(database, tables) == {table: rows[1:] for table, rows in before.items()}


@pytest.mark.parametrize("table", [name for name, spec in TABLES.items() if spec.personal])
async def test_personal_fields_stay_out_of_the_recent_commits_but_reach_the_commit_log(table):
    store, secrets = make_gateway_store(), dict.fromkeys(TABLES[table].personal, "secret")
    changes = save_rows({table: [replace(row, **secrets) for row in made_up_rows(table)]})
    await store.commit(with_serial(changes, 1, 1))
    [recent] = await store.tables.read_page(RECENT_COMMIT)
    assert b"secret" not in recent.changes
    [[logged]] = await store.tables.read_recent(0, await store.tables.position())
    assert logged.rows == changes.rows[0].rows
