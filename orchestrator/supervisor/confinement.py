"""What the supervisor gives to a confined process: copies of its credentials, some variables, and the status.

A Landlock rule follows an inode, so a rule for a certificate would not survive its rotation. The directories in
certs/ also contain other keys. The process therefore reads copies, in a directory that it cannot write to.
"""

import asyncio
import json
import os
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path

from nodes.common.file_watch import FileVersions, file_versions
from nodes.control.client import Nodes
from nodes.telemetry.log_reader import SUPERVISOR_EVENTS_MAX, LogFilter, read_last
from orchestrator.supervisor.events import SupervisorEvent

PUBLIC_VARIABLES = (
    *("PATH", "HOME", "USER", "LOGNAME", "LANG", "LANGUAGE", "LC_*", "TZ", "TZDIR", "LD_LIBRARY_PATH"),
    *("PYTHON*", "GRPC_*", "MALLOC_*", "OPENSSL_*", "SSL_CERT_FILE", "SSL_CERT_DIR", "INTERBANK_PORTABLE"),
    *("RES_OPTIONS", "LOCALDOMAIN", "INVOCATION_ID"),
)
"""The patterns for the environment variables that every confined process inherits."""
_EVENT_KEYS = {"time", "node", "event", "text"}


def select_variables(patterns: Sequence[str]) -> dict[str, str]:
    """Return the environment variables whose names match one of the shell-style ``patterns``."""
    return {name: value for name, value in os.environ.items() if any(fnmatchcase(name, glob) for glob in patterns)}


class CredentialCopies:
    """Keeps copies equal to their originals. ``originals`` maps the path of each copy to that of its original."""

    def __init__(self, originals: Mapping[str, str]) -> None:
        self._originals = {Path(copy): Path(original) for copy, original in originals.items()}
        self._watched = (*originals.values(), *originals)
        self._versions: FileVersions | None = None

    def update(self) -> None:
        """Copy the files that have changed, and delete the copies of missing ones. Raises OSError."""
        if (versions := file_versions(*self._watched)) == self._versions:
            return
        for directory in {copy.parent for copy in self._originals}:
            directory.mkdir(mode=0o700, exist_ok=True)
            for path in set(directory.iterdir()) - self._originals.keys():  # such as the key of another audience
                path.unlink()
        staged = {}
        for copy, original in self._originals.items():
            if (wanted := _read(original)) is None:
                copy.unlink(missing_ok=True)
            elif wanted != _read(copy):  # so that a restart needs no free space
                staged[copy] = part = copy.with_name(f".{copy.name}.part")
                part.touch(mode=0o600)
                part.write_bytes(wanted)
        # Together, so that a key matches its certificate. Without fsync, because every start repairs the copies.
        for copy, part in staged.items():
            part.replace(copy)
        self._versions = versions


class StatusPipe:
    """Sends the cluster's status to the staff's console, which must have neither the control socket nor the logs.

    Each report is a JSON line with the ``nodes``, and the ``events`` since the previous report. The first has the
    latest events from the directory ``logs``. Nothing is ever read from the pipe, and a console that stops reading
    only misses reports. Unlike a file, a pipe also works on a full disk. Use this class on the event loop.
    """

    def __init__(self, logs: Path) -> None:
        self.events: deque[SupervisorEvent] = deque(maxlen=SUPERVISOR_EVENTS_MAX)
        """The events for the next report."""
        with suppress(OSError):
            lines = read_last(logs, ["supervisor"], LogFilter(), SUPERVISOR_EVENTS_MAX)
            # The other lines are damaged, or are the supervisor's standard error.
            self.events.extend(fields for line in lines if (fields := line.fields).keys() >= _EVENT_KEYS)
        self._unsent = bytearray()
        self.read_fd, self._write_fd = os.pipe()
        os.set_blocking(self._write_fd, False)

    def send(self, describe_nodes: Callable[[], Nodes]) -> None:
        """Begin to send a report, unless the previous one is still on its way."""
        if not self._unsent:
            nodes = [replace(node, last_lines=()).to_json() for node in describe_nodes()]  # not others' output
            self._unsent += json.dumps({"nodes": nodes, "events": list(self.events)}).encode() + b"\n"
            self.events.clear()
            asyncio.get_running_loop().add_writer(self._write_fd, self._write)

    def close(self) -> None:
        """Close both ends."""
        asyncio.get_running_loop().remove_writer(self._write_fd)
        os.close(self.read_fd)
        os.close(self._write_fd)

    def _write(self) -> None:
        with suppress(BlockingIOError):  # The pipe cannot break, because this process keeps both ends open.
            del self._unsent[: os.write(self._write_fd, self._unsent)]
        if not self._unsent:
            asyncio.get_running_loop().remove_writer(self._write_fd)


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
