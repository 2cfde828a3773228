"""Puts a new backup in its place atomically, even on a network share that lacks features of a local disk.

A backup is built in a temporary directory next to its target, and is then renamed. SQLite needs locks, shared
memory and file modes, so if the target's file system refuses any of them, the backup is built on the local disk
instead, and only the finished files are copied.
"""

import errno
import fcntl
import mmap
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import gettempdir, mkdtemp

from nodes.common.errors import CommandError
from nodes.common.location import MANIFEST
from nodes.common.lock import file_lock, is_held
from nodes.common.platform import fsync, fsync_directory
from nodes.control.codes import BackupWarning
from nodes.recovery.manifest import Backup, create_private
from orchestrator.admin.doctor import DISK_FULL

_PREFIX, _SUFFIX = ".cluster-backup-", ".part"
_LOCK = "lock"
_ABANDONED_AFTER_S = 3600
"""Where locks do not work, a temporary directory counts as abandoned once it has not changed for this long."""
_DISK_FAILURES = errno.EIO, errno.ENOSPC, errno.EDQUOT
"""Any other error from an optional system call means that the file system refuses the call."""


class Destination:
    """The place for one new backup. Fill the directory ``staging``, and then call `publish`.

    ``local`` is a directory on a local disk. Closing ``stack`` removes all temporary files. Raises `CommandError`
    if ``target`` is unsuitable, and `OSError` if a disk fails.
    """

    def __init__(self, target: Path, local: Path, stack: ExitStack) -> None:
        _require_usable(target)
        self._target = target
        self._partial = self.staging = stack.enter_context(_temporary_directory(target.parent)) / "backup"
        self.warnings = dict(_probe(self._partial.parent))
        """The features that the target's file system lacks."""
        if self.warnings:
            local = local if os.access(local, os.W_OK) else Path(gettempdir())
            self.staging = stack.enter_context(_temporary_directory(local)) / "backup"

    def require_space(self, size_bytes: int) -> None:
        """Refuse to fill a disk, because the nodes may be writing to the same one."""
        for directory in (self._target.parent, self.staging.parents[1]):
            if (free := shutil.disk_usage(directory).free) < DISK_FULL + size_bytes:
                raise CommandError(
                    f"there is not enough space for a backup in {directory}, which has {free / 1024**2:,.0f} MiB"
                    " free: delete old backups, or choose a directory on another disk"
                )

    def publish(self, staged: Backup) -> None:
        """Move the finished backup from ``staging`` to the target."""
        directories = [self._partial / path.relative_to(self.staging) for path in sorted(self.staging.glob("**/"))]
        if self.staging != self._partial:
            for directory in directories:
                directory.mkdir(mode=0o700)
            for name in staged.manifest.files:
                staged.copy(name, self._partial / name, sync=False)
            with create_private(self._partial / MANIFEST) as manifest:
                manifest.write((self.staging / MANIFEST).read_bytes())
        for name in (*staged.manifest.files, MANIFEST):
            with (self._partial / name).open("r+b") as file:
                fsync(file.fileno())
        for directory in directories:
            _is_supported(fsync_directory, directory)
        with suppress(FileNotFoundError):
            self._target.rmdir()  # SMB cannot rename onto an empty directory.
        self._partial.rename(self._target)
        _is_supported(fsync_directory, self._target.parent)


def discard(backup: Path) -> None:
    """Delete a backup. If that is interrupted, the remains are hidden, and the next backup deletes them."""
    with _temporary_directory(backup.parent) as directory:
        backup.rename(directory / backup.name)


def _require_usable(target: Path) -> None:
    if target.is_symlink() or (target.exists() and (not target.is_dir() or any(target.iterdir()))):
        raise CommandError(f"{target} already exists and is not an empty directory: choose another directory")
    if target.is_mount():
        raise CommandError(
            f"a backup cannot replace the mount point {target}: choose a new directory inside it, such as"
            f" {target / 'backup'}"
        )
    if link := next((path for path in target.parents if path.is_symlink() and not path.exists()), None):
        raise CommandError(f"{link} is a link to {link.readlink()}, which does not exist: mount that disk")
    with suppress(OSError):
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not (target.parent.is_dir() and os.access(target.parent, os.W_OK)):
        raise CommandError(
            f"cannot write a backup into {target.parent}: choose a directory that this user can write to"
        )


def _is_supported(call: Callable[..., object], *arguments: object) -> bool:
    try:
        return call(*arguments) is not False
    except OSError as error:
        if error.errno in _DISK_FAILURES:
            raise
        return False


def _probe(directory: Path) -> Iterator[tuple[BackupWarning, str]]:
    path, share = directory / "probe", f"the file system of {directory.parent}"
    with create_private(path) as file:
        file.write(bytes(mmap.PAGESIZE))
    with path.open("r+b") as file:
        has_modes = _is_supported(os.fchmod, file.fileno(), 0o600) and not path.stat().st_mode & 0o077
        has_locks = _is_supported(fcntl.lockf, file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        has_shared_memory = _is_supported(lambda: mmap.mmap(file.fileno(), 0).close())
    if not has_modes:
        text = "does not support file modes, so other users may be able to read the backup: restrict access to it"
        yield BackupWarning.BACKUP_NOT_PRIVATE, f"{share} {text}"
    if not _is_supported(fsync_directory, directory):
        text = "cannot fsync a directory, so the backup may be lost if its server loses power in the next minute"
        yield BackupWarning.BACKUP_NOT_SYNCED, f"{share} {text}"
    if not (has_locks and has_shared_memory):
        text = "lacks locks or shared memory, so the backup was built on the local disk and then copied"
        yield BackupWarning.BACKUP_BUILT_LOCALLY, f"{share} {text}"


@contextmanager
def _temporary_directory(parent: Path) -> Iterator[Path]:
    """Remove the directories that killed backups have left in ``parent``, and yield a new one."""
    # The name is random, so that neither a concurrent backup nor another user's symlink can interfere.
    directory = Path(mkdtemp(_SUFFIX, _PREFIX, parent))
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        _is_supported(stack.enter_context, file_lock(directory / _LOCK))
        for other in set(parent.glob(f"{_PREFIX}*{_SUFFIX}")) - {directory}:
            with suppress(OSError):
                if _is_abandoned(other):
                    # Should its owner be alive after all, the rename stops it from publishing half a backup.
                    shutil.rmtree(other.rename(directory / other.name))
        yield directory


def _is_abandoned(directory: Path) -> bool:
    with suppress(OSError):
        if (directory / _LOCK).stat().st_size:  # The owner writes to the file only once it holds the lock.
            return not is_held(directory / _LOCK)
    changed_at_s = max(path.lstat().st_mtime for path in (directory, *directory.rglob("*")))
    return time.time() - changed_at_s > _ABANDONED_AFTER_S
