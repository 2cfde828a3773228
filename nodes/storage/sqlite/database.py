"""One SQLite file, opened so that committed data survives a power cut.

Every node keeps its state in one database, opened by one connection and committed once a turn. `open_database`
demands, and checks:

- a library without the WAL-reset bug (fixed in 3.51.3), which apsw ships;
- WAL with synchronous=FULL: a commit returns after its fsync;
- an exclusive lock for as long as the file is open: a second opener is refused, so two processes can never serve
  the same books. The lock dies with its process.

An I/O error is fatal by design: the caller lets `apsw.Error` end the process, and the next start recovers. Nothing
is retried on a connection that has failed.

After a failed sync not even the page cache can be trusted: Linux shows the data as if it were on disk, but never
writes it. So each start rewrites the log before it uses it.

Source: sqlite.org/wal.html, sqlite.org/pragma.html#pragma_synchronous,
wiki.postgresql.org/wiki/Fsync_Errors.
"""

import errno
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import lru_cache
from itertools import chain
from pathlib import Path
from types import MappingProxyType
from typing import Any

import apsw

from nodes.common.errors import ConfigError, TransientError
from nodes.common.failpoints import failpoint

_LIBRARY_MIN = (3, 51, 3)
_CHUNK_SIZES = (512, 64, 8, 1)
_ROWS_AT_ONCE = (128, 16, 4, 2, 1)
_LOG_PAGES = 1000
"""The length at which the write-ahead log is checkpointed into the file: 4 MB."""
_LOG_PAGES_FROZEN = 64 * 1024
"""How long the log may grow beside a frozen file: 256 MB."""
_PART_BYTES = 64 * 1024
"""The most that SQLite ever writes at once; its file system layer refuses more."""
_CACHE_KIB = 32 * 1024
"""Keeps the accounts of some 100,000 users and the newest entries of each index in memory."""


DISK_FAILURES = (apsw.IOError, apsw.FullError, apsw.CorruptError, apsw.NotADBError, apsw.CantOpenError)
"""After one of these a process cannot know what is durable. It must end, no matter whose request failed."""


class DatabaseError(ConfigError):
    """The file cannot be used. The message says which, why and what to do."""


class DatabaseInUse(DatabaseError, TransientError):
    """Another process has the file open, possibly only for a moment."""


class CorruptDatabase(DatabaseError):
    """The file exists, but its contents cannot be trusted."""

    hint = ", or move it away and let `cluster recover` rebuild it from the other nodes' records"


class SchemaVersionError(DatabaseError):
    """The file is intact, but comes from a version of this program that this one cannot continue from."""

    def __init__(self, path: Path, found: int, version: int) -> None:
        is_newer = found > version
        how = "a newer version of this program" if is_newer else "too old a version of this program"
        where = "Upgrades in README.md" if is_newer else "Upgrading in CHANGELOG.md"
        super().__init__(
            f"{path} was written by {how} (its schema is {found}, this one's is {version}): run the"
            f" version that wrote it, or see {where}"
        )


class TamperDetected(CorruptDatabase):
    """Something other than the node itself has changed the file, so nothing in it can be served as true."""

    def __init__(self, path: Path, altered: Sequence[str]) -> None:
        more = f" (and {len(altered) - 1} more; `cluster audit --files` lists all)" if len(altered) > 1 else ""
        super().__init__(
            f"{path} was changed by something other than its node, which refuses to serve it: {altered[0]}{more};"
            " restore the newest intact copy"
        )


class SnapshotExpired(Exception):
    """The node no longer retains its state as of this snapshot."""


@contextmanager
def translate_corruption(path: Path) -> Iterator[None]:
    """Raise `CorruptDatabase` if SQLite finds damage within the block."""
    try:
        yield
    except apsw.CorruptError as error:
        raise CorruptDatabase(f"{path} is damaged: {error}; restore the newest intact copy") from error


def require_untampered(connection: apsw.Connection, path: Path, altered: Sequence[str]) -> None:
    """Close the file and raise `TamperDetected` if ``altered`` is not empty."""
    if altered:
        connection.close()
        raise TamperDetected(path, altered)


