"""Reads the databases of stopped nodes without modifying them, for audit, backup and recovery.

Unlike the stores, it accepts a database that was tampered with, and reports the damage with the records. Every
function raises `DatabaseError` for a file that is missing, in use, unreadable, or of another schema version.
"""

import fcntl
import os
import shutil
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import apsw

from nodes.core.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account, Hold
from nodes.core.models import Contradiction
from nodes.core.records import GATEWAY, RECORDS_PAGE, BankRecords, Chain, GatewayRecords, Page, Recovery
from nodes.storage.sqlite import bank as bank_store
from nodes.storage.sqlite import gateway as gateway_store
from nodes.storage.sqlite.database import DatabaseError, connect_unmodified, copy_database, wal_path
from nodes.storage.sqlite.integrity import check_derived_tables, check_integrity, check_schema
from nodes.storage.sqlite.sessions import PasswordOverride, SessionStore

_HOLDS = "SELECT payment_id, payer, epoch, debit_account, credit_account, amount_minor, currency, at_us FROM hold"
_CHECKPOINTS = "SELECT entry, node, number, hash FROM peer_checkpoint ORDER BY entry, node"
_ORPHAN_EXIT_MS = 1500
"""The nodes of a killed supervisor exit, and release their locks, within this time."""


@contextmanager
def open_databases(gateway: Path, banks: Mapping[str, Path]) -> Iterator[tuple[GatewayRecords, list[BankRecords]]]:
    """Yield the records of the gateway and of each bank. They are readable until the block ends."""
    with _open(gateway, gateway_store.SCHEMA_VERSION) as connection:
        records = _gateway_records(connection)
        with open_bank_databases(banks) as ledgers, _attribute_errors({gateway: records}):
            yield records, ledgers


@contextmanager
def open_bank_databases(banks: Mapping[str, Path]) -> Iterator[list[BankRecords]]:
    """Yield the records of each bank, ordered by name. They are readable until the block ends."""
    with ExitStack() as connections:
        ledgers = [
            _bank_records(name, connections.enter_context(_open(path, bank_store.SCHEMA_VERSION)))
            for name, path in sorted(banks.items())
        ]
        with _attribute_errors({banks[ledger.name]: ledger for ledger in ledgers}):
            yield ledgers


def check_databases(gateway: Path, banks: Iterable[Path]) -> Iterator[DatabaseError]:
    """Yield an error for each existing database that cannot be opened, such as one of another schema version."""
    versions = {gateway: gateway_store.SCHEMA_VERSION} | dict.fromkeys(banks, bank_store.SCHEMA_VERSION)
    for path, version in versions.items():
        try:
            if path.exists():
                with _open(path, version, busy_ms=_ORPHAN_EXIT_MS):
                    pass
        except DatabaseError as error:
            yield error


def unknown_banks_with_payments(gateway: Path, known: Collection[str]) -> list[str]:
    """Return the banks outside ``known`` that have a committed payment in the gateway's database."""
    query = "SELECT 1 FROM decision WHERE ? IN (payer_bank, payee_bank) AND outcome = 2 LIMIT 1"
    with _open(gateway, gateway_store.SCHEMA_VERSION, busy_ms=_ORPHAN_EXIT_MS) as connection:
        unknown = [name for (name,) in _rows(connection, "SELECT name FROM bank") if name not in known]
        return [name for name in unknown if connection.execute(query, (name,)).get]


def has_payments(bank: Path) -> bool:
    """Return whether a bank's ledger has a committed payment, beyond its opening balances."""
    query = "SELECT 1 FROM journal WHERE payment_id IS NOT NULL AND outcome = 2 LIMIT 1"
    with _open(bank, bank_store.SCHEMA_VERSION, busy_ms=_ORPHAN_EXIT_MS) as connection:
        return bool(connection.execute(query).get)


def read_password_overrides(gateway: Path) -> dict[str, PasswordOverride]:
    """Return the passwords that users have changed, by user."""
    with _open(gateway, gateway_store.SCHEMA_VERSION) as connection:
        return SessionStore(connection).load_overrides()


def copy_stopped_database(node: str, path: Path, target: Path) -> None:
    """Copy the database of ``node``, including the commits in its WAL, to ``target``, which must not exist."""
    with _open(path, gateway_store.SCHEMA_VERSION if node == GATEWAY else bank_store.SCHEMA_VERSION) as connection:
        copy_database(connection, target)


