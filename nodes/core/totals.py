"""Running totals of the decision log, for limits and settlement windows.

They are a function of the decisions and the date. The gateway stores them now and then, and at startup adds the
decisions that came after, so neither a restart nor the closing of a window reads more than the end of the log.
"""

from collections import Counter
from collections.abc import Iterable
from datetime import datetime, time, timedelta, tzinfo

from msgspec import Struct

from nodes.core.kinds import CLEARED, CUSTOMER_TRANSFERS, ENDINGS, GATEWAY_ONLY, SPENDING
from nodes.core.models import Decision, Kind, Transaction

_PAYMENT = Kind.PAYMENT
_DAY_MAX_US = 30 * 3600 * 1_000_000
"""The longest that a day may still last. A clock that is set back over midnight by a few hours stays in it."""


class Flow(Struct):
    """The number and the sum of the customers' transfers from one bank to another, or within one."""

    currency: str
    count: int = 0
    gross_minor: int = 0


Flows = dict[str, dict[str, Flow]]
"""By the payer's bank, then by the payee's."""


class Totals(Struct):
    """The sums over all committed decisions up to ``sequence``, in minor units. Store them as JSON."""

    sequence: int = 0
    flows: Flows = {}
    net_debit: dict[str, int] = {}
    """What each bank owes the others and has not settled, net, plus its customers' open authorizations to them."""
    reserved: dict[str, int] = {}
    """The open authorizations of each user who has any."""
    spent: dict[str, int] = {}
    """What each user has paid, or has had captured, in the calendar day that ends at ``day_ends_at_us``.

    Under `api_key_spender`, it also has what each API key has paid or authorized in that day.
    """
    day_ends_at_us: int = 0
    previous_spent: dict[str, int] = {}
    previous_day_ends_at_us: int = 0
    """The day that the clock showed before this one, to which it returns if it has jumped by mistake."""
    has_checkout: bool = False
    """Whether there has been a request or a revocation, and so may be one that the gateway has to follow up."""

    def set_clock(self, now_us: int, time_zone: tzinfo) -> None:
        """Move to the day of ``now_us``. Only a clock that advances to a new day resets what users have spent."""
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
        """Add the stored decisions that follow ``sequence``."""
        for decision in decisions:
            self.sequence = decision.sequence
            if decision.is_committed:
                self.set_clock(decision.decided_at_us, time_zone)
                self.add(decision.transaction)

    def add(self, transaction: Transaction) -> None:
        """Add a transaction that has committed."""
        kind, amount_minor = transaction.kind, transaction.amount_minor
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

    def _reserve(self, transaction: Transaction, change_minor: int) -> None:
        if reserved_minor := self.reserved.pop(transaction.payer, 0) + change_minor:
            self.reserved[transaction.payer] = reserved_minor
        if transaction.payer_bank != transaction.payee_bank:
            self.net_debit[transaction.payer_bank] = self.net_debit.get(transaction.payer_bank, 0) + change_minor


def api_key_spender(user: str, api_key_id: str) -> str:
    """Return the name under which the payments of an API key are counted. No user can have it."""
    return f"{user}/{api_key_id}"
