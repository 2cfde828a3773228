"""The queue that implements group commit.

Each batch contains everything that arrived while the previous batch was being processed. There is no timer and no
size threshold. An idle node processes the first item immediately, and a busy node finds its next batch waiting as
soon as its commit returns.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from functools import partial


class BatchQueue[Item]:
    """A first-in, first-out queue that is emptied all at once. It supports one event loop and one consumer."""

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
        """Yield batches forever, and let other tasks run between batches.

        If ``commit_delay`` is given, it is awaited as soon as a batch has its first item. It can delay the batch
        so that more items arrive.
        """
        while True:
            if commit_delay is not None:
                await self._not_empty.wait()
                await commit_delay()
            yield await self.take()
            if self._items:
                await asyncio.sleep(0)


class PendingQuery[State, Result]:
    """A function that an engine runs on its state between two batches, together with a future for its result.

    An exception from the function is passed to the caller, unless it is one of the ``fatal`` types. A fatal
    exception stops the engine, which fails all of its callers.
    """

    def __init__(self, function: Callable[[State], Awaitable[Result]], fatal: tuple[type[Exception], ...]) -> None:
        self.result: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._function = function
        self._fatal = fatal
        self._complete: Callable[[], None]

    async def run(self, state: State) -> None:
        """Run the function to completion even if the caller is cancelled, because it may be writing."""
        try:
            self._complete = partial(self.result.set_result, await self._function(state))
        except self._fatal:
            raise
        except Exception as error:
            self._complete = partial(self.result.set_exception, error)

    def reply(self) -> None:
        """Deliver the result or the exception from `run` to the caller."""
        if not self.result.done():
            self._complete()
        del self._complete  # an exception and its traceback would form a reference cycle with this object
