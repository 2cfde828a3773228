"""Checks each batch of the gateway: what it decides and sends, and that it omits nothing.

All parties retry, so an omitted message shows neither on the disks nor at the end of the schedule. It only
holds money for longer, or declines a payment needlessly. Each batch is therefore checked on its own.
"""

from contextlib import suppress
from typing import NamedTuple

from nodes.core import heuristic
from nodes.core.coordinator import (
    Answer,
    BankUnavailable,
    BankUnknown,
    Decided,
    LegIdAsKey,
    Overloaded,
    Superseded,
    WrongClock,
)
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.models import (
    AttemptKey,
    Decision,
    DecisionMessage,
    IdempotencyKey,
    Kind,
    Reason,
    Transaction,
    VoteKind,
)
from nodes.gateway import batch as gateway_batch
from tests.simulation.simulator import group_checks
from tests.simulation.simulator.checkout_rules import GATEWAY_ONLY
from tests.simulation.simulator.gateway import BOOTED_MS, TIMEOUT_MS, Call, Gateway, StateBefore, list_answers
from tests.simulation.simulator.network import BANKS, GATEWAY
from tests.simulation.simulator.oracle import read_head, require
from tests.simulation.simulator.rules import as_requested, find_objections
lazy from tests.simulation.simulator.world import World

_OWN_REASONS = Reason.BANK_LIMIT_EXCEEDED, Reason.MANDATE_REVOKED, Reason.OTHER_LEG_DECLINED
"""The gateway may give these for a started transaction. rule_checks.py and group_checks.py check them."""


