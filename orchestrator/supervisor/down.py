"""Stopping a cluster, regardless of the state of its daemon, and deleting its data."""

import shutil
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from operator import not_
from pathlib import Path

import psutil

from nodes.common.failpoints import failpoint
from orchestrator.config.lock import is_held, owner_pid
from orchestrator.config.paths import COMMIT_LOG, README, ClusterFolder
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.control import (
    Nodes,
    SupervisorNotRunning,
    SupervisorTimeout,
    read_nodes,
    stream_command,
)
from orchestrator.waiting import Deadline, poll

_RESPONSE_TIMEOUT_S = 3.0


def stop_cluster(folder: ClusterFolder, *, watch: Callable[[Nodes], None] = lambda _: None) -> bool:
    """Stop every node and the daemon, and return whether the cluster was running.

    ``watch`` is called with each change in the status of the nodes. If the daemon does not respond, it is killed,
    and its nodes then exit by themselves. Raises `CommandError`.
    """
    lock = folder.supervisor_lock
    was_up = False
    deadline = Deadline(_RESPONSE_TIMEOUT_S)
    while not _request_stop(folder, watch):
        if not is_held(lock):
            return was_up
        # The daemon is starting or exiting, or its socket was deleted.
        was_up = True
        if deadline.has_expired():
            _kill_owner(lock)
            break
        time.sleep(deadline.pause_s)
    if poll(lambda: is_held(lock), not_):
        raise CommandError(f"the supervisor (process {owner_pid(lock)}) does not exit; see `cluster events`")
    return True


def wipe_cluster(folder: ClusterFolder, commit_logs: Iterable[Path] = ()) -> None:
    """Delete the certificates, logs and state of a stopped cluster. The caller must hold the cluster lock.

    A directory is emptied but not removed if it contains a README, or is a mount point or a symbolic link to
    another disk.
    """
    # A copy of the cluster may share the target of a symbolic link, so delete only the ``commit_logs`` there.
    default_logs = [] if (folder.root / COMMIT_LOG).is_symlink() else [folder.root / COMMIT_LOG]
    for directory in (folder.certs, folder.logs, *commit_logs, *default_logs, folder.state):
        for path in list(directory.glob("*")):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            elif path.name != README and path.suffix != ".lock":
                path.unlink(missing_ok=True)
        with suppress(OSError):
            directory.rmdir()
        failpoint("down.half-wiped")
    # The cluster lock, up.lock, goes last: a waiting `up` starts a new cluster as soon as it is gone.
    for lock in sorted(folder.state.glob("*.lock"), key=lambda path: path.name == "up.lock"):
        lock.unlink()
    with suppress(OSError):
        folder.state.rmdir()


def _request_stop(folder: ClusterFolder, watch: Callable[[Nodes], None]) -> bool:
    """Have the daemon stop all nodes, and return whether its socket accepted the request."""
    deadline = Deadline()
    try:
        for response in stream_command(folder.control_socket, {"do": "stop"}, timeout_s=_RESPONSE_TIMEOUT_S):
            watch(read_nodes(response))
            if deadline.has_expired():
                _kill_owner(folder.supervisor_lock)
                break
    except SupervisorNotRunning:
        return False
    except SupervisorTimeout:
        _kill_owner(folder.supervisor_lock)
    return True


def _kill_owner(lock: Path) -> None:
    pid = owner_pid(lock)
    if pid is not None:
        with suppress(psutil.NoSuchProcess):  # it has just exited, or another `down` killed it
            psutil.Process(pid).kill()
    elif is_held(lock):
        raise CommandError(f"{lock} is held by an unknown process; find it with `lsof {lock}`")
