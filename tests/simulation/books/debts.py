"""What a bank owes the other banks, for `model`. This module imports nothing from the product.

A bank owes what its customers have paid to other banks, less the real money that it has sent there. Unless a
transfer equals a debt, the bank is believed only within the range that its open debts and claims allow.
Claims are negative.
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


class Close(NamedTuple):
    """The last sequence number of a window, and the day on which it was closed."""

    sequence: int
    day: date


class _Debt(NamedTuple):
    """``settled`` is the day of its settlement, if it has one. The open window has the number 0."""

    window: int
    debtor: str
    creditor: str
    owed_minor: int
    settled: date | None


class Debts(NamedTuple):
    """The payments and settlements of all banks up to a cut, as ``bank`` sees them."""

    bank: str
    payments: Sequence[Payment]
    settlements: Sequence[Settlement]
    closes: Mapping[int, Close]

    def owed_minor(self, transfers: Sequence[tuple[date, int]], first_day: date | None, last_day: date) -> int:
        """Return the net debt, given the day and the amount of each marked entry since ``first_day``."""

        def is_awaited(debt: _Debt) -> bool:
            return not debt.settled or bool(first_day and debt.settled >= first_day)

        left, unpaid = sorted(transfers), []
        for debt in sorted(self._list_debts(), key=lambda debt: (not is_awaited(debt), debt[:3])):
            since = self.closes[debt.window].day if debt.window in self.closes else date.max
            if exact := [it for it in left if it[0] >= since and it[1] == -debt.owed_minor]:
                left.remove(exact[0])
            elif is_awaited(debt):
                unpaid.append(debt)
        open_minor = [debt.owed_minor for debt in unpaid if (debt.settled or last_day) + _TRANSIT >= last_day]
        debts_minor, claims_minor = _split(open_minor)
        credits_minor, debits_minor = _split([amount_minor for _, amount_minor in left])
        true_minor = sum(debt.owed_minor for debt in unpaid) + credits_minor - debits_minor
        least_minor = max(0, debts_minor - debits_minor) - claims_minor
        most_minor = debts_minor - max(0, claims_minor - credits_minor)
        return sorted((least_minor, true_minor, most_minor))[1]

    def _list_debts(self) -> list[_Debt]:
        """Return the settled debts, and what remains of each window with each other bank.

        The payments and the settlements of lost windows all belong to the window in which they were rescued.
        """
        left, debts = Counter[tuple[int, str]](), []
        for it in self.payments:
            left[self._window_of(it.sequence), self._other(it)] += self._paid(it)
        for it in self.settlements:
            window = it.window if it.window in self.closes else self._window_of(it.sequence)
            left[window, self._other(it)] -= self._paid(it)
            debts.append(_Debt(it.window, it.payer, it.payee, self._paid(it), it.day))
        for (window, other), owed_minor in left.items():
            banks = (self.bank, other) if owed_minor > 0 else (other, self.bank)
            debts.append(_Debt(window, *banks, owed_minor, None))
        return [debt for debt in debts if debt.owed_minor]

    def _other(self, order: Payment | Settlement) -> str:
        return order.payee if order.payer == self.bank else order.payer

    def _window_of(self, sequence: int) -> int:
        """Return the number of a closed window, or 0 for the open one."""
        return min((number for number, close in self.closes.items() if sequence <= close.sequence), default=0)

    def _paid(self, order: Payment | Settlement) -> int:
        return order.amount_minor * ((order.payer == self.bank) - (order.payee == self.bank))


def _split(amounts_minor: Sequence[int]) -> tuple[int, int]:
    """Return the sum of the positive amounts, and that of the negative ones without its sign."""
    return sum(max(0, amount) for amount in amounts_minor), sum(max(0, -amount) for amount in amounts_minor)
