"""Snapshots: every bank gets a barrier between two batches, and no later decision overtakes it."""

import asyncio

import pytest

from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from nodes.core.coordinator import Coordinator
from nodes.core.history.hash_chain import HashChain, genesis_head
from nodes.gateway.banks import snapshots
from nodes.gateway.banks.snapshots import SnapshotManager
from nodes.gateway.banks.stream import Barrier
from tests.support.timing import run_ready_tasks, until

BANKS = ("HDFC", "SBI")


class FakeConnection:
    def __init__(self):
        self.barriers = []

    def send(self, batch):
        self.barriers.append(batch.barrier)


class Gateway:
    """A snapshot manager with two connected banks, whose engine runs a batch when it is woken."""

    def __init__(self):
        self.chain = HashChain(genesis_head("gateway"))
        self.connections = {name: FakeConnection() for name in BANKS}
        self.barriers = self.connections["SBI"].barriers
        self.coordinator = Coordinator(epoch=1, last_sequence=0, timeout_ms=1000)
        self.coordinator.connected |= dict.fromkeys(BANKS, True)
        self.before_batch = lambda: None
        self.has_lease = asyncio.Event()
        self.has_lease.set()
        self.manager = SnapshotManager(
            self.coordinator, self.chain, self.connections, self._wake, self.has_lease.wait
        )

    def _wake(self):
        self.before_batch()
        asyncio.get_running_loop().call_soon(self.manager.send_barrier)

    def acknowledge(self, *banks, age=0):
        for bank in banks:
            head = pb.ChainHead(hash=bytes(32))
            self.manager.acknowledge(bank, pb.BankSnapshot(number=self.manager.number - age, bank=bank, head=head))

    async def start(self, **options):
        task = asyncio.create_task(self.manager.take(**options))
        await run_ready_tasks()
        return task


@pytest.fixture
async def gateway():
    return Gateway()


@pytest.fixture
def no_retries(monkeypatch):
    monkeypatch.setattr(snapshots, "_RETRY_FOR_S", 0)


async def test_a_snapshot_completes_when_every_bank_has_acknowledged_its_barrier(gateway):
    taking = await gateway.start()
    gateway.acknowledge("HDFC")
    gateway.acknowledge("SBI", age=1)
    await run_ready_tasks()
    assert not taking.done()
    gateway.acknowledge("SBI")
    snapshot = await taking
    assert (snapshot.number, [(bank.bank, bank.number) for bank in snapshot.banks]) == (
        1,
        [("HDFC", 1), ("SBI", 1)],
    )
    assert gateway.connections["HDFC"].barriers == gateway.barriers == [Barrier(1, retain_state=False)]


async def test_an_acknowledgement_before_the_barrier_does_not_complete_a_snapshot(gateway):
    gateway.before_batch = lambda: gateway.acknowledge("SBI")
    taking = await gateway.start()
    gateway.acknowledge(*BANKS)
    assert tuple(bank.bank for bank in (await taking).banks) == BANKS


async def test_a_snapshot_has_the_chain_head_at_its_barrier(gateway):
    head = gateway.chain.head
    taking = await gateway.start()
    gateway.chain.append([], 0, actions=["something later"])
    gateway.acknowledge(*BANKS)
    assert (await taking).head == head


@pytest.mark.parametrize("bank", ["HDFC", "AXIS"], ids=["disconnected", "not registered yet"])
async def test_a_snapshot_leaves_out_and_names_an_unavailable_bank(gateway, no_retries, bank):
    gateway.coordinator.connected[bank] = False
    taking = await gateway.start()
    gateway.acknowledge(*BANKS)
    snapshot = await taking
    assert (list(snapshot.absent), {state.bank for state in snapshot.banks}) == ([bank], set(BANKS) - {bank})


async def test_a_bank_that_lost_its_barrier_cannot_acknowledge_it_on_another_stream(gateway, no_retries):
    taking = await gateway.start()
    gateway.manager.bank_disconnected("HDFC")
    gateway.acknowledge(*BANKS)
    snapshot = await taking
    assert (list(snapshot.absent), [state.bank for state in snapshot.banks]) == (["HDFC"], ["SBI"])


async def test_inquiries_are_deferred_during_a_snapshot_and_answered_once(gateway):
    answers = []
    gateway.manager.answer_inquiry(lambda: answers.append("before"))
    taking = await gateway.start()
    gateway.manager.answer_inquiry(lambda: answers.append("during"))
    gateway.acknowledge("HDFC")
    assert answers == ["before"]
    gateway.acknowledge("SBI")
    await taking
    assert answers == ["before", "during"]


async def test_a_deferred_inquiry_is_answered_when_the_snapshot_times_out(gateway, no_retries, monkeypatch):
    monkeypatch.setattr(deadlines, "snapshot_s", 0.01)
    answers = []
    gateway.before_batch = lambda: gateway.manager.answer_inquiry(lambda: answers.append("during"))
    assert tuple((await gateway.manager.take()).absent) == BANKS
    assert answers == ["during"]


async def test_a_snapshot_is_retried_if_a_bank_disconnects_before_it_acknowledges(gateway, monkeypatch):
    monkeypatch.setattr(snapshots, "_RETRY_FOR_S", 60)
    taking = await gateway.start()
    gateway.acknowledge("HDFC")
    gateway.manager.bank_disconnected("SBI")
    await until(lambda: len(gateway.barriers) == 2)
    gateway.acknowledge(*BANKS)
    assert (await taking).number == 2


async def test_a_bank_may_disconnect_after_it_acknowledges(gateway):
    taking = await gateway.start()
    gateway.acknowledge("SBI")
    gateway.manager.bank_disconnected("SBI")
    gateway.acknowledge("HDFC")
    assert (await taking).number == 1


async def test_a_snapshot_is_returned_only_once_the_lease_is_confirmed(gateway):
    gateway.has_lease.clear()
    task = await gateway.start()
    gateway.acknowledge(*BANKS)
    await run_ready_tasks()
    assert not task.done()
    gateway.has_lease.set()
    assert (await task).number == 1
