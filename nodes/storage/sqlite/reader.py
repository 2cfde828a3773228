"""Reads the database of a stopped node without modifying it, for audit, backup and recovery.

Unlike the stores, it accepts a database that was tampered with, and reports the damage with the records. It raises
`DatabaseError` for a file that is missing, in use, unreadable, or of a schema that cannot be migrated.
"""

import fcntl
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar

import apsw

from nodes.core.records import RECORDS_PAGE, BankRecords, Chain, GatewayRecords, RegistryRecords
from nodes.core.registry import decode_changes
from nodes.storage.columns import Stored
from nodes.storage.gateway_rows import READ_WINDOWS, windows_from_rows
from nodes.storage.gateway_tables import READ_POSITION, position_from_row
from nodes.storage.interface import DatabaseError, DatabaseInUse
from nodes.storage.registry import READ_CHANGES
from nodes.storage.sqlite import tables
from nodes.storage.sqlite.database import connect_unmodified, copy_database, wal_path
from nodes.storage.sqlite.holds import read_holds
from nodes.storage.sqlite.integrity import check_derived_tables, check_integrity
from nodes.storage.sqlite.schema import Schema, check_schema, migrate, pending_migrations
from nodes.storage.sqlite.tables import Table

Result = TypeVar("Result")
Records = TypeVar("Records", GatewayRecords, BankRecords)

_ORPHAN_EXIT_MS = 1500
"""The nodes of a killed supervisor exit, and release their locks, within this time."""


def peek(path: Path, schema: Schema | None, query: Callable[[apsw.Connection], Result]) -> Result:
    """Return the result of ``query``, without checking or migrating the database."""
    with _explain_errors(path), ExitStack() as stack:
        return query(_connect(stack, path, schema, busy_ms=_ORPHAN_EXIT_MS))


@contextmanager
def read(path: Path, schema: Schema, load: Callable[[apsw.Connection, Path], Records]) -> Iterator[Records]:
    """Yield the records that ``load`` returns. If the file awaits migration, they come from a migrated copy."""
    with ExitStack() as stack:
        with _explain_errors(path):
            connection = _connect(stack, path, schema)
            if connection.pragma("user_version") and pending_migrations(connection, schema):
                copy = _temporary_folder(stack) / path.name
                copy_database(connection, copy)
                connection = stack.enter_context(closing(connect_unmodified(copy, schema)))
                migrate(connection, schema)
            records = load(connection, path)
        try:
            yield records
        except (AttributeError, TypeError, ValueError) as error:  # A damaged row can hold values of any type.
            if not records.file_errors:
                raise
            message = f"{path} cannot be read as a node's database: {error}; {records.file_errors[0]}"
            raise DatabaseError(message) from error


def gateway_records(connection: apsw.Connection, path: Path) -> GatewayRecords:
    """Return the records of the gateway's database, after checking the whole file."""
    resolutions = tables.RESOLUTION.select(connection, "ORDER BY entry")
    recoveries = tables.RECOVERY.select(connection, "ORDER BY entry")
    windows, window_errors = windows_from_rows(connection.execute(READ_WINDOWS))
    changes, change_errors = decode_changes(text for (text,) in connection.execute(READ_CHANGES))
    passwords = {row.user: row.password for row in tables.GATEWAY_TABLES["password"].select(connection, "")}
    return GatewayRecords(
        epoch=connection.execute("SELECT coalesce(max(number), 0) FROM epoch").get,
        decisions=lambda: _pages(connection, path, tables.DECISION, "sequence"),
        contradictions=tables.CONTRADICTION.select(connection, "ORDER BY sequence"),
        resolutions=resolutions,
        chain=_chain(connection, path).with_actions(recoveries, resolutions, windows, changes),
        recoveries=recoveries,
        registry=RegistryRecords(changes, tables.GATEWAY_TABLES["user_record"].select(connection, ""), passwords),
        file_errors=[
            *check_integrity(connection),
            *check_schema(connection, "gateway"),
            *check_derived_tables(connection),
            *window_errors,
            *change_errors,
        ],
        windows=windows,
        files=tables.REGISTERED_FILE.select(connection, ""),
        position=position_from_row(connection.execute(READ_POSITION).get),
    )


def bank_records(connection: apsw.Connection, path: Path, bank: str) -> BankRecords:
    """Return the records of the ledger of ``bank``, after checking the whole file."""
    owners = connection.execute("SELECT name FROM bank WHERE name <> ?", (bank,)).fetchall()
    holds, hold_errors = read_holds(connection)
    return BankRecords(
        name=bank,
        accounts=tables.ACCOUNT.select(connection, ""),
        holds=holds,
        entries=lambda: _pages(connection, path, tables.JOURNAL, "sequence"),
        chain=_chain(connection, path),
        file_errors=[
            *check_integrity(connection),
            *check_schema(connection, "bank"),
            *hold_errors,
            *(f"it belongs to {owner!s}" for (owner,) in owners),
        ],
        has_outbox=bool(connection.execute("SELECT EXISTS (SELECT 1 FROM outbox)").get),
    )


def _chain(connection: apsw.Connection, path: Path) -> Chain:
    return Chain(
        entries=lambda: (each for page in _pages(connection, path, tables.CHAIN_ENTRY, "number") for each in page),
        checkpoints=lambda: (
            (row.entry, row.checkpoint)
            for page in _pages(connection, path, tables.PEER_CHECKPOINT, "entry, node")
            for row in page
        ),
    )


def _pages(connection: apsw.Connection, path: Path, table: Table[Stored], order: str) -> Iterator[list[Stored]]:
    with _explain_errors(path):
        yield from table.pages(connection, order, RECORDS_PAGE)


def _connect(stack: ExitStack, path: Path, schema: Schema | None, *, busy_ms: int = 0) -> apsw.Connection:
    """Return a connection that cannot write, and that is open until ``stack`` closes."""
    if not path.is_file():
        raise DatabaseError(
            f"there is no database {path}: if it was lost, put it back, or let `cluster recover` rebuild it"
        )
    if os.access(path, os.R_OK) and not os.access(path.parent, os.W_OK):
        # SQLite reads a WAL only where it can write.
        folder = _temporary_folder(stack)
        with path.open("rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # conflicts with SQLite's own lock
            for each in filter(Path.exists, (path, wal_path(path))):
                shutil.copyfile(each, folder / each.name)
        path = folder / path.name
    connection = stack.enter_context(closing(connect_unmodified(path, schema, busy_ms=busy_ms)))
    connection.pragma("query_only", True)
    return connection


def _temporary_folder(stack: ExitStack) -> Path:
    return Path(stack.enter_context(TemporaryDirectory(prefix="cluster-")))


@contextmanager
def _explain_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except (apsw.BusyError, BlockingIOError) as error:
        raise DatabaseInUse(
            f"{path} is in use by its running node: audit the running cluster, or stop it"
        ) from error
    except (apsw.CantOpenError, apsw.IOError) as error:
        raise DatabaseError(
            f"cannot open {path} ({error}): SQLite must be able to read it and to write next to it; copy it into a"
            " folder of your own"
        ) from error
    except (apsw.CorruptError, apsw.NotADBError, apsw.SQLError, UnicodeDecodeError) as error:
        raise DatabaseError(f"{path} cannot be read as a node's database: {error}") from error