class GatewayBatchChecks(NamedTuple):
    """The checks of a committed batch, before anything is sent."""

    gateway: Gateway
    before: StateBefore
    events: list[gateway_batch.Event]
    result: gateway_batch.BatchResult
    world: World

    def check(self) -> None:
        """Run all checks, and record the decisions."""
        answers = list_answers(self.result)
        self._check_callers(sum(group_checks.count_answered(call.legs, answer) for call, answer in answers))
        self._check_connections()
        self._check_in_flight()
        effects = self.result.effects
        if self.world.has_groups:
            group_checks.check_batch(self.gateway.coordinator, effects)
        if not self.events and not effects.decisions:
            return
        if effects.decisions:
            self._check_durable()
        self._record_events()
        self._check_started()
        self._check_decisions_sent()
        self._check_banks_answered()
        require(
            not self.result.effects.contradictions,
            "I2 no two records contradict each other",
            self.result.effects.contradictions,
        )
        for key, decision in effects.decisions.items():
            self._check_decision(key, decision)
            self.world.observer.decided[key] = decision
        answered = [(inquiry.bank, decisions) for inquiry, decisions in self.result.inquiries]
        for bank, decisions in (*effects.decision_messages.items(), *answered):
            self._check_decision_messages(bank, decisions)
        if self.world.is_mixed and (effects.decisions or effects.prepares or self.gateway.coordinator.in_flight):
            self.gateway.rule_checks.check(effects, self.before.now_ms * 1000)
        for call, answer in answers:
            self._check_answer(call, answer)
        new = {
            call.transaction.key for call, answer in answers if isinstance(answer, Decided) and not answer.replayed
        }
        require(new == effects.decisions.keys(), "I6 only earlier decisions are marked as replayed", answers)

    def _check_durable(self) -> None:
        head, state = read_head(self.world.disks[GATEWAY]), self.gateway.state
        is_durable = head == state.chain.head and head.last_sequence == state.coordinator.last_sequence
        require(is_durable, "I17 the gateway sends a decision only when it is durable", head)

    def _record_events(self) -> None:
        """Record which payments were started, and when each bank's first vote arrived, up to the first no."""
        observer = self.world.observer
        for prepares in self.result.effects.prepares.values():
            observer.started.update([prepare.transaction.key for prepare in prepares])
        in_flight = self.gateway.coordinator.in_flight
        observer.started.update([key for key, pending in in_flight.items() if pending.transaction.reference])
        for event in self.events:
            if isinstance(event, gateway_batch.Voted):
                for vote in event.votes:
                    if vote.attempt not in observer.vetoed:
                        observer.voted_at_us.setdefault((event.bank, vote.attempt), event.arrived_at_us)
                    if vote.kind is not VoteKind.YES:
                        observer.vetoed.add(vote.attempt)

    # -- the gateway's state after the batch ------------------------------------

    def _check_callers(self, answered: int) -> None:
        callers_before, callers_after = (
            self.before.callers_before,
            answered + self.gateway.count_waiting(),
        )
        require(
            callers_after == callers_before,
            "I10 each caller is answered once, or waits for a payment in flight",
            (callers_before, callers_after),
        )

    def _check_connections(self) -> None:
        """Check which banks the gateway considers connected, since payments and snapshots depend on that."""
        gateway, known = self.gateway, self.gateway.coordinator.connected
        for bank, connection in gateway.connections.items():
            is_known = known.get(bank) is connection.is_connected or bank in gateway.list_changed_streams()
            require(is_known, "I10 the gateway knows which banks are unavailable", bank)
        awaited = gateway.barrier.pending_banks if gateway.is_snapshotting else []
        lost = [bank for bank in awaited if not gateway.connections[bank].is_connected]
        require(not lost, "I10 no snapshot waits for an unavailable bank", lost)
        is_answered = gateway.is_snapshotting or not gateway.inquiring
        require(is_answered, "I10 an inquiry is answered, at the latest when a snapshot ends", gateway.inquiring)

    def _check_in_flight(self) -> None:
        """Check the number and the age of the payments in flight."""
        coordinator, world = self.gateway.coordinator, self.world
        in_flight = coordinator.in_flight.values()
        due_ms = min((pending.created_at_us // 1000 + TIMEOUT_MS for pending in in_flight), default=None)
        is_in_time = due_ms is None or due_ms > self.before.now_ms
        require(is_in_time, "I10 nothing stays in flight past its timeout", due_ms)
        deadline_ms = coordinator.next_deadline_ms()
        is_known = deadline_ms == (due_ms and BOOTED_MS + due_ms)
        require(is_known, "I10 the gateway knows its next deadline", (deadline_ms, due_ms))
        if len(in_flight) > 1:
            # A follow-on that has waited is started even if its bank has become full since.
            keys = [pending.key for pending in in_flight if not pending.transaction.reference]
            fullest = max(sum(coordinator.awaits(bank, key) for key in keys) for bank in BANKS)
            count = sum(pending.transaction.kind not in GATEWAY_ONLY for pending in in_flight)
            rest = (group_checks.LEGS_MAX - 1) * world.has_groups  # A group needs room only for its first leg.
            is_within_capacity = count <= world.capacity + rest and fullest <= world.bank_capacity + rest
            require(
                is_within_capacity,
                "I10 the payments in flight do not exceed the capacity",
                (count, fullest),
            )

    # -- what must not be omitted -----------------------------------------------

    def _check_started(self) -> None:
        if not self.before.unavailable:
            return
        unavailable = self.before.unavailable.difference(self._list_banks(gateway_batch.Connected))
        decisions, in_flight = self.result.effects.decisions.values(), self.gateway.coordinator.in_flight.values()
        for transaction in [each.transaction for each in decisions] + [each.transaction for each in in_flight]:
            is_possible = transaction.key in self.before.in_flight or unavailable.isdisjoint(transaction.banks)
            decision = self.result.effects.decisions.get(transaction.key)
            is_possible |= decision is not None and decision.reason is Reason.MANDATE_REVOKED
            require(is_possible, "I10 no payment starts with an unavailable bank", transaction)
            banks = transaction.payer_bank, transaction.payee_bank
            if transaction.kind is Kind.REVOCATION and unavailable.intersection(banks):
                self.world.coverage.count("revocation: a bank is unavailable")

    def _check_decisions_sent(self) -> None:
        effects = self.result.effects
        for key, decision in effects.decisions.items():
            attempt = AttemptKey(*key, decision.epoch)
            for bank in decision.transaction.banks if self._was_prepared(key) else ():
                if bank not in self._unavailable_banks() and (bank, attempt) not in self.world.observer.no:
                    is_sent = any(
                        message.attempt == attempt for message in effects.decision_messages.get(bank, ())
                    )
                    require(is_sent, f"I10 {bank} is sent each decision at once while it is connected", decision)

    def _was_prepared(self, key: IdempotencyKey) -> bool:
        """Return whether banks were asked. `GatewayRuleChecks` checks the decisions on which none was."""
        if not self.world.is_mixed or key in self.gateway.rule_checks.started:
            return True
        return any(each.transaction.key == key for sent in self.result.effects.prepares.values() for each in sent)

    def _unavailable_banks(self) -> set[str]:
        """Return the banks that were unavailable at any time during this batch."""
        return self.before.unavailable.union(self._list_banks(gateway_batch.Disconnected))

    def _list_banks(self, kind: type[gateway_batch.Connected | gateway_batch.Disconnected]) -> list[str]:
        return [event.bank for event in self.events if isinstance(event, kind)]

    def _check_banks_answered(self) -> None:
        """Check that a bank that inquires or reconnects gets all missing outcomes, and all pending prepares."""
        inquiries = [event for event in self.events if isinstance(event, gateway_batch.Inquiry)]
        answered = [inquiry for inquiry, _ in self.result.inquiries]
        require(answered == inquiries, "I10 each inquiry is answered", inquiries)
        for inquiry, decisions in self.result.inquiries:
            self._check_in_doubt_answered(inquiry.bank, inquiry.attempts, decisions)
        coordinator, effects = self.gateway.coordinator, self.result.effects
        for event in self.events:
            if isinstance(event, gateway_batch.Connected):
                decisions = effects.decision_messages.get(event.bank, [])
                self._check_in_doubt_answered(event.bank, event.in_doubt, decisions)
                prepared = {prepare.transaction.key for prepare in effects.prepares.get(event.bank, ())}
                awaited = {key for key in coordinator.in_flight if coordinator.awaits(event.bank, key)}
                require(
                    awaited <= prepared,
                    f"I10 {event.bank} is sent every missing prepare when it reconnects",
                    awaited,
                )

    def _check_in_doubt_answered(
        self, bank: str, in_doubt: list[AttemptKey], decisions: list[DecisionMessage]
    ) -> None:
        coordinator = self.gateway.coordinator
        in_flight = self.before.in_flight | coordinator.in_flight.keys() | self.result.effects.decisions.keys()
        for attempt in {*in_doubt}.difference(message.attempt for message in decisions):
            decision = self.world.observer.decided.get(attempt.key)
            # A decision between other banks must look like an unused key, and so like a record that may be lost.
            if self.before.may_lack_records and (decision is None or bank not in decision.transaction.banks):
                continue
            is_in_flight = attempt.key in in_flight and attempt.epoch == coordinator.epoch
            require(
                is_in_flight, "I10 an inquiry is answered for every transaction that is not in flight", attempt
            )

    # -- what may be decided and sent -------------------------------------------

    def _check_decision(self, key: IdempotencyKey, decision: Decision) -> None:
        observer, banks = self.world.observer, decision.transaction.banks
        attempt = AttemptKey(*key, decision.epoch)
        require(key not in observer.decided, "I3 a payment is decided once", (observer.decided.get(key), decision))
        require(
            as_requested(decision.transaction) in observer.requested,
            "I7 only requested payments are decided",
            decision,
        )
        is_dated = decision.decided_at_us == self.before.now_ms * 1000
        require(is_dated, "I9 each decision records its time", decision)
        vetoes = [observer.no.get((bank, attempt)) for bank in banks]
        if decision.is_committed:
            have_agreed = all((bank, attempt) in observer.yes for bank in banks)
            require(have_agreed, "I2 a commit has a yes vote from every bank", decision)
        elif decision.reason is Reason.BANK_UNAVAILABLE and decision.reason not in vetoes:
            waited_us = decision.decided_at_us - decision.created_at_us
            require(waited_us >= TIMEOUT_MS * 1000, "I10 the gateway waits for votes until the deadline", decision)
            is_late = decision.created_at_us / 1000 + TIMEOUT_MS > self.world.faults_end_ms
            # The correction of a ledger drops the attempts that wait for it.
            is_late &= not any(each.checks.disturbances for each in self.world.institutions.values())
            require(not is_late, "I10 no payment times out once the faults have stopped", decision)
        elif self._was_prepared(key) and decision.reason not in _OWN_REASONS:
            require(decision.reason in vetoes, "I10 a decline has the reason of a bank's no vote", decision)
        transaction, times = decision.transaction, (decision.payer_voted_at_us, decision.payee_voted_at_us)
        arrived = tuple(
            observer.voted_at_us.get((bank, attempt), 0)
            for bank in (transaction.payer_bank, transaction.payee_bank)
        )
        if decision.reason in (Reason.MANDATE_REVOKED, Reason.OTHER_LEG_DECLINED):
            # In the same batch, a vote may follow the revocation or the veto that caused the decline.
            arrived = tuple(at_us if recorded else 0 for at_us, recorded in zip(arrived, times, strict=True))
        require(times == arrived, "I9 each decision records when its votes arrived", (decision, arrived))

    def _check_decision_messages(self, bank: str, decisions: list[DecisionMessage]) -> None:
        for message in decisions:
            decision = self.world.observer.decided.get((message.payment_id, message.initiator))
            is_presumed_early = decision is None and self.before.may_lack_records
            require(not is_presumed_early, "I9 no abort is presumed while the database may be stale", message)
            is_commit = decision is not None and decision.is_committed and decision.epoch == message.epoch
            require(is_commit == message.commit, f"I2 {bank} is sent the recorded decision", (message, decision))
            is_party = decision is None or decision.epoch != message.epoch or bank in decision.transaction.banks
            require(is_party, f"I2 {bank} is sent decisions on its own payments only", (message, decision))
            status = self.gateway.coordinator.in_doubt_status(message.attempt, decision)
            require(
                status.commit is is_commit, "I8 an operator sees the same decision as a bank", (message, status)
            )
            for commit in (True, False):
                with suppress(heuristic.ResolutionError):
                    heuristic.check_resolution(commit, status, {}, decision)
                    require(False, "I3 an operator cannot resolve a decided transaction", (message, status))

    def _check_answer(self, call: Call, answer: Answer) -> None:
        asked, evidence = call.transaction, (call, answer)
        known = self.world.observer.decided.get(asked.key)
        if self.world.has_groups and group_checks.is_true_refusal(asked, call.legs, answer, self._list_used()):
            return
        require(not isinstance(answer, LegIdAsKey), "I38 only the ID of a leg is reserved", evidence)
        if isinstance(answer, Decided):
            require(answer.decision == known, "I6 a client receives the recorded outcome", evidence)
            require(
                as_requested(answer.decision.transaction) == asked,
                "I7 an outcome is returned only for identical fields",
                evidence,
            )
        elif isinstance(answer, IdempotencyConflict):
            used = known or self.gateway.coordinator.in_flight.get(asked.key)
            is_other = used is not None and answer.field in _differing_fields(
                as_requested(used.transaction), asked
            )
            require(is_other, "I7 an idempotency conflict names a field that differs", evidence)
        elif (asked.kind in GATEWAY_ONLY and not isinstance(answer, WrongClock)) or isinstance(answer, Superseded):
            self._check_superseded(asked, answer)
        else:
            # A later request of this batch may have been declined at once.
            is_new = (
                known is None or asked.key in self.result.effects.decisions
            ) and asked.key not in self.before.in_flight
            require(is_new, "I6 a started payment is never reported as not started", evidence)
        if isinstance(answer, BankUnavailable):
            is_unavailable = answer.bank in self._unavailable_banks().intersection(asked.banks)
            require(is_unavailable, "I10 a bank that is reported as unavailable is unavailable", evidence)
            require(
                not self._is_revoked_charge(asked), "I26 no bank is needed to decline a revoked charge", evidence
            )
        elif isinstance(answer, Overloaded):
            require(self._may_be_full(asked), "I10 no payment is rejected below capacity", evidence)
        elif isinstance(answer, BankUnknown):
            require(answer.bank not in BANKS, "I10 an unavailable bank is not reported as unknown", evidence)
            named = getattr(asked, answer.field.replace("account", "bank"))
            require(named == answer.bank, "I10 the error names the account whose bank is unknown", evidence)

    def _list_used(self) -> list[Transaction]:
        records = *self.world.observer.decided.values(), *self.gateway.coordinator.in_flight.values()
        return [record.transaction for record in records]

    def _is_revoked_charge(self, asked: Transaction) -> bool:
        """Return whether this is a charge whose mandate was revoked before this batch."""
        return asked.kind is Kind.CHARGE and any(
            each.kind is Kind.REVOCATION and each.mandate == asked.mandate
            for each in self.world.observer.list_committed()
            if each.key not in self.result.effects.decisions
        )

    def _check_superseded(self, asked: Transaction, answer: Answer) -> None:
        is_right = asked.kind in GATEWAY_ONLY and isinstance(answer, Superseded)
        require(is_right, "I27 only what came first stops a transaction that needs no bank", (asked, answer))
        assert isinstance(answer, Superseded)
        found = find_objections(asked, self.world.observer.list_committed(), self.before.now_ms * 1000)
        require(answer.reason in found, "I27 a transaction is superseded only with a true reason", (asked, answer))
        self.world.coverage.count(f"superseded: {answer.reason.name}")

    def _may_be_full(self, asked: Transaction) -> bool:
        """Return whether the gateway, or a bank of this payment, may have been at capacity during this batch."""
        in_flight = [pending.transaction for pending in self.gateway.coordinator.in_flight.values()]
        in_flight += [decision.transaction for decision in self.result.effects.decisions.values()]
        in_flight += [call.transaction for call, each in list_answers(self.result) if isinstance(each, Superseded)]
        fullest = max(sum(bank in transaction.banks for transaction in in_flight) for bank in asked.banks)
        return len(in_flight) >= self.world.capacity or fullest >= self.world.bank_capacity


def _differing_fields(known: Transaction, asked: Transaction) -> set[str]:
    """Return the names of the fields that differ, as clients know them."""
    names = [name for name in Transaction.__struct_fields__ if getattr(known, name) != getattr(asked, name)]
    differing = {name.removesuffix("_bank") for name in names}
    if known.kind is Kind.REQUEST:
        return {"description" if name == "memo" else name for name in differing}
    return {f"{name}_account" if name in ("payer", "payee") else name for name in differing}
