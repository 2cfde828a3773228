"""Logs failed handshakes, which gRPC does not report to Python but prints on stderr, each on a line.

So a node reads its own output from the file that its starter gave it as stderr, and logs at most one line a
second, with the number of failures and their reasons. gRPC does not print who the client was. If stderr is not a
file, as in a terminal, its reader sees gRPC's own messages.
"""

import asyncio
import os
import re
import stat
from collections import Counter
from contextlib import suppress

from nodes.telemetry.logs import EventLog

_LOOK_EVERY_S = 1.0
_READ_MAX = 1024 * 1024
_FAILED = re.compile(
    rb"Handshake failed with error [^\n]*?OPENSSL_internal:"
    rb"(?P<error>[A-Z0-9_]{1,80})(: (?P<detail>[a-z ]{1,80})\n)?"
)
"""If a certificate fails a check, a few words by OpenSSL say why. Nothing in them comes from the peer."""


class FailedHandshakes:
    """Logs the failed handshakes of one process to ``log``."""

    def __init__(self, log: EventLog, descriptor: int = 2) -> None:
        self._log = log
        self._descriptor = descriptor
        found = os.fstat(descriptor)
        self._is_file = stat.S_ISREG(found.st_mode)
        self._read_to = found.st_size

    async def run(self) -> None:
        """Look once a second, until cancelled; return at once if stderr is not a file."""
        while self._is_file:
            await asyncio.sleep(_LOOK_EVERY_S)
            # A read that fails now is no reason to end a node.
            with suppress(OSError):
                self.look()

    def look(self) -> None:
        """Log the failures since the last look."""
        reasons = Counter(map(_explain, _FAILED.finditer(self._read_new())))
        if reasons:
            self._log.warning("handshakes_failed", count=reasons.total(), reasons=dict(reasons.most_common()))

    def _read_new(self) -> bytes:
        size = os.fstat(self._descriptor).st_size
        begins, self._read_to = self._read_to, size
        if size <= begins:
            return b""  # or the file was truncated, and some of it is gone
        file = os.open(f"/proc/self/fd/{self._descriptor}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            begins = max(begins, size - _READ_MAX)
            content = os.pread(file, size - begins, begins)
        finally:
            os.close(file)
        # Leave an incomplete last line for the next look.
        whole = content[: content.rfind(b"\n") + 1]
        self._read_to = begins + len(whole)
        return whole


def _explain(found: re.Match[bytes]) -> str:
    """Return OpenSSL's name for an error, with the reason if a certificate was at fault."""
    error, detail = found["error"].decode(), (found["detail"] or b"").decode()
    return f"{error}: {detail}" if detail else error
