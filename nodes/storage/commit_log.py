"""Reads and writes the files of the gateway's commit log, from which `cluster recover` rebuilds a lost database.

Each commit log directory belongs to one process, and contains these files:

    <timeline>.log              the current segment
    <timeline>.log.<time>.zst   the closed segments (`nodes.telemetry.archives`)
    head                        the position of the database, which the log should have reached

A *timeline* is one line of history. A restore starts a new timeline, and so does a recovery that is not exact. The
log of a new timeline starts again from the first entry of the hash chain, so that records from an abandoned
timeline are never replayed.

A segment is a sequence of frames, each of which consists of a length, a CRC-32 and a MessagePack value. The first
frame is a `_Header`, and every other frame is a `Commit`. The CRC is cumulative over the whole log, so a frame
cannot be removed or moved without being detected.

The *head file* reveals a log that has been truncated or has fallen behind the database. It is overwritten in
place, which works even on a full disk. The gateway keeps a second head file next to its audit log, in case the
whole commit log directory fails.

Source: PostgreSQL manual, Continuous Archiving and Point-in-Time Recovery (segments and timelines).
"""

import fcntl
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from io import BufferedIOBase
from pathlib import Path
from struct import Struct as Layout
from zlib import crc32

from msgspec import DecodeError, Struct, json, msgpack
from msgspec.structs import replace

from nodes.common.errors import ConfigError
from nodes.common.location import LogLocation
from nodes.common.platform import boot_id, fsync, fsync_directory
from nodes.common.progress import Progress
from nodes.core.hash_chain import ChainHead, ChainPage, genesis_head
from nodes.core.models import Decision
from nodes.core.records import GATEWAY, LogPosition
from nodes.storage.gateway_changes import RowChange
from nodes.storage.gateway_tables import with_types
from nodes.telemetry import archives

SEGMENT_BYTES = 16 * 1024 * 1024
"""The size at which a segment is closed. The gateway reads the current segment whenever it starts."""
NO_SERIAL = -1
"""The serial number of a log that does not yet contain a complete snapshot of the unchained tables."""

_VERSION = 1
_FRAME = Layout("<II")
_FRAME_BYTES_MAX = 1024 * 1024 * 1024
_HEAD_BYTES = 512
_SEGMENT_NAME = re.compile(r"([0-9]{1,18})\.log")


class Commit(Struct, array_like=True, gc=False):
    """One commit of the gateway, or several commits that were combined while the log was catching up.

    ``serial`` is the serial number (`nodes.storage.gateway_tables`) after the commit.
    """

    serial: int
    decisions: Sequence[Decision] = ()
    chain: ChainPage = ChainPage()
    rows: Sequence[RowChange] = ()


class _Header(Struct):
    """The position of the log before a segment, and its CRC up to there."""

    version: int
    start: LogPosition
    crc: int


_encode, _decode_commit = msgpack.Encoder().encode, msgpack.Decoder(Commit).decode


def advance(position: LogPosition, commit: Commit) -> LogPosition:
    """Return the position after ``commit``."""
    head = commit.chain.entries[-1] if commit.chain.entries else position.head
    return LogPosition(position.timeline, commit.serial, head, position.epoch)


# -- head files -----------------------------------------------------------------


class Head(Struct, frozen=True):
    """The content of a head file. ``boot_id`` shows whether the machine has restarted since it was written."""

    position: LogPosition
    boot_id: str


def read_heads(location: LogLocation) -> dict[Path, Head]:
    """Return the contents of each head file that exists and can be read, keyed by path."""
    heads = {}
    for path in location.head_files:
        with suppress(OSError, DecodeError):
            heads[path] = json.decode(path.read_bytes(), type=Head)
    return heads


def list_timelines(folder: Path) -> list[int]:
    """Return the timelines that have a segment in a directory, oldest first. Raises OSError."""
    names = (_SEGMENT_NAME.fullmatch(path.name) for path in archives.list_logs(folder))
    return sorted({int(name[1]) for name in names if name})


def find_timeline(folder: Path) -> int:
    """Return the newest timeline that has a segment in a directory, or 0 if there is none. Raises OSError."""
    return max(list_timelines(folder), default=0)


