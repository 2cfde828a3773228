"""A log file that is set aside when it is full. For one writer.

Each line is written with one system call and without a buffer, so a killed process loses none. Lines that cannot
be written, as on a full disk, are lost: the process goes on without its log. It says so on stderr, once when it
begins to lose lines and once when it can write again. If somebody moves, removes or replaces the file, as
logrotate does, the one at its path is used within a second, or all later lines would go where nobody looks.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

from nodes.common.errors import ConfigError, print_error

_FILE_BYTES_MAX = 20 * 1024 * 1024
_FILES_KEPT = 5
_LOOK_EVERY_S = 1.0


class RotatingFile:
    """Writes lines to ``path``; ``path.1`` is the newest file set aside.

    With ``keeps_all`` no file is ever deleted: each is renamed to the time at which it was full.
    The constructor raises `ConfigError`, the methods nothing.
    """

    def __init__(self, path: Path, bytes_max: int = _FILE_BYTES_MAX, *, keeps_all: bool = False) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._keeps_all = keeps_all
        self.error = ""
        """Why lines cannot be written now; empty if they can."""
        self._lost = 0
        self._look_at_s = 0.0
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._open()
        except OSError as error:
            raise ConfigError(f"cannot write the log {path}: {error.strerror}") from error

    def write(self, lines: bytes) -> None:
        """Write complete lines, including their line breaks."""
        if time.monotonic() >= self._look_at_s:
            self._look_at_s = time.monotonic() + _LOOK_EVERY_S
            self._stay_in_place()
        if self._size + len(lines) > self._bytes_max:
            self._rotate()
        try:
            self._write_whole(b"\n" + lines if self._is_torn else lines)
        except OSError as error:
            self._note_lost(error, lines.count(b"\n"))
        else:
            self._note_written()

    def flush(self) -> None:
        """Do nothing: there is no buffer."""

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)

    def _write_whole(self, line: bytes) -> None:
        written = os.write(self._descriptor, line)
        self._size += written
        while written < len(line):
            self._is_torn = True
            line = line[written:]
            written = os.write(self._descriptor, line)
            self._size += written
        self._is_torn = False

    def _open(self) -> None:
        self._descriptor = os.open(self._path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._size = os.fstat(self._descriptor).st_size
        # Its last writer may have ended on a full disk, in the middle of a line.
        self._is_torn = self._size > 0 and os.pread(self._descriptor, 1, self._size - 1) != b"\n"

    def _stay_in_place(self) -> None:
        taken = self._descriptor
        # If this fails, as when the whole folder of a cluster was moved, the open file stays in use.
        with suppress(OSError):
            if not is_in_place(self._path, taken):
                self._path.parent.mkdir(mode=0o700, exist_ok=True)
                self._open()
                os.close(taken)

    def _rotate(self) -> None:
        # Even if this fails: the next attempt comes after another full file.
        self._size = 0
        full = self._descriptor
        try:
            self._set_aside()
            self._open()
        except OSError as error:
            _complain(f"cannot rotate the log {self._path} ({error.strerror}): it keeps growing")
        else:
            # Close it last: its number could at once be reused for another file, such as the database.
            os.close(full)

    def _set_aside(self) -> None:
        if self._keeps_all:
            with suppress(FileNotFoundError):  # somebody else has moved it
                self._path.rename(self._numbered(time.time_ns()))
            return
        for number in range(_FILES_KEPT - 1, -1, -1):
            if self._numbered(number).exists():
                self._numbered(number).replace(self._numbered(number + 1))

    def _numbered(self, number: int) -> Path:
        return self._path.with_name(f"{self._path.name}.{number}") if number else self._path

    def _note_lost(self, error: OSError, count: int) -> None:
        self.error = f"cannot write the log {self._path} ({error.strerror}): lines are lost until this is fixed"
        if not self._lost:
            _complain(self.error)
        self._lost += count

    def _note_written(self) -> None:
        if self._lost:
            _complain(f"the log {self._path} can be written again; {self._lost} lines were lost")
            self._lost, self.error = 0, ""


def is_in_place(path: Path, descriptor: int) -> bool:
    """Return whether an open file is still the one at ``path``, which others may have moved or replaced."""
    return path.exists() and os.path.samestat(path.stat(), os.fstat(descriptor))


def _complain(text: str) -> None:
    print_error(f"warning: {text}")
