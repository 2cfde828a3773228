"""Building blocks for rate limits and fair queuing."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager

from cachetools import LRUCache


class LeakyBuckets:
    """One leaky bucket for each key. The level of a bucket falls by ``leak_rate`` each second, down to zero.

    ``clock`` returns seconds. Beyond ``max_keys`` buckets, the least recently used one is forgotten.
    """

    def __init__(self, clock: Callable[[], float], *, leak_rate: float, max_keys: int) -> None:
        self._clock = clock
        self._leak_rate = leak_rate
        self._levels: LRUCache[Hashable, tuple[float, float]] = LRUCache(max_keys)

    def __len__(self) -> int:
        return len(self._levels)

    def add(self, key: Hashable, amount: float = 1.0) -> float:
        """Add ``amount`` to the bucket of ``key`` and return its level. A negative amount is a refund."""
        now = self._clock()
        level, updated_at = self._levels.pop(key, (0.0, now))
        # A wall clock can go backwards, which must not raise the level.
        level = max(0.0, level - max(0.0, now - updated_at) * self._leak_rate) + amount
        if level > 0:
            self._levels[key] = level, now
        return level


class FairSemaphore:
    """A semaphore that serves its waiters round-robin by key, so that one key cannot starve the others."""

    def __init__(self, slots: int) -> None:
        self._free = slots
        self._waiters: dict[str, deque[asyncio.Future[None]]] = {}
        """Ordered so that the key to be served next comes first."""

    @asynccontextmanager
    async def hold(self, key: str) -> AsyncIterator[None]:
        """Wait for a slot, and hold it until the context exits."""
        if self._free:
            self._free -= 1
        else:
            granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.setdefault(key, deque()).append(granted)
            try:
                await granted
            except asyncio.CancelledError:
                if not granted.cancelled():
                    self._release()
                raise
        try:
            yield
        finally:
            self._release()

    def _release(self) -> None:
        while self._waiters:
            key = next(iter(self._waiters))
            queue = self._waiters.pop(key)
            granted = queue.popleft()
            if queue:
                self._waiters[key] = queue
            if not granted.cancelled():
                granted.set_result(None)
                return
        self._free += 1
