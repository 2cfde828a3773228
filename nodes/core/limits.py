"""Limits on what a user pays, and the net debit cap of a bank. The gateway checks them when a payment starts.

    per payment     the amount of a payment or an authorization
    per day         the user's payments and captures of the calendar day + open authorizations + those in flight
    net debit cap   the bank's unsettled net debit + open outgoing authorizations + outgoing in flight

A refund counts only towards the cap. A capture is never declined, because its authorization has been counted.
Transfers within one bank are exempt from the cap, and incoming money counts only once it has committed.

Source: Principles for Financial Market Infrastructures (2012), principle 4; Mojaloop's net debit cap.
"""

from collections.abc import Mapping

from nodes.core.models import ORDERED_BY_PAYER, Kind, Payment, Reason, Record
from nodes.core.totals import Totals

CAP_WARNING = 0.8
"""The share of a net debit cap from which the gateway's status warns."""

_REFUND, _NO_REASON = Kind.REFUND, Reason.NONE


class UserLimits(Record, frozen=True):
    """A user's limits across all banks, in minor units. None is unlimited."""

    per_payment_minor: int | None = None
    per_day_minor: int | None = None


class Limiter:
    """Applies the limits. ``users`` and ``caps`` (minor units by bank) may be replaced at any time."""

    def __init__(self, totals: Totals) -> None:
        self.users: Mapping[str, UserLimits] = {}
        self.caps: Mapping[str, int] = {}
        self._totals = totals
        self._paying: dict[str, int] = {}
        self._sending: dict[str, int] = {}
        """The amounts in flight, by user and by bank."""

    def used_today_minor(self, user: str) -> int:
        """Return what counts towards a user's daily limit."""
        totals = self._totals
        return totals.spent.get(user, 0) + totals.reserved.get(user, 0) + self._paying.get(user, 0)

    def net_debit_minor(self, bank: str) -> int:
        """Return what counts towards a bank's cap. It is negative if the bank is owed more."""
        return self._totals.net_debit.get(bank, 0) + self._sending.get(bank, 0)

    def admit(self, payment: Payment) -> Reason:
        """Return the limit that a payment exceeds. Otherwise count it as in flight until `release`."""
        if payment.kind not in ORDERED_BY_PAYER:
            return _NO_REASON
        amount_minor, payer, bank = payment.amount_minor, payment.payer, payment.payer_bank
        is_spending, is_outgoing = payment.kind is not _REFUND, bank != payment.payee_bank
        if is_spending and (limits := self.users.get(payer)):
            per_payment, per_day = limits.per_payment_minor, limits.per_day_minor
            if per_payment is not None and amount_minor > per_payment:
                return Reason.USER_LIMIT_EXCEEDED
            if per_day is not None and self.used_today_minor(payer) + amount_minor > per_day:
                return Reason.USER_LIMIT_EXCEEDED
        if is_outgoing:
            if bank in self.caps and self.net_debit_minor(bank) + amount_minor > self.caps[bank]:
                return Reason.BANK_LIMIT_EXCEEDED
            self._sending[bank] = self._sending.get(bank, 0) + amount_minor
        if is_spending:
            self._paying[payer] = self._paying.get(payer, 0) + amount_minor
        return _NO_REASON

    def release(self, payment: Payment) -> None:
        """Stop counting an admitted payment as in flight."""
        if payment.kind in ORDERED_BY_PAYER:
            if payment.payer_bank != payment.payee_bank:
                self._sending[payment.payer_bank] -= payment.amount_minor
            if payment.kind is not _REFUND:
                self._paying[payment.payer] -= payment.amount_minor
