"""The audit log: a permanent record, in JSON lines, of the actions performed at a node and the calls it denied.

Each line contains the time (``at``), the caller's ``certificate`` and ``thumbprint``, the ``user`` if there is
one, the source address (``host``), and the ``action``. Lines are not synced to disk. When the file is full, it is
archived (`nodes.telemetry.archives`).

Only denials are rate limited, because anyone can cause an unlimited number of them. There is a separate limit for
each combination of certificate, user and source address, because all visitors to the console or the HTTP API share
that service's certificate. The next denial that is written reports the number of omitted denials in
``suppressed``.
"""

import asyncio
import json
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple, Protocol

from nodes.common.clock import clock
from nodes.common.scheduling.rate_limits import LeakyBuckets, source_of
from nodes.telemetry import archives
from nodes.telemetry.log_file import LogFile
from nodes.telemetry.logs import format_time, truncate

_DENIAL_BURST = 1000
_DENIALS_PER_S = 1.0
_CALLERS_TRACKED = 10_000


class Actor(Protocol):
    """The caller who performs an action."""

    @property
    def audit_fields(self) -> Mapping[str, str]:
        """The fields that identify the actor in a line."""


class NodeItself:
    """The `Actor` of something that a node does without a call, such as a scheduled closing."""

    @property
    def audit_fields(self) -> Mapping[str, str]:
        """Empty fields, because nobody has presented a certificate."""
        return {"certificate": "", "thumbprint": ""}


class Denial(NamedTuple):
    """A call that was rejected as UNAUTHENTICATED or PERMISSION_DENIED."""

    rpc: str
    peer: str
    thumbprint: str
    code: str
    details: str
    about: Mapping[str, object]
    """Further fields for the line, such as the user and the request."""


class AuditLog:
    """The audit log of one node. Use it from one event loop only.

    The constructor raises `ConfigError` if the file cannot be opened.
    """

    def __init__(
        self, path: Path, retention_days: int | None = None, *, clock: Callable[[], float] = clock.now_s
    ) -> None:
        self._archiver = archives.Archiver(path, retention_days)
        self._file = LogFile(path, archives.MAX_BYTES, rotate=self._archiver.rotate)
        self._clock = clock
        self._pending: list[str] = []
        self._denials = LeakyBuckets(clock, leak_rate=_DENIALS_PER_S, max_keys=_CALLERS_TRACKED)
        self._suppressed = 0

    def record(self, actor: Actor, action: str, /, **fields: object) -> None:
        """Write a line for an action at once. ``fields`` may contain untrusted text."""
        truncated = {name: truncate(value) if isinstance(value, str) else value for name, value in fields.items()}
        self._pending.append(_encode({"at": self._now(), **actor.audit_fields, "action": action, **truncated}))
        self.flush()

    def deny(self, denial: Denial) -> None:
        """Queue a line for a denial, unless the rate limit for its certificate, user and source is exceeded."""
        key = denial.thumbprint, denial.about.get("user"), source_of(str(denial.about.get("host", "")))
        if self._denials.add(key) > _DENIAL_BURST:
            self._denials.add(key, -1)
            self._suppressed += 1
            return
        line = {
            "at": self._now(),
            "certificate": denial.peer,
            "thumbprint": denial.thumbprint,
            "action": "denied",
            "rpc": denial.rpc.rpartition("/")[2],
            "code": denial.code,
            "details": denial.details,
            **denial.about,
        }
        if self._suppressed:
            line["suppressed"], self._suppressed = self._suppressed, 0
        self._put([_encode(line)])

    def _put(self, lines: Iterable[str]) -> None:
        """Queue encoded lines. They are written together when the current iteration of the event loop ends."""
        if not self._pending:
            asyncio.get_running_loop().call_soon(self.flush)
        self._pending.extend(lines)

    def flush(self) -> None:
        """Write the queued lines."""
        if self._pending:
            lines, self._pending = self._pending, []
            self._file.write("".join(lines).encode())

    def close(self) -> None:
        """Write the queued lines, and close the file."""
        self.flush()
        self._file.close()
        self._archiver.close()

    def _now(self) -> str:
        """Return the current time as the value of ``at``."""
        return format_time(round(self._clock() * 1_000_000))


def encode_actor(actor: Actor) -> str:
    """Return the JSON members that identify ``actor``, without braces, for lines that a subclass formats."""
    return _encode_members(*actor.audit_fields.items())


@lru_cache(maxsize=4096)  # The key is not the actor, because a caller contains its token or API key.
def _encode_members(*fields: tuple[str, str]) -> str:
    return _encode(dict(fields))[1:-2]


def _encode(line: Mapping[str, object]) -> str:
    return json.dumps(line, separators=(",", ":")) + "\n"
