"""A node's event log: JSON, one object a line, made to be searched by payment id.

Each line is handed to the system at once, so a killed process loses none (`nodes.telemetry.rotating_file`).
Any text
stays on one line, since JSON escapes line breaks and control characters. Message fields marked ``sensitive`` in
the .proto files never get here, and long values are truncated (`describe`), so nobody can fill the log with
requests.
"""

import json
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import Any
from uuid import UUID

import orjson
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from interbank.v1 import access_pb2
from nodes.core.models import Contradiction
from nodes.core.validation import format_payment_id
from nodes.telemetry.rotating_file import RotatingFile

_context: ContextVar[Mapping[str, Any]] = ContextVar("log_context", default={})  # noqa: B039 - never written to
_UUID_BYTES = 16
_TEXT_MAX = 256
STARS = "***"
"""Shown in place of a secret."""


class EventLog:
    """The log of one node. Each line contains ``bound`` and the fields given to `use_context`."""

    def __init__(self, file: RotatingFile, **bound: Any) -> None:
        self._file = file
        self._bound = bound

    def bind(self, **more: Any) -> "EventLog":
        """Return a log to the same file with ``more`` in each line."""
        return EventLog(self._file, **self._bound, **more)

    def info(self, event: str, /, **fields: Any) -> None:
        """Log a normal event."""
        self._write("info", event, fields)

    def warning(self, event: str, /, **fields: Any) -> None:
        """Log an event that may need attention."""
        self._write("warning", event, fields)

    def error(self, event: str, /, **fields: Any) -> None:
        """Log an error of this node."""
        self._write("error", event, fields)

    def critical(self, event: str, /, **fields: Any) -> None:
        """Log an event that needs an operator."""
        self._write("critical", event, fields)

    def _write(self, level: str, event: str, fields: dict[str, Any]) -> None:
        at = format_time(time.time_ns() // 1000)
        line = {**_context.get(), **self._bound, **fields, "event": event, "level": level, "ts": at}
        self._file.write(_encode(line) + b"\n")


def open_event_log(path: Path, node: str) -> EventLog:
    """Return the log of one node; raises `Unusable`."""
    return EventLog(RotatingFile(path), node=node)


def use_context(fields: Mapping[str, Any]) -> None:
    """Add ``fields`` to every line that this task, and any task that it starts, writes from now on.

    One context variable for all fields, not one for each, since they are looked up for every line.
    """
    _context.set(fields)


def current_context() -> Mapping[str, Any]:
    """Return the fields that are added to every line now."""
    return _context.get()


def describe(message: Message) -> dict[str, Any]:
    """Return the set fields of a message in a form fit for a log.

    Sensitive fields become stars, repeated ones their length. Long ones are truncated, and bytes are shown as UUID
    or hex.
    """
    return {field.name: _shower(field)(value) for field, value in message.ListFields()}


def count_items(message: Message) -> dict[str, int]:
    """Return the length of each repeated field of a message, for one line a batch.

    A message of columns counts as one such field, since all its columns are equally long.
    """
    counts = {}
    for field, value in message.ListFields():
        items = value if field.is_repeated else _first_column(field, value)
        if items is not None:
            counts[field.name] = len(items)
    return counts


def log_contradiction(log: EventLog, found: Contradiction) -> None:
    """Log, as critical, that two records cannot both be true."""
    log.critical(
        "contradiction",
        payment_id=format_payment_id(found.payment_id),
        payer=found.payer,
        epoch=found.epoch,
        said=found.received,
        recorded=found.recorded,
    )


def _first_column(field: FieldDescriptor, value: Any) -> Any:
    columns = value.ListFields() if field.message_type is not None else ()
    return columns[0][1] if columns and columns[0][0].is_repeated else None


@lru_cache(maxsize=4096)
def _shower(field: FieldDescriptor) -> Callable[[Any], Any]:
    """Return the function that formats a field. Cached, since it is needed for every field of every request."""
    if field.GetOptions().Extensions[access_pb2.sensitive]:
        return lambda _: STARS
    if field.is_repeated:
        return len
    if field.enum_type is not None:
        names = {number: found.name for number, found in field.enum_type.values_by_number.items()}
        return lambda value: names.get(value, value)
    return _show_value


def _show_value(value: Any) -> Any:
    if isinstance(value, Timestamp):
        return format_time(value.seconds * 1_000_000 + value.nanos // 1000)
    if isinstance(value, Message):
        return describe(value)
    if isinstance(value, bytes):
        return str(UUID(bytes=value)) if len(value) == _UUID_BYTES else shorten(value[:_TEXT_MAX].hex())
    return shorten(value) if isinstance(value, str) else value


def shorten(text: str) -> str:
    """Truncate a text that is too long for a log."""
    return text if len(text) <= _TEXT_MAX else text[:_TEXT_MAX] + "..."


def _encode(line: dict[str, Any]) -> bytes:
    """Return ASCII-only JSON: other characters, too, may control a terminal."""
    with suppress(TypeError):  # a text that is not valid Unicode, as file names may be
        encoded = orjson.dumps(line, default=str)
        if encoded.isascii():
            return encoded
    return json.dumps(line, default=str, separators=(",", ":")).encode()


@lru_cache(maxsize=64)  # all decisions of a turn share one time
def format_time(at_us: int) -> str:
    """Return a time in microseconds since 1970 in the format of all lines."""
    return f"{_format_second(at_us // 1_000_000)}.{at_us % 1_000_000:06}Z"


@lru_cache(maxsize=2)
def _format_second(at_s: int) -> str:
    return datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%dT%H:%M:%S")
