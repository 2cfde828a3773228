"""A log that is written to standard output, to be collected by a container runtime or by systemd.

A background thread writes the lines, so the node never waits for the reader. If the reader is too slow, lines are
dropped, and the log then reports how many.
"""

import atexit
import os
import queue
import select
import threading
from contextlib import suppress

_LINES_MAX = 20_000
_DRAIN_TIMEOUT_S = 2.0


class LogStream:
    """Writes lines to a file descriptor. It supports one writer. No method raises, and only `close` blocks."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._lines: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        """An empty item ends the thread."""
        self._dropped = 0
        self._thread = threading.Thread(target=self._copy, name="log-stream", daemon=True)
        self._thread.start()
        atexit.register(self.close)

    def write(self, line: bytes) -> None:
        """Queue a complete line, including its line break."""
        if self._lines.qsize() >= _LINES_MAX:
            self._dropped += 1
            return
        if self._dropped:
            self._lines.put(b'{"event":"lines_dropped","level":"warning","count":%d}\n' % self._dropped)
            self._dropped = 0
        self._lines.put(line)

    def flush(self) -> None:
        """Do nothing. structlog calls this after each line."""

    def close(self) -> None:
        """Wait briefly for the reader to consume the remaining lines."""
        atexit.unregister(self.close)
        self._lines.put(b"")
        self._thread.join(_DRAIN_TIMEOUT_S)

    def _copy(self) -> None:
        is_open = True
        with suppress(OSError):  # the reader is gone
            while is_open:
                lines = [self._lines.get(), *(self._lines.get() for _ in range(self._lines.qsize()))]
                is_open = all(lines)
                write_all(self._descriptor, b"".join(lines))


def write_all(descriptor: int, data: bytes) -> None:
    """Write to a pipe that may be non-blocking, and wait for its reader if necessary. Raises OSError.

    Unlike `sys.stdout`, this takes no lock that a blocked thread would hold while the interpreter exits.
    """
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:
            select.select([], [descriptor], [])
