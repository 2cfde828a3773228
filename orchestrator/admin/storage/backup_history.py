"""Remembers the position and size of recent backups, which the local disk may no longer contain."""

from contextlib import suppress
from typing import NamedTuple

from msgspec import DecodeError, json

from nodes.common.files import atomic_write
from nodes.core.process_names import GATEWAY
from nodes.recovery.manifest import Backup
from orchestrator.config.paths import ClusterFolder

_REMEMBERED = 14


class BackupSummary(NamedTuple):
    """What is remembered of a backup. ``entry`` is the number of the gateway's last chain entry."""

    created_at_us: int
    timeline: int
    entry: int
    size_bytes: int

    @classmethod
    def of(cls, backup: Backup) -> BackupSummary:
        """Measure a backup. Raises OSError."""
        manifest, size_bytes = backup.manifest, 0
        for name in manifest.files:
            with suppress(FileNotFoundError):  # A concurrent command may be deleting the backup.
                size_bytes += (backup.path / name).stat().st_size
        return cls(manifest.created_at_us, manifest.timeline, manifest.heads[GATEWAY].number, size_bytes)


def read_backup_history(folder: ClusterFolder) -> list[BackupSummary]:
    """Return the recent backups in the order in which they were taken, or nothing if the record is lost."""
    with suppress(OSError, DecodeError):
        return json.decode(folder.backup_history.read_bytes(), type=list[BackupSummary])
    return []


def remember_backup(folder: ClusterFolder, backup: Backup) -> None:
    """Add a new backup to the history, unless the cluster's own disk cannot be written."""
    with suppress(OSError):
        history = [*read_backup_history(folder), BackupSummary.of(backup)]
        atomic_write(folder.backup_history, json.encode(history[-_REMEMBERED:]))
