"""The gateway as a simulated process. It loses its memory when it crashes."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from itertools import groupby, zip_longest
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from interbank.enums import OutcomeName
from interbank.errors import ClientError, NotFound, PermissionDenied
from interbank.models import PaymentView
from interbank.v1 import bank_pb2 as pb
from nodes.core import consent, mandates
from nodes.core.coordinator import Answer, Reply, Request, WrongClock
from nodes.core.models import (
    AttemptKey,
    Consent,
    DecisionMessage,
    IdempotencyKey,
    Kind,
    Outcome,
    Reason,
    Transaction,
)
from nodes.core.settlement import Debt, Window
from nodes.core.validation import format_payment_id
from nodes.gateway import batch as gateway_batch
from nodes.gateway.banks.handshake import Challenge
from nodes.gateway.banks.stream import Batch
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments import expiry
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from nodes.wire.codec import head_from_proto
from tests.simulation.simulator.bank import PROOFS, compare
from tests.simulation.simulator.clocks import ClockChecks
from tests.simulation.simulator.network import API_KEY_LIMITS_MINOR, BANKS, CALLERS, CUSTOMERS, GATEWAY, Message
from tests.simulation.simulator.oracle import require
from tests.simulation.simulator.process import Process
from tests.simulation.simulator.rule_checks import GatewayRuleChecks
from tests.simulation.simulator.stream_checks import StreamChecks
from tests.simulation.simulator.streams import BareConnection, StreamConnection
lazy from tests.simulation.simulator.world import World

TIMEOUT_MS = 2000
BOOTED_MS = 7_000_000
"""The monotonic clock at the beginning of a schedule, when the wall clock is at 0."""
STARTED = "started"
"""The label of a request whose payment was in flight or decided when it arrived."""
_TIMER_SLACK_MS = 2
_ATTEMPTED = SimpleNamespace(is_set=lambda: True)
_SOME_TIME = datetime(2026, 1, 1, tzinfo=UTC)


class Call(NamedTuple):
    """A client's request: the client, the number of its call, and the payment."""

    client: str
    number: int
    transaction: Transaction
    legs: tuple[Transaction, ...] = ()
    """For a payment group, all legs. Each answer names one of them as its ``transaction``."""
    group_key: IdempotencyKey | None = None

    def __repr__(self) -> str:
        return f"Call(client={self.client!r}, number={self.number}, transaction={self.legs or self.transaction})"

    def __call__(self, answers: list[tuple[Request, Answer]]) -> None:
        """Make it a `Reply`, under which the results of a batch list its answers."""
        raise AssertionError("only the engine delivers answers")


class StateBefore(NamedTuple):
    """The state before a batch: payments in flight, unavailable banks, and the number of waiting callers."""

    in_flight: set[IdempotencyKey]
    unavailable: set[str]
    callers_before: int
    now_ms: int
    """The time at which the batch began."""
    may_lack_records: bool
    """Whether the handshakes had yet to rule out that the gateway's database is stale."""


