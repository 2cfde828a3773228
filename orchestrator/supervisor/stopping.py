"""Taking a cluster down, whatever state its supervisor is in."""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil

from orchestrator.output.errors import CommandError
from orchestrator.supervisor.control import Nodes, SupervisorNotRunning, SupervisorTimeout, follow
from orchestrator.supervisor.lock import is_held, read_owner

_SILENT_AFTER_S = 3.0
_STOPS_WITHIN_S = 60.0
_ENDS_WITHIN_S = 5.0
_RETRY_S = 0.02


def stop_cluster(socket: Path, *, watch: Callable[[Nodes], None] = lambda _: None) -> bool:
    """Stop every node and the supervisor; return whether one was running. Raises `CommandError`.

    A supervisor that does not answer is killed; its nodes then exit by themselves.
    """
    lock = socket.with_name("supervisor.lock")
    was_up, patient_until_s = False, time.monotonic() + _SILENT_AFTER_S
    while not _is_told(socket, lock, watch):
        if not is_held(lock):
            return was_up
        # It is just starting, is about to exit by itself, or has lost its socket and is recreating it.
        was_up = True
        if time.monotonic() >= patient_until_s:
            _kill_owner(lock)
            break
        time.sleep(_RETRY_S)
    _wait_for_release(lock)
    return True


def _is_told(socket: Path, lock: Path, watch: Callable[[Nodes], None]) -> bool:
    """Have the supervisor stop all nodes; return whether one could be reached."""
    gives_up_s = time.monotonic() + _STOPS_WITHIN_S
    try:
        for answer in follow(socket, {"do": "stop"}, within_s=_SILENT_AFTER_S):
            watch(answer["nodes"])
            if time.monotonic() >= gives_up_s:
                _kill_owner(lock)
                break
    except SupervisorNotRunning:
        return False
    except SupervisorTimeout:
        _kill_owner(lock)
    return True


def _kill_owner(lock: Path) -> None:
    pid = read_owner(lock)
    if pid is not None:
        with suppress(psutil.NoSuchProcess):  # it has ended by itself, or another `down` killed it
            # psutil compares pid and creation time, so this never kills a stranger.
            psutil.Process(pid).kill()
    elif is_held(lock):
        raise CommandError(f"{lock} is held by an unknown process; find it with `fuser {lock}`")


def _wait_for_release(lock: Path) -> None:
    deadline_s = time.monotonic() + _ENDS_WITHIN_S
    while is_held(lock):
        if time.monotonic() >= deadline_s:
            raise CommandError(f"the supervisor (process {read_owner(lock)}) does not exit; see its log")
        time.sleep(_RETRY_S)
