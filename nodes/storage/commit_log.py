"""Reads and writes the files of the gateway's commit log, from which `cluster recover` rebuilds a lost database.

Each commit log directory belongs to one process, and contains these files:

    <timeline>.log              the current segment
    <timeline>.log.<time>.zst   the closed segments (`nodes.telemetry.archives`)
    head                        the position of the database, which the log should have reached
    set-aside-<time>/           segments that the gateway could not authenticate, and therefore did not continue

A *timeline* is one line of history. A recovery starts a new timeline if the old one may have continued elsewhere,
or if it goes back in time. The log of a new timeline starts again from the first entry of the hash chain, so that
records from an abandoned timeline are never replayed.

A segment is a sequence of frames, each of which consists of a length, a CRC-32, a MessagePack value and a *tag*.
The first frame is a `_Header`, and every other frame is a `Commit`. The tag is an HMAC of the timeline, the
previous tag and the value, and a header names the last tag of the previous segment. Without the key, a frame can
therefore not be added, removed or moved. The CRC distinguishes damage from a wrong key, and still detects damage
when the key is lost.

Wherever a ``key`` may be None, None means that the files are read without authentication.

The *head file* reveals a log that has been truncated or has fallen behind the database. It is overwritten in
place, which works even on a full disk. The gateway keeps a second head file next to its audit log, in case the
whole commit log directory fails.
A head file can show that a log is incomplete, but never that it is complete.

Source: PostgreSQL manual, Continuous Archiving and Point-in-Time Recovery (segments and timelines).
"""

import errno
import fcntl
import hmac
import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from enum import Enum, auto
from io import BufferedIOBase
from pathlib import Path
from struct import Struct as Layout
from zlib import crc32

from msgspec import DecodeError, Struct, json, msgpack
from msgspec.structs import replace

from nodes.common.errors import ConfigError
from nodes.common.files import open_regular
from nodes.common.location import LogLocation
from nodes.common.platform import fsync, fsync_directory
from nodes.common.progress import Progress
from nodes.core.history.hash_chain import ChainHead, ChainPage, genesis_head
from nodes.core.history.records import LogPosition
from nodes.core.models import Decision
from nodes.core.process_names import GATEWAY
from nodes.storage.gateway_changes import RowChange
from nodes.storage.gateway_tables import with_types
from nodes.telemetry import archives

SEGMENT_BYTES = 16 * 1024 * 1024
"""The size at which a segment is closed. The gateway reads the current segment whenever it starts."""
NO_SERIAL = -1
"""The serial number of a log that does not yet contain a complete snapshot of the unchained tables."""

_VERSION = 2
_TAG_BYTES = 16
_FRAME = Layout("<II")
_FRAME_BYTES_MAX = 1024 * 1024 * 1024
_HEAD_BYTES = 512
_HEAD_TEXT_BYTES = _HEAD_BYTES - 2 * _TAG_BYTES
_HEAD_ATTEMPTS = 3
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
    """The position of the log before a segment, and the CRC and the tag of the frame there."""

    version: int
    start: LogPosition
    crc: int
    tag: bytes


_encode, _decode_commit = msgpack.Encoder().encode, msgpack.Decoder(Commit).decode


def encode_commit(commit: Commit) -> bytes:
    """Return a commit as the log stores it."""
    return _encode(commit)


def advance(position: LogPosition, commit: Commit) -> LogPosition:
    """Return the position after ``commit``."""
    head = commit.chain.entries[-1] if commit.chain.entries else position.head
    return LogPosition(position.timeline, commit.serial, head, position.epoch)


def _sign(key: bytes, context: bytes, data: bytes) -> bytes:
    return hmac.digest(key, context + data, "sha256")[:_TAG_BYTES]


def _sign_frame(key: bytes, timeline: int, previous_tag: bytes, data: bytes) -> bytes:
    return _sign(key, b"%s %d %s" % (b"commit" if previous_tag else b"segment", timeline, previous_tag), data)


def _sign_head(key: bytes, text: bytes) -> bytes:
    return text + _sign(key, b"head ", text).hex().encode()


# -- head files -----------------------------------------------------------------


class Head(Struct, frozen=True):
    """The contents of a head file."""

    position: LogPosition
    trust_version: int = 0
    """The version of the gateway's `nodes.security.trust_record`, or 0 if it is unknown."""


def read_head(path: Path, key: bytes | None) -> Head | None:
    """Return what a head file shows, or None if the file is missing, unreadable or not authentic."""
    for _ in range(_HEAD_ATTEMPTS):  # A running gateway may be overwriting the file.
        with suppress(OSError), open(path, "rb", opener=open_regular) as file:
            if head := decode_head(file.read(_HEAD_BYTES), key):
                return head
    return None


