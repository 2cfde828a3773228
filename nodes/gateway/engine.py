"""The gateway's main loop: queued requests and votes in, one durable turn, then answers out.

Everything that decides passes through here, one turn at a time. A payment does not depend
on the call that brought it: it continues if the caller goes away.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TypeVar

from interbank.v1 import bank_pb2 as pb
from nodes.common.batch_queue import BatchQueue
from nodes.common.failpoints import failpoint
from nodes.core.authorization import Authority
from nodes.core.coordinator import Answer, Coordinator, Effects
from nodes.core.heuristic import Resolution, State
from nodes.core.models import Contradiction, Decide, Decision, Payment, TransactionKey
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.banks.handshake import DivergenceCheck
from nodes.gateway.banks.stream import Batch
from nodes.gateway.batch import (
    Begin,
    Connected,
    Disconnected,
    Event,
    Inquiry,
    Now,
    Resolve,
    TurnDue,
    Voted,
    process_batch,
    recall,
)
from nodes.gateway.codec import votes_from_proto
from nodes.gateway.snapshots import SnapshotManager
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.telemetry.metrics import Durations
from nodes.wire.codec import head_from_proto, keys_from_proto

T = TypeVar("T")
_SEVERAL = 6
"""From this many callers on, a turn waits for more; with fewer there is nobody to wait for."""
_GATHERING_S_EACH = 0.0002
_GATHERING_S_MAX = 0.015
"""How long payments gather for a turn: the first for each caller, the second at most."""
_QUIET_S = 0.001
_LATELY_S = 0.25
_SAID_MAX = 200
"""How many characters of a bank's texts are kept."""


