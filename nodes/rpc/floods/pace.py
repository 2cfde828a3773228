"""Rations work that takes milliseconds of an event loop: some of it, then a rest in which everything else runs.

gRPC hands over one call in each iteration of the loop, so each caller waits behind the work of all who called
before. A thousand calls that each ask for a page of history would delay the next call by ten seconds, and whoever
monitors the node would take it for dead.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Generic, TypeVar

Waiting = TypeVar("Waiting")
_REST_MAX_S = 1.0
"""Work never takes that long. But if the process was frozen during it, the rest would be as long again."""
_LOOK_EVERY_S = 0.001
_GAP_WITHIN_S = 0.012
"""A node with many clients, or with a bank that is far away, has no gaps."""
_NEXT_GAP_WITHIN_S = 0.04
"""Where there was a gap, another will come: after the last work, and a payment or two of others."""
_LATER_EACH_S, _LATER_MAX_S = 0.002, 0.25
"""So much longer for each by which the queue grows. Accepting a burst of calls is work enough for the node."""


class _Queue(Generic[Waiting]):
    """Waiting work, by name, each name's in arrival order.

    Names take turns, so one that brings much waits behind all others, not they behind it.
    """

    def __init__(self) -> None:
        self._names: dict[str, deque[Waiting]] = {}
        """The name whose turn is next comes first."""
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def put(self, name: str, waiting: Waiting) -> None:
        """Append work for ``name``."""
        self._names.setdefault(name, deque()).append(waiting)
        self._length += 1

    def take(self) -> Waiting:
        """Remove and return the work whose turn it is."""
        name = next(iter(self._names))
        waiting = self._names.pop(name)
        taken = waiting.popleft()
        self._length -= 1
        if waiting:
            self._names[name] = waiting
        return taken


class Places:
    """Limits how many pieces of work are in progress at once. Those that wait take turns by name."""

    def __init__(self, places: int) -> None:
        self._free = places
        self._waiting: _Queue[asyncio.Future[None]] = _Queue()

    @asynccontextmanager
    async def hold(self, name: str) -> AsyncIterator[None]:
        """Wait for a place, and hold it for as long as the context lasts."""
        if self._free:
            self._free -= 1
        else:
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.put(name, turn)
            try:
                await turn
            except asyncio.CancelledError:
                if not turn.cancelled():
                    self._give_back()
                raise
        try:
            yield
        finally:
            self._give_back()

    def _give_back(self) -> None:
        while self._waiting:
            turn = self._waiting.take()
            # A waiter that was cancelled needs no place.
            if not turn.done():
                turn.set_result(None)
                return
        self._free += 1


class Pace:
    """Lets ``pieces_max`` pieces of work begin at once, and more after a rest as long as the work took.

    ``rests`` tells how many times as long, given how many wait. With ``is_busy``, the rest goes on until there is
    a gap: for a moment that has returned False, and no more work has come. Those that wait take turns by name. For
    one event loop.
    """

    def __init__(
        self,
        pieces_max: int,
        *,
        rests: Callable[[int], float] = lambda _: 1,
        is_busy: Callable[[], bool] | None = None,
    ) -> None:
        self._pieces_max = pieces_max
        self._rests = rests
        self._is_busy = is_busy
        self._was_busy = False
        """Whether the node was busy at the last look, or work has come since."""
        self._gap_within_s = _GAP_WITHIN_S
        self._begun = 0
        self._grown = 0
        """By how many the queue is longer than before the last work began."""
        self._waiting: _Queue[tuple[asyncio.Future[None], int]] = _Queue()

    async def begin(self, pieces: int, name: str) -> None:
        """Return when ``name`` may do work of ``pieces`` pieces. It must then do so without awaiting anything.

        No pieces count as one. Work of more than ``pieces_max`` is let in too, and nothing else after it.
        """
        if not self._waiting and self._begun < self._pieces_max:
            self._let_in(pieces)
            return
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.put(name, (turn, pieces))
        self._was_busy = True
        self._grown += 1
        await turn

    def _let_in(self, pieces: int) -> None:
        if not self._begun:
            loop = asyncio.get_running_loop()
            # A waiter is woken in the next iteration of the loop, and works then.
            loop.call_soon(loop.call_soon, self._rest, loop.time())
        self._begun += max(1, pieces)

    def _rest(self, began_s: float) -> None:
        if self._is_busy is not None:
            self._begun = self._pieces_max  # work that comes from now on would not begin in this gap
        loop = asyncio.get_running_loop()
        rest_s = min(self._rests(len(self._waiting)) * (loop.time() - began_s), _REST_MAX_S)
        loop.call_later(rest_s, self._seek_gap, loop.time() + self._gap_within_s)

    def _seek_gap(self, until_s: float) -> None:
        if self._is_busy is not None:
            loop = asyncio.get_running_loop()
            later_s = min(max(self._grown, 0) * _LATER_EACH_S, _LATER_MAX_S)
            was_busy, self._was_busy = self._was_busy, self._is_busy()
            is_gap = not (was_busy or self._was_busy)
            if not is_gap and loop.time() < until_s + later_s:
                loop.call_later(_LOOK_EVERY_S, self._seek_gap, until_s)
                return
            self._gap_within_s = _NEXT_GAP_WITHIN_S if is_gap else _GAP_WITHIN_S
        self._go_on()

    def _go_on(self) -> None:
        self._begun = self._grown = 0
        while self._waiting and self._begun < self._pieces_max:
            turn, pieces = self._waiting.take()
            self._grown -= 1
            # A waiter that was cancelled has no work.
            if not turn.done():
                self._let_in(pieces)
                turn.set_result(None)
