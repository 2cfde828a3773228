"""Limits on what a user pays, and the net debit cap of a bank. The gateway checks them when a transaction starts.

    per payment     the amount of a payment, a charge or an authorization
    per day         the user's payments, charges and captures of the calendar day + open authorizations
                    + those in flight
    API key         the payments and authorizations that it has ordered in the calendar day + those in flight
    net debit cap   the bank's net debit in each closed window + outgoing - incoming in the open window
                    + open outgoing authorizations + outgoing in flight

A refund counts only towards the cap. A capture is never declined, because its authorization has been counted.
Transfers within one bank are exempt from the cap, and incoming money counts only once it has committed.

A net credit is paid out when its window is settled, so it covers only transfers that commit in the same window.
It therefore does not count once the window has closed, and never for an authorization, which can be captured in
any later window. For the same reason, a transfer that is in flight when a window closes is checked again.

Source: Principles for Financial Market Infrastructures (2012), principle 4; Mojaloop's net debit cap.
"""

from collections.abc import Mapping

from nodes.core.kinds import NEW_DEBITS, SPENDING, TRANSFERS
from nodes.core.models import Kind, Reason, Record, Transaction
from nodes.core.settlement import Windows
from nodes.core.totals import Totals, api_key_spender

CAP_WARNING = 0.8
"""The share of a net debit cap from which the gateway's status warns."""

_AUTHORIZATION, _NO_REASON = Kind.AUTHORIZATION, Reason.NONE
_LIMITED_TRANSFERS = NEW_DEBITS & TRANSFERS


class UserLimits(Record, frozen=True):
    """A user's limits across all banks, in minor units. None is unlimited."""

    per_payment_minor: int | None = None
    per_day_minor: int | None = None


class Limiter:
    """Applies the limits. ``users`` and ``caps`` (minor units by bank) may be replaced at any time."""

    def __init__(self, totals: Totals, windows: Windows) -> None:
        self.users: Mapping[str, UserLimits] = {}
        self.caps: Mapping[str, int] = {}
        self.disabled: set[str] = set()
        """The users who cannot log in as customers, and so could not revoke a mandate. They are not charged."""
        self.api_keys: Mapping[str, Mapping[str, int]] = {}
        """The daily limits, by user and by the id of the key. A key that is missing may pay nothing."""
        self._totals = totals
        self._windows = windows
        self._paying: dict[str, int] = {}
        self._sending: dict[str, int] = {}
        """The amounts in flight, by user or `api_key_spender`, and by bank."""
        self._authorizing: dict[str, int] = {}
        """The part of ``_sending`` that is authorizations."""

    def used_today_minor(self, user: str) -> int:
        """Return what counts towards a user's daily limit."""
        totals = self._totals
        return totals.spent.get(user, 0) + totals.reserved.get(user, 0) + self._paying.get(user, 0)

    def api_key_left_minor(self, user: str, api_key_id: str) -> int:
        """Return how much of an API key's daily limit is left. It may be negative after a clock was corrected."""
        limit_minor = self.api_keys.get(user, {}).get(api_key_id, 0)
        return limit_minor - self.used_today_minor(api_key_spender(user, api_key_id))

    def net_debit_minor(self, bank: str) -> int:
        """Return what counts towards a bank's cap. It is negative if the open window owes it more."""
        closed_credit_minor = self._windows.credit_minor.get(bank, 0)
        return self._totals.net_debit.get(bank, 0) + closed_credit_minor + self._sending.get(bank, 0)

    def is_still_covered(self, transaction: Transaction) -> bool:
        """Return whether an admitted transaction may still commit, after a window has closed since it started."""
        bank = transaction.payer_bank
        is_capped = bank in self.caps and bank != transaction.payee_bank and transaction.kind in _LIMITED_TRANSFERS
        return not is_capped or self.net_debit_minor(bank) <= self.caps[bank]

    def admit(self, transaction: Transaction) -> Reason:  # noqa: PLR0911 - one for each limit
        """Return the limit that a transaction exceeds. Otherwise count it as in flight until `release`."""
        if transaction.kind not in NEW_DEBITS:
            return _NO_REASON
        amount_minor, payer, bank = transaction.amount_minor, transaction.payer, transaction.payer_bank
        is_spending, is_outgoing = transaction.kind in SPENDING, bank != transaction.payee_bank
        if payer in self.disabled and transaction.kind is Kind.CHARGE:
            return Reason.PAYER_DISABLED
        if is_spending and (limits := self.users.get(payer)):
            per_payment, per_day = limits.per_payment_minor, limits.per_day_minor
            if per_payment is not None and amount_minor > per_payment:
                return Reason.USER_LIMIT_EXCEEDED
            if per_day is not None and self.used_today_minor(payer) + amount_minor > per_day:
                return Reason.USER_LIMIT_EXCEEDED
        if transaction.api_key_id and self._exceeds_api_key_limit(transaction):
            return Reason.API_KEY_LIMIT_EXCEEDED
        if is_outgoing:
            cap = self.caps.get(bank)
            if cap is not None and self.net_debit_minor(bank) + self._needed_minor(transaction) > cap:
                return Reason.BANK_LIMIT_EXCEEDED
            if transaction.kind is _AUTHORIZATION:
                self._authorizing[bank] = self._authorizing.get(bank, 0) + amount_minor
            self._sending[bank] = self._sending.get(bank, 0) + amount_minor
        if is_spending:
            self._paying[payer] = self._paying.get(payer, 0) + amount_minor
        if transaction.api_key_id:
            spender = api_key_spender(transaction.payer, transaction.api_key_id)
            self._paying[spender] = self._paying.get(spender, 0) + amount_minor
        return _NO_REASON

    def release(self, transaction: Transaction) -> None:
        """Stop counting an admitted transaction as in flight."""
        if transaction.kind in NEW_DEBITS:
            if transaction.payer_bank != transaction.payee_bank:
                self._sending[transaction.payer_bank] -= transaction.amount_minor
                if transaction.kind is _AUTHORIZATION:
                    self._authorizing[transaction.payer_bank] -= transaction.amount_minor
            if transaction.kind in SPENDING:
                self._paying[transaction.payer] -= transaction.amount_minor
            if transaction.api_key_id:
                spender = api_key_spender(transaction.payer, transaction.api_key_id)
                self._paying[spender] -= transaction.amount_minor

    def _exceeds_api_key_limit(self, transaction: Transaction) -> bool:
        return transaction.amount_minor > self.api_key_left_minor(transaction.payer, transaction.api_key_id)

    def _needed_minor(self, transaction: Transaction) -> int:
        """Return how much of the cap must be free. An authorization may not use the open window's net credit."""
        if transaction.kind is not _AUTHORIZATION:
            return transaction.amount_minor
        bank = transaction.payer_bank
        transferring_minor = self._sending.get(bank, 0) - self._authorizing.get(bank, 0)
        credit_minor = self._windows.open_position_minor(bank, self._totals) - transferring_minor
        return transaction.amount_minor + max(0, credit_minor)
