"""Crash points inside a commit: between SQLite's writes and its syncs.

A commit appends to the write-ahead log and syncs it. A checkpoint copies pages from the log to the database file
and syncs that, before the log starts over. SQLite does both through a replaceable file system layer (a VFS). In
processes that accept orders to crash, and in no others, a layer with crash points wraps the real one.

Source: sqlite.org/vfs.html, sqlite.org/wal.html (Checkpointing).
"""

import os
from pathlib import Path
from typing import Any

import apsw

from nodes.common.failpoints import enable_failpoints, failpoint


def enable_storage_failpoints(path: Path | None) -> None:
    """Enable failpoints, including those inside SQLite's file operations."""
    global _files  # noqa: PLW0603 - SQLite has one default VFS, which must live as long as it is used
    enable_failpoints(path)
    if path is not None and _files is None:
        _files = _CrashingFiles()


class _CrashingFiles(apsw.VFS):
    def __init__(self) -> None:
        super().__init__("crashing", "", makedefault=True)

    def xFullPathname(self, name: str) -> str:  # noqa: N802 - SQLite's name
        # The real one marks a path with a symlink by a result code that apsw takes for an error.
        return os.path.realpath(name)

    def xOpen(self, name: Any, flags: list[int]) -> apsw.VFSFile:  # noqa: N802 - SQLite's name
        if flags[0] & apsw.SQLITE_OPEN_WAL:
            return _Log("unix", name, flags)
        if flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            return _Books("unix", name, flags)
        return apsw.VFSFile("unix", name, flags)


_files: _CrashingFiles | None = None


class _Log(apsw.VFSFile):
    """A write-ahead log."""

    def xSync(self, flags: int) -> None:  # noqa: N802 - SQLite's name
        failpoint("store.commit.before-fsync")
        super().xSync(flags)
        failpoint("store.commit.after-fsync")


class _Books(apsw.VFSFile):
    """A database file. Once it exists, only checkpoints write to it."""

    def xWrite(self, data: Any, offset: int) -> None:  # noqa: N802 - SQLite's name
        super().xWrite(data, offset)
        failpoint("store.checkpoint.half-written")

    def xSync(self, flags: int) -> None:  # noqa: N802 - SQLite's name
        failpoint("store.checkpoint.before-fsync")
        super().xSync(flags)
        failpoint("store.checkpoint.after-fsync")
