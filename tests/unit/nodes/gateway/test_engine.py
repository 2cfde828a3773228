"""The payment engine: events reach the rules, and the results reach the right receivers."""

import asyncio
from functools import partial

import pytest
from msgspec.structs import replace

from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from nodes.common.scheduling.commit_delay import CommitDelay
from nodes.common.tasks import cancel_all
from nodes.core.coordinator import Request
from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.history.records import RECORDS_LOST
from nodes.core.models import (
    AttemptKey,
    Consent,
    Contradiction,
    DecisionMessage,
    Outcome,
    Reason,
    Transaction,
    Vote,
    VoteKind,
)
from nodes.core.validation import ProtocolError
from nodes.gateway.banks.handshake import Challenge
from nodes.gateway.batch import begin_epoch
from nodes.storage.gateway_changes import GatewayChanges
from nodes.wire.codec import contradiction_to_proto, head_to_proto, key_to_proto, votes_to_proto
from tests.support.gateway.engine import make_engine, settle
from tests.support.timing import run_ready_tasks

AUTHORIZATION = Consent("a token", 0, 0)
WITHIN_S = 60
CALLERS = 24
PAYMENT = Transaction(b"1" * 16, "alice", "HDFC", "bob", "ICICI", 1, "INR", "")
OTHER = replace(PAYMENT, payment_id=b"2" * 16, payer_bank="SBI", payee_bank="SBI")
CONTRADICTION = Contradiction(b"x" * 16, "alice", 1, "commit", "aborted")


