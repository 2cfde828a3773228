"""Users' spending limits and banks' net debit caps, which the gateway checks when a transaction starts.

A *net debit cap* limits how much a bank may owe the other banks before it settles. The following amounts count
towards each limit:

    per payment     the amount of one payment, charge or authorization, or the total of a payment group
    per day         the user's payments, charges and captures in the calendar day
                    + the user's open authorizations + the user's transactions in flight
    API key         the payments and authorizations that the key has ordered in the calendar day
                    + the key's transactions in flight
    net debit cap   the bank's net debit in each closed settlement window
                    + outgoing - incoming transfers in the open window
                    + open outgoing authorizations + outgoing transactions in flight

A refund counts only towards the net debit cap. A capture is never declined because of a limit, since its
authorization has already been counted. Transfers within one bank are exempt from the cap, and incoming money
counts only once it has committed.

If a bank receives more than it sends in a window, it has a *net credit*, which is paid out when that window is
settled. A net credit can therefore offset only transfers that commit in the same window. It stops counting once
the window has closed, and it never counts for an authorization, which can be captured in any later window. For the
same reason, a transfer that is in flight when a window closes is checked again.

A cashier's float may pay nothing at all to a stall. The cash in her drawer is computed from her balance, so a
purchase would look like cash that she has taken. This rule also declines a capture, but never a refund.

Money that is paid into a float leaves as cash, which cannot be taken back. An account whose top-up may have been
recalled therefore pays nothing into a float, not even by a refund, unless an operator orders that.

Source: Principles for Financial Market Infrastructures (2012), principle 4; Mojaloop's net debit cap.
"""

from collections.abc import Collection, Mapping

from nodes.core.kinds import APPROVALS, CUSTOMER_TRANSFERS, NEW_DEBITS, SPENDING, TRANSFERS
from nodes.core.models import BY_OPERATOR, Kind, Reason, Record, Transaction
from nodes.core.settlement import Windows
from nodes.core.totals import Totals, api_key_spender

CAP_WARNING = 0.8
"""The fraction of a net debit cap, or of a bank's ceiling, at which the status starts to show a warning."""

_AUTHORIZATION, _NO_REASON = Kind.AUTHORIZATION, Reason.NONE
_LIMITED_TRANSFERS = NEW_DEBITS & TRANSFERS
_PURCHASES = SPENDING | APPROVALS
_CASH_PAYOUTS = CUSTOMER_TRANSFERS | NEW_DEBITS


class UserLimits(Record, frozen=True):
    """A user's spending limits across all banks, in minor units. None means that a limit is not set."""

    per_payment_minor: int | None = None
    per_day_minor: int | None = None

    def overridden_by(self, own: UserLimits | None) -> UserLimits:
        """Return the limits that apply to a user who has the limits ``own``, if these are the defaults."""
        if own is None:
            return self
        return UserLimits(
            self.per_payment_minor if own.per_payment_minor is None else own.per_payment_minor,
            self.per_day_minor if own.per_day_minor is None else own.per_day_minor,
        )


