"""The copies from which a database can be rolled forward: a backup's, the node's own, or an empty database.

Only an authenticated backup is known to have passed an audit. Any other copy may have been altered, so it is
copied record by record, which rebuilds its indexes and drops its sessions, and the result needs a full audit.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import tzinfo
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from nodes.audit.checkpoint import AuditCheckpoint
from nodes.bank.recover import copy_current_ledger
from nodes.common.platform import fsync_directory
from nodes.core.history.hash_chain import genesis_head
from nodes.core.history.replay import RecoveryError
from nodes.core.process_names import GATEWAY
from nodes.recovery.manifest import Backup
from nodes.storage import SqliteDatabase
from nodes.storage.copy import copy_node, read_node
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import RECENT_COMMIT, UNCHAINED
from nodes.storage.interface import Database

Copy = Backup | Database | None
"""A backup, the node's own database, or None for an empty database."""

OWN, EMPTY = "own", "empty"


class UnusableBackup(RecoveryError):
    """A backup is not part of the history that is being recovered, but an older backup may be."""


class AlteredDatabase(RecoveryError):
    """The database of ``node`` has passed the quick checks of the survey, but has failed a thorough check."""

    def __init__(self, node: str, message: str) -> None:
        super().__init__(message)
        self.node = node


def name_copy(copy: Copy) -> str:
    """Return a backup's directory, `OWN` or `EMPTY`."""
    return str(copy.path) if isinstance(copy, Backup) else OWN if copy else EMPTY


async def stage_copy(copy: Copy, node: str, staged: Database, time_zone: tzinfo) -> None:
    """Fill the empty database ``staged``. Raises `AlteredDatabase`, `UnusableBackup` and `BackupError`."""
    if not isinstance(copy, Backup):
        if copy and (error := await _copy_records(copy, node, staged, time_zone)):
            raise AlteredDatabase(node, error)
    elif copy.is_authenticated and isinstance(staged, SqliteDatabase):
        copy.copy_database(node, staged.path)
    else:
        with extracted(copy, node) as source:
            if error := await _copy_records(source, node, staged, time_zone):
                raise UnusableBackup(f"the database of {node} in {copy.path} is damaged: {error}")


async def stage_move(source: Database, node: str, staged: Database, time_zone: tzinfo) -> None:
    """Copy a current database together with what other copies omit, such as sessions and a bank's outbox."""
    if node != GATEWAY:
        await copy_current_ledger(source, staged, node)
        return
    await stage_copy(source, node, staged, time_zone)
    async with await source.open_gateway() as old, await staged.open_gateway() as new:
        async for change in old.tables.snapshot([*UNCHAINED, RECENT_COMMIT]):
            await new.commit(GatewayChanges(rows=[change]))
        for bank, address in (await old.banks()).items():
            await new.save_bank(bank, address)


@contextmanager
def extracted(backup: Backup, node: str) -> Iterator[SqliteDatabase]:
    """Yield a verified, temporary copy of one of a backup's databases. Raises `BackupError`."""
    with TemporaryDirectory(prefix="cluster-") as scratch:
        backup.copy_database(node, path := Path(scratch, f"{node}.db"))
        yield SqliteDatabase(path)


async def _copy_records(source: Database, node: str, staged: Database, time_zone: tzinfo) -> str:
    with read_node(source, node) as records:
        if records.file_errors:
            return records.file_errors[0]
        await copy_node(records, staged, time_zone)
    return ""


def read_checkpoint(backup: Backup | None, banks: Iterable[str]) -> AuditCheckpoint | None:
    """Return the checkpoint of an authenticated backup for exactly these banks, some of which may be newer."""
    if not (checkpoint := backup.read_checkpoint() if backup else None):
        return None
    heads = {node: checkpoint.heads.get(node) or genesis_head(node) for node in (GATEWAY, *banks)}
    return replace(checkpoint, heads=heads)


def set_aside(file: Path) -> Path:
    """Rename a SQLite file and its companions as a replaced database, and return the file's new path."""
    kept = file.with_name(f"{file.name}.before-recovery-{time.time_ns()}")
    for suffix in ("", "-wal", "-shm", ".damaged"):
        if (part := Path(f"{file}{suffix}")).exists():
            part.rename(f"{kept}{suffix}")
    fsync_directory(file.parent)
    return kept
