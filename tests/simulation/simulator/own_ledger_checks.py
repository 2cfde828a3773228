"""Checks a bank with its own ledger: each transfer, each call, each vote, and the balances in the end.

What a transaction must do in the ledger is stated again here, without `nodes.core.own_ledger.transfers`.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, cast
from uuid import UUID

from msgspec import json

from interbank import connector
from interbank.connector import CLEARING, SETTLEMENT, SUSPENSE, UNAPPLIED, Transfer
from nodes.bank.batch import Received, Response, StreamOpened
from nodes.core.ledger import Entry, Hold
from nodes.core.models import AttemptKey, Kind, Prepare, Reason, Transaction, Vote, VoteKind
from nodes.core.own_ledger import outbox
from nodes.core.own_ledger import participant as own_ledger
from nodes.core.own_ledger.outbox import Follow, Row
from nodes.core.own_ledger.participant import Call, Completion, Lookup
from tests.simulation.simulator import rules
from tests.simulation.simulator.bank_checks import BankBatchChecks
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import USERS
from tests.simulation.simulator.oracle import require
from tests.simulation.simulator.rule_checks import BankRuleChecks
lazy from tests.simulation.simulator.institution import SimulatedLedger
lazy from tests.simulation.simulator.own_ledger_bank import OwnLedgerBank
lazy from tests.simulation.simulator.world import World

_DEBITED = Kind.PAYMENT, Kind.REFUND, Kind.CHARGE, Kind.AUTHORIZATION
_MANAGED = Kind.DEPOSIT, Kind.WITHDRAWAL, Kind.FREEZE, Kind.UNFREEZE, Kind.CLOSE
_WAIT_MAX_US, _BACKLOG_AGE_MAX_US = 1_000_000, 5_000_000
_IN_PLACE_OF = " in place of "
_PAYERS_REASONS = {
    "insufficient_funds": Reason.INSUFFICIENT_FUNDS,
    "account_not_found": Reason.PAYER_ACCOUNT_NOT_FOUND,
    "account_frozen": Reason.ACCOUNT_FROZEN,
    "account_closed": Reason.ACCOUNT_CLOSED,
    "currency_mismatch": Reason.CURRENCY_MISMATCH,
    "declined": Reason.DECLINED_BY_BANK,
}


def read_rows(disk: Disk) -> dict[str, Row]:
    """Return the rows of a node's outbox, by the ids of their transfers."""
    return {key: json.decode(text, type=Row) for key, text in disk.rows("SELECT key, record FROM outbox") if key}


def _read_reference(transfer: Transfer) -> tuple[AttemptKey | None, str]:
    """Return the attempt and the step that a reference states. A correction has no attempt."""
    if transfer.reference.startswith("correction"):
        return None, "correction"
    payment_id, initiator, epoch, step, *_ = transfer.reference.split()
    return AttemptKey(UUID(payment_id).bytes, initiator, int(epoch)), step


