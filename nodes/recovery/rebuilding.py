"""Rebuilds the gateway's records from the banks' books, after they were lost or replaced by an old copy.

Nothing is invented. A bank's records are evidence of what was decided:

    ====================================  ==========================================================
    what banks have of a payment          what was decided
    ====================================  ==========================================================
    posted at any of its banks            committed: no bank posts without the decision
    held at all of its banks, one epoch   unknown: it may have committed, and its payer may know
    anything else                         declined: no attempt got all votes, or it was aborted
    ====================================  ==========================================================

Unknown payments stay in doubt until an operator settles them (`nodes.core.heuristic`), and do not
begin again under their ids; the operator's decision then takes its payment from what the banks hold.
The books of every bank that has paid are needed: a missing one may hold the only trace. What left no
trace at any bank is lost: memos, and payments declined before any bank had heard of them. Those are attempted
afresh if they are sent again.

Rebuilt decisions are in an order in which every bank could have carried them out, since
`nodes.recovery.replaying` rebuilds a bank's books from them. No clock tells that order, because clocks differ
and are set back, but each bank's journal does: money had arrived there before it was promised on
(`_read_side_by_side`).
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from heapq import heappop, heappush, merge
from itertools import chain, groupby
from operator import itemgetter
from typing import Any

from nodes.core.heuristic import infer_payment
from nodes.core.ledger import Entry, Hold, counterparty_bank
from nodes.core.models import (
    LOST_MEMO,
    UNKNOWN_USER,
    Contradiction,
    Decision,
    Outcome,
    Payment,
    PaymentKey,
    Reason,
    TransactionKey,
)
from nodes.core.records import RECORDS_LOST, BankRecords, RebuiltRecords, payment_entries
from nodes.core.validation import format_payment_id


class Unrecoverable(Exception):
    """The books are not sufficient; the message says why, and what is missing."""


Sort = Callable[..., Iterable[Any]]
"""Called like `sorted`, with ``key``: years of history do not fit into memory."""

_Due = tuple[tuple[int, int], str, Entry | Hold]
"""A time, a bank, and the next of its records."""

_Trace = tuple[PaymentKey, int, str, Entry | Hold | None]
"""A payment, a bank and its record of the payment, with the place of that record among those of all banks.

The record is None for a payment that the gateway still knows.
"""


def rebuild(
    known: Iterable[PaymentKey], last_sequence: int, banks: Sequence[BankRecords], sort: Sort = sorted
) -> RebuiltRecords:
    """Return what the gateway must have on record of all payments that are not ``known`` to it.

    ``last_sequence`` is that of its newest decision. Raises `Unrecoverable`.
    """
    deciding = _Deciding(banks)
    traces = sort(_gather(known, banks), key=itemgetter(0))
    decisions = sort(deciding.decide_all(traces), key=itemgetter(0))
    numbered = (each._replace(sequence=number) for number, each in enumerate(decisions, last_sequence + 1))
    return RebuiltRecords(numbered, deciding.ended, deciding.unknown, deciding.epoch)


class _Evidence:
    """All records of one payment, by bank. ``place`` is that of the first record that shows how it ended."""

    def __init__(self, traces: Iterable[_Trace]) -> None:
        self.place = 0
        self.posted: dict[str, Entry] = {}
        self.aborted: dict[str, Entry] = {}
        self.held: dict[str, Hold] = {}
        self.is_known = False
        for _, place, bank, found in traces:
            if not self.posted:
                self.place = place
            if found is None:
                self.is_known = True
            elif isinstance(found, Hold):
                self.held[bank] = found
            elif found.outcome == Outcome.COMMITTED:
                self.posted[bank] = found
            else:
                self.aborted[bank] = found

    def all(self) -> Iterator[Entry | Hold]:
        """Yield the records of all banks."""
        return chain(self.posted.values(), self.aborted.values(), self.held.values())


class _Deciding:
    """Decides payment by payment from the banks' records, and keeps totals."""

    def __init__(self, banks: Sequence[BankRecords]) -> None:
        self.ended = Counter[Outcome]()
        self.unknown: list[Contradiction] = []
        self.epoch = 0
        self._currencies = _find_currencies(banks)

    def decide_all(self, traces: Iterable[_Trace]) -> Iterator[Decision]:
        """Yield the decisions, each with its place for a sequence; ``traces`` must be grouped by payment."""
        for key, of_one in groupby(traces, key=itemgetter(0)):
            evidence = _Evidence(of_one)
            if evidence.is_known:
                continue
            self.epoch = max(self.epoch, *(each.epoch for each in evidence.all()))
            decision = self._decide(key, evidence)
            if decision:
                self.ended[decision.outcome] += 1
                yield decision

    def _decide(self, key: PaymentKey, evidence: _Evidence) -> Decision | None:
        if evidence.posted:
            return _recall_commit(key, evidence)
        if held_by_all := _find_unknown(evidence):
            self.unknown += _name_unknown(key, held_by_all)
            return None
        return _recall_decline(key, evidence, self._currencies)


