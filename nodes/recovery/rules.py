"""The rules of recovery. Like `nodes.core`, they do no IO and read no clock.

`rebuild_decisions` infers from the banks' ledgers the decisions that the gateway's commit log lacks:

    the banks' records of a transaction         the decision
    --------------------------------------  --------------------------------------------------------------
    posted at any of its banks              committed, because no bank posts without the decision
    held at all of its banks, in one epoch  unknown: it may have committed, and its initiator may know that
    anything else                           declined, because no attempt got all votes, or it was aborted

An unknown transaction stays in doubt until a heuristic decision (`nodes.core.heuristic`), and cannot be started
again under its id. The ledger of every bank that has a transaction is needed, because it may hold the only record.
Memos and vote times are lost, and so is a decline that reached no bank; such a transaction is
attempted again if it is resent. For lost windows, `recover_windows` restores what keeps a debt from being settled
twice.

`replay` rebuilds a bank's ledger by passing each decision, in order, to the bank's own rules again:

    decision   the bank's record             result
    ---------  ----------------------------  -------------------------------------------------
    committed  posted                        nothing
    committed  held for this attempt         posted
    committed  nothing, or an older attempt  held and posted
    committed  aborted, or a later attempt   `RecoveryError`
    committed  insufficient funds            `RecoveryError`: the opening balances differ
    declined   nothing, or held              aborted, so that a late prepare finds the abort
    declined   posted                        `RecoveryError`

That order is feasible, because the money that a transaction spends arrived through earlier decisions. Rebuilt
decisions must have the same property. Clocks cannot provide it, so `_merge_journals` derives it from the journals.
It also keeps an original before its follow-ups, because no bank accepts one before it has posted the original.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heappop, heappush, merge
from itertools import chain, groupby
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from interbank.money import format_amount
from nodes.core.heuristic import infer_transaction
from nodes.core.ledger import Entry, Hold, counterparty_bank
from nodes.core.models import (
    LOST_MEMO,
    UNKNOWN_USER,
    AttemptKey,
    Contradiction,
    Decision,
    DecisionMessage,
    IdempotencyKey,
    Kind,
    Outcome,
    Prepare,
    Reason,
    Record,
    Transaction,
    Vote,
)
from nodes.core.participant import Participant
from nodes.core.records import RECORDS_LOST, BankRecords
from nodes.core.settlement import Debt, Window, Windows, window_number
from nodes.core.totals import Flow, Flows
from nodes.core.validation import format_payment_id


class RecoveryError(Exception):
    """The database cannot be rebuilt. The message gives the cause and the remedy."""


# -- the gateway's decisions, from the banks' ledgers ---------------------------


class RebuiltRecords(Struct, frozen=True):
    """The gateway's lost records, as reconstructed from the banks' ledgers."""

    decisions: Iterable[Decision]
    """Oldest first, with sequences that continue the gateway's. It can be iterated once."""
    ended: Counter[Outcome]
    """The number of decisions by outcome."""
    unknown: Sequence[Contradiction]
    """The attempts that need a heuristic decision."""
    epoch: int
    """The newest epoch that any bank has seen."""
    settlements: Sequence[tuple[Transaction, bool]]
    """The settlements that committed or may have, each with whether it did."""


class Trace(Record, frozen=True):
    """A bank's ``record`` of the transaction with the ``key``, and its ``position`` in the merged journals."""

    key: IdempotencyKey
    position: int
    bank: str
    record: Entry | Hold


def trace_journals(banks: Sequence[BankRecords]) -> Iterator[Trace]:
    """Yield the entries and holds of all banks, in order of position. Raises `RecoveryError`."""
    return (Trace(record.key, at, bank, record) for at, (bank, record) in enumerate(_merge_journals(banks)))