def decode_head(data: bytes, key: bytes | None) -> Head | None:
    """Return what the bytes of a head file show, or None if they are damaged or not authentic."""
    text = data[:_HEAD_TEXT_BYTES]
    if key is None or (key and hmac.compare_digest(data, _sign_head(key, text))):
        with suppress(DecodeError, UnicodeError):
            return json.decode(text, type=Head)
    return None


def read_heads(location: LogLocation, key: bytes | None) -> dict[Path, Head]:
    """Return the result of `read_head` for each usable head file, keyed by path."""
    return {path: head for path in location.head_files if (head := read_head(path, key))}


class HeadFile:
    """The writer of one head file. It locks the file, so that two gateways cannot share a log."""

    def __init__(self, path: Path, key: bytes) -> None:
        self._path = path
        self._key = key
        self._descriptor: int | None = None
        self.trust_version = 0
        """The `Head.trust_version` to write. Unless it is set, the file keeps its value."""

    @property
    def is_in_place(self) -> bool:
        """Whether the file is open, and has not been moved or deleted."""
        return self._descriptor is not None and _is_at(self._descriptor, self._path)

    def open(self) -> bool:
        """Open the file, unless it is already open and still at its path. Return whether it is new and empty.

        Raises `ConfigError` if another gateway has locked the file, and OSError if it cannot be opened.
        """
        if self.is_in_place:
            return False
        self.close()
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._descriptor = open_regular(self._path, os.O_WRONLY | os.O_CREAT)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            raise ConfigError(
                f"another gateway is writing {self._path}: give each gateway its own directories for the commit"
                " log and the audit log"
            ) from None
        except OSError as error:
            if error.errno not in (
                errno.ENOLCK,
                errno.ENOTSUP,
                errno.ENOSYS,
                errno.EINVAL,
            ):  # a share without locks
                self.close()
                raise
        fsync_directory(self._path.parent)
        if not self.trust_version and (head := read_head(self._path, self._key)):
            self.trust_version = head.trust_version
        return not os.fstat(self._descriptor).st_size

    def write(self, position: LogPosition, *, sync: bool) -> None:
        """Overwrite the file, if it is open. Raises OSError."""
        if self._descriptor is None:
            return
        text = json.encode(Head(position, self.trust_version)).ljust(_HEAD_TEXT_BYTES)
        os.pwrite(self._descriptor, _sign_head(self._key, text), 0)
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


class LogFault(Enum):
    """The reasons why a commit log, or the rest of one, cannot be used."""

    WRONG_KEY = auto()
    DAMAGED = auto()
    """A record is damaged or forged."""
    GAP = auto()
    TORN = auto()
    """The last record is incomplete, as after a crash or while it is being written."""
    DIVERGED = auto()
    """The log records another history than the copy of the database that it should continue."""
    BEHIND = auto()
    """The log ends before that copy does."""


class LogDamaged(Exception):
    """A part of a commit log cannot be trusted."""

    def __init__(
        self, message: str, fault: LogFault = LogFault.DAMAGED, *, is_in_current_segment: bool = False
    ) -> None:
        super().__init__(message)
        self.fault, self.is_in_current_segment = fault, is_in_current_segment