class PaymentEngine:
    """The coordinator, its store and the links to the banks, driven in turns.

    ``record`` is called with each turn's decisions, ``report`` with each contradiction.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        store: GatewayStore,
        *,
        record: Callable[[Iterable[Decision]], None],
        report: Callable[[Contradiction], None],
    ) -> None:
        self.coordinator = coordinator
        recall(coordinator, store)
        self.links: dict[str, BankConnection] = {}
        self._expects_all = True
        self.heads = DivergenceCheck(store, self._leave_banks)
        self._unanswered: dict[str, list[TransactionKey]] = {}
        """What banks have listed as in doubt while records might have been missing here."""
        self._store = store
        self._record = record
        self.durations = Durations()
        self._report = report
        self._inbox: BatchQueue[Event] = BatchQueue()
        self._single_callers = 0
        """Calls in flight that brought one payment each."""
        self._most_callers = _Peak()
        self._awaited_callers: int | None = None
        """The number of callers at which no more are expected; None while no turn waits for that."""
        self._pausing: asyncio.Future[None] | None = None
        self._catching_up: list[asyncio.Future[None]] = []
        self._alarm: asyncio.TimerHandle | None = None
        self.cuts = SnapshotManager(coordinator, store.chain, self.links, lambda: self._inbox.put(TurnDue()))

    async def run(self) -> None:
        """Take turns until cancelled. After an exception the process must end at once."""
        async for events in self._inbox.batches(self._let_gather):
            self._turn(events)

    async def _let_gather(self) -> None:
        """Wait for more single-payment calls, until none comes for a moment or all expected ones are here.

        Such calls arrive one by one, and a turn for two or three of them costs as much as one for twenty. A single
        caller, or one that sends many payments at a time, never waits. Nor does a turn wait once as many callers
        are here as were lately, because the same ones call again as soon as they have their answers. The votes of
        many banks gather, too: a payment needs two, and the first to arrive decide few payments.

        Source: PostgreSQL's commit_delay and commit_siblings.
        """
        began = time.monotonic()
        lately = self._most_callers.lately(began)
        voters = self.coordinator.count_voters()
        several = max(lately, self._single_callers, voters)
        if several < _SEVERAL:
            return
        until, gathered = began + min(_GATHERING_S_MAX, _GATHERING_S_EACH * several), 0
        self._awaited_callers = lately if voters < _SEVERAL else None
        while gathered < len(self._inbox) and time.monotonic() < until:
            if self._single_callers == self._awaited_callers:
                break
            gathered = len(self._inbox)
            await self._pause()
        self._awaited_callers = None

    async def _pause(self) -> None:
        """Return after a moment, or at once when the last of the expected callers arrives."""
        loop = asyncio.get_running_loop()
        self._pausing = loop.create_future()
        timer = loop.call_later(_QUIET_S, _settle(self._pausing), None)
        await self._pausing
        timer.cancel()

    # -- what comes in ----------------------------------------------------------

    async def pay(self, payment: Payment, authority: Authority) -> Answer:
        """Request a payment and wait for its answer."""
        future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._inbox.put(Begin(payment, _settle(future), authority))
        self._single_callers += 1
        self._most_callers.note(self._single_callers)
        if self._single_callers == self._awaited_callers and self._pausing is not None:
            _settle(self._pausing)(None)
        try:
            return await future
        finally:
            self._single_callers -= 1

    def begin(self, asked: Iterable[Begin]) -> None:
        """Request payments that came together; each caller gets its answer once that is durable."""
        self._inbox.extend(asked)

    async def inquire(self, bank: str, transactions: list[TransactionKey]) -> list[Decide]:
        """Return the decisions that a bank asks about, without payments still in flight."""
        future: asyncio.Future[list[Decide]] = asyncio.get_running_loop().create_future()
        failpoint("gateway.inquiry.received")
        self._inbox.put(Inquiry(bank, transactions, _settle(future)))
        return await future

    async def resolve(self, resolution: Resolution, decision: Decision, banks: dict[str, State | None]) -> str:
        """Settle a transaction by hand; return the objection, or an empty text once it is durable."""
        future: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._inbox.put(Resolve(resolution, decision, banks, _settle(future)))
        return await future

    async def catch_up(self) -> None:
        """Return once all earlier requests were processed: a payment is in flight, decided, or will never be."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._catching_up.append(future)
        self._inbox.put(TurnDue())
        await future

    def expect(self, banks: Iterable[str]) -> None:
        """Admit these banks as well; from the first call on, no others may register.

        A listed bank that has never registered is away, not unknown, so payments with it are to be sent again.
        """
        self._expects_all = False
        for bank in banks:
            self.coordinator.connected.setdefault(bank, False)

    def expects(self, bank: str) -> bool:
        """Tell whether a bank may register: a listed or known one, or any if there is no list."""
        return self._expects_all or bank in self.coordinator.connected

    def add_bank(self, link: BankConnection) -> None:
        """Accept payments with this bank as soon as it connects."""
        self.links[link.name] = link
        self.coordinator.connected.setdefault(link.name, False)

    def sorted_links(self) -> list[BankConnection]:
        """Return the links to all banks, ordered by name."""
        return [link for _, link in sorted(self.links.items())]

    def awaited_banks(self) -> set[str]:
        """Return the names of the banks that are expected and have never registered."""
        return self.coordinator.connected.keys() - self.links.keys()

    def bank_connected(self, bank: str, opening: pb.TransactResponse) -> None:
        """Handle a bank's opening message on a stream: everything that it holds in doubt."""
        self._inbox.put(Connected(bank, keys_from_proto(opening.in_doubt)))

    def bank_left(self, bank: str) -> None:
        """Note that a bank has no stream any more."""
        self.cuts.lose(bank)
        self._inbox.put(Disconnected(bank))

    def bank_said(self, bank: str, response: pb.TransactResponse) -> None:
        """Handle a bank's votes, or its answer to a cut; raises `nodes.core.soundness.Unsound`."""
        if response.HasField("head"):
            self._store.chain.hear(bank, head_from_proto(response.head))
        if response.HasField("snapshot"):
            self.cuts.take_answer(bank, response.snapshot)
        if response.votes.payment_ids or response.contradictions:
            failpoint("gateway.vote.received")
            contradictions = _read_contradictions(bank, response.contradictions)
            self._inbox.put(Voted(bank, votes_from_proto(response.votes), contradictions))

    def _leave_banks(self, reason: str) -> None:
        for link in self.links.values():
            link.disconnect(reason)

    # -- a turn -----------------------------------------------------------------

    def _turn(self, events: list[Event]) -> None:
        failpoint("gateway.batch.collected")
        catching_up, self._catching_up = self._catching_up, []
        self._judge_records(events)
        now = Now(time.monotonic_ns() // 1_000_000, time.time_ns() // 1000)
        spoken = process_batch(self.coordinator, self._store, events, now)
        self._speak(spoken.effects)
        if self.cuts.mark():
            self._store.pause_checkpoints()
        for inquiry, decides in spoken.inquiries:
            failpoint("gateway.inquiry.before-response")
            self.cuts.answer_inquiry(partial(inquiry.caller, decides))
        for asked, objection in spoken.objections:
            asked.caller(objection)
        failpoint("gateway.transaction-log.before-write")
        decisions = spoken.effects.decisions.values()
        self.durations.note(decisions, time.time_ns() // 1000)
        self._record(decisions)
        failpoint("gateway.transaction-log.after-write")
        for contradiction in spoken.contradictions:
            self._report(contradiction)
        for future in catching_up:
            _settle(future)(None)
        self._set_alarm()

    def _judge_records(self, events: list[Event]) -> None:
        """Note whether records may be missing; once that is ruled out, answer what had to wait for it."""
        self.coordinator.may_lack_records = self.heads.may_lack_records(self.coordinator.connected)
        if self.coordinator.may_lack_records:
            self._unanswered |= {event.bank: event.in_doubt for event in events if isinstance(event, Connected)}
        elif self._unanswered:
            events += [Inquiry(bank, asked, partial(self._tell, bank)) for bank, asked in self._unanswered.items()]
            self._unanswered = {}

    def _tell(self, bank: str, decides: list[Decide]) -> None:
        self.links[bank].send(Batch([], decides, self._store.chain.head))

    def _speak(self, effects: Effects) -> None:
        if effects.decisions:
            failpoint("gateway.decision.before-dispatch")
        # Callers first: they are waiting, and nobody waits for the banks' part.
        for caller, answer in effects.answers:
            caller(answer)
        if effects.decisions:
            failpoint("gateway.decision.before-send")
        if effects.prepares:
            failpoint("gateway.prepare.before-send")
        for bank in {*effects.prepares, *effects.decides}:
            prepares, decides = effects.prepares.get(bank, []), effects.decides.get(bank, [])
            self.links[bank].send(Batch(prepares, decides, self._store.chain.head))

    def _set_alarm(self) -> None:
        """Schedule a turn for the next deadline, in case no event comes before."""
        deadline_ms = self.coordinator.next_deadline_ms()
        if deadline_ms is None or self._alarm is not None:
            return
        wait_s = max(0.0, deadline_ms / 1000 - time.monotonic()) + 0.001
        self._alarm = asyncio.get_running_loop().call_later(wait_s, self._ring)

    def _ring(self) -> None:
        self._alarm = None
        failpoint("gateway.timeout.expired")
        self._inbox.put(TurnDue())


class _Peak:
    """The peak value per quarter of a second."""

    def __init__(self) -> None:
        self._now = self._before = 0
        self._ends_at_s = 0.0

    def note(self, number: int) -> None:
        """Note the current value."""
        self._now = max(self._now, number)

    def lately(self, at_s: float) -> int:
        """Return the peak of the last complete quarter of a second; 0 if that was long ago."""
        if at_s >= self._ends_at_s:
            self._before = self._now if at_s < self._ends_at_s + _LATELY_S else 0
            self._now, self._ends_at_s = 0, at_s + _LATELY_S
        return self._before


def _read_contradictions(bank: str, found: Sequence[pb.Contradiction]) -> list[Contradiction]:
    keys = keys_from_proto(contradiction.transaction for contradiction in found)
    return [
        Contradiction(*key, contradiction.received[:_SAID_MAX], f"{bank}: {contradiction.recorded[:_SAID_MAX]}")
        for key, contradiction in zip(keys, found, strict=True)
    ]


def _settle(future: "asyncio.Future[T]") -> Callable[[T], None]:
    def settle(answer: T) -> None:
        if not future.done():
            future.set_result(answer)

    return settle
