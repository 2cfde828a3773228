"""Leaky buckets and the fair semaphore."""

import asyncio

from nodes.common.limits import FairSemaphore, LeakyBuckets


def test_a_bucket_leaks_down_to_zero(clock):
    buckets = LeakyBuckets(clock, leak_rate=2, max_keys=10)
    assert buckets.add("a", 5) == 5
    clock.now_s += 1
    assert buckets.add("a") == 4
    clock.now_s += 100
    assert buckets.add("a", 0) == 0
    assert len(buckets) == 0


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


async def test_waiters_are_served_round_robin_and_a_cancelled_one_is_skipped():
    semaphore, served = FairSemaphore(1), []

    async def work(key):
        async with semaphore.hold(key):
            served.append(key)

    async with semaphore.hold("first"):
        tasks = [asyncio.create_task(work(key)) for key in "aaabcb"]
        await asyncio.sleep(0)
        tasks[4].cancel()
    await asyncio.wait(tasks)
    assert "".join(served) == "ababa"
