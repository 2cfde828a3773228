"""The transaction engine: the single task that decides transactions, one batch at a time.

Requests and votes wait in one queue. Each step takes everything that has arrived and runs four stages:
load, apply and commit (`nodes.gateway.batch.process_batch`), then send. All transactions of a step share one
fsync (group commit), and `CommitDelay` enlarges the batches when many clients send one payment each.

The store may suspend, and meanwhile the coordinator is ahead of the database. Nothing else therefore reads either
of them except through `PaymentEngine.query`, which runs between two batches.

A transaction does not depend on the call that brought it. It continues if the caller disconnects.
"""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import Protocol, TypeVar

from interbank.v1 import bank_pb2 as pb
from nodes.common.batch_queue import BatchQueue, PendingQuery
from nodes.common.clock import Clock, clock
from nodes.common.commit_delay import CommitDelay
from nodes.common.failpoints import failpoint
from nodes.core.clocks import Sample, Verdict
from nodes.core.coordinator import Answer, Request
from nodes.core.heuristic import AttemptState, Resolution, ResolutionError
from nodes.core.models import (
    AttemptKey,
    Consent,
    Contradiction,
    Decision,
    DecisionMessage,
    Prepare,
    Transaction,
)
from nodes.core.records import GATEWAY
from nodes.gateway.banks.connection import BankConnection, BankListener
from nodes.gateway.banks.handshake import DivergenceCheck
from nodes.gateway.banks.membership import Membership
from nodes.gateway.banks.stream import Batch
from nodes.gateway.batch import (
    BatchResult,
    Begin,
    Connected,
    Disconnected,
    Event,
    GatewayState,
    Inquiry,
    Now,
    Query,
    ReadState,
    Resolve,
    Tick,
    Voted,
    process_batch,
)
from nodes.gateway.snapshots import SnapshotManager
from nodes.gateway.statistics import Statistics
from nodes.storage import STORE_FAILURES
from nodes.storage.interface import Counters, GatewayChanges, GatewayStore
from nodes.wire.codec import head_from_proto, keys_from_proto, votes_from_proto

T = TypeVar("T")

_BANK_TEXT_MAX = 200
"""The number of characters kept from each text in a bank's report of a contradiction."""
_QUERIES_PER_STEP_MAX = 16
"""Further queries wait for the next step, so that a flood of them cannot starve transactions."""


class RunQuery(Protocol):
    """The type of `PaymentEngine.query`."""

    def __call__(self, function: Callable[[GatewayState], Awaitable[T]], /) -> "asyncio.Future[T]":
        """Queue ``function``."""


