"""The gateway's loop: events reach the rules, their answers reach the right receiver, and payments share turns."""

import asyncio
import time
from types import SimpleNamespace
from uuid import UUID

import pytest

from interbank.v1 import bank_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.core.authorization import PayerAuthorization
from nodes.core.coordinator import Coordinator
from nodes.core.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.heuristic import Resolution
from nodes.core.models import Contradiction, DecisionMessage, Outcome, Payment, Reason, Vote, VoteKind
from nodes.core.records import RECORDS_LOST
from nodes.core.validation import ProtocolError
from nodes.gateway import engine as loop_module
from nodes.gateway import snapshots as cuts
from nodes.gateway.api.payments import PaymentService
from nodes.gateway.banks.handshake import Challenge
from nodes.gateway.batch import Begin, Voted, process_batch
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.context import set_caller
from nodes.wire.codec import contradiction_to_proto, head_to_proto, key_to_proto, rows_to_proto
from tests.support.memory_stores import make_gateway_store
from tests.unit.gateway.callers import ALICE

AUTHORITY = PayerAuthorization("a token", 0, 0)
WITHIN_S = 60
CALLERS = 24
PAYMENT = Payment(b"1" * 16, "alice", "HDFC", "bob", "ICICI", 1, "INR", "")
OTHER = PAYMENT._replace(payment_id=b"2" * 16, payer_bank="SBI", payee_bank="SBI")
FOUND = Contradiction(b"x" * 16, "alice", 1, "commit", "aborted")


class Bank:
    """A bank that records what it is sent, and says nothing."""

    def __init__(self, name):
        self.name = name
        self.batches = []
        self.is_connected = True
        self.left_for = ""
        self.is_asked = asyncio.Event()
        self.is_marked = asyncio.Event()

    def send(self, batch):
        self.batches.append(batch)
        if batch.marker:
            self.is_marked.set()
        if batch.prepares:
            self.is_asked.set()

    def disconnect(self, reason):
        self.left_for = reason

    @property
    def turns(self):
        """Return the number of prepares of each turn that sent any."""
        return [len(batch.prepares) for batch in self.batches if batch.prepares]

    async def wait_for(self, prepares):
        while sum(self.turns) < prepares:
            await asyncio.wait_for(self.is_asked.wait(), WITHIN_S)
            self.is_asked.clear()


class Gateway:
    """A loop with an in-memory store and three banks."""

    def __init__(self, store=None, timeout_ms=WITHIN_S * 1000):
        self.store = store = store or make_gateway_store()
        self.recorded = asyncio.Queue()
        self.reported = asyncio.Queue()
        self.banks = [Bank(name) for name in ("HDFC", "ICICI", "SBI")]
        self.coordinator = Coordinator(epoch=1, last_sequence=store.last_sequence(), timeout_ms=timeout_ms)
        self.loop = PaymentEngine(self.coordinator, store, record=self._record, report=self.reported.put_nowait)
        for bank in self.banks:
            self.loop.add_bank(bank)
            self.compare(bank.name)
            self.loop.bank_connected(bank.name, SimpleNamespace(in_doubt=()))
        self.running = asyncio.create_task(self.loop.run())

    def compare(self, bank):
        """Let a bank say that it knows of nothing that is missing here."""
        self.loop.divergence.check(bank, Challenge(None, None), pb.CompareHeadsResponse())

    def _record(self, decisions):
        for decision in decisions:
            self.recorded.put_nowait(decision)

    def hear(self, bank, votes=(), contradictions=()):
        said = pb.TransactResponse(
            votes=rows_to_proto(pb.Votes, votes), contradictions=map(contradiction_to_proto, contradictions)
        )
        self.loop.bank_responded(bank, said)

    def hear_yes(self, *banks):
        for bank in banks:
            self.hear(bank, [Vote(*PAYMENT.key, 1, VoteKind.YES, Reason.NONE)])

    async def begin(self):
        """Put a payment in flight, with a caller that waits for it."""
        call = asyncio.create_task(self.loop.pay(PAYMENT, AUTHORITY))
        for bank in self.banks[:2]:
            await bank.wait_for(1)
        return call


