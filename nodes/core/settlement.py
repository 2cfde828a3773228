"""Settlement: what the banks owe each other, by window at the gateway and in total in their clearing accounts.

A *window* is a range of the decision log: OPEN -> CLOSED -> SETTLED. Its report is the difference between the
running totals at its two ends, so closing it costs the same for any number of payments and needs no bank. To
settle it, the operator confirms the transfers that the banks made outside the cluster, and each `Debt` is then
cancelled by one transaction. Windows are settled in order.

Once all banks have applied the same decisions, what one bank owes another equals what the other is owed,
so the positions sum to zero. Otherwise a transaction was posted at only one of its banks.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import NamedTuple

from msgspec import json
from msgspec.structs import replace

from interbank.money import format_amount
from nodes.core.ledger import Account, counterparty_bank, paid_in_account
from nodes.core.models import BY_OPERATOR, THE_BANK, IdempotencyKey, Kind, Record, Transaction
from nodes.core.totals import Flow, Flows, Totals

# -- windows --------------------------------------------------------------------


class Debt(Record, frozen=True):
    """What one bank owes another for a window, net."""

    window: int
    debtor: str
    creditor: str
    amount_minor: int
    currency: str

    @property
    def reference(self) -> IdempotencyKey:
        """What its settlement refers to: the window's number in eight bytes, then a hash of the pair."""
        pair = sha256(f"{self.debtor}/{self.creditor}".encode()).digest()
        return self.window.to_bytes(8) + pair[:8], BY_OPERATOR

    def settlement(self, payment_id: bytes, actor: str, memo: str) -> Transaction:
        """Return a request to cancel it. At most one commits, under whatever ids they are requested."""
        accounts = THE_BANK, self.creditor, THE_BANK, self.debtor
        amount = self.amount_minor, self.currency
        return Transaction(
            payment_id, *accounts, *amount, memo, Kind.SETTLEMENT, self.reference, BY_OPERATOR, actor=actor
        )


def window_number(settlement: Transaction) -> int:
    """Return the number of the window whose debt a settlement cancels."""
    return int.from_bytes(settlement.original_id[:8])


def debt_of(settlement: Transaction) -> Debt:
    """Return the debt that a settlement cancels."""
    banks = settlement.payee_bank, settlement.payer_bank
    return Debt(window_number(settlement), *banks, settlement.amount_minor, settlement.currency)


class Window(Record, frozen=True):
    """The decisions with sequences in (after, until]. Times are in microseconds since 1970, or 0 for not yet.

    A window is stored when it closes and again when it is settled, each time as an operator action of the hash
    chain with the number ``entry``.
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
    """The operator's reference to the transfers outside the cluster."""
    is_recovered: bool = False
    """Whether it stands for windows lost with the gateway's database. Its flows are what they settled."""
    entry: int = 0

    @property
    def action(self) -> str:
        """The operator action that the gateway's hash chain covers, as one line of JSON."""
        return json.encode(["window", replace(self, entry=0)], order="deterministic").decode()

    def debts(self) -> Iterator[Debt]:
        """Yield the net debt of each pair of banks that has one."""
        for debtor, flows in sorted(self.flows.items()):
            for creditor, flow in sorted(flows.items()):
                back = self.flows.get(creditor, {}).get(debtor)
                if (net_minor := flow.gross_minor - (back.gross_minor if back else 0)) > 0:
                    yield Debt(self.number, debtor, creditor, net_minor, flow.currency)


