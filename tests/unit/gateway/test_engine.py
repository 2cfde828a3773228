"""The payment engine: events reach the rules, and the results reach the right receivers."""

import asyncio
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
from nodes.gateway import snapshots
from nodes.gateway.api.payments import PaymentService
from nodes.gateway.banks.handshake import Challenge
from nodes.gateway.batch import Begin
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.context import set_caller
from nodes.wire.codec import contradiction_to_proto, head_to_proto, key_to_proto, rows_to_proto
from tests.support.databases import make_gateway_store
from tests.unit.gateway.callers import ALICE

AUTHORIZATION = PayerAuthorization("a token", 0, 0)
WITHIN_S = 60
CALLERS = 24
PAYMENT = Payment(b"1" * 16, "alice", "HDFC", "bob", "ICICI", 1, "INR", "")
OTHER = PAYMENT._replace(payment_id=b"2" * 16, payer_bank="SBI", payee_bank="SBI")
CONTRADICTION = Contradiction(b"x" * 16, "alice", 1, "commit", "aborted")


class Bank:
    """A bank that records what it is sent, and never responds."""

    def __init__(self, name):
        self.name = name
        self.batches = []
        self.is_connected = True
        self.disconnect_reason = ""
        self.has_prepares = asyncio.Event()
        self.has_barrier = asyncio.Event()

    def send(self, batch):
        self.batches.append(batch)
        if batch.barrier:
            self.has_barrier.set()
        if batch.prepares:
            self.has_prepares.set()

    def disconnect(self, reason):
        self.disconnect_reason = reason

    @property
    def batch_sizes(self):
        """Return the number of prepares of each batch that sent any."""
        return [len(batch.prepares) for batch in self.batches if batch.prepares]

    async def wait_for(self, prepares):
        while sum(self.batch_sizes) < prepares:
            await asyncio.wait_for(self.has_prepares.wait(), WITHIN_S)
            self.has_prepares.clear()


class Gateway:
    """An engine with an in-memory store and three banks."""

    def __init__(self, store=None, timeout_ms=WITHIN_S * 1000):
        self.store = store = store or make_gateway_store()
        self.recorded = asyncio.Queue()
        self.reported = asyncio.Queue()
        self.banks = [Bank(name) for name in ("HDFC", "ICICI", "SBI")]
        self.coordinator = Coordinator(epoch=1, last_sequence=store.last_sequence(), timeout_ms=timeout_ms)
        self.engine = PaymentEngine(self.coordinator, store, record=self._record, report=self.reported.put_nowait)
        for bank in self.banks:
            self.engine.add_bank(bank)
            self.handshake(bank.name)
            self.engine.bank_connected(bank.name, SimpleNamespace(in_doubt=()))
        self.running = asyncio.create_task(self.engine.run())

    def handshake(self, bank):
        """Complete a handshake that finds no divergence."""
        self.engine.divergence.check(bank, Challenge(None, None), pb.CompareHeadsResponse())

    def _record(self, decisions):
        for decision in decisions:
            self.recorded.put_nowait(decision)

    def respond(self, bank, votes=(), contradictions=()):
        response = pb.TransactResponse(
            votes=rows_to_proto(pb.Votes, votes), contradictions=map(contradiction_to_proto, contradictions)
        )
        self.engine.bank_responded(bank, response)

    def vote_yes(self, *banks):
        for bank in banks:
            self.respond(bank, [Vote(*PAYMENT.key, 1, VoteKind.YES, Reason.NONE)])

    async def begin(self):
        """Put a payment in flight, with a caller that waits for it."""
        call = asyncio.create_task(self.engine.pay(PAYMENT, AUTHORIZATION))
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
    gateway.vote_yes("HDFC", "ICICI")
    decision = await asyncio.wait_for(gateway.recorded.get(), WITHIN_S)
    assert decision.outcome is Outcome.COMMITTED
    assert not gateway.running.done()


async def test_presumed_abort_waits_until_every_bank_has_ruled_out_missing_records(gateway):
    gateway.engine.add_bank(Bank("AXIS"))
    gateway.engine.bank_connected("HDFC", pb.TransactResponse(in_doubt=[key_to_proto((*PAYMENT.key, 1))]))
    await gateway.engine.catch_up()
    assert not any(batch.decisions for batch in gateway.banks[0].batches)
    gateway.handshake("AXIS")
    await gateway.engine.catch_up()
    assert gateway.banks[0].batches[-1].decisions == [DecisionMessage(*PAYMENT.key, 1, commit=False)]


async def test_deadlines_are_met_without_any_other_event():
    gateway = Gateway(timeout_ms=1)
    for payment in (PAYMENT, OTHER):
        answer = await asyncio.wait_for(gateway.engine.pay(payment, AUTHORIZATION), WITHIN_S)
        assert answer.decision.reason is Reason.BANK_UNAVAILABLE
    gateway.running.cancel()


async def test_a_contradiction_is_reported_even_without_a_vote(gateway):
    gateway.respond("HDFC", contradictions=[CONTRADICTION])
    reported = await asyncio.wait_for(gateway.reported.get(), WITHIN_S)
    assert reported == CONTRADICTION._replace(recorded="HDFC: aborted")
    assert gateway.store.contradictions() == [reported]


async def test_a_contradiction_that_the_database_cannot_store_is_rejected_before_it_is_queued(gateway):
    with pytest.raises(ProtocolError, match="epoch"):
        gateway.respond("HDFC", contradictions=[CONTRADICTION._replace(epoch=2**63)])


