"""Runs the statements of `nodes.storage.webhooks` on one PostgreSQL connection, which is replaced if it ends."""

import asyncio
import math
import time

from nodes.common.location import PostgresLocation
from nodes.core.process_names import API
from nodes.storage.columns import Row
from nodes.storage.errors import DatabaseError, LeaseLost
from nodes.storage.interface import Executor, LeasedExecutor, Statement
from nodes.storage.postgres import schema
from nodes.storage.postgres.connection import Connection

_TIMEOUT_S = 5
_RENEWAL_S = 0.5
_FENCE = "UPDATE lease SET renewals = renewals + 1 WHERE holder = $1 RETURNING true"
_RESIGN = "UPDATE lease SET holder = '', renewals = renewals + 1"


class PostgresExecutor(Executor):
    """Runs the API's statements in the schema ``schema_name`` of the database at ``location``."""

    def __init__(self, location: PostgresLocation, schema_name: str, name: str = API) -> None:
        self._location = location
        self._schema = schema_name
        self._name = name
        self._connection: Connection | None = None
        self._lock = asyncio.Lock()

    async def run(self, *statements: Statement) -> list[Row]:
        async with self._lock:
            try:
                return await self._commit(self._connection or await self._open(), *statements)
            except BaseException:
                await self.close()
                raise

    async def _commit(self, connection: Connection, *statements: Statement) -> list[Row]:
        if len(statements) == 1:
            return await _execute(connection, *statements)
        await connection.execute("BEGIN")
        rows = await _execute(connection, *statements)
        await connection.execute("COMMIT")
        return rows

    async def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection:
            await connection.close()

    async def _open(self) -> Connection:
        connection = self._connection = await Connection.open(self._location, self._schema, self._name, _TIMEOUT_S)
        await schema.prepare(connection, self._schema, API)
        # Otherwise a process that is lost in a transaction would keep its successor from writing those rows.
        await connection.execute(f"SET idle_in_transaction_session_timeout = '{_TIMEOUT_S}s'")
        return connection


class LeasedPostgresExecutor(PostgresExecutor, LeasedExecutor):
    """Runs statements only for as long as the lease's fencing token is ``holder``.

    Each write renews the lease in the same database transaction, so a takeover happens either entirely before the
    write or after it. A read renews the lease only if a renewal is due, which is enough for a process that was
    frozen to notice that it has been replaced.

    Unlike a node's store, this executor survives the loss of its connection, because the webhook sender keeps
    nothing in memory that depends on the outcome of a write.
    """

    def __init__(self, location: PostgresLocation, schema_name: str, name: str, holder: str) -> None:
        super().__init__(location, schema_name, name)
        self._holder = holder
        self._renewed_at_s = -math.inf

    async def keep_lease(self) -> None:
        while True:
            try:
                await self.run()
            except LeaseLost:
                raise
            except DatabaseError:
                pass  # The sender's own statements report it.
            await asyncio.sleep(_RENEWAL_S)

    async def resign(self) -> None:
        await self.run((_RESIGN, ()))

    async def _commit(self, connection: Connection, *statements: Statement) -> list[Row]:
        now_s = time.monotonic()
        if now_s - self._renewed_at_s < _RENEWAL_S and all(sql.startswith("SELECT") for sql, _ in statements):
            return await _execute(connection, *statements)
        await connection.execute("BEGIN")
        if not await connection.value(_FENCE, self._holder):
            raise LeaseLost(f"{self._location}: another process has taken the lease")
        rows = await _execute(connection, *statements)
        await connection.execute("COMMIT")
        self._renewed_at_s = now_s
        return rows


async def _execute(connection: Connection, *statements: Statement) -> list[Row]:
    rows: list[Row] = []
    for sql, parameters in statements:
        rows = await connection.execute(sql, *parameters)
    return rows
