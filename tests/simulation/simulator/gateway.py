"""The gateway as a simulated process. It loses its memory when it crashes."""

from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from interbank.errors import NotFound, PermissionDenied
from interbank.models import PaymentView
from interbank.v1 import bank_pb2 as pb
from nodes.core import authorization
from nodes.core.authorization import PayerAuthorization
from nodes.core.coordinator import Coordinator
from nodes.core.models import DecisionMessage, Outcome, Payment, PaymentKey, Reason, TransactionKey
from nodes.core.validation import format_payment_id
from nodes.gateway import batch as gateway_batch
from nodes.gateway.banks.handshake import DivergenceCheck
from nodes.gateway.banks.stream import Batch
from nodes.gateway.barrier import SnapshotBarrier
from nodes.storage.sqlite.gateway import GatewayStore
from tests.simulation.simulator.network import BANKS, GATEWAY, Message

if TYPE_CHECKING:
    from tests.simulation.simulator.world import World

TIMEOUT_MS = 2000
BOOTED_MS = 7_000_000
"""The monotonic clock at the beginning of a schedule, when the wall clock is at 0."""
_SOME_TIME = datetime(2026, 1, 1, tzinfo=UTC)


class Call(NamedTuple):
    """A client's request: the client, the number of its call, and the payment."""

    client: str
    number: int
    payment: Payment


class StateBefore(NamedTuple):
    """The state before a batch: payments in flight, unavailable banks, and the number of waiting callers."""

    in_flight: set[PaymentKey]
    unavailable: set[str]
    callers_before: int


class BankChannel:
    """Stands in for `BankConnection`, as far as batches and snapshots need it."""

    def __init__(self, bank: str, world: "World", epoch: int) -> None:
        self.is_connected = False
        self._bank = bank
        self._world = world
        self._epoch = epoch
        self._waiting: list[DecisionMessage] = []
        """Decisions that wait to be sent together with prepares."""

    def send(self, batch: Batch) -> None:
        """Send the messages of one batch, unless the stream is broken."""
        if batch.barrier is not None:
            self._world.observer.snapshots.record_barrier((self._epoch, batch.barrier.snapshot_number), batch.head)
        if not self.is_connected and self._world.network.is_fifo:
            return
        decisions = self._waiting + batch.decisions
        if not (batch.prepares or batch.barrier) and self._world.happens(0.3):
            self._waiting = decisions
            return
        self._waiting = []
        self._world.network.send(
            GATEWAY, self._bank, "receive", (self._epoch, batch._replace(decisions=decisions))
        )

    def disconnect(self) -> None:
        """Record that the stream is gone, with everything that waited for it."""
        self.is_connected = False
        self._waiting = []


