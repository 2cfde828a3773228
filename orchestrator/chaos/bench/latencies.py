"""A histogram of durations, with buckets that each are one percent wider than the one before.

A million durations take a few hundred numbers. Percentiles are accurate to one percent; the maximum is exact.
"""

import math
from collections import Counter

_LEAST_S = 1e-6
_STEP = math.log(1.01)


class Latencies:
    """Durations in seconds; call `percentile_ms` once all are added."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self._max_s = 0.0

    def __len__(self) -> int:
        return self._counts.total()

    def add(self, seconds: float, count: int = 1) -> None:
        """Add a duration ``count`` times."""
        self._counts[math.ceil(math.log(max(seconds, _LEAST_S) / _LEAST_S) / _STEP)] += count
        self._max_s = max(self._max_s, seconds)

    def percentile_ms(self, percent: float) -> float:
        """Return the duration that ``percent`` of 100 did not exceed, in milliseconds; 0 if there are none."""
        return next((ms for ms, share in self.curve() if share >= percent / 100), 0.0)

    @property
    def max_ms(self) -> float:
        """The longest duration, in milliseconds."""
        return self._max_s * 1000

    def curve(self) -> list[tuple[float, float]]:
        """Return points (milliseconds, share from 0 to 1 that took no longer), increasing in both."""
        points, seen = [], 0
        for bucket, count in sorted(self._counts.items()):
            seen += count
            upper_edge_s = _LEAST_S * math.exp(bucket * _STEP)
            points.append((min(upper_edge_s, self._max_s) * 1000, seen / len(self)))
        return points
