"""The rules of recovery. Like `nodes.core`, they perform no I/O and do not read the clock.

`rebuild_decisions` uses the banks' ledgers to infer the decisions that are missing from the gateway's commit log:

    the banks' records of a transaction         the decision
    --------------------------------------  --------------------------------------------------------------
    posted at any of its banks              committed, because no bank posts without the decision
    held at all of its banks, in one epoch  unknown: it may have committed, and its initiator may know that
    held, and the other ledger is lost      none, so that the client can send it again
    anything else                           declined, because no attempt got all votes, or it was aborted

The legs of a payment group (`nodes.core.groups`) are judged together, by their records of the newest epoch:

    one leg is posted                       all are committed if the banks confirm every leg, and else dropped
    all legs are held at all of their banks unknown
    one leg by itself would be declined     declined, as far as the legs have reached a bank
    anything else                           none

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

from interbank.group_ids import LEGS_MAX, is_leg_id, is_whole_group, leg_index, sibling_id
from nodes.core.groups import group_of, split_into_groups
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

    ``traces`` contains every trace of those transactions, ordered by key and then by position. ``sort`` must
    consume all of the decisions that it receives, which may not fit in memory, and return them ordered by sequence
    number.
    """
    currencies, one_sided, undecided = _currencies(banks), 0, list[IdempotencyKey]()
    witnesses = {bank.name for bank in banks}
    ended, unknown, epochs = Counter[Outcome](), list[Contradiction](), {0}
    settlements: list[tuple[Transaction, bool]] = []
    openings: dict[tuple[str, str], Decision] = {}

    def decide() -> Iterator[Decision]:
        nonlocal one_sided
        for legs in _group_histories(traces):
            epochs.update(record.epoch for leg in legs for record in leg.records())
            if any(leg.posted for leg in legs):
                decisions = _commit(legs, witnesses)
                one_sided += not all(leg.confirms(it.transaction) for leg, it in zip(legs, decisions, strict=True))
            elif _is_whole(legs) and all(leg.held_everywhere() for leg in legs):
                for leg in legs:
                    unknown.extend(_describe_holds(holds := leg.held_everywhere()))
                    if (transaction := infer_transaction(leg.key, holds)).kind is Kind.SETTLEMENT:
                        settlements.append((transaction, False))
                continue
            elif all(leg.held_everywhere() or leg.held_with() - witnesses for leg in legs):
                undecided.extend(leg.key for leg in legs)
                continue
            else:
                decisions = _decline(legs, currencies)
            for decision in decisions:
                transaction = decision.transaction
                ended[decision.outcome] += 1
                if decision.is_committed and transaction.kind is Kind.SETTLEMENT:
                    settlements.append((transaction, True))
                elif decision.is_committed and transaction.kind is Kind.OPEN:
                    openings[transaction.payee, transaction.payee_bank] = decision
                yield decision

    decisions = _open_payees_first(sort(decide()), openings)
    return RebuiltRecords(decisions, ended, unknown, max(epochs), settlements, one_sided, undecided)


def _group_histories(traces: Iterable[Trace]) -> Iterator[list[_TransactionHistory]]:
    """Yield the history of each transaction in a list of its own, and those of a payment group's legs together."""
    groups: dict[IdempotencyKey, list[_TransactionHistory]] = {}
    histories = (_TransactionHistory(key, found) for key, found in groupby(traces, key=attrgetter("key")))
    # Two payers may have chosen the same key, and their legs then alternate.
    for _, neighbours in groupby(histories, lambda history: sibling_id(history.key[0], 0)):
        for history in neighbours:
            groups.setdefault(group_of(history.key), []).append(history)
        for first, legs in groups.items():
            yield _keep_newest_attempt(legs) if is_leg_id(first[0]) else legs
        groups.clear()


def _keep_newest_attempt(legs: Sequence[_TransactionHistory]) -> list[_TransactionHistory]:
    """Return the legs of the attempt that was posted, or else of the newest. Others can have other legs."""
    posted = [entry for leg in legs for entry in leg.posted.values()]
    epoch = max(record.epoch for record in posted or (record for leg in legs for record in leg.records()))
    return [leg for leg in legs if leg.keep_epoch(epoch)]


def _is_whole(legs: Sequence[_TransactionHistory]) -> bool:
    payment_ids = [leg.key[0] for leg in legs]
    return not is_leg_id(payment_ids[0]) or is_whole_group(payment_ids)


def _commit(legs: Sequence[_TransactionHistory], witnesses: set[str]) -> list[Decision]:
    """Return the decisions on a transaction or a group that a bank has posted, placed at its first posting."""
    posted = [leg for leg in legs if leg.posted]
    position = min(leg.position for leg in posted)
    entries = [entry for leg in posted for entry in leg.posted.values()]
    first = min(entries, key=attrgetter("at_us"))
    transactions = [leg.infer_commit(witnesses) for leg in legs]
    is_one_attempt = len(legs) == 1 or (
        len({entry.epoch for entry in entries}) == len({(it.payer, it.payer_bank) for it in transactions}) == 1
    )
    if not (_is_whole(legs) and is_one_attempt) or any(it.payee == UNKNOWN_USER for it in transactions):
        transactions = [replace(it, payee=UNKNOWN_USER) for it in transactions]
    outcome = Outcome.COMMITTED, Reason.NONE, first.at_us, first.at_us
    return [Decision(_place(position, it), first.epoch, it, *outcome) for it in transactions]


