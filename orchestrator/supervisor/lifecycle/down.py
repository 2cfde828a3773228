"""Stopping a cluster, regardless of the state of its daemon, and deleting its data."""

import re
import shutil
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import filterfalse
from operator import not_
from pathlib import Path

import psutil

from nodes.common.errors import CommandError
from nodes.common.failpoints import failpoint
from nodes.common.lock import is_held, owner_pid
from nodes.common.waiting import Deadline, poll
from nodes.control.client import Nodes, SupervisorNotRunning, SupervisorTimeout, read_nodes, stream_command
from nodes.core.process_names import GATEWAY
from orchestrator.config.paths import COMMIT_LOG, README, ClusterFolder

_RESPONSE_TIMEOUT_S = 3.0

# The names that a cluster creates in each of its directories.
_PROCESS = r"(gateway|api|console|shell|supervisor|postgres|proxy|sandbox|health-checker|outbox|[A-Z0-9]+)(-\w+)*"
_CERTS = "ca|gateway|bank|api|proxy|client|compose|offsite"
_DROPPED = r"dropped-[-\dT]+Z\.csv"
_LOGS = (
    rf"({_PROCESS}(\.audit)?\.log|audit\.log|transactions\.json|.+\.stderr)(\.(set-aside-)?\d+)?(\.zst)?"
    r"|\.transactions\.json\.last"
    rf"|{_DROPPED}|(gateway|api|console)(-\d+)?|commit-log\.head|has-served|last-backup|backup-directories\.json"
)
_COMMIT_LOG = r"\d+\.log(\.\d+)?(\.zst)?|head|owner|revocations|settings|set-aside-\d+"
_DATABASE = r"\.db(\.(before-recovery-\d+|recovering|migrated|damaged|lock|.+\.delivering))*(-wal|-shm|-journal)?"
_STATE = (
    rf"{_PROCESS}({_DATABASE}|\.certs|\.url|\.from-backup|\.maintenance\.lock|-ledger)|postgres|failpoints"
    r"|(up|supervisor|backup)\.lock|control\.sock|(links|deployment|backup-place|.+\.job)\.json|passkey-hosts"
    r"|shipment\.lock|shipments\.json|restic-cache|download\.part|(alerts|(disk|backup)-history)\.json"
    r"|(audit|rehearsal)\.result\.json|rehearsal|settings"
    rf"|control\.token|api|{_PROCESS}\.credentials"
    rf"|{_DROPPED}|shell_history|unfinished|shop\.sqlite(-\w+)?"
    r"|restoring|recovered|restored|replaced|before-restore-\d+|configuration\.part|cluster-backup-\w+\.part"
)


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


def wipe_cluster(folder: ClusterFolder, commit_logs: Collection[Path] = ()) -> list[Path]:
    """Delete the certificates, logs and state of a stopped cluster. The caller must hold the cluster lock.

    Any of these directories may be a mount point or a link to a disk that has other contents, such as the backups.
    Only the names that a cluster creates are therefore deleted. Returns the other paths, apart from the READMEs.
    """
    directories, locks = _own_names(folder, commit_logs), []
    for directory, names in directories.items():
        for path in list(directory.glob("*")):
            if not names.fullmatch(path.name):
                continue
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            elif path.suffix == ".lock":
                locks.append(path)
            else:
                path.unlink(missing_ok=True)
        with suppress(OSError):
            directory.rmdir()
        failpoint("down.half-wiped")
    with suppress(OSError):
        (folder.root / COMMIT_LOG).rmdir()
    kept = list_foreign_files(folder, commit_logs)
    # The cluster lock, up.lock, goes last: a waiting `up` starts a new cluster as soon as it is gone.
    for lock in sorted(locks, key=lambda path: path.name == "up.lock"):
        lock.unlink()
    with suppress(OSError):
        folder.state.rmdir()
    return kept


def list_foreign_files(folder: ClusterFolder, commit_logs: Collection[Path] = ()) -> list[Path]:
    """Return the paths that `wipe_cluster` would keep, apart from the READMEs."""
    directories = _own_names(folder, commit_logs)
    return sorted(
        path
        for directory, names in directories.items()
        for path in directory.glob("*")
        if path.name != README and path not in directories and not names.fullmatch(path.name)
    )


def _own_names(folder: ClusterFolder, commit_logs: Collection[Path]) -> dict[Path, re.Pattern[str]]:
    """Map each of the cluster's directories to the names that it creates there, also as temporary files."""
    # A copy of the cluster may share the target of a symbolic link, so delete only the ``commit_logs`` there.
    log_root = folder.root / COMMIT_LOG
    found = () if log_root.is_symlink() else filterfalse(Path.is_symlink, log_root.glob("*"))
    default_logs = [path for path in found if re.fullmatch(rf"{GATEWAY}(-\d+)?", path.name)]
    logs = dict.fromkeys((*commit_logs, *default_logs), _COMMIT_LOG)
    directories = {folder.certs: _CERTS, folder.logs: _LOGS, **logs, folder.state: _STATE}
    return {path: re.compile(rf"\.?({names})((\.\d+)?\.part)?") for path, names in directories.items()}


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
