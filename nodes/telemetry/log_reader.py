"""Reads and follows the logs of several nodes as one stream, ordered by time.

``logs/<node>.log`` contains JSON lines with a UTC timestamp. The timestamp's key is ``time`` in supervisor.log,
``at`` in audit.log, and ``ts`` in all other logs. Rotated files are read too, and ``.log.1`` is the newest of
them. ``logs/<node>.stderr`` contains the process's raw output. Its lines have no timestamps, so the file's
modification time is used.
"""

import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import chain, islice, takewhile
from math import inf
from pathlib import Path
from typing import Any

_TIMESTAMP = re.compile(r'(?:"ts"|"time"|^{"at"): ?"([0-9T:.Z-]+)"')
SUPERVISOR_EVENTS_MAX = 10_000
"""How many of the supervisor's latest events are searched for those that have affected a payment."""
_SHARED_LOGS = "supervisor", "audit"
"""The logs whose lines are about other nodes."""
_ROTATED_MAX = 9
_BLOCK_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class LogLine:
    """One line of a node's log. ``time`` is RFC 3339 in UTC, so it sorts as text."""

    time: str
    node: str
    text: str

    @property
    def fields(self) -> dict[str, Any]:
        """The line parsed as a JSON object. Any other line is returned under the key ``event``."""
        try:
            parsed = json.loads(self.text)
        except ValueError, RecursionError:
            parsed = None
        if not isinstance(parsed, dict):
            return {"event": self.text}
        # A replica knows only the name of its node, and a captured process could claim any name.
        return parsed | {"node": self.node} if "node" in parsed and self.node not in _SHARED_LOGS else parsed


@dataclass(frozen=True, slots=True)
class LogFilter:
    """The conditions that a log line must meet. An empty filter matches every line."""

    since: str = ""
    pattern: re.Pattern[str] | None = None
    payment_id: str = ""
    request_id: str = ""

    def matches(self, line: LogLine) -> bool:
        """Return whether the line meets all conditions."""
        return (
            line.time >= self.since
            and self.payment_id in line.text
            # A caller can put another request's ID into a path or a reference.
            and (not self.request_id or line.fields.get("request_id") == self.request_id)
            and (self.pattern is None or self.pattern.search(line.text) is not None)
        )


def read_last(
    logs: Path,
    nodes: Iterable[str],
    where: LogFilter,
    count: int,
    ends: Mapping[Path, float] | None = None,
    *,
    on_unreadable: Callable[[Path], None] | None = None,
) -> list[LogLine]:
    """Return the last ``count`` matching lines from the merged logs of ``nodes``, oldest first.

    ``ends`` maps each file to the offset at which to stop reading, because a `LogFollower` continues from there.
    A file that may not be read raises PermissionError, or else is passed to ``on_unreadable`` and skipped.
    """

    def read(path: Path, node: str) -> Iterator[LogLine]:
        with _skipping(path, on_unreadable):
            yield from read_reversed(path, node, (ends or {}).get(path, inf), needle)

    lines: list[LogLine] = []
    needle = where.request_id or where.payment_id
    for node in nodes:
        for current in _current_files(logs, node):  # separately, since stderr may be older than the whole log
            paths = [current, *(Path(f"{current}.{number}") for number in range(1, _ROTATED_MAX + 1))]
            files = (read(path, node) for path in paths)
            recent = takewhile(lambda line: line.time >= where.since, chain.from_iterable(files))
            lines += islice(filter(where.matches, recent), count)
    lines.reverse()  # so that lines with the same time stay in order
    return sorted(lines, key=lambda line: line.time)[-count:]


def read_reversed(path: Path, node: str, end: float = inf, needle: str = "") -> Iterator[LogLine]:
    """Yield the lines that contain ``needle`` and precede the offset ``end``, newest first."""
    if not path.exists():
        return
    with path.open("rb") as file:
        start = int(min(end, file.seek(0, os.SEEK_END)))
        partial = b""
        while start:
            size = min(start, max(_BLOCK_BYTES, len(partial)))  # doubles, or a long line would cost its square
            start = file.seek(start - size)
            partial, *lines = (file.read(size) + partial).split(b"\n")
            if not start:
                lines.insert(0, partial)
            yield from (
                _parse_line(line, node, path) for line in reversed(lines) if line and needle.encode() in line
            )


class LogFollower:
    """Reads lines as they are appended to the nodes' logs, across rotation and truncation."""

    def __init__(self, logs: Path, nodes: Iterable[str]) -> None:
        self._nodes = {path: node for node in nodes for path in _current_files(logs, node)}
        self._positions = {path: _inode_and_size(path) for path in self._nodes}
        self.ends = {path: size for path, (_, size) in self._positions.items()}
        """The initial size of each file, for `read_last`."""

    def read_new(self, where: LogFilter, *, on_unreadable: Callable[[Path], None] | None = None) -> list[LogLine]:
        """Return the matching lines that were added since the last call, oldest first. See `read_last`."""
        lines: list[LogLine] = []
        for path, node in self._nodes.items():
            with _skipping(path, on_unreadable):
                lines += self._read_appended(path, node)
        return sorted(filter(where.matches, lines), key=lambda line: line.time)

    def _read_appended(self, path: Path, node: str) -> list[LogLine]:
        inode, size = _inode_and_size(path)
        last_inode, last_size = self._positions[path]
        rotated = path.with_name(f"{path.name}.1")
        was_rotated = last_inode not in (0, inode) and last_inode == _inode_and_size(rotated)[0]
        before_rotation = _read_from(rotated, node, last_size)[0] if was_rotated else []
        start = last_size if inode == last_inode and size >= last_size else 0
        lines, end = _read_from(path, node, start) if size > start else ([], start)
        self._positions[path] = (inode, end)
        return before_rotation + lines


@contextmanager
def _skipping(path: Path, on_unreadable: Callable[[Path], None] | None) -> Iterator[None]:
    try:
        yield
    except PermissionError:
        if not on_unreadable:
            raise
        on_unreadable(path)


def _read_from(path: Path, node: str, start: int) -> tuple[list[LogLine], int]:
    """Return the complete lines after an offset, and the offset at which they end."""
    with path.open("rb") as file:
        file.seek(start)
        complete, newline, _ = file.read().rpartition(b"\n")
    return [_parse_line(line, node, path) for line in complete.splitlines()], start + len(complete + newline)


def _inode_and_size(path: Path) -> tuple[int, int]:
    try:
        status = path.stat()
    except FileNotFoundError:
        return 0, 0
    return status.st_ino, status.st_size


def confined_log(logs: Path, node: str) -> Path:
    """Return the log of a confined process, which can rotate files only in a directory of its own."""
    return logs / node / f"{node}.log"


def _current_files(logs: Path, node: str) -> tuple[Path, Path, Path]:
    return logs / f"{node}.log", confined_log(logs, node), logs / f"{node}.stderr"


def _parse_line(data: bytes, node: str, path: Path) -> LogLine:
    text = data.decode(errors="replace")
    match = _TIMESTAMP.search(text)
    return LogLine(match[1] if match else format_time(path.stat().st_mtime), node, text)


def format_time(seconds: float) -> str:
    """Format Unix time as RFC 3339, in UTC with milliseconds."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
