"""The record of a signed reconciliation, and the months that are overdue for one.

A closed window's lines are derived from records that can still change, such as a late statement or a corrected
dismissal. A signature therefore stores the figures themselves. They are cumulative, so a later change appears in
the next unsigned window without any posting. No window before a signed one can be signed, or it could contain a
change that the later one lacks.
"""

from collections.abc import Iterable, Mapping
from datetime import date

from nodes.core.models import Record
from nodes.core.settlement import Window

UNSIGNED_US_MAX = 21 * 86_400_000_000
"""A month that has been closed and unsigned for longer is overdue."""


class Signature(Record, frozen=True):
    """The reconciliation of ``bank`` for the closed window ``number``, as it was signed. It never changes."""

    number: int
    bank: str
    closed_at_us: int
    """The window's close. A recovery that loses a window gives its number to another."""
    signed_at_us: int
    signed_by: str
    figures: bytes
    """A serialized interbank.v1.GetReconciliationResponse, which contains everything that the page shows."""

    def is_of(self, window: Window | None) -> bool:
        """Return whether this is a signature of that window."""
        return window is not None and (window.number, window.closed_at_us) == (self.number, self.closed_at_us)


def find_overdue(
    windows: Iterable[tuple[date, Window]], signatures: Mapping[int, Signature], now_us: int
) -> list[Window]:
    """Return a bank's overdue windows. ``windows`` are the closed ones with their last days, oldest first.

    Only the last window of each calendar month needs a signature, and none before a signed one. Of the months that
    were already overdue when the bank first signed, or now if it never has, only the newest counts, because its
    figures include the others.
    """
    months = {(last_day.year, last_day.month): window for last_day, window in windows}
    due = [window for window in months.values() if now_us - window.closed_at_us >= UNSIGNED_US_MAX]
    began_us = min((signature.signed_at_us for signature in signatures.values()), default=now_us)
    backlog = [window for window in due if began_us - window.closed_at_us >= UNSIGNED_US_MAX]
    awaited = backlog[-1:] + due[len(backlog) :]
    last_signed = max(signatures, default=0)
    return [window for window in awaited if window.number > last_signed and not window.is_recovered]
