"""Verifies whole database files, and adds page checksums to the files of release 1.2."""

import os
import shutil
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

import apsw

from nodes.common.platform import fsync, fsync_directory
from nodes.common.progress import Progress
from nodes.core.hash_chain import EntryContent, check_entry, genesis_head
from nodes.core.ledger import check_accounts
from nodes.core.records import GATEWAY, BankRecords, GatewayRecords
from nodes.storage.errors import DamagedPage, DatabaseUnavailable
from nodes.storage.sqlite import reader, tables
from nodes.storage.sqlite.bank import read_journal_sums
from nodes.storage.sqlite.checksums import CHECKSUM_BYTES, has_checksums, write_checksums
from nodes.storage.sqlite.database import create_private
from nodes.storage.sqlite.integrity import check_integrity, showing_progress, verify_file
from nodes.storage.sqlite.schema import read_schema, write_application_id
from nodes.storage.sqlite.swap import staging_path

_GROWTH_MAX = 1.05


def check_file(connection: apsw.Connection, path: Path) -> None:
    """Verify every page. In a file without checksums, verify everything that can show damage instead."""
    if has_checksums(connection):
        verify_file(connection)
        return
    try:
        errors = list(islice(_find_damage(connection, path), 1))
    except (AttributeError, TypeError, ValueError) as error:  # A damaged row can hold values of any type.
        errors = [str(error)]
    if errors:
        raise DamagedPage(path, errors[0])


def _rewrite(connection: apsw.Connection, path: Path, target: Path) -> None:
    """Verify the database at ``path``, and write a durable copy that has checksums and needs no WAL."""
    check_file(connection, path)
    try:
        create_private(target)
        connection.pragma("query_only", False)
        connection.reserve_bytes(reserve=CHECKSUM_BYTES)
        with showing_progress(connection, f"adding page checksums to {path.name}"):
            connection.execute("VACUUM INTO ?", (str(target.absolute()),))
        write_checksums(target, connection.pragma("page_size"))
        with closing(apsw.Connection(str(target))) as copy:
            copy.pragma("locking_mode", "EXCLUSIVE")
            if schema := read_schema(copy):
                write_application_id(copy, schema)
            copy.pragma("journal_mode", "WAL")
            copy.wal_checkpoint()
            verify_file(copy)  # The copy is about to replace the only original.
        with target.open("rb") as file:
            fsync(file.fileno())
    except (OSError, apsw.FullError, apsw.IOError) as error:
        raise DatabaseUnavailable(
            f"cannot copy {path} to {target} ({error}): check that disk and its free space, and try again"
        ) from error


def add_checksums(connection: apsw.Connection, path: Path) -> None:
    """Atomically replace a file that has no checksums with a verified copy. Close ``connection`` afterwards."""
    if has_checksums(connection) or not read_schema(connection):
        return
    path = Path(os.path.realpath(path))
    with staging_path(path) as staging:
        needed = connection.pragma("page_count") * connection.pragma("page_size") * _GROWTH_MAX
        if shutil.disk_usage(path.parent).free < needed:
            raise DatabaseUnavailable(
                f"{path} must be rewritten once to add page checksums, which needs {needed / 1e6:,.1f} MB of free"
                " space on its disk: free that space, and start again. The file was left unchanged"
            )
        _rewrite(connection, path, staging)
        # This merges and deletes the old WAL, which SQLite would otherwise apply to the new file.
        connection.pragma("journal_mode", "MEMORY")
        fsync_directory(path.parent)
        staging.replace(path)
        fsync_directory(path.parent)


def _find_damage(connection: apsw.Connection, path: Path) -> Iterator[str]:
    schema = read_schema(connection)
    if schema == "gateway":
        yield from _check_records(connection, GATEWAY, reader.gateway_records(connection, path))
    elif schema == "bank":
        ledger = reader.bank_records(connection, path, connection.execute("SELECT min(name) FROM bank").get or "")
        yield from _check_records(connection, ledger.name, ledger)
        yield from check_accounts(ledger.accounts, ledger.holds, read_journal_sums(connection))
    else:
        yield from check_integrity(connection)


def _check_records(connection: apsw.Connection, node: str, records: GatewayRecords | BankRecords) -> Iterator[str]:
    yield from records.file_errors
    table: tables.Table[Any] = tables.DECISION if node == GATEWAY else tables.JOURNAL
    previous, actions = genesis_head(node), defaultdict[int, list[str]](list)
    for number, action in sorted(records.chain.actions):
        actions[number].append(action)
    with Progress(f"verifying the hash chain of {node}", records.count) as progress:
        for entry in records.chain.entries():
            bounds = previous.last_sequence, entry.last_sequence
            covered = table.select(connection, "WHERE sequence > ? AND sequence <= ? ORDER BY sequence", *bounds)
            rows = tables.PEER_CHECKPOINT.select(connection, "WHERE entry = ? ORDER BY node", entry.number)
            checkpoints, jump = [row.checkpoint for row in rows], records.chain.jumps.get(entry.number)
            content = EntryContent(covered, checkpoints, actions.get(entry.number, ()), jump)
            if error := check_entry(previous, entry, content):
                yield error
            previous = entry
            progress.advance(len(covered))