class _SegmentReader:
    """Reads one segment. ``link`` (a CRC and a tag) and ``offset`` are those after the last intact frame.

    The constructor raises `LogDamaged` if the header cannot be trusted. Reading can raise OSError.
    """

    def __init__(self, stream: BufferedIOBase, name: Path, key: bytes | None) -> None:
        self._stream, self._name, self._key = stream, name, key
        self._timeline = int(name.name.partition(".")[0])
        self._crc = self._read_bytes = 0
        if (frame := self._read_frame()) is None:
            raise self._torn()
        payload, is_intact = frame
        data, tag = payload[:-_TAG_BYTES], payload[-_TAG_BYTES:]
        if not is_intact or not (header := _decode_header(data)) or header.start.timeline != self._timeline:
            raise LogDamaged(f"{name} has a damaged or forged header")
        if not self._is_authentic(b"", data, tag):
            raise LogDamaged(
                f"{name} was written with another key, so the key is wrong, or the file belongs to another"
                " cluster or was forged",
                LogFault.WRONG_KEY,
            )
        if header.version > _VERSION:
            raise LogDamaged(f"{name} was written by a later release")
        self.header, self.link, self.offset = header, (self._crc, tag), self._read_bytes

    def frames(self) -> Iterator[bytes | LogDamaged]:
        """Yield each encoded commit, or an error in its place. Raises `LogDamaged` if no next frame is found."""
        previous_tag = self.link[1]
        while frame := self._read_frame():
            payload, is_intact = frame
            data, tag = payload[:-_TAG_BYTES], payload[-_TAG_BYTES:]
            if is_intact and self._is_authentic(previous_tag, data, tag):
                self.link, self.offset = (self._crc, tag), self._read_bytes
                yield data
            else:
                yield self._damaged(self.offset)
            previous_tag = tag

    def _is_authentic(self, previous_tag: bytes, data: bytes, tag: bytes) -> bool:
        if not self._key:  # Anybody could sign with an empty key.
            return self._key is None
        return hmac.compare_digest(tag, _sign_frame(self._key, self._timeline, previous_tag, data))

    def _read_frame(self) -> tuple[bytes, bool] | None:
        """Return the next frame's payload and whether its CRC is correct, or None at the end of the segment."""
        if not (prefix := self._stream.read(_FRAME.size)):
            return None
        if len(prefix) < _FRAME.size:
            raise self._torn()
        size, crc = _FRAME.unpack(prefix)
        if not _TAG_BYTES < size <= _FRAME_BYTES_MAX:
            raise self._damaged(self._read_bytes)
        if len(payload := self._stream.read(size)) < size:
            # A flipped bit in the length also points past the end, but then the whole frame is present.
            is_whole = any(
                crc32(payload[: size ^ (1 << bit)], self._crc) == crc for bit in range(size.bit_length())
            )
            raise self._damaged(self._read_bytes) if is_whole else self._torn()
        is_intact = crc32(payload, self._crc) == crc
        self._crc, self._read_bytes = crc, self._read_bytes + _FRAME.size + size
        return payload, is_intact

    def _damaged(self, offset: int) -> LogDamaged:
        return LogDamaged(
            f"{self._name} has a damaged or forged record at byte {offset:,}",
            is_in_current_segment=bool(_SEGMENT_NAME.fullmatch(self._name.name)),
        )

    def _torn(self) -> LogDamaged:
        fault = LogFault.TORN if _SEGMENT_NAME.fullmatch(self._name.name) else LogFault.DAMAGED
        return LogDamaged(f"{self._name} ends in the middle of a record, at byte {self._read_bytes:,}", fault)


def _decode_header(data: bytes) -> _Header | None:
    try:
        return msgpack.decode(data, type=_Header)
    except DecodeError, UnicodeError, RecursionError:
        return None


def _read_start(segment: Path, key: bytes | None) -> LogPosition | LogFault:
    """Return the position at which a segment starts, or the reason why its header cannot be trusted."""
    try:
        with archives.open_file(segment) as stream:
            return _SegmentReader(stream, segment, key).header.start
    except LogDamaged as error:
        return error.fault
    except OSError:
        return LogFault.DAMAGED


def _list_segments(folder: Path, timeline: int) -> list[Path]:
    return archives.list_files(folder / f"{timeline}.log")


def list_timelines(folder: Path) -> list[int]:
    """Return the timelines that the file names in a directory claim, oldest first. Raises OSError."""
    names = (_SEGMENT_NAME.fullmatch(path.name) for path in archives.list_logs(folder))
    return sorted({int(name[1]) for name in names if name})


def find_timeline(folder: Path, key: bytes | None) -> int:
    """Return the newest timeline that has an authentic segment in a directory, or else 0. Raises OSError."""
    for timeline in reversed(list_timelines(folder)):
        if any(isinstance(_read_start(file, key), LogPosition) for file in _list_segments(folder, timeline)):
            return timeline
    return 0


def read_starts(folder: Path, timeline: int, key: bytes | None) -> Iterator[tuple[Path, LogPosition]]:
    """Yield each authentic segment of a timeline with the position before it, oldest first. Raises OSError."""
    for file in _list_segments(folder, timeline):
        if isinstance(start := _read_start(file, key), LogPosition):
            yield file, start


def read_end(folder: Path, key: bytes | None) -> LogPosition:
    """Return the end of the newest authentic timeline, which is timeline 0 if there is none. Raises OSError."""
    return _find_end(folder, find_timeline(folder, key), key).position


def list_set_aside(folder: Path) -> list[Path]:
    """Return the directories into which a gateway has moved segments that it did not continue."""
    return sorted(folder.glob("set-aside-*"))


