"""The fair queue is bounded, serves sources in turn, and loses no turn. A caller's source is its first letter."""

import asyncio
import re
from importlib.resources import files

import pytest

from interbank.deadlines import Deadlines
from nodes.rpc import fair_queue
from nodes.rpc.fair_queue import Busy, FairQueue
from tests.support.timing import run_ready_tasks


async def enqueue(queue, callers, served):
    async def call(name):
        async with queue.turn(name[0]):
            served.append(name)

    tasks = [asyncio.create_task(call(name)) for name in callers.split()]
    await run_ready_tasks()
    return tasks


@pytest.mark.parametrize(
    ("callers", "expected"),
    [("a1 a2 a3 b1", "a1 b1 a2 a3"), ("a1 a2 a3 a4 a5 b1 c1", "a1 b1 c1 a2"), ("a1 b1 c1 d1 e1", "a1 b1 c1 d1")],
)
async def test_sources_take_turns_and_the_longest_loses_its_newest_caller(monkeypatch, callers, expected):
    monkeypatch.setattr(fair_queue, "WAITING_MAX", 4)
    queue, served = FairQueue(1), []
    async with queue.turn("x"):
        tasks = await enqueue(queue, callers, served)
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert served == expected.split()
    assert [isinstance(result, Busy) for result in results] == [name not in served for name in callers.split()]


async def test_callers_who_leave_before_or_at_their_turn_do_not_run_and_pass_it_on():
    queue, served = FairQueue(1), []
    async with queue.turn("x"):
        first, second, third = await enqueue(queue, "a1 a2 a3", served)
        second.cancel()
    first.cancel()
    await third
    assert served == ["a3"]


async def test_a_source_at_its_limit_is_overtaken_and_told_busy_after_the_longest_wait(monkeypatch):
    monkeypatch.setattr(fair_queue, "WAIT_MAX_S", 0.01)
    queue, served = FairQueue(2, per_source=1), []
    async with queue.turn("a"):
        with pytest.raises(Busy):
            await asyncio.gather(*await enqueue(queue, "a1 b1", served))
    await asyncio.gather(*await enqueue(queue, "a2", served))
    assert served == ["b1", "a2"]


def test_the_queue_reports_that_it_is_busy_before_a_client_or_envoy_gives_up():
    template = (files("orchestrator.deploy") / "templates" / "envoy.yaml.j2").read_text()
    [envoy_s] = map(int, re.findall(r"max_stream_duration: (\d+)s", template))
    assert fair_queue.WAIT_MAX_S < Deadlines().login_s <= envoy_s
