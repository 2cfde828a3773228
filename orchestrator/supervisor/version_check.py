"""Detects that the program on disk has changed since a supervisor was started.

A supervisor restarts nodes with its old command lines but from the current files, so after an
update a node may not come back.
"""

from hashlib import sha256
from pathlib import Path

import nodes
import orchestrator
from orchestrator.supervisor.control import SupervisorNotRunning, ask_supervisor

REPLACED = (
    "the program has changed since the cluster was started: `cluster down`, then `cluster up` runs the new version"
)


def fingerprint_program() -> str:
    """Return a hash of the program's source files on disk."""
    text = sha256()
    for package in (nodes, orchestrator):
        for path in sorted(Path(package.__path__[0]).rglob("*.py")):
            text.update(path.read_bytes())
    return text.hexdigest()


def is_replaced(socket: Path) -> bool:
    """Return whether a supervisor runs behind ``socket`` that was started from a different program."""
    try:
        supervisor = ask_supervisor(socket)
    except SupervisorNotRunning:
        return False
    # Supervisors from before this check report no fingerprint, so they count as replaced.
    return bool(supervisor.get("program") != fingerprint_program())