class PaymentEngine(BankListener):
    """Drives the coordinator, its store and the bank connections. ``counters`` are those of the store.

    ``record`` receives the decisions of each batch, and ``report`` each contradiction, once they are durable.
    ``observe`` receives the banks and the requests that are about to be queued, in the context of their call.
    """

    def __init__(
        self,
        state: GatewayState,
        counters: Counters,
        *,
        record: Callable[[Collection[Decision], GatewayStore], Awaitable[None]],
        report: Callable[[Contradiction], None],
        observe: Callable[[dict[str, BankConnection], list[Request]], None] | None = None,
    ) -> None:
        self.clock: Clock = clock
        self.coordinator = state.coordinator
        self.epoch = state.coordinator.epoch
        self.banks = Membership(state.coordinator.connected)
        self.divergence = DivergenceCheck(self.banks.disconnect_all)
        self.snapshots = SnapshotManager(
            state.coordinator, state.chain, self.banks.connections, self._tick, self.confirm_lease
        )
        self.on_decided: Callable[[Collection[Decision]], None] = lambda _: None
        """Called with the decisions of each batch, once they are durable."""
        self.statistics = Statistics(counters)
        self._state = state
        self._durable_head = state.chain.head
        self._record = record
        self._report = report
        self._observe = observe
        self._queue: BatchQueue[Event] = BatchQueue()
        self._queries: deque[Query] = deque()
        """While any is waiting, the queue has a `Tick` for them."""
        self._commit_delay = CommitDelay(self._queue, state.coordinator.count_awaited_banks)
        self._deferred_inquiries: dict[str, list[AttemptKey]] = {}
        """What each bank listed as in doubt while the gateway's database might have been stale."""
        self._stream_changes: Counter[str] = Counter()
        """The `Connected` and `Disconnected` events of each bank whose batch has not been sent."""
        self._withheld: dict[str, list[DecisionMessage]] = {}
        """The decisions that wait for those events."""
        self._decided: Collection[Decision] = ()
        self._deadline_timer: asyncio.TimerHandle | None = None
        self._is_stopping = False

    async def run(self) -> None:
        """Process batches until `stop`, then close the store. After an exception the epoch must end."""
        async for events in self._queue.batches(self._wait_for_more):
            await self._step(events)
            if self._is_stopping and not self._queue:
                break
        chain, store = self._state.chain, self._state.store
        if chain.buffered:
            chain.flush_checkpoints()
            await store.commit(GatewayChanges(chain=chain.take_changes()))
        await store.close()

    def stop(self) -> None:
        """Make `run` return once everything queued is durable. Cancelling it instead could interrupt a commit."""
        self._is_stopping = True
        self._tick()

    # -- requests ---------------------------------------------------------------

    async def pay(self, transaction: Transaction, consent: Consent) -> Answer:
        """Queue one transaction, and return its answer once that is durable."""
        future: asyncio.Future[list[tuple[Request, Answer]]] = asyncio.get_running_loop().create_future()
        self.begin([Request(transaction, partial(_set_result, future), consent)])
        self._commit_delay.call_started()
        try:
            [(_, answer)] = await future
            return answer
        finally:
            self._commit_delay.call_ended()

    async def pay_all(self, orders: Sequence[tuple[Transaction, Consent]]) -> list[tuple[Request, Answer]]:
        """Queue transactions that the gateway orders by itself, and return their answers in any order."""
        batches: asyncio.Queue[list[tuple[Request, Answer]]] = asyncio.Queue()
        if orders:
            self.begin([Request(transaction, batches.put_nowait, consent) for transaction, consent in orders])
        answers: list[tuple[Request, Answer]] = []
        while len(answers) < len(orders):
            answers += await batches.get()
        return answers

    def begin(self, requests: list[Request]) -> None:
        """Queue the transactions of one message. Their ``reply`` gets the answers once they are durable."""
        if self._observe:
            self._observe(self.banks.connections, requests)
        self._queue.put(Begin(requests))

    def query(self, function: Callable[[GatewayState], Awaitable[T]]) -> "asyncio.Future[T]":
        """Queue ``function``, to run between two batches once all earlier requests are durable.

        Queries run in order, and even if the future is cancelled. They must await nothing but the store.
        """
        call = PendingQuery(function, STORE_FAILURES)
        if not self._queries:
            self._tick()
        self._queries.append(Query(call.run, call.reply))
        return call.result

    async def read(self, function: Callable[[ReadState], Awaitable[T]]) -> T:
        """Run ``function`` on the database in one turn of the current caller, and return its result.

        Use this method for every read whose cost a caller can choose. Users take turns, and reads get only a share
        of the event loop while anybody pays. A turn cannot be interrupted, so it should read about one page (500
        decisions, or 10 ms). A longer job calls this method repeatedly. The time that the call spends outside
        ``function``, such as on building its response, counts towards the same share.

        ``function`` sees one consistent state, which contains everything that was acknowledged before this call.
        The next call may see a later state. On PostgreSQL the function runs on a separate connection, while
        batches are being committed. It must therefore use nothing but its `ReadState`: no coordinator, no cache
        that a query maintains, and no writes. It must await nothing but the store. Use `query` for anything else.

        The result is returned only once all that it shows is durable and in the commit log, and the lease is
        confirmed. Until then, the caller must not send or cache anything that ``function`` has read. If the caller
        is cancelled before its turn, the function does not run.

        Raises `ResourceExhausted` if this is the first read of a call and the user's queue is full, so a stream
        that has begun is never refused. Raises `Unavailable` if a read connection fails.
        """
        return await self.query(function)

    async def confirm_lease(self) -> None:
        """Return once it is certain that no other replica has taken over before this call."""
        await self.query(lambda _: asyncio.sleep(0))

    async def inquire(self, bank: str, attempts: list[AttemptKey]) -> list[DecisionMessage]:
        """Return the decisions on a bank's in-doubt attempts, omitting the undecided ones."""
        future: asyncio.Future[list[DecisionMessage]] = asyncio.get_running_loop().create_future()
        failpoint("gateway.inquiry.received")
        self._queue.put(Inquiry(bank, attempts, partial(_set_result, future)))
        return await future

    async def resolve(
        self, resolution: Resolution, decision: Decision, banks: dict[str, AttemptState | None]
    ) -> None:
        """Apply a heuristic decision, and return once it is durable. Raises `ResolutionError`."""
        future: asyncio.Future[ResolutionError | None] = asyncio.get_running_loop().create_future()
        self._queue.put(Resolve(resolution, decision, banks, partial(_set_result, future)))
        if error := await future:
            raise error

    # -- banks ------------------------------------------------------------------

    def bank_connected(self, bank: str, opening: pb.TransactResponse) -> None:
        """Handle the first message of a stream, which lists the bank's in-doubt attempts."""
        self.coordinator.set_disk_full(bank, opening.is_disk_nearly_full)
        self._queue.put(Connected(bank, keys_from_proto(opening.in_doubt)))
        self._stream_changes[bank] += 1

    def bank_disconnected(self, bank: str) -> None:
        """Handle the loss of a bank's stream."""
        self.snapshots.bank_disconnected(bank)
        self.clock.evidence.banks.pop(bank, None)
        self._queue.put(Disconnected(bank))
        self._stream_changes[bank] += 1

    def bank_responded(self, bank: str, response: pb.TransactResponse) -> None:
        """Handle a bank's votes, chain head and snapshot. Raises `nodes.core.validation.ProtocolError`."""
        if response.HasField("head"):
            self._state.chain.add_checkpoint(bank, head_from_proto(response.head))
        if response.HasField("snapshot"):
            self.snapshots.acknowledge(bank, response.snapshot)
        if response.votes.payment_ids or response.contradictions:
            failpoint("gateway.vote.received")
            contradictions = _contradictions_from_proto(bank, response.contradictions)
            self._queue.put(Voted(bank, votes_from_proto(response.votes), contradictions, self.clock.now_us()))

    # -- clocks -----------------------------------------------------------------

    def record_bank_time(self, bank: str, sample: Sample | None) -> None:
        """Handle the time of a bank, or None for a bank that sends no time."""
        self.clock.evidence.banks[bank] = sample
        self.judge_clocks()

    def judge_clocks(self) -> None:
        """Decide again whose clock is wrong."""
        evidence = self.clock.evidence
        evidence.bank_count = len(self.coordinator.connected)
        evidence.awaited_count = len(self.banks.unattempted() - evidence.banks.keys())
        # Only a step changes the coordinator's verdict, which must belong to the time that the step has read.
        if _list_wrong_clocks(self.clock.judge()) != self.coordinator.wrong_clocks:
            self._tick()

    # -- one step ---------------------------------------------------------------

    async def _wait_for_more(self) -> None:
        """Apply the commit delay, unless only queries are waiting: they have no commit to share."""
        if not self._queries or len(self._queue) > 1:
            await self._commit_delay.wait()

    async def _step(self, events: list[Event]) -> None:
        """Load, apply, commit, send. Then run queries, and write the transaction log."""
        failpoint("gateway.batch.collected")
        self._defer_inquiries_while_stale(events)
        if self._queries:
            events += [self._queries.popleft() for _ in range(min(len(self._queries), _QUERIES_PER_STEP_MAX))]
            if self._queries:
                self._tick()
        self.coordinator.wrong_clocks = _list_wrong_clocks(self.clock.verdict())
        now = Now(time.monotonic_ns() // 1_000_000, self.clock.now_us())
        await process_batch(self._state, events, now, partial(self._send, events))
        self.statistics.commits = self._state.store.commits
        failpoint("gateway.transaction-log.before-write")
        await self._record(self._decided, self._state.store)
        failpoint("gateway.transaction-log.after-write")
        self._schedule_deadline()

    def _defer_inquiries_while_stale(self, events: list[Event]) -> None:
        """Suspend presumed abort while records may be missing, and repeat the inquiries once that is ruled out."""
        self.coordinator.may_lack_records = self.divergence.may_lack_records(self.coordinator.connected)
        if self.coordinator.may_lack_records:
            connected = (event for event in events if isinstance(event, Connected))
            self._deferred_inquiries |= {event.bank: event.in_doubt for event in connected}
        elif self._deferred_inquiries:
            for bank, in_doubt in self._deferred_inquiries.items():
                events.append(Inquiry(bank, in_doubt, partial(self._send_to_bank, bank, [])))
            self._deferred_inquiries = {}

    def _send(self, events: list[Event], result: BatchResult) -> None:
        effects = result.effects
        self._publish(effects.decisions.values())
        if effects.decisions:
            failpoint("gateway.decision.before-dispatch")
        # Clients first: they are waiting, while phase two is off their path.
        for reply, answers in effects.answers.items():
            reply(answers)
        if effects.decisions:
            failpoint("gateway.decision.before-send")
        if effects.prepares:
            failpoint("gateway.prepare.before-send")
        if self._stream_changes:
            self._stream_changes -= Counter(
                each.bank for each in events if isinstance(each, Connected | Disconnected)
            )
        for bank in {*effects.prepares, *effects.decision_messages, *self._withheld}:
            self._send_to_bank(bank, effects.prepares.get(bank, []), effects.decision_messages.get(bank, []))
        # Otherwise the barrier would be lost with a stream, or precede the decisions that a new stream lacks.
        if not self._stream_changes:
            self.snapshots.send_barrier()
        for inquiry, decisions in result.inquiries:
            failpoint("gateway.inquiry.before-response")
            self.snapshots.answer_inquiry(partial(inquiry.reply, decisions))
        for request, error in result.resolutions:
            request.reply(error)
        for contradiction in effects.contradictions:
            self._report(contradiction)

    def _send_to_bank(self, bank: str, prepares: list[Prepare], decisions: list[DecisionMessage]) -> None:
        """Send a batch, unless the bank's stream has changed since the batch began.

        A new stream must start with the decisions on the bank's in-doubt attempts (`BankStream.flush`). The
        batch that sends those also repeats the prepares. It may omit ``decisions``, which are therefore withheld.
        """
        if bank in self._withheld:
            decisions = self._withheld.pop(bank) + decisions
        if bank in self._stream_changes:
            self._withheld[bank] = decisions
        else:
            self.banks.connections[bank].send(Batch(prepares, decisions, self._durable_head))

    def _publish(self, decisions: Collection[Decision]) -> None:
        """Update what may be read during the next commit."""
        self._decided, self._durable_head = decisions, self._state.chain.head
        self.statistics.count_batch(decisions, len(self.coordinator.in_flight))
        if decisions:
            self.on_decided(decisions)

    def _schedule_deadline(self) -> None:
        """Make sure that a batch runs at the next deadline, even if no event arrives."""
        deadline_ms = self.coordinator.next_deadline_ms()
        if deadline_ms is None or self._deadline_timer is not None:
            return
        wait_s = max(0.0, deadline_ms / 1000 - time.monotonic()) + 0.001
        self._deadline_timer = asyncio.get_running_loop().call_later(wait_s, self._on_deadline)

    def _on_deadline(self) -> None:
        self._deadline_timer = None
        failpoint("gateway.timeout.expired")
        self._tick()

    def _tick(self) -> None:
        self._queue.put(Tick())


def _list_wrong_clocks(verdict: Verdict) -> set[str]:
    return {*verdict.wrong_banks} if verdict.is_trusted else {GATEWAY}


def _contradictions_from_proto(bank: str, messages: Sequence[pb.Contradiction]) -> list[Contradiction]:
    attempts = keys_from_proto(message.transaction for message in messages)
    return [
        Contradiction(
            *attempt.key,
            attempt.epoch,
            message.received[:_BANK_TEXT_MAX],
            f"{bank}: {message.recorded[:_BANK_TEXT_MAX]}",
        )
        for attempt, message in zip(attempts, messages, strict=True)
    ]


def _set_result(future: "asyncio.Future[T]", result: T) -> None:
    """Complete ``future``, unless its caller was cancelled."""
    if not future.done():
        future.set_result(result)
