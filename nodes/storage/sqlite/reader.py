"""Reads the records of stopped nodes from their database files, for an audit; changes nothing.

A file that a process still has open is locked, and reported as in use.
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
from nodes.core.records import RECORDS_PAGE, BankRecords, Chain, GatewayRecords, Page, Recovery
from nodes.storage.sqlite import bank as bank_store
from nodes.storage.sqlite import gateway as gateway_store
from nodes.storage.sqlite.database import DatabaseError, SchemaVersionError, copy_database, forbid_views
from nodes.storage.sqlite.integrity import check_counters, check_integrity, check_schema

_GATEWAY_SCHEMAS = {gateway_store.SCHEMA_VERSION: gateway_store.SCHEMA}
_BANK_SCHEMAS = {bank_store.SCHEMA_VERSION: bank_store.SCHEMA}
_COUNTS = """
SELECT coalesce(sum(outcome = 2), 0), coalesce(sum(outcome = 3), 0), coalesce(max(epoch) FILTER (
    WHERE (payment_id, payer, epoch) NOT IN (SELECT payment_id, payer, epoch FROM resolution)
), 0) FROM decision
"""
"""A payment settled by an operator may have an epoch that has not begun."""
_HISTORIES = """
WITH party (user, sequence) AS (
    SELECT payer, sequence FROM decision
    UNION ALL SELECT payee, sequence FROM decision WHERE outcome = 2 AND payee <> payer
)
SELECT
    count(*) FILTER (WHERE user_payment.user IS NULL
        AND party.sequence <= (SELECT max(sequence) FROM user_payment_progress)),
    (SELECT count(*) FROM user_payment) - count(user_payment.user)
