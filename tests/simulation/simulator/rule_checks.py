"""Checks each batch against rules.py. The gateway and a bank are checked separately, since either hides the other.

The order of events within a batch is not visible from outside. A decline is compared with the records before its
own. A start or a yes vote leaves no record, so it must have been right at some moment of its batch.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from math import inf

from msgspec.structs import replace

from nodes.core.coordinator import Coordinator, Effects
from nodes.core.ledger import Entry, Hold
from nodes.core.models import (
    AttemptKey,
    Decision,
    IdempotencyKey,
    Kind,
    Outcome,
    Prepare,
    Reason,
    Transaction,
    Vote,
)
from nodes.core.settlement import window_number
from nodes.core.validation import validate_prepares
from tests.simulation.simulator import checkout_rules, rules
from tests.simulation.simulator.group_checks import list_siblings
from tests.simulation.simulator.network import API_KEY_LIMITS_MINOR, BANKS, CUSTOMERS, GATEWAY
from tests.simulation.simulator.oracle import fold, list_accounts, list_flows, read_journal, require
lazy from tests.simulation.simulator.world import World

_DAY_US = 86_400_000_000
_VETOES = {
    Reason.NOT_AUTHORIZED,
    Reason.EXCEEDS_REFUNDABLE,
    Reason.ABORTED_BY_BANK,
    Reason.REQUEST_ALREADY_PAID,
    Reason.MANDATE_CHARGE_LIMIT_EXCEEDED,
    Reason.MANDATE_PERIOD_LIMIT_EXCEEDED,
    Reason.MANDATE_EXPIRED,
}


class GatewayRuleChecks:
    """The checks of one epoch. ``started`` has the undecided transactions whose prepares were sent."""

    def __init__(self, coordinator: Coordinator, world: World) -> None:
        self.started: dict[IdempotencyKey, Transaction] = {}
        self._coordinator = coordinator
        self._world = world
        self._log: list[Decision] = []
        self._now_us = 0
        self._ends: list[int] = []
        """The last sequence of each closed window."""
        self._promised: dict[IdempotencyKey, tuple[float, int]] = {}
        """For each started transaction, the highest cap since its start, and the closed windows at its start."""

    def check(self, effects: Effects, now_us: int) -> None:
        """Check a batch, whose decisions the observer has recorded."""
        self._log = sorted(self._world.observer.decided.values(), key=lambda decision: decision.sequence)
        self._now_us = now_us
        self._ends = [window.until for window in self._coordinator.windows.closed.values()]
        new: dict[IdempotencyKey, Transaction] = {}
        for bank, prepares in effects.prepares.items():
            validate_prepares(bank, prepares)
            new |= {
                each.transaction.key: each.transaction
                for each in prepares
                if each.transaction.key not in self.started
            }
        # Approvals from different banks are in no order here. One that was started and has ended came first.
        self.started |= {key: new[key] for key in (*effects.decisions, *new) if key in new}
        self._check_periods(effects)
        for key, transaction in self.started.items():
            cap, closed = self._promised.get(key, (0, len(self._ends)))
            self._promised[key] = max(cap, self._coordinator.limiter.caps.get(transaction.payer_bank, inf)), closed
        moments = range(len(self._log) - len(effects.decisions), len(self._log) + 1)
        for transaction in new.values():
            self._check_start(transaction, moments)
        for key, decision in effects.decisions.items():
            if key in self.started:
                require(
                    decision.transaction == self.started[key], "I19 what is decided is what was prepared", decision
                )
                self._check_veto(decision)
                self._check_cap(decision)
                self._check_revoked(decision)
            elif decision.transaction.kind in checkout_rules.GATEWAY_ONLY:
                self._check_without_banks(decision, effects)
            elif legs := list_siblings(decision.transaction, (it.transaction for it in self._log)):
                self._check_unstarted_leg(decision, legs)
            elif decision.reason is not Reason.BANK_UNAVAILABLE:
                is_true = decision.reason in self._find_objections(decision)
                require(is_true, "I10 the gateway declines only with a true reason", decision)
        self.started = {key: each for key, each in self.started.items() if key not in effects.decisions}
        self._check_in_flight()
        self._check_totals()

    def _check_unstarted_leg(self, decision: Decision, legs: list[Transaction]) -> None:
        """Check that the leg would have exceeded a limit, together with the legs before it."""
        if decision.reason is not Reason.OTHER_LEG_DECLINED:
            count, started = legs.index(decision.transaction) + 1, self.started
            self.started = started | {leg.key: leg for leg in legs[:count]}
            found = self._find_exceeded(decision.transaction, decision.sequence - count, 0)
            self.started = started
            require(decision.reason in found, "I10 the gateway declines only with a true reason", decision)

    def _check_in_flight(self) -> None:
        revoked = {each.mandate for each in self._list_committed(len(self._log)) if each.kind is Kind.REVOCATION}
        for key, pending in self._coordinator.in_flight.items():
            transaction = pending.transaction
            is_revoked = transaction.kind is Kind.CHARGE and transaction.mandate in revoked
            require(not is_revoked, "I26 a revocation leaves no charge in flight", transaction)
            require(transaction.kind is not Kind.REVOCATION, "I27 a revocation waits for nothing", transaction)
            if key not in self.started:
                references = [each.reference for each in self.started.values() if each.reference]
                is_behind = transaction.reference in references
                require(is_behind, "I10 a follow-on waits only while another is in flight", transaction)
                if transaction.kind in (*checkout_rules.REQUEST_ENDINGS, Kind.CHARGE):
                    self._world.coverage.count(f"waits: {transaction.kind.name}")

    def _check_periods(self, effects: Effects) -> None:
        for prepare in [each for sent in effects.prepares.values() for each in sent]:
            if prepare.transaction.kind is Kind.CHARGE and prepare.consent:
                committed, accepted_at_us = self._list_committed(len(self._log)), prepare.consent.accepted_at_us
                is_right = checkout_rules.is_of_its_period(prepare.transaction, committed, accepted_at_us)
                require(is_right, "I26 a charge counts in the period in which it was accepted", prepare)

    def _check_revoked(self, decision: Decision) -> None:
        if decision.reason is Reason.MANDATE_REVOKED:
            is_true = decision.reason in self._find_objections(decision)
            require(is_true, "I26 a revocation declines only the charges of its mandate", decision)
            self._world.coverage.count("revocation: a started charge is declined")

    def _check_without_banks(self, decision: Decision, effects: Effects) -> None:
        transaction, moment = decision.transaction, decision.sequence - 1
        require(decision.is_committed, "I27 what needs no bank is recorded only if it commits", decision)
        sent = [each.key for messages in effects.decision_messages.values() for each in messages]
        require(transaction.key not in sent, "I27 no bank is sent what needs none", decision)
        if transaction.kind in checkout_rules.UNPAID:
            rivals = [each for each in self._list_started(moment) if each.reference == transaction.reference]
            require(not rivals, "I25 a cancellation or an expiry waits for the approval in flight", decision)

    def _list_committed(self, moment: int) -> list[Transaction]:
        return [each.transaction for each in self._log[:moment] if each.is_committed]

    def _list_started(self, moment: int) -> list[Transaction]:
        ended = {each.transaction.key for each in self._log[:moment]}
        return [transaction for key, transaction in self.started.items() if key not in ended]

    def _list_today(self, moment: int) -> list[Transaction]:
        midnight_us = self._now_us - (self._now_us - self._world.midnight_s * 1_000_000) % _DAY_US
        today = [each for each in self._log[:moment] if each.is_committed and each.decided_at_us >= midnight_us]
        return [each.transaction for each in today]

    def _sum_used(self, moment: int) -> Counter[str]:
        used = rules.sum_used(self._list_committed(moment), self._list_today(moment), self._list_started(moment))
        for closed in rules.sum_positions(self._log[:moment], self._ends)[:-1]:
            used.update(-closed)
        return used

    def _check_cap(self, decision: Decision) -> None:
        """Check what a cap promises, whatever formula the gateway uses. A lowered cap only stops the growth."""
        transaction, bank, moment = decision.transaction, decision.transaction.payer_bank, decision.sequence - 1
        cap, closed = self._promised.pop(transaction.key)
        if decision.reason is Reason.BANK_LIMIT_EXCEEDED:
            earlier = [
                leg for leg in list_siblings(transaction, self.started.values()) if leg.key < transaction.key
            ]
            moment -= len(earlier)
            is_true = closed < len(self._ends) and decision.reason in self._find_exceeded(transaction, moment, 0)
            require(is_true, "I10 a cap declines a started transfer only after a window has closed", decision)
        elif decision.is_committed and bank in rules.list_limited(transaction):
            # The banks have paid all debts of a window before the first of its settlements is requested.
            settlements = [each for each in self._list_committed(moment) if each.kind is Kind.SETTLEMENT]
            paid = max(map(window_number, settlements), default=0)
            before, after = (
                rules.find_worst_debit(bank, self._log[:end], self._ends, paid) for end in (moment, moment + 1)
            )
            claim = "I21 no order of closing, settling and capturing takes a bank over its cap"
            require(after <= max(cap, before), claim, (decision, after, cap))

    def _find_exceeded(self, transaction: Transaction, moment: int, added_minor: int) -> set[Reason]:
        limiter, used, found = self._coordinator.limiter, self._sum_used(moment), set()
        if transaction.kind is Kind.AUTHORIZATION:
            bank = transaction.payer_bank
            transfers = [each for each in self._list_started(moment) if each.kind is not Kind.AUTHORIZATION]
            sent_minor = rules.sum_used((), (), transfers)[bank]
            used[bank] -= min(0, rules.sum_positions(self._log[:moment], self._ends)[-1][bank] + sent_minor)
        if transaction.kind is Kind.CHARGE and transaction.payer in limiter.disabled:
            found.add(Reason.PAYER_DISABLED)
        is_purchase = transaction.kind in (
            Kind.PAYMENT,
            Kind.AUTHORIZATION,
            Kind.CAPTURE,
            Kind.MANDATE,
            Kind.CHARGE,
        )
        if is_purchase and transaction.payer in limiter.cashiers and transaction.payee in limiter.stalls:
            found.add(Reason.FLOAT_CANNOT_PAY_MERCHANT)
        if transaction.api_key_id:
            key, ordered = (
                (transaction.payer, transaction.api_key_id),
                self._list_today(moment) + self._list_started(moment),
            )
            used_minor = sum(each.amount_minor for each in ordered if (each.payer, each.api_key_id) == key)
            if used_minor + added_minor > API_KEY_LIMITS_MINOR.get(transaction.api_key_id, 0):
                found.add(Reason.API_KEY_LIMIT_EXCEEDED)
        legs = list_siblings(transaction, self.started.values()) or [transaction]
        for name in rules.list_limited(transaction):
            if name in limiter.caps and used[name] + added_minor > limiter.caps[name]:
                found.add(Reason.BANK_LIMIT_EXCEEDED)
            if limits := limiter.users.get(name):
                pairs = (
                    (limits.per_payment_minor, sum(leg.amount_minor for leg in legs)),
                    (limits.per_day_minor, used[name] + added_minor),
                )
                found |= {Reason.USER_LIMIT_EXCEEDED for most, total in pairs if most is not None and total > most}
        return found

    def _find_objections(self, decision: Decision) -> set[Reason]:
        """Follow-ons in flight are no reason: the gateway must wait for them."""
        transaction, moment = decision.transaction, decision.sequence - 1
        asked = replace(rules.as_requested(transaction), reference=transaction.reference)
        found = rules.find_objections(asked, self._list_committed(moment), self._now_us)
        return found | self._find_exceeded(transaction, moment, transaction.amount_minor)

    def _check_start(self, transaction: Transaction, moments: range) -> None:
        earlier = [*self.started.values()][: [*self.started].index(transaction.key)]
        found = []
        for moment in moments:
            in_flight = [each for each in self._list_started(moment) if each in earlier]
            found.append(
                rules.find_objections(transaction, self._list_committed(moment) + in_flight, self._now_us)
            )
        require(
            not all(found), "I19 the gateway starts only follow-ons that fit beside those in flight", transaction
        )
        exceeded = set.intersection(*[self._find_exceeded(transaction, moment, 0) for moment in moments])
        require(not exceeded, "I21 the gateway starts nothing that exceeds a limit", (transaction, exceeded))

    def _check_veto(self, decision: Decision) -> None:
        """On streams that keep their order, a bank knows all that a correct gateway knows about an original."""
        observer, reference = self._world.observer, decision.transaction.reference
        if not self._world.has_streams or reference is None or reference in observer.forged_references:
            return
        attempt = AttemptKey(*decision.transaction.key, decision.epoch)
        is_interrupted = any(attempt in each.checks.interrupted for each in self._world.institutions.values())
        is_right = decision.reason not in _VETOES or is_interrupted
        require(is_right, "I10 no bank rejects a follow-on that the gateway has rightly started", decision)

    def _check_totals(self) -> None:
        limiter, totals, end = self._coordinator.limiter, self._coordinator.totals, len(self._log)
        found = Counter({user: limiter.used_today_minor(user) for user in CUSTOMERS})
        found.update({bank: limiter.net_debit_minor(bank) for bank in BANKS})
        used = self._sum_used(end)
        wrong = {name: (each, used[name]) for name, each in found.items() if each != used[name]}
        if GATEWAY in self._coordinator.wrong_clocks:  # The next day may not have begun, and nothing starts.
            wrong = {name: amounts for name, amounts in wrong.items() if name in BANKS}
        require(not wrong, "I21 the use of each limit follows from the log and from what is in flight", wrong)
        is_right = list_flows(totals.flows) == rules.sum_flows(self._list_committed(end))
        require(is_right and totals.sequence == end, "I22 the totals follow from the log", totals)
        has_checkout = any(each.transaction.kind in checkout_rules.GATEWAY_ONLY for each in self._log)
        require(totals.has_checkout == has_checkout, "I22 the gateway knows whether anything may be due", totals)


class BankRuleChecks:
    """The checks of one batch, which began with ``held``, and with at least ``length`` entries in the journal."""

    def __init__(self, bank: str, held: Mapping[IdempotencyKey, Hold], length: int, world: World) -> None:
        self._bank = bank
        self._held = held
        self._has_own_ledger = bank in world.institutions
        self._journal = read_journal(world.disks[bank])
        self._moments = range(length, len(self._journal) + 1)

    def _list_posted(self, moment: int) -> list[Entry]:
        return [each for each in self._journal[:moment] if each.outcome == Outcome.COMMITTED]

    def _find_objections(self, prepare: Prepare, posted: Sequence[Entry]) -> set[Reason]:
        transaction, accounts = prepare.transaction, list_accounts(prepare.transaction, self._bank)
        assert prepare.consent is not None
        now_us = prepare.consent.accepted_at_us if transaction.kind in (Kind.EXPIRY, Kind.CHARGE) else None
        found = rules.find_objections(transaction, posted, now_us)
        if transaction.kind is Kind.CHARGE and not checkout_rules.is_of_its_period(
            transaction, posted, prepare.consent.accepted_at_us
        ):
            found.add(Reason.NOT_AUTHORIZED)
        if not checkout_rules.has_true_start(transaction, prepare.consent.accepted_at_us):
            found.add(Reason.NOT_AUTHORIZED)
        if transaction.reference and transaction.kind not in (Kind.SETTLEMENT, *checkout_rules.APPROVALS):
            key = transaction.mandate or transaction.reference
            original = [(each.debit_account, each.credit_account) for each in posted if each.key == key]
            if original != [accounts[:: -1 if transaction.kind is Kind.REFUND else 1]]:
                found.add(Reason.NOT_AUTHORIZED)
        if not self._has_own_ledger:
            found |= rules.find_existence_objections(transaction, *accounts, posted)
        return found | rules.find_status_objections(transaction, *accounts, posted)

    def check_yes(self, prepare: Prepare) -> None:
        """Check a yes vote. One that is repeated stands, whatever has happened since."""
        hold = self._held.get(prepare.transaction.key)
        if hold is None or hold.epoch != prepare.epoch:
            found = [self._find_objections(prepare, self._list_posted(moment)) for moment in self._moments]
            require(
                not all(found), f"I19 {self._bank} votes yes only on what its journal allows", (prepare, found)
            )

    def is_reason_true(self, vote: Vote, prepare: Prepare, prepares: Sequence[Prepare]) -> bool:
        """Return whether the journal, or a hold that may have existed during the batch, justifies a no vote."""
        transaction, (debit, credit) = prepare.transaction, list_accounts(prepare.transaction, self._bank)
        entry = next(each for each in self._journal if each.attempt == vote.attempt)
        posted = self._list_posted(entry.sequence)
        found = self._find_objections(prepare, posted)
        others = [(each, each.debit_account, each.credit_account) for each in self._held.values()]
        others += [(each.transaction, *list_accounts(each.transaction, self._bank)) for each in prepares]  # type: ignore[misc]
        others = [each for each in others if each[0].key != transaction.key]
        if rules.find_objections(transaction, [*posted, *[other for other, _, _ in others if other.reference]]):
            found.add(Reason.ABORTED_BY_BANK)
        if transaction.kind is Kind.OPEN and credit in [
            account for other, _, account in others if other.kind is Kind.OPEN
        ]:
            found.add(Reason.ABORTED_BY_BANK)
        if transaction.kind not in rules.WITHDRAW_PERMISSION:
            closing = {account for other, account, _ in others if other.kind is Kind.CLOSE}
            found |= {Reason.ACCOUNT_CLOSED for account in closing if account == debit}
            found |= {Reason.PAYEE_CANNOT_RECEIVE for account in closing if account == credit}
        if transaction.kind is Kind.CLOSE and (debit in fold(posted, ()) or debit in [each[2] for each in others]):
            found.add(Reason.ACCOUNT_NOT_EMPTY)
        return vote.reason in found

    def check_holds(self, holds: Collection[Hold]) -> None:
        """Check that no rule breaks if all holds commit."""
        posted, claim = self._list_posted(len(self._journal)), f"I19 the follow-ons at {self._bank} fit together"
        for hold in holds:
            others = [each for each in holds if each is not hold]
            # The gateway has decided each charge before the revocation, so its hold may outlast the termination.
            found = rules.find_objections(hold, [*posted, *others]) - {Reason.MANDATE_REVOKED}
            require(not found, claim, (hold, others))
        opened = [*rules.list_opened(posted), *[each.credit_account for each in holds if each.kind == Kind.OPEN]]
        require(len({*opened}) == len(opened), f"I24 no hold at {self._bank} opens an account again", opened)
        records: list[Entry | Hold] = [*posted, *holds]
        if closed := {each.debit_account for each in records if each.kind == Kind.CLOSE}:
            due = [each for each in holds if each.kind in (*rules.MOVE_MONEY, Kind.AUTHORIZATION)]
            used = closed & {*fold(posted, holds), *[each.credit_account for each in due]}
            require(not used, f"I20 an account at {self._bank} that is closed or closing is empty", used)
