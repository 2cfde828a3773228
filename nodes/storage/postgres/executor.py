"""Runs the statements of `nodes.storage.webhooks` on one PostgreSQL connection, which is replaced if it ends."""

import asyncio

from nodes.common.location import PostgresLocation
from nodes.storage.columns import Row
from nodes.storage.interface import API, Executor, Statement
from nodes.storage.postgres import schema
from nodes.storage.postgres.connection import Connection

_TIMEOUT_S = 5


class PostgresExecutor(Executor):
    """The API's store in the schema ``schema_name`` of the database at ``location``."""

    def __init__(self, location: PostgresLocation, schema_name: str) -> None:
        self._location = location
        self._schema = schema_name
        self._connection: Connection | None = None
        self._lock = asyncio.Lock()

    async def run(self, *statements: Statement) -> list[Row]:
        rows: list[Row] = []
        async with self._lock:
            try:
                connection = self._connection or await self._open()
                if len(statements) > 1:
                    await connection.execute("BEGIN")
                for sql, parameters in statements:
                    rows = await connection.execute(sql, *parameters)
                if len(statements) > 1:
                    await connection.execute("COMMIT")
            except BaseException:
                await self.close()
                raise
        return rows

    async def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection:
            await connection.close()

    async def _open(self) -> Connection:
        connection = self._connection = await Connection.open(self._location, self._schema, API, _TIMEOUT_S)
        await schema.prepare(connection, self._schema, API)
        # Otherwise a process that is lost in a transaction would keep its successor from writing those rows.
        await connection.execute(f"SET idle_in_transaction_session_timeout = '{_TIMEOUT_S}s'")
        return connection
