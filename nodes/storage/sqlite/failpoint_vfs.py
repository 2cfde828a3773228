"""Adds failpoints inside SQLite's commits and checkpoints, between its writes and its fsyncs.

SQLite performs all file I/O through a replaceable layer, the virtual file system (VFS). This module's VFS wraps
the checksum VFS, and is installed only in a process that has failpoints enabled.

Sources: sqlite.org/vfs.html, sqlite.org/wal.html (Checkpointing).
"""

import os
from functools import cache
from pathlib import Path
from typing import Any

import apsw

from nodes.common.failpoints import enable_failpoints, failpoint
from nodes.storage.sqlite.checksums import CHECKSUM_VFS


def enable_storage_failpoints(path: Path | None) -> None:
    """Call `enable_failpoints`, and enable the failpoints inside SQLite as well."""
    enable_failpoints(path, full=apsw.FullError, io_error=apsw.IOError)
    if path is not None:
        _register_vfs()


@cache  # SQLite does not keep the object alive; the cache does.
def _register_vfs() -> apsw.VFS:
    return _FailpointVfs("failpoints", "", makedefault=True)


class _FailpointVfs(apsw.VFS):
    def xFullPathname(self, name: str) -> str:  # noqa: N802 - SQLite's name
        # For a symlink the default VFS returns SQLITE_OK_SYMLINK, which apsw treats as an error.
        return os.path.realpath(name)

    def xOpen(self, name: Any, flags: list[int]) -> apsw.VFSFile:  # noqa: N802 - SQLite's name
        if flags[0] & apsw.SQLITE_OPEN_WAL:
            return _WalFile(CHECKSUM_VFS, name, flags)
        if flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            return _DatabaseFile(CHECKSUM_VFS, name, flags)
        return apsw.VFSFile(CHECKSUM_VFS, name, flags)


class _WalFile(apsw.VFSFile):
    """A commit appends to this file and fsyncs it."""

    def xSync(self, flags: int) -> None:  # noqa: N802 - SQLite's name
        failpoint("store.commit.before-fsync")
        super().xSync(flags)
        failpoint("store.commit.after-fsync")


class _DatabaseFile(apsw.VFSFile):
    """A checkpoint copies pages from the WAL into this file and fsyncs it."""

    def xWrite(self, data: Any, offset: int) -> None:  # noqa: N802 - SQLite's name
        super().xWrite(data, offset)
        failpoint("store.checkpoint.half-written")

    def xSync(self, flags: int) -> None:  # noqa: N802 - SQLite's name
        failpoint("store.checkpoint.before-fsync")
        super().xSync(flags)
        failpoint("store.checkpoint.after-fsync")
