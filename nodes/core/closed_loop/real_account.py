"""The records of a bank's real account, apart from its entries (`nodes.core.closed_loop.bank_transfers`).

The balance always equals the opening balance, plus the counted entries, plus the corrections that are not filled.
Dates are written ``YYYY-MM-DD``, and amounts are signed.
"""

from datetime import date

from nodes.core.models import Record


class RealAccount(Record, frozen=True):
    """What the imported statements say about the account ``iban``, which belongs to ``bank``."""

    iban: str
    bank: str
    first_date: str
    opening_minor: int
    """The balance before the first counted entry."""
    imported_through: str
    balance_minor: int
    earlier_cash_minor: int = 0
    """How much of the cash desks' cash was paid into the account before ``first_date``, as staff have stated."""
    sequence_number: int = 0
    """The bank's number of the latest imported statement that had one (`nodes.core.closed_loop.skipped_days`)."""
    numbered_through: str = ""
    """The last day of that statement."""
    skipped_through: str = ""
    """The latest day that an import has perhaps skipped (`nodes.core.closed_loop.equal_credits`)."""
    is_outdated: bool = False
    """Nothing reads this field, which stored records can have."""
    final_through: str = ""
    """The last day for which a statement has a final balance (`nodes.core.closed_loop.coverage`)."""
    is_final_early: bool = False
    """True if the bank has created that statement on the evening of that same day."""


class Correction(Record, frozen=True):
    """An amount that an operator has added to the balance, in order to import a statement that was refused."""

    id: str
    iban: str
    booking_date: str
    amount_minor: int
    reason: str
    actor: str
    since_date: str = ""
    """The first day on which the entries that explain the amount may have been booked."""
    is_filled: bool = False
    """True once a later statement has supplied those entries. The correction then no longer counts."""
    confirmed_by: str = ""
    """The operator who has confirmed that it hides no recall and no payout. It stays in the books."""


class AccountCheck(Record, frozen=True):
    """An operator's word that the online banking shows nothing through ``checked_date`` that the records lack."""

    iban: str
    checked_date: str
    actor: str
    has_balance: bool
    """Whether she has typed that day's closing balance, which is required once a statement has been imported."""
    balance_minor: int


def add_days(day: str, days: int) -> str:
    """Return the date ``days`` after ``day``, within the limits of the calendar."""
    ordinal = date.fromisoformat(day).toordinal() + days
    return date.fromordinal(min(max(1, ordinal), date.max.toordinal())).isoformat()
