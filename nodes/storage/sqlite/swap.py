"""Replaces a node's database that was lost, or is an old copy, with a rebuilt one.

No process may have either file open, except a node that writes back its own file while it runs.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import apsw

from nodes.common.errors import ConfigError
from nodes.common.file_watch import FileWatch, file_versions
from nodes.recovery.rebuilding import Unrecoverable
from nodes.storage.sqlite.database import CorruptDatabase, fsync_directory


class DatabaseReplaced(Exception):
    """The database was removed or replaced while in use, and has been written back; the message says so."""


@contextmanager
def staging_path(database: Path) -> Iterator[Path]:
    """Yield the path at which to build the replacement of ``database``. Nothing is left there at the end."""
    made = database.with_name(f"{database.name}.recovering")
    _remove(made)
    try:
        yield made
    finally:
        _remove(made)


@contextmanager
def open_old() -> Iterator[None]:
    """If an old file opened within the block is not intact, add to the error that it is not needed."""
    try:
        yield
    except CorruptDatabase as error:
        raise Unrecoverable(
            f"{error}, or move it away and have everything rebuilt from the other nodes' records"
        ) from error


def swap_in(made: Path, database: Path) -> Path | None:
    """Replace the file in one step; return where the old one is kept, None if there was none."""
    kept = database.with_name(f"{database.name}.before-recovery-{time.time_ns()}")
    log = _log(database)
    if log.exists():
        # It belongs to a file that was lost without it. SQLite would apply it to the new one.
        log.rename(_log(kept))
        fsync_directory(database.parent)
    has_old = database.exists()
    if has_old:
        os.link(database, kept)
    made.replace(database)
    fsync_directory(database.parent)
    return kept if has_old else None


def guard_database(watch: FileWatch, database: Path, copy_to: Callable[[Path], None]) -> None:
    """Write the open database back if it, or its log, is removed or replaced.

    Otherwise it would be gone when the process ends,. `DatabaseReplaced` must end
    the process before its next turn, which would be written to a file that nobody can find.
    """

    def find_inodes() -> list[int | None]:
        return [stamp and stamp[0] for stamp in file_versions(database, _log(database))]

    in_use = find_inodes()

    def require_in_place() -> None:
        if find_inodes() == in_use:
            return
        try:
            database.parent.mkdir(mode=0o700, exist_ok=True)
            with staging_path(database) as made:
                copy_to(made)
                if find_inodes()[1] == in_use[1]:
                    _log(database).unlink()  # the copy has all of it, and the file that is there now is another
                kept = swap_in(made, database)
        except FileNotFoundError as error:
            raise ConfigError(
                f"{database} is gone with its folder: move the folder back, or run `cluster down` and `up` in it"
            ) from error
        except (OSError, apsw.Error) as error:
            raise ConfigError(
                f"{database} was removed or replaced, cannot be written back ({error}), and is lost when process"
                f" {os.getpid()} ends: fix this, then run `touch {database}` to try again"
            ) from error
        beside = f"; the file found in its place is now {kept}" if kept else ""
        raise DatabaseReplaced(f"{database} was removed or replaced while in use, and was written back{beside}")

    watch.add(require_in_place, database, _log(database))


def _remove(made: Path) -> None:
    """Remove what an unfinished recovery has left, including its log."""
    for beside in ("", "-wal", "-shm", "-journal"):
        made.with_name(f"{made.name}{beside}").unlink(missing_ok=True)


def _log(database: Path) -> Path:
    return database.with_name(f"{database.name}-wal")
