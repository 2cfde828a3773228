"""Settlement: the calculation of what the banks owe each other.

The gateway tracks these debts per settlement window, and each bank tracks the total in its clearing accounts.

A *window* is a range of the decision log. It is first open, then closed, and finally settled. Its report is the
difference between the running totals at its two ends. Closing a window therefore takes the same time for any
number of payments, and does not involve the banks.

The banks pay each `Debt` of a closed window outside the cluster. Once its creditor or the operator confirms that,
one transaction cancels the debt. A window is settled when all its debts are. Each pair of banks settles its debts
in the order of the windows, independently of the other pairs. A late bank therefore delays only its own debts.

Once all banks have applied the same decisions, the amount that one bank records as owing to another equals the
amount that the other bank records as being owed, so the positions sum to zero. If they do not, a transaction was
posted at only one of its banks.
"""

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from datetime import date, timedelta
from hashlib import sha256
from typing import NamedTuple

from msgspec import json
from msgspec.structs import replace

from interbank.money import format_amount
from nodes.core.ledger import Account, counterparty_bank, paid_in_account
from nodes.core.models import BY_OPERATOR, THE_BANK, IdempotencyKey, Kind, Record, Transaction
from nodes.core.totals import Flow, Flows, Totals

_OVERDUE_AFTER_US = 7 * 86_400 * 1_000_000

# -- windows --------------------------------------------------------------------


class Debt(Record, frozen=True):
    """The net amount that one bank owes another for one settlement window."""

    window: int
    debtor: str
    creditor: str
    amount_minor: int
    currency: str

    @property
    def banks(self) -> frozenset[str]:
        """The debtor and the creditor, in no order."""
        return frozenset((self.debtor, self.creditor))

    @property
    def reference(self) -> IdempotencyKey:
        """The key that the debt's settlement refers to.

        Its payment ID consists of the window's number in eight bytes, followed by a hash of the two banks' names.
        """
        pair = sha256(f"{self.debtor}/{self.creditor}".encode()).digest()
        return self.window.to_bytes(8) + pair[:8], BY_OPERATOR

    def settlement(self, payment_id: bytes, actor: str, memo: str) -> Transaction:
        """Build the transaction that cancels this debt.

        At most one such transaction commits, even if several are requested with different payment IDs.
        """
        accounts = THE_BANK, self.creditor, THE_BANK, self.debtor
        amount = self.amount_minor, self.currency
        return Transaction(
            payment_id, *accounts, *amount, memo, Kind.SETTLEMENT, self.reference, BY_OPERATOR, actor=actor
        )


def window_number(settlement: Transaction) -> int:
    """Return the number of the window whose debt a settlement cancels."""
    return int.from_bytes(settlement.original_id[:8])


def accounts_as_paid(transaction: Transaction) -> tuple[str, str]:
    """Return the account that pays and the account that is paid, as logs and exports show them.

    A settlement is booked from the creditor to the debtor in order to cancel the debt, but the debtor has paid.
    """
    payer, payee = f"{transaction.payer}@{transaction.payer_bank}", f"{transaction.payee}@{transaction.payee_bank}"
    return (payee, payer) if transaction.kind is Kind.SETTLEMENT else (payer, payee)


def debt_of(settlement: Transaction) -> Debt:
    """Return the debt that a settlement cancels."""
    banks = settlement.payee_bank, settlement.payer_bank
    return Debt(window_number(settlement), *banks, settlement.amount_minor, settlement.currency)


class Window(Record, frozen=True):
    """A settlement window, which covers the decisions with sequence numbers in the range (after, until].

    Times are in microseconds since 1970, and are 0 if the event has not happened yet. A window is stored when it
    closes and again when it is settled. Each time, it is recorded in the hash chain as an operator action, and
    ``entry`` is the number of that chain entry.
    """

    number: int
    after: int
    until: int
    flows: Flows
    opened_at_us: int
    closed_at_us: int = 0
    closed_by: str = ""
    settled_at_us: int = 0
    settled_by: str = ""
    reference: str = ""
    """A summary of the debts' references. Each debt's own reference is the memo of its settlement."""
    is_recovered: bool = False
    """Whether this window replaces windows that were lost with the gateway's database.

    If so, its flows are the amounts that the lost windows settled.
    """
    entry: int = 0

    @property
    def action(self) -> str:
        """The window as one line of JSON, which the gateway's hash chain records as an operator action."""
        return json.encode(["window", replace(self, entry=0)], order="deterministic").decode()

    def debts(self) -> Iterator[Debt]:
        """Yield the net debt between each pair of banks whose flows do not cancel out."""
        for debtor, flows in sorted(self.flows.items()):
            for creditor, flow in sorted(flows.items()):
                back = self.flows.get(creditor, {}).get(debtor)
                if (net_minor := flow.gross_minor - (back.gross_minor if back else 0)) > 0:
                    yield Debt(self.number, debtor, creditor, net_minor, flow.currency)


