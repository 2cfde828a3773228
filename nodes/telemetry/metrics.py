"""A node's latency histogram. The node's status includes the buckets, and `monitoring` exports them as metrics."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable

BUCKETS_MS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000)
"""The upper bounds of the buckets. One more bucket counts everything slower."""
_BUCKETS_US = [bound_ms * 1000 for bound_ms in BUCKETS_MS]


class LatencyHistogram:
    """The latencies observed since the node started."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS_MS) + 1)
        """The number of observations in each bucket, not cumulative."""
        self.sum_us = 0

    def observe(self, start_times_us: Iterable[int], now_us: int) -> None:
        """Count operations that started at the given Unix times and have just ended."""
        # The payments of a batch share a few start times.
        for started_us, count in Counter(start_times_us).items():
            latency_us = max(0, now_us - started_us)  # the clock may have been set back
            self.counts[bisect_left(_BUCKETS_US, latency_us)] += count
            self.sum_us += latency_us * count
