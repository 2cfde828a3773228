"""The gateway's operations on the directory of its commit log. Each of them can fail with OSError, or hang."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec import msgpack

from nodes.common.errors import ConfigError
from nodes.common.files import atomic_write
from nodes.common.location import LogLocation
from nodes.core.history.records import LogPosition
from nodes.storage.commit_log import HeadFile, LogWriter, read_end, recorded_positions
from nodes.storage.log_retention import Horizon, delete_oldest_segment

_LOCK_WAIT_S = 1.0
"""How long after a start to wait for the lock, which the previous process may still hold while it exits."""
_LOCK_INTERVAL_S = 0.02

Batch = tuple[list[tuple[bytes, LogPosition]], LogPosition]
"""Encoded commits, each with the log's end after it, and the database's position.

A batch is passed as MessagePack, because pickling its records would add to the CPU time of every payment.
"""
_decode_batch = msgpack.Decoder(Batch).decode


class LogFiles:
    """The current segment and the head file beside it.

    Nothing is written without the lock on the head file. An earlier process whose write hangs still holds that
    lock, so its late write cannot land between newer ones.
    """

    def __init__(self, location: LogLocation, key: bytes) -> None:
        self._location, self._key = location, key
        self._head = HeadFile(location.head_files[0], key)
        self._writer: LogWriter | None = None
        self._recorded: tuple[dict[Path, LogPosition], bool] | None = None
        self._lock_deadline_s = time.monotonic() + _LOCK_WAIT_S
        self._position = LogPosition()

    def read_positions(self, *, is_repeat: bool) -> tuple[dict[Path, LogPosition], bool]:
        """Return `recorded_positions`. A repeat of a call that took too long returns the result of that call."""
        if self._recorded is None or not is_repeat:
            end = self._writer.end if self._writer else None
            self._recorded = recorded_positions(self._location, self._key, end)
        return self._recorded

    def lock(self, position: LogPosition) -> None:
        """Lock the head file, and record the database's ``position`` in it."""
        self._recorded = None
        while True:
            try:
                self._head.open()
                break
            except ConfigError as error:
                self._close_writer()
                if time.monotonic() >= self._lock_deadline_s:
                    raise OSError(str(error)) from None
                time.sleep(_LOCK_INTERVAL_S)
        self.write_head(position, sync=False)

    def open(self, position: LogPosition) -> LogPosition:
        """Open the log of the database that is at ``position``, and return the log's end. Call `lock` first."""
        if self._writer is None or self._writer.end.timeline != position.timeline or not self._writer.is_in_place:
            self._close_writer()
            writer = LogWriter(self._location.folder, position.timeline, self._key)
            if writer.end.is_after(position):
                raise OSError("the log contains commits that the database lacks")
            try:
                writer.open()
            except OSError:
                writer.close()
                raise
            self._writer = writer
        with self._using_writer() as writer:
            # A killed process may have left its last commit unsynced. This also tests a disk that has hung before.
            writer.sync()
            return writer.end

    def append(self, batch: bytes) -> None:
        """Append the commits of an encoded `Batch`, sync them, and record the database's position."""
        commits, position = _decode_batch(batch)
        with self._using_writer() as writer:
            for data, end in commits:
                writer.append_encoded(data, end)
            writer.sync()
        self.write_head(position, sync=False)

    def write_head(self, position: LogPosition, *, sync: bool) -> None:
        """Record the database's ``position``, if the head file is locked. This works even on a full disk."""
        self._position = position
        try:
            self._head.write(position, sync=sync)
        except OSError:
            self._close_writer()
            self._head.close()
            raise

    def check(self, position: LogPosition) -> None:
        """Raise `SegmentChanged` unless the segment is in place, and write the head file again if it is not."""
        with self._using_writer():
            if not self._head.is_in_place:
                self.lock(position)

    def find_end(self) -> LogPosition:
        """Return the end of the newest authentic timeline, which is timeline 0 if there is none."""
        return read_end(self._location.folder, self._key)

    def prune(self, horizon: Horizon, end: LogPosition) -> int | None:
        """Run `delete_oldest_segment`. This needs no lock, because no writer returns to such a segment."""
        return delete_oldest_segment(self._location.folder, self._key, horizon, end)

    def store_trust_record(self, name: str, content: bytes, version: int) -> None:
        """Replace the `nodes.security.trust_record` beside the log, and record its version in the head file."""
        self._head.trust_version = version
        self.write_head(self._position, sync=False)
        path = self._location.folder / name
        if not path.exists() or path.read_bytes() != content:
            atomic_write(path, content, mode=None)

    def close(self) -> None:
        """Close the files, which releases the lock."""
        self._close_writer()
        self._head.close()

    @contextmanager
    def _using_writer(self) -> Iterator[LogWriter]:
        """Yield the open writer, and close it after any error."""
        if self._writer is None:
            raise OSError("an earlier write has failed")
        try:
            if not self._writer.is_in_place:  # Writes to a deleted segment would succeed, and be lost.
                raise SegmentChanged("another process has moved or changed the current segment")
            yield self._writer
        except OSError:
            self._close_writer()
            raise

    def _close_writer(self) -> None:
        if self._writer is not None:
            self._writer.close()
        self._writer = None


class SegmentChanged(OSError):
    """The log must be opened again, although its disk is healthy."""
