"""The logs of several nodes as one stream: read, filtered, merged by time, followed.

``logs/<node>.log`` holds JSON lines with a UTC timestamp: ``ts``, in supervisor.log ``time``, and in audit.log
``at``. ``logs/<node>.stderr`` holds the output of the process; its lines have no timestamp and get that of the
file. Rotated files (``.log.1`` is the newest) are read as well.
"""

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import chain, islice, takewhile
from math import inf
from pathlib import Path
from typing import Any

from orchestrator.output.formats import format_time

_TIME = re.compile(r'(?:"ts"|"time"|^{"at"): ?"([0-9T:.Z-]+)"')
_ROTATED_MAX = 9
_BLOCK_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class LogLine:
    """One log line of a node. ``time`` is RFC 3339 in UTC, so lines can be sorted by it as text."""

    time: str
    node: str
    text: str

    @property
    def fields(self) -> dict[str, Any]:
        """The line parsed as JSON; a line that is not JSON becomes its own ``event``."""
        try:
            found = json.loads(self.text)
        except ValueError:
            found = None
        return found if isinstance(found, dict) else {"event": self.text}


@dataclass(frozen=True, slots=True)
class Filter:
    """Selects lines; an empty field matches every line."""

    since: str = ""
    pattern: re.Pattern[str] | None = None
    payment_id: str = ""

    def wants(self, line: LogLine) -> bool:
        """Return whether the line matches."""
        return (
            line.time >= self.since
            and self.payment_id in line.text
            and (self.pattern is None or self.pattern.search(line.text) is not None)
        )


def read_last(
    logs: Path, nodes: Iterable[str], wanted: Filter, count: int, ends: Mapping[Path, float] | None = None
) -> list[LogLine]:
    """Return the last ``count`` matching lines of all these nodes together, oldest first.

    ``ends`` has the offsets at which to stop in files that grow meanwhile.
    """
    lines: list[LogLine] = []
    for node in nodes:
        log, output = _live_files(logs, node)
        rotated = [logs / f"{node}.log.{number}" for number in range(1, _ROTATED_MAX + 1)]
        # Separately, since a process's output may be older than all its log lines.
        for files in ([log, *rotated], [output]):
            back = (read_back(path, node, (ends or {}).get(path, inf), wanted.payment_id) for path in files)
            recent = takewhile(lambda line: line.time >= wanted.since, chain.from_iterable(back))
            lines += islice(filter(wanted.wants, recent), count)
    lines.reverse()  # Lines of the same time keep their order.
    lines.sort(key=lambda line: line.time)
    return lines[-count:]


class Tail:
    """Returns lines as they are appended to the nodes' logs, across log rotation."""

    def __init__(self, logs: Path, nodes: Iterable[str]) -> None:
        self._files = [(path, node) for node in nodes for path in _live_files(logs, node)]
        self._read_to = {path: _identity(path) for path, _ in self._files}
        self.ends = {path: size for path, (_, size) in self._read_to.items()}
        """Where each file ended at first, for `read_last`."""

    def read_new(self, wanted: Filter) -> list[LogLine]:
        """Return the matching lines that were added since the last call, oldest first."""
        lines = [line for path, node in self._files for line in self._read_file(path, node) if wanted.wants(line)]
        return sorted(lines, key=lambda line: line.time)

    def _read_file(self, path: Path, node: str) -> Iterator[LogLine]:
        inode, size = _identity(path)
        known_inode, known_size = self._read_to[path]
        start = known_size if inode == known_inode and size >= known_size else 0
        rotated = path.with_name(f"{path.name}.1")
        if known_inode not in (0, inode) and known_inode == _identity(rotated)[0]:
            # Lines written between the last read and the rotation.
            lines, _ = _read_from(rotated, known_size)
            yield from (_date(text, node, rotated) for text in lines)
        lines, end = _read_from(path, start) if size > start else ([], start)
        self._read_to[path] = (inode, end)
        yield from (_date(text, node, path) for text in lines)


def _read_from(path: Path, start: int) -> tuple[list[str], int]:
    """Return the complete lines from an offset, and the offset at which they end."""
    with path.open("rb") as file:
        file.seek(start)
        whole, newline, _ = file.read().rpartition(b"\n")
    return whole.decode(errors="replace").splitlines(), start + len(whole) + len(newline)


def _identity(path: Path) -> tuple[int, int]:
    try:
        found = path.stat()
    except FileNotFoundError:
        return 0, 0
    return found.st_ino, found.st_size


def _live_files(logs: Path, node: str) -> list[Path]:
    return [logs / f"{node}.log", logs / f"{node}.stderr"]


def read_back(path: Path, node: str, end: float = inf, words: str = "") -> Iterator[LogLine]:
    """Yield the lines before an offset, newest first: of a long log, usually only the last ones are wanted.

    Blocks without ``words`` are skipped, which is much faster than looking at each line.
    """
    if not path.exists():
        return
    with path.open("rb") as file:
        start = int(min(end, file.seek(0, os.SEEK_END)))
        rest = b""
        while start:
            size = min(start, _BLOCK_BYTES)
            start = file.seek(start - size)
            block = file.read(size) + rest
            if words.encode() not in block:
                rest = block.partition(b"\n")[0]
                continue
            rest, *lines = block.split(b"\n")
            if not start:
                lines.insert(0, rest)
            yield from (_date(line.decode(errors="replace"), node, path) for line in reversed(lines) if line)


def _date(text: str, node: str, path: Path) -> LogLine:
    found = _TIME.search(text)
    return LogLine(found[1] if found else format_time(path.stat().st_mtime), node, text)


def parse_since(text: str, now: datetime | None = None) -> str:
    """Return the time for ``text`` (``90s``, ``5m``, ``2h``, ``1d`` ago, or RFC 3339); raises ValueError."""
    match = re.fullmatch(r"(\d{1,9})([smhd])", text)
    if match is None:
        try:
            moment = datetime.fromisoformat(text).astimezone(UTC)
        except (ValueError, OverflowError):
            raise ValueError(f"{text!r} is not a time; write 90s, 5m, 2h, 1d or 2026-01-31T10:00:00Z") from None
        return format_time(moment.timestamp())
    seconds = int(match[1]) * {"s": 1, "m": 60, "h": 3600, "d": 86400}[match[2]]
    return format_time(max(0.0, (now or datetime.now(UTC)).timestamp() - seconds))