FROM party LEFT JOIN user_payment ON user_payment.user = party.user AND user_payment.sequence = party.sequence
"""
"""How many entries the index of histories lacks, and how many it has for a user who is not a party."""
_HOLDS = "SELECT payment_id, payer, epoch, debit_account, credit_account, amount_minor, currency, at_us FROM hold"
_BANK_HAS_PAID = "SELECT 1 FROM decision WHERE ? IN (payer_bank, payee_bank) AND outcome = 2 LIMIT 1"
_HAS_PAID = "SELECT 1 FROM journal WHERE payment_id IS NOT NULL AND outcome = 2 LIMIT 1"
"""Opening balances are entries without a payment."""
_LET_GO_WITHIN_MS = 1500
"""A node left behind by a killed supervisor ends within this time, if at all."""


@contextmanager
def open_databases(gateway: Path, banks: Mapping[str, Path]) -> Iterator[tuple[GatewayRecords, list[BankRecords]]]:
    """Open the files of the gateway and each bank. What is read is valid until the end of the block.

    Raises `nodes.storage.sqlite.database.DatabaseError`.
    """
    with _open(gateway) as file:
        found = _read_gateway(file)  # while no bank is open that an error here would be blamed on
        with open_bank_databases(banks) as opened, _blame_faulty({gateway: found}):
            yield found, opened


@contextmanager
def open_bank_databases(banks: Mapping[str, Path]) -> Iterator[list[BankRecords]]:
    """Do the same for banks only."""
    with ExitStack() as files:
        opened = [_read_bank(name, files.enter_context(_open(path))) for name, path in sorted(banks.items())]
        with _blame_faulty({banks[bank.name]: bank for bank in opened}):
            yield opened


@contextmanager
def _blame_faulty(opened: Mapping[Path, GatewayRecords | BankRecords]) -> Iterator[None]:
    """If records cannot be read within the block, name the file with the fault; `_open` would name the last."""
    try:
        yield
    except (apsw.Error, AttributeError, TypeError, ValueError) as error:
        for path, books in opened.items():
            if books.file_errors:
                said = f"{path} cannot be read as a node's database: {error}; {books.file_errors[0]}"
                raise DatabaseError(said) from error
        raise


def unknown_banks_with_payments(gateway: Path, known: Collection[str]) -> list[str]:
    """Return the banks outside ``known`` that took part in a payment, according to the gateway's file.

    Raises `nodes.storage.sqlite.database.DatabaseError`.
    """
    with _open(gateway, busy_ms=_LET_GO_WITHIN_MS) as file:
        strays = [name for (name,) in _select(file, "SELECT name FROM bank") if name not in known]
        return [name for name in strays if file.execute(_BANK_HAS_PAID, (name,)).get]


def has_payments(bank: Path) -> bool:
    """Return whether a bank's file has a committed payment.

    Raises `nodes.storage.sqlite.database.DatabaseError`.
    """
    with _open(bank, busy_ms=_LET_GO_WITHIN_MS) as file:
        return bool(file.execute(_HAS_PAID).get)


def check_databases(gateway: Path, banks: Iterable[Path]) -> Iterator[DatabaseError]:
    """Yield why nodes would refuse their files: because of the version or damage. Missing files are skipped."""
    for path, schemas in ((gateway, _GATEWAY_SCHEMAS), *((bank, _BANK_SCHEMAS) for bank in banks)):
        if not path.exists():
            continue
        try:
            with _open(path, busy_ms=_LET_GO_WITHIN_MS) as file:
                _require_version(file, schemas)
        except DatabaseError as error:
            yield error


def copy_stopped_database(path: Path, copy: Path) -> None:
    """Copy the file of a stopped node, including its write-ahead log, to ``copy``, which must not exist."""
    with _open(path) as connection:
        copy_database(connection, copy)


def read_own_passwords(gateway: Path) -> list[tuple[Any, ...]]:
    """Return the passwords that users have chosen, as rows of their table.

    Raises `nodes.storage.sqlite.database.DatabaseError`.
    """
    with _open(gateway) as file:
        return list(_select(file, "SELECT * FROM password_override"))


@contextmanager
def make_writable(path: Path) -> Iterator[Path]:
    """Give the path of a database or, if its folder is read-only, of a temporary copy.

    SQLite reads a write-ahead log only where it can write. Raises BlockingIOError if a process has the file open.
    """
    if os.access(path.parent, os.W_OK) or not os.access(path, os.R_OK):
        yield path
        return
    with TemporaryDirectory(prefix="cluster-") as folder:
        with path.open("rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # conflicts with SQLite's own lock
            for each in (path, path.with_name(f"{path.name}-wal")):
                if each.exists():
                    shutil.copyfile(each, Path(folder, each.name))
        yield Path(folder, path.name)


@contextmanager
def _open(path: Path, *, busy_ms: int = 0) -> Iterator[apsw.Connection]:
    if not path.is_file():
        said = "if it was lost, put it back, or let `cluster recover` rebuild it"
        raise DatabaseError(f"there is no database {path}: {said}")
    try:
        with (
            make_writable(path) as file,
            closing(apsw.Connection(str(file), flags=apsw.SQLITE_OPEN_READWRITE)) as connection,
        ):
            # No checkpoint and no shared-memory file: the evidence stays as it was found.
            connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
            forbid_views(connection)
            connection.set_busy_timeout(busy_ms)
            connection.pragma("locking_mode", "EXCLUSIVE")
            connection.pragma("query_only", True)
            yield connection
    except (apsw.BusyError, BlockingIOError) as error:
        raise DatabaseError(
            f"{path} is in use by its running node: audit the running cluster, or stop it"
        ) from error
    except (apsw.CantOpenError, apsw.IOError) as error:
        raise DatabaseError(
            f"cannot open {path} ({error}): SQLite must be able to read it and to write beside it; copy it"
            " into a folder of your own"
        ) from error
    except (apsw.CorruptError, apsw.NotADBError, apsw.SQLError) as error:
        raise DatabaseError(f"{path} cannot be read as a node's database: {error}") from error


def _read_gateway(connection: apsw.Connection) -> GatewayRecords:
    _require_version(connection, _GATEWAY_SCHEMAS)
    resolutions = [
        (link, Resolution(*row)) for link, *row in _select(connection, "SELECT * FROM resolution ORDER BY link")
    ]
    recoveries = [Recovery(*row) for row in _select(connection, "SELECT * FROM recovery ORDER BY link")]
    contradictions = _select(connection, "SELECT payment_id, payer, epoch, received, recorded FROM contradiction")
    return GatewayRecords(
        epoch=connection.execute("SELECT coalesce(max(number), 0) FROM epoch").get,
        decisions=lambda: _select_pages(connection, "SELECT * FROM decision ORDER BY sequence"),
        contradictions=[Contradiction(*row) for row in contradictions],
        resolutions=[resolution for _, resolution in resolutions],
        chain=_read_chain(connection).with_actions(resolutions, recoveries),
        recoveries=recoveries,
        file_errors=[*_find_faults(connection, _GATEWAY_SCHEMAS), *_find_miscounts(connection)],
    )


def _read_bank(name: str, connection: apsw.Connection) -> BankRecords:
    _require_version(connection, _BANK_SCHEMAS)
    others = [other for (other,) in _select(connection, "SELECT name FROM bank") if other != name]
    return BankRecords(
        name=name,
        accounts=[Account(*row) for row in _select(connection, "SELECT * FROM account")],
        holds=[Hold(*row) for row in _select(connection, _HOLDS)],
        entries=lambda: _select_pages(connection, "SELECT * FROM journal ORDER BY sequence"),
        chain=_read_chain(connection),
        file_errors=[*_find_faults(connection, _BANK_SCHEMAS), *(f"it belongs to {other}" for other in others)],
    )


def _require_version(connection: apsw.Connection, schemas: Mapping[int, str]) -> None:
    found = connection.pragma("user_version")
    # A file without a version is new: a process that dies before its first commit leaves it so.
    if found and found not in schemas:
        raise SchemaVersionError(Path(connection.filename), found, max(schemas))


def _find_faults(connection: apsw.Connection, schemas: Mapping[int, str]) -> list[str]:
    faults = check_integrity(connection)
    if check_schema(connection, schemas[max(schemas)]):
        faults.append("its tables, indexes and triggers are not those that this program creates")
    return faults


def _find_miscounts(connection: apsw.Connection) -> Iterator[str]:
    """Compare the gateway's counters and indexes with the decisions that they summarise."""
    yield from check_counters(connection)
    [(*counted, newest_epoch)] = _select(connection, _COUNTS)
    for tally in _select(connection, "SELECT committed, declined FROM counters"):
        if tally != tuple(counted):
            yield f"its table counters says {tally}, the decisions {tuple(counted)}"
    for (epoch,) in _select(connection, "SELECT number FROM epoch"):
        if epoch < newest_epoch:
            yield f"a decision is of epoch {newest_epoch}, but only {epoch} have begun"
    [(lacking, wrong)] = _select(connection, _HISTORIES)
    if lacking or wrong:
        yield f"the index of users' histories lacks {lacking} entries and has {wrong} wrong ones"


def _read_chain(connection: apsw.Connection) -> Chain:
    heard = "SELECT link, node, number, hash FROM peer_checkpoint ORDER BY link, node"
    return Chain(
        links=lambda: (ChainHead(*row) for row in _select(connection, "SELECT * FROM chain_link ORDER BY number")),
        checkpoints=lambda: ((link, PeerCheckpoint(*row)) for link, *row in _select(connection, heard)),
    )


def _select_pages(connection: apsw.Connection, query: str) -> Iterator[Page]:
    rows = _select(connection, query)
    while page := list(islice(rows, RECORDS_PAGE)):
        yield list(zip(*page, strict=True))


def _select(connection: apsw.Connection, query: str) -> Iterator[tuple[Any, ...]]:
    return iter(connection.execute(query))
