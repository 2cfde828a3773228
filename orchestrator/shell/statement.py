"""Account statements: the movements on each of a user's accounts in a period, with the balances around them.

Payments are read latest first and balances are current, so a statement is computed backwards from now. A
period ends with the last payment decided before its end, and starts after the last one decided before its
start. So consecutive statements always join, even if a clock was wrong at midnight.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from interbank import Balance, PaymentView


class Period(NamedTuple):
    """The time from ``begins``, inclusive, to ``ends``, exclusive."""

    begins: datetime
    ends: datetime


class Movement(NamedTuple):
    """The change that a payment made to an account, and the balance after it."""

    payment: PaymentView
    change_minor: int
    balance_minor: int


class Statement(NamedTuple):
    """An account in a period; movements are oldest first."""

    account: str
    currency: str
    before_minor: int
    after_minor: int
    movements: Sequence[Movement]


def make_statements(
    balances: Iterable[Balance], newest_first: Iterable[PaymentView], period: Period
) -> list[Statement]:
    """Return a statement for each account; payments are read back only to the start of the period."""
    balances = list(balances)
    balance_minor = {balance.account: balance.posted_minor for balance in balances}
    after_minor: dict[str, int] = {}
    movements: defaultdict[str, list[Movement]] = defaultdict(list)
    for payment in newest_first:
        decided_at = payment.decided_at or payment.created_at
        if decided_at < period.begins:
            break
        if decided_at < period.ends and not after_minor:
            after_minor = dict(balance_minor)
        for account, change_minor in _changes(payment):
            if account in balance_minor:
                if after_minor:
                    movements[account].append(Movement(payment, change_minor, balance_minor[account]))
                balance_minor[account] -= change_minor
    return [
        Statement(
            account,
            currency,
            balance_minor[account],
            (after_minor or balance_minor)[account],
            movements[account][::-1],
        )
        for account, currency in ((balance.account, balance.currency) for balance in balances)
    ]


def _changes(payment: PaymentView) -> Iterator[tuple[str, int]]:
    if payment.outcome == "committed":
        # Backwards in time: money leaves one account before it reaches another, so undo the credit first.
        yield payment.payee_account, payment.amount_minor
        yield payment.payer_account, -payment.amount_minor
