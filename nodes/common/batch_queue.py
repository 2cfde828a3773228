"""The queue behind group commit: each batch takes everything that arrived while the previous one was processed.

There is no timer and no threshold. An idle node handles the first item at once, and a busy node finds its next
batch waiting when its commit returns.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Generic, TypeVar

Item = TypeVar("Item")


class BatchQueue(Generic[Item]):
    """A first-in, first-out queue that is drained whole. For one event loop and one consumer."""

    def __init__(self) -> None:
        self._items: list[Item] = []
        self._not_empty = asyncio.Event()

    def __len__(self) -> int:
        return len(self._items)

    def put(self, item: Item) -> None:
        """Append one item."""
        if not self._items:
            self._not_empty.set()
        self._items.append(item)

    def extend(self, items: Iterable[Item]) -> None:
        """Append several items, which end up in the same batch."""
        self._items.extend(items)
        if self._items:
            self._not_empty.set()

    async def take(self) -> list[Item]:
        """Wait until the queue has an item, then remove and return all items."""
        await self._not_empty.wait()
        items, self._items = self._items, []
        self._not_empty.clear()
        return items

    async def batches(
        self, commit_delay: Callable[[], Awaitable[None]] | None = None
    ) -> AsyncIterator[list[Item]]:
        """Yield batches forever, and let other tasks run between them.

        ``commit_delay`` is awaited once a batch has its first item, and may wait for more to arrive.
        """
        while True:
            if commit_delay is not None:
                await self._not_empty.wait()
                await commit_delay()
            yield await self.take()
            await asyncio.sleep(0)