class LedgerChecks:
    """The checks of what happens in one institution's ledger, and the evidence about it."""

    def __init__(self, bank: str, world: World) -> None:
        self.disturbances = 0
        """The number of restores, corrections and breaches of the contract."""
        self.may_stop = False
        """Whether there has been a disturbance that no correction has repaired."""
        self.prepares: dict[AttemptKey, Prepare] = {}
        self.debited: set[AttemptKey] = set()
        self.in_suspense_minor = Counter[AttemptKey]()
        self.active: set[tuple[AttemptKey, str]] = set()
        """The accounts that the ledger has shown as active for an attempt."""
        self.reasons: set[tuple[AttemptKey, Reason]] = set()
        """What the ledger has said against each attempt."""
        self.interrupted: set[AttemptKey] = set()
        """The attempts whose debit a starting node has found in its outbox."""
        self._bank, self._world = bank, world

    def disturb(self) -> None:
        """Record something after which the node may stop, and suspense may be wrong until it is corrected."""
        self.disturbances, self.may_stop = self.disturbances + 1, True

    def is_superseded(self, attempt: AttemptKey) -> bool:
        """Return whether the bank was ever asked to prepare a newer epoch of that transaction."""
        return any(each.key == attempt.key and each.epoch > attempt.epoch for each in self.prepares)

    def looked_up(self, call: Lookup, accounts: Sequence[connector.Account]) -> None:
        """Record the answer to a lookup."""
        statuses = {each.name: each.status for each in accounts}
        for attempt in call.attempts:
            transaction = self.prepares[attempt].transaction
            for name in self.list_looked_up(transaction):
                is_payer = (name, self._bank) == (transaction.payer, transaction.payer_bank)
                if name not in statuses:
                    reason = Reason.PAYER_ACCOUNT_NOT_FOUND if is_payer else Reason.PAYEE_ACCOUNT_NOT_FOUND
                elif transaction.currency != "INR":
                    reason = Reason.CURRENCY_MISMATCH
                elif statuses[name] != "active":
                    reason = (
                        _PAYERS_REASONS[f"account_{statuses[name]}"] if is_payer else Reason.PAYEE_CANNOT_RECEIVE
                    )
                else:
                    self.active.add((attempt, name))
                    continue
                self.reasons.add((attempt, reason))

    def list_looked_up(self, transaction: Transaction) -> list[str]:
        """Return the customers here whose accounts must be active, and whom no debit shows to be."""
        if transaction.kind in (*rules.WITHDRAW_PERMISSION, Kind.SETTLEMENT):
            return []
        is_payer_due = transaction.payer_bank == self._bank and transaction.kind not in _DEBITED
        return [transaction.payer] * is_payer_due + [transaction.payee] * (transaction.payee_bank == self._bank)

    def check_content(self, transfer: Transfer, ledger: SimulatedLedger) -> None:
        """Check a transfer that has reached the ledger."""
        first, _ = ledger.answered.get(transfer.id, (transfer, None))
        require(first == transfer, "I28 an id always has the same content", (first, transfer))

    def answered(self, transfer: Transfer, refusal: str | None, ledger: SimulatedLedger, *, is_late: bool) -> None:
        """Check and record the first answer for a transfer. It ``is_late`` if no leader waits for it."""
        attempt, step = _read_reference(transfer)
        is_own = transfer.debit not in USERS and transfer.credit not in USERS and step != "hold"
        if (is_late and self.disturbances) or (is_own and refusal == "declined"):
            self.disturb()
        if attempt is None:
            return
        if step == "hold" and refusal:
            self.reasons.add((attempt, _PAYERS_REASONS[refusal]))
        elif step == "hold":
            self.debited.add(attempt)
            self.in_suspense_minor[attempt] += transfer.amount_minor
        elif not (refusal or self.disturbances):
            self._check_ending(transfer, attempt, ledger)

    def _check_ending(self, transfer: Transfer, attempt: AttemptKey, ledger: SimulatedLedger) -> None:
        transaction, decided = self.prepares[attempt].transaction, self._world.observer.decided
        decision = decided.get(attempt.key)
        is_committed = decision is not None and decision.is_committed and decision.epoch == attempt.epoch
        original, _, customer = transfer.reference.partition(_IN_PLACE_OF)
        if customer:
            refused = [each.credit for each, no in ledger.answered.values() if no and each.reference == original]
            require(refused == [customer], "I28 unapplied gets only what an account has refused", transfer)
        is_return = transfer.debit == SUSPENSE and (customer or transfer.credit) == transaction.payer
        is_reversal = is_return and transaction.kind in _DEBITED
        require(is_committed != is_reversal, "I28 money moves on after a commit, and back otherwise", transfer)
        if transfer.debit == SUSPENSE:
            if transaction.kind in rules.ENDED and transaction.reference:
                attempt = AttemptKey(*transaction.reference, decided[transaction.reference].epoch)
            self.in_suspense_minor[attempt] -= transfer.amount_minor
            claim = "I28 nothing leaves suspense that was not put there for that attempt"
            require(self.in_suspense_minor[attempt] >= 0, claim, transfer)


