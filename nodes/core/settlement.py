"""Settlement: the net positions between banks, read from their clearing accounts.

Once all banks have applied the same decisions, what one bank owes another equals what the other is owed,
so the positions sum to zero. Otherwise a payment was posted at only one of its banks.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from nodes.core.ledger import Account, counterparty_bank, paid_in_account


class Clearing(NamedTuple):
    """One bank's position in one currency, in minor units: money paid in, and what it owes each other bank."""

    paid_in: int
    due_to: Mapping[str, int]


Positions = Mapping[str, Mapping[str, Clearing]]
"""By bank, then by currency."""


def clearing_of(accounts: Iterable[Account]) -> dict[str, Clearing]:
    """Return a bank's position in each currency, given its clearing and paid-in accounts."""
    positions: dict[str, Clearing] = {}
    for account in accounts:
        paid_in, due_to = positions.get(account.currency) or Clearing(0, {})
        if account.name == paid_in_account(account.currency):
            paid_in -= account.posted
        else:
            due_to = {**due_to, counterparty_bank(account.name): account.posted}
        positions[account.currency] = Clearing(paid_in, due_to)
    return positions


def check_positions(positions: Positions) -> list[str]:
    """Return an error for each pair of banks whose clearing accounts do not mirror each other."""
    owed: dict[tuple[str, str, str], int] = {}
    for bank, currencies in positions.items():
        for currency, clearing in currencies.items():
            for other, due_minor in clearing.due_to.items():
                pair = currency, min(bank, other), max(bank, other)
                owed[pair] = owed.get(pair, 0) + due_minor
    return [
        f"{one} and {other} disagree by {abs(gap)} {currency} on what they owe each other"
        for (currency, one, other), gap in sorted(owed.items())
        if gap
    ]


def subtract(later: Positions, earlier: Positions) -> dict[str, dict[str, Clearing]]:
    """Return the change between two snapshots. A position that one of them lacks counts as zero.

    ``later`` can lack positions too, if a backup was restored in between.
    """
    zero = Clearing(0, {})
    change: dict[str, dict[str, Clearing]] = {}
    for bank in {**later, **earlier}:
        after, before = later.get(bank, {}), earlier.get(bank, {})
        change[bank] = {
            currency: _subtract(after.get(currency, zero), before.get(currency, zero))
            for currency in {**after, **before}
        }
    return change


def _subtract(later: Clearing, earlier: Clearing) -> Clearing:
    due_to = Counter(later.due_to)
    due_to.subtract(earlier.due_to)
    return Clearing(later.paid_in - earlier.paid_in, dict(due_to))


def sum_paid_in(positions: Positions) -> dict[str, int]:
    """Return the money paid in at all banks, by currency."""
    paid_in: dict[str, int] = {}
    for currencies in positions.values():
        for currency, clearing in currencies.items():
            paid_in[currency] = paid_in.get(currency, 0) + clearing.paid_in
    return paid_in
