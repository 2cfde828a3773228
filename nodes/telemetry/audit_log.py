"""A permanent record of who did what at a node, and who was denied what, as JSON lines.

A line names the certificate of the caller with its thumbprint, the user behind it, and the action: a login, a
logout, an auditor reading a user's accounts, a bank's new address, a settlement by hand, or a denial. The gateway
also writes one for each payment (`nodes.gateway.audit_log`).

Lines are not synced, since none is a promise to anybody. A full file is renamed to its timestamp and kept. Only
denials are limited in number, for each certificate separately: anybody can cause any number of them, and a client
whose login has ended often does. The next line says how many were left out.
"""

import asyncio
import json
import time
from collections.abc import Callable, Iterable
from functools import lru_cache
from pathlib import Path
from typing import Any

from nodes.common.limits import LeakyBuckets
from nodes.rpc.access import Denial
from nodes.rpc.context import Caller
from nodes.telemetry.call_log import name_peer
from nodes.telemetry.logs import format_time, shorten
from nodes.telemetry.rotating_file import RotatingFile

_FILE_BYTES_MAX = 64 * 1024 * 1024
_DENIALS_AT_ONCE = 1000
_DENIALS_EACH_S = 1.0
_DENIED_MAX = 1000


class AuditLog:
    """The open file. For one event loop. The constructor raises `Unusable`."""

    def __init__(self, path: Path, *, clock: Callable[[], float] = time.time) -> None:
        self._file = RotatingFile(path, _FILE_BYTES_MAX, keeps_all=True)
        self._clock = clock
        self._lines: list[str] = []
        self._denials = LeakyBuckets(clock, leak_rate=_DENIALS_EACH_S, max_keys=_DENIED_MAX)
        self._denials_left_out = 0

    def note(self, caller: Caller, did: str, **more: Any) -> None:
        """Write any other action at once. ``more`` may contain text from untrusted sources."""
        known = f'{{"at":"{self.now()}",{describe_caller(caller)},"did":{json.dumps(did)}'
        self._lines.append(f"{known}{_describe_more(more)}}}\n")
        self.flush()

    def deny(self, denial: Denial) -> None:
        """Record a denial."""
        if self._denials.add(denial.thumbprint) > _DENIALS_AT_ONCE:
            self._denials.add(denial.thumbprint, -1)
            self._denials_left_out += 1
            return
        line = {
            "at": self.now(),
            "certificate": denial.peer,
            "thumbprint": denial.thumbprint,
            "did": "denied",
            "rpc": denial.rpc.rpartition("/")[2],
            "code": denial.code,
            "details": denial.details,
            **denial.about,
        }
        if self._denials_left_out:
            line["left_out_before"] = self._denials_left_out
            self._denials_left_out = 0
        self.put([json.dumps(line) + "\n"])

    def flush(self) -> None:
        """Write the collected lines to the file."""
        if self._lines:
            lines, self._lines = self._lines, []
            self._file.write("".join(lines).encode())

    def close(self) -> None:
        """Write the remaining lines, and close the file."""
        self.flush()
        self._file.close()

    def now(self) -> str:
        """Return the current time in the format of the lines."""
        return format_time(round(self._clock() * 1_000_000))

    @property
    def error(self) -> str:
        """Return why lines cannot be written now; empty if they can."""
        return self._file.error

    @property
    def has_lines(self) -> bool:
        """Return whether lines are waiting to be written."""
        return bool(self._lines)

    def put(self, lines: Iterable[str]) -> None:
        """Queue complete lines, which are written together after this iteration of the loop."""
        if not self._lines:
            asyncio.get_running_loop().call_soon(self.flush)
        self._lines.extend(lines)


@lru_cache(maxsize=4096)
def describe_caller(caller: Caller) -> str:
    """Return the JSON members that identify a caller."""
    known = {"certificate": name_peer(caller.identity), "thumbprint": caller.thumbprint}
    if caller.principal is not None:
        known |= {"user": caller.principal.user, "login": caller.principal.token_id}
    return json.dumps(known, separators=(",", ":"))[1:-1]


def _describe_more(more: dict[str, Any]) -> str:
    shown = {name: shorten(value) if isinstance(value, str) else value for name, value in more.items()}
    return "," + json.dumps(shown, separators=(",", ":"))[1:-1] if shown else ""
