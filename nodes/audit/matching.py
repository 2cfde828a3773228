"""Bulk matching: finds the few transactions whose decision and journal entries do not cancel each other out.

A committed decision implies one posting at each of its banks, and a declined one an abort. Whatever remains after
all records, and anything that was decided twice, goes to `nodes.audit.reconcile`.
"""

from array import array
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from operator import attrgetter
from typing import TypeVar

from nodes.audit.effects import banks_of, clearing_account, paid_in_account
from nodes.audit.record_types import Entry, Hold
from nodes.core.models import Decision, IdempotencyKey, Kind, MandateTerms, Outcome, Transaction
from nodes.core.records import Pages

_Item = TypeVar("_Item", bound=Hashable)

_PARTITIONS = 64
"""Bounds the memory of the search for duplicate decisions."""

Posting = tuple[
    str, str, int, str, Kind, IdempotencyKey | None, int, int, IdempotencyKey | None, MandateTerms | None
]
"""What a transaction does within one bank: (debit account, credit account, *`_TERMS`)."""

_TERMS = (
    "amount_minor",
    "currency",
    "kind",
    "reference",
    "expires_at_us",
    "released_minor",
    "mandate",
    "mandate_terms",
)

actual_posting: Callable[[Entry | Hold], Posting] = attrgetter("debit_account", "credit_account", *_TERMS)
"""Returns what a bank has posted or holds."""


def expected_posting(bank: str, transaction: Transaction) -> Posting:
    """Return what one of a transaction's banks must post if it commits."""
    currency = transaction.currency
    debit = (
        transaction.payer if transaction.payer_bank == bank else clearing_account(transaction.payer_bank, currency)
    )
    credit = (
        transaction.payee if transaction.payee_bank == bank else clearing_account(transaction.payee_bank, currency)
    )
    return (
        debit or paid_in_account(currency),
        credit or paid_in_account(currency),
        transaction.amount_minor,
        currency,
        transaction.kind,
        transaction.reference,
        transaction.expires_at_us,
        transaction.released_minor,
        transaction.mandate,
        transaction.mandate_terms,
    )


class Matcher:
    """Add pages of decisions and journal entries in any order, then call `unmatched` and `duplicates`.

    Items stay in memory until they are matched, so pages of the same period should be added close together.
    """

    def __init__(self) -> None:
        # How often each (payment id, initiator, epoch, bank, posting) is recorded, minus how often it is expected.
        # The posting of an abort is None.
        self._counts: dict[tuple[bytes, str, int, str, Posting | None], int] = {}
        # Eight bytes for each decision's key, because a set takes ten times the memory.
        self._hashes = [array("q") for _ in range(_PARTITIONS)]

    def add_decisions(self, page: Sequence[Decision]) -> None:
        """Expect the postings or aborts that these decisions imply."""
        counts, committed = self._counts, Outcome.COMMITTED
        for decision in page:
            transaction = decision.transaction
            payment_id, initiator = key = transaction.key
            hashed = hash(key)
            self._hashes[hashed % _PARTITIONS].append(hashed)
            for bank in banks_of(transaction):
                posting = expected_posting(bank, transaction) if decision.outcome == committed else None
                _add(counts, (payment_id, initiator, decision.epoch, bank, posting), -1)

    def add_entries(self, bank: str, page: Sequence[Entry]) -> None:
        """Record the postings and aborts in a page of a bank's journal."""
        counts, committed = self._counts, Outcome.COMMITTED
        for entry in page:
            if entry.payment_id:
                posting = actual_posting(entry) if entry.outcome == committed else None
                _add(counts, (entry.payment_id, entry.initiator, entry.epoch, bank, posting), 1)

    def unmatched(self) -> set[IdempotencyKey]:
        """Return the transactions that have an unmatched item."""
        # An expected abort may be missing: a bank that was unavailable never saw the declined transaction.
        return {
            (payment_id, initiator)
            for (payment_id, initiator, _, _, posting), count in self._counts.items()
            if posting or count > 0
        }

    def duplicates(self, decisions: Pages[Decision]) -> set[IdempotencyKey]:
        """Return the keys that were decided twice. ``decisions`` are read again only if two hashes collide."""
        collisions = {each for part in self._hashes if len(set(part)) < len(part) for each in _duplicates(part)}
        if not collisions:
            return set()
        keys = (decision.transaction.key for page in decisions() for decision in page)
        return _duplicates(key for key in keys if hash(key) in collisions)


def _add(counts: dict[_Item, int], item: _Item, change: int) -> None:
    if count := counts.pop(item, 0) + change:
        counts[item] = count


def _duplicates(items: Iterable[_Item]) -> set[_Item]:
    return {item for item, count in Counter(items).items() if count > 1}
