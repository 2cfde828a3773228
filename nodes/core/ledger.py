"""A bank's books: accounts, holds on them, and the journal that the balances add up from.

Double entry: a journal entry debits one account and credits another by the same amount, so
all accounts of a bank always sum to zero. Besides its customers' accounts (``alice``) a
bank keeps one clearing account per other bank and currency (``@ICICI/INR``: what it owes
that bank; negative if that bank owes it), and one for money paid in from outside
(``@paid-in/INR``). Across all banks the clearing accounts sum to zero once nothing is in
flight; settlement pays out their balances.

A balance is credits minus debits. A *hold* reserves an amount for a transaction: neither account
can use it until the decision. Two sums per account guard the limits:

    available = posted - held            never below zero for a customer, or -`BALANCE_MAX` for others
    ceiling   = posted + incoming        never above `BALANCE_MAX`

Posting a hold therefore cannot fail. Holds are sums, not locks: any number of transactions may
hold money of one account, and only a lack of funds can stop them.

Source: O'Neil 1986 (escrow); TigerBeetle, two-phase transfers.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import NamedTuple

from nodes.core.models import Outcome, PaymentKey, Reason

BALANCE_MAX = 2**63 - 1
"""The largest balance, in minor units, that a database can store."""


class Account:
    """One account's sums in minor units. ``is_customer``: it belongs to a user and may not go below zero."""

    __slots__ = ("currency", "held", "incoming", "is_customer", "name", "posted")

    def __init__(self, name: str, currency: str, posted: int = 0, held: int = 0, incoming: int = 0) -> None:
        self.name = name
        self.currency = currency
        self.posted = posted
        self.held = held
        self.incoming = incoming
        self.is_customer = not name.startswith("@")

    @property
    def available(self) -> int:
        """What can be spent."""
        return self.posted - self.held


class Hold(NamedTuple):
    """An amount reserved for a transfer between two accounts until the transaction is decided."""

    payment_id: bytes
    payer: str
    epoch: int
    debit_account: str
    credit_account: str
    amount_minor: int
    currency: str
    at_us: int

    @property
    def key(self) -> PaymentKey:
        """The payment that it belongs to."""
        return self.payment_id, self.payer


class Entry(NamedTuple):
    """How a transaction ended at this bank; written once.

    If committed, it is a journal entry in the sense of double entry. If declined, it moved
    nothing; ``reason`` is set if this bank refused.
    """

    payment_id: bytes
    payer: str
    epoch: int
    outcome: Outcome
    reason: Reason
    debit_account: str
    credit_account: str
    amount_minor: int
    currency: str
    at_us: int


class Changes(NamedTuple):
    """A turn's changes to the books, to be written in one transaction."""

    accounts: list[Account]
    holds: list[Hold]
    released: list[PaymentKey]
    entries: list[Entry]


