"""The supervisor's events. All of them are written to logs/supervisor.log, and the latest stay in memory.

An event has the keys ``time`` (RFC 3339), ``node`` (empty for the supervisor itself), ``event`` (an `EventCode`)
and ``text``. An event that reports why a process is not serving also has a ``reason_code`` (a `ReasonCode`).
"""

import asyncio
import json
import logging
import time
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import suppress
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Protocol

from nodes.common.failpoints import failpoint
from nodes.control.codes import EventCode, ReasonCode
from nodes.telemetry.log_reader import format_time

SupervisorEvent = dict[str, str]

HISTORY_MAX = 1000
_FILE_MAX_BYTES = 4 * 1024 * 1024


class RecordEvent(Protocol):
    """The function through which the parts of the supervisor report their events."""

    def __call__(self, node: str, event: EventCode, text: str, reason_code: ReasonCode = ..., /) -> object:
        """Record an event."""


class EventRecorder:
    """Stores events, and streams them to the commands that follow them."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._file = RotatingFileHandler(path, maxBytes=_FILE_MAX_BYTES, backupCount=2, encoding="utf-8")
        self._history: deque[SupervisorEvent] = deque(maxlen=HISTORY_MAX)
        self._followers: set[asyncio.Queue[SupervisorEvent]] = set()

    def write(
        self, node: str, event: EventCode, text: str, reason_code: ReasonCode = ReasonCode.NONE
    ) -> SupervisorEvent:
        """Record an event and return it."""
        entry = {"time": format_time(time.time()), "node": node, "event": event, "text": text}
        if reason_code:
            entry["reason_code"] = reason_code
        self._history.append(entry)
        failpoint("supervisor.event.before-write")
        self._file.emit(logging.makeLogRecord({"msg": json.dumps(entry, ensure_ascii=False)}))
        for queue in self._followers:
            queue.put_nowait(entry)
        return entry

    async def read(self, count: int, *, follow: bool) -> AsyncGenerator[SupervisorEvent]:
        """Yield the latest ``count`` events, oldest first. With ``follow``, then yield each new event too."""
        queue: asyncio.Queue[SupervisorEvent] = asyncio.Queue()
        self._followers.add(queue)
        try:
            for entry in list(self._history)[-count:] if count > 0 else ():
                yield entry
            while follow:
                yield await queue.get()
        finally:
            self._followers.discard(queue)

    def close(self) -> None:
        """Close the file. Events that did not fit on a full disk are lost."""
        with suppress(OSError):
            self._file.close()
