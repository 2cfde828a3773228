"""Reads and takes the lease.

`nodes.core.replication.lease` decides when a replica may take the lease. Afterwards, the store or the executor
renews it.
"""

import asyncio
import secrets
import time
from contextlib import AsyncExitStack

import msgspec

from nodes.core.history.records import LogPosition
from nodes.core.models import Decision
from nodes.core.process_names import GATEWAY
from nodes.core.replication.lease import Lease, LeaseTimer, Offer
from nodes.storage.errors import DAMAGE_REMEDY, CorruptDatabase, DatabaseError, DatabaseInUse
from nodes.storage.interface import Follower
from nodes.storage.postgres.bank import PostgresBankStore
from nodes.storage.postgres.connection import Connection
from nodes.storage.postgres.executor import LeasedPostgresExecutor
from nodes.storage.postgres.gateway import PostgresGatewayStore, read_tables
from nodes.storage.postgres.schema import prepare
from nodes.storage.postgres.store import PostgresStore, offer_channel
from nodes.storage.postgres.tables import DECISION

FOLLOWER_TIMEOUT_S = 2.5
_HOLDER_TIMEOUT_S = 5
_EXPIRY_MS = 1500
"""For how long a command must see the lease unchanged in order to conclude that no replica is running."""

_LOCK_NOT_AVAILABLE = "55P03"
_TAKE = """
UPDATE lease SET holder = $1, address = $2, renewals = renewals + 1
WHERE holder = $3 AND (renewals = $4 OR $5) RETURNING true
"""
_EVICT = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE usename = session_user AND datname = current_database() AND application_name = $1
    AND backend_xid IS NOT NULL AND wait_event = 'ClientRead' AND xact_start < now() - interval '500 ms'
"""
"""Ends the session of a holder that froze within a statement's messages, and so keeps the row locked.

It spares sessions that wait for the standby: otherwise the contenders would evict each other in turn.
"""


class PostgresFollower(Follower):
    """A replica of ``node``, connected to its tables in ``schema``."""

    def __init__(self, connection: Connection, schema: str, node: str) -> None:
        self._connection = connection
        self._schema = schema
        self._node = node
        self._holder_name = f"lease:{node}"
        self.tables = read_tables(connection)
        self._durable: LogPosition | None = None
        self._unconfirmed: tuple[LogPosition, Lease] | None = None
        """A position, and the lease as it was just after that position was read."""
        self._offer_channel = ""

    async def read_lease(self) -> Lease:
        return await read_lease(self._connection)

    async def read_offer(self, seen: Lease) -> Offer | None:
        if (channel := offer_channel(seen.holder)) != self._offer_channel:
            await self._connection.execute(f"UNLISTEN *; LISTEN {channel}", prepare=False)
            self._offer_channel = channel
        payload = self._connection.notifications.get(channel)
        self._connection.notifications.clear()
        return msgspec.json.decode(payload, type=Offer) if payload and seen.holder else None

    async def take_lease(self, seen: Lease, address: str, *, is_offered: bool = False) -> PostgresStore | None:
        async with AsyncExitStack() as unless_taken:
            connection = await self._connect_as_holder(unless_taken)
            if not (holder := await self._take(connection, seen, address, is_offered=is_offered)):
                return None
            connection.timeout_s = _HOLDER_TIMEOUT_S
            kind = PostgresGatewayStore if self._node == GATEWAY else PostgresBankStore
            store = kind(connection, self._node, holder)
            await store.start()
            unless_taken.pop_all()
        return store

    async def take_api_lease(self, seen: Lease, address: str) -> LeasedPostgresExecutor | None:
        async with AsyncExitStack() as stack:
            holder = await self._take(await self._connect_as_holder(stack), seen, address)
        if not holder:
            return None
        return LeasedPostgresExecutor(self._connection.location, self._schema, self._holder_name, holder)

    async def _connect_as_holder(self, stack: AsyncExitStack) -> Connection:
        # Not through the URL's list again, in which a lost host would cost another connect_timeout.
        location, server = self._connection.location, self._connection.server
        connection = await Connection.open(location, self._schema, self._holder_name, FOLLOWER_TIMEOUT_S, **server)
        stack.push_async_callback(connection.close)
        await prepare(connection, self._schema, self._node)  # It may be another server by now.
        await connection.execute("SET lock_timeout = '500ms'", prepare=False)
        return connection

    async def _take(self, connection: Connection, seen: Lease, address: str, *, is_offered: bool = False) -> str:
        """Return the new fencing token, or an empty string if the lease has changed or is locked."""
        holder = secrets.token_hex(16)
        try:
            is_taken = await connection.value(_TAKE, holder, address, seen.holder, seen.renewals, is_offered)
            return holder if is_taken else ""
        except DatabaseError:
            if connection.sqlstate != _LOCK_NOT_AVAILABLE:
                raise
            await self._connection.execute(_EVICT, self._holder_name)
            return ""

    async def read_decisions(self, after: int, until: int) -> list[Decision]:
        told = await self._connection.value("SELECT told FROM lease")
        return await DECISION.select_range(self._connection, after, min(until, told)) if told > after else []

    async def durable_position(self) -> LogPosition | None:
        """Return the latest position that is known to be durable.

        A position is confirmed when the same lease holder writes again afterwards, because a holder stops at its
        first failed commit.
        """
        if self._unconfirmed is not None:
            (position, seen), lease = self._unconfirmed, await self.read_lease()
            if lease == seen:
                return self._durable
            if lease.holder and lease.holder == seen.holder:
                self._durable = position
        self._unconfirmed = await self.tables.position(), await self.read_lease()
        return self._durable

    async def decisions_of(self, payment_id: bytes) -> list[Decision]:
        told = await self._connection.value("SELECT told FROM lease")
        found = await DECISION.select_in(self._connection, "payment_id", [payment_id])
        return [decision for decision in found if decision.sequence <= told]

    async def banks(self) -> dict[str, str]:
        return dict(await self._connection.execute("SELECT name, address FROM bank ORDER BY name"))

    async def close(self) -> None:
        await self._connection.close()


async def await_expiry(connection: Connection) -> Lease:
    """Wait until the lease is free or has expired, and return it. Raises `DatabaseInUse` if it is renewed."""
    timer, first = LeaseTimer(_EXPIRY_MS), await read_lease(connection)
    lease = first
    while not timer.may_take(lease, time.monotonic_ns() // 1_000_000):
        await asyncio.sleep(0.05)
        lease = await read_lease(connection)
        if lease.holder and lease != first:
            raise in_use(connection)
    return lease


def in_use(connection: Connection) -> DatabaseInUse:
    """Return the error for a command that finds the lease held."""
    return DatabaseInUse(f"{connection.location} is in use by its running node: stop all of its replicas first")


async def read_lease(connection: Connection) -> Lease:
    """Return the lease. Raises `CorruptDatabase` if its row is missing."""
    if rows := await connection.execute("SELECT holder, address, renewals FROM lease"):
        return Lease(*rows[0])
    raise CorruptDatabase(f"the lease of {connection.location} was deleted", DAMAGE_REMEDY)
