"""Bulk matching: finds the few payments whose decision and journal entries do not cancel each other out.

A committed decision implies one posting at each of its banks, and a declined one an abort. Whatever remains after
all records, and anything that was decided twice, goes to `nodes.audit.reconcile`.
"""

from array import array
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple, TypeVar

from nodes.core.ledger import clearing_account
from nodes.core.models import Outcome, PaymentKey
from nodes.core.records import Page, Pages, Row

_Item = TypeVar("_Item", bound=Hashable)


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

    def __init__(self) -> None:
        # How often each item is recorded, minus how often it is expected. Items start with a payment's key.
        self._postings: dict[Row, int] = {}
        self._aborts: dict[Row, int] = {}

    def add_decisions(self, page: Page) -> None:
        """Expect the postings or aborts that these decisions imply."""
        for row in zip(*page[1:11], strict=True):
            epoch, id_, payer, payer_bank, payee, payee_bank, amount, currency, _, outcome = row
            for bank in {payer_bank, payee_bank}:
                if outcome == Outcome.COMMITTED:
                    debit = payer if bank == payer_bank else clearing_account(payer_bank, currency)
                    credit = payee if bank == payee_bank else clearing_account(payee_bank, currency)
                    _add(self._postings, (id_, payer, epoch, bank, debit, credit, amount, currency), -1)
                else:
                    _add(self._aborts, (id_, payer, epoch, bank), -1)

    def add_entries(self, bank: str, page: Page) -> None:
        """Record the postings and aborts in a page of a bank's journal."""
        for _, id_, payer, epoch, outcome, _, debit, credit, amount, currency, _ in zip(*page, strict=True):
            if id_ is None:
                continue
            if outcome == Outcome.COMMITTED:
                _add(self._postings, (id_, payer, epoch, bank, debit, credit, amount, currency), 1)
            else:
                _add(self._aborts, (id_, payer, epoch, bank), 1)

    def unmatched(self) -> set[PaymentKey]:
        """Return the payments that have an unmatched item."""
        # An expected abort may be missing: a bank that was unavailable never saw the declined payment.
        unexpected_aborts = (item for item, count in self._aborts.items() if count > 0)
        return {item[:2] for item in (*self._postings, *unexpected_aborts)}


def _add(counts: dict[Row, int], item: Row, change: int) -> None:
    if count := counts.pop(item, 0) + change:
        counts[item] = count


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


def _duplicates(items: Iterable[_Item]) -> set[_Item]:
    return {item for item, count in Counter(items).items() if count > 1}
