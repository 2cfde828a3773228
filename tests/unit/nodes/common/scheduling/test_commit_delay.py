"""The commit delay waits only for calls that are likely to come, and only briefly."""

import asyncio

import pytest

from nodes.common.scheduling import commit_delay
from nodes.common.scheduling.commit_delay import CommitDelay

CALLERS = 24
WINDOW_S = 0.13


class Engine:
    """The queue and the clock around a `CommitDelay`."""

    def __init__(self):
        self.queue = []
        self.now_s = 100.0
        self.cpu_s = 0.0
        self.awaited_banks = 0
        self.is_distant = False
        clocks = lambda: self.now_s, lambda: self.cpu_s
        self.delay = CommitDelay(self.queue, lambda: self.awaited_banks, *clocks, lambda: self.is_distant)

    def call(self, count):
        for _ in range(count):
            self.queue.append("payment")
            self.delay.call_started()

    def answer_all(self):
        for _ in self.queue:
            self.delay.call_ended()
        self.queue.clear()

    async def is_delayed(self):
        """Return whether the queued events would wait."""
        waiting = asyncio.create_task(self.delay.wait())
        await asyncio.sleep(0)
        was_waiting = waiting.cancel()
        await asyncio.wait([waiting])
        return was_waiting

    async def serve(self, *callers_by_window):
        """Serve this many concurrent callers in each of several windows of time."""
        for callers in callers_by_window:
            await self.is_delayed()
            self.call(callers)
            self.answer_all()
            self.now_s += WINDOW_S


@pytest.fixture
def engine(monkeypatch):
    monkeypatch.setattr(commit_delay, "_QUIET_S", 3600)
    return Engine()


async def test_a_few_callers_never_wait(engine):
    await engine.serve(5, 5, 5)
    engine.call(1)
    assert not await engine.is_delayed()


@pytest.mark.parametrize(
    ("in_flight", "every_s", "is_distant", "is_delayed"),
    [(8, 0.01, True, False), (8, 0.002, True, True), (CALLERS, 0.01, True, True), (8, 0.01, False, True)],
)
async def test_a_light_load_on_distant_banks_does_not_wait(engine, in_flight, every_s, is_distant, is_delayed):
    engine.is_distant = is_distant
    engine.call(in_flight)
    for _ in range(100):
        engine.now_s += every_s
        engine.delay.call_ended()
        engine.call(1)
    assert await engine.is_delayed() == is_delayed


async def test_payments_from_a_stream_do_not_wait(engine):
    engine.queue.extend(["payment"] * 1000)
    assert not await engine.is_delayed()


async def test_a_batch_waits_until_the_last_regular_caller_has_arrived(engine):
    await engine.serve(CALLERS, CALLERS)
    engine.call(1)
    waiting = asyncio.create_task(engine.delay.wait())
    await asyncio.sleep(0)
    engine.call(CALLERS - 2)
    await asyncio.sleep(0)
    assert not waiting.done()
    engine.call(1)
    await waiting


@pytest.mark.parametrize("callers", [5, CALLERS])
@pytest.mark.parametrize("light_calls", [(0, 0, 0), (0, 0, 1), (0, 1, 0), (1, 0, 1)])
@pytest.mark.parametrize("is_calling_now", [False, True])
async def test_an_occasional_payer_does_not_delay_a_busy_client(engine, callers, light_calls, is_calling_now):
    await engine.serve(*(callers + light for light in light_calls))
    engine.call(callers + is_calling_now)
    assert not await engine.is_delayed()


async def test_nobody_waits_for_callers_that_were_active_long_ago(engine):
    await engine.serve(CALLERS, CALLERS)
    engine.now_s += 1
    engine.call(1)
    assert not await engine.is_delayed()


async def test_a_vote_waits_for_those_of_many_other_banks(engine):
    engine.awaited_banks = 8
    engine.queue.append("votes")
    assert await engine.is_delayed()


async def test_the_wait_ends_when_nothing_more_arrives():
    engine = Engine()
    await engine.serve(CALLERS, CALLERS)
    engine.call(1)
    await engine.delay.wait()


@pytest.mark.parametrize(("busy_share", "expected_s"), [(0, 0.0044), (0.5, 0.0088), (1, 0.04)])
async def test_while_payments_keep_arriving_only_a_busy_gateway_waits_long(engine, busy_share, expected_s):
    engine.call(CALLERS)
    waiting, started_s = asyncio.create_task(engine.delay.wait()), engine.now_s
    await asyncio.sleep(0)
    while not waiting.done():
        engine.call(1)
        engine.now_s += 0.001
        engine.cpu_s += 0.001 * busy_share
        engine.delay._wake()  # as its timer does
        await asyncio.sleep(0)
        assert engine.now_s - started_s < expected_s + 0.0015
    assert engine.now_s - started_s >= expected_s


async def test_calls_that_keep_overlapping_wait_once_in_each_window_for_those_inside_grpc(engine):
    engine.call(2)
    delays = []
    for _ in range(64):
        engine.now_s += WINDOW_S / 20
        engine.delay.call_ended()
        engine.call(1)
        delays.append(await engine.is_delayed())
    assert (sum(delays[:10]), sum(delays)) == (0, 3)
