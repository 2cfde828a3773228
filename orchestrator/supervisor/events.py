"""The supervisor's events: the latest in memory, all of them in logs/supervisor.log.

An event is a flat dict: ``time`` (UTC, RFC 3339), ``node`` (empty for the supervisor
itself), ``event`` (one word) and ``text`` (one line for people).
"""

import asyncio
import json
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from logging.handlers import RotatingFileHandler
from pathlib import Path

from nodes.common.failpoints import failpoint
from orchestrator.output.formats import format_time

Entry = dict[str, str]
Report = Callable[[str, str, str], None]
"""Reports an event: its ``node``, ``event`` and ``text``."""

_KEPT = 1000
_FILE_MAX_BYTES = 4 * 1024 * 1024
_QUEUED_MAX = 4 * _KEPT


class Journal:
    """Keeps events; `follow` streams new ones."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._file = RotatingFileHandler(path, maxBytes=_FILE_MAX_BYTES, backupCount=2, encoding="utf-8")
        self._recent: deque[Entry] = deque(maxlen=_KEPT)
        self._followers: set[asyncio.Queue[Entry]] = set()

    def write(self, node: str, event: str, text: str) -> Entry:
        """Record an event and pass it to the followers; one that lags too far loses events but never blocks."""
        entry = {"time": format_time(time.time()), "node": node, "event": event, "text": text}
        self._recent.append(entry)
        failpoint("supervisor.event.before-write")
        self._file.emit(logging.makeLogRecord({"msg": json.dumps(entry, ensure_ascii=False)}))
        for queue in self._followers:
            if queue.qsize() < _QUEUED_MAX:
                queue.put_nowait(entry)
        return entry

    def recent(self, count: int) -> list[Entry]:
        """Return the latest events, oldest first."""
        return list(self._recent)[-count:] if count > 0 else []

    async def follow(self, count: int) -> AsyncIterator[Entry]:
        """Yield the latest events, then every new one."""
        queue: asyncio.Queue[Entry] = asyncio.Queue()
        self._followers.add(queue)
        try:
            for entry in self.recent(count):
                yield entry
            while True:
                yield await queue.get()
        finally:
            self._followers.discard(queue)

    def close(self) -> None:
        """Close the file; events that it had no room for are lost."""
        with suppress(OSError):
            self._file.close()
