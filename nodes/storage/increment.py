"""The file in which an incremental backup stores the records that one node has written since the previous backup.

The file consists of JSON lines, compressed with Zstandard. The first line contains everything except the node's
decisions or journal entries and its hash chain, for example the accounts and the users. This line is complete in
every file, so a restore uses the line from the last file. Each further line contains a page of records or a page
of the hash chain.
"""

import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar

from msgspec import DecodeError, json
from msgspec.structs import fields, replace

from nodes.common.platform import fsync
from nodes.common.progress import Progress
from nodes.core.hash_chain import ChainHead, ChainPage
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account, Entry, Hold
from nodes.core.models import Contradiction, Decision, Record
from nodes.core.records import (
    BankRecords,
    Chain,
    GatewayRecords,
    LogPosition,
    Recovery,
    RegisteredFile,
    RegistryRecords,
)
from nodes.core.settlement import Window
from nodes.storage.copy import chain_pages
from nodes.storage.errors import DatabaseError

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

Line = TypeVar("Line")

_PAGE_OF_RECORDS, _PAGE_OF_CHAIN = b"[", b"{"
"""The first byte of a line."""


class _GatewayState(Record, frozen=True):
    """The fields of `GatewayRecords` that are not streams."""

    epoch: int
    count: int
    contradictions: Sequence[Contradiction]
    resolutions: Sequence[Resolution]
    recoveries: Sequence[Recovery]
    registry: RegistryRecords
    windows: Sequence[Window]
    files: Sequence[RegisteredFile]
    position: LogPosition


class _BankState(Record, frozen=True):
    """The fields of `BankRecords` that are not streams."""

    name: str
    count: int
    accounts: Sequence[Account]
    holds: Sequence[Hold]
    has_outbox: bool


State = TypeVar("State", _GatewayState, _BankState)


def write_increment(records: GatewayRecords | BankRecords, path: Path) -> None:
    """Write ``records`` durably to a new file at ``path``, which only its owner can read. Raises `OSError`."""
    state: type[Record]
    pages: Iterable[Sequence[Decision | Entry]]
    if isinstance(records, GatewayRecords):
        state, pages = _GatewayState, records.decisions()
    else:
        state, pages = _BankState, records.entries()
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb") as file:
        with zstd.open(file, "wb") as compressing, Progress(f"writing {path.name}", records.count) as progress:
            first = _select_fields(records, state)
            for line in chain([first], progress.track(pages), chain_pages(records.chain)):
                compressing.write(json.encode(line) + b"\n")
        file.flush()
        fsync(file.fileno())


def read_gateway_increments(paths: Sequence[Path], start: ChainHead) -> GatewayRecords:
    """Return the gateway's records from consecutive files. The first file begins after chain entry ``start``.

    If a file cannot be read, `DatabaseError` is raised, either by this function or when the records are iterated.
    """
    state = _read_last_state(paths, _GatewayState)
    actions = state.recoveries, state.resolutions, state.windows, state.registry.changes
    return GatewayRecords(
        decisions=lambda: _read_pages(paths, _PAGE_OF_RECORDS, list[Decision]),
        chain=_read_chain(paths, start).with_actions(*actions),
        **_select_fields(state, _GatewayState),
    )


def read_bank_increments(paths: Sequence[Path], start: ChainHead) -> BankRecords:
    """Like `read_gateway_increments`, for a bank."""
    state = _read_last_state(paths, _BankState)
    return BankRecords(
        entries=lambda: _read_pages(paths, _PAGE_OF_RECORDS, list[Entry]),
        chain=_read_chain(paths, start),
        **_select_fields(state, _BankState),
    )


def _select_fields(source: object, state: type[Record]) -> dict[str, Any]:
    return {field.name: getattr(source, field.name) for field in fields(state)}


def _read_chain(paths: Sequence[Path], start: ChainHead) -> Chain:
    def pages() -> Iterator[ChainPage]:
        return _read_pages(paths, _PAGE_OF_CHAIN, ChainPage)

    return Chain(
        entries=lambda: (entry for page in pages() for entry in page.entries),
        checkpoints=lambda: (checkpoint for page in pages() for checkpoint in page.checkpoints),
        start=start,
    )


def _read_last_state(paths: Sequence[Path], kind: type[State]) -> State:
    """Return the first line of the last file, with the number of records in all files."""
    count = 0
    for path in paths:
        state = _decode(path, next(_read_lines(path), b""), kind)
        count += state.count
    return replace(state, count=count)


def _read_pages(paths: Sequence[Path], first_byte: bytes, kind: type[Line]) -> Iterator[Line]:
    for path in paths:
        lines = _read_lines(path)
        next(lines, None)
        yield from (_decode(path, line, kind) for line in lines if line.startswith(first_byte))


def _read_lines(path: Path) -> Iterator[bytes]:
    try:
        with zstd.open(path, "rb") as file:
            yield from file
    except (OSError, EOFError, zstd.ZstdError) as error:
        raise DatabaseError(f"{path} cannot be read: {error}") from error


def _decode(path: Path, line: bytes, kind: type[Line]) -> Line:
    try:
        return json.decode(line, type=kind)
    except DecodeError as error:
        raise DatabaseError(f"{path} cannot be read: {error}") from error
