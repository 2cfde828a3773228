"""Bulk matching: finds the few payments whose decision and journal entries do not cancel each other out.

A committed decision implies one transfer at each of its banks, and a declined one an abort. Expected and recorded
items are equal tuples, so matching takes a few set operations per page. What remains, and anything that occurs
twice, goes to `nodes.audit.reconcile`.
"""

from array import array
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import compress
from typing import Generic, NamedTuple, TypeVar

from nodes.core.ledger import clearing_account
from nodes.core.models import Outcome, PaymentKey, TransactionKey
from nodes.core.records import Page, Pages

Item = TypeVar("Item", bound=Hashable)

_Transfer = tuple[bytes, str, int, str, str, int, str]
"""(payment id, payer, epoch, debit account, credit account, amount in minor units, currency) at one bank."""


class DecisionColumns(NamedTuple):
    """The columns of a page of decisions."""

    sequences: Sequence[int]
    epochs: Sequence[int]
    payment_ids: Sequence[bytes]
    payers: Sequence[str]
    payer_banks: Sequence[str]
    payees: Sequence[str]
    payee_banks: Sequence[str]
    amounts_minor: Sequence[int]
    currencies: Sequence[str]
    memos: Sequence[str]
    outcomes: Sequence[int]
    reasons: Sequence[int]
    created_at_us: Sequence[int]
    decided_at_us: Sequence[int]

    def payment_keys(self) -> Iterator[PaymentKey]:
        """Yield the idempotency key of each row."""
        return zip(self.payment_ids, self.payers, strict=True)


class JournalColumns(NamedTuple):
    """The columns of a page of journal entries. The payment id of an opening balance is None."""

    sequences: Sequence[int]
    payment_ids: Sequence[bytes]
    payers: Sequence[str]
    epochs: Sequence[int]
    outcomes: Sequence[int]
    reasons: Sequence[int]
    debit_accounts: Sequence[str]
    credit_accounts: Sequence[str]
    amounts_minor: Sequence[int]
    currencies: Sequence[str]
    at_us: Sequence[int]

    def payment_keys(self) -> Iterator[PaymentKey]:
        """Yield the idempotency key of each row."""
        return zip(self.payment_ids, self.payers, strict=True)


class Matcher:
    """Add pages of decisions and journal entries in any order, then call `unmatched`.

    Items stay in memory until they are matched, so pages of the same period should be added close together.
    """

    def __init__(self, banks: Iterable[str]) -> None:
        self._transfers = {bank: _OpenItems[_Transfer]() for bank in banks}
        self._aborts = {bank: _OpenItems[TransactionKey]() for bank in self._transfers}

    def add_decisions(self, page: Page) -> None:
        """Expect the transfers or aborts that these decisions imply."""
        _, epochs, ids, payers, payer_banks, payees, payee_banks, amounts_minor, currencies, *_ = page
        committed = [outcome == Outcome.COMMITTED for outcome in DecisionColumns(*page).outcomes]
        payments = zip(
            epochs, ids, payers, payer_banks, payees, payee_banks, amounts_minor, currencies, strict=True
        )
        expected: dict[str, list[_Transfer]] = {bank: [] for bank in self._transfers}
        for epoch, id_, payer, payer_bank, payee, payee_bank, amount, currency in compress(payments, committed):
            credit_account = payee
            if payer_bank != payee_bank:
                credit_account = clearing_account(payee_bank, currency)
                if payee_bank in expected:
                    debit_account = clearing_account(payer_bank, currency)
                    expected[payee_bank].append((id_, payer, epoch, debit_account, payee, amount, currency))
            if payer_bank in expected:
                expected[payer_bank].append((id_, payer, epoch, payer, credit_account, amount, currency))
        for bank, transfers in expected.items():
            self._transfers[bank].expect(transfers)
        if not all(committed):
            rows = list(
                zip(zip(ids, payers, epochs, strict=True), committed, payer_banks, payee_banks, strict=True)
            )
            for bank, aborts in self._aborts.items():
                aborts.expect([key for key, is_committed, *banks in rows if not is_committed and bank in banks])

    def add_entries(self, bank: str, page: Page) -> None:
        """Record the transfers and aborts in a page of a bank's journal."""
        _, ids, payers, epochs, outcomes, _, debit_accounts, credit_accounts, amounts_minor, currencies, _ = page
        transfers = zip(
            ids, payers, epochs, debit_accounts, credit_accounts, amounts_minor, currencies, strict=True
        )
        if set(outcomes) == {Outcome.COMMITTED} and None not in ids:
            self._transfers[bank].record(list(transfers))
            return
        rows = [(each, outcome) for each, outcome in zip(transfers, outcomes, strict=True) if each[0] is not None]
        self._transfers[bank].record([each for each, outcome in rows if outcome == Outcome.COMMITTED])
        self._aborts[bank].record([each[:3] for each, outcome in rows if outcome != Outcome.COMMITTED])

    def unmatched(self) -> set[PaymentKey]:
        """Return the payments that have an unmatched or duplicate item."""
        keys: set[PaymentKey] = set()
        for transfers in self._transfers.values():
            keys.update(each[:2] for each in (*transfers.duplicates, *transfers.expected, *transfers.recorded))
        for aborts in self._aborts.values():
            # An expected abort may be missing: a bank that was unavailable never saw the declined payment.
            keys.update(each[:2] for each in (*aborts.duplicates, *aborts.recorded))
        return keys


class _OpenItems(Generic[Item]):
    """The items that are ``expected`` but not recorded at one bank, and ``recorded`` but not expected."""

    def __init__(self) -> None:
        self.expected: set[Item] = set()
        self.recorded: set[Item] = set()
        self.duplicates: set[Item] = set()

    def expect(self, items: Sequence[Item]) -> None:
        self._add(items, self.expected, self.recorded)

    def record(self, items: Sequence[Item]) -> None:
        self._add(items, self.recorded, self.expected)

    def _add(self, items: Sequence[Item], side: set[Item], other_side: set[Item]) -> None:
        new = set(items)
        if len(new) < len(items):
            self.duplicates |= _duplicates(items)
        self.duplicates |= new & side
        matched = new & other_side
        other_side -= matched
        side |= new - matched


def duplicate_decisions(decisions: Pages, partitions: int) -> set[PaymentKey]:
    """Return the payments that were decided more than once.

    This keeps an eight-byte hash of each key, and compares the hashes one partition at a time, because a set takes
    ten times the memory. The decisions are read a second time only if two hashes collide.
    """
    hashes = [array("q") for _ in range(partitions)]
    for page in decisions():
        for hashed in map(hash, DecisionColumns(*page).payment_keys()):
            hashes[hashed % partitions].append(hashed)
    collisions = {hashed for part in hashes if len(set(part)) < len(part) for hashed in _duplicates(part)}
    if not collisions:
        return set()
    keys = (key for page in decisions() for key in DecisionColumns(*page).payment_keys())
    return _duplicates(key for key in keys if hash(key) in collisions)


def _duplicates(items: Iterable[Item]) -> set[Item]:
    return {item for item, count in Counter(items).items() if count > 1}
