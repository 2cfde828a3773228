"""Knows which disks the cluster uses, and whether the backups would survive the loss of the databases' disk."""

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import gettempdir
from typing import NamedTuple

lazy import psutil

from nodes.common.errors import ConfigError
from nodes.common.files import atomic_write
from nodes.core.process_names import GATEWAY
from nodes.telemetry.warning_codes import DiskUse
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.field_types import SUPERVISED
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.topology import ClusterConfig

_MEMORY_TYPES = "tmpfs", "ramfs", "devtmpfs"
_MEMORY_DEVICES = "/dev/ram", "/dev/zram"


class BackupPlace(NamedTuple):
    """A directory of backups, and the mount point of the disk on which that directory belongs."""

    directory: Path
    mount_point: Path


def find_backup_directory(config: ClusterConfig) -> Path:
    """Return the directory of the scheduled backups, or else that of the last backup, or else the default."""
    last = read_backup_place(config.folder)
    return config.backup_directory or (last.directory if last else config.folder.backups)


def list_written_paths(config: ClusterConfig) -> Iterator[tuple[DiskUse, Path]]:
    """Yield the purpose and the path of everything that the cluster writes, and that may have its own disk."""
    folder = config.folder
    yield DiskUse.DATABASES, folder.state
    yield from ((DiskUse.DATABASES, folder.database(node)) for node in config.stores)
    servers = [ledger.data for ledger in config.example_ledgers.values()]
    for data in [*servers, folder.postgres_data] if config.postgres else servers:
        yield from ((DiskUse.DATABASES, data), (DiskUse.DATABASES, data / "pg_wal"))
    yield DiskUse.LOGS, folder.logs
    for member in config.members_of(GATEWAY):
        if member.is_local:
            yield DiskUse.COMMIT_LOG, config.commit_log(member.name)
    yield DiskUse.BACKUPS, config.backup_directory or folder.backups
    if config.offsite.startswith("/"):
        yield DiskUse.OFFSITE_COPY, Path(config.offsite)
    if config.backups:  # `gettempdir` would pass over a directory that is already full.
        yield DiskUse.TEMPORARY_FILES, Path(os.environ.get("TMPDIR") or gettempdir())
    yield DiskUse.CONFIGURATION, folder.root


def explain_shared_fate(config: ClusterConfig, path: Path) -> str:
    """Return why the files at ``path`` would not outlive the databases, or an empty string. Raises OSError."""
    has_local_data = any(node.database in ("", SUPERVISED) for node in config.nodes.values())
    if is_on_same_disk(path, config.folder.state) and has_local_data:
        return f"{path} is on the same disk as the databases, so one failure can destroy both"
    if is_in_memory(path):
        return f"{path} is in this machine's memory, so a restart erases it"
    return ""


def is_in_memory(path: Path) -> bool:
    """Return whether ``path`` is on a file system such as tmpfs, or would be created there. Raises OSError."""
    existing = find_existing(path)
    # Of two mounts at one place, the later hides the earlier.
    mounts = {Path(mount.mountpoint): mount for mount in psutil.disk_partitions(all=True)}
    mount = next((mounts[place] for place in (existing, *existing.parents) if place in mounts), None)
    return mount is not None and (mount.fstype in _MEMORY_TYPES or mount.device.startswith(_MEMORY_DEVICES))


def is_on_same_disk(path: Path, other: Path) -> bool:
    """Return whether two paths lead to the same file system, or would be created there. Raises OSError."""
    return _find_device(path) == _find_device(other)


def explain_misplaced_backups(config: ClusterConfig, directory: Path) -> str:
    """Return why ``directory`` seems not to be on a disk for backups, as ``problem: remedy``, or an empty string.

    The mount point of a disk that is not mounted is an ordinary directory, so a backup into it would succeed.
    """
    folder = config.folder
    # The databases of a deployment are elsewhere, and nobody needs a second disk to try the demo.
    if config.deployment or (config.demo and directory == folder.backups):
        return ""
    if problem := explain_shared_fate(config, directory):
        return (
            f"{problem}: mount the backups' disk, or choose another disk with `backups.directory` in cluster.yaml"
        )
    return explain_missing_mount(folder, directory)


def explain_missing_mount(folder: ClusterFolder, directory: Path) -> str:
    """Return ``problem: remedy`` if the disk of ``directory`` is not mounted, or else an empty string."""
    if mount_point := find_missing_mount(folder, directory):
        return (
            f"{directory} used to be on the disk at {mount_point}: mount that disk, or delete"
            f" {folder.backup_place} if you have removed the disk on purpose"
        )
    return ""


def read_backup_place(folder: ClusterFolder) -> BackupPlace | None:
    """Return where the most recent backup was written, or None if that is unknown."""
    with suppress(FileNotFoundError, ValueError, TypeError):
        return BackupPlace(*map(Path, json.loads(folder.backup_place.read_bytes())))
    return None


def list_backup_directories(folder: ClusterFolder) -> list[Path]:
    """Return the directory in cluster.yaml, and those in which the cluster has written or found backups.

    They may no longer exist.
    """
    directories = _read_backup_directories(folder)
    with suppress(ConfigError):  # A new machine has no cluster.yaml yet.
        directories += filter(None, [load_config(folder.config).backup_directory])
    return [*dict.fromkeys(directories)]


def _read_backup_directories(folder: ClusterFolder) -> list[Path]:
    directories = []
    with suppress(FileNotFoundError, ValueError, TypeError):
        directories = [*map(Path, json.loads(folder.backup_directories.read_bytes()))]
    last = read_backup_place(folder)  # Before release 3.0.1, this was the only record.
    return [*dict.fromkeys([*directories, *([last.directory] if last else [])])]


def add_backup_directory(folder: ClusterFolder, directory: Path) -> None:
    """Make later recoveries search ``directory``, unless the cluster's own disk cannot be written."""
    with suppress(OSError):
        directories = dict.fromkeys([*_read_backup_directories(folder), directory])
        atomic_write(folder.backup_directories, json.dumps([*map(str, directories)]).encode())


def record_backup_place(config: ClusterConfig, directory: Path) -> None:
    """Remember the directory of a new backup. A disk that is missing stays on record until it returns."""
    folder = config.folder
    add_backup_directory(folder, directory)
    if config.backup_directory not in (None, directory):
        return  # A single backup elsewhere must not make the cluster forget the disk of its daily backups.
    with suppress(OSError):  # The backup is good even if the cluster's own disk is full.
        mount_point = find_missing_mount(folder, directory) or _find_mount_point(directory)
        atomic_write(folder.backup_place, json.dumps([str(directory), str(mount_point)]).encode())


def find_missing_mount(folder: ClusterFolder, directory: Path) -> Path | None:
    """Return the mount point of the disk that ``directory`` used to be on, if that disk is not mounted."""
    last = read_backup_place(folder)
    if last and last.directory == directory and _find_mount_point(directory) in last.mount_point.parents:
        return last.mount_point
    return None


def _find_mount_point(path: Path) -> Path:
    path = path.resolve()
    return next(filter(Path.is_mount, (path, *path.parents)))


def find_existing(path: Path) -> Path:
    """Return ``path``, or else the directory below which it would be created."""
    path = path.resolve()
    return next(filter(Path.exists, (path, *path.parents)))


def _find_device(path: Path) -> int:
    return find_existing(path).stat().st_dev
