"""Checks what the gateway decides and sends in a turn, and that it omits nothing.

Everybody retries, so they learn the outcome eventually. An omitted message therefore shows neither on the disks
nor after the calm. It only holds up money for longer, or makes a payment fail in vain. So each turn is checked.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from nodes.core import heuristic as resolution
from nodes.core.coordinator import Answer, BankUnavailable, BankUnknown, Decided, IdempotencyConflict, Overloaded
from nodes.core.models import Decision, DecisionMessage, Payment, PaymentKey, Reason, TransactionKey
from nodes.gateway import batch as gateway_turn
from tests.simulation.simulator.gateway import BOOTED_MS, TIMEOUT_MS, Before, Call, Gateway
from tests.simulation.simulator.network import BANKS
from tests.simulation.simulator.violation import demand

if TYPE_CHECKING:
    from tests.simulation.simulator.world import World


class GatewayTurn(NamedTuple):
    """A finished turn of the gateway, before it sends anything."""

    gateway: Gateway
    before: Before
    events: list[gateway_turn.Event]
    spoken: gateway_turn.BatchResult
    world: "World"

    def check(self) -> None:
        """Run all checks, and record the decisions."""
        self._check_callers()
        self._check_lines()
        self._check_open()
        effects = self.spoken.effects
        if not self.events and not effects.decisions:
            return
        self._check_begun()
        self._check_decisions_told()
        self._check_banks_answered()
        demand(
            not self.spoken.effects.contradictions,
            "I2 no two records contradict each other",
            self.spoken.effects.contradictions,
        )
        for key, decision in effects.decisions.items():
            self._check_decision(key, decision)
            self.world.witness.decided[key] = decision
        told = [(inquiry.bank, decides) for inquiry, decides in self.spoken.inquiries]
        for bank, decides in (*effects.decision_messages.items(), *told):
            self._check_decides(bank, decides)
        for call, answer in effects.answers:
            self._check_answer(call, answer)
        answers = [(call.payment.key, answer) for call, answer in effects.answers if isinstance(answer, Decided)]
        new = {key for key, answer in answers if not answer.replayed}
        demand(new == effects.decisions.keys(), "I6 only what had ended before is told as replayed", answers)

    # -- the gateway's state after the turn -------------------------------------

    def _check_callers(self) -> None:
        asking, heard = self.before.asking, len(self.spoken.effects.answers) + self.gateway.count_waiting()
        demand(heard == asking, "I10 who asks is answered, once, or waits for what is under way", (asking, heard))

    def _check_lines(self) -> None:
        """Check which banks the gateway considers connected: only with those does it begin payments and cuts."""
        gateway, known = self.gateway, self.gateway.coordinator.connected
        for bank, line in gateway.lines.items():
            demand(known.get(bank) is line.is_connected, "I10 the gateway knows which banks are away", bank)
        lost = gateway.is_cutting and [bank for bank in gateway.markers.pending_banks if not known[bank]]
        demand(not lost, "I10 no cut waits for a bank that is away", lost)
        is_heard = gateway.is_cutting or not gateway.inquiring
        demand(is_heard, "I10 a bank that asks is answered, at the latest when a cut has ended", gateway.inquiring)

    def _check_open(self) -> None:
        """Check for how long payments have been open, and how many are."""
        coordinator, world = self.gateway.coordinator, self.world
        in_flight = coordinator.in_flight.values()
        due_ms = min((opened.created_at_us // 1000 + TIMEOUT_MS for opened in in_flight), default=None)
        is_in_time = due_ms is None or due_ms > world.now_ms
        demand(is_in_time, "I10 nothing is open for longer than its timeout", due_ms)
        deadline_ms = coordinator.next_deadline_ms()
        is_known = deadline_ms == (due_ms and BOOTED_MS + due_ms)
        demand(is_known, "I10 the gateway knows when the next timeout ends", (deadline_ms, due_ms))
        if len(in_flight) > 1:
            fullest = max(sum(coordinator.awaits(bank, key) for key in coordinator.in_flight) for bank in BANKS)
            has_room = len(in_flight) <= world.capacity and fullest <= world.bank_capacity
            demand(has_room, "I10 no more payments are open than may be", (len(in_flight), fullest))

    # -- what must not be omitted -----------------------------------------------

    def _check_begun(self) -> None:
        if not self.before.away:
            return
        away = self.before.away.difference(self._list_banks(gateway_turn.Connected))
        decisions, in_flight = self.spoken.effects.decisions.values(), self.gateway.coordinator.in_flight.values()
        for payment in [each.payment for each in (*decisions, *in_flight)]:
            is_possible = payment.key in self.before.open or away.isdisjoint(payment.banks)
            demand(is_possible, "I10 nothing is begun with a bank that is away", payment)

    def _check_decisions_told(self) -> None:
        effects = self.spoken.effects
        for key, decision in effects.decisions.items():
            transaction = *key, decision.epoch
            for bank in decision.payment.banks:
                if bank not in self._find_away() and (bank, transaction) not in self.world.witness.no:
                    is_told = any(decide[:3] == transaction for decide in effects.decision_messages.get(bank, ()))
                    demand(is_told, f"I10 {bank}, which is there, hears at once of a decision", decision)

    def _find_away(self) -> set[str]:
        """Return the banks that were away at any time during this turn."""
        return self.before.away.union(self._list_banks(gateway_turn.Disconnected))

    def _list_banks(self, kind: type[gateway_turn.Connected | gateway_turn.Disconnected]) -> list[str]:
        return [event.bank for event in self.events if isinstance(event, kind)]

    def _check_banks_answered(self) -> None:
        """Check that a bank that inquires or reconnects gets all missing outcomes, and all pending prepares."""
        inquiries = [event for event in self.events if isinstance(event, gateway_turn.Inquiry)]
        answered = [inquiry for inquiry, _ in self.spoken.inquiries]
        demand(answered == inquiries, "I10 a bank that inquires is answered", inquiries)
        for inquiry, decides in self.spoken.inquiries:
            self._check_doubts_ended(inquiry.transactions, decides)
        coordinator, effects = self.gateway.coordinator, self.spoken.effects
        for event in self.events:
            if isinstance(event, gateway_turn.Connected):
                self._check_doubts_ended(event.in_doubt, effects.decision_messages.get(event.bank, []))
                prepared = {prepare[:2] for prepare in effects.prepares.get(event.bank, ())}
                awaited = {key for key in coordinator.in_flight if coordinator.awaits(event.bank, key)}
                demand(awaited <= prepared, f"I10 {event.bank}, which is back, is asked for every vote", awaited)

    def _check_doubts_ended(self, in_doubt: list[TransactionKey], decides: list[DecisionMessage]) -> None:
        coordinator = self.gateway.coordinator
        in_flight = self.before.open | coordinator.in_flight.keys() | self.spoken.effects.decisions.keys()
        for transaction in {*in_doubt}.difference(decide[:3] for decide in decides):
            is_under_way = transaction[:2] in in_flight and transaction[2] == coordinator.epoch
            demand(is_under_way, "I10 a bank hears at once of what is not under way any more", transaction)

    # -- what may be decided and sent -------------------------------------------

    def _check_decision(self, key: PaymentKey, decision: Decision) -> None:
        witness, banks, transaction = self.world.witness, decision.payment.banks, (*key, decision.epoch)
        demand(key not in witness.decided, "I3 a payment is decided once", (witness.decided.get(key), decision))
        demand(decision.payment in witness.wanted, "I7 what is decided on is what somebody asked for", decision)
        is_dated = decision.decided_at_us == self.world.now_ms * 1000
        demand(is_dated, "I9 the gateway has on record when it decided what", decision)
        if decision.is_committed:
            have_agreed = all((bank, transaction) in witness.yes for bank in banks)
            demand(have_agreed, "I2 all banks voted yes on what commits", decision)
        elif decision.reason is Reason.BANK_UNAVAILABLE:
            waited_us = decision.decided_at_us - decision.created_at_us
            demand(waited_us >= TIMEOUT_MS * 1000, "I10 votes are waited for until the deadline", decision)
            is_late = decision.created_at_us / 1000 + TIMEOUT_MS > self.world.calm_since_ms
            demand(not is_late, "I10 in calm each bank is asked, also again, and votes in time", decision)
        else:
            is_refused = decision.reason in [witness.no.get((bank, transaction)) for bank in banks]
            demand(is_refused, "I10 a bank has refused what is declined, for this reason", decision)

    def _check_decides(self, bank: str, decides: list[DecisionMessage]) -> None:
        for decide in decides:
            decision = self.world.witness.decided.get((decide.payment_id, decide.payer))
            is_commit = decision is not None and decision.is_committed and decision.epoch == decide.epoch
            demand(is_commit == decide.commit, f"I2 {bank} is told what was decided", (decide, decision))
            is_party = decision is None or decision.epoch != decide.epoch or bank in decision.payment.banks
            demand(is_party, f"I2 {bank} is told of its own payments only", (decide, decision))
            judgment = self.gateway.coordinator.in_doubt_status(decide[:3], decision)
            demand(judgment.commit is is_commit, "I8 an operator is told what a bank is", (decide, judgment))
            for word in (True, False):
                with suppress(resolution.ResolutionError):
                    resolution.check_resolution(word, judgment, {}, decision)
                    demand(False, "I3 no operator settles what a record settles", (decide, judgment))

    def _check_answer(self, call: Call, answer: Answer) -> None:
        asked, evidence = call.payment, (call, answer)
        known = self.world.witness.decided.get(asked.key)
        if isinstance(answer, Decided):
            demand(answer.decision == known, "I6 the recorded outcome is told", evidence)
            demand(answer.decision.payment == asked, "I7 an outcome is told for the very same fields", evidence)
        elif isinstance(answer, IdempotencyConflict):
            used = known or self.gateway.coordinator.in_flight.get(asked.key)
            is_other = used is not None and answer.field in _find_differing(used.payment, asked)
            demand(is_other, "I7 only other fields are refused, by their name", evidence)
        else:
            is_new = known is None and asked.key not in self.before.open
            demand(is_new, "I6 nobody is told that nothing was begun of what was", evidence)
        if isinstance(answer, BankUnavailable):
            is_away = answer.bank in self._find_away().intersection(asked.banks)
            demand(is_away, "I10 a bank of this payment that is said to be away is", evidence)
        elif isinstance(answer, Overloaded):
            demand(self._may_be_full(asked), "I10 nobody is refused where there is room", evidence)
        elif isinstance(answer, BankUnknown):
            demand(answer.bank not in BANKS, "I10 a bank that is away is no bank that is unknown", evidence)
            named = getattr(asked, answer.field.replace("account", "bank"))
            demand(named == answer.bank, "I10 it is said whose bank is unknown", evidence)

    def _may_be_full(self, asked: Payment) -> bool:
        """Return whether the gateway, or a bank of this payment, may have had no room for it during this turn."""
        in_flight = [opened.payment for opened in self.gateway.coordinator.in_flight.values()]
        in_flight += [decision.payment for decision in self.spoken.effects.decisions.values()]
        fullest = max(sum(bank in payment.banks for payment in in_flight) for bank in asked.banks)
        return len(in_flight) >= self.world.capacity or fullest >= self.world.bank_capacity


def _find_differing(known: Payment, asked: Payment) -> set[str]:
    """Return the names of the fields that differ, as clients know them."""
    pairs = zip(Payment._fields, known, asked, strict=True)
    differing = {name.removesuffix("_bank") for name, one, other in pairs if one != other}
    return {f"{name}_account" if name in ("payer", "payee") else name for name in differing}
