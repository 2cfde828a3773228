"""The nodes' databases. All SQL is in this package.

interface   what the nodes, audit, backup and recovery require of a database
sqlite      the implementation on one file for each node
"""

from pathlib import Path

from nodes.storage.interface import Database
from nodes.storage.sqlite import STORE_FAILURES, SqliteDatabase

__all__ = ["STORE_FAILURES", "database_at"]


def database_at(location: Path) -> Database:
    """Return the database at ``location``, which need not exist yet."""
    return SqliteDatabase(location)
