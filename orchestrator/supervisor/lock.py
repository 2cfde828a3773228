"""The lock that makes one process the owner of a cluster's folder.

It is a kernel lock, not a pid file: it disappears with its holder, however that dies, and cannot be stale.
The file's content only tells people who the holder is.
"""

import fcntl
import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

from orchestrator.output.errors import CommandError, errors_with_path

_RETRY_S = 0.02
_OTHERS_END_WITHIN_S = 10.0


class Taken(CommandError):
    """Another process holds the lock; the message says which."""


@contextmanager
def alone(state: Path) -> Iterator[None]:
    """Be the only command that starts, stops or changes the cluster with the state folder ``state``.

    Waits a short time for another such command, then raises `Taken`.
    """
    with hold(state / "up.lock", within_s=_OTHERS_END_WITHIN_S):
        yield


@contextmanager
def undisturbed(state: Path) -> Iterator[None]:
    """Be alone as above to read the files of stopped nodes; on a read-only disk nobody can start a node anyway."""
    with alone(state) if os.access(state, os.W_OK) else nullcontext():
        yield


@contextmanager
def hold(path: Path, *, within_s: float = 0.0) -> Iterator[None]:
    """Hold the lock on ``path``, which children do not inherit; raises `Taken` if it stays taken ``within_s``."""
    deadline_s = time.monotonic() + within_s
    while (fd := _try_to_lock(path)) is None:
        if time.monotonic() >= deadline_s:
            raise Taken(
                f"{path} is held by process {read_owner(path) or 'unknown'}, which runs, changes, saves or audits"
                " this cluster: wait for it, or stop it"
            )
        time.sleep(_RETRY_S)
    try:
        with errors_with_path(path):
            _write_owner(fd)
        yield
    finally:
        os.close(fd)


def _write_owner(fd: int) -> None:
    os.ftruncate(fd, 0)
    own = os.getpid()
    os.pwrite(fd, json.dumps({"pid": own, "began_at_tick": _find_beginning(own)}).encode(), 0)


def _try_to_lock(path: Path) -> int | None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    # The file may have been deleted since it was opened; a lock on a deleted file protects nothing.
    if _lock(fd) and _is_at(fd, path):
        return fd
    os.close(fd)
    return None


def is_held(path: Path) -> bool:
    """Return whether any process holds the lock now."""
    try:
        # Read-only, so that `down` still works when a failing disk was remounted read-only.
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return False
    try:
        # Shared, so that two processes checking at the same moment do not mistake each other for the holder.
        return not _lock(fd, fcntl.LOCK_SH)
    finally:
        os.close(fd)


def _lock(fd: int, how: int = fcntl.LOCK_EX) -> bool:
    try:
        fcntl.flock(fd, how | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _is_at(fd: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(fd), path.stat())
    except FileNotFoundError:
        return False


def read_owner(path: Path) -> int | None:
    """Return the pid in the lock file if that same process is still alive."""
    try:
        owner = json.loads(path.read_bytes())
        pid = int(owner["pid"])
        is_same = _find_beginning(pid) == owner["began_at_tick"]
    except (OSError, ValueError, KeyError, TypeError):
        return None
    return pid if is_same else None


def _find_beginning(pid: int) -> int:
    """Return when a process started, in ticks since boot, which do not move when the clock is set."""
    return int(
        Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()[19]
    )
