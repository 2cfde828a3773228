"""The systemd unit of a cluster, as a command sees it. A cluster that has a unit starts in no other way.

Only root may start or stop a unit. `sudo cluster` runs each command as the service's user, so the command must
`ask` the root process that has started it.
"""

import os
import socket
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Literal

from nodes.common.errors import CommandError
from orchestrator.config.paths import ClusterFolder

PACKAGED_UNIT = Path("/usr/lib/systemd/system/payments.service")
UNIT_DIRECTORY = Path("/etc/systemd/system")
FINISH_UPGRADE = "sudo dpkg --configure -a; sudo apt install ./NEW.deb"
"""apt refuses to run after an interruption until dpkg has run, but dpkg alone cannot finish the unpacking."""

root: socket.socket | None = None
"""The connection to the root process, if this command runs on its behalf."""


def find_unit(folder: ClusterFolder) -> str:
    """Return the name of the installed service that runs this cluster's supervisor, or an empty string."""
    for unit in (*sorted(UNIT_DIRECTORY.glob("*.service")), PACKAGED_UNIT):
        with suppress(OSError):
            text = os.fsdecode(unit.read_bytes())
            for line in text.splitlines() if "--foreground" in text else ():
                key, _, directory = line.replace("%%", "%").partition("=")
                if key == "WorkingDirectory" and folder.root.samefile(directory):
                    return unit.stem
    return ""


def is_upgrade_unfinished(folder: ClusterFolder) -> bool:
    """Return whether this is the package's cluster, and dpkg has not finished installing that package."""
    if not PACKAGED_UNIT.exists() or find_unit(folder) != PACKAGED_UNIT.stem:
        return False
    try:
        state = _run("dpkg-query", "--show", "--showformat=${db:Status-Status}", "interbank").stdout
    except FileNotFoundError:
        return False
    return state in ("half-installed", "unpacked", "half-configured")


def name_command() -> str:
    """Return what the user types to run this program."""
    return "sudo cluster" if root else "cluster"


def can_control(unit: str) -> bool:
    """Return whether `ask` would act on this unit."""
    return root is not None and unit == PACKAGED_UNIT.stem


def ask(request: Literal["start", "stop"]) -> bool:
    """Have `root` start or stop the unit, and return whether a stop found it running. Raises `CommandError`."""
    assert root is not None
    root.send(request.encode())
    answer = root.recv(4096).decode(errors="replace")
    if answer not in ("True", "False"):
        raise CommandError(answer or f"could not {request} the service")
    return answer == "True"


def read_state(unit: str) -> str:
    """Return the ``ActiveState`` of a unit, which is ``activating`` between two attempts, or else ``""``."""
    try:
        return systemctl("show", "--property=ActiveState", "--value", unit).stdout.strip()
    except FileNotFoundError:
        return ""


def systemctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run systemctl, and capture its output."""
    return _run("systemctl", *arguments)


def _run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)  # noqa: S603