class Ledger:
    """The part of a bank's books that is in memory: all holds, some accounts.

    Other accounts are loaded when a turn needs them, through ``find_account``, which returns the
    account on disk, or None.
    """

    _CACHED_ACCOUNTS_MAX = 100_000

    def __init__(self, find_account: Callable[[str], Account | None], holds: Iterable[Hold] = ()) -> None:
        self.holds: dict[PaymentKey, Hold] = {hold.key: hold for hold in holds}
        self._find_account = find_account
        self._accounts: dict[str, Account] = {}
        self._changed: dict[str, Account] = {}
        self._held: dict[PaymentKey, Hold] = {}
        self._released: list[PaymentKey] = []
        self._entries: list[Entry] = []

    def account(self, name: str) -> Account | None:
        """Return the account, or None if there is none of this name."""
        account = self._accounts.get(name) or self._changed.get(name)
        if account is None:
            account = self._find_account(name)
            if account is not None:
                self._accounts[name] = account
        return account

    def find_side(self, name: str, currency: str) -> Account | None:
        """Return an account that a payment touches; a missing clearing account is created by its first hold."""
        account = self._accounts.get(name) or self.account(name)
        return Account(name, currency) if account is None and name.startswith("@") else account

    def promise(self, hold: Hold, debit: Account, credit: Account) -> None:
        """Place a hold; the caller has checked the funds."""
        payment_id, payer, _, debit_name, credit_name, amount_minor, _, _ = hold
        debit.held += amount_minor
        credit.incoming += amount_minor
        self._changed[debit_name] = debit
        self._changed[credit_name] = credit
        key = payment_id, payer
        self.holds[key] = self._held[key] = hold

    def release(self, hold: Hold) -> None:
        """Release a hold without moving money."""
        self._end(hold, 0)

    def post(self, hold: Hold) -> None:
        """Turn a hold into posted amounts."""
        self._end(hold, hold.amount_minor)

    def _end(self, hold: Hold, posted_minor: int) -> None:
        payment_id, payer, _, debit_name, credit_name, amount_minor, _, _ = hold
        debit, credit = self._held_account(debit_name), self._held_account(credit_name)
        debit.held -= amount_minor
        debit.posted -= posted_minor
        credit.incoming -= amount_minor
        credit.posted += posted_minor
        self._changed[debit_name] = debit
        self._changed[credit_name] = credit
        key = payment_id, payer
        del self.holds[key]
        if self._held.pop(key, None) is None:
            self._released.append(key)

    def record(self, entry: Entry) -> None:
        """Add to the journal."""
        self._entries.append(entry)

    def take_changes(self) -> Changes:
        """End the turn; return what must be durable before any message that depends on it is sent."""
        changes = Changes(list(self._changed.values()), list(self._held.values()), self._released, self._entries)
        self._accounts |= self._changed
        self._changed, self._held, self._released, self._entries = {}, {}, [], []
        if len(self._accounts) > self._CACHED_ACCOUNTS_MAX:
            self._accounts = {}
        return changes

    def _held_account(self, name: str) -> Account:
        account = self._accounts.get(name) or self.account(name)
        assert account is not None, f"a hold names the account {name}, which does not exist"
        return account


@lru_cache(maxsize=4096)
def clearing_account(bank: str, currency: str) -> str:
    """Name the account that tracks what is owed to ``bank``."""
    return f"@{bank}/{currency}"


def find_other_bank(account: str) -> str:
    """Return the bank that a clearing account is for; empty for any other account."""
    return account[1:].partition("/")[0] if account.startswith("@") and not account.startswith("@paid-in/") else ""


def paid_in_account(currency: str) -> str:
    """Name the account that is debited for money from outside."""
    return f"@paid-in/{currency}"


def compare_accounts(
    accounts: Iterable[Account],
    holds: Iterable[Hold],
    folded: Mapping[str, int] | None,
    others: Mapping[str, int] = MappingProxyType({}),
) -> Iterator[str]:
    """Compare a bank's accounts with its holds, with each other, and with the balances that its journal gives.

    Yields one line per difference. ``folded`` is None to leave the journal out. ``others`` has, by currency,
    the sum of accounts that are left out because they have no holds.
    """
    promised = _fold_holds(holds)
    missing = {*promised, *(folded or ())}
    sums = dict(others)
    for account in accounts:
        name = account.name
        missing.discard(name)
        sums[account.currency] = sums.get(account.currency, 0) + account.posted
        if not account.is_customer and not name.endswith(f"/{account.currency}"):
            yield f"account {name} is in {account.currency}"
        found = account.posted, account.held, account.incoming
        wanted = account.posted if folded is None else folded.get(name, 0), *promised.get(name, (0, 0))
        if found != wanted:
            yield (
                f"account {name} has posted, held, incoming {found[0]}, {found[1]}, {found[2]};"
                f" journal and holds give {wanted[0]}, {wanted[1]}, {wanted[2]}"
            )
    for name in sorted(missing):
        yield f"account {name} is missing, but the journal or a hold names it"
    for currency, posted in sums.items():
        if posted:
            yield f"the accounts in {currency} sum to {posted}, not to 0"


def _fold_holds(holds: Iterable[Hold]) -> dict[str, tuple[int, int]]:
    """Return what each account has reserved, outgoing and incoming: (held, incoming)."""
    promised: dict[str, tuple[int, int]] = {}
    for hold in holds:
        held, incoming = promised.get(hold.debit_account, (0, 0))
        promised[hold.debit_account] = held + hold.amount_minor, incoming
        held, incoming = promised.get(hold.credit_account, (0, 0))
        promised[hold.credit_account] = held, incoming + hold.amount_minor
    return promised
