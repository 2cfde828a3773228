"""File locks, which ensure that one daemon owns a cluster's directory and one command at a time changes it.

These are flock(2) locks, not PID files. The kernel releases a lock when its process dies, so a lock is never
stale. The content of the file serves only to identify the owner.
"""

import fcntl
import json
import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path

from nodes.common.errors import CommandError, errors_with_path
from nodes.common.platform import process_start
from nodes.common.waiting import Deadline


class LockHeld(CommandError):
    """Another process holds the lock. The message identifies that process."""


def cluster_lock(state: Path, *, timeout_s: float = 10.0) -> AbstractContextManager[None]:
    """Lock out every other command that starts or changes the cluster with this ``state`` directory.

    Raises `LockHeld` if the lock is still held after ``timeout_s`` seconds.
    """
    return file_lock(state / "up.lock", timeout_s=timeout_s)


def cluster_read_lock(state: Path) -> AbstractContextManager[None]:
    """Take `cluster_lock` in order to read the files of stopped nodes.

    If the directory is read-only, no node can start, so no lock is taken.
    """
    return cluster_lock(state) if os.access(state, os.W_OK) else nullcontext()


@contextmanager
def file_lock(path: Path, *, timeout_s: float = 0.0) -> Iterator[None]:
    """Hold an exclusive lock on ``path``. Child processes do not inherit the lock.

    Raises `LockHeld` if another process still holds the lock after ``timeout_s`` seconds.
    """
    deadline = Deadline(timeout_s)
    while (fd := _acquire(path)) is None:
        if deadline.has_expired():
            raise LockHeld(
                f"{path} is held by process {owner_pid(path) or 'unknown'}, which is using this cluster:"
                " wait for that process to finish, or stop it"
            )
        time.sleep(deadline.pause_s)
    try:
        with errors_with_path(path):
            os.ftruncate(fd, 0)
            os.pwrite(fd, json.dumps({"pid": os.getpid(), "start": process_start(os.getpid())}).encode(), 0)
        yield
    finally:
        os.close(fd)


def is_held(path: Path) -> bool:
    """Return whether any process holds the lock now."""
    try:
        # Read-only, so that `down` works after a failing disk was remounted read-only.
        file = path.open("rb")
    except FileNotFoundError:
        return False
    with file:
        # Shared, so that two processes that check at once do not mistake each other for the owner.
        return not _try_flock(file.fileno(), fcntl.LOCK_SH)


def owner_pid(path: Path) -> int | None:
    """Return the process ID in the lock file, or None if that process has exited, even if its ID was reused."""
    try:
        owner = json.loads(path.read_bytes())
        pid = int(owner["pid"])
        return pid if process_start(pid) == owner["start"] else None
    except OSError, ValueError, KeyError, TypeError:
        return None


def _acquire(path: Path) -> int | None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    # `down --wipe` may have deleted the file since it was opened, and a lock on a deleted file excludes nobody.
    if _try_flock(fd, fcntl.LOCK_EX) and os.fstat(fd).st_nlink:
        return fd
    os.close(fd)
    return None


def _try_flock(fd: int, mode: int) -> bool:
    try:
        fcntl.flock(fd, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
