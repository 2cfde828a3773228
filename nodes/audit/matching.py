"""Bulk matching: finds the few transactions whose decision and journal entries do not cancel each other out.

A committed decision implies one posting at each of its banks, and a declined one an abort. Whatever remains after
all records goes to `nodes.audit.reconcile`.
"""

from collections.abc import Callable, Collection, Hashable, Sequence
from operator import attrgetter
from typing import TypeVar

from msgspec import msgpack

from nodes.audit.effects import banks_of, clearing_account, paid_in_account
from nodes.audit.record_types import Entry, Hold
from nodes.core.models import Decision, IdempotencyKey, Kind, MandateTerms, Outcome, Transaction
from nodes.storage import Grouping

_Item = TypeVar("_Item", bound=Hashable)

_ITEMS_IN_MEMORY_MAX = 100_000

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
    """Add pages of decisions and of the journals of ``banks`` in any order, and then call `unmatched`.

    Items stay in memory until they are matched, so pages of the same period should be added close together. If too
    many are waiting, as the aborts that an unavailable bank never saw do forever, they move to ``overflow``.
    """

    def __init__(self, banks: Collection[str], overflow: Grouping) -> None:
        self._banks = banks
        # How often each (payment id, initiator, epoch, bank, posting) is recorded, minus how often it is expected.
        # The posting of an abort is None.
        self._counts: dict[tuple[bytes, str, int, str, Posting | None], int] = {}
        self._overflow = overflow
        self._spills = 0

    def add_decisions(self, page: Sequence[Decision]) -> None:
        """Expect the postings or aborts that these decisions imply."""
        counts, banks, committed = self._counts, self._banks, Outcome.COMMITTED
        for decision in page:
            transaction = decision.transaction
            payment_id, initiator = transaction.key
            for bank in banks_of(transaction):
                if bank in banks:
                    posting = expected_posting(bank, transaction) if decision.outcome == committed else None
                    _add(counts, (payment_id, initiator, decision.epoch, bank, posting), -1)
        if len(counts) > _ITEMS_IN_MEMORY_MAX:
            self._spill()

    def add_entries(self, bank: str, page: Sequence[Entry]) -> None:
        """Record the postings and aborts in a page of a bank's journal."""
        counts, committed = self._counts, Outcome.COMMITTED
        for entry in page:
            if entry.payment_id:
                posting = actual_posting(entry) if entry.outcome == committed else None
                _add(counts, (entry.payment_id, entry.initiator, entry.epoch, bank, posting), 1)
        if len(counts) > _ITEMS_IN_MEMORY_MAX:
            self._spill()

    def unmatched(self) -> set[IdempotencyKey]:
        """Return the transactions that have an unmatched item."""
        self._spill()
        keys = set()
        for item, counts in self._overflow.groups():
            if count := sum(map(int, counts)):
                payment_id, initiator, _, _, posting = msgpack.decode(item)
                # An expected abort may be missing: a bank that was unavailable never saw the declined transaction.
                if posting or count > 0:
                    keys.add((payment_id, initiator))
        return keys

    def _spill(self) -> None:
        self._spills += 1
        self._overflow.add(
            [(msgpack.encode(item), self._spills, b"%d" % count) for item, count in self._counts.items()]
        )
        self._counts.clear()


def _add(counts: dict[_Item, int], item: _Item, change: int) -> None:
    if count := counts.pop(item, 0) + change:
        counts[item] = count
