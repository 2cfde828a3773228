"""Cuts: each bank gets a marker between two turns, and nothing overtakes it."""

import asyncio

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.core.coordinator import Coordinator
from nodes.gateway import snapshots as cuts_module
from nodes.gateway.snapshots import SnapshotManager, SnapshotUnavailable
from nodes.storage.sqlite.gateway import GatewayStore

BANKS = ("HDFC", "SBI")


class FakeLink:
    """A link that records the markers sent to it."""

    def __init__(self):
        self.cuts = []
        self.keeps = []
        self.is_marked = asyncio.Event()

    def send(self, batch):
        self.cuts.append(batch.barrier.snapshot_number)
        self.keeps.append(batch.barrier.retain_state)
        self.is_marked.set()


class Taken:
    """Cuts of a gateway with two banks, whose loop takes a turn when it is woken."""

    def __init__(self, folder):
        self.store = GatewayStore.open(folder / "gateway.db")
        self.links = {name: FakeLink() for name in BANKS}
        self.coordinator = Coordinator(epoch=1, last_sequence=0, timeout_ms=1000)
        for name in BANKS:
            self.coordinator.connect(name, [], {})
        self.cuts = SnapshotManager(self.coordinator, self.store.chain, self.links, self._take_a_turn)

    def _take_a_turn(self):
        asyncio.get_running_loop().call_soon(self.cuts.send_barrier)

    def answer(self, *banks):
        for name in banks:
            self.cuts.acknowledge(name, cut_of(self.cuts.number, name))

    async def take_until_marked(self):
        """Start taking a cut; return its task once the markers are sent."""
        taking = asyncio.create_task(self.cuts.take())
        await self.links["SBI"].is_marked.wait()
        return taking


def cut_of(number, bank):
    return pb.BankSnapshot(number=number, bank=bank, head=pb.ChainHead(hash=bytes(32)))


@pytest.fixture
def taken(tmp_path):
    taken = Taken(tmp_path)
    yield taken
    taken.store.close()


async def test_a_cut_is_complete_once_every_bank_has_answered_its_marker(taken):
    taking = await taken.take_until_marked()
    taken.answer("HDFC")
    await asyncio.sleep(0)
    assert not taking.done()
    taken.cuts.acknowledge("SBI", cut_of(taken.cuts.number - 1, "SBI"))
    await asyncio.sleep(0)
    assert not taking.done()
    taken.answer("SBI")
    cut = await taking
    assert (cut.number, [(bank.bank, bank.number) for bank in cut.banks]) == (1, [("HDFC", 1), ("SBI", 1)])
    assert taken.links["HDFC"].cuts == taken.links["SBI"].cuts == [1]


async def test_a_bank_that_answers_before_it_is_asked_does_not_complete_a_cut(taken, monkeypatch):
    """Otherwise the money would be judged, and a backup taken, by that bank's books alone."""

    def answer_early():
        taken.answer("SBI")
        taken._take_a_turn()

    monkeypatch.setattr(taken.cuts, "_wake", answer_early)
    taking = await taken.take_until_marked()
    taken.answer("HDFC", "SBI")
    assert [bank.bank for bank in (await taking).banks] == ["HDFC", "SBI"]


async def test_a_cut_shows_the_moment_of_its_markers_whatever_is_decided_later(taken):
    head = taken.store.chain.head
    taking = await taken.take_until_marked()
    taken.store.chain.append([], 0, actions=["something later"])
    taken.answer(*BANKS)
    assert (await taking).head == head


async def test_a_bank_gets_no_marker_before_it_has_told_what_is_in_doubt(taken, monkeypatch):
    monkeypatch.setattr(cuts_module, "_BACK_WITHIN_S", 0)
    taken.coordinator.disconnect("HDFC")
    with pytest.raises(SnapshotUnavailable, match="HDFC is unavailable"):
        await taken.cuts.take()
    assert taken.links["SBI"].cuts == []


async def test_inquiries_are_answered_before_or_after_a_cut_but_not_during_it(taken):
    said = []
    taken.cuts.answer_inquiry(lambda: said.append("before"))
    taking = await taken.take_until_marked()
    taken.cuts.answer_inquiry(lambda: said.append("meanwhile"))
    taken.answer("HDFC")
    await asyncio.sleep(0)
    assert said == ["before"]
    taken.answer("SBI")
    await taking
    assert said == ["before", "meanwhile"]
    taken.links["SBI"].is_marked.clear()
    taking = await taken.take_until_marked()
    taken.answer(*BANKS)
    await taking
    assert said == ["before", "meanwhile"], "each is answered once"


async def test_an_inquiry_held_back_by_a_cut_is_answered_when_the_cut_fails(taken, monkeypatch):
    monkeypatch.setattr(cuts_module, "_ANSWERS_WITHIN_S", 0.01)
    monkeypatch.setattr(cuts_module, "_BACK_WITHIN_S", 0)
    said = []
    taking = await taken.take_until_marked()
    taken.cuts.answer_inquiry(lambda: said.append("meanwhile"))
    with pytest.raises(SnapshotUnavailable, match=r"HDFC, SBI did not answer within 0\.01 s"):
        await taking
    assert said == ["meanwhile"]


async def test_a_bank_that_disconnects_is_awaited_and_gets_a_new_marker(taken):
    taking = await taken.take_until_marked()
    taken.answer("HDFC")
    taken.coordinator.disconnect("SBI")
    taken.cuts.bank_disconnected("SBI")
    taken.links["SBI"].is_marked.clear()
    await asyncio.sleep(0)
    taken.coordinator.connect("SBI", [], {})
    await taken.links["SBI"].is_marked.wait()
    taken.answer(*BANKS)
    assert (await taking).number > 1


async def test_callers_during_a_cut_share_the_next_which_keeps_its_books_if_one_wants_them(taken):
    first = await taken.take_until_marked()
    others = [asyncio.create_task(taken.cuts.take(retain_state=wants)) for wants in (False, True, False)]
    await asyncio.sleep(0)
    others[0].cancel()
    taken.links["SBI"].is_marked.clear()
    taken.answer(*BANKS)
    assert (await first).number == 1
    await taken.links["SBI"].is_marked.wait()
    taken.answer(*BANKS)
    assert [(await each).number for each in others[1:]] == [2, 2]
    assert taken.links["SBI"].keeps == [False, True]
    taken.links["SBI"].is_marked.clear()
    last = await taken.take_until_marked()
    taken.answer(*BANKS)
    assert (await last).number == 3
    assert taken.links["SBI"].keeps == [False, True, False]


async def test_a_bank_that_stays_away_is_named(taken, monkeypatch):
    monkeypatch.setattr(cuts_module, "_BACK_WITHIN_S", 0)
    taken.coordinator.disconnect("SBI")
    with pytest.raises(SnapshotUnavailable, match="SBI is unavailable"):
        await taken.cuts.take()


async def test_there_is_no_cut_before_all_banks_have_registered(taken, monkeypatch):
    """An audit reported money as missing, and a settlement left out what that bank owed."""
    monkeypatch.setattr(cuts_module, "_BACK_WITHIN_S", 0)
    taken.coordinator.connected["AXIS"] = False
    with pytest.raises(SnapshotUnavailable, match="AXIS is unavailable"):
        await taken.cuts.take()
    assert taken.links["SBI"].cuts == []


async def test_a_bank_may_disconnect_once_it_has_answered_its_marker(taken):
    taking = await taken.take_until_marked()
    taken.answer("SBI")
    taken.cuts.bank_disconnected("SBI")
    taken.answer("HDFC")
    assert (await taking).number == 1
