"""Decides which read runs next on an event loop that also serves payments, and when it may start.

Times are in seconds of any monotonic clock.

*When.* The time that reads take is a debt, which is paid off at `SHARE_WHILE_PAYING` seconds per second while
anybody pays, and otherwise at `SHARE_WHILE_IDLE`. Once the debt reaches `SLICE_S`, no turn starts until it is paid
off. An occasional read therefore never waits, and a flood of reads gets exactly that share of the loop.

*Which.* Each user's reads wait in a lane, in order of arrival. The lane that has used the least time goes next,
and an idle lane saves up no credit. A light reader thus overtakes any number of heavy ones.

*Overtaking.* The pause after an expensive turn is several times as long as that turn. Lanes with cheap turns need
not wait for it: they continue, one turn at a time, until they have used as much as the expensive turn did. That
adds to the debt, so the share stays the same.

The cost of a turn is known only afterwards. A turn is charged the cost of its lane's previous turn when it starts,
so that expensive turns do not start together, and the difference is settled when it ends.

Source: Goyal, Vin and Cheng, Start-time Fair Queuing (1996).
"""

from collections import OrderedDict
from collections.abc import Hashable
from heapq import heappop, heappush
from itertools import count
from typing import Generic, NamedTuple, TypeVar

SHARE_WHILE_PAYING = 0.2
SHARE_WHILE_IDLE = 0.9
"""The remainder is for accepting calls and sending responses, and lets the first payment after a lull in."""
PAYING_S = 0.5
"""How long after a payment's arrival the next one is expected."""
SLICE_S = 0.005
"""A turn that takes at least this long is expensive."""
DEBT_MAX_S = 0.5
"""Only a stall, such as that of a paused process, costs more. It must not stop all reads for minutes."""
WAIT_MAX_S = 3.0
"""A call that would wait longer behind its own lane is refused, because it could miss a client's deadline."""
DEPTH_MIN = 16
"""So many items may wait in a lane however expensive they are."""
_FIRST_ESTIMATE_S = SLICE_S / 2
_IDLE_LANES_MAX = 10_000

Item = TypeVar("Item", bound=Hashable)


class Lane(NamedTuple):
    """Identifies a queue of ``owner``, of which at most ``width`` turns run at once."""

    owner: str
    width: int


class Turn(NamedTuple):
    """A turn that has started, and what it was charged in advance."""

    lane: Lane
    estimate_s: float
    is_overtaking: bool


class _LaneState(Generic[Item]):
    def __init__(self) -> None:
        self.waiting = OrderedDict[Item, None]()
        self.running = 0
        self.used_s = 0.0
        """The virtual time at which its next turn starts."""
        self.estimate_s = _FIRST_ESTIMATE_S
        self.is_listed = False
        """Whether it has an entry in one of the heaps."""


class ReadSchedule(Generic[Item]):
    """The waiting reads. After each change, call `start` until it returns None, and again after `delay_s`."""

    def __init__(self) -> None:
        self._lanes: dict[Lane, _LaneState[Item]] = {}
        self._idle = OrderedDict[Lane, None]()
        """The lanes in which nothing waits or runs, longest idle first."""
        self._cheap: list[tuple[float, int, Lane]] = []
        self._expensive: list[tuple[float, int, Lane]] = []
        """These two are heaps of the lanes whose next turn could start, by virtual time."""
        self._arrivals = count()
        self._virtual_s = 0.0
        self._debt_s = self._now_s = self._paying_until_s = 0.0
        self._is_paused = self._is_overtaking = False
        self._allowance_s = 0.0
        """What overtaking turns may still use during this pause."""

    def add(self, lane: Lane, item: Item) -> None:
        """Queue an item behind the others of its lane."""
        if lane not in self._lanes:
            self._lanes[lane] = _LaneState()
        self._lanes[lane].waiting[item] = None
        self._update(lane)

    def remove(self, lane: Lane, item: Item) -> None:
        """Withdraw an item, unless its turn has started."""
        if lane in self._lanes:
            self._lanes[lane].waiting.pop(item, None)
            self._update(lane)

    def count_waiting(self, lane: Lane) -> int:
        """Return how many items of a lane wait for their turn."""
        return len(self._lanes[lane].waiting) if lane in self._lanes else 0

    def is_full(self, lane: Lane, depth: int, now_s: float) -> bool:
        """Return whether a lane has ``depth`` waiting items, or enough work to keep one more waiting too long."""
        if (waiting := self.count_waiting(lane)) < DEPTH_MIN:
            return False
        share = SHARE_WHILE_PAYING if self.is_paying(now_s) else SHARE_WHILE_IDLE
        return waiting >= depth or waiting * self._lanes[lane].estimate_s / share >= WAIT_MAX_S

    def note_payment(self, now_s: float) -> None:
        """Note that a payment has arrived."""
        self._advance(now_s)
        self._paying_until_s = now_s + PAYING_S

    def is_paying(self, now_s: float) -> bool:
        """Return whether a payment has arrived within the last `PAYING_S`."""
        return now_s < self._paying_until_s

    def start(self, now_s: float) -> tuple[Item, Turn] | None:
        """Start the next turn, or return None if none may start now. Pass each turn to `finish`."""
        self._advance(now_s)
        while candidates := self._find_candidates():
            listed_s, _, lane = heappop(candidates)
            state, is_overtaking = self._lanes[lane], self._is_paused
            state.is_listed = False
            if not state.waiting or state.used_s > listed_s or (is_overtaking and state.estimate_s >= SLICE_S):
                self._update(lane)  # It has changed since it was listed.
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
        """End a turn that has kept the loop, or the payments, for ``cost_s``."""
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
        """Add time that was spent outside a turn, for ``lane`` or for all readers together."""
        self._advance(now_s)
        if lane in self._lanes:
            self._lanes[lane].used_s += min(cost_s, DEBT_MAX_S)
        self._set_debt(self._debt_s + cost_s)

    def delay_s(self, now_s: float) -> float | None:
        """Return when to call `start` again, or None if only another change can let a turn start."""
        self._advance(now_s)
        if not (self._cheap or self._expensive):
            return None
        if self.is_paying(now_s):
            return min(self._debt_s / SHARE_WHILE_PAYING, self._paying_until_s - now_s)
        return self._debt_s / SHARE_WHILE_IDLE

    def _find_candidates(self) -> list[tuple[float, int, Lane]]:
        """Return the heap whose first lane is next, or an empty list if no turn may start."""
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
        """List a lane whose next turn could start, and forget the lanes that have been idle longest."""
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
