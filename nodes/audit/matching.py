"""Matches decisions with journal entries in bulk, to find the few transactions for which they disagree.

A committed decision implies one posting at each of the transaction's banks, and a declined decision implies an
abort. The transactions that are still unmatched after all records have been read are passed to
`nodes.audit.reconcile`.
"""

from collections.abc import Callable, Collection, Hashable, Sequence
from operator import attrgetter

from msgspec import msgpack

from nodes.audit.effects import banks_of, clearing_account, paid_in_account
from nodes.audit.record_types import Entry, Hold
from nodes.core.models import Decision, IdempotencyKey, Kind, MandateTerms, Outcome, Transaction
from nodes.storage import Grouping

_ITEMS_IN_MEMORY_MAX = 100_000

Posting = tuple[
    str, str, int, str, Kind, IdempotencyKey | None, int, int, IdempotencyKey | None, MandateTerms | None
]
"""The effect of a transaction within one bank, as (debit account, credit account, *`_TERMS`)."""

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
"""Returns the `Posting` that a journal entry or a hold records."""


def expected_posting(bank: str, transaction: Transaction) -> Posting:
    """Return the `Posting` that ``bank`` must record if the transaction commits."""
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
    """Matches the gateway's decisions with the journal entries of ``banks``.

    Add pages of decisions and of journal entries in any order, and then call `unmatched`. Items stay in memory
    until they are matched, so add pages from the same period close together. If too many items are waiting, they
    are moved to ``overflow``. For example, an abort that an unavailable bank never received waits forever.
    """

    def __init__(self, banks: Collection[str], overflow: Grouping) -> None:
        self._banks = banks
        # How often each (payment ID, initiator, epoch, bank, posting) is recorded, minus how often it is expected.
        # The posting of an abort is None.
        self._counts: dict[tuple[bytes, str, int, str, Posting | None], int] = {}
        self._overflow = overflow
        self._spills = 0

    def add_decisions(self, page: Sequence[Decision]) -> None:
        """Register the postings or aborts that the banks should have recorded for these decisions."""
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
        """Return the idempotency keys of the transactions that have an unmatched decision or journal entry."""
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


def _add[Item: Hashable](counts: dict[Item, int], item: Item, change: int) -> None:
    if count := counts.pop(item, 0) + change:
        counts[item] = count
