"""Elects the replica of the API that sends webhooks.

The sender is the replica that holds the lease in the shared webhook database. The other replicas only serve
requests, which requires no lease. A sender that has lost the lease can repeat at most the attempts that it already
had in flight, because the database rejects all of its further operations.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing, suppress

from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.common.tasks import first_to_end
from nodes.core.process_names import API
from nodes.core.replication.lease import LeaseTimer
from nodes.http_api.webhook_sender import Sender
from nodes.storage.errors import DatabaseError, LeaseLost
from nodes.storage.interface import Database, LeasedExecutor
from nodes.storage.webhooks import WebhookStore
from nodes.telemetry.logs import EventLog
from nodes.telemetry.warning_codes import WarningCode, add_warning

_LEASE_DURATION_MS = 3000
"""Twice the default lease of a node. No client waits for this failover, and an unnecessary failover causes
duplicate webhooks."""
_POLL_INTERVAL_S = 0.25


class Election:
    """Runs a webhook sender whenever this process is entitled to send.

    ``start_sender`` creates the sender, and ``address`` identifies this process in the lease.
    """

    def __init__(
        self, database: Database, address: str, start_sender: Callable[[WebhookStore], Sender], log: EventLog
    ) -> None:
        self._database, self._address, self._start_sender, self._log = database, address, start_sender, log
        self._leased: WebhookStore | None = None
        self._leases_taken = 0
        self._error = ""

    async def run(self, store: WebhookStore) -> None:
        """Compete for the lease, and send webhooks while holding it, until cancelled.

        ``store`` is the store that serves HTTP requests. If the database is not shared, the sender uses that store
        and needs no lease.
        """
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
        """Add this replica's role to ``status``, with a warning if the replica cannot use the database."""
        if error := store.error or (self._leased.error if self._leased else self._error):
            add_warning(status, WarningCode.DATABASE_UNAVAILABLE, f"webhooks are delayed: {error}")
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
