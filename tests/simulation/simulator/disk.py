"""A simulated disk, which outlives its process and can crash it.

A disk is an in-memory SQLite database. The process that writes to it can be killed at any statement of a
transaction (`arm`), including COMMIT. SQLite's rollback then removes what was not committed. The effect of a
power loss during COMMIT is covered by tests/simulation/power_loss.
"""

from collections.abc import Callable
from itertools import count
from typing import Any

import apsw

_OPEN = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_MAIN_DB
_numbers = count()


class Killed(Exception):
    """Raised at the point where the process crashes."""


def make_image(fill: Callable[[apsw.Connection], object]) -> bytes:
    """Create a database from which many disks can start."""
    connection = apsw.Connection(":memory:")
    fill(connection)
    return connection.serialize("main")


class Disk:
    """One database. Stores use its ``connection``."""

    def __init__(self, image: bytes) -> None:
        # In SQLite's file system in memory, where `restore` can write the file beneath the connection.
        name = f"/{next(_numbers)}"
        self._file = apsw.VFSFile("memdb", name, [_OPEN, 0])
        self._file.xWrite(image, 0)
        self.connection = apsw.Connection(name, vfs="memdb", statementcachesize=200)

    def restore(self, image: bytes) -> None:
        """Replace all that is on the disk. The connection stays, so that it need not compile statements again."""
        self.roll_back()
        assert self.connection.txn_state() == apsw.SQLITE_TXN_NONE
        self._file.xWrite(image, 0)
        self._file.xTruncate(len(image))
        # SQLite keeps its cache if the file counts as many changes as before, which another image may do.
        self.connection.release_memory()

    def arm(self, statement: int) -> None:
        """Crash the process at its n-th writing statement from now."""
        left = statement

        def count_down(_cursor: object, sql: str, _bindings: object) -> bool:
            nonlocal left
            left -= not sql.startswith("SELECT")
            if left < 0:
                raise Killed
            return True

        self.connection.exec_trace = count_down

    def disarm(self) -> None:
        """Cancel `arm`."""
        self.connection.exec_trace = None

    def roll_back(self) -> None:
        """Roll back what a crashed process had not committed."""
        # Not at the moment of death: SQLite would still be executing the statement.
        self.disarm()
        if self.connection.in_transaction:
            self.connection.execute("ROLLBACK")

    def rows(self, query: str, *bindings: int) -> list[tuple[Any, ...]]:
        """Read directly, without a store."""
        return self.connection.execute(query, bindings).fetchall()