class CallChecks:
    """The checks of one process: when it calls the ledger, and that it forgets no attempt which waits."""

    def __init__(self, bank: OwnLedgerBank, world: World) -> None:
        self.was_stopped = False
        self.rows: dict[str, Row] = {}
        """The unanswered rows before the batch."""
        self.since_us: dict[AttemptKey, int] = {}
        """When each attempt that waited before the batch began to."""
        self._bank, self._world, self._evidence = bank, world, bank.institution.checks
        self._evidence.interrupted |= {
            row.hold.attempt for row in bank.participant.outbox.unanswered.values() if row.hold
        }
        self._streams: dict[AttemptKey, object] = {}
        self._earlier_credits: dict[AttemptKey, set[str]] = {}
        self._is_verified = self._is_follow_recent = False
        self._applied: set[str] = set()
        """The transfers of this generation that the node knows to be applied."""
        self._followed: tuple[Follow, SimulatedLedger, set[str]] | None = None
        """The latest call for the list, with the ledger and ``_applied`` of that moment."""
        self._forgotten: set[str] = set()
        self._open = Counter[type]()
        self._now_us = 0
        self._messages: list[Received] = []

    def begin_batch(
        self, messages: list[Received | StreamOpened], completions: list[Completion], now_us: int
    ) -> None:
        """Record the state before a batch, and its events."""
        participant, self._now_us = self._bank.participant, now_us
        self.was_stopped, self.rows = bool(participant.outbox.link.stopped), dict(participant.outbox.unanswered)
        if self.was_stopped:  # A correction drops all attempts that wait.
            self._applied = set()
            self.since_us = {each: at_us for each, at_us in self.since_us.items() if participant.is_waiting(each)}
        self._messages = [each for each in messages if isinstance(each, Received)]
        for message in self._messages:
            for prepare in message.prepares:
                attempt = AttemptKey(*prepare.transaction.key, prepare.epoch)
                self._evidence.prepares[attempt], self._streams[attempt] = prepare, message.stream
        for each in completions:
            self._open[type(each.call)] -= 1
            answers = [item for item in each.result if isinstance(item, connector.Answer)]
            self._applied |= {answer.id for answer in answers if not answer.refusal and answer.id in self.rows}
            if each.error:
                self._is_verified = self._is_follow_recent = False
            elif isinstance(each.call, Follow) and len(each.result) < outbox.PAGE:
                self._is_verified |= self._is_follow_recent
                assert self._followed is not None
                call, ledger, applied = self._followed
                if (
                    ledger is self._bank.institution.ledger
                    and call.generation == participant.outbox.link.generation
                ):
                    self._forgotten = applied.difference(transfer.id for transfer in ledger.applied)

    def end_batch(self, responses: list[Response], calls: list[Call]) -> None:
        """Check a committed batch before it makes its calls."""
        bank, name = self._bank, self._bank.name
        link = bank.participant.outbox.link
        forgotten, self._forgotten = self._forgotten, set()
        require(link.stopped or not forgotten, f"I31 {name} stops once the list shows a restore", len(forgotten))
        for call in calls:
            self._open[type(call)] += 1
            if isinstance(call, Follow):
                self._followed = call, bank.institution.ledger, set(self._applied)
                self._is_follow_recent = True
                continue
            require(not link.stopped, f"I31 {name} orders nothing while it is stopped", call)
            require(self._is_verified, f"I31 {name} reads the ledger's list after a start or a failure", call)
            size = len(call.names if isinstance(call, Lookup) else call)
            is_bounded = self._open[type(call)] <= own_ledger.CALLS_MAX and size <= outbox.PAGE
            require(is_bounded, f"I30 {name} limits the number and the size of its calls", call)
        if not bank.is_deposed:
            require(not link.stopped or self._evidence.may_stop, f"I31 {name} stops only with a cause", link)
            stored = read_rows(self._world.disks[name])
            waited = self._check_waiting(responses, stored)
            for call in calls:
                if isinstance(call, list):
                    self._check_transfers(call, stored, waited)

    def _check_waiting(self, responses: list[Response], stored: dict[str, Row]) -> dict[AttemptKey, int]:
        """Return since when the attempts wait that still do."""
        name, evidence, participant = self._bank.name, self._evidence, self._bank.participant
        voted = {vote.attempt for response in responses for vote in response.votes}
        for response in [each for each in responses if not each.number]:
            is_right = all(self._streams[vote.attempt] == response.stream for vote in response.votes)
            require(is_right, f"I29 {name} votes on the stream that has asked last", response)
        asked = [
            AttemptKey(*each.transaction.key, each.epoch)
            for message in self._messages
            for each in message.prepares
        ]
        aborts = [each for message in self._messages for each in message.decisions if not each.commit]
        waiting = {}
        for attempt in dict.fromkeys([*self.since_us, *asked]):
            is_aborted = any(each.key == attempt.key and each.epoch >= attempt.epoch for each in aborts)
            if participant.is_waiting(attempt):
                require(not is_aborted, f"I29 {name} stops waiting for an attempt that is aborted", attempt)
                waiting[attempt] = self.since_us.get(attempt, self._now_us)
            elif not (attempt in voted or is_aborted or evidence.is_superseded(attempt) or evidence.disturbances):
                require(False, f"I29 {name} votes on each prepare that is not aborted or superseded", attempt)
        debits = {row.hold.attempt for row in stored.values() if row.hold}
        unanswered = [row for key, row in self.rows.items() if key in stored and not stored[key].is_applied]
        for attempt, since_us in waiting.items():
            is_late = self._now_us - since_us >= _WAIT_MAX_US and attempt not in debits
            require(not is_late, f"I30 {name} declines what has waited a second without a debit", attempt)
            if attempt not in self.since_us:
                is_behind = self.is_behind(unanswered) and not evidence.disturbances
                require(not is_behind, f"I30 {name} votes no while its outbox is too long or too old", attempt)
                payer = evidence.prepares[attempt].transaction.payer
                self._earlier_credits[attempt] = {
                    row.transfer.id for row in unanswered if row.transfer.credit == payer
                }
        self.since_us = waiting
        return waiting

    def is_behind(self, rows: Sequence[Row]) -> bool:
        """Return whether these unanswered rows are too many or too old."""
        is_old = any(self._now_us - row.at_us >= _BACKLOG_AGE_MAX_US for row in rows)
        return is_old or len(rows) >= own_ledger.BACKLOG_MAX

    def _check_transfers(
        self, call: list[Transfer], stored: dict[str, Row], waited: dict[AttemptKey, int]
    ) -> None:
        name, answered = self._bank.name, self._bank.institution.ledger.answered
        for index, transfer in enumerate(call):
            row = stored.get(transfer.id)
            require(row and row.transfer == transfer, f"I28 {name} stores a transfer before it calls", transfer)
            attempt, step = _read_reference(transfer)
            if attempt is None or step != "hold" or transfer.id in self.rows:
                continue
            is_due = self._now_us - waited.get(attempt, -_WAIT_MAX_US) < _WAIT_MAX_US
            require(is_due, f"I30 {name} debits nothing that is aborted or has waited a second", transfer)
            overtaken = self._earlier_credits[attempt] - answered.keys() - {each.id for each in call[:index]}
            is_in_order = not overtaken or self._evidence.disturbances
            require(is_in_order, f"I30 a debit at {name} follows the earlier credits to its account", transfer)


