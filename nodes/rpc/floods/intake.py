"""Keeps a flooded lane from handing over its calls while a client in another lane is being served.

Accepting a call costs some 0.3 ms before anybody knows whose it is, in each of the twenty iterations of the event
loop that a payment takes. Calls that gRPC still holds cost nothing. It has no setting for that, but it accepts
calls in a task, and a task can be made to wait.

Somebody innocent may be behind the flood. So a lane never waits if a client with few requests has used it lately,
be that a bank or the supervisor, and no lane waits all the time. And it waits only for a lane whose client has
claimed the `right_of_way`, which takes a login. Whose call is served there is not known at first. But a stranger
in that lane can hold up others only for as long as they give way in any case.
"""

import asyncio
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Hashable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any

import grpc

from nodes.common.newest import keep_newest
from nodes.rpc.floods.debts import Debts
from nodes.rpc.floods.right_of_way import FEW, MUCH_LARGER, Requester, RightOfWay

_LOOK_EVERY_S = 0.001
_SERVED_WITHIN_S = 0.05
"""A call that takes longer waits for something other than the processor."""
_HELD_AT_ONCE_S = 0.02
_HELD_TO_BATCH = 4
"""In the long run, a lane's times of waiting and of running are as this number to the size of a batch."""
_REMEMBERED_FOR_S = 10.0
_CLIENTS_MAX = 8


@dataclass(slots=True)
class _Lane:
    calls: dict[Hashable, float] = field(default_factory=dict)
    """Those that are not finished, and when they were handed over. The newest comes last."""
    clients: dict[Requester, float] = field(default_factory=dict)
    """Who was served here while it had few requests, and when. The newest comes last."""


class Intake:
    """When each of ``lanes`` lanes may hand over a call. ``clock`` gives monotonic seconds. For one event loop."""

    def __init__(self, lanes: int, right_of_way: RightOfWay, clock: Callable[[], float]) -> None:
        self._lanes = [_Lane() for _ in range(lanes)]
        self._right_of_way = right_of_way
        self._clock = clock
        share = _HELD_TO_BATCH / (_HELD_TO_BATCH + right_of_way.batch)
        self._held = Debts(clock, melts_each_s=share, debtors_max=lanes)

    def opened(self, lane: int, call: Hashable) -> None:
        """Record that a lane has handed over a call."""
        self._lanes[lane].calls[call] = self._clock()

    def served(self, lane: int, client: Requester) -> None:
        """Record that a call is that of a ``client`` with few requests."""
        keep_newest(self._lanes[lane].clients, client, self._clock(), _CLIENTS_MAX)

    def ended(self, lane: int, call: Hashable) -> None:
        """Record that one of a lane's calls has ended."""
        del self._lanes[lane].calls[call]

    def is_flooded(self, lane: int) -> bool:
        """Return whether many of the calls that a lane has handed over are not finished."""
        return len(self._lanes[lane].calls) > FEW

    async def process_batch(self, lane: int) -> None:
        """Return when a lane may hand over its next call."""
        while self.must_wait(lane):
            began_s = self._clock()
            await asyncio.sleep(_LOOK_EVERY_S)
            self._held.owe(lane, min(self._clock() - began_s, _HELD_AT_ONCE_S))  # the process may have been frozen

    def must_wait(self, lane: int) -> bool:
        """Return whether a flooded lane is in the way of a client in another, and has not waited too much."""
        if not self.is_flooded(lane):
            return False
        own, now_s = self._lanes[lane], self._clock()
        is_in_the_way = any(
            0 < len(other.calls) * MUCH_LARGER <= len(own.calls)
            and now_s - next(reversed(other.calls.values())) < _SERVED_WITHIN_S
            and any(map(self._right_of_way.has_claim, self._find_small_clients(other, now_s)))
            for other in self._lanes
        )
        has_waited = self._held.owe(lane, 0.0) > _HELD_AT_ONCE_S
        return is_in_the_way and not has_waited and not self._find_small_clients(own, now_s)

    def _find_small_clients(self, lane: _Lane, now_s: float) -> list[Requester]:
        return [
            client
            for client, served_s in lane.clients.items()
            if now_s - served_s < _REMEMBERED_FOR_S and not self._right_of_way.is_crowd(client)
        ]


async def start_paced(server: grpc.aio.Server, process_batch: Callable[[], Awaitable[None]]) -> None:
    """Start ``server`` so that it awaits ``process_batch`` before it hands over each call."""
    loop = asyncio.get_running_loop()
    usual = loop.get_task_factory()

    def create_task(_: object, accepting: Any, /, **options: Any) -> "asyncio.Task[Any]":
        loop.set_task_factory(usual)
        return loop.create_task(_accept(accepting, process_batch), **options)

    # gRPC creates that task before it awaits anything, so no other can be mistaken for it.
    loop.set_task_factory(create_task)
    try:
        await server.start()
    finally:
        loop.set_task_factory(usual)


async def _accept(accepting: Coroutine[Any, Any, None], process_batch: Callable[[], Awaitable[None]]) -> None:
    with closing(accepting):
        for arrival in accepting.__await__():
            with suppress(Exception):  # ``accepting`` gets it from the future when it goes on
                await _wait_for(arrival)
            await process_batch()


@types.coroutine
def _wait_for(arrival: object) -> Generator[object, None, None]:
    """Pass on to the task what another coroutine has begun to await."""
    yield arrival
