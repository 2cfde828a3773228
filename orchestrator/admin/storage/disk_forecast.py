"""Estimates when each disk will be full, from the growth of the recent backups.

Everything that grows is counted as a multiple of one backup. The factors come from docs/how-to/sizing.md.
"""

import math
import shutil
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import NamedTuple

from nodes.common.hung_disk import within_timeout
from nodes.core.process_names import GATEWAY
from nodes.recovery.manifest import find_backups
from orchestrator.admin.storage.backup_history import BackupSummary, read_backup_history
from orchestrator.admin.storage.disks import find_backup_directory, find_existing
from orchestrator.admin.storage.recovery_risks import check_copies
from orchestrator.config.field_types import SUPERVISED
from orchestrator.config.paths import BACKUP_NAME_PATTERN
from orchestrator.config.schema import KEEP_DEFAULT, KEEP_WHEN_SHIPPED
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.hmac_keys import read_hmac_key
from orchestrator.supervisor.jobs.shipments import read_shipments

_DAY_US = 86_400_000_000
_SPAN_MIN_US = 20 * 3_600_000_000
"""A shorter span would mistake a busy hour or a quiet night for the whole day."""
_DATABASE_FACTORS = {"": 1.0, SUPERVISED: 2.0}
_LOG_FACTOR = 0.12
_AUDIT_FACTOR = 2
_REHEARSAL_FACTOR = 1.25
"""The databases that a rehearsal recovers also contain the records after the backup."""


class _Use(NamedTuple):
    name: str
    path: Path
    factor: float
    needed_bytes: int = 0


class DiskForecast(NamedTuple):
    """The outlook for the disk that contains ``path``."""

    path: Path
    uses: list[str]
    spare_bytes: int
    """The free space, less the room for the copies that do not exist yet. It can be negative."""
    days_left: float | None
    """None if the growth is unknown, and infinite if there is none."""


def estimate_rehearsal_factor(config: ClusterConfig) -> float:
    """Return the room that a rehearsal needs, as a multiple of one backup, including what it downloads."""
    return _REHEARSAL_FACTOR + (1 + _LOG_FACTOR if config.offsite else 0)


def measure_daily_growth(newest: BackupSummary, others: Sequence[BackupSummary]) -> float | None:
    """Return by how many bytes a backup grows in a day, or None if these backups do not show that."""
    oldest = min((other for other in others if other.timeline == newest.timeline), default=newest)
    span_us, growth_bytes = newest.created_at_us - oldest.created_at_us, newest.size_bytes - oldest.size_bytes
    return growth_bytes * _DAY_US / span_us if span_us >= _SPAN_MIN_US and growth_bytes >= 0 else None


def forecast_disks(config: ClusterConfig) -> Iterator[DiskForecast]:
    """Yield the outlook for each local disk, or nothing if there is no backup. Raises OSError."""
    directory = find_backup_directory(config)
    if not (backups := within_timeout(directory, partial(_measure_backups, config, directory))):
        return
    newest = next(iter(backups.values()))
    growth = measure_daily_growth(newest, [*backups.values(), *read_backup_history(config.folder)])
    disks: dict[int, tuple[int, list[_Use]]] = {}
    for use in _list_uses(config, directory, backups, newest.size_bytes):
        device, free_bytes = within_timeout(use.path, partial(_measure_disk, use.path))
        disks.setdefault(device, (free_bytes, []))[1].append(use)
    for free_bytes, uses in disks.values():
        spare_bytes, days_left = free_bytes - sum(use.needed_bytes for use in uses), None
        if growth is not None:
            days_left = spare_bytes / (growth * sum(use.factor for use in uses)) if growth else math.inf
        yield DiskForecast(uses[0].path, [*dict.fromkeys(use.name for use in uses)], spare_bytes, days_left)


def _list_uses(
    config: ClusterConfig, directory: Path, backups: dict[Path, BackupSummary], size_bytes: int
) -> Iterator[_Use]:
    if factor := max(_DATABASE_FACTORS.get(node.database, 0) for node in config.nodes.values()):
        yield _Use("databases", config.folder.state, factor)
    yield _Use("logs", config.folder.logs, _LOG_FACTOR)
    for member in config.members_of(GATEWAY):
        if member.is_local:  # One preserved backup is enough to keep this log growing.
            yield _Use("commit log", config.commit_log(member.name), _LOG_FACTOR)
    rotated = [path for path in backups if path.match(BACKUP_NAME_PATTERN)]
    copies = _count_kept(config, rotated) + 1  # The next backup is written before the oldest is deleted.
    missing_bytes = copies * size_bytes - sum(backups[path].size_bytes for path in rotated)
    yield _Use("backups", directory, copies, max(size_bytes, missing_bytes))
    rehearsal = estimate_rehearsal_factor(config)
    yield _Use("rehearsals", config.folder.rehearsal, rehearsal, int(rehearsal * size_bytes))
    yield _Use("audits", Path(gettempdir()), _AUDIT_FACTOR, _AUDIT_FACTOR * size_bytes)


def _count_kept(config: ClusterConfig, rotated: list[Path]) -> int:
    if not config.backups:
        return len(rotated)
    shipped = read_shipments(config.folder).list_safe_backups(config.offsite)
    is_shipping = any(path.name in shipped for path in rotated[:KEEP_WHEN_SHIPPED])
    is_off_site = is_shipping and not any(check_copies(config, is_real=False))
    return config.backups.keep or (KEEP_WHEN_SHIPPED if is_off_site else KEEP_DEFAULT)


def _measure_backups(config: ClusterConfig, directory: Path) -> dict[Path, BackupSummary]:
    folder = config.folder
    backups, _ = find_backups(directory, read_hmac_key(folder, folder.backup_key), folder.read_cluster_id())
    return {backup.path: BackupSummary.of(backup) for backup in backups if not backup.keep_marker.exists()}


def _measure_disk(path: Path) -> tuple[int, int]:
    """Return the device number and the free bytes."""
    path = find_existing(path)
    return path.stat().st_dev, shutil.disk_usage(path).free
