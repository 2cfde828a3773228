"""An upload of a real bank's statements, as the gateway has validated it (`nodes.core.closed_loop.statements`)."""

from collections.abc import Sequence

from nodes.core.closed_loop.bank_transfers import StatementEntry
from nodes.core.closed_loop.real_account import add_days
from nodes.core.models import Record


class Part(Record, frozen=True):
    """One statement of an upload. Its balances are in the cluster's currency, and its dates may be empty."""

    name: str
    entries: Sequence[StatementEntry]
    opening_minor: int | None = None
    closing_minor: int | None = None
    opening_date: str = ""
    closing_date: str = ""
    sequence_number: int = 0
    """The bank's number of the statement, or 0. A report (camt.052) has neither this nor the next field."""
    previous_closing_date: str = ""
    from_date: str = ""
    """The first whole day of the period that the statement names."""
    created_date: str = ""
    is_interim: bool = False
    """Whether the closing balance may precede the end of its day (`nodes.core.closed_loop.coverage`)."""

    @property
    def days(self) -> tuple[str, str]:
        """The first and the last day that the part covers. Both are empty if it has no date at all."""
        dates = [entry.booking_date for entry in self.entries if entry.is_booked]
        last = max([*dates, self.closing_date]) or self.opening_date
        # Many banks give the opening balance the date of the previous statement.
        return min([*dates, last, add_days(self.opening_date, 1) if self.opening_date else last]), last


class Statement(Record, frozen=True):
    """An upload for the real account ``iban``, which belongs to ``bank``. ``currency`` is the cluster's."""

    iban: str
    bank: str
    currency: str
    parts: Sequence[Part]
    lacks_balances: bool = False
    """True for a stored proposal that has only entries, which are then not counted yet."""

    @property
    def entries(self) -> list[StatementEntry]:
        """The entries of all parts."""
        return [entry for part in self.parts for entry in part.entries]
