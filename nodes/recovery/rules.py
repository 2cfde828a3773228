"""The rules of recovery. Like `nodes.core`, they perform no I/O and do not read the clock.

`rebuild_decisions` uses the banks' ledgers to infer the decisions that are missing from the gateway's commit log:

    the banks' records of a transaction         the decision
    --------------------------------------  --------------------------------------------------------------
    posted at any of its banks              committed, because no bank posts without the decision
    held at all of its banks, in one epoch  unknown: it may have committed, and its initiator may know that
    held, and the other ledger is lost      none, so that the client can send it again
    anything else                           declined, because no attempt got all votes, or it was aborted

A transaction with an unknown outcome stays in doubt until an operator makes a heuristic decision
(`nodes.core.heuristic`), and cannot be started again with the same ID. A commit that only one of its two banks has
recorded may be impossible to complete (`nodes.recovery.rescue`). Memos and the times of votes are lost. A
decline that never reached a bank is lost too, so that transaction is attempted again if the client resends it. For
lost settlement windows, `recover_windows` restores enough to prevent a debt from being settled twice.

`nodes.core.history.replay` succeeds because the money that a transaction spends arrived through earlier
decisions. Rebuilt decisions must have the same property. Timestamps cannot guarantee it, so `_merge_journals`
derives the order from the banks' journals. This order also places each original transaction before its
follow-ons, because a bank does not accept a follow-on until it has posted the original.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heappop, heappush, merge
from itertools import chain, groupby
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from nodes.core.heuristic import infer_transaction
from nodes.core.history.records import RECORDS_LOST, BankRecords
from nodes.core.ledger import Entry, Hold, counterparty_bank
from nodes.core.models import (
    LOST_MEMO,
    UNKNOWN_USER,
    AttemptKey,
    Contradiction,
    Decision,
    IdempotencyKey,
    Kind,
    Outcome,
    Reason,
    Record,
    Transaction,
)
from nodes.core.settlement import Debt, Window, Windows, window_number
from nodes.core.totals import Flow, Flows


class RebuiltRecords(Struct, frozen=True):
    """The gateway's lost records, as reconstructed from the banks' ledgers."""

    decisions: Iterable[Decision]
    """The rebuilt decisions, oldest first. They can be iterated only once, and must still be numbered."""
    ended: Counter[Outcome]
    """The number of rebuilt decisions with each outcome."""
    unknown: Sequence[Contradiction]
    """The attempts whose outcome cannot be inferred, and which therefore need a heuristic decision."""
    epoch: int
    """The newest epoch that any bank has seen."""
    settlements: Sequence[tuple[Transaction, bool]]
    """The settlements that committed or may have committed, each paired with True if it is known to have."""
    one_sided: int
    """The number of commits that only one bank confirms. Their payee may be `UNKNOWN_USER`."""
    undecided: Sequence[IdempotencyKey] = ()
    """The transactions that one bank holds, and of which only a lost ledger knew the rest."""


class Trace(Record, frozen=True):
    """One bank's ``record`` of the transaction identified by ``key``.

    ``position`` is the record's position in the merged journals of all banks.
    """

    key: IdempotencyKey
    position: int
    bank: str
    record: Entry | Hold


def trace_journals(banks: Sequence[BankRecords]) -> Iterator[Trace]:
    """Yield the journal entries and holds of all banks, merged into a single order."""
    return (Trace(record.key, at, bank, record) for at, (bank, record) in enumerate(_merge_journals(banks)))


def rebuild_decisions(
    traces: Iterable[Trace],
    banks: Sequence[BankRecords],
    sort: Callable[[Iterable[Decision]], Iterable[Decision]],
) -> RebuiltRecords:
    """Reconstruct the gateway's records of the transactions that it has lost.

    ``traces`` contains every trace of those transactions, grouped by key and ordered by position within each
    group. ``sort`` must consume all of the decisions that it receives, which may not fit in memory, and return
    them ordered by sequence number.
    """
    currencies, one_sided, undecided = _currencies(banks), 0, list[IdempotencyKey]()
    witnesses = {bank.name for bank in banks}
    ended, unknown, epochs = Counter[Outcome](), list[Contradiction](), {0}
    settlements: list[tuple[Transaction, bool]] = []

    def decide() -> Iterator[Decision]:
        nonlocal one_sided
        for key, group in groupby(traces, key=attrgetter("key")):
            history = _TransactionHistory(key, group)
            epochs.update(record.epoch for record in history.records())
            if history.posted:
                decision = history.commit(witnesses)
                one_sided += not history.confirms(decision.transaction)
            elif holds := history.held_everywhere():
                unknown.extend(
                    Contradiction(*hold.key, hold.epoch, f"{bank} holds it for epoch {hold.epoch}", RECORDS_LOST)
                    for bank, hold in holds.items()
                )
                if (transaction := infer_transaction(key, holds)).kind is Kind.SETTLEMENT:
                    settlements.append((transaction, False))
                continue
            elif history.held_with() - witnesses:
                undecided.append(key)
                continue
            else:
                decision = history.decline(currencies)
            ended[decision.outcome] += 1
            if decision.is_committed and decision.transaction.kind is Kind.SETTLEMENT:
                settlements.append((decision.transaction, True))
            yield decision

    decisions = sort(decide())
    return RebuiltRecords(decisions, ended, unknown, max(epochs), settlements, one_sided, undecided)


def settle_again(
    windows: Windows,
    cancelled: set[Debt],
    settlements: Sequence[tuple[Transaction, bool]],
    actor: str,
    now_us: int,
) -> list[Window]:
    """Return a settled version of each closed window whose debts are all in ``cancelled``.

    Such a window must have been settled during the lost part of the history.
    """
    # A window without debts leaves no trace. It counts as settled if the settling of a later one has begun.
    reached = max([0, *(window_number(order) for order, _ in settlements), *(debt.window for debt in cancelled)])
    return [
        replace(window, settled_at_us=now_us, settled_by=actor)
        for window in windows.closed.values()
        if not window.settled_at_us and window.number <= reached and cancelled.issuperset(window.debts())
    ]


def recover_windows(
    last: Window, settlements: Sequence[tuple[Transaction, bool]], actor: str, now_us: int
) -> list[Window]:
    """Return replacements for the lost windows after ``last`` that `RebuiltRecords.settlements` refer to.

    A replacement window covers no decisions. Its flows are the amounts that the settlements paid, so that the open
    window is left with exactly the amounts that are still owed. A single settled window replaces each run of lost
    windows, except that a window with an in-doubt settlement is kept separate and unsettled. Settling that window
    again completes it, however the in-doubt settlement is resolved.
    """
    lost = {each.reference: each for each, _ in settlements if window_number(each) > last.number}
    in_doubt = {window_number(each) for each, is_committed in settlements if not is_committed}
    replaced_by: dict[int, int] = {}
    for is_in_doubt, run in groupby(sorted(map(window_number, lost.values())), in_doubt.__contains__):
        numbers = list(run)
        replaced_by |= {number: number if is_in_doubt else numbers[-1] for number in numbers}
    flows: dict[int, Flows] = {}
    for transaction in lost.values():
        number = replaced_by[window_number(transaction)]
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

    def confirms(self, transaction: Transaction) -> bool:
        """Return whether each bank of the result of `commit` has posted or holds it with the same terms."""
        return transaction.payee != UNKNOWN_USER and {*self.posted, *self._held} >= set(transaction.banks)

    def held_with(self) -> set[str]:
        """Return the other banks that the holds refer to."""
        accounts = (name for hold in self._held.values() for name in (hold.debit_account, hold.credit_account))
        return set(filter(None, map(counterparty_bank, accounts)))

    def held_everywhere(self) -> dict[str, Hold]:
        """Return the holds of the newest attempt on which all of its banks voted yes; empty if there is none."""
        for hold in sorted(self._held.values(), key=lambda hold: -hold.epoch):
            holds = self._holds_of(hold.epoch)
            others = map(counterparty_bank, (hold.debit_account, hold.credit_account))
            if all(other in holds for other in others if other):
                return holds
        return {}

    def commit(self, witnesses: set[str]) -> Decision:
        """Return the decision on a transaction that a bank has posted.

        No bank is believed against another. If one of the transaction's banks is among the ``witnesses``, but has
        no record of it or other terms, the payee is therefore `UNKNOWN_USER`, which drops the transaction.
        """
        entry = next(iter(self.posted.values()))
        records: dict[str, Entry | Hold] = {**self.posted, **self._held}
        # `infer_transaction` takes the terms from the first record.
        transaction, *others = (infer_transaction(self._key, {bank: records[bank]} | records) for bank in records)
        if any(other != transaction for other in others) or records.keys() != witnesses & set(transaction.banks):
            transaction = replace(transaction, payee=UNKNOWN_USER)
        at_us = min(each.at_us for each in self.posted.values())
        return Decision(self._position, entry.epoch, transaction, Outcome.COMMITTED, Reason.NONE, at_us, at_us)

    def decline(self, currencies: dict[str, str]) -> Decision:
        """Return the decision on a transaction that cannot have committed. ``currencies`` is by bank."""
        if self._held:
            # Two attempts under one ID can be different transactions, so holds of different epochs do not mix.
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
        attempt, current = record.attempt, _NextRecord(_time(record), bank, record)
        if attempt in waiting:
            heappush(ready, waiting.pop(attempt))
        elif attempt in passed:
            passed.remove(attempt)
        elif isinstance(record, Hold):
            passed.add(attempt)
        elif other in journals:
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