@pytest.fixture
async def gateway():
    gateway = Gateway()
    yield gateway
    gateway.running.cancel()


async def test_a_payment_is_decided_even_if_its_caller_has_left(gateway):
    call = await gateway.begin()
    call.cancel()
    gateway.hear_yes("HDFC", "ICICI")
    decision = await asyncio.wait_for(gateway.recorded.get(), WITHIN_S)
    assert decision.outcome is Outcome.COMMITTED
    assert not gateway.running.done()


async def test_what_a_bank_holds_is_aborted_only_once_no_bank_may_know_of_a_decision_that_is_missing_here(gateway):
    gateway.loop.add_bank(Bank("AXIS"))
    gateway.loop.bank_connected("HDFC", pb.TransactResponse(in_doubt=[key_to_proto((*PAYMENT.key, 1))]))
    await gateway.loop.catch_up()
    assert not any(batch.decides for batch in gateway.banks[0].batches)
    gateway.compare("AXIS")
    await gateway.loop.catch_up()
    assert gateway.banks[0].batches[-1].decides == [DecisionMessage(*PAYMENT.key, 1, commit=False)]


@pytest.mark.parametrize("is_single", [True, False], ids=["a payment that came alone", "one of a batch"])
async def test_votes_that_arrive_one_by_one_are_counted_in_one_turn(gateway, monkeypatch, is_single):
    turns = []

    def take_and_note(coordinator, store, events, now):
        turns.append([event.bank for event in events if isinstance(event, Voted)])
        return process_batch(coordinator, store, events, now)

    monkeypatch.setattr(loop_module, "process_batch", take_and_note)
    monkeypatch.setattr(loop_module, "_SEVERAL", 2)
    monkeypatch.setattr(loop_module, "_GATHERING_S_EACH", WITHIN_S)
    monkeypatch.setattr(loop_module, "_GATHERING_S_MAX", WITHIN_S)
    monkeypatch.setattr(loop_module, "_QUIET_S", 0.1)
    if is_single:
        await gateway.begin()
    else:
        gateway.loop.begin([Begin(PAYMENT, lambda _: None, AUTHORITY)])
        await gateway.banks[1].wait_for(1)
    turns.clear()
    gateway.hear_yes("HDFC")
    await asyncio.sleep(0.01)
    gateway.hear_yes("ICICI")
    await asyncio.wait_for(gateway.recorded.get(), WITHIN_S)
    assert turns == [["HDFC", "ICICI"]]


async def test_turns_do_not_wait_for_callers_that_have_left(gateway):
    call = await gateway.begin()
    assert gateway.loop._single_callers == 1
    call.cancel()
    await asyncio.wait([call])
    assert gateway.loop._single_callers == 0


async def test_deadlines_are_met_without_any_other_event():
    gateway = Gateway(timeout_ms=1)
    for payment in (PAYMENT, OTHER):
        answer = await asyncio.wait_for(gateway.loop.pay(payment, AUTHORITY), WITHIN_S)
        assert answer.decision.reason is Reason.BANK_UNAVAILABLE
    gateway.running.cancel()


async def test_a_contradiction_is_reported_even_without_a_vote(gateway):
    gateway.hear("HDFC", contradictions=[FOUND])
    reported = await asyncio.wait_for(gateway.reported.get(), WITHIN_S)
    assert reported == FOUND._replace(recorded="HDFC: aborted")
    assert gateway.store.contradictions() == [reported]


async def test_a_contradiction_that_the_database_cannot_store_is_refused_before_a_turn(gateway):
    with pytest.raises(ProtocolError, match="epoch"):
        gateway.hear("HDFC", contradictions=[FOUND._replace(epoch=2**63)])


async def test_any_bank_may_register_until_there_is_a_list_then_only_those_on_it(gateway):
    assert gateway.loop.is_allowed("AXIS")
    gateway.loop.allow_banks(["AXIS"])
    assert [gateway.loop.is_allowed(bank) for bank in ("AXIS", "HDFC", "YES")] == [True, True, False]
    assert gateway.loop.unregistered_banks() == {"AXIS"}


