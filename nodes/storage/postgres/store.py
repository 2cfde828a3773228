"""The code that the gateway's store and the banks' stores share: fencing, lease renewal and the hash chain.

Each write is a single autocommit statement. The statement updates the lease row if this store still holds the
lease, and all of its other parts are joined to that update, so they take effect only if it does. The update locks
the row, so a takeover happens either entirely before the statement or after it, and the READ COMMITTED isolation
level is sufficient. No transaction is ever left open, so a frozen process cannot hold one.
"""

import asyncio
import hashlib
import re
import time
from abc import abstractmethod
from collections.abc import Collection
from contextlib import suppress
from functools import lru_cache
from itertools import count
from typing import NoReturn

import msgspec
from msgspec import Struct

from nodes.common.file_watch import FileWatch
from nodes.core.history.hash_chain import ChainHead, ChainPage, PeerCheckpoint, genesis_head
from nodes.core.models import IdempotencyKey
from nodes.core.replication.lease import Offer
from nodes.storage.columns import CheckpointRow
from nodes.storage.errors import DatabaseError, LeaseLost
from nodes.storage.interface import Store
from nodes.storage.postgres.connection import Connection
from nodes.storage.postgres.schema import NO_STANDBY
from nodes.storage.postgres.tables import CHAIN_ENTRY, PEER_CHECKPOINT, Table, Write
from nodes.storage.verify import require_untampered

_RENEWAL_S = 0.25
_HAS_STANDBY = "current_setting('synchronous_standby_names') <> ''"
_FENCE = f"""
UPDATE lease SET renewals = renewals + 1, told = greatest(told, ?)
WHERE holder = ? AND (NOT ? OR {_HAS_STANDBY}) RETURNING 1
"""
_RESIGN = "UPDATE lease SET holder = '', renewals = renewals + 1, told = greatest(told, $1) WHERE holder = $2"


