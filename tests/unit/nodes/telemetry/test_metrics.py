"""The latency histogram."""

from nodes.telemetry.metrics import BUCKETS_MS, LatencyHistogram


def test_each_latency_is_counted_in_the_first_bucket_that_holds_it():
    histogram, latencies_us = LatencyHistogram(), [0, 1000, 1001, 2000, 5_000_000, 5_000_001]
    histogram.observe([10_000_000 - latency_us for latency_us in latencies_us], 10_000_000)
    assert histogram.counts == [2, 2, *[0] * (len(BUCKETS_MS) - 3), 1, 1]
    assert histogram.sum_us == sum(latencies_us)


def test_a_clock_that_went_backwards_counts_as_no_time():
    histogram = LatencyHistogram()
    histogram.observe([10], 5)
    assert (histogram.counts[0], histogram.sum_us) == (1, 0)