class Bank:
    """A bank that records what it is sent, and never responds."""

    is_distant = False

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
    """An engine and three banks, once `start` has returned."""

    def __init__(self, state):
        self.state, self.store = state, state.store
        self.recorded = asyncio.Queue()
        self.reported = asyncio.Queue()
        self.banks = [Bank(name) for name in ("HDFC", "ICICI", "SBI")]

    async def start(self):
        self.engine = await make_engine(self.state, self._record, self.reported.put_nowait)
        self.running = asyncio.create_task(self.engine.run())
        for bank in self.banks:
            self.engine.banks.add(bank)
            await self.handshake(bank.name)
            self.engine.bank_connected(bank.name, pb.TransactResponse())
        await settle(self.engine)
        return self

    async def handshake(self, bank, **fields):
        response = pb.CompareHeadsResponse(**fields)
        await self.engine.query(
            lambda state: self.engine.divergence.check(state, bank, Challenge(None, None), response)
        )

    def _record(self, decisions):
        for decision in decisions:
            self.recorded.put_nowait(decision)

    def respond(self, bank, votes=(), contradictions=()):
        response = pb.TransactResponse(
            votes=votes_to_proto(votes), contradictions=map(contradiction_to_proto, contradictions)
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

    async def suspend_commit(self):
        """Return the call of a payment whose commit is suspended. The banks' earlier batches are forgotten."""
        call = await self.begin()
        for bank in self.banks:
            bank.batches.clear()
        self.store.may_commit.clear()
        self.vote_yes("HDFC", "ICICI")
        await self.store.is_suspended.wait()
        return call

    async def resume_commit(self):
        self.store.may_commit.set()
        await settle(self.engine)


@pytest.fixture
async def gateway(state):
    gateway = await Gateway(state).start()
    yield gateway
    await cancel_all(gateway.running)


async def test_a_payment_is_decided_even_if_its_caller_has_left(gateway):
    call = await gateway.begin()
    call.cancel()
    gateway.vote_yes("HDFC", "ICICI")
    decision = await asyncio.wait_for(gateway.recorded.get(), WITHIN_S)
    assert decision.outcome is Outcome.COMMITTED
    assert not gateway.running.done()


async def test_presumed_abort_waits_until_every_bank_has_ruled_out_missing_records(gateway):
    gateway.engine.banks.add(Bank("AXIS"))
    gateway.engine.bank_connected(
        "HDFC", pb.TransactResponse(in_doubt=[key_to_proto(AttemptKey(*PAYMENT.key, 1))])
    )
    await settle(gateway.engine)
    assert not any(batch.decisions for batch in gateway.banks[0].batches)
    await gateway.handshake("AXIS")
    await settle(gateway.engine)
    assert gateway.banks[0].batches[-1].decisions == [DecisionMessage(*PAYMENT.key, 1, commit=False)]


async def test_deadlines_are_met_without_any_other_event(store):
    gateway = await Gateway(await begin_epoch(store, timeout_ms=1)).start()
    for payment in (PAYMENT, OTHER):
        answer = await asyncio.wait_for(gateway.engine.pay(payment, AUTHORIZATION), WITHIN_S)
        assert answer.decision.reason is Reason.BANK_UNAVAILABLE
    gateway.running.cancel()


async def test_a_contradiction_is_reported_even_without_a_vote(gateway):
    gateway.respond("HDFC", contradictions=[CONTRADICTION])
    reported = await asyncio.wait_for(gateway.reported.get(), WITHIN_S)
    assert reported == replace(CONTRADICTION, recorded="HDFC: aborted")
    assert await gateway.store.contradictions() == [reported]


async def test_a_contradiction_that_the_database_cannot_store_is_rejected_before_it_is_queued(gateway):
    with pytest.raises(ProtocolError, match="epoch"):
        gateway.respond("HDFC", contradictions=[replace(CONTRADICTION, epoch=2**63)])


async def test_only_admitted_banks_may_register(gateway):
    banks = gateway.engine.banks
    assert not banks.is_allowed("AXIS")
    banks.admit({"AXIS", "HDFC", "YES"})
    banks.admit({"AXIS", "HDFC"})
    assert [banks.is_allowed(bank) for bank in ("AXIS", "HDFC", "YES")] == [True, True, False]
    assert banks.unregistered() == {"AXIS"}


async def test_the_chain_head_of_a_bank_becomes_a_peer_checkpoint(gateway):
    head = ChainHead(3, 30, b"h" * 32)
    gateway.engine.bank_responded("HDFC", pb.TransactResponse(head=head_to_proto(head)))
    assert (await gateway.engine.divergence.challenge(gateway.state, "HDFC")).checkpoint == PeerCheckpoint(
        "HDFC", head.number, head.hash
    )


async def test_all_streams_close_when_the_gateways_database_is_found_to_be_stale(gateway):
    await gateway.handshake("HDFC", proof=gateway.engine.divergence.proofs.issue(ChainHead(9, 9, b"h" * 32)))
    assert all("has a checkpoint of entry 9" in bank.disconnect_reason for bank in gateway.banks)


async def test_a_batch_sends_prepares_to_some_banks_and_decisions_to_others(gateway):
    await gateway.begin()
    for bank in gateway.banks:
        bank.batches.clear()
    gateway.vote_yes("HDFC", "ICICI")
    gateway.engine.begin([Request(OTHER, lambda _: None, AUTHORIZATION)])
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


async def test_inquiries_wait_for_a_snapshot_which_ends_when_its_pending_banks_disconnect(gateway, monkeypatch):
    monkeypatch.setattr(deadlines, "snapshot_s", 3600.0)
    taking = asyncio.create_task(gateway.engine.snapshots.take())
    for bank in gateway.banks:
        await asyncio.wait_for(bank.has_barrier.wait(), WITHIN_S)
    key = AttemptKey(*PAYMENT.key, 1)
    asking = [asyncio.create_task(gateway.engine.inquire(bank, [key])) for bank in ("HDFC", "ICICI")]
    # This payment is requested after the inquiries, so it goes out in the batch that handles them, or later.
    await asyncio.sleep(0)
    gateway.engine.begin([Request(OTHER, lambda _: None, AUTHORIZATION)])
    await asyncio.wait_for(gateway.banks[2].has_prepares.wait(), WITHIN_S)
    assert not any(each.done() for each in asking)
    for bank in gateway.engine.snapshots.pending_banks:
        gateway.engine.bank_disconnected(bank)
    for answers in asking:
        assert [decide.commit for decide in await asyncio.wait_for(answers, WITHIN_S)] == [False]
    taking.cancel()


async def test_resolutions_and_payments_that_need_one_survive_a_restart(store):
    resolution = Resolution(b"s" * 16, "alice", 1, False, "eve", "restored", 5)
    lost = Contradiction(b"l" * 16, "alice", 1, "HDFC holds it for epoch 1", RECORDS_LOST)
    await store.commit(GatewayChanges(contradictions=[lost, CONTRADICTION], resolutions=[resolution]))
    coordinator = (await begin_epoch(store, timeout_ms=1)).coordinator
    assert (coordinator.resolved, coordinator.unresolved) == ({resolution.attempt: False}, {lost.attempt})


def payment(number):
    return replace(PAYMENT, payment_id=number.to_bytes(16, "big"))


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


# -- queries ----------------------------------------------------------------------


async def test_a_query_that_was_queued_before_the_engine_runs_is_answered(state):
    engine = await make_engine(state)
    banks = engine.query(lambda state: state.store.banks())
    engine.stop()
    await engine.run()
    assert await banks == {}


async def test_a_query_runs_even_if_its_caller_has_left_and_its_error_is_the_callers_alone(gateway):
    gateway.engine.query(lambda state: state.store.save_bank("HDFC", "localhost:1")).cancel()
    with pytest.raises(ZeroDivisionError):
        await gateway.engine.query(lambda _: 1 / 0)
    assert await gateway.engine.query(lambda state: state.store.banks()) == {"HDFC": "localhost:1"}


async def test_a_flood_of_queries_runs_in_order_and_does_not_starve_payments(gateway):
    ran = []

    async def read(number, _):
        ran.append(number)

    queries = [gateway.engine.query(partial(read, number)) for number in range(1000)]
    await queries[0]
    gateway.engine.begin([Request(PAYMENT, lambda _: None, AUTHORIZATION)])
    await gateway.banks[0].has_prepares.wait()
    assert len(ran) < 100
    await asyncio.gather(*queries)
    assert ran == list(range(1000))


async def test_a_query_alone_does_not_wait_for_the_commit_delay(gateway, monkeypatch):
    monkeypatch.setattr(CommitDelay, "wait", lambda _: asyncio.Event().wait())
    await asyncio.wait_for(settle(gateway.engine), WITHIN_S)


# -- while a commit is suspended --------------------------------------------------


async def test_nothing_of_a_batch_is_sent_logged_or_counted_before_it_is_durable(gateway):
    call, engine = await gateway.suspend_commit(), gateway.engine
    await run_ready_tasks()
    assert (call.done(), gateway.banks[0].batches, gateway.recorded.empty()) == (False, [], True)
    assert (engine.statistics.committed, engine.statistics.in_flight, sum(engine.statistics.durations.counts)) == (
        0,
        1,
        0,
    )
    await gateway.resume_commit()
    assert (await call).decision.is_committed
    assert (
        engine.statistics.committed,
        engine.statistics.declined,
        engine.statistics.in_flight,
        sum(engine.statistics.durations.counts),
    ) == (1, 0, 0, 1)


async def test_a_new_stream_starts_with_the_in_doubt_decisions_and_gets_the_barrier_after_them(gateway):
    await gateway.suspend_commit()
    gateway.engine.snapshots.start(lambda *_: None, retain_state=False)
    in_doubt = AttemptKey(*OTHER.key, 1)
    gateway.engine.bank_connected("HDFC", pb.TransactResponse(in_doubt=[key_to_proto(in_doubt)]))
    await gateway.resume_commit()
    first, second = gateway.banks[0].batches
    assert first.decisions == [DecisionMessage(*PAYMENT.key, 1, True), DecisionMessage(*OTHER.key, 1, False)]
    assert (first.barrier, bool(second.barrier)) == (None, True)


async def test_no_prepare_precedes_the_in_doubt_decisions_on_a_new_stream(gateway):
    """The bank would decline the refund of a payment that it has not posted yet."""
    await gateway.begin()
    gateway.banks[2].batches.clear()
    gateway.store.may_commit.clear()
    call = asyncio.create_task(gateway.engine.pay(replace(OTHER, payment_id=b"3" * 16), AUTHORIZATION))
    gateway.vote_yes("HDFC", "ICICI")
    await gateway.store.is_suspended.wait()
    assert gateway.engine.coordinator.count_awaited_banks() == 1, "the suspended batch has the prepare"
    in_doubt = [key_to_proto(AttemptKey(*OTHER.key, 1))]
    gateway.engine.bank_connected("SBI", pb.TransactResponse(in_doubt=in_doubt))
    await gateway.resume_commit()
    [batch] = gateway.banks[2].batches
    assert (len(batch.prepares), batch.decisions) == (1, [DecisionMessage(*OTHER.key, 1, False)])
    call.cancel()


async def test_a_snapshot_leaves_out_a_bank_whose_stream_is_lost_during_the_commit_before_its_barrier(gateway):
    await gateway.suspend_commit()
    errors = []
    gateway.engine.snapshots.start(lambda _, error: errors.append(error), retain_state=False)
    gateway.engine.bank_disconnected("SBI")
    await gateway.resume_commit()
    snapshots = gateway.engine.snapshots
    assert (errors, list(snapshots.absent), snapshots.pending_banks) == ([], ["SBI"], ["HDFC", "ICICI"])


async def test_decisions_that_a_snapshot_releases_during_a_commit_carry_a_durable_chain_head(gateway):
    gateway.engine.banks.add(axis := Bank("AXIS"))
    in_doubt = [key_to_proto(AttemptKey(*OTHER.key, 1))]
    gateway.engine.bank_connected("SBI", pb.TransactResponse(in_doubt=in_doubt))
    gateway.engine.bank_connected(axis.name, pb.TransactResponse())
    gateway.engine.snapshots.start(lambda *_: None, retain_state=False)
    await gateway.handshake(axis.name)
    await gateway.suspend_commit()
    gateway.engine.snapshots.abort()
    [batch] = gateway.banks[2].batches
    assert (len(batch.decisions), batch.head) == (1, await gateway.store.chain_head())


async def test_a_deadline_that_passes_during_a_commit_is_met_after_it(store):
    gateway = await Gateway(await begin_epoch(store, timeout_ms=1)).start()
    store.may_commit.clear()
    call = await gateway.begin()
    await store.is_suspended.wait()
    other = asyncio.create_task(gateway.engine.pay(OTHER, AUTHORIZATION))
    await gateway.resume_commit()
    assert [answer.decision.reason for answer in await asyncio.gather(call, other)] == [
        Reason.BANK_UNAVAILABLE
    ] * 2
    await cancel_all(gateway.running)


async def test_stopping_finishes_the_commit_stores_the_checkpoints_and_closes_the_store(gateway, open_store):
    call = await gateway.suspend_commit()
    gateway.engine.bank_responded("HDFC", pb.TransactResponse(head=head_to_proto(ChainHead(3, 30, b"h" * 32))))
    gateway.engine.stop()
    await run_ready_tasks()
    assert not gateway.store.is_closed
    gateway.store.may_commit.set()
    await gateway.running
    reopened = await open_store()
    assert await reopened.decisions_of(PAYMENT.payment_id) == [(await call).decision]
    assert await reopened.newest_checkpoint("HDFC") == PeerCheckpoint("HDFC", 3, b"h" * 32)
