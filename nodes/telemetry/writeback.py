"""Has the kernel write a file that is never synced to the disk bit by bit, as it grows.

Left alone, the kernel gathers what was appended and then writes it all at once. Every sync on that disk waits
behind it: after 60 MB of logs, a sync took 0.13 s. RocksDB's ``bytes_per_sync`` is the same remedy.
"""

import os
from contextlib import suppress

_BYTES_AT_ONCE = 512 * 1024


class Writeback:
    """For one file that is appended to, or for one after another. This makes nothing durable."""

    def __init__(self) -> None:
        self._gathered = 0

    def appended(self, descriptor: int, size: int) -> None:
        """Record that ``size`` bytes were just appended through ``descriptor``. Raises nothing."""
        self._gathered += size
        if self._gathered >= _BYTES_AT_ONCE:
            gathered, self._gathered = self._gathered, 0
            with suppress(OSError):  # a pipe, for one
                start = max(0, os.lseek(descriptor, 0, os.SEEK_CUR) - gathered)
                # Linux begins to write such pages, and does not wait for the end (posix_fadvise(2)).
                os.posix_fadvise(descriptor, start, 0, os.POSIX_FADV_DONTNEED)