def recorded_positions(
    location: LogLocation, key: bytes, end: LogPosition | None = None
) -> tuple[dict[Path, LogPosition], bool]:
    """Return the positions that a log and its head files record, and whether those positions are authenticated.

    Files that cannot be authenticated count only if no file can, as on the first start with a new key.
    ``end`` is the position of an open `LogWriter`, which saves reading its segment.
    """
    for tried in (key, None):
        known = {path: head.position for path, head in read_heads(location, tried).items()}
        with suppress(OSError):
            if timeline := find_timeline(location.folder, tried):
                logged = (
                    end
                    if end and end.timeline == timeline
                    else _find_end(location.folder, timeline, tried).position
                )
                known = {location.folder: logged, **known}
        if known:
            return known, tried is not None
    return {}, True


def read_log(
    folder: Path, timeline: int, key: bytes | None, entry: int = 0, label: str = "reading the commit log"
) -> Iterator[LogPosition | Commit | LogDamaged]:
    """Yield the commits of a timeline, from the segment that contains the chain entry number ``entry``.

    A `LogPosition` is the start of the first segment, or of a segment that does not continue the previous one. A
    `LogDamaged` takes the place of records that cannot be trusted, and reading continues after them if possible.
    The log may grow and be rotated meanwhile. Progress is shown under ``label``.
    """
    current, link = folder / f"{timeline}.log", None
    seen: set[tuple[int, bytes]] = set()
    with ExitStack() as stack:
        try:
            # The current segment is opened first. If it is then rotated, it is found twice rather than missed.
            opened = {}
            with suppress(FileNotFoundError):
                opened[current] = stack.enter_context(current.open("rb"))
            # A single listing can miss both names of a segment that is being compressed.
            closed = sorted({*archives.list_archives(current), *archives.list_archives(current)})
        except OSError as error:
            yield _explain(current, error)
            return
        segments = _skip_to(entry, closed, key) + list(opened)
        progress = stack.enter_context(Progress(label, sum(map(_estimate_bytes, segments))))
        for file in segments:
            try:
                with opened.get(file) or archives.open_file(file) as stream:
                    segment = _SegmentReader(stream, file, key)
                    if file == current and segment.link in seen:
                        continue
                    seen.add(segment.link)
                    if link != (segment.header.crc, segment.header.tag):
                        if link:
                            yield LogDamaged(f"the segment before {file} is missing or truncated", LogFault.GAP)
                        yield segment.header.start
                    link = segment.link
                    for frame in segment.frames():
                        link = segment.link
                        yield frame if isinstance(frame, LogDamaged) else _decode_typed(frame)
            except (LogDamaged, DecodeError, UnicodeError, OSError) as error:
                yield _explain(file, error)
            progress.advance(_estimate_bytes(file))


def _skip_to(entry: int, segments: list[Path], key: bytes | None) -> list[Path]:
    for index in reversed(range(len(segments) if entry else 0)):
        if isinstance(start := _read_start(segments[index], key), LogPosition) and start.head.number < entry:
            return segments[index:]
    return segments


def _decode_typed(frame: bytes) -> Commit:
    commit = _decode_commit(frame)
    commit.rows = with_types(commit.rows)
    return commit


def _estimate_bytes(segment: Path) -> int:
    """Return the size of a segment. A compressed segment does not record it, but was closed at the limit."""
    try:
        return segment.stat().st_size
    except OSError:
        return SEGMENT_BYTES


def _explain(segment: Path, error: Exception) -> LogDamaged:
    if isinstance(error, LogDamaged):
        return error
    if isinstance(error, OSError):
        return LogDamaged(f"{segment} cannot be read: {error.strerror}" if error.errno else str(error))
    return LogDamaged(f"{segment} contains a record that a gateway would never write ({error})")


# -- writing --------------------------------------------------------------------


class _End(Struct):
    """The place after the last frame that a writer can continue."""

    position: LogPosition
    segment: Path | None = None
    link: tuple[int, bytes] = (0, b"")
    offset: int = 0


