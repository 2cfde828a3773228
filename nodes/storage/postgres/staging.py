"""Verifies and replaces a node's whole schema. All of the work runs on the server.

The user needs only to own the node's schema, and to have the CREATE privilege on the database.
"""

import time
from contextlib import suppress

from nodes.storage.errors import CorruptDatabase, DatabaseError
from nodes.storage.postgres import schema
from nodes.storage.postgres.connection import Connection
from nodes.storage.postgres.lease import await_expiry, read_lease

_TIMEOUT_S = 24 * 3600
"""A scan takes time in proportion to the history. TCP keepalives still detect a lost server."""
_FOREIGN_OWNER = """
SELECT format('GRANT %s TO %I', nspowner::regrole, current_user) FROM pg_namespace
WHERE nspname = current_setting('search_path') AND NOT pg_has_role(nspowner, 'USAGE')
"""
_HAS_OBJECTS = """
SELECT true FROM pg_depend JOIN pg_namespace ON refclassid = 'pg_namespace'::regclass AND refobjid = oid
WHERE nspname = current_setting('search_path') AND deptype = 'n' LIMIT 1
"""
_MEASURE_SCHEMAS = """
SELECT nspname::text, coalesce(sum(pg_total_relation_size(pg_class.oid)), 0)::bigint
FROM pg_namespace LEFT JOIN pg_class ON relnamespace = pg_namespace.oid AND relkind = 'r'
WHERE nspname ~ $1 GROUP BY nspname ORDER BY nspname
"""
_REVOKE_LEASE = """
UPDATE lease SET holder = '', renewals = renewals + 1 WHERE renewals = {renewals};
IF NOT FOUND THEN RAISE 'a replica has taken the lease: stop all replicas first'; END IF;
"""


async def require_replaceable(connection: Connection) -> None:
    """Raise `DatabaseError` before any work is done if `replace_schema` would be refused."""
    await schema.require_create_privilege(connection)
    if grant := await connection.value(_FOREIGN_OWNER):
        raise DatabaseError(
            f"the user of {connection.location} cannot replace the node's schema, which belongs to another role:"
            f" ask the administrator to run `{grant}`"
        )
    with suppress(CorruptDatabase):
        await schema.read_owner(connection)


async def scan_tables(connection: Connection) -> None:
    """Read every row, so that the server verifies the pages of all tables. Raises `CorruptDatabase`."""
    owner, version = await schema.read_owner(connection)
    await read_lease(connection)
    connection.timeout_s = _TIMEOUT_S
    await connection.execute("SET enable_seqscan = on; SET enable_indexonlyscan = off", prepare=False)
    for table in schema.table_names(owner, version):
        await connection.execute(f"SELECT sum(pg_column_size(stored.*)) FROM {table} AS stored")


async def read_renewals(connection: Connection) -> int | None:
    """Wait for the lease to expire, and return its count of renewals, or None if no replica could take it."""
    with suppress(CorruptDatabase):
        if (await schema.read_owner(connection))[0]:
            return (await await_expiry(connection)).renewals
    return None


async def replace_schema(connection: Connection, name: str, staged: str, renewals: int | None) -> str | None:
    """Atomically rename ``staged`` to ``name``. Return the new name of the old schema, unless that was empty."""
    kept = f"{name}_before_{time.time_ns() // 1_000_000}" if await connection.value(_HAS_OBJECTS) else None
    revoke = "" if renewals is None else _REVOKE_LEASE.format(renewals=renewals)
    retire = f"ALTER SCHEMA {name} RENAME TO {kept}" if kept else f"DROP SCHEMA IF EXISTS {name}"
    swap = f"DO $$ BEGIN {revoke} {retire}; ALTER SCHEMA {staged} RENAME TO {name}; END $$"
    await connection.execute(swap, prepare=False)
    return kept


async def measure_replaced(connection: Connection, name: str) -> dict[str, int]:
    """Return the size in bytes of each schema that `replace_schema` has kept, by name."""
    return {row[0]: row[1] for row in await connection.execute(_MEASURE_SCHEMAS, f"^{name}_before_[0-9]+$")}
