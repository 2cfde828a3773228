"""Implements `cluster backup --keep`, which deletes old backups and the part of the commit log that they needed.

Every backup that stays beside the new one, in ``backups.directory`` or in the cluster's own backups/ can still be
rolled forward. Backups in other directories are unknown here. They still stand alone, but the log may no longer
reach back to them.

The scheduled backups also displace those in backups/, such as a recovery's downloads, which would otherwise keep
the commit log from ever being pruned.

Unless the operator has chosen a number, a backup goes early once the off-site repository has it. The log is small,
so it then stays for all recent backups, which can therefore be downloaded and rolled forward.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import dropwhile
from pathlib import Path

from msgspec import Struct

from nodes.common.errors import CommandError
from nodes.common.hung_disk import within_timeout
from nodes.core.history.records import LogPosition
from nodes.core.process_names import GATEWAY
from nodes.recovery.manifest import Backup, Problem, find_backups, open_backup
from nodes.storage.commit_log import list_timelines
from nodes.storage.commit_log_files import LogFiles
from nodes.storage.commit_log_process import ProcessCaller
from nodes.storage.log_retention import Horizon
from orchestrator.admin.registry.users import is_running
from orchestrator.admin.storage.backup_history import BackupSummary, read_backup_history, remember_backup
from orchestrator.admin.storage.disks import find_missing_mount
from orchestrator.backup.destination import discard
from orchestrator.backup.ship import list_shipped_backups
from orchestrator.config.paths import BACKUP_NAME_PATTERN, ClusterFolder
from orchestrator.config.schema import KEEP_DEFAULT, KEEP_WHEN_SHIPPED
from orchestrator.config.topology import ClusterConfig
from orchestrator.output.formats import format_size, pluralize
from orchestrator.pki.hmac_keys import read_hmac_key, require_backup_key
from orchestrator.supervisor.lifecycle.preflight import own_commit_logs

_POSSIBLY_NEEDED = Problem.DAMAGED, Problem.WRONG_KEY, Problem.NEWER_RELEASE
_Logs = Mapping[Path, tuple[ProcessCaller, LogPosition]]
"""The process that accesses each log, and the log's end, by directory."""


class Pruned(Struct):
    """What was deleted on this host. ``problems`` says why something else was not."""

    backups: list[Path] = []
    segments: int = 0
    segment_bytes: int = 0
    horizon: Horizon | None = None
    oldest: Path | None = None
    """The backup that determines ``horizon``, if it still exists."""
    problems: list[str] = []

    def describe(self) -> list[str]:
        """Return the lines of the command's output, without the problems."""
        lines = [f"Deleted the backup {path}." for path in self.backups]
        if self.segments:
            size = format_size(self.segment_bytes)
            lines.append(f"Deleted {pluralize(self.segments, 'segment')} of the commit log ({size}).")
        if self.oldest:
            lines.append(f"The commit log is kept from the backup {self.oldest} on.")
        return lines


def prune(config: ClusterConfig, new: Path, keep: int | None) -> Pruned:
    """Run `delete_old_backups`, and then delete the segments on this host that the other backups do not need.

    Raises `CommandError` if a backup cannot be deleted. A log that fails or hangs is only listed as a problem.
    """
    if not new.exists():  # A concurrent command has taken a later backup, and does the rest.
        return Pruned()
    try:
        return asyncio.run(_prune(config, new, keep))
    except OSError as error:
        raise CommandError(
            f"the backup {new} is complete, but the old backups cannot be deleted ({error}): check that directory"
        ) from error


def delete_old_backups(
    folder: ClusterFolder, new: Path, keep: int, shipped: Collection[str] = (), also: Collection[Path] = ()
) -> list[Path]:
    """Keep the backup ``new`` and the ``keep - 1`` backups before it, and delete and return the earlier ones.

    Only authenticated backups of this cluster that have their default name, and are in the same directory or in
    one of the directories ``also``, are counted or deleted, except for those with a `Backup.keep_marker`. A backup
    that is later in the history than ``new`` always stays, so two concurrent commands cannot delete each other's
    backups. After a recovery that has begun a timeline, nothing is deleted until that timeline has ``keep``
    backups. The backups whose names are in ``shipped`` stay only while they are among the newest
    `KEEP_WHEN_SHIPPED`. Raises OSError.
    """
    new = new.resolve()
    directories = {new.parent, *map(Path.resolve, also)}
    backups, _ = find_backups(sorted(directories), require_backup_key(folder), folder.read_cluster_id())
    paths = [backup.path for backup in backups if not backup.keep_marker.exists()]
    own = [path for path in paths if path.parent in directories and path.match(BACKUP_NAME_PATTERN)]
    candidates = list(dropwhile(lambda path: path != new, own))
    timelines = {backup.manifest.timeline for backup in backups if backup.path in candidates[:keep]} - {0}
    early = [path for path in candidates[KEEP_WHEN_SHIPPED:keep] if path.name in shipped]
    # The last backups of an earlier timeline may be of a discarded history, and must not displace older ones.
    expired = [*early, *candidates[keep:]] if len(timelines) <= 1 else []
    for path in expired:
        with suppress(FileNotFoundError):  # A concurrent command has deleted it.
            discard(path)
    return expired


