"""What one bank owes the cluster's other banks, for its `nodes.core.closed_loop.reconciliation`.

A debt ends in two steps, in either order: an operator records its settlement, and a transfer moves the real money.
Staff mark that transfer on each bank's statement. The surplus must not change at either step, so whatever has
taken only one of them is *in transit*, and is added to the unsettled debts.

A debt is *open* while it is unsettled, and for `TRANSIT_DAYS_MAX` days afterwards. If its transfer is still
missing then, the creditor is short of that money.

A mark names no debt. A transfer that has exactly the amount of a closed window's debt pays that debt, so one that
is missing does not affect the later ones. The other transfers may pay several debts, or a part of one, and are
added up. They count only as far as there are open debts left, so a wrong mark cannot turn a loss into a claim.

Amounts are positive if the bank owes or has paid them, and negative if it is owed or has received them.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import date, datetime, tzinfo
from operator import attrgetter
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


class Transfer(NamedTuple):
    """An entry that staff have marked as a settlement."""

    day: date
    paid_minor: int


def list_debts(bank: str, windows: Iterable[Window], zone: tzinfo) -> dict[Debt, date]:
    """Return a bank's debts and claims in some windows, settled or not, each with the day of its window's close.

    That day is `date.max` for the open window.
    """
    debts = {}
    for window in windows:
        if window.is_recovered and window.settled_at_us == window.closed_at_us:
            continue  # It stands in for settled windows, and their settlements have other numbers.
        for debt in window.debts():
            if bank in debt.banks:
                closed = datetime.fromtimestamp(window.closed_at_us // 1_000_000, zone).date()
                debts[debt] = closed if window.closed_at_us else date.max
    return debts


class BankDebts(NamedTuple):
    """The result of `list_debts` for the windows up to a cut, and the settlements of ``bank`` up to that cut."""

    bank: str
    debts: Mapping[Debt, date]
    settlements: Sequence[Settlement]

    @property
    def unsettled(self) -> list[Debt]:
        """The debts and claims without a settlement. Each pair of banks settles by itself."""
        settled = {settlement.debt for settlement in self.settlements}
        return [debt for debt in self.debts if debt not in settled]

    def owed_minor(self, debt: Debt) -> int:
        """Return the amount of a debt, which is negative if it is the bank's claim."""
        return debt.amount_minor if debt.debtor == self.bank else -debt.amount_minor

    def in_transit_minor(self, transfers: Iterable[Transfer], first_day: date, last_day: date) -> int:
        """Return the open debts that no transfer has paid, less the unsettled debts.

        The bank's statements begin on ``first_day``, so no transfer is awaited for an earlier settlement.
        """
        unsettled, recent, older, earlier = self.unsettled, list[Debt](), list[Debt](), list[Debt]()
        for settlement in self.settlements:
            if settlement.day < first_day:
                earlier.append(settlement.debt)
            elif (last_day - settlement.day).days > TRANSIT_DAYS_MAX:
                older.append(settlement.debt)
            else:
                recent.append(settlement.debt)
        by_age = attrgetter("window", "debtor", "creditor")
        in_order = *sorted((*older, *recent, *unsettled), key=by_age), *sorted(earlier, key=by_age)
        paid, left_minor = self._pair(in_order, transfers)

        open_minor = [self.owed_minor(debt) for debt in (*recent, *unsettled) if debt not in paid]
        moved_minor = sum(left_minor) - sum(self.owed_minor(debt) for debt in older if debt not in paid)
        most_minor = min(sum(it for it in amounts if it > 0) for amounts in (open_minor, left_minor))
        least_minor = max(sum(it for it in amounts if it < 0) for amounts in (open_minor, left_minor))
        unpaid_minor = sum(open_minor) - max(least_minor, min(moved_minor, most_minor))
        return unpaid_minor - sum(map(self.owed_minor, unsettled))

    def count_unmarked(
        self, marked: Iterable[Transfer], debits: Iterable[Transfer], first_day: date, last_day: date
    ) -> int:
        """Return how many ``debits`` have exactly the amount of a debt that still counts as owed.

        Both the debit and the debt lower the surplus, until staff mark that debit.
        """
        closed_by_amount = dict[int, date]()
        for debt, closed in self.debts.items():
            owed_minor = self.owed_minor(debt)
            closed_by_amount[owed_minor] = min(closed, closed_by_amount.get(owed_minor, date.max))
        transfers, count = list(marked), 0
        left_minor = self.in_transit_minor(transfers, first_day, last_day)
        for debit in sorted(debits):
            if debit.day < closed_by_amount.get(debit.paid_minor, date.max):
                continue
            transfers.append(debit)
            before_minor, left_minor = left_minor, self.in_transit_minor(transfers, first_day, last_day)
            if before_minor - left_minor == debit.paid_minor:
                count += 1
        return count

    def _pair(self, debts: Iterable[Debt], transfers: Iterable[Transfer]) -> tuple[set[Debt], list[int]]:
        """Return the debts that a transfer has paid exactly, and the amounts of the other transfers."""
        days_by_amount, paid = defaultdict[int, list[date]](list), set[Debt]()
        for transfer in sorted(transfers):
            days_by_amount[transfer.paid_minor].append(transfer.day)
        for debt in debts:
            days = days_by_amount[self.owed_minor(debt)]
            if (index := bisect_left(days, self.debts.get(debt, date.max))) < len(days):
                del days[index]
                paid.add(debt)
        return paid, [amount_minor for amount_minor, days in days_by_amount.items() for _ in days]
