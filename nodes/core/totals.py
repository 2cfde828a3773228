"""Running totals of the decision log, which are used for limits, settlement windows and readmitting a bank.

The totals depend only on the decisions and the current date. The gateway stores them periodically, and at startup
it adds the decisions that were made since. As a result, neither a restart nor the closing of a window has to read
more than the end of the log.
"""

from collections import Counter
from collections.abc import Iterable
from datetime import datetime, time, timedelta, tzinfo

from msgspec import Struct

from interbank.group_ids import is_leg_id
from nodes.core.kinds import CLEARED, CUSTOMER_TRANSFERS, ENDINGS, FROM_BANK, GATEWAY_ONLY, SPENDING, TO_BANK
from nodes.core.models import Decision, Kind, Transaction

_PAYMENT = Kind.PAYMENT
_DAY_MAX_US = 30 * 3600 * 1_000_000
"""The longest that the current day can still last.

It is more than 24 hours, so that a clock which is set back a few hours across midnight stays in the same day.
"""


class Flow(Struct):
    """The number and total amount of customers' transfers from one bank to another, or within one bank."""

    currency: str
    count: int = 0
    gross_minor: int = 0


Flows = dict[str, dict[str, Flow]]
"""The flows, keyed by the payer's bank and then by the payee's bank."""


