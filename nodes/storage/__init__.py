"""The nodes' databases. All SQL is in this package.

interface   what the nodes, audit, backup and recovery require of a database
copy        writes a node's records into an empty store of any kind
verify      checks the hash chain of a store of any kind
sqlite      the implementation on one file for each node
"""

from pathlib import Path

from nodes.storage.interface import Database
from nodes.storage.sqlite import SqliteDatabase
from nodes.storage.sqlite.database import STORE_FAILURES
from nodes.storage.sqlite.failpoint_vfs import enable_storage_failpoints

__all__ = ["STORE_FAILURES", "database_at", "enable_storage_failpoints"]


def database_at(location: Path) -> Database:
    """Return the database at ``location``, which need not exist yet."""
    return SqliteDatabase(location)