def _find_end(folder: Path, timeline: int, key: bytes | None) -> _End:
    """Find the end of the newest usable segment. A closed segment is usable only if all of it is intact."""
    usable, seen = [], set()
    for file in _list_segments(folder, timeline):
        with suppress(LogDamaged, OSError), archives.open_file(file) as stream:
            # A log that was copied during a rotation contains one segment under two names.
            if (link := _SegmentReader(stream, file, key).link) not in seen:
                seen.add(link)
                usable.append(file)
    for file in reversed(usable):
        frames: list[bytes] = []
        segment, is_intact = None, False
        with suppress(LogDamaged, OSError), archives.open_file(file) as stream:
            segment = _SegmentReader(stream, file, key)
            for frame in segment.frames():
                if isinstance(frame, LogDamaged):
                    raise frame
                frames.append(frame)
            is_intact = True
        if segment is None or not (is_intact or _SEGMENT_NAME.fullmatch(file.name)):
            continue
        start = segment.header.start
        with suppress(DecodeError, UnicodeError):
            serial = _decode_commit(frames[-1]).serial if frames else start.serial
            heads: Iterator[ChainHead] = (
                entry for frame in reversed(frames) for entry in reversed(_decode_commit(frame).chain.entries)
            )
            return _End(
                replace(start, serial=serial, head=next(heads, start.head)), file, segment.link, segment.offset
            )
    return _End(LogPosition(timeline, NO_SERIAL, genesis_head(GATEWAY)))


class LogWriter:
    """Appends commits to the log of one timeline. ``end`` is the position after the last authentic commit.

    The constructor only reads the log, so call `open` before appending. Any method can raise OSError, after which
    only `close` may be called.
    """

    def __init__(self, folder: Path, timeline: int, key: bytes) -> None:
        found = _find_end(folder, timeline, key)
        self.end = found.position
        self._path = folder / f"{timeline}.log"
        self._key = key
        self._continued = found.segment
        self._link, self._size = found.link, found.offset if found.segment == self._path else 0
        self._synced_size = 0
        self._descriptor: int | None = None
        self._archiver: archives.Archiver | None = None

    def open(self) -> None:
        """Prepare to append. This cuts the log off at ``end``, because the database can supply the rest again."""
        self._set_aside()
        self._archiver = archives.Archiver(self._path)
        self._open_segment()

    def _set_aside(self) -> None:
        """Move away the segments after ``end``, and all segments that were not written with this key."""
        folder = self._path.parent
        own = _list_segments(folder, self.end.timeline)
        unwanted = own[own.index(self._continued) + 1 :] if self._continued in own else own
        for timeline in list_timelines(folder):
            for file in _list_segments(folder, timeline):
                if _read_start(file, self._key) is LogFault.WRONG_KEY:
                    unwanted.append(file)
        target = folder / f"set-aside-{time.time_ns()}"
        for file in unwanted:
            if (
                _read_start(file, self._key) is not LogFault.TORN
            ):  # A full disk leaves such a file at each attempt.
                target.mkdir(mode=0o700, exist_ok=True)
                archives.move(file, target / file.name)

    def _open_segment(self) -> None:
        self._descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        os.ftruncate(self._descriptor, self._size)
        self._synced_size = self._size
        if not self._size:
            header, self._link = _Header(_VERSION, self.end, *self._link), (0, b"")
            self._write(_encode(header))
            fsync_directory(self._path.parent)

    @property
    def is_in_place(self) -> bool:
        """Whether the open segment has not been moved, deleted, truncated or extended by anybody else."""
        return (
            self._descriptor is not None
            and _is_at(self._descriptor, self._path)
            and os.fstat(self._descriptor).st_size == self._size
        )

    def append(self, commit: Commit) -> None:
        """Write a commit with one system call, so that it survives if the process is killed."""
        self.append_encoded(encode_commit(commit), advance(self.end, commit))

    def append_encoded(self, data: bytes, end: LogPosition) -> None:
        """Like `append`, given the results of `encode_commit` and `advance`."""
        if self._size >= SEGMENT_BYTES:
            assert self._archiver is not None
            if not self.is_in_place:  # Only the current segment can still be repaired.
                raise OSError("another process has changed the current segment")
            self.sync()
            self._close_segment()
            self._archiver.rotate()
            self._size = 0
            self._open_segment()
        self._write(data)
        self.end = end

    def sync(self) -> None:
        """Make everything that was appended survive a power failure."""
        assert self._descriptor is not None
        try:
            fsync(self._descriptor)
        except OSError:
            # The kernel does not retry a failed write, but still serves the data from its cache. The next writer
            # would then continue after records that are not on the disk.
            with suppress(OSError):
                os.ftruncate(self._descriptor, self._synced_size)
            raise
        self._synced_size = self._size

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
        tag = _sign_frame(self._key, self.end.timeline, self._link[1], data)
        crc = crc32(payload := data + tag, self._link[0])
        self._link, frame = (crc, tag), _FRAME.pack(len(payload), crc) + payload
        self._size += len(frame)
        while frame:
            frame = frame[os.write(self._descriptor, frame) :]