async def test_the_head_of_a_banks_chain_is_heard(gateway):
    head = ChainHead(3, 30, b"h" * 32)
    gateway.loop.bank_responded("HDFC", pb.TransactResponse(head=head_to_proto(head)))
    assert gateway.store.chain.last_checkpoint("HDFC") == PeerCheckpoint("HDFC", head.number, head.hash)


async def test_all_streams_end_when_the_gateways_file_turns_out_to_be_old(gateway):
    accuses = pb.CompareHeadsResponse(peer_checkpoint=pb.ChainHead(number=9, hash=b"h" * 32))
    for bank in ("HDFC", "ICICI"):
        gateway.loop.divergence.check(bank, Challenge(None, None), accuses)
    assert all("has heard of link 9" in bank.left_for for bank in gateway.banks)


async def test_a_turn_sends_prepares_to_some_banks_and_decisions_to_others(gateway):
    await gateway.begin()
    for bank in gateway.banks:
        bank.batches.clear()
    gateway.hear_yes("HDFC", "ICICI")
    gateway.loop.begin([Begin(OTHER, lambda _: None, AUTHORITY)])
    await asyncio.wait_for(gateway.recorded.get(), WITHIN_S)
    sent = {bank.name: [(len(b.prepares), len(b.decides)) for b in bank.batches] for bank in gateway.banks}
    assert sent == {"HDFC": [(0, 1)], "ICICI": [(0, 1)], "SBI": [(1, 0)]}


async def test_the_markers_of_a_cut_follow_the_decisions_of_their_turn(gateway):
    await gateway.begin()
    gateway.loop.snapshots.begin(lambda *_: None, retain_state=False)
    gateway.hear_yes("HDFC", "ICICI")
    for bank in gateway.banks:
        await asyncio.wait_for(bank.is_marked.wait(), WITHIN_S)
    for bank in gateway.banks[:2]:
        assert [(len(batch.decides), bool(batch.marker)) for batch in bank.batches[-2:]] == [(1, False), (0, True)]
    assert gateway.loop.snapshots.head.last_sequence == 1


async def test_inquiries_wait_for_the_end_of_a_cut_which_ends_when_a_bank_disconnects(gateway, monkeypatch):
    monkeypatch.setattr(cuts, "_ANSWERS_WITHIN_S", 3600.0)
    taking = asyncio.create_task(gateway.loop.snapshots.take())
    for bank in gateway.banks:
        await asyncio.wait_for(bank.is_marked.wait(), WITHIN_S)
    key = (*PAYMENT.key, 1)
    asking = [asyncio.create_task(gateway.loop.inquire(bank, [key])) for bank in ("HDFC", "ICICI")]
    # This payment is requested after the inquiries, so it goes out in the turn that handles them, or later.
    await asyncio.sleep(0)
    gateway.loop.begin([Begin(OTHER, lambda _: None, AUTHORITY)])
    await asyncio.wait_for(gateway.banks[2].is_asked.wait(), WITHIN_S)
    assert not any(each.done() for each in asking)
    gateway.loop.bank_disconnected("SBI")
    for answers in asking:
        assert [decide.commit for decide in await asyncio.wait_for(answers, WITHIN_S)] == [False]
    taking.cancel()


async def test_resolutions_and_payments_that_need_one_survive_a_restart(gateway):
    settled = Resolution(b"s" * 16, "alice", 1, False, "eve", "restored", 5)
    lost = Contradiction(b"l" * 16, "alice", 1, "HDFC holds it for epoch 1", RECORDS_LOST)
    gateway.store.commit([], [], 0, [settled])
    gateway.store.commit([], [lost, FOUND], 5)
    again = Gateway(gateway.store)
    assert again.coordinator.resolved == {settled.transaction: False}
    assert again.coordinator.unknown == {lost[:3]}
    again.running.cancel()


# -- how many payments share a turn ------------------------------------------------


@pytest.fixture
def pauses(gateway, monkeypatch):
    """Return a list that gets an entry each time a turn waits for more payments."""
    made, pause = [], gateway.loop._pause

    async def note():
        made.append(len(gateway.loop._inbox))
        await pause()

    monkeypatch.setattr(gateway.loop, "_pause", note)
    return made


def payment(number):
    return PAYMENT._replace(payment_id=number.to_bytes(16, "big"))


