"""Rehearses a recovery from the scheduled backups, and records the result for the status.

If the cluster has an off-site repository, the rehearsal downloads the newest backup and the commit log from there,
as a new machine would.

Each backup inherits the indexes of the previous one, and only a rehearsal checks them. The supervisor runs this
rehearsal unattended, so it works in state/, where a real recovery needs the same room, and where the next run
finds the files of a killed one. TMPDIR is often in memory, and too small.
"""

import shutil
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from nodes.common.errors import CommandError, ConfigError
from nodes.common.lock import file_lock
from nodes.recovery.manifest import Backup, Problem, find_backups
from nodes.recovery.options import RecoveryOptions
from nodes.recovery.replay import Heads
from nodes.recovery.result import RecoveryResult
from orchestrator.admin.doctor import DISK_FULL
from orchestrator.admin.storage.disk_forecast import estimate_rehearsal_factor
from orchestrator.admin.storage.disks import list_backup_directories
from orchestrator.backup.download import fetch_newest
from orchestrator.backup.keys import find_keys
from orchestrator.backup.log_gap import explain_gap, locate_logs
from orchestrator.backup.recover_cluster import rehearse
from orchestrator.backup.restic import TRANSFER_TIMEOUT_S, Restic
from orchestrator.backup.salvage import Salvage
from orchestrator.backup.take import measure_databases
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import COMMIT_LOG, ClusterFolder
from orchestrator.output.formats import format_size
from orchestrator.pki.hmac_keys import require_backup_key
from orchestrator.supervisor.jobs.checks import describe_failed_rehearsal, write_result
from orchestrator.supervisor.jobs.shipments import read_shipments

_LOCK_TIMEOUT_S = 60.0


def is_scheduled(folder: ClusterFolder, options: RecoveryOptions) -> bool:
    """Return whether the supervisor rehearses this cluster with the same ``options``."""
    if not (options.backup or options.keys or options.is_unauthenticated) and folder.state.is_dir():
        with suppress(ConfigError):
            return load_config(folder.config).backups is not None and not folder.read_deployment()
    return False


def rehearse_and_record(folder: ClusterFolder, options: RecoveryOptions) -> RecoveryResult:
    """Run `rehearse`, and also raise `CommandError` if the recovery had to do without the newest backup."""
    with file_lock(folder.rehearsal_lock, timeout_s=_LOCK_TIMEOUT_S):
        try:
            config, before = load_config(folder.config), _find_newest(folder)
            _make_room(folder, before, estimate_rehearsal_factor(config))
            if config.offsite:
                result = _rehearse_shipped(folder, options)
            else:
                result = _rehearse_local(folder, options, before)
        except (CommandError, ConfigError, OSError) as error:
            write_result(folder.rehearsal_result, describe_failed_rehearsal(error))
            raise
        write_result(folder.rehearsal_result, None)
    return result


def _rehearse_local(folder: ClusterFolder, options: RecoveryOptions, before: Backup) -> RecoveryResult:
    result = rehearse(folder, options, folder.rehearsal)
    if not any(_has_used(result, backup) for backup in (before, _find_newest(folder))):
        raise _describe_unused(before.path)
    return result


def _rehearse_shipped(folder: ClusterFolder, options: RecoveryOptions) -> RecoveryResult:
    keys = find_keys(folder, None)
    with TemporaryDirectory(prefix="cluster-", dir=folder.rehearsal) as root:
        site = ClusterFolder(Path(root).resolve(), folder.config_name)
        # The backups and the log match between two shipments. Later ones see the rehearsal, and do not prune.
        with file_lock(folder.shipment_lock, timeout_s=TRANSFER_TIMEOUT_S):
            if not (names := read_shipments(folder).backup_names):
                raise CommandError("no backup has been shipped yet: run `cluster ship`")
            salvage = Salvage(Restic(folder.offsite_keys, site.shipment_cache), keys, options)
        backup = fetch_newest(salvage, keys, options, site, only=names[0])
        logs = locate_logs((site.root / COMMIT_LOG).iterdir())
        # A log that was shipped during payments has a head file that is slightly ahead, which counts as a loss.
        result = rehearse(folder, replace(options, backup=site.backups, confirm=lambda _: None), site.root, logs)
        salvage.require_intact()
        if gap := explain_gap(Heads(logs, keys.commit_log), backup):
            raise CommandError(
                f"the shipped commit log does not continue the backup {backup.path.name} ({gap}): run"
                " `cluster backup` and `cluster ship`"
            )
        if not _has_used(result, backup):
            raise _describe_unused(Path(backup.path.name))
    return result


def _describe_unused(backup: Path) -> CommandError:
    return CommandError(
        f"a recovery would succeed, but could not use all of the newest backup, {backup}: check its disk, and run"
        " `cluster backup --from-scratch`"
    )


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


def _make_room(folder: ClusterFolder, backup: Backup, factor: float) -> None:
    """Delete the files of a killed rehearsal, and refuse to fill the disk on which the nodes write."""
    for leftover in folder.rehearsal.glob("cluster-*"):
        shutil.rmtree(leftover)
    needed = DISK_FULL + int(factor * measure_databases(ClusterFolder(backup.path)))
    if shutil.disk_usage(folder.rehearsal).free < needed:
        raise CommandError(
            f"a rehearsal needs {format_size(needed)} in {folder.rehearsal}: free some space, or mount a larger"
            " disk there"
        )


def _has_used(result: RecoveryResult, backup: Backup) -> bool:
    sources = {step.source for node, step in result.databases.items() if node in backup.nodes}
    return sources - {None} == {str(backup.path)}
