"""Observes what every process does and sends, and checks at once what can be checked. Cheap enough for every step.

It keeps the evidence that `tests.simulation.simulator.invariants` compares with the disks.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from interbank.errors import NotStarted, PermissionDenied, TlsError, Unauthenticated
from interbank.models import PaymentRequest
from interbank.outbox import EXPIRES_AFTER_S, OutboxItem, OutboxState
from nodes.bank import batch as bank_turn
from nodes.core.coordinator import BankUnknown, Decided, IdempotencyConflict
from nodes.core.hash_chain import ChainHead
from nodes.core.ledger import Entry, Hold
from nodes.core.models import Decision, Payment, PaymentKey, Reason, TransactionKey
from nodes.core.validation import format_payment_id, parse_payment
from nodes.gateway import batch as gateway_turn
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.gateway import GatewayStore
from tests.simulation.simulator.bank import Bank
from tests.simulation.simulator.bank_checks import BankTurn
from tests.simulation.simulator.cuts import Cuts
from tests.simulation.simulator.gateway import Before, Call, Gateway
from tests.simulation.simulator.gateway_checks import GatewayTurn
from tests.simulation.simulator.network import GATEWAY
from tests.simulation.simulator.records import SavedPayment, read_books, read_heard, read_outbox
from tests.simulation.simulator.violation import Violation, demand

if TYPE_CHECKING:
    from tests.simulation.simulator.world import World


class Witness:
    """What was observed so far."""

    def __init__(self, world: "World") -> None:
        self.wanted: set[Payment] = set()
        """All requested payments."""
        self.decided: dict[PaymentKey, Decision] = {}
        """All durable decisions, recorded in the turn that made them."""
        self.told_decisions: set[tuple[Payment, Decision]] = set()
        """The payment that a client asked for, and the decision that it received."""
        self.told_refusals: set[Payment] = set()
        """Payments whose clients were told that they will never be accepted."""
        self.yes: set[tuple[str, TransactionKey]] = set()
        """Yes votes that left a bank."""
        self.no: dict[tuple[str, TransactionKey], Reason] = {}
        """Why banks have refused transactions."""
        self.aborted: set[tuple[str, TransactionKey]] = set()
        """Transactions that a bank knows are aborted."""
        self.not_ordered: set[TransactionKey] = set()
        """Transactions that a bank was asked for although no payer ordered them."""
        self.last_checkpoint: dict[tuple[str, str], tuple[int, bytes]] = {}
        """By (listener, node): the last link (number, hash) of a node's chain that another has heard of."""
        self.cuts = Cuts(world)
        self.promises: list[Payment] = []
        """Payments that a shell has promised its user to send."""
        self.cancelled: set[tuple[str, str]] = set()
        """By (user, id), payments that their user has tried to cancel."""
        self.ended: dict[tuple[str, str], int] = {}
        """By (user, id), the final state of promised payments when last checked."""
        self.journals: dict[str, list[Entry]] = {}
        """Each bank's journal when last checked."""
        self._sent: set[Payment] = set()
        """Payments that shells have sent, if anything may have come of it."""
        self._sent_last: dict[str, Payment] = {}
        self._world = world

    # -- nodes ------------------------------------------------------------------

    def gateway_started(self, gateway: Gateway) -> None:
        """Check what the gateway finds on its disk. That may include a durable decision during which it died."""
        self._look_at_start(GATEWAY, gateway.store)
        for decision in gateway.store.decisions_since(0):
            known = self.decided.setdefault(decision.payment.key, decision)
            demand(known == decision, "I3 a decision stays as it was written", (known, decision))

    def bank_started(self, bank: Bank) -> None:
        """Check what a bank knows when it starts."""
        self._look_at_start(bank.name, bank.store)
        kept, known = read_books(self._world.disks[bank.name]).holds, [*bank.ledger.holds.values()]
        demand(
            sorted(kept) == sorted(known), f"I4 {bank.name} starts with all that it has promised", (kept, known)
        )
        since = [hold.at_us for hold in known]
        demand(since == sorted(since), f"I11 {bank.name} asks first about what it has held longest", since)

    def _look_at_start(self, node: str, store: GatewayStore | BankStore) -> None:
        altered = store.check_tampering()
        demand(not altered, f"I9 {node} starts with records as it wrote them", altered)
        # After a start it only knows what is on its disk about other chains.
        self.last_checkpoint = {pair: told for pair, told in self.last_checkpoint.items() if pair[0] != node}
        self.last_checkpoint |= {
            (node, other): told for other, told in read_heard(self._world.disks[node]).items()
        }

    def gateway_turned(
        self, gateway: Gateway, before: Before, events: list[gateway_turn.Event], spoken: gateway_turn.BatchResult
    ) -> None:
        """Check what the gateway has decided and is about to send."""
        GatewayTurn(gateway, before, events, spoken, self._world).check()

    def bank_turned(
        self,
        bank: Bank,
        held: Mapping[PaymentKey, Hold],
        events: list[bank_turn.Event],
        answers: list[bank_turn.Response],
    ) -> None:
        """Check what a bank has done and is about to send. ``held`` are its holds from before the turn."""
        for event in events:
            if isinstance(event, bank_turn.Received) and event.head:
                self.heard(bank.name, GATEWAY, event.head)
        for said in answers:
            if said.snapshot is not None and said.stream is not None:
                self.cuts.answer(bank.name, said.stream, said.snapshot)
                is_known = said is not answers[-1] or said.snapshot.in_doubt == len(bank.ledger.holds)
                demand(is_known, f"I13 {bank.name} says at a cut how much it holds", said.snapshot)
        BankTurn(bank, held, events, answers, self._world).check()

    def heard(self, listener: str, node: str, head: ChainHead) -> None:
        """Record what a node is told about another node's chain."""
        self.last_checkpoint[listener, node] = head.number, head.hash

    def books_compared(self, difference: str) -> None:
        """Check that gateway and bank find no difference between their books: no disk was lost or replaced."""
        demand(not difference, "I9 gateway and banks have on record what they know of each other", difference)

    # -- clients ----------------------------------------------------------------

    def told(self, call: Call, answer: Any) -> None:
        """Record what a client is told."""
        if isinstance(answer, Decided):
            self.told_decisions.add((call.payment, answer.decision))
        elif isinstance(answer, IdempotencyConflict | BankUnknown | PermissionDenied):
            self.told_refusals.add(call.payment)

    @contextmanager
    def sending(self, user: str, payment: Payment) -> Iterator[None]:
        """Check what a shell is about to send, and record whether anything may come of it."""
        self.wanted.add(payment)
        self._look_at_sent(user, payment)
        had_left = payment in self._sent
        self._sent.add(payment)
        self._sent_last[user] = payment
        try:
            yield
        except (NotStarted, Unauthenticated, TlsError):
            if not had_left:
                self._sent.remove(payment)
            raise

    def _look_at_sent(self, user: str, payment: Payment) -> None:
        payment_id = format_payment_id(payment.payment_id)
        for saved in read_outbox(self._world.disks[user], [user]):
            if saved.payment_id == payment_id:
                is_marked = saved.state == OutboxState.UNKNOWN
                demand(is_marked, "I12 what is sent was marked as sent before", (user, payment, saved))
                is_in_time = payment in self._sent or self._waited_s(saved.saved_at) <= EXPIRES_AFTER_S
                demand(is_in_time, "I12 nothing is sent first after it has expired", payment)
                return
            demand(saved.is_final, f"I12 {user}'s payments are sent in order", (payment, saved))
        raise Violation(f"I12 what is sent is in the outbox: {payment}")

    def _waited_s(self, saved_at: float) -> float:
        return self._world.now_ms / 1000 - saved_at

    def shell_died(self, user: str) -> None:
        """Record that it is no longer known whether the shell's last message was sent."""
        if user in self._sent_last:
            self._sent.add(self._sent_last[user])

    def reported(self, item: OutboxItem, _: str) -> None:
        """Check what a shell tells its user about a payment."""
        is_due = item.state is not OutboxState.EXPIRED or self._waited_s(item.saved_at) > EXPIRES_AFTER_S
        demand(is_due, "I12 nothing expires before its time", item)
        saved = self.shown(item)
        is_kept = not item.state.is_final or saved.reason == item.reason
        demand(is_kept, "I12 the outbox has on record why a payment ended", (item, saved))

    def saved(self, item: OutboxItem, *, is_new: bool) -> None:
        """Check what a shell says it has saved. From then on it may wait for a day."""
        self.shown(item)
        is_in_time = not is_new or self._waited_s(item.saved_at) == 0
        demand(is_in_time, "I12 the outbox has on record when a payment was saved", item)

    def shown(self, item: OutboxItem, wanted: OutboxState | None = None) -> SavedPayment:
        """Check the state that a shell shows for a payment, which should be ``wanted``; return its record."""
        demand(wanted in (None, item.state), "I12 who cancels a payment is told if it was not", item)
        rows = read_outbox(self._world.disks[item.user], [item.user])
        saved = next(row for row in rows if row.payment_id == item.request.payment_id)
        demand(saved.state == item.state, "I12 a user is told how a payment stands in the outbox", (item, saved))
        if item.state is OutboxState.DECLINED:
            why = self.decided[read_request(item.request).key].reason.name.lower()
            demand(item.reason == why, "I12 a user is told why a payment was declined", (item, why))
        return saved

    def cannot_save(self, request: PaymentRequest, item: OutboxItem | None) -> None:
        """Check that a shell refuses to save a payment only if its user has another one under that id."""
        is_used = item is not None and item.request != request
        demand(is_used, "I7 only an id that its user has used is refused", (request, item))

    def cannot_cancel(self, payment: Payment, earlier: OutboxItem | None) -> None:
        """Check that a shell refuses to cancel a payment only if it had ended or may have been sent."""
        was_over = earlier is None or earlier.state.is_final
        demand(was_over or payment in self._sent, "I12 what has never left can be cancelled", earlier)


def read_request(request: PaymentRequest) -> Payment:
    """Return the requested payment as the gateway reads it."""
    accounts = request.payer_account, request.payee_account
    return parse_payment(request.payment_id, accounts, request.amount_minor, request.currency, request.memo)
