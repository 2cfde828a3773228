"""Moves the wall clock of a whole cluster forwards, so that a test sees its daily, weekly and monthly work.

A real installation has no setting for that. Python instead loads a copy of this file as ``sitecustomize``, which
adds a shared offset to `time.time`. TLS, `datetime.now`, restic and the times of files keep the real time.
"""

import mmap
import shutil
import struct
import time
from pathlib import Path

_OFFSET_NS = struct.Struct("q")


def _map_offset(directory: Path, access: int) -> mmap.mmap:
    with (directory / "offset").open("r+b") as file:  # A confined process could not open the file later.
        return mmap.mmap(file.fileno(), 0, access=access)


class ShiftedClock:
    """The clock of every Python process that has the new ``directory`` in its PYTHONPATH."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        shutil.copy(__file__, directory / "sitecustomize.py")
        (directory / "offset").write_bytes(_OFFSET_NS.pack(0))
        self.directory = directory
        self._offset = _map_offset(directory, mmap.ACCESS_WRITE)

    def now_s(self) -> float:
        """Return the Unix time that those processes read."""
        return (time.time_ns() + _OFFSET_NS.unpack(self._offset)[0]) / 1e9

    def set(self, time_s: float) -> None:
        """Set the clock to a Unix time, from which it keeps running."""
        self._offset[:] = _OFFSET_NS.pack(int(time_s * 1e9) - time.time_ns())


if __name__ == "sitecustomize":
    _offset, _real_ns = _map_offset(Path(__file__).parent, mmap.ACCESS_READ), time.time_ns
    # Like the originals, a `partial` does not become a method if a class stores it.
    from functools import partial

    time.time_ns = partial(lambda: _real_ns() + _OFFSET_NS.unpack(_offset)[0])
    time.time = partial(lambda: time.time_ns() / 1e9)
