"""Finds the credits that were still owed at a window's close, although staff have since repaid them.

Staff repay a credit by sending it back or by depositing it by hand, and say so when they dismiss it. That is often
after the close, because only then do they upload the month's last statement. The dismissal does not say when the
money moved, so the credit is paired with a debit or a deposit of its amount.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from nodes.core.closed_loop.bank_transfers import BankTransfer


class Repayment(NamedTuple):
    """A debit or a deposit that may have repaid a credit. ``date`` is written ``YYYY-MM-DD``."""

    date: str
    amount_minor: int


def is_dismissed_after(credit: BankTransfer, at_us: int) -> bool:
    """Return whether a credit was first dismissed after a time. A dismissal without a time precedes any."""
    return bool(credit.answers) and credit.answers[0].at_us > at_us


def find_still_owed(
    dismissed: Iterable[BankTransfer], repayments: Iterable[Repayment], closed_at_us: int
) -> set[str]:
    """Return the IDs of the credits that were dismissed after the close, and that lack a repayment before it.

    Each repayment serves one credit, and those that were dismissed in time come first.
    """
    dates_by_amount, owed_ids = defaultdict[int, list[str]](list), set[str]()
    for repayment in sorted(repayments):
        dates_by_amount[repayment.amount_minor].append(repayment.date)
    for credit in sorted(dismissed, key=lambda it: (is_dismissed_after(it, closed_at_us), it.booking_date, it.id)):
        dates = dates_by_amount[credit.amount_minor]
        if (index := bisect_left(dates, credit.booking_date)) < len(dates):
            del dates[index]
        elif is_dismissed_after(credit, closed_at_us):
            owed_ids.add(credit.id)
    return owed_ids