class Windows:
    """The closed windows by number, oldest first. ``stored`` are their records in order of ``entry``.

    Call `cancel` for each debt of an unsettled window whose settlement has committed.
    """

    def __init__(self, stored: Sequence[Window] = ()) -> None:
        self.closed: dict[int, Window] = {}
        self.credit_minor = Counter[str]()
        """For each bank, the sum of its net credits in those closed windows in which it is still owed money."""
        self._positions: dict[int, Counter[str]] = {}
        """What each bank is still owed in each unsettled window, net. A debtor's position is negative."""
        self._counts, self._gross = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
        for window in stored:
            self.record(window)

    def record(self, window: Window) -> None:
        """Add a window that has closed, or replace one that has been settled."""
        if window.number not in self.closed:
            for pair, flow in _pairs(window.flows):
                self._counts[pair] += flow.count
                self._gross[pair] += flow.gross_minor
            self._positions[window.number] = Counter()
            for debt in window.debts():
                self._shift(debt, debt.amount_minor)
        if window.settled_at_us:
            self.credit_minor -= +self._positions.pop(window.number, Counter())
        self.closed[window.number] = window

    def cancel(self, debt: Debt) -> None:
        """Take a debt whose settlement has committed off the positions of its window."""
        if debt.window in self._positions:
            self._shift(debt, -debt.amount_minor)

    def _shift(self, debt: Debt, amount_minor: int) -> None:
        positions = self._positions[debt.window]
        for bank, change_minor in ((debt.debtor, -amount_minor), (debt.creditor, amount_minor)):
            self.credit_minor[bank] += max(0, positions[bank] + change_minor) - max(0, positions[bank])
            positions[bank] += change_minor

    def open_position_minor(self, bank: str, totals: Totals) -> int:
        """Return what a bank has received in the open window, less what it has sent."""
        received_minor = sum(
            flows[bank].gross_minor - self._gross[other, bank]
            for other, flows in totals.flows.items()
            if bank in flows
        )
        sent = totals.flows.get(bank, {}).items()
        return received_minor - sum(flow.gross_minor - self._gross[bank, other] for other, flow in sent)

    def current(self, totals: Totals) -> Window:
        """Return the open window as of ``totals``: everything that no closed window has."""
        last = next(reversed(self.closed.values()), Window(0, 0, 0, {}, 0))
        flows: Flows = {}
        for pair, total in _pairs(totals.flows):
            flow = Flow(total.currency, total.count - self._counts[pair], total.gross_minor - self._gross[pair])
            if flow.count or flow.gross_minor:
                flows.setdefault(pair[0], {})[pair[1]] = flow
        return Window(last.number + 1, last.until, totals.sequence, flows, last.closed_at_us)

    def number_of(self, sequence: int) -> int:
        """Return the number of the window, closed or open, that has the decision with this sequence."""
        return 1 + next((each.number for each in reversed(self.closed.values()) if each.until < sequence), 0)

    def next_to_settle(self) -> Window | None:
        """Return the oldest closed window that is not settled."""
        return next((window for window in self.closed.values() if not window.settled_at_us), None)


def _pairs(flows: Flows) -> Iterator[tuple[tuple[str, str], Flow]]:
    return (
        ((payer_bank, payee_bank), flow) for payer_bank, each in flows.items() for payee_bank, flow in each.items()
    )


# -- clearing accounts ----------------------------------------------------------


class Clearing(NamedTuple):
    """One bank's position in one currency, in minor units: money paid in, and what it owes each other bank."""

    paid_in: int
    due_to: Mapping[str, int]


Positions = Mapping[str, Mapping[str, Clearing]]
"""By bank, then by currency."""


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


def check_positions(positions: Positions) -> list[str]:
    """Return an error for each pair of banks whose clearing accounts do not mirror each other."""
    owed: dict[tuple[str, str, str], int] = {}
    for bank, currencies in positions.items():
        for currency, clearing in currencies.items():
            for other, due_minor in clearing.due_to.items():
                pair = currency, min(bank, other), max(bank, other)
                owed[pair] = owed.get(pair, 0) + due_minor
    return [
        f"{one} and {other} disagree by {format_amount(abs(gap), currency)} {currency} on what they owe each other"
        for (currency, one, other), gap in sorted(owed.items())
        if gap
    ]


def sum_paid_in(positions: Positions) -> dict[str, int]:
    """Return the money paid in at all banks, by currency."""
    paid_in: dict[str, int] = {}
    for currencies in positions.values():
        for currency, clearing in currencies.items():
            paid_in[currency] = paid_in.get(currency, 0) + clearing.paid_in
    return paid_in