def rebuild_decisions(
    traces: Iterable[Trace],
    last_sequence: int,
    banks: Sequence[BankRecords],
    sort: Callable[[Iterable[Decision]], Iterable[Decision]],
) -> RebuiltRecords:
    """Return the gateway's records of the transactions that it has lost. Raises `RecoveryError`.

    ``traces`` are all traces of those transactions, grouped by key in order of position. ``last_sequence`` is
    that of the gateway's newest decision. ``sort`` must read all of the decisions that it is given, which may not
    fit into memory, and return them ordered by sequence.
    """
    currencies = _currencies(banks)
    ended, unknown, epochs = Counter[Outcome](), list[Contradiction](), {0}
    settlements: list[tuple[Transaction, bool]] = []

    def decide() -> Iterator[Decision]:
        for key, group in groupby(traces, key=attrgetter("key")):
            history = _TransactionHistory(key, group)
            epochs.update(record.epoch for record in history.records())
            if history.posted:
                decision = history.commit()
            elif holds := history.held_everywhere():
                unknown.extend(
                    Contradiction(*hold.key, hold.epoch, f"{bank} holds it for epoch {hold.epoch}", RECORDS_LOST)
                    for bank, hold in holds.items()
                )
                if (transaction := infer_transaction(key, holds)).kind is Kind.SETTLEMENT:
                    settlements.append((transaction, False))
                continue
            else:
                decision = history.decline(currencies)
            ended[decision.outcome] += 1
            if decision.is_committed and decision.transaction.kind is Kind.SETTLEMENT:
                settlements.append((decision.transaction, True))
            yield decision

    decisions = sort(decide())
    numbered = (replace(each, sequence=number) for number, each in enumerate(decisions, last_sequence + 1))
    return RebuiltRecords(numbered, ended, unknown, max(epochs), settlements)


def settle_again(
    windows: Windows,
    cancelled: set[Debt],
    settlements: Sequence[tuple[Transaction, bool]],
    actor: str,
    now_us: int,
) -> list[Window]:
    """Return a record for each closed window whose debts are all ``cancelled``, and so had been settled."""
    # Windows are settled in order, so one without debts was settled if the settling of a later one has begun.
    reached = max([0, *(window_number(order) for order, _ in settlements), *(debt.window for debt in cancelled)])
    settled = []
    for window in (closed for closed in windows.closed.values() if not closed.settled_at_us):
        if window.number > reached or not cancelled.issuperset(window.debts()):
            break
        settled.append(replace(window, settled_at_us=now_us, settled_by=actor))
    return settled


def recover_windows(
    last: Window, settlements: Sequence[tuple[Transaction, bool]], actor: str, now_us: int
) -> list[Window]:
    """Return the windows that stand for those after ``last`` to which `RebuiltRecords.settlements` refer.

    Their ranges are empty, and their flows are what the settlements cancel, which leaves in the open window just
    what is still owed. One settled window stands for all lost ones. Only a window with a settlement in doubt stays
    apart and unsettled, so that settling it again completes it, however that is resolved.
    """
    lost = {each.reference: each for each, _ in settlements if window_number(each) > last.number}
    in_doubt = {window_number(each) for each, is_committed in settlements if not is_committed}
    highest = max(set(map(window_number, lost.values())) - in_doubt, default=0)
    flows: dict[int, Flows] = {}
    for transaction in lost.values():
        number = window_number(transaction) if window_number(transaction) in in_doubt else highest
        owed = flows.setdefault(number, {}).setdefault(transaction.payee_bank, {})
        owed.setdefault(transaction.payer_bank, Flow(transaction.currency)).gross_minor += transaction.amount_minor
    closed = Window(0, last.until, last.until, {}, last.closed_at_us, now_us, actor, is_recovered=True)
    settled = replace(closed, settled_at_us=now_us, settled_by=actor)
    return [
        replace(closed if each in in_doubt else settled, number=each, flows=flows[each]) for each in sorted(flows)
    ]


