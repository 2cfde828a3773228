"""How long payments took, counted in buckets for a histogram."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection
from operator import attrgetter

from nodes.core.models import Decision

STEPS_MS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000)
"""Upper bounds of the buckets; the last count is for anything slower."""

_BEGINNING = attrgetter("created_at_us")


class Durations:
    """Durations of all payments noted so far, from when the gateway accepted them."""

    def __init__(self) -> None:
        self.counts = [0] * (len(STEPS_MS) + 1)
        self.sum_us = 0

    def note(self, decisions: Collection[Decision], now_us: int) -> None:
        """Count payments whose callers have just been answered."""
        # The payments of one message begin together, so this loop runs a few times per thousand payments.
        for created_at_us, count in Counter(map(_BEGINNING, decisions)).items():
            took_us = max(0, now_us - created_at_us)  # the clock may have been set back
            self.counts[bisect_left(STEPS_MS, took_us / 1000)] += count
            self.sum_us += took_us * count
