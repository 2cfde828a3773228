"""Which replica of the API sends the webhooks: the one that holds the lease of their shared database.

The others only serve requests, which needs no lease. A sender that is replaced repeats at most the attempts that
it had in flight, because the database refuses it everything else.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing, suppress

from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.common.tasks import first_to_end
from nodes.core.lease import LeaseTimer
from nodes.http_api.webhook_sender import Sender
from nodes.storage.interface import API, Database, DatabaseError, LeasedExecutor, LeaseLost
from nodes.storage.webhooks import WebhookStore
from nodes.telemetry.logs import EventLog

_LEASE_DURATION_MS = 3000
"""Twice a node's default: no client waits for this takeover, and a needless one repeats events."""
_POLL_INTERVAL_S = 0.25


class Election:
    """Runs the sender from ``start_sender`` whenever this process, at ``address``, may send."""

    def __init__(
        self, database: Database, address: str, start_sender: Callable[[WebhookStore], Sender], log: EventLog
    ) -> None:
        self._database, self._address, self._start_sender, self._log = database, address, start_sender, log
        self._leased: WebhookStore | None = None
        self._leases_taken = 0
        self._error = ""

    async def run(self, store: WebhookStore) -> None:
        """Compete and send until cancelled. ``store`` is the one that serves requests."""
        if not self._database.is_shared:
            return await self._send(store)
        while True:
            try:
                await self._lead(await self._wait_for_lease())
            except LeaseLost as error:
                self._log.warning("lease_lost", details=str(error))
            except DatabaseError as error:
                self._error = str(error)
                await asyncio.sleep(_POLL_INTERVAL_S)

    def describe(self, status: GetStatusResponse, store: WebhookStore) -> None:
        """Add this replica's role to its status, and why it cannot use the database."""
        if error := store.error or (self._leased.error if self._leased else self._error):
            status.warnings.append(f"webhooks are delayed: {error}")
        if self._database.is_shared:
            status.replica.is_leader = bool(self._leased and not self._leased.error)
            status.replica.leases_taken = self._leases_taken

    async def _wait_for_lease(self) -> LeasedExecutor:
        timer = LeaseTimer(_LEASE_DURATION_MS)
        async with await self._database.follow(API) as follower:
            while True:
                lease = await follower.read_lease()
                may_take = timer.may_take(lease, time.monotonic_ns() // 1_000_000)
                executor = await follower.take_api_lease(lease, self._address) if may_take else None
                self._error = ""
                if executor:
                    return executor
                await asyncio.sleep(_POLL_INTERVAL_S)

    async def _lead(self, executor: LeasedExecutor) -> None:
        self._leases_taken += 1
        self._log.info("lease_taken")
        async with aclosing(WebhookStore(executor)) as store:
            self._leased = store
            try:
                await first_to_end(executor.keep_lease(), self._send(store), store.monitor())
            finally:
                self._leased = None
                with suppress(DatabaseError, TimeoutError):  # Then the lease expires instead.
                    await asyncio.wait_for(executor.resign(), _LEASE_DURATION_MS / 1000)

    async def _send(self, store: WebhookStore) -> None:
        async with aclosing(self._start_sender(store)):
            await asyncio.Event().wait()
