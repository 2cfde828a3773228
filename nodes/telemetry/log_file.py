"""A rotating log file that never stops the node when it cannot be written.

Each write is a single unbuffered system call, so no lines are lost if the process is killed. Lines that cannot be
written, for example because the disk is full, are dropped, and the problem is reported on stderr and in the node's
status. If the file is moved or deleted, for example by logrotate, it is reopened at its original path within a
second.

The standard library's handler is used to rotate the files, but not to write lines. It would format each line twice
and stat the file every time, which would more than double the cost of a line.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from logging.handlers import RotatingFileHandler
from pathlib import Path
from weakref import WeakSet

from nodes.common.errors import ConfigError, print_error

_MAX_BYTES = 20 * 1024 * 1024
_BACKUP_COUNT = 5
_REOPEN_CHECK_INTERVAL_S = 1.0

_open_files: WeakSet[LogFile] = WeakSet()


class LogFile:
    """Appends lines to the file at ``path``, which only its owner can read. It supports one writer.

    When the file would exceed ``max_bytes``, it is renamed to ``path.1``. Five such backups are kept, and the
    oldest is deleted. If ``rotate`` is given, it is called to move the file instead. The constructor raises
    `ConfigError` if the file cannot be opened. The methods never raise.
    """

    def __init__(
        self, path: Path, max_bytes: int = _MAX_BYTES, *, rotate: Callable[[], None] | None = None
    ) -> None:
        self.error = ""
        """The reason why lines currently cannot be written, or an empty string if they can."""
        self._path = path
        self._max_bytes = max_bytes
        self._next_check_s = 0.0
        self._move_away = rotate or RotatingFileHandler(path, backupCount=_BACKUP_COUNT, delay=True).doRollover
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._open()
        except OSError as error:
            raise ConfigError(f"cannot write the log {path}: {error.strerror}") from error
        _open_files.add(self)

    def write(self, lines: bytes) -> None:
        """Append complete lines, including their line breaks."""
        if time.monotonic() >= self._next_check_s:
            self._next_check_s = time.monotonic() + _REOPEN_CHECK_INTERVAL_S
            self._reopen_if_moved()
        if self._size + len(lines) > self._max_bytes:
            self._rotate()
        try:
            self._append(b"\n" + lines if self._ends_mid_line else lines)
        except OSError as error:
            if not self.error:
                self.error = f"cannot write the log {self._path} ({error.strerror}): lines are being lost"
                print_error(f"warning: {self.error}")
        else:
            self.error = ""

    def flush(self) -> None:
        """Do nothing, since there is no buffer. structlog calls this after each line."""

    def close(self) -> None:
        """Close the file."""
        _open_files.discard(self)
        os.close(self._descriptor)

    def _append(self, data: bytes) -> None:
        while data:
            written = os.write(self._descriptor, data)
            self._size += written
            data = data[written:]
            self._ends_mid_line = bool(data)

    def _open(self) -> None:
        self._descriptor = os.open(self._path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._size = os.fstat(self._descriptor).st_size
        # The previous process may have filled the disk in the middle of a line.
        self._ends_mid_line = self._size > 0 and os.pread(self._descriptor, 1, self._size - 1) != b"\n"

    def _reopen(self) -> None:
        # Open first: if that fails, the old descriptor stays valid and in use.
        previous = self._descriptor
        self._open()
        os.close(previous)

    def _reopen_if_moved(self) -> None:
        with suppress(OSError):
            if not self._path.exists() or not os.path.samestat(self._path.stat(), os.fstat(self._descriptor)):
                self._path.parent.mkdir(mode=0o700, exist_ok=True)
                self._reopen()

    def _rotate(self) -> None:
        # After a failure, the next attempt comes when as much has been written again.
        self._size = 0
        try:
            self._move_away()
            self._reopen()
        except OSError as error:
            print_error(
                f"warning: cannot rotate the log {self._path} ({error.strerror}), so the file will keep growing"
            )


def log_errors() -> list[str]:
    """Return a message for each log of this process that cannot be written now."""
    return sorted(file.error for file in _open_files if file.error)
