"""Starting and stopping the systemd unit, which only root may do."""

import socket
from collections.abc import Callable
from contextlib import suppress

from nodes.common.errors import CommandError
from orchestrator.install.layout import UNIT
from orchestrator.supervisor.unit import read_state, systemctl


def start() -> None:
    """Start the unit, without waiting for the nodes. Raises `CommandError`."""
    _change("start")


def stop() -> bool:
    """End every process of the unit, and return whether it was running or about to. Raises `CommandError`."""
    was_running = read_state(UNIT) not in ("inactive", "failed")
    _change("stop")
    return was_running


def answer(connection: socket.socket, has_stopped: bool) -> None:
    """Serve `unit.ask` until the command closes the connection. ``has_stopped`` is an earlier `stop`'s result."""
    actions: dict[bytes, Callable[[], bool | None]] = {b"start": start, b"stop": lambda: stop() or has_stopped}
    with suppress(OSError):
        while action := actions.get(connection.recv(16)):
            try:
                connection.send(str(bool(action())).encode())
            except (CommandError, FileNotFoundError) as error:
                connection.send(str(error).encode())


def _change(verb: str) -> None:
    if (result := systemctl(verb, UNIT)).returncode:
        raise CommandError(f"systemd could not {verb} the service {UNIT}: {' '.join(result.stderr.split())}")
