"""The nodes' databases. All SQL is in this package.

interface     what the nodes, audit, backup and recovery require of a database
columns       how records become rows, in both implementations
hold_batch    how a bank's holds do
gateway_rows  how open authorizations, running totals and settlement windows do
gateway_tables
              the gateway's other tables as plain rows, and reading past commits from them
commit_log    the files of the gateway's commit log
kind_conditions
              the SQL conditions that select kinds of transaction
registry      the tables of users and admitted banks, on either database; `registry_change` chains a change
search        the index that serves every filter, on either database; `origins` finds what a follow-up inherits
copy          writes a node's records into a store of any kind
increment     the file in which an incremental backup keeps a node's new records
verify        checks a store of any kind at startup
provisioning  creates roles and databases on a PostgreSQL server that the supervisor runs
webhooks      the store of the HTTP API, on either database
sqlite        the implementation on one file for each node
postgres      the implementation on one PostgreSQL database for each node, which its replicas share
"""

from pathlib import Path

from nodes.common.location import Location
from nodes.storage.interface import Database, LeaseLost
from nodes.storage.sqlite import SqliteDatabase
from nodes.storage.sqlite.database import DISK_FAILURES
from nodes.storage.sqlite.failpoint_vfs import enable_storage_failpoints
from nodes.storage.sqlite.grouping import Grouping

__all__ = ["STORE_FAILURES", "Grouping", "database_at", "enable_storage_failpoints"]

STORE_FAILURES = (*DISK_FAILURES, LeaseLost)
"""After one of these a node cannot know what is durable. Its epoch must end, whichever request failed."""


def database_at(location: Location) -> Database:
    """Return the database at ``location``, which need not exist yet."""
    if isinstance(location, Path):
        return SqliteDatabase(location)
    from nodes.storage.postgres import PostgresDatabase  # noqa: PLC0415 - slow to import, and rarely needed

    return PostgresDatabase(location)
