"""Forwarded calls do not wait for each other's results, and share messages under load. The time is virtual."""

import asyncio
import random
import statistics
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from interbank.v1 import replica_pb2 as pb
from nodes.common.scheduling.commit_delay import CommitDelay
from nodes.common.tasks import cancel_all
from nodes.rpc import call_batcher
from nodes.rpc.call_batcher import PAY, CallBatcher
from tests.support.virtual_time import VirtualTimeLoop

CALLS = 1000


class Leader:
    """The Forward stream of a leader that answers each message after ``latency_s``."""

    def __init__(self, latency_s):
        self.messages = 0
        self._latency_s = latency_s
        self._responses = asyncio.Queue()
        self._responses.put_nowait(pb.ForwardResponse())
        self.read = self._responses.get

    async def write(self, request):
        self.messages += 1
        response = pb.ForwardResponse(results=[pb.ForwardedResult(number=call.number) for call in request.calls])
        asyncio.get_running_loop().call_later(self._latency_s, self._responses.put_nowait, response)

    def cancel(self):
        pass


@pytest.fixture
def forward(monkeypatch):
    """Return a function that forwards random arrivals. It returns their median latency and mean batch size."""

    async def run(latency_s, calls_per_s):
        loop, leader, rng = asyncio.get_running_loop(), Leader(latency_s), random.Random(0)
        monkeypatch.setattr(call_batcher, "CommitDelay", partial(CommitDelay, clock=loop.time, cpu_clock=float))
        batcher = CallBatcher(SimpleNamespace(stream_stream=lambda *_, **__: lambda: leader))
        await batcher.open()
        running = asyncio.create_task(batcher.run())

        async def call(at_s):
            await asyncio.sleep(at_s)
            await batcher.call(PAY, [], b"")
            return loop.time() - at_s

        latencies_s = await asyncio.gather(*(call(rng.uniform(0, CALLS / calls_per_s)) for _ in range(CALLS)))
        await cancel_all(running)
        return statistics.median(latencies_s), CALLS / leader.messages

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        yield lambda *args: runner.run(run(*args))


@pytest.mark.parametrize("latency_s", [0.02, 0.08])
def test_an_occasional_call_does_not_wait_for_the_results_of_earlier_calls(forward, latency_s):
    median_s, _ = forward(latency_s, 100)
    assert median_s < latency_s + 0.003


@pytest.mark.parametrize("latency_s", [0.02, 0.08])
def test_frequent_calls_share_messages_and_wait_for_a_fraction_of_a_round_trip(forward, latency_s):
    median_s, batch_size = forward(latency_s, 1000)
    assert batch_size > 4
    assert median_s < 1.35 * latency_s


@pytest.mark.slow
async def test_a_large_batch_is_split_and_sends_each_call_once_unless_it_has_expired():
    leader = Leader(0)
    leader.write = AsyncMock(wraps=leader.write)
    batcher = CallBatcher(SimpleNamespace(stream_stream=lambda *_, **__: lambda: leader))
    await batcher.open()
    running, expired = map(asyncio.create_task, (batcher.run(), batcher.call(PAY, [], b"", lambda: True)))
    count = call_batcher.REQUEST_BYTES_MAX // 4000
    await asyncio.gather(*(batcher.call(PAY, [], bytes(8000)) for _ in range(count)))
    assert await batcher.call(PAY, [], bytes(9000)) is None
    await cancel_all(expired, running)
    sent = [written.args[0] for written in leader.write.call_args_list]
    assert sum(len(request.calls) for request in sent) == count
    assert max(request.ByteSize() for request in sent) <= call_batcher.REQUEST_BYTES_MAX
