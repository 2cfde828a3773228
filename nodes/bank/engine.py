"""The bank's engine: the single task that accesses the ledger and its store, one batch at a time.

Messages from the gateway are validated, checked for consent and queued. Each *step* takes all the events that have
arrived and runs four stages: load, apply, commit and send (see `nodes.bank.batch.process_batch`). All the messages
in a step share one fsync (group commit). Other tasks can see only durable state, through `BankEngine.query` or
`BankEngine.status`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import compress

from interbank.v1 import bank_pb2 as pb
from interbank.v1 import operator_pb2
from nodes.audit.service import SnapshotCache, SnapshotState
from nodes.bank.batch import (
    BankState,
    Event,
    LedgerSnapshot,
    Query,
    Received,
    Response,
    StreamOpened,
    StreamWriter,
    process_batch,
    take_snapshot,
)
from nodes.bank.connector import LedgerClient
from nodes.bank.consent import TokenVerifier
from nodes.common.clock import clock
from nodes.common.failpoints import failpoint, payment_triggers
from nodes.common.payment_triggers import Mark, PaymentFault, PaymentTriggers
from nodes.common.scheduling.batch_queue import BatchQueue, PendingQuery
from nodes.core.ledger import Hold, LedgerChanges
from nodes.core.models import Contradiction, DecisionMessage, Prepare, Record
from nodes.core.own_ledger.participant import Call
from nodes.core.validation import validate_prepares
from nodes.storage import STORE_FAILURES
from nodes.wire.codec import (
    contradiction_to_proto,
    decisions_from_proto,
    head_from_proto,
    head_to_proto,
    key_to_proto,
    prepares_from_proto,
    votes_to_proto,
)

_TICK_S = 0.05
_CREDIT_POLL_S = 0.005


class LedgerStatus(Record, frozen=True):
    """A summary of the ledger as of the last commit."""

    commits: int
    in_doubt: int
    oldest_hold: Hold | None
    own_balances: dict[str, int]
    """The posted balance of each clearing and paid-in account, in minor units."""
    opened: int
    """The number of accounts that OPEN transactions have created since the engine started."""
    own_ledger: operator_pb2.OwnLedgerStatus | None = None
    owed_minor: int = 0
    """The amount that counts towards ``ceiling_minor`` (`nodes.core.ledger.Ledger.owed_minor`)."""
    ceiling_minor: int | None = None


class BankEngine:
    """Drives one bank's participant and its store. ``report`` is called with each contradiction.

    If the bank keeps its balances in the institution's own ledger, pass the client for that ledger as ``ledger``,
    and keep `tick` running in a separate task.
    """

    def __init__(
        self,
        state: BankState,
        verifier: TokenVerifier,
        report: Callable[[Contradiction], None],
        ledger: LedgerClient | None = None,
    ) -> None:
        self.ledger = ledger
        self._calls: set[asyncio.Task[None]] = set()
        self._deferred_calls: list[Call] | None = None
        self.status = _status_of(state)
        """The status as of the last commit. It is safe to read at any time, even while a commit is in progress."""
        self.snapshots = SnapshotCache()
        self._state = state
        self._bank = state.participant.bank
        self._verifier = verifier
        self._report = report
        self._queue: BatchQueue[Event] = BatchQueue()
        self._is_stopping = False

    def sum_in_doubt_minor(self) -> int:
        """Return the total amount of the holds. It is not part of `status`, which every batch recomputes."""
        return sum(hold.amount_minor for hold in self._state.participant.ledger.holds.values())

    async def run(self) -> None:
        """Process batches until `stop` is called, and then close the store.

        If this method raises an exception, discard the bank's in-memory state.
        """
        state = self._state
        try:
            async for events in self._queue.batches():
                failpoint("bank.batch.collected")
                await process_batch(state, events, clock.now_us(), self._send, self._start_call)
                self.status = _status_of(state)
                if self._is_stopping and not self._queue:
                    break
        finally:
            for task in self._calls:
                task.cancel()
        await _store_checkpoint(state)
        await state.store.close()

    def stop(self) -> None:
        """Make `run` return once it has processed the queued events."""
        self._is_stopping = True
        self._queue.put(Received([], [], [], stream=None))

    async def tick(self) -> None:
        """Trigger a batch at regular intervals, until cancelled.

        A bank with its own ledger needs these batches to poll that ledger, and to decline the attempts that have
        waited too long.
        """
        while True:
            self._queue.put(Received([], [], [], stream=None))
            await asyncio.sleep(_TICK_S)

    async def wait_for_calls(self) -> None:
        """Wait until all calls to the institution's ledger that are currently in progress have finished."""
        if self._calls:
            await asyncio.wait(self._calls)

    async def wait_for_credits(self, account: str) -> None:
        """Wait until the institution's ledger has answered all credits to ``account`` that were ordered so far."""
        assert self._state.own_ledger is not None
        outbox = self._state.own_ledger.outbox
        up_to = outbox.last_number
        while outbox.has_credit(account, up_to):  # noqa: ASYNC110 - brief, unless the ledger is down
            await asyncio.sleep(_CREDIT_POLL_S)

    def defer_calls(self) -> None:
        """Leave the institution's ledger alone until the gateway opens a stream. Call this before `run`.

        Only the handshake shows that no recovery has replaced this database, and reconciled its outbox already.
        """
        self._deferred_calls = []

    def _start_call(self, call: Call) -> None:
        async def complete() -> None:
            assert self.ledger is not None
            self._queue.put(await self.ledger.complete(call))

        if self._deferred_calls is not None:
            self._deferred_calls.append(call)
        elif not self._is_stopping:  # Otherwise, the outbox is sent after the next start.
            self._calls.add(task := asyncio.create_task(complete()))
            task.add_done_callback(self._calls.discard)

    async def query[Result](self, function: Callable[[BankState], Awaitable[Result]]) -> Result:
        """Run ``function`` between two batches, and return its result.

        It must not await anything but the store.
        """
        call = PendingQuery(function, STORE_FAILURES)
        self._queue.put(Query(call.run, call.reply))
        return await call.result

    async def confirm_lease(self) -> None:
        """Return after confirming that no other replica took over the lease before this call."""
        await self.query(lambda _: asyncio.sleep(0))

    async def holds(self) -> list[Hold]:
        """Return the holds, oldest first."""

        async def read(state: BankState) -> list[Hold]:
            return list(state.participant.ledger.holds.values())

        return await self.query(read)

    async def create_snapshot(self, number: int) -> tuple[pb.BankSnapshot, bytes]:
        """Retain a snapshot that no gateway has ordered. Return it with the proof of the gateway's chain head."""

        async def create(state: BankState) -> tuple[pb.BankSnapshot, bytes]:
            # The next handshake presents the buffered checkpoint, so a recovery of the gateway must supersede it.
            await _store_checkpoint(state)
            snapshot = await take_snapshot(
                state, Received([], [], [], None, snapshot_number=number, retain_state=True)
            )
            return self._publish(snapshot), state.proof

        return await self.query(create)

    def open_stream(self, stream: StreamWriter) -> None:
        """Queue the first response of a new stream, which lists the in-doubt attempts."""
        self._queue.put(StreamOpened(stream))
        deferred, self._deferred_calls = self._deferred_calls, None
        for call in deferred or ():
            self._start_call(call)

    def receive(self, request: pb.TransactRequest, stream: StreamWriter) -> None:
        """Queue a message from the gateway. ``stream`` is called with the response once it is durable.

        Raises `nodes.core.validation.ProtocolError` if the message is invalid.
        """
        if request.token_keys:
            self._verifier.use_keys(request.token_keys)
        prepares = prepares_from_proto(request.prepares, request.epoch) if request.HasField("prepares") else []
        decisions = decisions_from_proto(request.decisions) if request.HasField("decisions") else []
        validate_prepares(self._bank, prepares)
        if triggers := payment_triggers():
            self._crash_after_vote(triggers, decisions)
            prepares = [prepare for prepare in prepares if not self._withhold_vote(triggers, prepare)]
        prepares, consented = _omit_untimely(prepares, list(map(self._verifier.has_consent, prepares)))
        if prepares:
            failpoint("bank.prepare.received")
        elif decisions:
            failpoint("bank.decision.received")
        event = Received(
            prepares=prepares,
            consented=consented,
            decisions=decisions,
            stream=stream,
            number=request.number,
            snapshot_number=request.snapshot_number,
            retain_state=request.retain_state,
            head=head_from_proto(request.head) if request.HasField("head") else None,
            proof=request.proof,
        )
        self._queue.put(event)

    def receive_decisions(self, decisions: pb.Decisions, proof: bytes = b"") -> None:
        """Queue the gateway's answer to an inquiry, and the proof of its chain head.

        Raises `nodes.core.validation.ProtocolError` if the answer is invalid.
        """
        messages = decisions_from_proto(decisions)
        if triggers := payment_triggers():
            self._crash_after_vote(triggers, messages)
        self._queue.put(Received([], [], messages, stream=None, proof=proof))

    def _withhold_vote(self, triggers: PaymentTriggers, prepare: Prepare) -> bool:
        """Inject any fault that keeps the payer's bank from voting, and return whether there is one.

        A restarted bank ignores the repeated prepare, so the outcome does not depend on how fast it restarts.
        """
        if prepare.transaction.payer_bank != self._bank:
            return False
        for trigger in triggers.find(prepare.transaction.key, PaymentFault.BANK_CRASHES_AFTER_VOTE):
            trigger.mark(Mark.VOTING, self._bank)
        found = triggers.find(
            prepare.transaction.key, PaymentFault.BANK_CRASHES_BEFORE_VOTE, PaymentFault.BANK_TIMES_OUT
        )
        for trigger in found:
            if trigger.fault is PaymentFault.BANK_CRASHES_BEFORE_VOTE:
                trigger.crash_once()
            trigger.mark(Mark.FIRED)
        return bool(found)

    def _crash_after_vote(self, triggers: PaymentTriggers, decisions: list[DecisionMessage]) -> None:
        """Crash the payer's bank before it applies a commit. Only the commit proves that its vote has arrived."""
        for decision in decisions:
            for trigger in triggers.find(decision.key, PaymentFault.BANK_CRASHES_AFTER_VOTE):
                if decision.commit and trigger.clear(Mark.VOTING, self._bank):
                    trigger.crash_once()

    def _send(self, response: Response) -> None:
        for contradiction in response.contradictions:
            failpoint("bank.conflict.before-report")
            self._report(contradiction)
        if response.stream is None:
            return
        snapshot = response.snapshot
        if response.votes:
            failpoint("bank.vote.before-send")
        elif response.number and snapshot is None:
            failpoint("bank.entry.before-confirm")
        message = pb.TransactResponse(
            votes=votes_to_proto(response.votes) if response.votes else None,
            acked_number=response.number,
            in_doubt=map(key_to_proto, response.in_doubt),
            contradictions=map(contradiction_to_proto, response.contradictions),
            head=head_to_proto(self._state.chain.head),
            snapshot=self._publish(snapshot) if snapshot else None,
        )
        response.stream(message)

    def _publish(self, snapshot: LedgerSnapshot) -> pb.BankSnapshot:
        if snapshot.accounts is not None:
            self.snapshots.add(snapshot.number, SnapshotState(snapshot.accounts.page, snapshot.holds))
        return snapshot_to_proto(snapshot, self._bank)