def _decline(legs: Sequence[_TransactionHistory], currencies: dict[str, str]) -> list[Decision]:
    """Return the decisions on a transaction or a group that cannot have committed."""
    position, decisions = max(leg.position for leg in legs), [leg.decline(currencies) for leg in legs]
    failed = next((it for it in decisions if it.reason is not Reason.ABORTED_BY_BANK), decisions[0])
    return [
        replace(
            it,
            sequence=_place(position, it.transaction),
            reason=it.reason if it is failed else Reason.OTHER_LEG_DECLINED,
        )
        for it in decisions
    ]


def _place(position: int, transaction: Transaction) -> int:
    """Return a provisional sequence number, which keeps the legs of a group together and in order."""
    payment_id = transaction.payment_id
    return position * (LEGS_MAX + 1) + (min(leg_index(payment_id), LEGS_MAX) if is_leg_id(payment_id) else 0)


def _describe_holds(holds: dict[str, Hold]) -> Iterator[Contradiction]:
    for bank, hold in holds.items():
        yield Contradiction(*hold.key, hold.epoch, f"{bank} holds it for epoch {hold.epoch}", RECORDS_LOST)


def _open_payees_first(
    decisions: Iterable[Decision], openings: dict[tuple[str, str], Decision]
) -> Iterator[Decision]:
    """Move the ``openings`` of a group's payees before that group.

    A group stands at its first posting, at which the merge has not waited for the banks of the other legs.
    """
    for legs in split_into_groups(decisions):
        accounts = [(leg.transaction.payee, leg.transaction.payee_bank) for leg in legs]
        is_opening = legs[0].is_committed and legs[0].transaction.kind is Kind.OPEN
        if len(legs) > 1 or is_opening:
            yield from (openings.pop(account) for account in accounts if account in openings)
        if not is_opening:
            yield from legs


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

    ``position`` is that of the record that shows how the transaction ended.
    """

    def __init__(self, key: IdempotencyKey, traces: Iterable[Trace]) -> None:
        self.posted: dict[str, Entry] = {}
        self._aborted: dict[str, Entry] = {}
        self._held: dict[str, Hold] = {}
        self.key = key
        self.position = 0
        for trace in traces:
            bank, record = trace.bank, trace.record
            if not self.posted:
                self.position = trace.position
            if isinstance(record, Hold):
                self._held[bank] = record
            elif record.outcome == Outcome.COMMITTED:
                self.posted[bank] = record
            else:
                self._aborted[bank] = record

    def records(self) -> Iterator[Entry | Hold]:
        """Yield the records of all banks."""
        return chain(self.posted.values(), self._aborted.values(), self._held.values())

    def keep_epoch(self, epoch: int) -> bool:
        """Forget the holds and aborts of all other epochs, and return whether any record is left."""
        self._held = self._holds_of(epoch)
        self._aborted = {bank: entry for bank, entry in self._aborted.items() if entry.epoch == epoch}
        return any(self.records())

    def confirms(self, transaction: Transaction) -> bool:
        """Return whether each bank of the result of `infer_commit` has posted or holds it with the same terms."""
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

    def infer_commit(self, witnesses: set[str]) -> Transaction:
        """Return a transaction that a bank has posted, or that is a leg of a group that a bank has posted.

        No bank is believed against another. If one of the transaction's banks is among the ``witnesses``, but has
        no record of it or other terms, the payee is therefore `UNKNOWN_USER`, which drops the transaction.
        """
        records: dict[str, Entry | Hold] = {**self.posted, **self._held}
        if not records:  # This leg was aborted, although another one was posted.
            return self.decline(dict.fromkeys(self._aborted, "")).transaction
        # `infer_transaction` takes the terms from the first record.
        transaction, *others = (infer_transaction(self.key, {bank: records[bank]} | records) for bank in records)
        if any(other != transaction for other in others) or records.keys() != witnesses & set(transaction.banks):
            transaction = replace(transaction, payee=UNKNOWN_USER)
        return transaction

    def decline(self, currencies: dict[str, str]) -> Decision:
        """Return the decision on a transaction that cannot have committed. ``currencies`` is by bank."""
        if self._held:
            # Two attempts under one ID can be different transactions, so holds of different epochs do not mix.
            transaction = infer_transaction(
                self.key, self._holds_of(max(hold.epoch for hold in self._held.values()))
            )
        else:
            bank = next(iter(self._aborted))
            transaction = Transaction(*self.key, bank, UNKNOWN_USER, bank, 0, currencies[bank], LOST_MEMO)
            if transaction.payer.startswith("@"):
                transaction = replace(transaction, payer=UNKNOWN_USER, other_initiator=transaction.payer)
        epoch = max(each.epoch for each in self.records())
        at_us = min(each.at_us for each in self.records())
        reason = next((entry.reason for entry in self._aborted.values() if entry.reason), Reason.ABORTED_BY_BANK)
        return Decision(self.position, epoch, transaction, Outcome.DECLINED, Reason(reason), at_us, at_us)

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
    # The money for a group's last hold may have arrived after its first hold, and must precede the whole group.
    latest = {(group_of(hold.key), hold.epoch): hold.at_us for hold in sorted(bank.holds, key=_time)}
    holds = (replace(hold, at_us=latest[group_of(hold.key), hold.epoch]) for hold in bank.holds)
    return merge(entries, sorted(holds, key=_time), key=_time)


def _time(record: Entry | Hold) -> tuple[int, int]:
    """Order by epoch first, because a clock may have been set back between two starts."""
    return record.epoch, record.at_us