def _find_currencies(banks: Sequence[BankRecords]) -> dict[str, str]:
    """Return each bank's currency; a bank without accounts gets that of another."""
    known = {bank.name: bank.accounts[0].currency for bank in banks if bank.accounts}
    return dict.fromkeys((bank.name for bank in banks), next(iter(known.values()), "")) | known


def _gather(known: Iterable[PaymentKey], banks: Sequence[BankRecords]) -> Iterator[_Trace]:
    yield from ((key, 0, "", None) for key in known)
    for place, (bank, found) in enumerate(_read_side_by_side(banks)):
        yield found[:2], place, bank, found


def _read_side_by_side(banks: Sequence[BankRecords]) -> Iterator[tuple[str, Entry | Hold]]:
    """Yield the records of all banks, each with its bank, and those of each bank in their own order.

    A payment that two banks have posted is in both journals. The bank that comes to it first waits for the other,
    so all that either of them did before comes first. If the other still holds it, that bank has come to it when
    it made the hold. The clocks decide only between records that no bank has ordered.

    Journals contradict each other if a bank heard of a decision late, after later ones. Banks then wait in a
    circle, and one has to go first: the payer's, if possible, because there the money was available by then, and
    at the payee's it only arrives early.
    """
    records = {
        bank.name: merge(_read_entries(bank), sorted(bank.holds, key=_read_time), key=_read_time) for bank in banks
    }
    due: list[_Due] = []
    waiting: dict[TransactionKey, _Due] = {}
    passed: set[TransactionKey] = set()
    """Those that only one of the two banks has come to, and for which it did not wait."""

    def go_on(bank: str) -> None:
        found = next(records[bank], None)
        if found is None:
            return
        other = counterparty_bank(found.debit_account) or counterparty_bank(found.credit_account)
        if other and other not in records:
            raise Unrecoverable(f"{bank} has had payments with {other}, whose books are also needed")
        transaction, arrived = found[:3], (_read_time(found), bank, found)
        if transaction in waiting:
            heappush(due, waiting.pop(transaction))
        elif transaction in passed:
            passed.remove(transaction)
        elif isinstance(found, Hold):
            passed.add(transaction)
        elif other:
            waiting[transaction] = arrived
            return
        heappush(due, arrived)

    for name in records:
        go_on(name)
    while due or waiting:
        if not due:
            first = min(waiting, key=lambda each: (waiting[each][2].debit_account.startswith("@"), waiting[each]))
            heappush(due, waiting.pop(first))
            passed.add(first)
        _, name, found = heappop(due)
        yield name, found
        go_on(name)


def _read_entries(bank: BankRecords) -> Iterator[Entry | Hold]:
    for page in bank.entries():
        yield from payment_entries(page)


def _read_time(found: Entry | Hold) -> tuple[int, int]:
    """By epoch first, since the clock may have been set back between two starts."""
    return found.epoch, found.at_us


def _find_unknown(evidence: _Evidence) -> dict[str, Hold]:
    """Return the newest attempt that all of its banks hold, so all voted yes. No other attempt left a decision."""
    for newest in sorted(evidence.held.values(), key=lambda hold: -hold.epoch):
        same = {bank: hold for bank, hold in evidence.held.items() if hold.epoch == newest.epoch}
        others = map(counterparty_bank, (newest.debit_account, newest.credit_account))
        if all(other in same for other in others if other):
            return same
    return {}


def _name_unknown(key: PaymentKey, held: Mapping[str, Hold]) -> Iterator[Contradiction]:
    for bank, hold in held.items():
        yield Contradiction(*key, hold.epoch, f"{bank} holds it for epoch {hold.epoch}", RECORDS_LOST)


def _recall_commit(key: PaymentKey, evidence: _Evidence) -> Decision:
    bank, entry = next(iter(evidence.posted.items()))
    payment = infer_payment(key, {**evidence.posted, **evidence.held})
    if payment.payee == UNKNOWN_USER:
        said = f"payment {format_payment_id(key[0])} of {key[1]} is posted at {bank}, but"
        raise Unrecoverable(
            f"{said} {payment.payee_bank} neither posted nor holds it: its books are an old copy; replace them"
            " with the newest, or, if those are lost, restore all nodes from one backup"
        )
    at_us = min(each.at_us for each in evidence.posted.values())
    return Decision(evidence.place, entry.epoch, payment, Outcome.COMMITTED, Reason.NONE, at_us, at_us)


def _recall_decline(key: PaymentKey, evidence: _Evidence, currencies: dict[str, str]) -> Decision:
    at_us = min(each.at_us for each in evidence.all())
    epoch = max(each.epoch for each in evidence.all())
    reason = next((entry.reason for entry in evidence.aborted.values() if entry.reason), Reason.ABORTED_BY_BANK)
    if evidence.held:
        # Two attempts with one id may have been for different payments; a hold belongs to its epoch's attempt.
        newest = max(hold.epoch for hold in evidence.held.values())
        payment = infer_payment(key, {bank: hold for bank, hold in evidence.held.items() if hold.epoch == newest})
    else:
        bank = next(iter(evidence.aborted))
        payment = Payment(*key, bank, UNKNOWN_USER, bank, 0, currencies[bank], LOST_MEMO)
    return Decision(evidence.place, epoch, payment, Outcome.DECLINED, Reason(reason), at_us, at_us)