class OwnLedgerBatchChecks(BankBatchChecks):
    """The checks of any bank's batch, for one whose votes may come later and may rest on the ledger's answers."""

    __slots__ = ()

    @property
    def _node(self) -> OwnLedgerBank:
        return cast("OwnLedgerBank", self.bank)

    @property
    def _evidence(self) -> LedgerChecks:
        return self._node.institution.checks

    @property
    def prepares(self) -> list[Prepare]:
        """Those of this batch, and those that were waiting before it."""
        return [*super().prepares, *(self._evidence.prepares[each] for each in self._node.call_checks.since_us)]

    def _check_yes(self, vote: Vote) -> None:
        super()._check_yes(vote)
        self._check_backing(vote.attempt)

    def _check_holds(self) -> None:
        super()._check_holds()
        name, evidence = self.bank.name, self._evidence
        for key, hold in self.bank.ledger.holds.items():
            is_debited = hold.kind in _DEBITED and hold.debit_account in USERS
            if hold != self.held.get(key):
                self._check_backing(hold.attempt)
                needs_ledger = is_debited or evidence.list_looked_up(evidence.prepares[hold.attempt].transaction)
                is_stopped = self._node.call_checks.was_stopped
                require(not (needs_ledger and is_stopped), f"I31 {name} votes no while it is stopped", hold)
            if is_debited and not evidence.disturbances:
                is_there = evidence.in_suspense_minor[hold.attempt] == hold.amount_minor
                require(is_there, f"I29 suspense has the money of each hold at {name}", hold)

    def _check_backing(self, attempt: AttemptKey) -> None:
        name, evidence = self.bank.name, self._evidence
        transaction = evidence.prepares[attempt].transaction
        require(transaction.kind not in _MANAGED, f"I29 {name} declines what its institution manages", attempt)
        if transaction.kind in _DEBITED and transaction.payer_bank == name:
            require(attempt in evidence.debited, f"I29 {name} holds and votes yes only after the debit", attempt)
        is_active = all((attempt, each) in evidence.active for each in evidence.list_looked_up(transaction))
        require(is_active, f"I29 {name} holds and votes yes only for active accounts", attempt)

    def _is_justified(self, vote: Vote, ruled: BankRuleChecks | None) -> bool:
        is_over = vote.attempt in self._evidence.interrupted or self._evidence.is_superseded(vote.attempt)
        return (is_over and vote.kind is VoteKind.ABORTED) or super()._is_justified(vote, ruled)

    def _is_reason_true(self, vote: Vote, transaction: Transaction) -> bool:
        calls, box = self._node.call_checks, self._node.participant.outbox
        match vote.reason:
            case Reason.MANAGED_BY_BANK:
                return transaction.kind in _MANAGED
            case Reason.BALANCE_LIMIT_EXCEEDED:
                return self._is_past_ceiling(transaction)
            case Reason.CURRENCY_MISMATCH:
                return transaction.currency != "INR"
            case Reason.BANK_UNAVAILABLE:
                has_waited = self.now_us - calls.since_us.get(vote.attempt, self.now_us) >= _WAIT_MAX_US
                # A row that the batch has added cannot have been answered yet.
                is_behind = calls.is_behind([*(calls.rows | box.unanswered).values()])
                return bool(
                    has_waited or is_behind or box.link.stopped or vote.attempt in self._evidence.interrupted
                )
        return (vote.attempt, vote.reason) in self._evidence.reasons

    def _check_completeness(self) -> None:
        """`CallChecks` knows which votes are due."""
        acknowledged = [each for each in self.answers if each.number or each.stream is None or not each.votes]
        is_right = len(acknowledged) == len(self.events)
        require(is_right, f"I10 {self.bank.name} acknowledges each message at once", self.answers)

    def _may_end(self, hold: Hold | Vote) -> bool:
        return super()._may_end(hold) or self._evidence.is_superseded(hold.attempt)


