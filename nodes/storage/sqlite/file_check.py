"""Runs the checks of `nodes.storage.sqlite.integrity` that read a whole file, for an audit of a stopped node.

For the gateway, they take about as long as the rest of the audit. A child process therefore runs them meanwhile.
"""

import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import apsw
from msgspec import json

from nodes.common.progress import show_waiting
from nodes.common.startup import quick_imports
from nodes.core.history.records import PendingErrors
from nodes.storage.errors import DatabaseError
from nodes.storage.sqlite.checksums import committed_frames
from nodes.storage.sqlite.integrity import (
    check_derived_tables,
    check_integrity,
    check_search_index,
    showing_progress,
    verify_file,
)

_CACHE_KIB = 32 * 1024
_PAGES_APART_MIN = 3000
"""A smaller file is checked in little more time than it takes to start a process."""


def check_ledger(connection: apsw.Connection) -> list[str]:
    """Return the errors in a bank's file. Raises `apsw.Error`."""
    verify_file(connection)
    with _checking(connection):
        return check_integrity(connection)


@contextmanager
def checking_gateway(connection: apsw.Connection, *, is_index_new: bool) -> Iterator[Sequence[str]]:
    """Yield the errors in the gateway's file, which must not change during the block. Raises `apsw.Error`."""
    verify_file(connection)
    # The child cannot share this connection's exclusive lock, and without a lock it cannot read a WAL.
    if connection.pragma("page_count") < _PAGES_APART_MIN or committed_frames(connection):
        yield _check_gateway(connection, is_index_new=is_index_new)
        return

    def wait() -> list[str]:
        with show_waiting(f"checking {path.name}"):
            output, messages = child.communicate()
        if child.returncode:
            cause = messages.strip().rpartition("\n")[2] or f"it exited with code {child.returncode}"
            raise DatabaseError(f"the check of {path} did not finish ({cause}): repeat this command")
        return json.decode(output, type=list[str])

    path, program = Path(connection.filename), f"from {__name__} import main; main()"
    command = [sys.executable, "-P", "-c", program, path.as_uri(), *(["--new-index"] if is_index_new else [])]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, encoding="utf-8") as child:  # noqa: S603
        try:
            yield PendingErrors(wait)
        finally:
            child.kill()


def main() -> None:
    """Print the errors in the file that `checking_gateway` names, as JSON."""
    _, uri, *is_index_new = sys.argv
    connection = apsw.Connection(f"{uri}?immutable=1", flags=apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_VIEW, 0)  # See `connect_unmodified`.
    try:
        with quick_imports():  # The collector would only slow the check down.
            errors = _check_gateway(connection, is_index_new=bool(is_index_new))
    except (apsw.CorruptError, apsw.SQLError, AttributeError, TypeError, ValueError) as error:
        errors = [f"it cannot be read as a node's database: {error}"]  # A damaged row can hold any value.
    sys.stdout.buffer.write(json.encode(errors))


def _check_gateway(connection: apsw.Connection, *, is_index_new: bool) -> list[str]:
    with _checking(connection):
        errors = check_integrity(connection) + check_derived_tables(connection)
    return errors if is_index_new else errors + check_search_index(connection)


@contextmanager
def _checking(connection: apsw.Connection) -> Iterator[None]:
    """Keep the pages that a check looks up at random, which SQLite would otherwise read and verify for each row.

    The memory is released afterwards, because an audit has all nodes' databases open at once.
    """
    usual = connection.pragma("cache_size")
    connection.pragma("cache_size", -_CACHE_KIB)
    with showing_progress(connection, f"checking {Path(connection.filename).name}"):
        yield
    connection.pragma("cache_size", usual)
