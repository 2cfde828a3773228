"""The gateway as a simulated process. Its memory is lost when it dies."""

from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from interbank.errors import NotFound, PermissionDenied
from interbank.models import PaymentView
from interbank.v1 import bank_pb2 as pb
from nodes.core import authorization as authority
from nodes.core.authorization import PayerAuthorization
from nodes.core.coordinator import Coordinator
from nodes.core.models import DecisionMessage, Outcome, Payment, PaymentKey, Reason, TransactionKey
from nodes.core.validation import format_payment_id
from nodes.gateway import batch as gateway_turn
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


class Before(NamedTuple):
    """The gateway's state before a turn: open payments, banks that are away, and the number of waiting callers."""

    open: set[PaymentKey]
    away: set[str]
    asking: int


class BankLine:
    """The gateway's connection to a bank, as far as turns and cuts need it."""

    def __init__(self, bank: str, world: "World", epoch: int) -> None:
        self.is_connected = False
        self._bank = bank
        self._world = world
        self._epoch = epoch
        self._waiting: list[DecisionMessage] = []
        """Decisions that wait to be sent together with prepares."""

    def send(self, batch: Batch) -> None:
        """Send a turn's messages for the bank. On a broken stream nothing can be sent."""
        if batch.barrier is not None:
            self._world.witness.cuts.mark((self._epoch, batch.barrier.snapshot_number), batch.head)
        if not self.is_connected and self._world.network.is_orderly:
            return
        decides = self._waiting + batch.decisions
        if not (batch.prepares or batch.barrier) and self._world.happens(0.3):
            self._waiting = decides
            return
        self._waiting = []
        self._world.network.send(GATEWAY, self._bank, "receive", (self._epoch, batch._replace(decisions=decides)))

    def lose(self) -> None:
        """Record that the stream is gone, with everything that waited for it."""
        self.is_connected = False
        self._waiting = []


