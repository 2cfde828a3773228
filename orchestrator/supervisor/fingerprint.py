"""Detects that the program on disk differs from the program that the running daemon was started from."""

from hashlib import sha256
from pathlib import Path

import nodes as nodes_package
import orchestrator
from nodes.control.client import SupervisorNotRunning, fetch_supervisor

PROGRAM_CHANGED = (
    "the program has changed since the cluster was started: run `cluster down` and then `cluster up` to use the"
    " new version"
)


def program_fingerprint() -> str:
    """Return a hash of the program's source files on disk."""
    digest = sha256()
    for package in (nodes_package, orchestrator):
        for path in sorted(Path(package.__path__[0]).rglob("*.py")):
            digest.update(path.read_bytes())
    return digest.hexdigest()


def has_program_changed(path: Path) -> bool:
    """Return whether the source files have changed since the running daemon started, as after `git pull`.

    Such a daemon would restart nodes from the new files but with the old command lines, so they might fail to
    start.
    """
    try:
        return bool(fetch_supervisor(path)["program"] != program_fingerprint())
    except SupervisorNotRunning:
        return False
