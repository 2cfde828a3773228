"""What a bank owes the other banks, for `model`. This module imports nothing from the product.

A bank owes what its customers have paid to other banks, less the real money that it has sent there. It is believed
about that money only within the range that its open debts and claims allow. Claims are negative.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import date, timedelta
from typing import NamedTuple

_TRANSIT = timedelta(days=30)


class Payment(NamedTuple):
    """A customer's payment, from one bank to another or to itself."""

    sequence: int
    payer: str
    payee: str
    amount_minor: int


class Settlement(NamedTuple):
    """The record that the bank ``payer`` has paid its debt from a window."""

    sequence: int
    payer: str
    payee: str
    amount_minor: int
    window: int
    day: date


class Debts(NamedTuple):
    """The payments and settlements of all banks up to a cut, as ``bank`` sees them."""

    bank: str
    payments: Sequence[Payment]
    settlements: Sequence[Settlement]
    window_ends: Mapping[int, int]

    def owed_minor(self, transfers_minor: Sequence[int], first_day: date | None, last_day: date) -> int:
        """Return the net debt. ``transfers_minor`` are the marked entries of statements from ``first_day`` on."""
        awaited = [it for it in self.settlements if first_day and it.day >= first_day]
        unseen = [it for it in self.settlements if it not in awaited]
        true_minor = sum(map(self._paid, self.payments)) - sum(map(self._paid, unseen)) + sum(transfers_minor)
        open_minor = self._list_unsettled() + [self._paid(it) for it in awaited if it.day + _TRANSIT >= last_day]
        debts_minor, claims_minor = _split(open_minor)
        credits_minor, debits_minor = _split(transfers_minor)
        least_minor = max(0, debts_minor - debits_minor) - claims_minor
        most_minor = debts_minor - max(0, claims_minor - credits_minor)
        return sorted((least_minor, true_minor, most_minor))[1]

    def _list_unsettled(self) -> list[int]:
        """Return what remains of each window with each other bank.

        The payments and the settlements of lost windows all belong to the window in which they were rescued.
        """
        left = Counter[tuple[int, frozenset[str]]]()
        for payment in self.payments:
            left[self._window_of(payment.sequence), frozenset((payment.payer, payment.payee))] += self._paid(
                payment
            )
        for it in self.settlements:
            window = it.window if it.window in self.window_ends else self._window_of(it.sequence)
            left[window, frozenset((it.payer, it.payee))] -= self._paid(it)
        return [*left.values()]

    def _window_of(self, sequence: int) -> int:
        """Return the number of a closed window, or 0 for the open one."""
        return min((number for number, end in self.window_ends.items() if sequence <= end), default=0)

    def _paid(self, order: Payment | Settlement) -> int:
        return order.amount_minor * ((order.payer == self.bank) - (order.payee == self.bank))


def _split(amounts_minor: Sequence[int]) -> tuple[int, int]:
    """Return the sum of the positive amounts, and that of the negative ones without its sign."""
    return sum(max(0, amount) for amount in amounts_minor), sum(max(0, -amount) for amount in amounts_minor)