async def pay_one_by_one(gateway, callers):
    """Let one caller arrive per event-loop iteration; return the number of prepares of each turn."""

    async def pay(number):
        for _ in range(number):
            await asyncio.sleep(0)
        await gateway.loop.pay(payment(number), AUTHORITY)

    calls = [asyncio.create_task(pay(number)) for number in range(1, callers + 1)]
    await gateway.banks[0].wait_for(callers)
    for call in calls:
        call.cancel()
    return gateway.banks[0].turns


async def test_payments_that_arrive_one_by_one_share_turns(gateway):
    turns = await pay_one_by_one(gateway, CALLERS)
    assert sum(turns) == CALLERS
    assert len(turns) <= CALLERS / 2


async def test_a_few_callers_do_not_wait(gateway, pauses):
    await pay_one_by_one(gateway, loop_module._SEVERAL - 1)
    assert pauses == []


async def test_nobody_waits_when_as_many_callers_have_arrived_as_lately(gateway, pauses, monkeypatch):
    monkeypatch.setattr(loop_module._Peak, "lately", lambda *_: CALLERS)
    calls = [asyncio.create_task(gateway.loop.pay(payment(number), AUTHORITY)) for number in range(CALLERS)]
    await gateway.banks[0].wait_for(CALLERS)
    for call in calls:
        call.cancel()
    assert pauses == []
    assert gateway.banks[0].turns == [CALLERS]


async def test_a_turn_starts_when_the_last_of_the_recent_callers_has_arrived(gateway, monkeypatch):
    monkeypatch.setattr(loop_module._Peak, "lately", lambda *_: CALLERS)
    for name in ("_QUIET_S", "_GATHERING_S_EACH", "_GATHERING_S_MAX"):
        monkeypatch.setattr(loop_module, name, 10 * WITHIN_S)
    assert await pay_one_by_one(gateway, CALLERS) == [CALLERS]


async def test_a_single_caller_waits_for_the_recent_ones(gateway, pauses, monkeypatch):
    monkeypatch.setattr(loop_module._Peak, "lately", lambda *_: CALLERS)
    await pay_one_by_one(gateway, 1)
    assert pauses == [1]


def test_the_peak_of_one_quarter_of_a_second_counts_during_the_next():
    peak = loop_module._Peak()
    assert peak.lately(100.0) == 0
    peak.note(64)
    peak.note(3)
    assert peak.lately(100.2) == 0
    assert peak.lately(100.3) == 64
    peak.note(5)
    assert peak.lately(100.6) == 5
    peak.note(7)
    assert peak.lately(200.0) == 0


async def test_payments_that_arrive_together_do_not_wait(gateway, pauses):
    gateway.loop.begin(Begin(payment(number), lambda _: None, AUTHORITY) for number in range(CALLERS))
    await gateway.banks[0].wait_for(CALLERS)
    assert pauses == []
    assert gateway.banks[0].turns == [CALLERS]


async def test_the_wait_for_more_payments_ends_however_many_arrive(gateway, monkeypatch):
    clock = iter(range(1_000_000))
    pauses = []

    async def let_one_more_come():
        pauses.append(1)
        gateway.loop.begin([Begin(payment(1000 + len(pauses)), lambda _: None, AUTHORITY)])

    monkeypatch.setattr(gateway.loop, "_pause", let_one_more_come)
    # Each reading of the clock is 0.1 ms later than the one before.
    still = SimpleNamespace(**vars(time) | {"monotonic": lambda: next(clock) / 10_000})
    monkeypatch.setattr(loop_module, "time", still)
    await pay_one_by_one(gateway, loop_module._SEVERAL)
    assert len(pauses) <= loop_module._GATHERING_S_MAX * 10_000


async def test_a_payment_that_waits_for_its_turn_is_shown_as_pending(gateway):
    set_caller(ALICE)
    service = PaymentService(None, gateway.loop, gateway.store, None)
    request = payment_pb2.GetPaymentRequest(payment_id=str(UUID(int=1)))
    gateway.loop.begin([Begin(payment(1), lambda _: None, AUTHORITY)])
    assert (await service.GetPayment(request, None)).payment.outcome == payment_pb2.OUTCOME_PENDING
