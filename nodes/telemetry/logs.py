"""A node's event log, which writes structlog events as JSON lines and formats protobuf messages safely.

Every line contains ``ts``, ``level``, ``event`` and ``node``. A line that is written while a call is being served
also contains the call's ``request_id``. Lines are pure ASCII, so logged text cannot forge a line or send control
codes to a terminal.
"""

import json
import logging
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import Any, BinaryIO, cast
from uuid import UUID

import msgspec
import structlog
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp
from structlog.typing import EventDict, FilteringBoundLogger, Processor

from interbank.api_key_format import redact_api_keys
from interbank.names import Identity
from interbank.v1 import access_pb2
from nodes.common.journal import PRIORITY_PREFIXES, is_journal
from nodes.core.models import Contradiction
from nodes.core.validation import format_payment_id
from nodes.telemetry.log_file import LogFile
from nodes.telemetry.log_stream import LogStream

type EventLog = FilteringBoundLogger
"""A structlog logger: ``log.info("event_name", key=value)``, also ``warning``, ``error`` and ``critical``."""

STDOUT = Path("-")
_MASK = "***"
_SECONDS_MAX = int(datetime(9999, 1, 1, tzinfo=UTC).timestamp())
_UUID_BYTES = 16
_TEXT_MAX = 256
_ENCODER = msgspec.json.Encoder(enc_hook=str)


def open_event_log(path: Path, node: str) -> EventLog:
    """Return the log of ``node``, which writes to a rotating file or to `STDOUT`. Raises `ConfigError`."""
    if path != STDOUT:
        return event_log(cast(BinaryIO, LogFile(path))).bind(node=node)
    stdout = sys.stdout.fileno()
    return event_log(cast(BinaryIO, LogStream(stdout)), for_journal=is_journal(stdout)).bind(node=node)


def event_log(file: BinaryIO, *, for_journal: bool = False) -> EventLog:
    """Return a log that writes to ``file``. For the journal, each line begins with its priority."""
    processors: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        _render_for_journal if for_journal else _render,
    ]
    logger = structlog.wrap_logger(
        structlog.BytesLogger(file), processors, structlog.make_filtering_bound_logger(logging.INFO)
    )
    return cast(EventLog, logger.bind())


def _render(_logger: object, _level: str, event: EventDict) -> bytes:
    # structlog's TimeStamper omits the fraction of a whole second, so its timestamps do not sort as text.
    if "ts" not in event:
        event["ts"] = format_time(time.time_ns() // 1000)
    with suppress(TypeError, UnicodeError):  # msgspec rejects invalid Unicode, which file names may contain
        encoded = _ENCODER.encode(event)
        if encoded.isascii():
            return encoded
    return json.dumps(event, default=str, separators=(",", ":")).encode()


def _render_for_journal(logger: object, level: str, event: EventDict) -> bytes:
    return PRIORITY_PREFIXES[event["level"]].encode() + _render(logger, level, event)


@lru_cache(maxsize=64)  # all decisions of a batch have the same time
def format_time(at_us: int) -> str:
    """Format a Unix time in microseconds as RFC 3339 in UTC."""
    return f"{_format_second(at_us // 1_000_000)}.{at_us % 1_000_000:06}Z"


@lru_cache(maxsize=2)
def _format_second(at_s: int) -> str:
    return datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%dT%H:%M:%S")


def peer_name(identity: Identity) -> str:
    """Format an identity for the logs, as in ``payments.local/bank/HDFC``."""
    return f"{identity.cluster}/{identity.path}"


def truncate(text: str) -> str:
    """Truncate untrusted text so that it cannot fill a log, and mask any API key in it."""
    text = redact_api_keys(text)
    return text if len(text) <= _TEXT_MAX else text[:_TEXT_MAX] + "..."


def log_contradiction(log: EventLog, found: Contradiction) -> None:
    """Log a critical event which reports that two records of a payment contradict each other."""
    log.critical(
        "contradiction",
        payment_id=format_payment_id(found.payment_id),
        payer=found.initiator,
        epoch=found.epoch,
        received=found.received,
        recorded=found.recorded,
    )


# -- protobuf messages ------------------------------------------------------------


def describe(message: Message) -> dict[str, Any]:
    """Return the fields that are set in a message, for a log.

    Fields marked ``sensitive`` in the .proto files are masked. Repeated fields are replaced by their length, long
    text is truncated, and bytes become a UUID or hexadecimal.
    """
    return {field.name: _formatter(field)(value) for field, value in message.ListFields()}


def count_items(message: Message) -> dict[str, int]:
    """Return the length of each repeated field of a message.

    A nested message that consists of parallel repeated fields (columns) counts as one field, whose length is the
    length of its first column.
    """
    counts = {}
    for field, value in message.ListFields():
        if field.is_repeated:
            counts[field.name] = len(value)
        elif field.message_type is not None and (columns := value.ListFields()) and columns[0][0].is_repeated:
            counts[field.name] = len(columns[0][1])
    return counts


@lru_cache(maxsize=4096)
def _formatter(field: FieldDescriptor) -> Callable[[Any], Any]:
    if field.GetOptions().Extensions[access_pb2.sensitive]:
        return lambda _: _MASK
    if field.is_repeated:
        return len
    if field.enum_type is not None:
        names = {number: value.name for number, value in field.enum_type.values_by_number.items()}
        return lambda number: names.get(number, number)
    return _format_value


def _format_value(value: Any) -> Any:
    if isinstance(value, str):
        return truncate(value)
    # A request can have a time that no calendar has, and must be logged all the same.
    if isinstance(value, Timestamp) and 0 <= value.seconds < _SECONDS_MAX:
        return format_time(value.seconds * 1_000_000 + value.nanos // 1000)
    if isinstance(value, Message):
        return describe(value)
    if isinstance(value, bytes):
        return str(UUID(bytes=value)) if len(value) == _UUID_BYTES else truncate(value[:_TEXT_MAX].hex())
    return value