async def _store_checkpoint(state: BankState) -> None:
    if state.chain.buffered:
        state.chain.flush_checkpoints()
        await state.store.commit(LedgerChanges(proof=state.proof), state.chain.take_changes())


def _omit_untimely(prepares: list[Prepare], consented: list[bool]) -> tuple[list[Prepare], list[bool]]:
    """Drop the prepares that have valid consent, but whose timestamp is far from this bank's clock.

    The bank does not vote on them at all. A no vote would be final, even if the wrong clock were corrected before
    the gateway's timeout.
    """
    times_us = [prepare.consent.accepted_at_us if prepare.consent else 0 for prepare in prepares]
    if not times_us or (clock.admit_prepare(min(times_us)) and clock.admit_prepare(max(times_us))):
        return prepares, consented
    kept = [
        not is_ordered or clock.admit_prepare(at_us) for is_ordered, at_us in zip(consented, times_us, strict=True)
    ]
    return list(compress(prepares, kept)), list(compress(consented, kept))


def snapshot_to_proto(snapshot: LedgerSnapshot, bank: str) -> pb.BankSnapshot:
    """Encode the state of the ledger of ``bank`` at a snapshot barrier."""
    totals = [
        pb.SnapshotTotals(currency=currency, paid_in_minor=clearing.paid_in, due_to_minor=clearing.due_to)
        for currency, clearing in sorted(snapshot.clearing.items())
    ]
    head = head_to_proto(snapshot.head)
    return pb.BankSnapshot(
        number=snapshot.number,
        bank=bank,
        head=head,
        totals=totals,
        in_doubt=snapshot.in_doubt,
        has_own_ledger=snapshot.has_own_ledger,
    )


def _status_of(state: BankState) -> LedgerStatus:
    ledger = state.participant.ledger
    own_balances = {name: account.posted for name, account in ledger.own_accounts.items()}
    oldest_hold = next(iter(ledger.holds.values()), None)
    return LedgerStatus(
        state.store.commits,
        len(ledger.holds),
        oldest_hold,
        own_balances,
        ledger.opened,
        _describe_own_ledger(state),
        ledger.owed_minor,
        state.participant.ceiling_minor,
    )


def _describe_own_ledger(state: BankState) -> operator_pb2.OwnLedgerStatus | None:
    if (participant := state.own_ledger) is None:
        return None
    outbox = participant.outbox
    return operator_pb2.OwnLedgerStatus(
        outbox=len(outbox.unanswered),
        oldest_ms=participant.backlog_age_us(clock.now_us()) // 1000,
        error=outbox.error,
        stopped=outbox.link.stopped,
        redirected=outbox.link.redirected,
    )