class Gateway:
    """Collects what arrives, takes turns, and sends the results. It may die between any two messages."""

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
        self.heads = DivergenceCheck(self.store)
        self.coordinator.connected.update(dict.fromkeys(BANKS, False))
        self.inbox: list[gateway_turn.Event] = []
        self._unfound: list[Call] = []
        """Lookups that have found nothing yet, and are answered after the next turn."""
        epoch = self.coordinator.epoch
        self.lines = {bank: BankLine(bank, world, epoch) for bank in BANKS}
        self.markers = SnapshotBarrier(self.coordinator, self.store.chain, self.lines)  # type: ignore[arg-type]
        self.is_cutting = False
        self.inquiring = 0
        """The number of unanswered inquiries by banks."""

    # -- what arrives -----------------------------------------------------------

    def pay(self, message: Message) -> None:
        """Receive a client's request, and refuse it if the user is suspended."""
        call: Call = message.body
        if call.payment.payer in self._world.suspended:
            self._world.network.send(GATEWAY, message.sender, "answer", (call, PermissionDenied("suspended")))
        else:
            payment = call.payment
            login = PayerAuthorization(
                payment.payer, authority.fingerprint(payment[:-1]), self._world.now_ms * 1000
            )
            self.inbox.append(gateway_turn.Begin(payment, call, login))

    def look(self, message: Message) -> None:
        """Tell a client the state of a payment, as `PaymentService.GetPayment` does."""
        call: Call = message.body
        found = self._find(call)
        if found is None:
            self._unfound.append(call)
            self.inbox.append(gateway_turn.Tick())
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

    def hear_opening(self, message: Message) -> None:
        """Receive the first message of a bank's stream: its holds in doubt, and what both know of their books."""
        epoch, in_doubt, asked, compared = message.body
        bank = message.sender
        if self._world.network.is_orderly and epoch != self.coordinator.epoch:
            return  # it belongs to a stream of the previous gateway process, which has ended
        self._world.witness.books_compared(self.heads.check(bank, asked, compared.write()))
        self.connect(bank, in_doubt)

    def connect(self, bank: str, in_doubt: list[TransactionKey]) -> None:
        """Use a bank's new stream from now on."""
        self.lines[bank].is_connected = True
        self.inbox.append(gateway_turn.Connected(bank, in_doubt))

    def hear(self, message: Message) -> None:
        """Receive a bank's response on the stream, with the head of its chain."""
        epoch, cut, head, *said = message.body
        self.store.chain.add_checkpoint(message.sender, head)
        self._world.witness.heard(GATEWAY, message.sender, head)
        if cut is not None and epoch == self.coordinator.epoch:
            # Responses on a stream of the previous gateway process are ignored.
            self.markers.acknowledge(message.sender, cut)
        self.inbox.append(gateway_turn.Voted(message.sender, *said))

    def inquire(self, message: Message) -> None:
        """Receive a bank's inquiry."""
        self.inbox.append(gateway_turn.Inquiry(message.sender, message.body, lambda _: None))

    def lose_stream(self, bank: str) -> None:
        """Notice that a bank's stream is gone."""
        self.lines[bank].lose()
        self.markers.bank_disconnected(bank)
        self.inbox.append(gateway_turn.Disconnected(bank))

    # -- cuts -------------------------------------------------------------------

    def begin_cut(self, *, retain_state: bool) -> None:
        """Start a cut. An unfinished one is given up, as if it had taken too long."""
        self.markers.abort()
        self.is_cutting = True
        self.markers.start(partial(self._end_cut, retain_state), retain_state=retain_state)

    def _end_cut(self, retain_state: bool, banks: list[pb.BankSnapshot], why: str) -> None:
        self.is_cutting = False
        self._world.note("cut", self.markers.number, why or "taken")
        if not why:
            number = self.coordinator.epoch, self.markers.number
            self._world.witness.cuts.finish(number, self.markers.head, banks, retain_state=retain_state)

    # -- a turn -----------------------------------------------------------------

    def count_waiting(self) -> int:
        """Return how many callers wait for open payments."""
        return sum(len(opened.waiters) for opened in self.coordinator.in_flight.values())

    def turn(self) -> None:
        """Take a turn, and send the results."""
        world = self._world
        events, self.inbox = self.inbox, []
        now = gateway_turn.Now(BOOTED_MS + world.now_ms, world.now_ms * 1000)
        world.coverage.look_at_gateway(self.coordinator, self.store, events, now.monotonic_ms)
        asking = self.count_waiting() + sum(isinstance(event, gateway_turn.Begin) for event in events)
        away = {bank for bank, is_there in self.coordinator.connected.items() if not is_there}
        before = Before({*self.coordinator.in_flight}, away, asking)
        spoken = gateway_turn.process_batch(self.coordinator, self.store, events, now)
        world.witness.gateway_turned(self, before, events, spoken)
        self._say(spoken)

    def _say(self, spoken: gateway_turn.BatchResult) -> None:
        """Tell everybody what they may know now. Any of these messages may be the last."""
        world, effects = self._world, spoken.effects
        for bank in sorted({*effects.prepares, *effects.decision_messages}):
            world.may_die(GATEWAY, "before telling a bank")
            said = effects.prepares.get(bank, []), effects.decision_messages.get(bank, [])
            self.lines[bank].send(Batch(*said, self.store.chain.head))
        self.markers.send_barrier()
        for inquiry, decides in spoken.inquiries:
            world.may_die(GATEWAY, "before answering an inquiry")
            self.inquiring += 1
            self.markers.answer_inquiry(partial(self._answer_inquiry, inquiry.bank, decides))
        unfound, self._unfound = self._unfound, []
        looks = [(call, self._find(call) or NotFound(f"{call.client} has no such payment")) for call in unfound]
        for call, answer in (*effects.answers, *looks):
            world.may_die(GATEWAY, "before answering a client")
            world.network.send(GATEWAY, call.client, "answer", (call, answer))

    def _answer_inquiry(self, bank: str, decides: list[DecisionMessage]) -> None:
        self.inquiring -= 1
        self._world.network.send(GATEWAY, bank, "receive_decisions", decides)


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