class Engine(PaymentEngine):
    """The real engine. The process holds its queue, and the schedule decides when it takes a step."""

    def __init__(self, gateway: Gateway, world: World) -> None:
        counters: Any = SimpleNamespace(committed=0, declined=0)
        super().__init__(gateway.state, counters, record=_record_nothing, report=lambda _: None, proofs=PROOFS)
        self.clock = world.clocks.start(GATEWAY)
        self._queue = cast(Any, gateway)
        self._gateway, self._world = gateway, world
        self._timer: tuple[float, Callable[[], None]] | None = None
        """When the engine wants to be woken, in monotonic milliseconds, and how."""
        self.on_result: Callable[[gateway_batch.BatchResult], None]
        """Receives the result of a step, and passes it to `dispatch`."""

    def bank_connected(self, bank: str, opening: pb.TransactResponse) -> None:
        """Handle a new stream, whose handshake has brought the bank's time."""
        if self._world.clocks.has_faults:
            self._world.clocks.ask(self._gateway, bank)
        super().bank_connected(bank, opening)

    def bank_disconnected(self, bank: str) -> None:
        """Handle the loss of a stream, with which the bank's time is forgotten."""
        if self._gateway.sampled_errors_us.pop(bank, 0):
            self._gateway.lost_with_wrong_clock.add(bank)
        self._gateway.may_be_absent.add(bank)
        super().bank_disconnected(bank)

    def bank_responded(self, bank: str, response: pb.TransactResponse) -> None:
        """Handle a response on a real stream, and tell the observer of its chain head."""
        if not self._gateway.is_deposed:
            self._world.observer.head_received(GATEWAY, bank, head_from_proto(response.head))
        super().bank_responded(bank, response)

    def dispatch(self, events: list[gateway_batch.Event], result: gateway_batch.BatchResult) -> None:
        """Send all of a result that is meant for banks."""
        super()._send(events, replace(result, effects=replace(result.effects, answers=defaultdict(list))))

    def _send(self, events: list[gateway_batch.Event], result: gateway_batch.BatchResult) -> None:
        self.on_result(result)

    async def _step(self, events: list[gateway_batch.Event]) -> None:
        """Take a step, and check that a timer would cause the next one at the earliest deadline."""
        if self._timer and self._timer[0] <= BOOTED_MS + self._world.now_ms:
            (_, fire), self._timer = self._timer, None
            fire()
        await super()._step(events)
        if (deadline_ms := self.coordinator.next_deadline_ms()) is not None:
            latest_ms = max(deadline_ms, BOOTED_MS + self._world.now_ms) + _TIMER_SLACK_MS
            require(self._timer and self._timer[0] <= latest_ms, "I10 a timer awaits each deadline", deadline_ms)

    def _schedule_deadline(self) -> None:
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(cast(Any, SimpleNamespace(call_later=self._set_timer)))
        try:
            super()._schedule_deadline()
        finally:
            asyncio._set_running_loop(outer)

    def _set_timer(self, delay_s: float, fire: Callable[[], None]) -> object:
        self._timer = BOOTED_MS + self._world.now_ms + delay_s * 1000, fire
        return self._timer

    def _tick(self) -> None:
        """Queue nothing: the gateway takes a step whenever the world's clock advances."""


def _record_nothing(*_: object) -> None:
    pass


class _Output(NamedTuple):
    """What the engine has sent in one step, and has not yet left the process. Each item names its bank."""

    batches: list[tuple[str, Batch]]
    inquiry_answers: list[tuple[str, list[DecisionMessage]]]