class Limiter:
    """Enforces the spending limits and the net debit caps.

    ``users`` contains each user's limits, and ``caps`` contains each bank's cap in minor units. Both may be
    replaced at any time.
    """

    def __init__(self, totals: Totals, windows: Windows) -> None:
        self.users: Mapping[str, UserLimits] = {}
        self.caps: Mapping[str, int] = {}
        self.disabled: set[str] = set()
        """The users who cannot log in as customers.

        Charges to them are declined, because they would be unable to revoke the mandate.
        """
        self.cashiers: set[str] = set()
        self.stalls: set[str] = set()
        """The merchants who are not cashiers."""
        self.recalled: Mapping[str, Collection[str]] = {}
        """By bank, the accounts whose top-ups may have been recalled. An empty string stands for all accounts.

        It must be up to date for the bank of each transaction that `is_cash_payout` when `admit` checks it.
        """
        self.api_keys: Mapping[str, Mapping[str, int]] = {}
        """The daily limit of each API key, by user and then by key ID.

        A key that is not listed has a limit of 0.
        """
        self._totals = totals
        self._windows = windows
        self._paying: dict[str, int] = {}
        self._sending: dict[str, int] = {}
        """The amounts in flight.

        ``_paying`` is keyed by user or `api_key_spender`, and ``_sending`` by the payer's bank.
        """
        self._authorizing: dict[str, int] = {}
        """The part of ``_sending`` that consists of authorizations."""

    def used_today_minor(self, user: str) -> int:
        """Return the amount that currently counts towards a user's daily limit."""
        totals = self._totals
        return totals.spent.get(user, 0) + totals.reserved.get(user, 0) + self._paying.get(user, 0)

    def payable_minor(self, user: str) -> int | None:
        """Return the largest payment that a user's limits allow now, or None if she has no limit."""
        limits = self.users.get(user, UserLimits())
        if limits.per_day_minor is None:
            return limits.per_payment_minor
        left_minor = max(0, limits.per_day_minor - self.used_today_minor(user))
        return left_minor if limits.per_payment_minor is None else min(left_minor, limits.per_payment_minor)

    def api_key_left_minor(self, user: str, api_key_id: str) -> int:
        """Return how much of an API key's daily limit is left.

        The result may be negative after a wrong clock has been corrected.
        """
        limit_minor = self.api_keys.get(user, {}).get(api_key_id, 0)
        return limit_minor - self.used_today_minor(api_key_spender(user, api_key_id))

    def net_debit_minor(self, bank: str) -> int:
        """Return the amount that currently counts towards a bank's net debit cap.

        The result is negative if the bank's net credit in the open window exceeds everything that it owes.
        """
        closed_credit_minor = self._windows.credit_minor.get(bank, 0)
        return self._totals.net_debit.get(bank, 0) + closed_credit_minor + self._sending.get(bank, 0)

    def is_still_covered(self, transaction: Transaction) -> bool:
        """Return whether an admitted transaction is still within its bank's net debit cap.

        Call this before committing a transaction if a settlement window has closed since it started.
        """
        bank = transaction.payer_bank
        is_capped = bank in self.caps and bank != transaction.payee_bank and transaction.kind in _LIMITED_TRANSFERS
        return not is_capped or self.net_debit_minor(bank) <= self.caps[bank]

    def is_cash_payout(self, transaction: Transaction) -> bool:
        """Return whether a customer pays into a cashier's float, and so receives cash."""
        return (
            transaction.payee in self.cashiers
            and transaction.payer not in self.cashiers
            and transaction.kind in _CASH_PAYOUTS
            and transaction.initiator != BY_OPERATOR
        )

    def _check_floats(self, transaction: Transaction) -> Reason:
        payer, bank = transaction.payer, transaction.payer_bank
        if payer in self.cashiers and transaction.payee in self.stalls and transaction.kind in _PURCHASES:
            return Reason.FLOAT_CANNOT_PAY_MERCHANT
        recalled = self.recalled.get(bank, ()) if self.is_cash_payout(transaction) else ()
        return Reason.CASH_PAYOUT_STOPPED if "" in recalled or f"{payer}@{bank}" in recalled else _NO_REASON

    def admit(self, transaction: Transaction, earlier_minor: int = 0) -> Reason:  # noqa: PLR0911 - one for each limit
        """Check a transaction against all limits, and return the reason to decline it, or `Reason.NONE`.

        A transaction that passes counts as in flight until `release` is called. For a leg of a payment group,
        ``earlier_minor`` is the total of the legs before it.
        """
        if self.cashiers and (reason := self._check_floats(transaction)):
            return reason
        if transaction.kind not in NEW_DEBITS:
            return _NO_REASON
        amount_minor, payer, bank = transaction.amount_minor, transaction.payer, transaction.payer_bank
        is_spending, is_outgoing = transaction.kind in SPENDING, bank != transaction.payee_bank
        if payer in self.disabled and transaction.kind is Kind.CHARGE:
            return Reason.PAYER_DISABLED
        if is_spending and (limits := self.users.get(payer)):
            per_payment, per_day = limits.per_payment_minor, limits.per_day_minor
            if per_payment is not None and earlier_minor + amount_minor > per_payment:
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
        """Return how much room the transaction needs under its bank's cap.

        An authorization may need more than its amount, because it cannot use the net credit of the open window.
        """
        if transaction.kind is not _AUTHORIZATION:
            return transaction.amount_minor
        bank = transaction.payer_bank
        transferring_minor = self._sending.get(bank, 0) - self._authorizing.get(bank, 0)
        credit_minor = self._windows.open_position_minor(bank, self._totals) - transferring_minor
        return transaction.amount_minor + max(0, credit_minor)