async def test_any_bank_may_register_until_there_is_a_list_then_only_those_on_it(gateway):
    assert gateway.engine.is_allowed("AXIS")
    gateway.engine.allow_banks(["AXIS"])
    assert [gateway.engine.is_allowed(bank) for bank in ("AXIS", "HDFC", "YES")] == [True, True, False]
    assert gateway.engine.unregistered_banks() == {"AXIS"}


async def test_the_chain_head_of_a_bank_becomes_a_peer_checkpoint(gateway):
    head = ChainHead(3, 30, b"h" * 32)
    gateway.engine.bank_responded("HDFC", pb.TransactResponse(head=head_to_proto(head)))
    assert gateway.store.chain.last_checkpoint("HDFC") == PeerCheckpoint("HDFC", head.number, head.hash)


async def test_all_streams_close_when_the_gateways_database_is_found_to_be_stale(gateway):
    response = pb.CompareHeadsResponse(peer_checkpoint=pb.ChainHead(number=9, hash=b"h" * 32))
    for bank in ("HDFC", "ICICI"):
        gateway.engine.divergence.check(bank, Challenge(None, None), response)
    assert all("has a checkpoint of entry 9" in bank.disconnect_reason for bank in gateway.banks)


async def test_a_batch_sends_prepares_to_some_banks_and_decisions_to_others(gateway):
    await gateway.begin()
    for bank in gateway.banks:
        bank.batches.clear()
    gateway.vote_yes("HDFC", "ICICI")
    gateway.engine.begin([Begin(OTHER, lambda _: None, AUTHORIZATION)])
    await asyncio.wait_for(gateway.recorded.get(), WITHIN_S)
    sent = {bank.name: [(len(b.prepares), len(b.decisions)) for b in bank.batches] for bank in gateway.banks}
    assert sent == {"HDFC": [(0, 1)], "ICICI": [(0, 1)], "SBI": [(1, 0)]}


async def test_a_snapshot_barrier_follows_the_decisions_of_its_batch(gateway):
    await gateway.begin()
    gateway.engine.snapshots.start(lambda *_: None, retain_state=False)
    gateway.vote_yes("HDFC", "ICICI")
    for bank in gateway.banks:
        await asyncio.wait_for(bank.has_barrier.wait(), WITHIN_S)
    for bank in gateway.banks[:2]:
        assert [(len(batch.decisions), bool(batch.barrier)) for batch in bank.batches[-2:]] == [
            (1, False),
            (0, True),
        ]
    assert gateway.engine.snapshots.head.last_sequence == 1


async def test_inquiries_wait_for_a_snapshot_which_fails_when_a_bank_disconnects(gateway, monkeypatch):
    monkeypatch.setattr(snapshots, "_RESPONSE_TIMEOUT_S", 3600.0)
    taking = asyncio.create_task(gateway.engine.snapshots.take())
    for bank in gateway.banks:
        await asyncio.wait_for(bank.has_barrier.wait(), WITHIN_S)
    key = (*PAYMENT.key, 1)
    asking = [asyncio.create_task(gateway.engine.inquire(bank, [key])) for bank in ("HDFC", "ICICI")]
    # This payment is requested after the inquiries, so it goes out in the batch that handles them, or later.
    await asyncio.sleep(0)
    gateway.engine.begin([Begin(OTHER, lambda _: None, AUTHORIZATION)])
    await asyncio.wait_for(gateway.banks[2].has_prepares.wait(), WITHIN_S)
    assert not any(each.done() for each in asking)
    gateway.engine.bank_disconnected("SBI")
    for answers in asking:
        assert [decide.commit for decide in await asyncio.wait_for(answers, WITHIN_S)] == [False]
    taking.cancel()


async def test_resolutions_and_payments_that_need_one_survive_a_restart(gateway):
    resolution = Resolution(b"s" * 16, "alice", 1, False, "eve", "restored", 5)
    lost = Contradiction(b"l" * 16, "alice", 1, "HDFC holds it for epoch 1", RECORDS_LOST)
    gateway.store.commit([], [], 0, [resolution])
    gateway.store.commit([], [lost, CONTRADICTION], 5)
    again = Gateway(gateway.store)
    assert again.coordinator.resolved == {resolution.transaction: False}
    assert again.coordinator.unresolved == {lost[:3]}
    again.running.cancel()


def payment(number):
    return PAYMENT._replace(payment_id=number.to_bytes(16, "big"))


async def pay_one_by_one(gateway, callers):
    """Let one caller arrive per event-loop iteration; return the number of prepares of each batch."""

    async def pay(number):
        for _ in range(number):
            await asyncio.sleep(0)
        await gateway.engine.pay(payment(number), AUTHORIZATION)

    calls = [asyncio.create_task(pay(number)) for number in range(1, callers + 1)]
    await gateway.banks[0].wait_for(callers)
    for call in calls:
        call.cancel()
    return gateway.banks[0].batch_sizes


async def test_payments_that_arrive_one_by_one_share_batches(gateway):
    batch_sizes = await pay_one_by_one(gateway, CALLERS)
    assert sum(batch_sizes) == CALLERS
    assert len(batch_sizes) <= CALLERS / 2


async def test_a_queued_payment_is_shown_as_pending(gateway):
    set_caller(ALICE)
    service = PaymentService(None, gateway.engine, gateway.store, None)
    request = payment_pb2.GetPaymentRequest(payment_id=str(UUID(int=1)))
    gateway.engine.begin([Begin(payment(1), lambda _: None, AUTHORIZATION)])
    assert (await service.GetPayment(request, None)).payment.outcome == payment_pb2.OUTCOME_PENDING