class Windows:
    """The closed settlement windows by number, oldest first.

    ``stored`` contains the stored records of the windows, ordered by ``entry``. For each window that is not yet
    settled, call `cancel` with every debt whose settlement has committed.
    """

    def __init__(self, stored: Sequence[Window] = ()) -> None:
        self.closed: dict[int, Window] = {}
        self.unpaid: dict[int, dict[frozenset[str], Debt]] = {}
        """For each closed window that is not yet settled, its debts without a settlement, by `Debt.banks`."""
        self.credit_minor = Counter[str]()
        """For each bank, the sum of its net credits over the closed windows in which it is still owed money."""
        self._positions: dict[int, Counter[str]] = {}
        """The net amount that each bank is still owed in each unsettled window. It is negative for a debtor."""
        self._counts, self._gross = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
        for window in stored:
            self.record(window)

    def record(self, window: Window) -> None:
        """Add a window that has just closed, or update a window that has been settled."""
        if window.number not in self.closed:
            for pair, flow in _pairs(window.flows):
                self._counts[pair] += flow.count
                self._gross[pair] += flow.gross_minor
            self._positions[window.number] = Counter()
            self.unpaid[window.number] = {debt.banks: debt for debt in window.debts()}
            for debt in window.debts():
                self._shift(debt, debt.amount_minor)
        if window.settled_at_us:
            self.credit_minor -= +self._positions.pop(window.number, Counter())
            self.unpaid.pop(window.number, None)
        self.closed[window.number] = window

    def cancel(self, debt: Debt) -> None:
        """Remove a debt from the positions of its window, after its settlement has committed."""
        if debt.window in self._positions:
            self._shift(debt, -debt.amount_minor)
            self.unpaid[debt.window].pop(debt.banks, None)

    def _shift(self, debt: Debt, amount_minor: int) -> None:
        positions = self._positions[debt.window]
        for bank, change_minor in ((debt.debtor, -amount_minor), (debt.creditor, amount_minor)):
            self.credit_minor[bank] += max(0, positions[bank] + change_minor) - max(0, positions[bank])
            positions[bank] += change_minor

    def open_position_minor(self, bank: str, totals: Totals) -> int:
        """Return the amount that a bank has received in the open window, minus the amount that it has sent."""
        received_minor = sum(
            flows[bank].gross_minor - self._gross[other, bank]
            for other, flows in totals.flows.items()
            if bank in flows
        )
        sent = totals.flows.get(bank, {}).items()
        return received_minor - sum(flow.gross_minor - self._gross[bank, other] for other, flow in sent)

    def current(self, totals: Totals) -> Window:
        """Return the open window, which consists of everything in ``totals`` that is not in a closed window."""
        last = next(reversed(self.closed.values()), Window(0, 0, 0, {}, 0))
        flows: Flows = {}
        for pair, total in _pairs(totals.flows):
            flow = Flow(total.currency, total.count - self._counts[pair], total.gross_minor - self._gross[pair])
            if flow.count or flow.gross_minor:
                flows.setdefault(pair[0], {})[pair[1]] = flow
        return Window(last.number + 1, last.until, totals.sequence, flows, last.closed_at_us)

    def number_of(self, sequence: int) -> int:
        """Return the number of the window, closed or open, that contains the decision numbered ``sequence``."""
        return 1 + next((window.number for window in reversed(self.closed.values()) if window.until < sequence), 0)

    def open_debts(self) -> Iterator[Debt]:
        """Yield the debts of the closed windows that have no settlement, oldest first."""
        for debts in self.unpaid.values():
            yield from debts.values()

    def is_open(self, debt: Debt) -> bool:
        """Return whether a debt of a closed window has no settlement yet."""
        return debt.banks in self.unpaid.get(debt.window, {})

    def is_overdue(self, number: int, now_us: int) -> bool:
        """Return whether a window's open debts are overdue, because it was closed at least a week ago."""
        return now_us - self.closed[number].closed_at_us >= _OVERDUE_AFTER_US

    def due_window(self, debt: Debt) -> int:
        """Return the number of the window that the two banks of an unpaid ``debt`` must settle next."""
        return min(number for number, debts in self.unpaid.items() if debt.banks in debts)

    def settled_debts(self, window: Window) -> list[Debt]:
        """Return the debts of a window whose settlements have committed."""
        unpaid = self.unpaid.get(window.number, {})
        return [debt for debt in window.debts() if window.closed_at_us and debt.banks not in unpaid]


