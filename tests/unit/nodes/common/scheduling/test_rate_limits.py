"""Leaky buckets."""

from nodes.common.scheduling.rate_limits import LeakyBuckets


def test_a_bucket_leaks_down_to_zero(clock):
    buckets = LeakyBuckets(clock, leak_rate=2, max_keys=10)
    assert buckets.add("a", 5) == 5
    clock.now_s += 1
    assert buckets.add("a") == 4
    clock.now_s += 100
    assert buckets.add("a", 0) == 0


def test_a_clock_that_goes_backwards_does_not_raise_the_level(clock):
    buckets = LeakyBuckets(clock, leak_rate=1, max_keys=10)
    buckets.add("a")
    clock.now_s -= 3600
    assert buckets.add("a") == 2


def test_the_least_recently_used_bucket_is_forgotten(clock):
    buckets = LeakyBuckets(clock, leak_rate=1, max_keys=2)
    for key in "abac":
        buckets.add(key)
    assert (buckets.add("a", 0), buckets.add("b", 0)) == (2, 0)
