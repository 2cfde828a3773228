"""Rehearses a recovery from the scheduled backups, and records the result for the status.

Each backup inherits the indexes of the previous one, and only a rehearsal checks them. The supervisor runs this
rehearsal unattended, so it works in state/, where a real recovery needs the same room, and where the next run
finds the files of a killed one. TMPDIR is often in memory, and too small.
"""

import shutil
from contextlib import suppress

from nodes.common.errors import CommandError, ConfigError
from nodes.common.lock import file_lock
from nodes.recovery.manifest import Backup, Problem, find_backups
from nodes.recovery.options import RecoveryOptions
from nodes.recovery.result import RecoveryResult
from orchestrator.admin.disk_forecast import REHEARSAL_FACTOR
from orchestrator.admin.disks import list_backup_directories
from orchestrator.admin.doctor import DISK_FULL
from orchestrator.backup.recover_cluster import rehearse
from orchestrator.backup.take import measure_databases
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.formats import format_size
from orchestrator.pki.hmac_keys import require_backup_key
from orchestrator.supervisor.checks import describe_failed_rehearsal, write_result

_LOCK_TIMEOUT_S = 60.0


def is_scheduled(folder: ClusterFolder, options: RecoveryOptions) -> bool:
    """Return whether the supervisor rehearses this cluster with the same ``options``."""
    if not (options.backup or options.keys or options.is_unauthenticated) and folder.state.is_dir():
        with suppress(ConfigError):
            return load_config(folder.config).backups is not None and not folder.read_deployment()
    return False


def rehearse_and_record(folder: ClusterFolder, options: RecoveryOptions) -> RecoveryResult:
    """Run `rehearse`, and also raise `CommandError` if the recovery had to do without the newest backup."""
    with file_lock(folder.rehearsal / "rehearsal.lock", timeout_s=_LOCK_TIMEOUT_S):
        try:
            before = _find_newest(folder)
            _make_room(folder, before)
            result = rehearse(folder, options, folder.rehearsal)
            if not any(_has_used(result, backup) for backup in (before, _find_newest(folder))):
                raise CommandError(
                    f"a recovery would succeed, but could not use all of the newest backup, {before.path}: check"
                    " its disk, and run `cluster backup --from-scratch`"
                )
        except (CommandError, ConfigError, OSError) as error:
            write_result(folder.rehearsal_result, describe_failed_rehearsal(error))
            raise
        write_result(folder.rehearsal_result, None)
    return result


def _find_newest(folder: ClusterFolder) -> Backup:
    directories = folder.backups, *list_backup_directories(folder)
    backups, errors = find_backups(directories, require_backup_key(folder), folder.read_cluster_id())
    for error in errors:
        if error.problem is Problem.DAMAGED:  # Without its manifest, nothing shows that it is not the newest.
            raise CommandError(f"{error.cause}: move that backup away, and run `cluster backup`")
    if not backups:
        cause = errors[-1].cause if errors else "there is no backup"
        raise CommandError(f"{cause}: mount the backups' disk if necessary, and run `cluster backup`")
    return backups[0]


def _make_room(folder: ClusterFolder, backup: Backup) -> None:
    """Delete the files of a killed rehearsal, and refuse to fill the disk on which the nodes write."""
    for leftover in folder.rehearsal.glob("cluster-*"):
        shutil.rmtree(leftover)
    needed = DISK_FULL + int(REHEARSAL_FACTOR * measure_databases(ClusterFolder(backup.path)))
    if shutil.disk_usage(folder.rehearsal).free < needed:
        raise CommandError(
            f"a rehearsal needs {format_size(needed)} in {folder.rehearsal}: free some space, or mount a larger"
            " disk there"
        )


def _has_used(result: RecoveryResult, backup: Backup) -> bool:
    sources = {step.source for node, step in result.databases.items() if node in backup.nodes}
    return sources - {None} == {str(backup.path)}