class PostgresStore(Store):
    """The store of ``node``, using the connection that took the lease with the fencing token ``holder``.

    Call `start` before any other method.
    """

    def __init__(self, connection: Connection, node: str, holder: str) -> None:
        self.commits = 0
        self._connection = connection
        self._node = node
        self.holder = holder
        self._told = 0
        """The highest sequence of a decision that is known to be durable. The next write publishes it."""
        self._newest_id = b""
        self._renewed_at_s = time.monotonic()
        self._renewer = asyncio.create_task(self._renew())

    async def start(self) -> None:
        """Load the in-memory state. If the database shows tampering, close it and raise `DatabaseError`."""
        try:
            errors = await self._load()
            self._connection.error_type = LeaseLost
            if errors:
                await self.fence()  # A successor's writes would look like tampering.
            require_untampered(self._connection.location, errors)
        except BaseException:
            await self.close()
            raise

    @abstractmethod
    async def _load(self) -> list[str]:
        """Load what the store keeps in memory, and return the signs of tampering that a quick check finds."""

    async def _load_newest(self, table: str) -> int:
        """Note the highest payment ID in ``table``, and return its highest sequence."""
        newest = f"SELECT payment_id FROM {table} ORDER BY payment_id DESC LIMIT 1"
        self._newest_id = await self._connection.value(newest) or b""
        return await self._connection.value(f"SELECT max(sequence) FROM {table}") or 0

    async def _select_payments[Stored: Struct](
        self, table: Table[Stored], keys: Collection[IdempotencyKey]
    ) -> list[Stored]:
        # An ID above all stored ones needs no lookup. That covers most new payments: UUIDv7 grows with time.
        payment_ids = {payment_id for payment_id, _ in keys if payment_id <= self._newest_id}
        return await table.select_in(self._connection, "payment_id", payment_ids)

    # -- the lease --------------------------------------------------------------

    async def _write(self, *writes: Write | None) -> None:
        """Commit the writes atomically if this store holds the lease. Raises `LeaseLost`."""
        await self._renew_with([write for write in writes if write])
        self.commits += 1

    async def _renew_with(self, writes: list[Write]) -> None:
        connection, needs_standby = self._connection, self._connection.location.require_standby
        parameters = [each for _, given in writes for each in given]
        statement = _fenced(*[text for text, _ in writes])
        self._renewed_at_s = time.monotonic()
        is_held = await connection.value(statement, self._told, self.holder, needs_standby, *parameters)
        # Afterwards too: emptying the setting acknowledges the commits that were waiting, without a warning.
        if needs_standby and not await connection.value(f"SELECT {_HAS_STANDBY}"):
            self._lose(NO_STANDBY)
        if not is_held:
            self._lose("another process has taken the lease")

    def _lose(self, cause: str) -> NoReturn:
        self._connection.error_type = LeaseLost
        self._connection.end(cause)
        raise self._connection.error()

    async def _renew(self) -> None:
        with suppress(DatabaseError):  # The connection keeps it for the next call.
            while True:
                if (wait_s := self._renewed_at_s + _RENEWAL_S - time.monotonic()) > 0:
                    await asyncio.sleep(wait_s)
                else:
                    await self.fence()
                    self._renewed_at_s = time.monotonic()

    async def fence(self) -> None:
        await self._renew_with([])

    async def keep_lease(self) -> None:
        await self._connection.ended.wait()
        raise self._connection.error()

    async def offer_lease(self, offer: Offer) -> None:
        payload = msgspec.json.encode(offer).decode()
        await self._connection.execute("SELECT pg_notify($1, $2)::text", offer_channel(self.holder), payload)

    async def close(self) -> None:
        try:
            with suppress(DatabaseError):  # Then the lease expires instead.
                await self._connection.execute(_RESIGN, self._told, self.holder)
        finally:
            self._renewer.cancel()
            await self._connection.close()

    # -- the hash chain ---------------------------------------------------------

    def _add_to_chain(self, page: ChainPage) -> tuple[Write | None, ...]:
        checkpoints = [CheckpointRow(*each) for each in page.checkpoints]
        return CHAIN_ENTRY.insert(page.entries), PEER_CHECKPOINT.insert(checkpoints)

    async def chain_head(self) -> ChainHead:
        newest = await CHAIN_ENTRY.select(self._connection, "ORDER BY number DESC LIMIT 1")
        return newest[0] if newest else genesis_head(self._node)

    async def chain_entry(self, number: int) -> ChainHead | None:
        if number == 0:
            return genesis_head(self._node)
        return next(iter(await CHAIN_ENTRY.select(self._connection, "WHERE number = $1", number)), None)

    async def read_chain(self, after: int, until: int) -> ChainPage:
        entries = await CHAIN_ENTRY.select(
            self._connection, "WHERE number > $1 AND number <= $2 ORDER BY number", after, until
        )
        rows = await PEER_CHECKPOINT.select(
            self._connection, "WHERE entry > $1 AND entry <= $2 ORDER BY entry, node", after, until
        )
        return ChainPage(entries, [(row.entry, row.checkpoint) for row in rows])

    async def newest_checkpoint(self, node: str) -> PeerCheckpoint | None:
        # With "=", the planner could walk the primary key, and all of it for a peer that has no checkpoint.
        clauses = "WHERE node BETWEEN $1 AND $1 ORDER BY node DESC, entry DESC LIMIT 1"
        newest = await PEER_CHECKPOINT.select(self._connection, clauses, node)
        return newest[0].checkpoint if newest else None

    def discard_cache(self) -> None:
        """Do nothing: every read goes to the server."""

    def guard(self, watch: FileWatch) -> None:
        """Do nothing: the fence fails if the database is removed or replaced."""


def offer_channel(holder: str) -> str:
    """Return the name of the notification channel on which ``holder`` offers its lease.

    Any database user can notify any channel, so the name is derived from the secret fencing token.
    """
    return f"offer_{hashlib.sha256(holder.encode()).hexdigest()[:32]}"


@lru_cache(maxsize=128)
def _fenced(*writes: str) -> str:
    """Return one statement that makes all the writes and returns a row, or makes none and returns none."""
    parts = [f"fence AS ({_FENCE})", *(f"write_{number} AS ({text})" for number, text in enumerate(writes))]
    numbers = count(1)
    return re.sub(r"\?", lambda _: f"${next(numbers)}", f"WITH {', '.join(parts)} SELECT true FROM fence")
