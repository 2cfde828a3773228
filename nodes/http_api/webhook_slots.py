"""Shares the concurrent webhook requests among users, so that a slow endpoint delays only its own events."""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

REQUESTS_MAX = 512
REQUESTS_PER_ENDPOINT = 64
REQUESTS_PER_USER = 2 * REQUESTS_PER_ENDPOINT
"""Twice the limit of an endpoint, so that one slow endpoint leaves slots for the user's other endpoints."""
_ASSURED_PER_USER = 8
"""A user can exceed this number of slots only while at least half of all slots are free."""


class RequestSlots:
    """Limits concurrent webhook requests. A freed slot goes to the waiting user who holds the fewest slots."""

    def __init__(self) -> None:
        self._held = Counter[str]()
        self._held_count = 0
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}

    @asynccontextmanager
    async def hold(self, user: str) -> AsyncIterator[None]:
        """Wait for a slot, and hold it until the block ends."""
        granted = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(user, deque()).append(granted)
        self._grant()
        try:
            await granted
            yield
        finally:
            if granted.done() and not granted.cancelled():
                self._held_count -= 1
                self._held[user] -= 1
                if not self._held[user]:
                    del self._held[user]
                self._grant()

    def _grant(self) -> None:
        while self._waiting and self._held_count < REQUESTS_MAX:
            user = min(self._waiting, key=self._held.__getitem__)
            if self._held[user] >= (
                REQUESTS_PER_USER if self._held_count < REQUESTS_MAX // 2 else _ASSURED_PER_USER
            ):
                return
            queue = self._waiting.pop(user)
            granted = queue.popleft()
            if queue:
                self._waiting[user] = queue  # at the end, so that users with equal counts take turns
            if not granted.cancelled():
                granted.set_result(None)
                self._held[user] += 1
                self._held_count += 1
