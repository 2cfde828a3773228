"""What gRPC leaves behind of each call is collected in small portions, so that no pause is long."""

import asyncio
import gc
from collections import Counter

from nodes.common.gc_tuning import Sweeper
from tests.unit.runtime.served import LOGGED_IN, pay


def count_leftovers():
    return sum(type(each).__name__ == "_HandlerCallDetails" for each in gc.get_objects())


async def test_no_more_than_a_hundred_calls_wait_for_the_collector(served):
    gc.collect()
    gc.disable()  # as in a node, where it hardly ever starts by itself
    try:
        async with served.client() as channel:
            for _ in range(350):
                await pay(channel, LOGGED_IN)
        assert count_leftovers() <= 100
    finally:
        gc.enable()


async def test_older_generations_are_collected_as_well(monkeypatch):
    collected = Counter()
    monkeypatch.setattr(gc, "collect", lambda generation: collected.update([generation]))
    sweeper = Sweeper()
    for _ in range(100_000):
        sweeper.called()
    await asyncio.sleep(0)
    assert collected == {1: 999, 2: 1}