class Gateway:
    """Queues events, processes them in batches, and sends the results. It can crash before any send."""

    def __init__(self, world: "World") -> None:
        self._world = world
        self.store = GatewayStore(world.disks[GATEWAY].connection)
        self.coordinator = Coordinator(
            epoch=self.store.begin_epoch(),
            last_sequence=self.store.last_sequence(),
            timeout_ms=TIMEOUT_MS,
            capacity=world.capacity,
            bank_capacity=world.bank_capacity,
        )
        self.divergence = DivergenceCheck(self.store)
        self.coordinator.connected.update(dict.fromkeys(BANKS, False))
        self.inbox: list[gateway_batch.Event] = []
        self._deferred_lookups: list[Call] = []
        """Lookups that found nothing, and are repeated after the next batch."""
        epoch = self.coordinator.epoch
        self.channels = {bank: BankChannel(bank, world, epoch) for bank in BANKS}
        self.barrier = SnapshotBarrier(self.coordinator, self.store.chain, self.channels)  # type: ignore[arg-type]
        self.is_snapshotting = False
        self.inquiring = 0
        """The number of unanswered inquiries by banks."""

    # -- what arrives -----------------------------------------------------------

    def pay(self, message: Message) -> None:
        """Receive a client's request, and reject it if the user is suspended."""
        call: Call = message.body
        if call.payment.payer in self._world.suspended:
            self._world.network.send(GATEWAY, message.sender, "answer", (call, PermissionDenied("suspended")))
        else:
            payment = call.payment
            token = PayerAuthorization(
                payment.payer, authorization.fingerprint(payment[:-1]), self._world.now_ms * 1000
            )
            self.inbox.append(gateway_batch.Begin(payment, call, token))

    def look_up(self, message: Message) -> None:
        """Return the state of a payment to a client, as `PaymentService.GetPayment` does."""
        call: Call = message.body
        found = self._find(call)
        if found is None:
            self._deferred_lookups.append(call)
            self.inbox.append(gateway_batch.Tick())
        else:
            self._world.network.send(GATEWAY, message.sender, "answer", (call, found))

    def _find(self, call: Call) -> PaymentView | PermissionDenied | None:
        key = call.payment.key
        if call.payment.payer in self._world.suspended:
            return PermissionDenied("suspended")
        if key in self.coordinator.in_flight:
            return _view(self.coordinator.in_flight[key].payment, Outcome.PENDING, Reason.NONE)
        for decision in self.store.decisions_of(call.payment.payment_id):
            if decision.payment.key == key:
                return _view(decision.payment, decision.outcome, decision.reason)
        return None

    def receive_opening(self, message: Message) -> None:
        """Receive the first message of a bank's stream: its in-doubt transactions and its handshake response."""
        epoch, in_doubt, asked, compared = message.body
        bank = message.sender
        if self._world.network.is_fifo and epoch != self.coordinator.epoch:
            return  # it belongs to a stream of the previous gateway process, which has ended
        self._world.observer.handshake_completed(self.divergence.check(bank, asked, compared.write()))
        self.connect(bank, in_doubt)

    def connect(self, bank: str, in_doubt: list[TransactionKey]) -> None:
        """Use a bank's new stream from now on."""
        self.channels[bank].is_connected = True
        self.inbox.append(gateway_batch.Connected(bank, in_doubt))

    def receive_response(self, message: Message) -> None:
        """Receive a bank's response on the stream, with the head of its chain."""
        epoch, snapshot, head, *results = message.body
        self.store.chain.add_checkpoint(message.sender, head)
        self._world.observer.head_received(GATEWAY, message.sender, head)
        if snapshot is not None and epoch == self.coordinator.epoch:
            # Responses on a stream of the previous gateway process are ignored.
            self.barrier.acknowledge(message.sender, snapshot)
        self.inbox.append(gateway_batch.Voted(message.sender, *results))

    def inquire(self, message: Message) -> None:
        """Receive a bank's inquiry."""
        self.inbox.append(gateway_batch.Inquiry(message.sender, message.body, lambda _: None))

    def lose_stream(self, bank: str) -> None:
        """Notice that a bank's stream is gone."""
        self.channels[bank].disconnect()
        self.barrier.bank_disconnected(bank)
        self.inbox.append(gateway_batch.Disconnected(bank))

    # -- snapshots --------------------------------------------------------------

    def start_snapshot(self, *, retain_state: bool) -> None:
        """Start a snapshot. An unfinished one is aborted, as if it had timed out."""
        self.barrier.abort()
        self.is_snapshotting = True
        self.barrier.start(partial(self._end_snapshot, retain_state), retain_state=retain_state)

    def _end_snapshot(self, retain_state: bool, banks: list[pb.BankSnapshot], error: str) -> None:
        self.is_snapshotting = False
        self._world.trace("snapshot", self.barrier.number, error or "taken")
        if not error:
            number = self.coordinator.epoch, self.barrier.number
            self._world.observer.snapshots.finish(number, self.barrier.head, banks, retain_state=retain_state)

    # -- one batch --------------------------------------------------------------

    def count_waiting(self) -> int:
        """Return the number of callers that wait for payments in flight."""
        return sum(len(pending.waiters) for pending in self.coordinator.in_flight.values())

    def process_batch(self) -> None:
        """Process the queued events, and send the results."""
        world = self._world
        events, self.inbox = self.inbox, []
        now = gateway_batch.Now(BOOTED_MS + world.now_ms, world.now_ms * 1000)
        world.coverage.count_gateway_batch(self.coordinator, self.store, events, now.monotonic_ms)
        callers_before = self.count_waiting() + sum(isinstance(event, gateway_batch.Begin) for event in events)
        unavailable = {bank for bank, is_connected in self.coordinator.connected.items() if not is_connected}
        before = StateBefore({*self.coordinator.in_flight}, unavailable, callers_before)
        result = gateway_batch.process_batch(self.coordinator, self.store, events, now)
        world.observer.gateway_processed(self, before, events, result)
        self._send(result)

    def _send(self, result: gateway_batch.BatchResult) -> None:
        """Send the results of a batch, unless the process crashes first."""
        world, effects = self._world, result.effects
        for bank in sorted({*effects.prepares, *effects.decision_messages}):
            world.maybe_crash(GATEWAY, "before sending to a bank")
            messages = effects.prepares.get(bank, []), effects.decision_messages.get(bank, [])
            self.channels[bank].send(Batch(*messages, self.store.chain.head))
        self.barrier.send_barrier()
        for inquiry, decisions in result.inquiries:
            world.maybe_crash(GATEWAY, "before answering an inquiry")
            self.inquiring += 1
            self.barrier.answer_inquiry(partial(self._answer_inquiry, inquiry.bank, decisions))
        deferred, self._deferred_lookups = self._deferred_lookups, []
        lookups = [(call, self._find(call) or NotFound(f"{call.client} has no such payment")) for call in deferred]
        for call, answer in (*effects.answers, *lookups):
            world.maybe_crash(GATEWAY, "before answering a client")
            world.network.send(GATEWAY, call.client, "answer", (call, answer))

    def _answer_inquiry(self, bank: str, decisions: list[DecisionMessage]) -> None:
        self.inquiring -= 1
        self._world.network.send(GATEWAY, bank, "receive_decisions", decisions)


def _view(payment: Payment, outcome: Outcome, reason: Reason) -> PaymentView:
    return PaymentView(
        payment_id=format_payment_id(payment.payment_id),
        payer_account=f"{payment.payer}@{payment.payer_bank}",
        payee_account=f"{payment.payee}@{payment.payee_bank}",
        amount_minor=payment.amount_minor,
        currency=payment.currency,
        memo=payment.memo,
        outcome=outcome.name.lower(),
        reason=reason.name.lower() if reason else "",
        direction="outgoing",
        created_at=_SOME_TIME,
        decided_at=None,
    )