def _pairs(flows: Flows) -> Iterator[tuple[tuple[str, str], Flow]]:
    return (
        ((payer_bank, payee_bank), flow)
        for payer_bank, outgoing in flows.items()
        for payee_bank, flow in outgoing.items()
    )


# -- clearing accounts ----------------------------------------------------------


class Clearing(NamedTuple):
    """One bank's position in one currency, in minor units.

    ``paid_in`` is the money that came from outside the cluster, and ``due_to`` is the amount that the bank owes
    each other bank.
    """

    paid_in: int
    due_to: Mapping[str, int]


Positions = Mapping[str, Mapping[str, Clearing]]
"""The positions of all banks, keyed by bank and then by currency."""


def clearing_of(accounts: Iterable[Account]) -> dict[str, Clearing]:
    """Return a bank's position in each currency, given its clearing and paid-in accounts."""
    paid_in = Counter[str]()
    due_to: dict[str, dict[str, int]] = {}
    for account in accounts:
        debts = due_to.setdefault(account.currency, {})
        if account.name == paid_in_account(account.currency):
            paid_in[account.currency] -= account.posted
        else:
            debts[counterparty_bank(account.name)] = account.posted
    return {currency: Clearing(paid_in[currency], debts) for currency, debts in due_to.items()}


def check_positions(positions: Positions, absent: Container[str] = ()) -> list[str]:
    """Return an error message for each pair of banks whose clearing accounts do not mirror each other.

    Debts to and from the ``absent`` banks, whose positions are unknown, are not checked.
    """
    return list(find_imbalances(positions, absent).values())


def find_imbalances(positions: Positions, absent: Container[str]) -> dict[tuple[str, str, str], str]:
    """Return the messages of `check_positions`, keyed by the currency and the two banks."""
    owed: dict[tuple[str, str, str], int] = {}
    for bank, currencies in positions.items():
        for currency, clearing in currencies.items():
            for other, due_minor in clearing.due_to.items():
                pair = currency, min(bank, other), max(bank, other)
                owed[pair] = owed.get(pair, 0) + due_minor
    return {
        (currency, one, other): f"{one} and {other} disagree by {format_amount(abs(gap), currency)} {currency}"
        " on what they owe each other"
        for (currency, one, other), gap in sorted(owed.items())
        if gap and one not in absent and other not in absent
    }


def sum_paid_in(positions: Positions) -> dict[str, int]:
    """Return the total amount that has been paid in at all banks, by currency."""
    paid_in: dict[str, int] = {}
    for currencies in positions.values():
        for currency, clearing in currencies.items():
            paid_in[currency] = paid_in.get(currency, 0) + clearing.paid_in
    return paid_in


def find_last_day(opened: date, closed: date, *, is_scheduled: bool) -> date:
    """Return the last day of a settlement window, given the local days on which it was opened and closed.

    The schedule closes a window only after its month or its day has ended, and later if the cluster was down. If
    the cluster has since moved to a time zone further west, a month opens and closes one day early.
    """
    if not is_scheduled or opened >= closed:
        return closed
    day, month = timedelta(days=1), closed.replace(day=1)
    if (closed + day).day == 1 and month - day <= opened < closed - day:
        return closed
    return (month if opened < month else closed) - day
