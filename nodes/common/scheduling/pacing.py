"""Keeps a loop over very many items from occupying the event loop, on which payments and the lease depend."""

import asyncio
from collections.abc import AsyncIterator, Iterable

_ITEMS_PER_TURN = 250


async def paced[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Yield ``items``, and let the other tasks run after every few hundred of them."""
    for number, item in enumerate(items, 1):
        yield item
        if number % _ITEMS_PER_TURN == 0:
            await asyncio.sleep(0)