class _TransactionHistory:
    """All records of one transaction, by bank.

    The sequence of an inferred decision is the position of the record that shows how the transaction ended.
    """

    def __init__(self, key: IdempotencyKey, traces: Iterable[Trace]) -> None:
        self.posted: dict[str, Entry] = {}
        self._aborted: dict[str, Entry] = {}
        self._held: dict[str, Hold] = {}
        self._key = key
        self._position = 0
        for trace in traces:
            bank, record = trace.bank, trace.record
            if not self.posted:
                self._position = trace.position
            if isinstance(record, Hold):
                self._held[bank] = record
            elif record.outcome == Outcome.COMMITTED:
                self.posted[bank] = record
            else:
                self._aborted[bank] = record

    def records(self) -> Iterator[Entry | Hold]:
        """Yield the records of all banks."""
        return chain(self.posted.values(), self._aborted.values(), self._held.values())

    def held_everywhere(self) -> dict[str, Hold]:
        """Return the holds of the newest attempt on which all of its banks voted yes; empty if there is none."""
        for hold in sorted(self._held.values(), key=lambda hold: -hold.epoch):
            holds = self._holds_of(hold.epoch)
            others = map(counterparty_bank, (hold.debit_account, hold.credit_account))
            if all(other in holds for other in others if other):
                return holds
        return {}

    def commit(self) -> Decision:
        """Return the decision on a transaction that a bank has posted."""
        bank, entry = next(iter(self.posted.items()))
        transaction = infer_transaction(self._key, {**self.posted, **self._held})
        if transaction.payee == UNKNOWN_USER:
            other = next(each for each in transaction.banks if each != bank)
            raise RecoveryError(
                f"payment {format_payment_id(transaction.payment_id)} of {entry.initiator} is posted at {bank},"
                f" but {other} has neither posted it nor placed a hold for it, so that bank's database is an old"
                " copy; replace it with the newest copy or, if the newest copy is lost, restore all nodes from"
                " the same backup"
            )
        at_us = min(each.at_us for each in self.posted.values())
        return Decision(self._position, entry.epoch, transaction, Outcome.COMMITTED, Reason.NONE, at_us, at_us)

    def decline(self, currencies: dict[str, str]) -> Decision:
        """Return the decision on a transaction that cannot have committed. ``currencies`` is by bank."""
        if self._held:
            # Two attempts under one id can be different transactions, so holds of different epochs do not mix.
            transaction = infer_transaction(
                self._key, self._holds_of(max(hold.epoch for hold in self._held.values()))
            )
        else:
            bank = next(iter(self._aborted))
            transaction = Transaction(*self._key, bank, UNKNOWN_USER, bank, 0, currencies[bank], LOST_MEMO)
            if transaction.payer.startswith("@"):
                transaction = replace(transaction, payer=UNKNOWN_USER, other_initiator=transaction.payer)
        epoch = max(each.epoch for each in self.records())
        at_us = min(each.at_us for each in self.records())
        reason = next((entry.reason for entry in self._aborted.values() if entry.reason), Reason.ABORTED_BY_BANK)
        return Decision(self._position, epoch, transaction, Outcome.DECLINED, Reason(reason), at_us, at_us)

    def _holds_of(self, epoch: int) -> dict[str, Hold]:
        return {bank: hold for bank, hold in self._held.items() if hold.epoch == epoch}


def _currencies(banks: Sequence[BankRecords]) -> dict[str, str]:
    """Return each bank's currency. A bank without accounts gets that of another."""
    known = {bank.name: bank.accounts[0].currency for bank in banks if bank.accounts}
    return dict.fromkeys((bank.name for bank in banks), next(iter(known.values()), "")) | known


class _NextRecord(Record, frozen=True, order=True):
    """The record at which a bank's journal stands during the merge."""

    time: tuple[int, int]
    bank: str
    record: Entry | Hold