def open_database(
    path: Path, schema: str, version: int, upgrades: Mapping[int, str] = MappingProxyType({})
) -> apsw.Connection:
    """Open the database at ``path``, ready to commit durably; create it the first time.

    ``schema`` is run once, in one transaction, on a new file. ``version`` is stored in the file (user_version). An
    older file is upgraded step by step, also in one transaction: ``upgrades`` has the statements that turn each
    version into the next. Raises `DatabaseError`.
    """
    if tuple(int(part) for part in apsw.sqlite_lib_version().split(".")) < _LIBRARY_MIN:
        raise DatabaseError(
            f"SQLite {apsw.sqlite_lib_version()} can lose commits (WAL-reset bug): install apsw 3.51.3 or newer"
        )
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        _keep_private(path)
        connection = apsw.Connection(str(path), statementcachesize=200)
        try:
            _require_durability(connection)
            _prepare_schema(connection, path, schema, version, upgrades)
        except BaseException:
            connection.close()  # or it keeps its lock for as long as anybody holds the error, and others wait
            raise
    except apsw.BusyError as error:
        raise DatabaseInUse(f"{path} is in use by another process: stop that one first") from error
    except (apsw.NotADBError, apsw.CorruptError, apsw.SQLError) as error:
        # An SQL error means that the file's tables are not those of its version.
        said = f"{path} is damaged, or not a database: restore the newest intact copy"
        raise CorruptDatabase(said) from error
    except (apsw.Error, OSError) as error:
        cause = _look_for_cause(path, error)
        raise DatabaseError(f"cannot open the database {path}: {cause}") from cause
    return connection


def _look_for_cause(path: Path, error: Exception) -> Exception:
    """Return the reason that SQLite conceals when it cannot open a file, or else its own error."""
    if path.parent.exists() and os.statvfs(path.parent).f_flag & os.ST_RDONLY:
        return OSError(errno.EROFS, "its disk is mounted read-only, as after an error (see dmesg)")
    if isinstance(error, apsw.Error) and not os.access(path, os.R_OK | os.W_OK):
        return PermissionError(f"user {os.geteuid()} may not read and write it: chown or chmod it")
    return error


def _keep_private(path: Path) -> None:
    """Make the file readable by its owner only, creating it if necessary. The log beside it inherits the mode.

    Never opens an existing file: closing it again would drop the locks that this process holds on it.
    """
    with suppress(FileExistsError):
        os.close(os.open(os.path.realpath(path), os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    for file in (path, path.with_name(f"{path.name}-wal"), path.with_name(f"{path.name}-shm")):
        # Another process that shares an outbox may close it, and thereby remove its log, at any moment.
        with suppress(FileNotFoundError):
            if file.stat().st_mode & 0o077:
                file.chmod(0o600)


def forbid_views(connection: apsw.Connection) -> None:
    """Read from tables only: a file from another host may have an endless view in place of a table."""
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_VIEW, 0)


def _require_durability(connection: apsw.Connection) -> None:
    forbid_views(connection)
    connection.pragma("locking_mode", "EXCLUSIVE")
    connection.pragma("journal_mode", "WAL")
    connection.pragma("synchronous", "FULL")
    connection.pragma("foreign_keys", True)
    connection.pragma("trusted_schema", False)
    # Otherwise REPLACE deletes a row without firing the triggers that forbid it.
    connection.pragma("recursive_triggers", True)
    connection.pragma("cache_size", -_CACHE_KIB)
    resume_checkpoints(connection)
    connection.pragma("journal_size_limit", 64 * 1024 * 1024)
    found = connection.pragma("journal_mode"), connection.pragma("synchronous")
    if found != ("wal", 2):
        raise DatabaseError(f"{connection.filename} has journal mode and synchronous {found}, not ('wal', 2)")


def _prepare_schema(
    connection: apsw.Connection, path: Path, schema: str, version: int, upgrades: Mapping[int, str]
) -> None:
    # The first write takes the exclusive lock, so a second opener fails here and not later.
    connection.execute("BEGIN EXCLUSIVE")
    _write_log_anew(connection)
    found = connection.pragma("user_version")
    if found != version:
        steps = (schema,) if found == 0 else tuple(upgrades.get(step) for step in range(found, version))
        if not steps or None in steps:
            # Leave the file untouched: closing the connection would otherwise checkpoint a leftover WAL into it.
            has_wal = Path(connection.filename_wal).stat().st_size > 0
            connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, int(has_wal))
            raise SchemaVersionError(path, found, version)
        for statements in filter(None, steps):
            connection.execute(statements)
        connection.pragma("user_version", version)
        failpoint("node.schema.before-commit")
    connection.execute("COMMIT")
    # Checkpoint now: if the file cannot be written, the node fails here and not while it serves.
    connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)