class HeadFile:
    """The writer of one head file. It locks the file, so that two gateways cannot share a log."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor: int | None = None
        self._boot_id = boot_id()

    def open(self) -> bool:
        """Open the file, unless it is already open and still at its path. Return whether it is new and empty.

        Raises `ConfigError` if another gateway has locked the file, and OSError if it cannot be opened.
        """
        if self._descriptor is not None and _is_at(self._descriptor, self._path):
            return False
        self.close()
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            raise ConfigError(
                f"another gateway is writing {self._path}: give each gateway its own directories for the commit"
                " log and the audit log"
            ) from None
        fsync_directory(self._path.parent)
        return not os.fstat(self._descriptor).st_size

    def write(self, position: LogPosition, *, sync: bool) -> None:
        """Overwrite the file, if it is open. Raises OSError."""
        if self._descriptor is not None:
            os.pwrite(self._descriptor, json.encode(Head(position, self._boot_id)).ljust(_HEAD_BYTES), 0)
            if sync:
                fsync(self._descriptor)

    def close(self) -> None:
        """Close the file, which releases the lock."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


def _is_at(descriptor: int, path: Path) -> bool:
    return path.exists() and os.path.samestat(path.stat(), os.fstat(descriptor))


# -- reading --------------------------------------------------------------------


class LogDamaged(Exception):
    """A segment cannot be read beyond a certain point.

    ``is_torn`` is True if the segment ends in the middle of a frame.
    """

    def __init__(self, message: str, *, is_torn: bool = False) -> None:
        super().__init__(message)
        self.is_torn = is_torn


class _SegmentReader:
    """Reads one segment. ``crc`` and ``offset`` are those after the last intact frame. Raises `LogDamaged`."""

    def __init__(self, stream: BufferedIOBase, name: Path) -> None:
        self.crc = self.offset = 0
        self._stream = stream
        self._name = name
        try:
            self.header = msgpack.decode(self._read_frame() or b"", type=_Header)
        except DecodeError:
            raise LogDamaged(f"{name} has no header", is_torn=not self.offset) from None
        if self.header.version != _VERSION:
            raise LogDamaged(f"{name} was written by a later release")

    def frames(self) -> Iterator[bytes]:
        """Yield the encoded commits."""
        return iter(self._read_frame, None)

    def _read_frame(self) -> bytes | None:
        if not (prefix := self._stream.read(_FRAME.size)):
            return None
        size, crc = _FRAME.unpack(prefix) if len(prefix) == _FRAME.size else (1, 0)
        if size <= _FRAME_BYTES_MAX and len(data := self._stream.read(size)) < size:
            raise LogDamaged(f"{self._name} ends in the middle of a record, at byte {self.offset:,}", is_torn=True)
        if not 0 < size <= _FRAME_BYTES_MAX or crc32(data, self.crc) != crc:
            raise LogDamaged(f"{self._name} has a wrong checksum at byte {self.offset:,}")
        self.crc, self.offset = crc, self.offset + _FRAME.size + size
        return data


def list_segments(folder: Path, timeline: int, entry: int = 0) -> list[Path]:
    """Return the segments of a timeline, oldest first, omitting any that end before chain entry ``entry``.

    The omitted segments are not read, and only the headers of the others are. Raises OSError.
    """
    segments = archives.list_files(folder / f"{timeline}.log")
    for index in reversed(range(len(segments) if entry else 0)):
        with suppress(LogDamaged, OSError), archives.open_file(segments[index]) as stream:
            if _SegmentReader(stream, segments[index]).header.start.head.number < entry:
                return segments[index:]
    return segments


def read_log(segments: Sequence[Path], label: str = "reading the commit log") -> Iterator[LogPosition | Commit]:
    """Yield the position at which the first of the ``segments`` starts, and then yield every commit.

    Progress is shown under ``label``. If a commit is damaged or does not follow the previous commit, `LogDamaged`
    is raised after all earlier commits have been yielded.
    """
    crc: int | None = None
    with Progress(label, sum(map(_estimate_bytes, segments))) as progress:
        for file in segments:
            with _explain_damage(file), archives.open_file(file) as stream:
                segment, left_bytes = _SegmentReader(stream, file), _estimate_bytes(file)
                if crc is None:
                    yield segment.header.start
                elif segment.header.crc != crc:
                    raise LogDamaged(f"the segment before {file} is missing or truncated")
                for frame in segment.frames():
                    commit = _decode_commit(frame)
                    commit.rows = with_types(commit.rows)
                    yield commit
                    progress.advance(done_bytes := min(_FRAME.size + len(frame), left_bytes))
                    left_bytes -= done_bytes
                crc = segment.crc


