"""What the stores of the gateway and of a bank have in common."""

from pathlib import Path

import apsw

from nodes.storage.sqlite.chain_table import ChainTable
from nodes.storage.sqlite.database import copy_database, pause_checkpoints, resume_checkpoints


class Store:
    """The only connection to a node's database, and the node's hash chain."""

    def __init__(self, connection: apsw.Connection, chain: ChainTable) -> None:
        self._connection = connection
        self._execute = connection.execute
        self.chain = chain
        self.commits = 0
        """The number of transactions committed since the file was opened. Each is one fsync of the WAL."""
        connection.set_commit_hook(self._count_commit)

    def _count_commit(self) -> bool:
        self.commits += 1
        return False  # True would roll back.

    def close(self) -> None:
        """Store the buffered peer checkpoints, close the file and release its lock."""
        self.chain.flush_checkpoints()
        self._connection.close()

    def copy_to(self, path: Path) -> None:
        """Copy the database to ``path``, which must not exist."""
        copy_database(self._connection, path)

    def pause_checkpoints(self) -> None:
        """Pause WAL checkpoints, so that a backup can copy the file."""
        pause_checkpoints(self._connection)

    def resume_checkpoints(self) -> None:
        """Resume WAL checkpoints."""
        resume_checkpoints(self._connection)

    def drop_page_cache(self) -> None:
        """Discard the cached pages, which would hide tampering with the file from an audit."""
        self._connection.release_memory()
