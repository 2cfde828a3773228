"""Runs the `read_schedule` on the event loop, and measures the cost of each read.

The cost of a read is the wall-clock time during which the event loop can do nothing else, so it includes any time
spent waiting for a disk.
"""

import asyncio
import time
import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import ContextVar
from typing import Any, NamedTuple

from nodes.common.scheduling.read_schedule import PAYING_S, PER_PAYMENT_S, Lane, ReadSchedule, Turn

_TIMER_MIN_S = 0.001
"""The event loop rounds a shorter delay down to none."""
_UNSEEN_PAYMENTS = round(PAYING_S / PER_PAYMENT_S)
"""The number of payments that are assumed to wait behind a flood of reads. More would change nothing."""


class ReadKind(NamedTuple):
    """A kind of read, for which each reader has a separate queue.

    Up to ``width`` reads of this kind run at the same time, and up to ``depth`` reads can wait in the queue.
    """

    width: int
    depth: int


PAGE = ReadKind(width=2, depth=64)
"""Reading one page of a list. The width leaves half of the read connections available to other users."""
LOOKUP = ReadKind(width=8, depth=128)
"""Reading a single record, which should not have to wait behind the same user's pages.

The depths of `PAGE` and `LOOKUP` add up to less than the default concurrency limit, which leaves room for the
user's payments.
"""


class QueueFull(Exception):
    """A reader's queue has no room for another call."""


class ReadScheduler:
    """Schedules the reads of all readers on one event loop. A read runs only during a *turn*."""

    def __init__(self) -> None:
        self._schedule = ReadSchedule["asyncio.Future[Turn]"]()
        self._timer: asyncio.TimerHandle | None = None

    def note_payments(self, number: int) -> None:
        """Record that payments have arrived, which briefly limits reads to their share of the event loop."""
        self._schedule.note_payments(number, time.monotonic())

    def note_all_answered(self) -> None:
        """Record that no payment is waiting for its answer, so that paused reads may resume sooner."""
        self._schedule.note_all_answered(time.monotonic())
        if self._timer is not None:
            self._start_turns()

    def count_waiting(self, lane: Lane) -> int:
        """Return the number of reads in a lane that are waiting for their turn."""
        return self._schedule.count_waiting(lane)

    def is_full(self, lane: Lane, depth: int) -> bool:
        """Return whether a lane's queue is full, so that a new call should be rejected."""
        return self._schedule.is_full(lane, depth, time.monotonic())

    async def wait_for_turn(self, lane: Lane) -> Turn:
        """Wait for a turn to start, and return it. The caller must later pass the turn to `finish`.

        If the wait is cancelled, the read is removed from the queue.
        """
        started: asyncio.Future[Turn] = asyncio.get_running_loop().create_future()
        self._schedule.add(lane, started)
        self._start_turns()
        try:
            # Shielded, so that no turn is ever started for a future that is already cancelled.
            return await asyncio.shield(started)
        except asyncio.CancelledError:
            if started.done():
                self.finish(started.result(), started.result().estimate_s)
            self._schedule.remove(lane, started)
            raise

    def finish(self, turn: Turn, cost_s: float) -> None:
        """End a turn, and record its cost in seconds."""
        self._schedule.finish(turn, cost_s, time.monotonic())
        self._start_turns()

    def charge(self, lane: Lane, cost_s: float) -> None:
        """Charge a lane for time that a read used outside its turns."""
        self._schedule.charge(lane, cost_s, time.monotonic())

    def charge_wait(self, cost_s: float) -> None:
        """Record time during which reads delayed payments although the event loop was free.

        Nothing is recorded if no payments have arrived recently.
        """
        if self._schedule.is_paying(now_s := time.monotonic()):
            self._schedule.charge(None, cost_s, now_s)

    def _start_turns(self) -> None:
        now_s = time.monotonic()
        while started := self._schedule.start(now_s):
            future, turn = started
            future.set_result(turn)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if (delay_s := self._schedule.delay_s(now_s)) is not None:
            self._timer = asyncio.get_running_loop().call_later(max(delay_s, _TIMER_MIN_S), self._start_turns)


class Reader:
    """One call or background job that reads. Its costs are multiplied by ``weight`` and charged to ``owner``."""

    def __init__(self, scheduler: ReadScheduler, owner: str, weight: float = 1.0) -> None:
        self.owner = owner
        self._weight = weight
        self._scheduler = scheduler
        self._admitted: set[ReadKind] = set()
        self._lane: Lane | None = None
        self._uncharged_s = 0.0

    @property
    def has_had_turn(self) -> bool:
        """Whether `wait_for_turn` has returned."""
        return self._lane is not None

    async def wait_for_turn(self, kind: ReadKind) -> Turn:
        """Like `ReadScheduler.wait_for_turn`, but raise `QueueFull` if the owner's queue is full.

        Only the reader's first turn of each kind can be rejected in this way.
        """
        lane = Lane(self.owner, kind.width)
        if kind not in self._admitted and self._scheduler.is_full(lane, kind.depth):
            # gRPC accepts calls one by one, so the payments that are behind this flood have not been seen yet.
            self._scheduler.note_payments(_UNSEEN_PAYMENTS)
            waiting = self._scheduler.count_waiting(lane)
            raise QueueFull(
                f"{self.owner} already has {waiting} reads waiting; retry later, and send fewer requests at a time"
            )
        self._admitted.add(kind)
        turn = await self._scheduler.wait_for_turn(lane)
        self._lane = lane
        return turn

    def finish(self, turn: Turn, cost_s: float | None) -> None:
        """End a turn. If ``cost_s`` is None, the turn's estimated cost is charged."""
        self._scheduler.finish(turn, turn.estimate_s if cost_s is None else cost_s * self._weight)

    def spend(self, cost_s: float) -> None:
        """Record time that the reader used outside a turn.

        Nothing is charged until the reader has had its first turn. Otherwise, a flood of rejected calls, which
        never wait in the queue, could use up the share of all other readers.
        """
        self._uncharged_s += cost_s * self._weight
        if self._lane is not None:
            self._scheduler.charge(self._lane, self._uncharged_s)
            self._uncharged_s = 0.0


current_reader: ContextVar[Reader | None] = ContextVar("current_reader", default=None)
"""The `Reader` of the current call if that call only reads, and otherwise None."""


@types.coroutine
def metered[T](coroutine: Coroutine[Any, Any, T], spend: Callable[[float], None]) -> Generator[Any, Any, T]:
    """Await ``coroutine``. Each time it suspends or finishes, call ``spend`` with the seconds that it just ran."""
    resume: Callable[[Any], Any] = coroutine.send
    value = None
    while True:
        started_s = time.perf_counter()
        try:
            awaited = resume(value)
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            value = None  # An exception and its traceback would form a reference cycle with this frame.
            spend(time.perf_counter() - started_s)
        try:
            resume, value = coroutine.send, (yield awaited)
        except BaseException as error:
            resume, value = coroutine.throw, error