class Totals(Struct):
    """The totals of all committed decisions up to ``sequence``, in minor units. They are stored as JSON."""

    sequence: int = 0
    flows: Flows = {}
    net_debit: dict[str, int] = {}
    """The net amount that each bank owes the other banks and has not settled.

    It includes the open authorizations from the bank's customers to payees at other banks.
    """
    reserved: dict[str, int] = {}
    """The total amount of each user's open authorizations. Users who have none are omitted."""
    spent: dict[str, int] = {}
    """The amount that each user has spent in the calendar day that ends at ``day_ends_at_us``.

    This includes amounts that were captured from the user. The dict also contains the amount that each API key has
    paid or authorized on that day, under the name from `api_key_spender`.
    """
    day_ends_at_us: int = 0
    previous_spent: dict[str, int] = {}
    previous_day_ends_at_us: int = 0
    """The end of the day that the clock showed before the current day.

    Together with ``previous_spent``, it lets the totals return to that day if the clock jumped by mistake.
    """
    has_checkout: bool = False
    """Whether a payment request or a revocation has ever committed.

    If so, the gateway has to check for requests to expire and mandates to terminate.
    """
    paid_in: dict[str, int] = {}
    """The net amount that has entered each bank through committed OPENs, deposits, withdrawals and settlements."""
    settled: dict[str, dict[str, int]] = {}
    """The sum of the settled debts, keyed by the creditor and then by the debtor."""
    newest: dict[str, int] = {}
    """The sequence number of the newest commit in which each bank took part."""
    group_payers: set[str] = set()
    """The users who have sent a payment group, whatever became of it.

    Only their idempotency keys can belong to a group, so the other users' transactions need no second lookup.
    """

    def due_to(self, bank: str) -> Counter[str]:
        """Return the net amount that ``bank`` owes each other bank, as its clearing accounts should record it."""
        due_minor = Counter({other: flow.gross_minor for other, flow in self.flows.get(bank, {}).items()})
        due_minor.subtract(
            {other: flows[bank].gross_minor for other, flows in self.flows.items() if bank in flows}
        )
        due_minor.update(self.settled.get(bank, {}))
        due_minor.subtract({other: debts[bank] for other, debts in self.settled.items() if bank in debts})
        del due_minor[bank]
        return due_minor

    def set_clock(self, now_us: int, time_zone: tzinfo) -> None:
        """Move to the calendar day that contains ``now_us``.

        The amounts that users have spent are reset only when the clock advances to a new day.
        """
        if 0 < self.day_ends_at_us - now_us <= _DAY_MAX_US:
            return
        tomorrow = datetime.fromtimestamp(now_us // 1_000_000, time_zone).date() + timedelta(days=1)
        ends_at_us = int(datetime.combine(tomorrow, time(), time_zone).timestamp()) * 1_000_000
        if ends_at_us == self.previous_day_ends_at_us:
            self.spent = dict(Counter(self.spent) + Counter(self.previous_spent))
            self.previous_spent, self.previous_day_ends_at_us = {}, 0
        elif ends_at_us < self.day_ends_at_us:
            self.previous_spent, self.previous_day_ends_at_us = {}, self.day_ends_at_us
        else:
            self.previous_spent, self.previous_day_ends_at_us = self.spent, self.day_ends_at_us
            self.spent = {}
        self.day_ends_at_us = ends_at_us

    def replay(self, decisions: Iterable[Decision], time_zone: tzinfo) -> None:
        """Add the stored decisions that come after ``sequence`` to the totals."""
        for decision in decisions:
            self.sequence = decision.sequence
            if is_leg_id(decision.transaction.payment_id):
                self.group_payers.add(decision.transaction.initiator)
            if decision.is_committed:
                self.set_clock(decision.decided_at_us, time_zone)
                self.add(decision.transaction)

    def add(self, transaction: Transaction) -> None:
        """Add the transaction that the decision number ``sequence`` committed."""
        kind, amount_minor = transaction.kind, transaction.amount_minor
        if kind is _PAYMENT or kind not in GATEWAY_ONLY:
            self.newest[transaction.payer_bank] = self.newest[transaction.payee_bank] = self.sequence
        if transaction.api_key_id:
            spender = api_key_spender(transaction.payer, transaction.api_key_id)
            self.spent[spender] = self.spent.get(spender, 0) + amount_minor
        if kind is not _PAYMENT:
            if kind is Kind.AUTHORIZATION:
                self._reserve(transaction, amount_minor)
            elif kind in ENDINGS:
                self._reserve(transaction, -amount_minor - transaction.released_minor)
            elif kind in GATEWAY_ONLY:
                self.has_checkout = True
            self._pay_in(transaction)
            if kind not in CLEARED:
                return
        payer_bank, payee_bank, net_debit = transaction.payer_bank, transaction.payee_bank, self.net_debit
        if payer_bank != payee_bank:
            net_debit[payer_bank] = net_debit.get(payer_bank, 0) + amount_minor
            net_debit[payee_bank] = net_debit.get(payee_bank, 0) - amount_minor
        if kind is _PAYMENT or kind in SPENDING:
            self.spent[transaction.payer] = self.spent.get(transaction.payer, 0) + amount_minor
        elif kind not in CUSTOMER_TRANSFERS:
            return
        try:
            flow = self.flows[payer_bank][payee_bank]
        except KeyError:
            flow = self.flows.setdefault(payer_bank, {})[payee_bank] = Flow(transaction.currency)
        flow.count += 1
        flow.gross_minor += amount_minor

    def _pay_in(self, transaction: Transaction) -> None:
        kind, payer_bank, payee_bank = transaction.kind, transaction.payer_bank, transaction.payee_bank
        if kind in FROM_BANK:
            self.paid_in[payer_bank] = self.paid_in.get(payer_bank, 0) + transaction.amount_minor
        if kind in TO_BANK:
            self.paid_in[payee_bank] = self.paid_in.get(payee_bank, 0) - transaction.amount_minor
        if kind is Kind.SETTLEMENT:
            debts = self.settled.setdefault(payer_bank, {})
            debts[payee_bank] = debts.get(payee_bank, 0) + transaction.amount_minor

    def _reserve(self, transaction: Transaction, change_minor: int) -> None:
        if reserved_minor := self.reserved.pop(transaction.payer, 0) + change_minor:
            self.reserved[transaction.payer] = reserved_minor
        if transaction.payer_bank != transaction.payee_bank:
            self.net_debit[transaction.payer_bank] = self.net_debit.get(transaction.payer_bank, 0) + change_minor


def api_key_spender(user: str, api_key_id: str) -> str:
    """Return the name under which an API key's spending is counted. It can never be a valid user name."""
    return f"{user}/{api_key_id}"