def check_balances(
    bank: str,
    ledger: SimulatedLedger,
    committed: Sequence[tuple[Transaction | Entry, str, str]],
    holds: Iterable[Hold] = (),
) -> None:
    """Check every account of a ledger against the other business and the commits, each with its two accounts."""
    expected = Counter(ledger.cash_minor)

    def move(debit: str, credit: str, amount_minor: int) -> None:
        for name, sign in ((debit, -1), (credit, 1)):
            own = SETTLEMENT if name.startswith("@paid-in") else CLEARING
            expected[name if name in (*USERS, SUSPENSE) else own] += sign * amount_minor

    records: list[Any] = [each for each, _, _ in committed]
    unended = rules.list_open(records)
    for record, debit, credit in committed:
        if record.kind in rules.MOVE_MONEY:
            move(debit, credit, record.amount_minor)
        elif record in unended and debit in USERS:
            move(debit, SUSPENSE, record.amount_minor)
    for hold in holds:
        if hold.kind in _DEBITED and hold.debit_account in USERS:
            move(hold.debit_account, SUSPENSE, hold.amount_minor)
    for transfer in ledger.applied:
        if customer := transfer.reference.partition(_IN_PLACE_OF)[2]:
            amount_minor = transfer.amount_minor * (1 if transfer.credit == UNAPPLIED else -1)
            expected.update({customer: -amount_minor, UNAPPLIED: amount_minor})
    wrong = {name: (minor, expected[name]) for name, minor in ledger.balances.items() if minor != expected[name]}
    require(not wrong, f"I32 every account in the ledger of {bank} is exact", wrong)
