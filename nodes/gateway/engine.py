"""The payment engine: the single task that decides payments, one batch at a time.

Requests and votes wait in one queue. Each step takes everything that has arrived and runs four stages:
load, apply and commit (`nodes.gateway.batch.process_batch`), then send. All payments of a step share one
fsync (group commit), and `CommitDelay` enlarges the batches when many clients send one payment each.

A payment does not depend on the call that brought it. It continues if the caller disconnects.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TypeVar

from interbank.v1 import bank_pb2 as pb
from nodes.common.batch_queue import BatchQueue
from nodes.common.failpoints import failpoint
from nodes.core.authorization import PayerAuthorization
from nodes.core.coordinator import Answer, Coordinator, Effects
from nodes.core.heuristic import Resolution, ResolutionError, TransactionState
from nodes.core.models import Contradiction, Decision, DecisionMessage, Payment, TransactionKey
from nodes.gateway.banks.connection import BankConnection, BankListener
from nodes.gateway.banks.handshake import DivergenceCheck
from nodes.gateway.banks.stream import Batch
from nodes.gateway.batch import (
    BatchResult,
    Begin,
    Connected,
    Disconnected,
    Event,
    Inquiry,
    Now,
    Resolve,
    Tick,
    Voted,
    process_batch,
    restore_resolutions,
)
from nodes.gateway.codec import votes_from_proto
from nodes.gateway.commit_delay import CommitDelay
from nodes.gateway.snapshots import SnapshotManager
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.telemetry.metrics import LatencyHistogram
from nodes.wire.codec import head_from_proto, keys_from_proto

T = TypeVar("T")

_BANK_TEXT_MAX = 200
"""The number of characters kept from each text in a bank's report of a contradiction."""


