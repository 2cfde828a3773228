"""The latency histogram of a node. Its status carries the buckets, and `cluster metrics` exports them."""

from collections.abc import Iterable
from itertools import pairwise

from prometheus_client import Histogram

BUCKETS_MS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000)
"""The upper bounds of the buckets. One more bucket counts everything slower."""


class LatencyHistogram:
    """The latencies observed since the node started."""

    def __init__(self) -> None:
        buckets_us = [bound_ms * 1000 for bound_ms in BUCKETS_MS]
        self._histogram = Histogram("latency_microseconds", "Latency.", buckets=buckets_us, registry=None)

    def observe(self, start_times_us: Iterable[int], now_us: int) -> None:
        """Count operations that started at the given Unix times and have just ended."""
        observe = self._histogram.observe
        for started_us in start_times_us:
            observe(max(0, now_us - started_us))  # the clock may have been set back

    @property
    def counts(self) -> list[int]:
        """The number of observations in each bucket, not cumulative."""
        return [upper - lower for lower, upper in pairwise([0, *self._samples("_bucket")])]

    @property
    def sum_us(self) -> int:
        """The sum of all latencies."""
        return self._samples("_sum")[0]

    def _samples(self, suffix: str) -> list[int]:
        [metric] = self._histogram.collect()
        return [int(sample.value) for sample in metric.samples if sample.name.endswith(suffix)]