def _estimate_bytes(segment: Path) -> int:
    """Return the size of a segment. A compressed segment does not record it, but was closed at the limit."""
    try:
        return segment.stat().st_size
    except OSError:
        return SEGMENT_BYTES


@contextmanager
def _explain_damage(segment: Path) -> Iterator[None]:
    try:
        yield
    except DecodeError as error:
        raise LogDamaged(f"{segment} contains a record that a gateway would never write ({error})") from error
    except OSError as error:
        raise LogDamaged(f"{segment} cannot be read: {error.strerror}" if error.errno else str(error)) from error


# -- writing --------------------------------------------------------------------


class LogWriter:
    """Appends commits to the log of one timeline. ``end`` is the position after the last intact commit.

    The constructor only reads the log, so call `open` before appending. Any method can raise OSError, after which
    only `close` may be called.
    """

    def __init__(self, folder: Path, timeline: int) -> None:
        self.end = LogPosition(timeline, NO_SERIAL, genesis_head(GATEWAY))
        self._path = folder / f"{timeline}.log"
        self._crc = self._size = 0
        self._descriptor: int | None = None
        self._archiver: archives.Archiver | None = None
        for file in reversed(archives.list_files(self._path)):
            if self._find_end(file):
                break

    def _find_end(self, file: Path) -> bool:
        """Continue after the last intact frame of a segment. Return False if the segment has no header."""
        frames: list[bytes] = []
        segment = None
        with suppress(LogDamaged), archives.open_file(file) as stream:
            segment = _SegmentReader(stream, file)
            frames += segment.frames()
        if segment is None:
            return False
        try:
            serial = _decode_commit(frames[-1]).serial if frames else segment.header.start.serial
            heads: Iterator[ChainHead] = (
                entry for frame in reversed(frames) for entry in reversed(_decode_commit(frame).chain.entries)
            )
            self.end = replace(self.end, serial=serial, head=next(heads, segment.header.start.head))
        except DecodeError as error:
            raise OSError(
                f"{file} contains a record that a gateway would never write: move the commit log's directory away"
            ) from error
        self._crc, self._size = segment.crc, segment.offset if file == self._path else 0
        return True

    def open(self) -> None:
        """Prepare to append. This truncates the log at ``end``, because the database can supply the rest again."""
        self._archiver = self._archiver or archives.Archiver(self._path)
        self._descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        os.ftruncate(self._descriptor, self._size)
        if not self._size:
            header, self._crc = _Header(_VERSION, self.end, self._crc), 0
            self._write(_encode(header))
            fsync_directory(self._path.parent)

    @property
    def is_in_place(self) -> bool:
        """Whether the open segment is still at its path, and has not been moved or deleted."""
        return self._descriptor is not None and _is_at(self._descriptor, self._path)

    def append(self, commit: Commit) -> None:
        """Write a commit with one system call, so that it survives if the process is killed."""
        if self._size >= SEGMENT_BYTES:
            assert self._archiver is not None
            self.sync()
            self._close_segment()
            self._archiver.rotate()
            self._size = 0
            self.open()
        self._write(_encode(commit))
        self.end = advance(self.end, commit)

    def sync(self) -> None:
        """Make everything that was appended survive a power failure."""
        assert self._descriptor is not None
        fsync(self._descriptor)

    def duplicate(self) -> int:
        """Return a new file descriptor for the segment, so that a thread can sync it. The caller must close it."""
        assert self._descriptor is not None
        return os.dup(self._descriptor)

    def close(self) -> None:
        """Close the segment."""
        if self._archiver is not None:
            self._archiver.close()
        self._close_segment()

    def _close_segment(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            with suppress(OSError):
                os.close(descriptor)

    def _write(self, data: bytes) -> None:
        assert self._descriptor is not None
        self._crc = crc32(data, self._crc)
        frame = _FRAME.pack(len(data), self._crc) + data
        self._size += len(frame)
        while frame:
            frame = frame[os.write(self._descriptor, frame) :]
