"""Account statements: the movements on each of a user's accounts in a period, with running balances.

The gateway returns current balances and lists payments newest first, so a statement is computed backwards from
now. A period ends with the last payment decided before its end, and starts after the last one decided before its
start. Consecutive statements therefore always join, even if the clock was wrong at midnight.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import NamedTuple

from interbank import Balance, PaymentView


class Period(NamedTuple):
    """The time from ``start``, inclusive, to ``end``, exclusive."""

    start: datetime
    end: datetime


class Movement(NamedTuple):
    """The change that a payment made to an account, and the balance after it."""

    payment: PaymentView
    change_minor: int
    balance_minor: int


class Statement(NamedTuple):
    """One account in one period. Movements are oldest first."""

    account: str
    currency: str
    opening_minor: int
    closing_minor: int
    movements: Sequence[Movement]


def make_statements(
    balances: Sequence[Balance], newest_first: Iterable[PaymentView], period: Period
) -> list[Statement]:
    """Return a statement for each account. ``newest_first`` is consumed only back to the start of the period."""
    running = {balance.account: balance.posted_minor for balance in balances}
    closing: dict[str, int] = {}
    movements: defaultdict[str, list[Movement]] = defaultdict(list)
    for payment in newest_first:
        decided_at = payment.decided_at or payment.created_at
        if decided_at < period.start:
            break
        if decided_at < period.end and not closing:
            closing = dict(running)
        changes = (payment.payee_account, payment.amount_minor), (payment.payer_account, -payment.amount_minor)
        for account, change_minor in changes:
            if payment.outcome == "committed" and account in running:
                if closing:
                    movements[account].append(Movement(payment, change_minor, running[account]))
                running[account] -= change_minor
    closing = closing or running
    return [
        Statement(
            each.account,
            each.currency,
            running[each.account],
            closing[each.account],
            movements[each.account][::-1],
        )
        for each in balances
    ]
