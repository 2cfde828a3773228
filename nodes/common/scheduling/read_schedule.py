"""Fair scheduling of reads on an event loop that also serves payments.

Each read runs in one or more *turns*. This module decides when a turn may start, and whose turn comes next. All
times are in seconds, on any monotonic clock.

*When a turn may start.* The time that reads consume is counted as a debt. The debt is paid off at
`SHARE_WHILE_PAYING` seconds per second while payments are arriving, and at `SHARE_WHILE_IDLE` otherwise. Once the
debt reaches `SLICE_S`, reads pause until it has been paid off. An occasional read therefore never waits, and a
flood of reads gets exactly that share of the loop's time.

*When payments count as arriving.* They do while a payment awaits its answer, and afterwards for `PER_PAYMENT_S`
for each payment, but never for longer than `PAYING_S` after the last arrival. That reserve is used up only while
no payment is waiting, so reads cannot gain time by delaying a payment. A payer who pays again at once therefore
limits the reads without interruption, and an occasional payer leaves them the time between two payments.

*Whose turn comes next.* Each user's reads wait in a queue called a *lane*, in order of arrival. The lane that has
used the least time goes next, and a lane does not accumulate credit while it is idle. A light reader therefore
overtakes any number of heavy readers.

*Overtaking during a pause.* The pause after an expensive turn lasts several times as long as the turn itself.
Lanes with cheap turns do not have to wait for it. They continue, one turn at a time, until they have used as much
time as the expensive turn did. Their time is added to the debt, so the overall share stays the same.

The cost of a turn is known only after it ends. When a turn starts, it is therefore charged the cost of the
previous turn in its lane, which keeps several expensive turns from starting together. The difference is settled
when the turn ends.

Source: Goyal, Vin and Cheng, Start-time Fair Queuing (1996).
"""

from collections import OrderedDict
from collections.abc import Hashable
from heapq import heappop, heappush
from itertools import count
from typing import NamedTuple

SHARE_WHILE_PAYING = 0.2
SHARE_WHILE_IDLE = 0.9
"""The share of the loop's time that reads may use while no payments are arriving.

The remainder is left for accepting calls and sending responses, and lets in the first payment after a quiet
period.
"""
PAYING_S = 0.5
"""The longest time after a payment's arrival for which the schedule expects more payments."""
PER_PAYMENT_S = 0.01
"""The time that each payment reserves after its answer, in which a busy client sends its next payment."""
SLICE_S = 0.005
"""The debt at which reads pause. A turn that takes at least this long counts as expensive."""
DEBT_MAX_S = 0.5
"""The maximum debt.

Only a stall, such as a paused process, costs more than this, and a stall must not block all reads for minutes.
"""
WAIT_MAX_S = 3.0
"""The longest expected wait behind other reads in the same lane.

A call that would wait longer is rejected, because it could miss the client's deadline.
"""
DEPTH_MIN = 16
"""The number of items that may always wait in a lane, however expensive they are."""
_FIRST_ESTIMATE_S = SLICE_S / 2
_IDLE_LANES_MAX = 10_000


class Lane(NamedTuple):
    """The identity of a queue of reads that belongs to ``owner``. At most ``width`` of its turns run at once."""

    owner: str
    width: int


class Turn(NamedTuple):
    """A turn that has started. ``estimate_s`` is the cost that it was charged in advance."""

    lane: Lane
    estimate_s: float
    is_overtaking: bool


class _LaneState[Item: Hashable]:
    def __init__(self) -> None:
        self.waiting = OrderedDict[Item, None]()
        self.running = 0
        self.used_s = 0.0
        """The virtual time at which the lane's next turn starts."""
        self.estimate_s = _FIRST_ESTIMATE_S
        self.is_listed = False
        """Whether the lane has an entry in one of the two heaps."""