async def _prune(config: ClusterConfig, new: Path, keep: int | None) -> Pruned:
    folder, pruned = config.folder, Pruned()
    backup = open_backup(new, require_backup_key(folder))
    remember_backup(folder, backup)
    timeline, uses_repository = backup.manifest.timeline, config.offsite and not keep
    shipped = list_shipped_backups(config) if uses_repository else ()
    with ExitStack() as stack:
        logs = {} if config.deployment else await _open_logs(config, stack, pruned)
        logged = max((end.timeline for _, end in logs.values()), default=0)
        # A running gateway has begun its timeline, even if its log cannot be read from here.
        if timeline > logged and (logged or not is_running(config)):
            pruned.problems.append(
                "nothing was deleted, because this backup's timeline was not found in the commit log, so"
                " `cluster recover` may still need the older backups: take a backup while the cluster is up"
            )
            return pruned
        is_scheduled = config.backup_directory and config.backup_directory.resolve() == new.parent.resolve()
        also = [folder.backups] if is_scheduled else []
        pruned.backups = delete_old_backups(folder, new, keep or KEEP_DEFAULT, shipped, also)
        _find_horizon(config, new.parent, timeline, read_backup_history(folder) if uses_repository else (), pruned)
        for path in logs.keys() & own_commit_logs(config) if logs else ():
            files, end = logs[path]
            try:
                while (
                    pruned.horizon and (size := await files.call(LogFiles.prune, pruned.horizon, end)) is not None
                ):
                    pruned.segments += 1
                    pruned.segment_bytes += size
            except OSError as error:
                pruned.problems.append(_explain(path, error))
    return pruned


async def _open_logs(config: ClusterConfig, stack: ExitStack, pruned: Pruned) -> _Logs:
    """Start a child process for each log, because this process could not exit if it wrote to a hung disk."""
    logs, key = {}, read_hmac_key(config.folder, config.folder.commit_log_key)
    for location in config.commit_logs():
        try:
            if key and within_timeout(location.folder, partial(list_timelines, location.folder)):
                files = stack.enter_context(closing(ProcessCaller(location, key, is_silent=True)))
                logs[location.folder] = files, await files.call(LogFiles.find_end)
        except OSError as error:
            pruned.problems.append(_explain(location.folder, error))
    return logs


def _find_horizon(
    config: ClusterConfig, parent: Path, timeline: int, recent: Sequence[BackupSummary], pruned: Pruned
) -> None:
    """Set the horizon of ``pruned``, unless a backup may exist whose position is unknown."""
    folder, kept, doubts = config.folder, list[Backup](), []
    scheduled = config.backup_directory or parent
    for directory in {parent.resolve(), scheduled.resolve(), folder.backups.resolve()}:
        backups, errors = find_backups(directory, require_backup_key(folder), folder.read_cluster_id())
        kept += reversed(backups)
        doubts += [f"{each.cause}: move that backup away" for each in errors if each.problem in _POSSIBLY_NEEDED]
    if mount_point := find_missing_mount(folder, parent) or find_missing_mount(folder, scheduled):
        doubts.append(f"the earlier backups are on the disk at {mount_point}: mount that disk")
    if doubts:
        pruned.problems.append(f"no segment of the commit log was deleted, because {doubts[0]}")
    elif kept and timeline:
        oldest = min(kept, key=lambda backup: backup.manifest.heads[GATEWAY].number)
        needed = [*map(BackupSummary.of, kept), *recent]
        entry = min(backup.entry for backup in needed)
        pruned.horizon = Horizon(timeline, entry, min(backup.timeline for backup in needed))
        pruned.oldest = oldest.path if oldest.manifest.heads[GATEWAY].number == entry else None


def _explain(log: Path, error: OSError) -> str:
    return f"the old segments in {log} cannot be deleted ({error.strerror or error}): check that disk"
