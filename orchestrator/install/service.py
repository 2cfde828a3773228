"""Starting and stopping the systemd unit, which only root may do.

`cluster up` and `cluster down` run as the service's user. When they are ready, they `ask` the root process that
has started them, and that process does nothing for them but start or stop the unit.
"""

import socket
import subprocess
from collections.abc import Callable
from contextlib import suppress
from typing import Literal

from nodes.common.errors import CommandError
from orchestrator.install.layout import UNIT

Request = Literal["start", "stop"]

root: socket.socket | None = None
"""In a command that `run_as_user` has started, the connection to the root process."""


def start() -> None:
    """Start the unit, without waiting for the nodes. Raises `CommandError`."""
    _change("start")


def stop() -> bool:
    """End every process of the unit, and return whether it was running or about to. Raises `CommandError`."""
    was_running = read_state() not in ("inactive", "failed")
    _change("stop")
    return was_running


def is_active() -> bool:
    """Return whether the unit is running. A unit that waits for its next attempt after a failure is not."""
    return read_state() == "active"


def read_state(unit: str = UNIT) -> str:
    """Return systemd's ``ActiveState`` of a unit, such as ``active`` or ``activating``. Any user may ask."""
    return _systemctl("show", "--property=ActiveState", "--value", unit).stdout.strip()


def ask(request: Request) -> bool:
    """Have `root` call `start` or `stop`, and return whether the unit was running. Raises `CommandError`."""
    assert root is not None
    root.send(request.encode())
    answer = root.recv(4096).decode(errors="replace")
    if answer not in ("True", "False"):
        raise CommandError(answer or f"could not {request} the service")
    return answer == "True"


def answer(connection: socket.socket, *, has_stopped: bool = False) -> None:
    """Serve `ask` until the command closes the connection. ``has_stopped`` is the result of an earlier `stop`."""
    actions: dict[bytes, Callable[[], bool | None]] = {b"start": start, b"stop": lambda: stop() or has_stopped}
    with suppress(ConnectionError):
        while action := actions.get(connection.recv(16)):
            try:
                connection.send(str(bool(action())).encode())
            except CommandError as error:
                connection.send(str(error).encode())


def _change(request: Request) -> None:
    if (result := _systemctl(request, UNIT)).returncode:
        raise CommandError(f"systemd could not {request} the service {UNIT}: {' '.join(result.stderr.split())}")


def _systemctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["systemctl", *arguments]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)  # noqa: S603