class PaymentEngine(BankListener):
    """Drives the coordinator, its store and the bank connections.

    ``record`` receives the decisions of each batch, and ``report`` each contradiction, once they are durable.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        store: GatewayStore,
        *,
        record: Callable[[Iterable[Decision]], None],
        report: Callable[[Contradiction], None],
    ) -> None:
        restore_resolutions(coordinator, store)
        self.coordinator = coordinator
        self.connections: dict[str, BankConnection] = {}
        self.divergence = DivergenceCheck(store, self._disconnect_banks)
        self.snapshots = SnapshotManager(coordinator, store.chain, self.connections, self._tick)
        self.durations = LatencyHistogram()
        self._store = store
        self._record = record
        self._report = report
        self._queue: BatchQueue[Event] = BatchQueue()
        self._commit_delay = CommitDelay(self._queue, coordinator.count_awaited_banks)
        self._allows_any_bank = True
        self._deferred_inquiries: dict[str, list[TransactionKey]] = {}
        """What each bank listed as in doubt while the gateway's database might have been stale."""
        self._catching_up: list[asyncio.Future[None]] = []
        self._deadline_timer: asyncio.TimerHandle | None = None

    async def run(self) -> None:
        """Process batches until cancelled. After an exception the process must exit at once."""
        async for events in self._queue.batches(self._commit_delay.wait):
            self._step(events)

    # -- requests ---------------------------------------------------------------

    async def pay(self, payment: Payment, authorization: PayerAuthorization) -> Answer:
        """Queue one payment, and return its answer once that is durable."""
        future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._queue.put(Begin(payment, partial(_set_result, future), authorization))
        self._commit_delay.call_started()
        try:
            return await future
        finally:
            self._commit_delay.call_ended()

    def begin(self, requests: Iterable[Begin]) -> None:
        """Queue the payments of one PayMany message. Each ``reply`` is called once its answer is durable."""
        self._queue.extend(requests)

    async def inquire(self, bank: str, transactions: list[TransactionKey]) -> list[DecisionMessage]:
        """Return the decisions on a bank's in-doubt transactions, omitting the undecided ones."""
        future: asyncio.Future[list[DecisionMessage]] = asyncio.get_running_loop().create_future()
        failpoint("gateway.inquiry.received")
        self._queue.put(Inquiry(bank, transactions, partial(_set_result, future)))
        return await future

    async def resolve(
        self, resolution: Resolution, decision: Decision, banks: dict[str, TransactionState | None]
    ) -> None:
        """Apply a heuristic decision, and return once it is durable. Raises `ResolutionError`."""
        future: asyncio.Future[ResolutionError | None] = asyncio.get_running_loop().create_future()
        self._queue.put(Resolve(resolution, decision, banks, partial(_set_result, future)))
        if error := await future:
            raise error

    async def catch_up(self) -> None:
        """Return once every earlier request is in flight, decided or rejected."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._catching_up.append(future)
        self._tick()
        await future

    # -- banks ------------------------------------------------------------------

    def allow_banks(self, banks: Iterable[str]) -> None:
        """Add banks to the allowlist. From the first call on, unlisted banks cannot register.

        A listed bank that has not registered is unavailable rather than unknown, so clients retry.
        """
        self._allows_any_bank = False
        for bank in banks:
            self.coordinator.connected.setdefault(bank, False)

    def is_allowed(self, bank: str) -> bool:
        """Return whether a bank may register: it is listed or already known, or there is no allowlist."""
        return self._allows_any_bank or bank in self.coordinator.connected

    def add_bank(self, connection: BankConnection) -> None:
        """Add a registered bank. Its payments are accepted once it connects."""
        self.connections[connection.name] = connection
        self.coordinator.connected.setdefault(connection.name, False)

    def sorted_connections(self) -> list[BankConnection]:
        """Return the connections of all registered banks, ordered by name."""
        return [connection for _, connection in sorted(self.connections.items())]

    def unregistered_banks(self) -> set[str]:
        """Return the listed banks that have never registered."""
        return self.coordinator.connected.keys() - self.connections.keys()

    def bank_connected(self, bank: str, opening: pb.TransactResponse) -> None:
        """Handle the first message of a stream, which lists the bank's in-doubt transactions."""
        self._queue.put(Connected(bank, keys_from_proto(opening.in_doubt)))

    def bank_disconnected(self, bank: str) -> None:
        """Handle the loss of a bank's stream."""
        self.snapshots.bank_disconnected(bank)
        self._queue.put(Disconnected(bank))

    def bank_responded(self, bank: str, response: pb.TransactResponse) -> None:
        """Handle a bank's votes, chain head and snapshot. Raises `nodes.core.validation.ProtocolError`."""
        if response.HasField("head"):
            self._store.chain.add_checkpoint(bank, head_from_proto(response.head))
        if response.HasField("snapshot"):
            self.snapshots.acknowledge(bank, response.snapshot)
        if response.votes.payment_ids or response.contradictions:
            failpoint("gateway.vote.received")
            contradictions = _contradictions_from_proto(bank, response.contradictions)
            self._queue.put(Voted(bank, votes_from_proto(response.votes), contradictions))

    def _disconnect_banks(self, reason: str) -> None:
        for connection in self.connections.values():
            connection.disconnect(reason)

    # -- one step ---------------------------------------------------------------

    def _step(self, events: list[Event]) -> None:
        """Load, apply, commit, send. It never awaits, so no reader sees a state that is not yet durable."""
        failpoint("gateway.batch.collected")
        catching_up, self._catching_up = self._catching_up, []
        self._defer_inquiries_while_stale(events)
        now = Now(time.monotonic_ns() // 1_000_000, time.time_ns() // 1000)
        result = process_batch(self.coordinator, self._store, events, now)
        self._send(result)
        self._log(result.effects)
        for future in catching_up:
            _set_result(future, None)
        self._schedule_deadline()

    def _defer_inquiries_while_stale(self, events: list[Event]) -> None:
        """Suspend presumed abort while records may be missing, and repeat the inquiries once that is ruled out."""
        self.coordinator.may_lack_records = self.divergence.may_lack_records(self.coordinator.connected)
        if self.coordinator.may_lack_records:
            connected = (event for event in events if isinstance(event, Connected))
            self._deferred_inquiries |= {event.bank: event.in_doubt for event in connected}
        elif self._deferred_inquiries:
            for bank, in_doubt in self._deferred_inquiries.items():
                events.append(Inquiry(bank, in_doubt, partial(self._send_decisions, bank)))
            self._deferred_inquiries = {}

    def _send(self, result: BatchResult) -> None:
        effects = result.effects
        if effects.decisions:
            failpoint("gateway.decision.before-dispatch")
        # Clients first: they are waiting, while phase two is off their path.
        for reply, answer in effects.answers:
            reply(answer)
        if effects.decisions:
            failpoint("gateway.decision.before-send")
        if effects.prepares:
            failpoint("gateway.prepare.before-send")
        for bank in {*effects.prepares, *effects.decision_messages}:
            prepares, decisions = effects.prepares.get(bank, []), effects.decision_messages.get(bank, [])
            self.connections[bank].send(Batch(prepares, decisions, self._store.chain.head))
        if self.snapshots.send_barrier():
            self._store.pause_checkpoints()
        for inquiry, decisions in result.inquiries:
            failpoint("gateway.inquiry.before-response")
            self.snapshots.answer_inquiry(partial(inquiry.reply, decisions))
        for request, error in result.resolutions:
            request.reply(error)

    def _send_decisions(self, bank: str, decisions: list[DecisionMessage]) -> None:
        self.connections[bank].send(Batch([], decisions, self._store.chain.head))

    def _log(self, effects: Effects) -> None:
        failpoint("gateway.transaction-log.before-write")
        decisions = effects.decisions.values()
        self.durations.observe([decision.created_at_us for decision in decisions], time.time_ns() // 1000)
        self._record(decisions)
        failpoint("gateway.transaction-log.after-write")
        for contradiction in effects.contradictions:
            self._report(contradiction)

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


def _contradictions_from_proto(bank: str, messages: Sequence[pb.Contradiction]) -> list[Contradiction]:
    keys = keys_from_proto(message.transaction for message in messages)
    return [
        Contradiction(*key, message.received[:_BANK_TEXT_MAX], f"{bank}: {message.recorded[:_BANK_TEXT_MAX]}")
        for key, message in zip(keys, messages, strict=True)
    ]


def _set_result(future: "asyncio.Future[T]", result: T) -> None:
    """Complete ``future``, unless its caller was cancelled."""
    if not future.done():
        future.set_result(result)
