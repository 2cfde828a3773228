"""Natural batching: each turn takes everything that arrived during the previous one.

There is no timer and no threshold. An idle node answers the first message at once, and a busy one finds its next
batch waiting when it returns from the disk.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Generic, TypeVar

Item = TypeVar("Item")


class Inbox(Generic[Item]):
    """Items that have arrived and wait for the next turn. For one event loop and one consumer."""

    def __init__(self) -> None:
        self._items: list[Item] = []
        self._gathered = asyncio.Event()

    def __len__(self) -> int:
        return len(self._items)

    def put(self, item: Item) -> None:
        """Add one item. Items are taken in arrival order."""
        if not self._items:
            self._gathered.set()
        self._items.append(item)

    def extend(self, items: Iterable[Item]) -> None:
        """Add several items, which stay together."""
        self._items.extend(items)
        if self._items:
            self._gathered.set()

    async def take(self) -> list[Item]:
        """Wait until there is an item, and return all of them."""
        await self._gathered.wait()
        items, self._items = self._items, []
        self._gathered.clear()
        return items

    async def batches(self, let_gather: Callable[[], Awaitable[None]] | None = None) -> AsyncIterator[list[Item]]:
        """Yield the items of each turn, forever, and let the loop run in between.

        ``let_gather`` is awaited once there is an item, and may wait for more to arrive.
        """
        while True:
            if let_gather is not None:
                await self._gathered.wait()
                await let_gather()
            yield await self.take()
            await asyncio.sleep(0)
