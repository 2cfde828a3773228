"""The leader's connections for long reads. They keep such reads from delaying commits on the main connection."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from nodes.storage.errors import DatabaseError, DatabaseUnavailable
from nodes.storage.interface import GatewayStore, ReadPool
from nodes.storage.postgres.connection import Connection

CONNECTIONS_MAX = 4
_TIMEOUT_S = 10
# The server enforces the timeouts too. Otherwise it would continue an abandoned statement, and a frozen process
# would keep a snapshot and its locks.
_SESSION = f"SET statement_timeout = '{_TIMEOUT_S}s'; SET idle_in_transaction_session_timeout = '{_TIMEOUT_S}s'"
_BEGIN = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT coalesce(max(sequence), 0) FROM decision"


class PostgresReadPool(ReadPool):
    """A pool that opens connections on demand, to the same server as ``writer``.

    ``view`` returns a read-only store that uses a given connection.
    """

    def __init__(self, writer: Connection, view: Callable[[Connection], GatewayStore]) -> None:
        self._writer = writer
        self._view = view
        self._slots = asyncio.Semaphore(CONNECTIONS_MAX)
        self._idle: list[Connection] = []
        self._busy: set[Connection] = set()

    @asynccontextmanager
    async def snapshot(self, at_least: int) -> AsyncIterator[tuple[GatewayStore, int]]:
        async with self._slots:
            connection, last_sequence = await self._begin()
            self._busy.add(connection)
            try:
                if last_sequence < at_least:  # The address may lead to another server by now.
                    connection.end("a read connection has reached a server that lacks acknowledged commits")
                    raise connection.error()
                yield self._view(connection), last_sequence
            finally:
                with suppress(DatabaseError):  # What was read is still valid.
                    await connection.execute("COMMIT", prepare=False)
                self._busy.remove(connection)
                if connection.failure:
                    await connection.close()
                else:
                    self._idle.append(connection)

    async def close(self) -> None:
        """Close all connections, which fails the reads in progress. Close the writer's connection first."""
        for connection in [*self._idle, *self._busy]:
            await connection.close()

    async def _begin(self) -> tuple[Connection, int]:
        while self._idle:
            connection = self._idle.pop()
            with suppress(DatabaseError):  # The server may have ended it while it was idle.
                return connection, (await connection.execute(_BEGIN, prepare=False))[0][0]
        try:
            connection = await self._writer.open_sibling("read:gateway", _TIMEOUT_S)
        except DatabaseError as error:  # A changed password or a limit on connections is no fault of the read.
            raise DatabaseUnavailable(str(error)) from None
        [(last_sequence,)] = await connection.execute(f"{_SESSION}; {_BEGIN}", prepare=False)
        if self._writer.failure:  # The pool may have been closed meanwhile.
            await connection.close()
            raise connection.error()
        return connection, last_sequence
