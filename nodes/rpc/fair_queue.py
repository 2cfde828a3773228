"""A bounded queue in which sources take turns, so that a flood from one source delays mainly that source.

Sources are served round robin, and each source's callers are served in order of arrival. One source may fill the
whole queue, because a crowd can share an address. When the queue overflows, the source with the most waiting
callers loses its newest one, so a full queue still admits other sources.

Sources: Nagle, RFC 970; McKenney, Stochastic Fairness Queueing (1990), for dropping from the longest queue.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from nodes.rpc.errors import ResourceExhausted

WAITING_MAX = 1024
WAIT_MAX_S = 45.0
"""Less than `Deadlines.login_s`, so that the caller is told that the service is busy instead of timing out."""
_RETRY_AFTER_S = 2.0


class Busy(ResourceExhausted):
    """The queue is full, or the caller has waited too long. The caller's work has not started."""

    def __init__(self) -> None:
        super().__init__("the service is busy: try again in a moment", retry_after_s=_RETRY_AFTER_S)


class FairQueue:
    """Lets ``width`` callers run at once, of which at most ``per_source`` may belong to the same source."""

    def __init__(self, width: int, per_source: int | None = None) -> None:
        self._width = width
        self._per_source = per_source or width
        self._running = Counter[str]()
        self._waiting: dict[str, list[asyncio.Future[bool]]] = {}
        """The tickets of each source, with the next source first. A ticket's result is whether it may run."""

    @asynccontextmanager
    async def turn(self, source: str) -> AsyncIterator[None]:
        """Wait for a turn, and hold it until the context exits. Raises `Busy`. Cancellation frees the place."""
        ticket: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(source, []).append(ticket)
        self._start_next()
        if sum(map(len, self._waiting.values())) > WAITING_MAX:
            longest = max(reversed(self._waiting), key=lambda key: len(self._waiting[key]))
            self._resolve(longest, self._waiting[longest][-1], may_run=False)
        try:
            if not ticket.done():
                await asyncio.wait([ticket], timeout=WAIT_MAX_S)
            if not (ticket.done() and ticket.result()):
                raise Busy
            yield
        finally:
            if not ticket.done():
                self._resolve(source, ticket, may_run=False)
            elif ticket.result():
                self._running -= Counter([source])  # This also removes a count of zero.
                self._start_next()

    def _start_next(self) -> None:
        if self._running.total() >= self._width:
            return
        source = next((key for key in self._waiting if self._running[key] < self._per_source), None)
        if source is not None:
            self._running[source] += 1
            tickets = self._waiting[source] = self._waiting.pop(source)  # The source moves to the back.
            self._resolve(source, tickets[0], may_run=True)

    def _resolve(self, source: str, ticket: asyncio.Future[bool], *, may_run: bool) -> None:
        self._waiting[source].remove(ticket)
        if not self._waiting[source]:
            del self._waiting[source]
        ticket.set_result(may_run)
