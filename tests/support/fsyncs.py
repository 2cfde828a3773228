"""Records what a power failure would have left on the disk."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch


@contextmanager
def recording_fsyncs(folder: Path) -> Iterator[list[tuple[str, int] | list[str]]]:
    """Record each fsync in ``folder``: a file as its name and size, and the folder itself as its sorted names."""
    synced: list[tuple[str, int] | list[str]] = []

    def record(descriptor: int) -> None:
        status, names = os.fstat(descriptor), {entry.inode(): entry.name for entry in os.scandir(folder)}
        if os.path.samestat(status, folder.stat()):
            synced.append(sorted(names.values()))
        elif status.st_ino in names:
            synced.append((names[status.st_ino], status.st_size))

    with patch("os.fsync", record), patch("fcntl.F_FULLFSYNC", None, create=True):
        yield synced