@contextmanager
def writable_copy(path: Path) -> Iterator[Path]:
    """Yield ``path`` or, if its folder is read-only, a temporary copy: SQLite reads a WAL only where it can write.

    Raises BlockingIOError if a copy is needed and a process has the database open.
    """
    if os.access(path.parent, os.W_OK) or not os.access(path, os.R_OK):
        yield path
        return
    with TemporaryDirectory(prefix="cluster-") as folder:
        with path.open("rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # conflicts with SQLite's own lock
            for each in (path, wal_path(path)):
                if each.exists():
                    shutil.copyfile(each, Path(folder, each.name))
        yield Path(folder, path.name)


@contextmanager
def _open(path: Path, version: int, *, busy_ms: int = 0) -> Iterator[apsw.Connection]:
    if not path.is_file():
        raise DatabaseError(
            f"there is no database {path}: if it was lost, put it back, or let `cluster recover` rebuild it"
        )
    try:
        with (
            writable_copy(path) as file,
            closing(connect_unmodified(file, version, busy_ms=busy_ms)) as connection,
        ):
            connection.pragma("query_only", True)
            yield connection
    except (apsw.BusyError, BlockingIOError) as error:
        raise DatabaseError(
            f"{path} is in use by its running node: audit the running cluster, or stop it"
        ) from error
    except (apsw.CantOpenError, apsw.IOError) as error:
        raise DatabaseError(
            f"cannot open {path} ({error}): SQLite must be able to read it and to write next to it; copy it into a"
            " folder of your own"
        ) from error
    except (apsw.CorruptError, apsw.NotADBError, apsw.SQLError) as error:
        raise DatabaseError(f"{path} cannot be read as a node's database: {error}") from error


@contextmanager
def _attribute_errors(databases: Mapping[Path, GatewayRecords | BankRecords]) -> Iterator[None]:
    """If reading records fails within the block, name the damaged database; `_open` would name the last one."""
    try:
        yield
    except (apsw.Error, AttributeError, TypeError, ValueError) as error:
        for path, records in databases.items():
            if records.file_errors:
                message = f"{path} cannot be read as a node's database: {error}; {records.file_errors[0]}"
                raise DatabaseError(message) from error
        raise


def _gateway_records(connection: apsw.Connection) -> GatewayRecords:
    resolutions = [
        (entry, Resolution(*row)) for entry, *row in _rows(connection, "SELECT * FROM resolution ORDER BY entry")
    ]
    recoveries = [Recovery(*row) for row in _rows(connection, "SELECT * FROM recovery ORDER BY entry")]
    contradictions = _rows(connection, "SELECT payment_id, payer, epoch, received, recorded FROM contradiction")
    return GatewayRecords(
        epoch=connection.execute("SELECT coalesce(max(number), 0) FROM epoch").get,
        decisions=lambda: _pages(connection, "SELECT * FROM decision ORDER BY sequence"),
        contradictions=[Contradiction(*row) for row in contradictions],
        resolutions=[resolution for _, resolution in resolutions],
        chain=_chain(connection).with_actions(resolutions, recoveries),
        recoveries=recoveries,
        file_errors=[
            *check_integrity(connection),
            *check_schema(connection, gateway_store.SCHEMA),
            *check_derived_tables(connection),
        ],
    )


def _bank_records(name: str, connection: apsw.Connection) -> BankRecords:
    return BankRecords(
        name=name,
        accounts=[Account(*row) for row in _rows(connection, "SELECT * FROM account")],
        holds=[Hold(*row) for row in _rows(connection, _HOLDS)],
        entries=lambda: _pages(connection, "SELECT * FROM journal ORDER BY sequence"),
        chain=_chain(connection),
        file_errors=[
            *check_integrity(connection),
            *check_schema(connection, bank_store.SCHEMA),
            *(
                f"it belongs to {owner}"
                for (owner,) in _rows(connection, "SELECT name FROM bank")
                if owner != name
            ),
        ],
    )


def _chain(connection: apsw.Connection) -> Chain:
    return Chain(
        entries=lambda: (
            ChainHead(*row) for row in _rows(connection, "SELECT * FROM chain_entry ORDER BY number")
        ),
        checkpoints=lambda: ((entry, PeerCheckpoint(*row)) for entry, *row in _rows(connection, _CHECKPOINTS)),
    )


def _pages(connection: apsw.Connection, query: str) -> Iterator[Page]:
    rows = _rows(connection, query)
    while page := list(islice(rows, RECORDS_PAGE)):
        yield list(zip(*page, strict=True))


def _rows(connection: apsw.Connection, query: str) -> Iterator[tuple[Any, ...]]:
    return iter(connection.execute(query))