def _merge_journals(banks: Sequence[BankRecords]) -> Iterator[tuple[str, Entry | Hold]]:
    """Yield (bank, record) for the entries and holds of all banks, in an order consistent with every journal.

    A transaction between two banks is in both journals. The bank that reaches it first waits for the other, so
    that everything either did earlier comes first. If the other still has the hold, it reaches the transaction at
    the time of that hold. Timestamps order only those records that no journal orders.

    If a bank received a decision after later ones, the journals disagree and banks wait in a cycle. The payer's
    bank then goes first if possible: its money was available by then, and the payee's only arrives early.
    """
    journals = {bank.name: _records_by_time(bank) for bank in banks}
    ready: list[_NextRecord] = []
    waiting: dict[AttemptKey, _NextRecord] = {}
    passed: set[AttemptKey] = set()  # by one of its two banks, which did not wait for the other

    def advance(bank: str) -> None:
        record = next(journals[bank], None)
        if record is None:
            return
        other = counterparty_bank(record.debit_account) or counterparty_bank(record.credit_account)
        if other and other not in journals:
            raise RecoveryError(
                f"{bank} has payments with {other}, so the recovery also needs that bank's database"
            )
        attempt, current = record.attempt, _NextRecord(_time(record), bank, record)
        if attempt in waiting:
            heappush(ready, waiting.pop(attempt))
        elif attempt in passed:
            passed.remove(attempt)
        elif isinstance(record, Hold):
            passed.add(attempt)
        elif other:
            waiting[attempt] = current
            return
        heappush(ready, current)

    for name in journals:
        advance(name)
    while ready or waiting:
        if not ready:
            first = min(waiting, key=lambda key: (waiting[key].record.debit_account.startswith("@"), waiting[key]))
            heappush(ready, waiting.pop(first))
            passed.add(first)
        earliest = heappop(ready)
        yield earliest.bank, earliest.record
        advance(earliest.bank)


def _records_by_time(bank: BankRecords) -> Iterator[Entry | Hold]:
    entries = (entry for page in bank.entries() for entry in page if entry.payment_id)
    return merge(entries, sorted(bank.holds, key=_time), key=_time)


def _time(record: Entry | Hold) -> tuple[int, int]:
    """Order by epoch first, because a clock may have been set back between two starts."""
    return record.epoch, record.at_us


# -- a bank's ledger, from the gateway's decisions ------------------------------


def replay(participant: Participant, decision: Decision, recorded: Entry | None) -> bool:
    """Apply a decision to a bank's ledger again, and return whether it is a commit that the bank had lost.

    ``recorded`` is the bank's newest journal entry for the transaction, whose accounts must be cached. Holds that
    have no decision must be aborted first, because their money may have been spent since. Raises `RecoveryError`.
    """
    transaction = decision.transaction
    key, epoch, commit = transaction.key, decision.epoch, decision.is_committed
    hold = participant.ledger.holds.get(key)
    was_known = hold.epoch == epoch if hold else recorded is not None and recorded.outcome is Outcome.COMMITTED
    participant.start_batch({key: recorded} if recorded else {}, decision.decided_at_us)
    # The banks verified the initiator's consent when they voted.
    vote = participant.prepare(Prepare(transaction, epoch), has_consent=True, is_replay=True) if commit else None
    conflict = (
        vote if isinstance(vote, Contradiction) else participant.decide(DecisionMessage(*key, epoch, commit))
    )
    if conflict is None:
        return commit and not was_known
    cause = f"has a conflicting record: {conflict.recorded}"
    if isinstance(vote, Vote) and vote.reason and (recorded is None or recorded.epoch < epoch):
        reason = vote.reason.name.lower().replace("_", " ")
        cause = f"declines it now ({reason}): its accounts must start with their original opening balances"
    amount = f"{format_amount(transaction.amount_minor, transaction.currency)} {transaction.currency}"
    raise RecoveryError(
        f"payment {format_payment_id(transaction.payment_id)}, {amount}"
        f" from {transaction.payer}@{transaction.payer_bank} to {transaction.payee}@{transaction.payee_bank},"
        f" was {decision.outcome.name.lower()}, but"
        f" {participant.bank} {cause}"
    )
