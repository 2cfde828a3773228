"""A stream to a distant bank is pipelined, and its requests still grow under load. The time is virtual."""

import asyncio
import statistics
from types import SimpleNamespace

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.common.tasks import cancel_all
from nodes.core.history.hash_chain import ChainHead
from nodes.core.models import Prepare, Transaction
from nodes.gateway.banks import stream as stream_module
from nodes.gateway.banks.pacing import WINDOW_MAX
from nodes.gateway.banks.stream import BankStream, Batch
from tests.support.virtual_time import VirtualTimeLoop
from tests.unit.nodes.gateway.banks.fake_bank import FakeChannel


class Bank(FakeChannel):
    """A bank at a distance that commits each request separately, as one on SQLite does."""

    def __init__(self, loop):
        super().__init__()
        self.round_trip_s, self.commit_s = 0.08, 0.002
        self.latencies_s = []
        """For each payment, the time from its batch until its acknowledgement."""
        self.in_flight = []
        """For each request, the number of earlier requests that were unacknowledged when it was sent."""
        self.stream = BankStream(self, lambda _: None, tuple)
        self._loop = loop
        self._queued_at_s = []
        self._idle_at_s = 0.0
        self._acked_number = 0

    async def write(self, request):
        self.requests.append(request)
        self.in_flight.append(request.number - 1 - self._acked_number)
        self._idle_at_s = max(self._idle_at_s, self._loop.time() + self.round_trip_s / 2) + self.commit_s
        self._loop.call_at(self._idle_at_s + self.round_trip_s / 2, self._acknowledge, request)

    def _acknowledge(self, request):
        self._acked_number = request.number
        self.latencies_s += [self._loop.time() - self._queued_at_s.pop(0) for _ in request.prepares.payment_ids]
        processing_us = int(self.commit_s * 1e6)
        self.respond(pb.TransactResponse(acked_number=request.number, processing_us=processing_us))

    def pay(self, count, every_s):
        """Send ``count`` payments, each as a batch of its own. The records then cover only these payments."""
        self.requests, self.latencies_s, self.in_flight = [], [], []
        prepare = Prepare(Transaction(bytes(16), "alice", "HDFC", "bob", "ICICI", 5, "INR", ""), 1)

        async def send():
            for _ in range(count):
                self._queued_at_s.append(self._loop.time())
                self.stream.send(Batch([prepare], [], ChainHead(0, 0, bytes(32))))
                await asyncio.sleep(every_s)
            await self.stream.flush()

        self._loop.run_until_complete(send())


@pytest.fixture
def bank(monkeypatch):
    loop = VirtualTimeLoop()
    monkeypatch.setattr(stream_module, "time", SimpleNamespace(monotonic=loop.time))
    bank = Bank(loop)
    running = loop.create_task(bank.stream.run())
    yield bank
    loop.run_until_complete(cancel_all(running))
    loop.close()


def test_a_second_prepare_is_sent_before_the_first_is_acknowledged(bank):
    bank.pay(1, every_s=0)
    bank.pay(2, every_s=0.01)
    assert bank.in_flight == [0, 1]
    assert bank.latencies_s == pytest.approx([0.082, 0.082])


@pytest.mark.parametrize("round_trip_s", [0.02, 0.08, 0.3])
@pytest.mark.parametrize("commit_s", [0.002, 0.01])
def test_under_load_payments_share_commits_and_still_need_one_round_trip(bank, round_trip_s, commit_s):
    bank.round_trip_s, bank.commit_s = round_trip_s, commit_s
    bank.pay(2000, every_s=0.0005)
    bank.pay(2000, every_s=0.0005)
    assert 2000 / len(bank.requests) >= 0.95 * commit_s / 0.0005
    assert max(bank.latencies_s) <= 1.05 * round_trip_s + 2.5 * commit_s


@pytest.mark.parametrize(("round_trip_s", "commit_s"), [(0.001, 0.0002), (0.001, 0.01), (0.005, 0.01)])
def test_requests_to_a_nearby_bank_are_not_pipelined(bank, round_trip_s, commit_s):
    bank.round_trip_s, bank.commit_s = round_trip_s, commit_s
    bank.pay(500, every_s=0.0005)
    assert max(bank.in_flight) == 0


def test_no_queue_builds_up_at_a_bank_that_becomes_slow(bank):
    bank.pay(200, every_s=0.002)
    bank.commit_s = 0.02
    bank.pay(5000, every_s=0.002)
    assert max(bank.latencies_s[-500:]) <= 0.08 + 3 * 0.02


@pytest.mark.parametrize(("before_s", "after_s"), [(0.001, 0.08), (0.02, 0.08), (0.08, 0.02)])
def test_the_stream_adapts_to_a_changed_round_trip(bank, before_s, after_s):
    bank.round_trip_s = before_s
    bank.pay(100, every_s=0.01)
    bank.round_trip_s = after_s
    bank.pay(600, every_s=0.01)
    assert statistics.mean(bank.latencies_s[-100:]) <= after_s + 2 * bank.commit_s


def test_a_bank_that_stalls_is_sent_only_one_window_of_requests(bank):
    bank.pay(1, every_s=0)
    bank.round_trip_s = 1.0
    bank.pay(90, every_s=0.01)
    assert max(bank.in_flight) == WINDOW_MAX - 1
