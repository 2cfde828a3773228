"""How fast the payments of PayMany streams begin, so that somebody who pays one at a time does not wait for them.

A turn over thousands of payments takes a tenth of a second, and so does every payment that is in it or behind it.
While another user makes single payments, large messages therefore begin in slices, with a rest after each. That
costs them about half of their speed. Without such a user they begin at once.

The limit is on time, not on payments in flight: those with a bank that is slow or far away cost nothing while they
wait, and must not hold up the next ones.
"""

import math
import time
from collections.abc import Callable, Sized

from nodes.runtime.floods.lately import Lately
from nodes.runtime.floods.pace import Pace

_ITEMS_AT_ONCE = 4096
"""Payments of all streams that begin at once, which is one full message: some 80 ms."""
_ITEMS_EACH_STREAM = 64
"""How many payments a message counts as, at least, for each open stream. Many streams with small messages would
otherwise each have one read in every iteration of the event loop, in which gRPC accepts a single call."""
_FEW = 16
"""A message with no more payments than these is from somebody who waits for them."""
_SLICED_FOR_S = 1.5
"""Longer than any rest."""
_SLICE = 128
_RESTS_EACH_SLICE = 4
"""Beginning a payment is a small part of its work. The remainder follows, and happens during the rest."""


class StreamPace:
    """The pace of the open ``streams`` of one gateway. ``clock`` gives monotonic seconds. For one event loop."""

    def __init__(self, streams: Sized, clock: Callable[[], float] = time.monotonic) -> None:
        self._streams = streams
        self._clock = clock
        self._whole = Pace(_ITEMS_AT_ONCE)
        self._sliced = Pace(_SLICE, rests=_RESTS_EACH_SLICE)
        self._with_few = Lately(clock)
        self._sliced_until_s = -math.inf

    def note(self, user: str, payments: int) -> None:
        """Note that ``user`` asks for so many payments, in a message or by a call of their own."""
        if 0 < payments <= _FEW:
            self._with_few.note(user)

    def cut(self, user: str, items: int) -> int:
        """Return how many of ``items`` payments of ``user`` may begin together at this moment."""
        return min(items, _SLICE) if self._is_sliced(user, items) else items

    async def take_turn(self, user: str, items: int) -> int:
        """Wait until ``user`` may begin some of ``items`` payments, or be sent refusals; return how many."""
        if self._is_sliced(user, items):
            await self._sliced.begin(min(items, _SLICE), user)
            return min(items, _SLICE)
        await self._whole.begin(max(items, _ITEMS_EACH_STREAM * len(self._streams)), user)
        return items

    def _is_sliced(self, user: str, items: int) -> bool:
        if items <= _FEW:
            return False
        now_s = self._clock()
        if self._with_few.has_other_than(user):
            # Everybody's, or one single payment would reserve nearly all of the gateway for its user's bulk.
            self._sliced_until_s = now_s + _SLICED_FOR_S
        return now_s < self._sliced_until_s
