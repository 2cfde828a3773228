"""What one bank owes the cluster's other banks, for its `nodes.core.closed_loop.reconciliation`.

A debt ends in two steps, in either order: an operator records its settlement, and a transfer moves the real money.
Staff mark that transfer on each bank's statement. The surplus must not change at either step, so whatever has
taken only one of them is *in transit*, and is added to the unsettled debts.

A mark names no debt, because one transfer may pay several. It counts only as far as there are *open* debts for it
to pay, so marking any other debit cannot turn it into a claim. A debt is open while it is unsettled, and for
`TRANSIT_DAYS_MAX` days afterwards. If its transfer is still missing then, the creditor is short of that money.

Amounts are positive if the bank owes or has paid them, and negative if it is owed or has received them.
"""

from collections.abc import Iterable, Sequence
from datetime import date
from typing import NamedTuple

from nodes.core.models import Decision
from nodes.core.settlement import Debt, Window, debt_of

TRANSIT_DAYS_MAX = 30


class Settlement(NamedTuple):
    """A committed settlement, and the local day on which it was recorded."""

    decision: Decision
    day: date

    @property
    def debt(self) -> Debt:
        """The debt that it has cancelled."""
        return debt_of(self.decision.transaction)


class Marked(NamedTuple):
    """The sums of the debits and of the credits that staff have marked as settlements. Neither is negative."""

    debits_minor: int
    credits_minor: int


def list_debts(bank: str, windows: Iterable[Window]) -> list[Debt]:
    """Return a bank's debts and claims in some windows, whether or not they have been settled since.

    A window that stands in for lost and settled ones is left out, because their settlements have other numbers.
    """
    real = (window for window in windows if not (window.is_recovered and window.settled_at_us))
    return [debt for window in real for debt in window.debts() if bank in debt.banks]


class BankDebts(NamedTuple):
    """The result of `list_debts` for the windows up to a cut, and the settlements of ``bank`` up to that cut."""

    bank: str
    debts: Sequence[Debt]
    settlements: Sequence[Settlement]

    @property
    def unsettled(self) -> list[Debt]:
        """The debts and claims without a settlement. Each pair of banks settles by itself."""
        settled = {settlement.debt for settlement in self.settlements}
        return [debt for debt in self.debts if debt not in settled]

    def owed_minor(self, debt: Debt) -> int:
        """Return the amount of a debt, which is negative if it is the bank's claim."""
        return debt.amount_minor if debt.debtor == self.bank else -debt.amount_minor

    def in_transit_minor(self, marked: Marked, first_day: date, last_day: date) -> int:
        """Return the recent settlements, less the transfers that have paid open debts.

        The bank's statements begin on ``first_day``, so they cannot show the transfer of an earlier settlement.
        """
        recent_minor, older_minor = list[int](), 0
        for settlement in self.settlements:
            if settlement.day < first_day:
                continue
            if (last_day - settlement.day).days <= TRANSIT_DAYS_MAX:
                recent_minor.append(self.owed_minor(settlement.debt))
            else:
                older_minor += self.owed_minor(settlement.debt)
        open_minor = [*recent_minor, *map(self.owed_minor, self.unsettled)]
        paid_max_minor = min(marked.debits_minor, sum(amount for amount in open_minor if amount > 0))
        received_max_minor = min(marked.credits_minor, -sum(amount for amount in open_minor if amount < 0))
        paid_minor = marked.debits_minor - marked.credits_minor - older_minor
        return sum(recent_minor) - max(-received_max_minor, min(paid_minor, paid_max_minor))
