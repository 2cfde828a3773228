"""Prepares replacement databases and swaps them in atomically, for backup and recovery.

No process may have the files open, except for a running node that writes its own database back.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import apsw

from nodes.common.errors import ConfigError
from nodes.common.file_watch import FileWatch, file_versions
from nodes.common.platform import clone_file, fsync, fsync_directory
from nodes.storage.sqlite.checksums import damage_marker
from nodes.storage.sqlite.database import wal_path


class DatabaseReplaced(Exception):
    """The database was removed or replaced while in use, and has been written back. The process must exit."""


@contextmanager
def staging_path(database: Path) -> Iterator[Path]:
    """Yield the path at which to build a replacement for ``database``.

    Any files at that path are deleted before the block starts and after it ends.
    """
    staging = database.with_name(f"{database.name}.recovering")

    def clear() -> None:
        for suffix in ("", "-wal", "-shm", "-journal"):
            Path(f"{staging}{suffix}").unlink(missing_ok=True)

    clear()
    try:
        yield staging
    finally:
        clear()


def swap_in(staging: Path, database: Path) -> Path | None:
    """Atomically replace ``database`` with ``staging``. Return the new path of the old file, if there was one."""
    previous = database.with_name(f"{database.name}.before-recovery-{time.time_ns()}")
    if existed := database.exists():  # This comes first, so that a kept WAL is never without its database.
        try:
            os.link(database, previous)
        except OSError:  # Some network file systems have no hard links.
            clone_file(database, previous)
            with previous.open("rb") as file:
                fsync(file.fileno())
    if wal_path(database).exists():
        # SQLite would apply it to the new database.
        wal_path(database).rename(wal_path(previous))
        fsync_directory(database.parent)
    staging.replace(database)
    damage_marker(database).unlink(missing_ok=True)
    fsync_directory(database.parent)
    return previous if existed else None


def guard_database(watch: FileWatch, database: Path, copy_to: Callable[[Path], None]) -> None:
    """Watch an open database, and write it back with ``copy_to`` if its file or its WAL is removed or replaced.

    An unlinked file disappears when the process exits, together with every acknowledged payment in it. After the
    database has been written back, ``watch`` raises `DatabaseReplaced`, because further commits would still go to
    the unlinked file.
    """
    wal = wal_path(database)

    def inodes() -> list[int | None]:
        return [version and version[0] for version in file_versions(database, wal)]

    open_inodes = inodes()

    def write_back_if_replaced() -> None:
        if inodes() == open_inodes:
            return
        try:
            database.parent.mkdir(mode=0o700, exist_ok=True)
            with staging_path(database) as staging:
                copy_to(staging)
                if inodes()[1] == open_inodes[1]:
                    wal.unlink()  # It is ours, so the copy includes it, and it does not fit the file found there.
                previous = swap_in(staging, database)
        except FileNotFoundError as error:
            raise ConfigError(
                f"{database} has disappeared together with its directory: move the directory back, or stop the"
                " cluster and start it in its new location"
            ) from error
        except (OSError, apsw.Error) as error:
            raise ConfigError(
                f"{database} was removed or replaced, and the node cannot write its open copy back ({error}). The"
                f" data will be lost when process {os.getpid()} exits, so do not stop it: fix the cause, then run"
                f" `touch {database}` to retry"
            ) from error
        moved = (f"; the file that was found in its place has been renamed to {previous}") if previous else ""
        raise DatabaseReplaced(
            f"{database} was removed or replaced while in use, so the node wrote its open copy back{moved}"
        )

    watch.add(write_back_if_replaced, database, wal)