class ReadSchedule[Item: Hashable]:
    """The schedule of the reads that are waiting for a turn.

    After each change, call `start` until it returns None. Call it again when the time that `delay_s` returns has
    passed.
    """

    def __init__(self) -> None:
        self._lanes: dict[Lane, _LaneState[Item]] = {}
        self._idle = OrderedDict[Lane, None]()
        """The lanes with no waiting or running reads, starting with the lane that has been idle longest."""
        self._cheap: list[tuple[float, int, Lane]] = []
        self._expensive: list[tuple[float, int, Lane]] = []
        """``_cheap`` and ``_expensive`` are heaps of the lanes that are ready for a turn, by virtual time."""
        self._arrivals = count()
        self._virtual_s = 0.0
        self._debt_s = self._now_s = self._paying_until_s = 0.0
        self._reserve_s = 0.0
        """How long reads stay limited once the waiting payments have been answered, or 0 if none is waiting."""
        self._is_paused = self._is_overtaking = False
        self._allowance_s = 0.0
        """The time that overtaking turns may still use during the current pause."""

    def add(self, lane: Lane, item: Item) -> None:
        """Add an item to the end of its lane."""
        if lane not in self._lanes:
            self._lanes[lane] = _LaneState()
        self._lanes[lane].waiting[item] = None
        self._update(lane)

    def remove(self, lane: Lane, item: Item) -> None:
        """Remove an item from its lane, unless its turn has already started."""
        if lane in self._lanes:
            self._lanes[lane].waiting.pop(item, None)
            self._update(lane)

    def count_waiting(self, lane: Lane) -> int:
        """Return the number of items in a lane that are waiting for their turn."""
        return len(self._lanes[lane].waiting) if lane in self._lanes else 0

    def is_full(self, lane: Lane, depth: int, now_s: float) -> bool:
        """Return whether a lane should reject further items.

        A lane is full if ``depth`` items are waiting, or if a new item would have to wait for `WAIT_MAX_S` or
        longer. A lane with fewer than `DEPTH_MIN` waiting items is never full.
        """
        if (waiting := self.count_waiting(lane)) < DEPTH_MIN:
            return False
        share = SHARE_WHILE_PAYING if self.is_paying(now_s) else SHARE_WHILE_IDLE
        return waiting >= depth or waiting * self._lanes[lane].estimate_s / share >= WAIT_MAX_S

    def note_payments(self, number: int, now_s: float) -> None:
        """Record that ``number`` payments have arrived."""
        self._advance(now_s)
        unused_s = self._reserve_s or max(self._paying_until_s - now_s, 0.0)
        self._reserve_s = min(unused_s + max(number, 1) * PER_PAYMENT_S, PAYING_S)
        self._paying_until_s = now_s + PAYING_S

    def note_all_answered(self, now_s: float) -> None:
        """Record that no payment is waiting for its answer."""
        if self._reserve_s:
            self._advance(now_s)
            self._paying_until_s, self._reserve_s = min(self._paying_until_s, now_s + self._reserve_s), 0.0

    def is_paying(self, now_s: float) -> bool:
        """Return whether payments count as arriving, so that reads are limited to `SHARE_WHILE_PAYING`."""
        return now_s < self._paying_until_s

    def start(self, now_s: float) -> tuple[Item, Turn] | None:
        """Start the next turn and return it with its item, or return None if no turn may start now.

        Pass each turn to `finish` when it ends.
        """
        self._advance(now_s)
        while candidates := self._find_candidates():
            listed_s, _, lane = heappop(candidates)
            state, is_overtaking = self._lanes[lane], self._is_paused
            state.is_listed = False
            if not state.waiting or state.used_s > listed_s or (is_overtaking and state.estimate_s >= SLICE_S):
                self._update(lane)  # The lane has changed since it was added to the heap.
                continue
            if is_overtaking:
                self._is_overtaking = True
            else:
                self._virtual_s = max(self._virtual_s, listed_s)
            state.running += 1
            item, _ = state.waiting.popitem(last=False)
            self.charge(lane, state.estimate_s, now_s)
            self._update(lane)
            return item, Turn(lane, state.estimate_s, is_overtaking)
        return None

    def finish(self, turn: Turn, cost_s: float, now_s: float) -> None:
        """End a turn that occupied the event loop, or blocked payments, for ``cost_s`` seconds."""
        self._advance(now_s)
        state = self._lanes[turn.lane]
        state.running -= 1
        state.estimate_s = cost_s = min(cost_s, DEBT_MAX_S)
        if turn.is_overtaking:
            self._is_overtaking, self._allowance_s = False, self._allowance_s - cost_s
        elif cost_s >= SLICE_S:
            self._allowance_s = cost_s
        self.charge(turn.lane, cost_s - turn.estimate_s, now_s)
        self._update(turn.lane)

    def charge(self, lane: Lane | None, cost_s: float, now_s: float) -> None:
        """Charge ``lane`` for time that was spent outside a turn.

        If ``lane`` is None, the time is added only to the debt that all readers share.
        """
        self._advance(now_s)
        if lane in self._lanes:
            self._lanes[lane].used_s += min(cost_s, DEBT_MAX_S)
        self._set_debt(self._debt_s + cost_s)

    def delay_s(self, now_s: float) -> float | None:
        """Return how long to wait before calling `start` again, or None if no lane is ready for a turn."""
        self._advance(now_s)
        if not (self._cheap or self._expensive):
            return None
        if self.is_paying(now_s):
            return min(self._debt_s / SHARE_WHILE_PAYING, self._paying_until_s - now_s)
        return self._debt_s / SHARE_WHILE_IDLE

    def _find_candidates(self) -> list[tuple[float, int, Lane]]:
        """Return the heap whose first lane goes next, or an empty list if no turn may start."""
        if self._is_paused:
            return self._cheap if self._allowance_s > 0 and not self._is_overtaking else []
        return min(filter(None, [self._cheap, self._expensive]), key=lambda heap: heap[0], default=[])

    def _advance(self, now_s: float) -> None:
        if self._debt_s:
            elapsed_s = now_s - self._now_s
            paying_s = min(max(self._paying_until_s - self._now_s, 0.0), elapsed_s)
            paid_s = paying_s * SHARE_WHILE_PAYING + (elapsed_s - paying_s) * SHARE_WHILE_IDLE
            self._set_debt(self._debt_s - paid_s)
        self._now_s = now_s

    def _set_debt(self, debt_s: float) -> None:
        self._debt_s = min(max(debt_s, 0.0), DEBT_MAX_S)
        self._is_paused = self._debt_s >= SLICE_S or (self._is_paused and self._debt_s > 0)
        if not self._is_paused:
            self._allowance_s = 0.0

    def _update(self, lane: Lane) -> None:
        """Add a lane to a heap if it is ready for a turn.

        If too many lanes are idle, discard the lane that has been idle longest.
        """
        state = self._lanes[lane]
        if state.waiting and state.running < lane.width and not state.is_listed:
            state.used_s, state.is_listed = max(state.used_s, self._virtual_s), True
            heap = self._cheap if state.estimate_s < SLICE_S else self._expensive
            heappush(heap, (state.used_s, next(self._arrivals), lane))
        if state.waiting or state.running or state.is_listed:
            self._idle.pop(lane, None)
        else:
            self._idle[lane] = None
            if len(self._idle) > _IDLE_LANES_MAX:
                del self._lanes[self._idle.popitem(last=False)[0]]
