"""A bank's ledger: accounts, holds, and the double-entry journal from which the balances derive.

A journal entry debits one account and credits another by the same amount, so a bank's accounts always sum
to zero. There are three kinds of account:

    alice           a customer's account
    @ICICI/INR      a clearing account: what this bank owes ICICI, negative if ICICI owes it
    @paid-in/INR    the source of money paid in from outside the cluster

Across all banks, the clearing accounts sum to zero when nothing is in flight.

A balance is credits minus debits. A *hold* reserves an amount for a transaction, and neither account can
spend it until the decision. Placing a hold checks two limits, so posting it cannot fail:

    posted - held       at least zero for a customer, and at least -`BALANCE_MAX` otherwise
    posted + incoming   at most `BALANCE_MAX`

Holds are sums, not locks: any number of transactions can hold money of one account at the same time.

Sources: O'Neil 1986 (escrow); TigerBeetle, two-phase transfers.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import NamedTuple

from interbank.money import format_amount
from nodes.core.models import Outcome, PaymentKey, Reason

BALANCE_MAX = 2**63 - 1
"""The largest balance that a database can store, in minor units."""


class Account:
    """One account's sums, in minor units. A customer's account cannot be overdrawn."""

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
        """The amount that can be spent."""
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
    """A journal entry: the outcome of a transaction at this bank, written once.

    A committed entry moves the amount. A declined entry moves nothing, and has a ``reason`` if this bank
    voted no.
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


class LedgerChanges(NamedTuple):
    """The changes of one batch, to be committed in one database transaction."""

    accounts: list[Account]
    holds: list[Hold]
    released: list[PaymentKey]
    entries: list[Entry]


class Ledger:
    """The in-memory part of a ledger: all holds, a cache of accounts, and the changes of the current batch.

    On a cache miss, ``load_account`` returns the stored account, or None if it does not exist.
    """

    _CACHED_ACCOUNTS_MAX = 100_000

    def __init__(self, load_account: Callable[[str], Account | None], holds: Iterable[Hold] = ()) -> None:
        self.holds: dict[PaymentKey, Hold] = {hold.key: hold for hold in holds}
        self._load_account = load_account
        self._accounts: dict[str, Account] = {}
        self._changed: dict[str, Account] = {}
        self._placed: dict[PaymentKey, Hold] = {}
        self._released: list[PaymentKey] = []
        self._entries: list[Entry] = []

    def account(self, name: str) -> Account | None:
        """Return the account, or None if it does not exist."""
        account = self._accounts.get(name) or self._changed.get(name)
        if account is None:
            account = self._load_account(name)
            if account is not None:
                self._accounts[name] = account
        return account

    def payment_account(self, name: str, currency: str) -> Account | None:
        """Return an account for a new hold. A missing clearing account is created by its first hold."""
        account = self._accounts.get(name) or self.account(name)
        return Account(name, currency) if account is None and name.startswith("@") else account

    def place_hold(self, hold: Hold, debit: Account, credit: Account) -> None:
        """Reserve the amount. The caller has checked the limits of both accounts."""
        payment_id, payer, _, debit_name, credit_name, amount_minor, _, _ = hold
        debit.held += amount_minor
        credit.incoming += amount_minor
        self._changed[debit_name] = debit
        self._changed[credit_name] = credit
        key = payment_id, payer
        self.holds[key] = self._placed[key] = hold

    def release(self, hold: Hold) -> None:
        """Remove a hold without moving money."""
        self._end_hold(hold, 0)

    def post(self, hold: Hold) -> None:
        """Remove a hold and move its amount."""
        self._end_hold(hold, hold.amount_minor)

    def record(self, entry: Entry) -> None:
        """Append an entry to the journal."""
        self._entries.append(entry)

    def take_changes(self) -> LedgerChanges:
        """End the batch and return its changes. Commit them before sending any message that depends on them."""
        accounts, holds = list(self._changed.values()), list(self._placed.values())
        changes = LedgerChanges(accounts, holds, self._released, self._entries)
        self._accounts |= self._changed
        self._changed, self._placed, self._released, self._entries = {}, {}, [], []
        if len(self._accounts) > self._CACHED_ACCOUNTS_MAX:
            self._accounts = {}
        return changes

    def _end_hold(self, hold: Hold, posted_minor: int) -> None:
        payment_id, payer, _, debit_name, credit_name, amount_minor, _, _ = hold
        debit, credit = self._require_account(debit_name), self._require_account(credit_name)
        debit.held -= amount_minor
        debit.posted -= posted_minor
        credit.incoming -= amount_minor
        credit.posted += posted_minor
        self._changed[debit_name] = debit
        self._changed[credit_name] = credit
        key = payment_id, payer
        del self.holds[key]
        # A hold that was placed in this batch never reaches the database.
        if self._placed.pop(key, None) is None:
            self._released.append(key)

    def _require_account(self, name: str) -> Account:
        account = self._accounts.get(name) or self.account(name)
        assert account is not None, f"a hold names the account {name}, which does not exist"
        return account


@lru_cache(maxsize=4096)
def clearing_account(bank: str, currency: str) -> str:
    """Return the name of the account that tracks what is owed to ``bank``."""
    return f"@{bank}/{currency}"


def paid_in_account(currency: str) -> str:
    """Return the name of the account that is debited for money from outside the cluster."""
    return f"@paid-in/{currency}"


def counterparty_bank(account: str) -> str:
    """Return the bank that a clearing account refers to, or an empty string for any other account."""
    return account[1:].partition("/")[0] if account.startswith("@") and not account.startswith("@paid-in/") else ""


def check_accounts(
    accounts: Iterable[Account],
    holds: Iterable[Hold],
    journal_balances: Mapping[str, int] | None,
    omitted_totals: Mapping[str, int] = MappingProxyType({}),
) -> Iterator[str]:
    """Yield each discrepancy between a bank's accounts, its holds and its journal.

    ``journal_balances`` holds each account's balance according to the journal, or is None to skip that
    comparison. Accounts without holds may be omitted if ``omitted_totals`` holds their sum, by currency.
    """
    reserved = _sum_holds(holds)
    missing = {*reserved, *(journal_balances or ())}
    totals = dict(omitted_totals)
    for account in accounts:
        name = account.name
        missing.discard(name)
        totals[account.currency] = totals.get(account.currency, 0) + account.posted
        if not account.is_customer and not name.endswith(f"/{account.currency}"):
            yield f"account {name} is in {account.currency}"
        actual = account.posted, account.held, account.incoming
        balance = account.posted if journal_balances is None else journal_balances.get(name, 0)
        expected = balance, *reserved.get(name, (0, 0))
        if actual != expected:
            found, due = (
                " / ".join(format_amount(n, account.currency) for n in each) for each in (actual, expected)
            )
            yield f"account {name} has posted, held, incoming {found}; journal and holds give {due}"
    for name in sorted(missing):
        yield f"account {name} is missing, but the journal or a hold names it"
    for currency, posted in totals.items():
        if posted:
            yield f"the accounts in {currency} sum to {format_amount(posted, currency)}, not to 0"


def _sum_holds(holds: Iterable[Hold]) -> dict[str, tuple[int, int]]:
    """Return (held, incoming) for each account."""
    reserved: dict[str, tuple[int, int]] = {}
    for hold in holds:
        held, incoming = reserved.get(hold.debit_account, (0, 0))
        reserved[hold.debit_account] = held + hold.amount_minor, incoming
        held, incoming = reserved.get(hold.credit_account, (0, 0))
        reserved[hold.credit_account] = held, incoming + hold.amount_minor
    return reserved
