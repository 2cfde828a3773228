"""Watches the payment requests of all open approval pages together, so that a waiting page costs almost nothing.

The watcher asks the gateway instead of observing this process, because a request can also expire, be cancelled, or
be paid through another console. It keeps no position in any stream, so a failover or a recovery only delays it.
"""

import asyncio
from contextlib import suppress
from itertools import batched

from interbank import ClientError
from interbank.v1 import checkout_pb2 as pb
from nodes.core.payment_requests import LINKS_PER_QUERY_MAX
from nodes.http_server.gateway import Gateway


class LinkWatcher:
    """Checks all awaited payment links every ``interval_s`` seconds. It makes no calls while nobody waits."""

    def __init__(self, interval_s: float = 2.0) -> None:
        self._interval_s = interval_s
        self._waiters: dict[asyncio.Event, str] = {}
        self._task: asyncio.Task[None] | None = None

    async def wait_until_closed(self, gateway: Gateway, link: str) -> None:
        """Return once the gateway reports that ``link`` cannot be paid. An outage does not end the wait."""
        closed = asyncio.Event()
        self._waiters[closed] = link
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._watch(gateway))
        try:
            await closed.wait()
        finally:
            del self._waiters[closed]

    async def _watch(self, gateway: Gateway) -> None:
        while waiters := list(self._waiters.items()):
            for batch in map(dict, batched(waiters, LINKS_PER_QUERY_MAX)):
                with suppress(ClientError):
                    query = pb.CheckLinksRequest(links=batch.values())
                    answer = await gateway.call(query)
                    for closed, is_open in zip(batch, answer.is_open, strict=True):
                        if not is_open:
                            closed.set()
            await asyncio.sleep(self._interval_s)