class Gateway(Process):
    """Queues events, processes them in batches, and sends the results. It can crash before any send."""

    query_type = gateway_batch.Query

    def __init__(self, state: GatewayState, store: SqliteGatewayStore, world: World) -> None:
        super().__init__(GATEWAY, world)
        self.state, self.store = state, store
        self.coordinator = self.state.coordinator
        self.coordinator.connected.update(dict.fromkeys(BANKS, False))
        self.coordinator.limiter.users, self.coordinator.limiter.caps = world.limits
        self._load_users(self.state)
        self.coordinator.limiter.api_keys = dict.fromkeys(CUSTOMERS, API_KEY_LIMITS_MINOR)
        self.rule_checks = GatewayRuleChecks(self.coordinator, world)
        self._stream_checks = StreamChecks(self, world.disks[GATEWAY])
        self.engine = engine = Engine(self, world)
        self.divergence, self.barrier = engine.divergence, engine.snapshots
        self.connections: dict[str, StreamConnection | BareConnection] = {}
        for bank in BANKS:
            self.connections[bank] = (StreamConnection if world.has_streams else BareConnection)(
                bank, engine, world
            )
            # Only a deposed leader finds its database stale and disconnects, and then its fence fails anyway.
            port: Any = SimpleNamespace(name=bank, send=partial(self._send_batch, bank), disconnect=lambda _: None)
            port.attempted = _ATTEMPTED
            engine.banks.add(port)
        self.lost_with_wrong_clock: set[str] = set()
        """The banks whose clocks were wrong when their streams were lost, and that have not been sampled since."""
        self.sampled_errors_us: dict[str, int] = {}
        """How wrong the clock of each connected bank was when the gateway last asked for its time."""
        self.has_heard_two_banks = False
        """Whether two banks were connected at a batch since the gateway's own clock was last wrong."""
        self._output: _Output | None = None
        self._requests_received = self._requests_processed = 0
        self.is_snapshotting = False
        self.may_be_absent: set[str] = set()
        """The banks that have been unavailable, or too slow, since the newest snapshot was requested."""
        self.inquiring = 0
        """The number of unanswered inquiries by banks."""

    # -- what arrives -----------------------------------------------------------

    def pay(self, message: Message) -> None:
        """Receive a client's request, and reject it if the user is suspended."""
        call: Call = message.body
        transaction, now_us = call.transaction, self.engine.clock.now_us()
        if transaction.initiator in self._world.suspended:
            self._world.network.send(GATEWAY, message.sender, "answer", (call, PermissionDenied("suspended")))
            return
        # Authentication refuses most calls then. Those that it may have admitted must be refused by the engine.
        if transaction.kind is not Kind.PAYMENT and not self.engine.clock.verdict().is_confirmed:
            self._world.network.send(GATEWAY, message.sender, "answer", (call, WrongClock(GATEWAY)))
            return
        if call.legs:
            self._begin_group(call, now_us)
            return
        if transaction.duration_s:
            transaction = replace(transaction, expires_at_us=now_us + transaction.duration_s * 1_000_000)
        if terms := transaction.request_terms:
            transaction = replace(
                transaction, request_terms=replace(terms, secret=self._world.rngs["secrets"].randbytes(16))
            )
        if transaction.request_key and transaction.mandate_terms:
            transaction = replace(
                transaction, mandate_terms=mandates.started_at(transaction.mandate_terms, now_us)
            )
        if transaction.kind is Kind.CHARGE:
            assert transaction.mandate is not None
            grant = self._world.observer.decided[transaction.mandate].transaction
            charge = mandates.charge_of(grant, transaction.payment_id, transaction.amount_minor, now_us)
            transaction = replace(transaction, reference=charge.reference)
        self._begin(call, transaction, Consent(transaction.initiator, consent.fingerprint(transaction), now_us))

    def _begin(self, call: Call, transaction: Transaction, token: Consent) -> None:
        self._requests_received += 1
        label = STARTED if self._world.observer.told.is_started(transaction.key) else ""
        self.inbox.append(gateway_batch.Begin([Request(transaction, cast(Reply, call), token, label)]))

    def _begin_group(self, call: Call, now_us: int) -> None:
        self._requests_received += 1
        requests = [
            Request(
                leg,
                cast(Reply, call._replace(transaction=leg)),
                Consent(leg.payer, consent.fingerprint(leg), now_us),
                STARTED if self._world.observer.told.is_started(leg.key) else "",
            )
            for leg in call.legs
        ]
        self.inbox.append(gateway_batch.Begin(requests, call.group_key))

    def look_up(self, message: Message) -> None:
        """Return the state of a payment to a client, as `PaymentService.GetPayment` does."""
        call: Call = message.body

        def answer(found: PaymentView | ClientError) -> None:
            self._world.maybe_crash(GATEWAY, "before answering a client")
            self._world.network.send(GATEWAY, call.client, "answer", (call, found))

        if call.transaction.payer in self._world.suspended:
            self._world.network.send(GATEWAY, call.client, "answer", (call, PermissionDenied("suspended")))
        else:
            self._find(call.transaction.key, lambda found: answer(found or NotFound("there is no such payment")))

    def read(self) -> None:
        """Queue a lookup of some payment that a client has asked for."""
        if transaction := self._world.observer.choose_requested():
            self._find(transaction.key, lambda _: None)

    def _find(self, key: IdempotencyKey, reply: Callable[[PaymentView | None], None]) -> None:
        requests_before, told = self._requests_received, self._world.observer.told
        was_started = told.is_started(key)

        async def find(state: GatewayState) -> PaymentView | None:
            found = None
            if pending := state.coordinator.in_flight.get(key):
                found = _view(pending.transaction, Outcome.PENDING, Reason.NONE)
            elif decision := (await state.store.load_decisions([key])).get(key):
                found = _view(decision.transaction, decision.outcome, decision.reason)
            if not self.is_deposed:
                self._world.observer.gateway_read(self, key, found)
            is_current = self._requests_processed >= requests_before
            require(is_current, "I17 a lookup takes all earlier requests into account", key)
            return found

        def respond(found: PaymentView | None) -> None:
            if self._world.replicas:
                told.check_lookup(key, found.outcome if found else None, was_started=was_started)
            reply(found)

        self.query(find, respond)

    def start_handshake(self, bank: str) -> None:
        """Compare the databases in three queries. Each waits in a node's queue, and is lost in a crash."""

        def ask(asked: Challenge) -> None:
            if process := self._world.reach(bank):
                process.query(partial(compare, asked=asked), partial(check, asked))

        def check(asked: Challenge, response: pb.CompareHeadsResponse) -> None:
            run = partial(self.divergence.check, bank=bank, challenge=asked, response=response)
            self.query(run, self._world.observer.handshake_completed)

        self.query(partial(self.divergence.challenge, bank=bank), ask)

    def receive_opening(self, message: Message) -> None:
        """Receive a bank's list of its in-doubt attempts, which may have been meant for an earlier epoch."""
        _, in_doubt = message.body
        self.connect(message.sender, in_doubt)

    def connect(self, bank: str, in_doubt: list[AttemptKey]) -> None:
        """Connect to a bank at once. A real stream can only begin to open."""
        connection = self.connections[bank]
        if isinstance(connection, BareConnection):
            connection.connect(in_doubt)
        else:
            connection.open()

    def receive_response(self, message: Message) -> None:
        """Receive a bank's response to a bare message, with the head of its chain."""
        _, head, votes, contradictions = message.body
        self.state.chain.add_checkpoint(message.sender, head)
        if not self.is_deposed:
            self._world.observer.head_received(GATEWAY, message.sender, head)
        # The extra microsecond tells it from the time of a batch, and from 0, which means that there was no vote.
        arrived_at_us = self._world.now_ms * 1000 + 1
        self.inbox.append(gateway_batch.Voted(message.sender, votes, contradictions, arrived_at_us))

    def inquire(self, message: Message) -> None:
        """Receive a bank's inquiry."""
        self.inbox.append(
            gateway_batch.Inquiry(message.sender, message.body, partial(self._answer_inquiry, message.sender))
        )

    def lose_stream(self, bank: str) -> None:
        """Notice that a bank's stream is gone."""
        self.connections[bank].lose()

    # -- its own tasks, and the operator's --------------------------------------

    def expire(self) -> None:
        """Order the expiries and terminations that are due, as one round of `start_due_follow_ons` does."""

        def begin(due: list[tuple[Transaction, Consent]]) -> None:
            for transaction, token in due:
                assert transaction.reference is not None
                if transaction.kind is not Kind.TERMINATION:
                    original = self._world.observer.decided[transaction.reference].transaction
                    is_due = original.expires_at_us <= token.accepted_at_us <= self._world.now_ms * 1000
                    require(is_due, "I19 the gateway requests no expiry before the deadline", transaction)
                self._world.observer.requested[transaction] = None
                self._begin(Call(CALLERS, 0, transaction), transaction, token)

        self.query(lambda state: expiry.due_expiries(state, self.engine.clock.now_us()), begin)

    def reload_limits(self) -> None:
        """Apply the world's limits, between two batches so that the checks know which ones a batch had."""

        async def reload(state: GatewayState) -> None:
            state.coordinator.limiter.users, state.coordinator.limiter.caps = self._world.limits
            self._load_users(state)

        self.query(reload, lambda _: None)

    def _load_users(self, state: GatewayState) -> None:
        """Each disabled user is also a cashier, and carol is otherwise a stall."""
        disabled, limiter = self._world.disabled, state.coordinator.limiter
        limiter.disabled, limiter.cashiers, limiter.stalls = {*disabled}, {*disabled}, {"carol"} - disabled

    def close_window(self) -> None:
        """Close the open settlement window."""

        async def close(state: GatewayState) -> Window:
            window = await gateway_batch.close_window(state, "eve", self._world.now_ms * 1000 + 1)
            is_whole = window.until == state.coordinator.last_sequence
            require(is_whole, "I22 a window ends with the newest decision", window)
            return window

        self.query(close, self._world.observer.windows.append)

    def settle(self) -> None:
        """Settle the closed windows: request each debt that is due, or already settled, under a new id."""
        callers = self._world.callers

        async def list_debts(state: GatewayState) -> list[Debt]:
            windows, now_us = state.windows, self._world.now_ms * 1000 + 1
            debts: list[Debt] = []
            for number, unpaid in list(windows.unpaid.items()):
                window = windows.closed[number]
                debts += windows.settled_debts(window)
                debts += [debt for debt in unpaid.values() if windows.due_window(debt) == number]
                if not unpaid:
                    await gateway_batch.store_window(state, replace(window, settled_at_us=now_us), now_us)
            return debts

        def request(debts: list[Debt]) -> None:
            for debt in debts:
                callers.submit(debt.settlement(callers.new_id(), "eve", ""))

        self.query(list_debts, request)

    # -- snapshots --------------------------------------------------------------

    def start_snapshot(self, *, retain_state: bool) -> None:
        """Start a snapshot. An unfinished one is aborted, as if it had timed out."""
        self.barrier.abort()
        self.is_snapshotting = True
        self.may_be_absent = {bank for bank, connection in self.connections.items() if not connection.is_connected}
        self.barrier.start(partial(self._end_snapshot, retain_state), retain_state=retain_state)

    def time_out_snapshot(self) -> None:
        """Stop waiting for the banks that have not acknowledged the barrier."""
        self.may_be_absent.update(self.barrier.pending_banks)
        self.barrier.skip_pending("it did not respond")

    def _end_snapshot(self, retain_state: bool, banks: list[pb.BankSnapshot], error: str) -> None:
        self.is_snapshotting = False
        self._world.trace("snapshot", self.barrier.number, error or "taken", *self.barrier.absent.values())
        if error:
            return
        absent, present = self.barrier.absent.keys(), [snapshot.bank for snapshot in banks]
        require(absent <= self.may_be_absent, "I35 a snapshot leaves out only absent banks", absent)
        require(present == sorted(BANKS - absent), "I35 a snapshot names each bank that it leaves out", absent)
        if not present:
            return
        number, snapshots = (self.coordinator.epoch, self.barrier.number), self._world.observer.snapshots
        report = partial(snapshots.finish, number, self.barrier.head, banks, retain_state=retain_state)
        if self._world.replicas:
            self.query(lambda state: state.store.chain_head(), lambda _: report())  # for its fence
        else:
            report()

    # -- one batch --------------------------------------------------------------

    def count_waiting(self) -> int:
        """Return the number of callers that wait for payments in flight."""
        return sum(len(pending.waiters) for pending in self.coordinator.in_flight.values())

    def list_changed_streams(self) -> list[str]:
        """Return the banks whose stream has opened or closed since the batch began."""
        changes = gateway_batch.Connected, gateway_batch.Disconnected
        return [event.bank for event in self.inbox if isinstance(event, changes)]

    async def _process_batch(self, events: list[gateway_batch.Event]) -> None:
        world, coordinator = self._world, self.coordinator
        if not self.is_deposed:
            world.coverage.count_gateway_batch(coordinator, self.store, events, BOOTED_MS + world.now_ms)
        requests = sum([isinstance(event, gateway_batch.Begin) for event in events])
        unavailable = {bank for bank, is_connected in coordinator.connected.items() if not is_connected}
        inquiries = sum([isinstance(event, gateway_batch.Inquiry) for event in events])
        asked = sum([len(event.requests) for event in events if isinstance(event, gateway_batch.Begin)])
        callers, may_lack_records = self.count_waiting() + asked, self.divergence.may_lack_records(BANKS)
        before = StateBefore({*coordinator.in_flight}, unavailable, callers, world.now_ms, may_lack_records)

        clock_checks = ClockChecks(self, world.clocks) if world.clocks.has_faults else None

        def send(result: gateway_batch.BatchResult) -> None:
            if clock_checks and not self.is_deposed:
                clock_checks.check(result.effects)
            world.observer.gateway_processed(self, before, events, result)
            self._stream_checks.check_result(events, result, may_lack_records=may_lack_records)
            self._requests_processed += requests
            self.inquiring += inquiries
            output = self._output = _Output([], [])
            self.engine.dispatch(events, result)
            self._output = None
            self._stream_checks.check_all_sent()
            self._transmit(output, result)

        self.engine.on_result = send
        await self.engine._step(events)

    def _transmit(self, output: _Output, result: gateway_batch.BatchResult) -> None:
        """Let the output of a step leave the process, unless that crashes first."""
        world = self._world
        # The engine visits the banks in the order of a set, which differs from one run to the next.
        for is_barrier, batches in groupby(output.batches, lambda each: each[1].barrier is not None):
            for bank, batch in sorted(batches, key=lambda each: each[0]):
                if not is_barrier:
                    world.maybe_crash(GATEWAY, "before sending to a bank")
                self.connections[bank].transmit(batch)
        for inquiry, inquiry_answer in zip_longest(result.inquiries, output.inquiry_answers):
            if inquiry:
                world.maybe_crash(GATEWAY, "before answering an inquiry")
            if inquiry_answer:
                self._answer_inquiry(*inquiry_answer)
        for call, answer in list_answers(result):
            world.maybe_crash(GATEWAY, "before answering a client")
            world.network.send(GATEWAY, call.client, "answer", (call, answer))

    def _send_batch(self, bank: str, batch: Batch) -> None:
        self._stream_checks.check_batch(bank, batch)
        if batch.barrier is not None:
            number = self.coordinator.epoch, batch.barrier.snapshot_number
            self._world.observer.snapshots.record_barrier(number, batch.head)
        if self._output is None:
            self.connections[bank].transmit(batch)
        else:
            self._output.batches.append((bank, batch))

    def _answer_inquiry(self, bank: str, decisions: list[DecisionMessage]) -> None:
        if self._output is not None:
            self._output.inquiry_answers.append((bank, decisions))
            return
        self.inquiring -= 1
        self._world.network.send(GATEWAY, bank, "receive_decisions", (decisions, self.engine.prove_head()))


def list_answers(result: gateway_batch.BatchResult) -> list[tuple[Call, Answer]]:
    """Return the answers of a batch, each with the call that it goes to."""
    replies: Any = result.effects.answers
    return [(call, answer) for call, answers in replies.items() for _, answer in answers]


def _view(transaction: Transaction, outcome: Outcome, reason: Reason) -> PaymentView:
    return PaymentView(
        payment_id=format_payment_id(transaction.payment_id),
        payer_account=f"{transaction.payer}@{transaction.payer_bank}",
        payee_account=f"{transaction.payee}@{transaction.payee_bank}",
        amount_minor=transaction.amount_minor,
        currency=transaction.currency,
        memo=transaction.memo,
        outcome=cast(OutcomeName, outcome.name.lower()),
        reason=reason.name.lower() if reason else "",
        direction="outgoing",
        created_at=_SOME_TIME,
        decided_at=None,
    )