def _write_log_anew(connection: apsw.Connection) -> None:
    """Write the log over itself and sync it, so that what was read from it is on disk, whatever failed before.

    Needs the exclusive lock. After a power cut in between the bytes are the same, old or new.
    """
    log = apsw.VFSFile("", connection.filename_wal, [apsw.SQLITE_OPEN_WAL | apsw.SQLITE_OPEN_READWRITE, 0])
    try:
        size = log.xFileSize()
        for start in range(0, size, _PART_BYTES):
            log.xWrite(log.xRead(min(_PART_BYTES, size - start), start), start)
        if size:
            log.xSync(apsw.SQLITE_SYNC_NORMAL)
    finally:
        log.xClose()


def copy_database(connection: apsw.Connection, path: Path) -> None:
    """Copy an open database, as it is on disk, to ``path``, which must not exist."""
    os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    with closing(apsw.Connection(str(path))) as copy:
        try:
            with copy.backup("main", connection, "main") as backup:
                backup.step()
        except apsw.FullError as error:
            # SQLite calls it "not an error".
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path)) from error


def pause_checkpoints(connection: apsw.Connection) -> None:
    """Checkpoint the file, then leave it unchanged so that it can be copied.

    Whoever requested this may never return, so a log that grows too long thaws the file as well.
    """

    def limit(_: apsw.Connection, __: str, log_pages: int) -> int:
        if log_pages >= _LOG_PAGES_FROZEN:
            resume_checkpoints(connection)
        return apsw.SQLITE_OK

    connection.set_wal_hook(limit)
    # Impossible while a statement is open. The backup then finds the file older than the cut, and starts over.
    with suppress(apsw.LockedError):
        connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)


def resume_checkpoints(connection: apsw.Connection) -> None:
    """Checkpoint the log whenever it is long enough. If that fails, so does the commit.

    SQLite's own automatic checkpoint hides failures: the log would grow until the disk is full.
    """

    def write_back(connection: apsw.Connection, _: str, log_pages: int) -> int:
        if log_pages >= _LOG_PAGES:
            # Impossible while a statement is open. A later commit will do it.
            with suppress(apsw.LockedError):
                connection.wal_checkpoint()
        return apsw.SQLITE_OK

    connection.set_wal_hook(write_back)


def fsync_directory(folder: Path) -> None:
    """Make durable which files a folder contains."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class CommitCounter:
    """Counts the transactions that a connection commits. Each is one fsync of the write-ahead log."""

    def __init__(self, connection: apsw.Connection) -> None:
        self.total = 0
        connection.set_commit_hook(self._count)

    def _count(self) -> bool:
        self.total += 1
        return False  # do not roll back


def select_in(connection: apsw.Connection, query: str, keys: Sequence[bytes | str]) -> Iterator[tuple[Any, ...]]:
    """Yield the rows of a query that ends in ``IN``, for any number of keys.

    One statement looks up as many as 512 keys, at a fifth of the cost of separate ones. There are only a few
    sizes, so few statements are compiled.
    """
    for start, size in _split(len(keys), _CHUNK_SIZES):
        marks = ", ".join("?" * size)
        yield from connection.execute(f"{query} ({marks})", keys[start : start + size])


def insert_rows(connection: apsw.Connection, into: str, rows: Sequence[tuple[Any, ...]], else_: str = "") -> None:
    """Run ``into`` (``INSERT INTO table``) with all rows, in order. They must be equally long.

    One statement adds several rows, at two thirds of the cost of separate ones. ``else_`` (``ON CONFLICT ...``)
    says what to do with rows that exist already.
    """
    for start, size in _split(len(rows), _ROWS_AT_ONCE):
        values = tuple(chain.from_iterable(rows[start : start + size]))
        connection.execute(_write_insert(into, len(rows[0]), size, else_), values)


def _split(count: int, sizes: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield (start, size) of the parts that ``count`` items are split into: of few sizes, the largest first."""
    start = 0
    for size in sizes:
        while size <= count - start:
            yield start, size
            start += size


@lru_cache(maxsize=64)
def _write_insert(into: str, width: int, rows: int, else_: str) -> str:
    row = f"({', '.join('?' * width)})"
    return f"{into} VALUES {', '.join([row] * rows)} {else_}"
