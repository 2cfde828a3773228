"""A bank's ledger: its accounts, its holds, and the double-entry journal from which the balances are derived.

A journal entry debits one account and credits another by the same amount, so a bank's accounts always sum to zero.
There are three kinds of account:

    alice           a customer's account
    @ICICI/INR      a clearing account: what this bank owes ICICI, or a negative amount if ICICI owes this bank
    @paid-in/INR    the paid-in account: the source of all money that comes from outside the cluster

When no transaction is in flight, the clearing accounts of all banks together sum to zero.

An account's *posted* balance is its credits minus its debits. A *hold* sets an amount aside for an attempt, and
neither the payer nor the payee can spend that amount until the decision arrives. Two limits are checked when a
hold is placed, which guarantees that posting the hold cannot fail:

    posted - held - reserved   must be at least zero for a customer, and at least -`BALANCE_MAX` otherwise
    posted + incoming          must be at most `BALANCE_MAX`

*held* is the sum of the holds that debit the account. It is stored with the account, so that the database can also
reject an overdraft. *incoming* is the sum of the holds that credit the account. It is calculated from the holds
instead of being stored, so that a transaction writes the payee's account only once.

*reserved* is the sum of a customer's open authorizations. Unlike a hold, a reservation results from a committed
journal entry and can last for days. The money stays in the account until it is captured.

Holds are amounts, not locks, so any number of attempts can hold money in the same account at the same time.

The hold of an OPEN transaction credits an account that does not exist yet. The account is created only when the
hold is posted, so an abort has nothing to remove, and readers never have to filter out a half-opened account.

Sources: O'Neil 1986 (escrow); TigerBeetle, two-phase transfers.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache

from msgspec import Struct

from interbank.money import format_amount
from nodes.core.kinds import ENDINGS, RELEASES, TRANSFERS
from nodes.core.models import AttemptRecord, IdempotencyKey, Kind, MandateTerms, Outcome, Reason, Record

BALANCE_MAX = 2**63 - 1
"""The largest balance that a database can store, in minor units."""

_PAYMENT, _OPEN = Kind.PAYMENT, Kind.OPEN


class AccountStatus(IntEnum):
    """The status of an account.

    The values match interbank.v1.AccountStatus. An active account can be frozen or closed, and a frozen account
    can become active again. Closing is permanent.
    """

    ACTIVE = 1
    FROZEN = 2
    CLOSED = 3


_STATUS_AFTER = {
    Kind.FREEZE: AccountStatus.FROZEN,
    Kind.UNFREEZE: AccountStatus.ACTIVE,
    Kind.CLOSE: AccountStatus.CLOSED,
}


class Account(Struct, gc=False):
    """The balances of one account, in minor units. A customer's account cannot be overdrawn."""

    name: str
    currency: str
    posted: int = 0
    held: int = 0
    reserved: int = 0
    status: AccountStatus = AccountStatus.ACTIVE
    is_external: bool = False
    """Whether the real balance is kept in the institution's own ledger.

    If it is, ``posted`` is only the net flow of this node's transactions, and may be negative.
    """

    @property
    def is_customer(self) -> bool:
        """Whether the account belongs to a user, as opposed to the bank itself."""
        return self.name[:1] != "@"

    @property
    def available(self) -> int:
        """The amount that can be spent."""
        return self.posted - self.held - self.reserved


class Hold(AttemptRecord, frozen=True):
    """The money that a bank sets aside for an attempt, from its yes vote until the decision.

    The amount may be 0.
    """

    debit_account: str
    credit_account: str
    amount_minor: int
    currency: str
    at_us: int
    kind: Kind = Kind.PAYMENT
    reference: IdempotencyKey | None = None
    expires_at_us: int = 0
    released_minor: int = 0
    mandate: IdempotencyKey | None = None
    mandate_terms: MandateTerms | None = None

    @property
    def held_minor(self) -> int:
        """The amount that is held in the debit account.

        Money that an authorization has already reserved is not held a second time.
        """
        if self.kind in RELEASES or (self.kind in ENDINGS and self.debit_account[:1] != "@"):
            return 0
        return self.amount_minor

    @property
    def inflow_minor(self) -> int:
        """How much posting the hold adds to the sum of the customers' balances. It is negative for an outflow."""
        is_from_outside = self.debit_account[0] == "@"
        if is_from_outside == (self.credit_account[0] == "@") or self.kind not in TRANSFERS:
            return 0
        return self.amount_minor if is_from_outside else -self.amount_minor


class Entry(AttemptRecord, frozen=True):
    """A journal entry, which records the outcome of an attempt at this bank. It is written once and never changed.

    `post_to` defines the effect of a committed entry. A declined entry has no effect, and has a ``reason`` only if
    this bank voted no. An opening balance that was created without an OPEN transaction is recorded with an empty
    payment ID, the account's owner as the initiator, and epoch 0.

    ``sequence`` numbers the entries consecutively, without gaps. Times are in microseconds since 1970, according
    to the bank's clock.
    """

    sequence: int
    outcome: Outcome
    reason: Reason
    at_us: int
    debit_account: str = ""
    credit_account: str = ""
    amount_minor: int = 0
    currency: str = ""
    held_at_us: int = 0
    """When the bank placed the hold that this entry posts."""
    kind: Kind = Kind.PAYMENT
    reference: IdempotencyKey | None = None
    expires_at_us: int = 0
    released_minor: int = 0
    mandate: IdempotencyKey | None = None
    mandate_terms: MandateTerms | None = None


def post_to(debit: Account, credit: Account, record: Hold | Entry) -> None:
    """Apply the effect of a committed transaction of any kind to its two accounts."""
    kind, amount_minor = record.kind, record.amount_minor
    if kind in TRANSFERS:
        debit.posted -= amount_minor
        credit.posted += amount_minor
    if kind is _PAYMENT or not debit.is_customer:
        return
    if kind is Kind.AUTHORIZATION:
        debit.reserved += amount_minor
    elif kind in ENDINGS:
        debit.reserved -= amount_minor + record.released_minor
    elif debit.status is not AccountStatus.CLOSED:
        debit.status = _STATUS_AFTER.get(kind, debit.status)


class LedgerChanges(Record, frozen=True):
    """The changes that one batch made to the ledger, which must be committed in one database transaction.

    The object is falsy if there are no changes.
    """

    accounts: Collection[Account] = ()
    holds: Collection[Hold] = ()
    released: Collection[IdempotencyKey] = ()
    """The keys of the stored holds that have ended. ``holds`` may contain a new hold for the same transaction."""
    entries: Sequence[Entry] = ()
    outbox: Mapping[str, str | None] = {}
    """The values for the outbox (`nodes.core.own_ledger.outbox`), by key. A value of None deletes the key."""
    proof: bytes = b""
    """The proof of the gateway's chain head that replaces the stored proof, unless it is empty."""

    def __bool__(self) -> bool:
        return bool(self.accounts or self.holds or self.released or self.entries or self.outbox)


class Ledger:
    """The in-memory part of a ledger: all holds, a cache of accounts, and the changes of the current batch.

    ``accounts`` must initially include the bank's internal accounts and every account that ``holds`` refers to.
    Those accounts always stay in the cache. Before each batch, call `cache` with the stored accounts that the
    batch needs, because the ledger treats an account that is not cached as nonexistent.

    ``last_sequence`` is the sequence number of the newest journal entry.
    """

    _CACHED_ACCOUNTS_MAX = 100_000

    def __init__(
        self, accounts: Iterable[Account] = (), holds: Iterable[Hold] = (), last_sequence: int = 0
    ) -> None:
        self.accounts = {account.name: account for account in accounts}
        self.own_accounts = {name: account for name, account in self.accounts.items() if not account.is_customer}
        """The clearing and paid-in accounts, as of the last `take_changes`."""
        self.holds: dict[IdempotencyKey, Hold] = {hold.key: hold for hold in holds}
        self.incoming: dict[str, int] = {}
        """The total amount of the holds that credit each account. Accounts with no such hold are omitted."""
        self.referring: dict[IdempotencyKey, int] = {}
        """The total amount of the holds that refer to each original. A hold with an amount of 0 counts as 1."""
        self.closing: set[str] = set()
        """The accounts for which a CLOSE is prepared. They accept no other transaction."""
        self.opening: dict[str, str] = {}
        """The currency of each account for which an OPEN is prepared. These accounts do not exist yet."""
        self.opened = 0
        """The number of OPEN transactions that have been posted since this object was created."""
        self.currency = ""
        """The currency of the customers' accounts, or empty if there are none.

        Set it before processing a batch that contains an OPEN.
        """
        self.owed_minor = -sum(account.posted for account in self.own_accounts.values())
        """The most that the bank can owe its customers once all holds have ended.

        An inflow counts as soon as it is held, and an outflow only when it is posted, because it may still abort.
        All accounts sum to zero, so no customer's account has to be read.
        """
        for hold in self.holds.values():
            self.owed_minor += max(0, hold.inflow_minor)
            self.incoming[hold.credit_account] = self.incoming.get(hold.credit_account, 0) + hold.amount_minor
            self._index(hold, 1)
        self.last_sequence = last_sequence
        self._changed: dict[str, Account] = {}
        self._placed: dict[IdempotencyKey, Hold] = {}
        self._released: list[IdempotencyKey] = []
        self._entries: list[Entry] = []

    def cache(self, accounts: Iterable[Account]) -> None:
        """Add stored accounts to the cache. Pass only accounts that are not already cached."""
        self.accounts |= {account.name: account for account in accounts}

    def open_account(self, user: str, currency: str, opening_minor: int, now_us: int) -> None:
        """Create a new account, and debit its opening balance from the paid-in account."""
        self.accounts[user] = self._changed[user] = Account(user, currency, opening_minor)
        if opening_minor:
            name = paid_in_account(currency)
            paid_in = self.accounts.get(name) or Account(name, currency)
            paid_in.posted -= opening_minor
            self.owed_minor += opening_minor
            self.accounts[name] = self._changed[name] = paid_in
            self.record(
                Entry(
                    payment_id=b"",
                    initiator=user,
                    epoch=0,
                    sequence=self.last_sequence + 1,
                    outcome=Outcome.COMMITTED,
                    reason=Reason.NONE,
                    at_us=now_us,
                    debit_account=name,
                    credit_account=user,
                    amount_minor=opening_minor,
                    currency=currency,
                )
            )

    def place_hold(self, hold: Hold, debit: Account, credit: Account) -> None:
        """Place a hold. The caller must already have checked the limits of both accounts."""
        if hold.kind is _PAYMENT and hold.reference is None:
            debit.held += hold.amount_minor
        else:
            debit.held += hold.held_minor
            self._index(hold, 1)
        self.incoming[credit.name] = self.incoming.get(credit.name, 0) + hold.amount_minor
        if (inflow_minor := hold.inflow_minor) > 0:
            self.owed_minor += inflow_minor
        self.accounts[debit.name] = self._changed[debit.name] = debit
        if credit.name not in self.accounts and hold.kind is not _OPEN:
            self.accounts[credit.name] = self._changed[credit.name] = credit
        key = hold.payment_id, hold.initiator
        assert key not in self.holds, "a transaction has at most one hold"
        self.holds[key] = self._placed[key] = hold

    def release(self, hold: Hold) -> None:
        """Remove a hold without moving money."""
        self.owed_minor -= max(0, hold.inflow_minor)
        self._end_hold(hold)

    def post(self, hold: Hold) -> None:
        """Remove a hold, and apply its transaction to the two accounts."""
        if hold.kind is _OPEN:
            assert hold.credit_account not in self.accounts, "an account is opened once"
            self.accounts[hold.credit_account] = Account(hold.credit_account, hold.currency)
            self.currency, self.opened = hold.currency, self.opened + 1
        post_to(self.accounts[hold.debit_account], self.accounts[hold.credit_account], hold)
        if (inflow_minor := hold.inflow_minor) < 0:
            self.owed_minor += inflow_minor
        self._end_hold(hold)

    def record(self, entry: Entry) -> None:
        """Append an entry to the journal. The entry must have the next sequence number."""
        assert entry.sequence == self.last_sequence + 1, "the journal has no gaps"
        self.last_sequence = entry.sequence
        self._entries.append(entry)

    @property
    def uncommitted_entries(self) -> Sequence[Entry]:
        """The journal entries that `take_changes` will return, oldest first."""
        return self._entries

    def take_changes(self) -> LedgerChanges:
        """End the batch and return its changes.

        Commit the changes before sending any message and before starting the next batch.
        """
        accounts, holds = list(self._changed.values()), list(self._placed.values())
        changes = LedgerChanges(accounts, holds, self._released, self._entries)
        self._changed, self._placed, self._released, self._entries = {}, {}, [], []
        self.own_accounts |= {account.name: account for account in accounts if not account.is_customer}
        if len(self.accounts) > self._CACHED_ACCOUNTS_MAX + 2 * len(self.holds):
            held = {name for hold in self.holds.values() for name in (hold.debit_account, hold.credit_account)}
            self.accounts = {
                name: self.accounts[name] for name in held.difference(self.opening)
            } | self.own_accounts
        return changes

    def _index(self, hold: Hold, sign: int) -> None:
        change_minor = sign * (hold.amount_minor or 1)
        if hold.reference and (held_minor := self.referring.pop(hold.reference, 0) + change_minor):
            self.referring[hold.reference] = held_minor
        if hold.kind is Kind.CLOSE:
            (self.closing.add if sign > 0 else self.closing.discard)(hold.debit_account)
        elif hold.kind is _OPEN and sign > 0:
            self.opening[hold.credit_account] = hold.currency
        elif hold.kind is _OPEN:
            del self.opening[hold.credit_account]

    def _end_hold(self, hold: Hold) -> None:
        debit, credit = self.accounts[hold.debit_account], self.accounts.get(hold.credit_account)
        if hold.kind is _PAYMENT and hold.reference is None:
            debit.held -= hold.amount_minor
        else:
            debit.held -= hold.held_minor
            self._index(hold, -1)
        assert debit.held >= 0, "no more is released than was held"
        if still_incoming := self.incoming.pop(hold.credit_account, 0) - hold.amount_minor:
            self.incoming[hold.credit_account] = still_incoming
        self._changed[debit.name] = debit
        if credit is not None:  # An aborted OPEN never created its account.
            self._changed[credit.name] = credit
        key = hold.payment_id, hold.initiator
        del self.holds[key]
        # A hold that was placed in this same batch was never stored, so the database has nothing to delete.
        if self._placed.pop(key, None) is None:
            self._released.append(key)


@lru_cache(maxsize=4096)
def clearing_account(bank: str, currency: str) -> str:
    """Return the name of the clearing account that tracks what is owed to ``bank``."""
    return f"@{bank}/{currency}"


def paid_in_account(currency: str) -> str:
    """Return the name of the account that is debited for money from outside the cluster."""
    return f"@paid-in/{currency}"


def counterparty_bank(account: str) -> str:
    """Return the bank that a clearing account refers to, or an empty string for any other account."""
    return account[1:].partition("/")[0] if account.startswith("@") and not account.startswith("@paid-in/") else ""


class JournalSums(dict[str, Account]):
    """The account balances that result from replaying a journal, by account name.

    These accounts have no currency and no held amount.
    """

    def __missing__(self, name: str) -> Account:
        self[name] = account = Account(name, "")
        return account

    def add(self, entries: Iterable[Entry]) -> None:
        """Apply the next entries of the journal."""
        committed = Outcome.COMMITTED
        for entry in entries:
            if entry.outcome == committed:
                post_to(self[entry.debit_account], self[entry.credit_account], entry)


def check_accounts(
    accounts: Iterable[Account],
    holds: Iterable[Hold],
    journal: JournalSums | None,
    omitted_totals: Mapping[str, int] = frozendict(),
) -> Iterator[str]:
    """Yield a message for each discrepancy between a bank's accounts, its holds and its journal.

    If ``journal`` is None, the comparison with the journal is skipped. Accounts that have no holds may be left out
    of ``accounts``, provided that ``omitted_totals`` contains the sum of their balances in each currency.
    """
    held, missing, opening = Counter[str](), set(journal or ()), set[str]()
    for hold in holds:
        held[hold.debit_account] += hold.held_minor
        missing.add(hold.debit_account)
        (opening if hold.kind is _OPEN else missing).add(hold.credit_account)
    totals, first_customers = dict(omitted_totals), dict[bool, str]()
    for account in accounts:
        name = account.name
        missing.discard(name)
        if account.is_customer:
            first_customers.setdefault(account.is_external, name)
        if name in opening:
            yield f"account {name} exists, but a hold is about to open it"
        totals[account.currency] = totals.get(account.currency, 0) + account.posted
        if not account.is_customer and not name.endswith(f"/{account.currency}"):
            yield f"account {name} is in {account.currency}, which does not match its name"
        summed = account if journal is None else journal.get(name) or Account(name, "")
        if account.reserved != summed.reserved:
            found, due = (format_amount(version.reserved, account.currency) for version in (account, summed))
            yield f"account {name} has {found} reserved, but according to the journal it should have {due}"
        if account.status != summed.status:
            yield f"account {name} is not {summed.status.name.lower()}, but according to the journal it should be"
        actual, expected = (account.posted, account.held), (summed.posted, held[name])
        if actual != expected:
            found, due = (
                " / ".join(format_amount(minor, account.currency) for minor in pair) for pair in (actual, expected)
            )
            yield f"account {name} has posted / held {found}, but the journal and holds give {due}"
    # No hash chain covers the is_external flag, and setting it would allow an unlimited overdraft.
    if len(first_customers) > 1:
        yield f"account {first_customers[True]} is marked as external, but account {first_customers[False]} is not"
    for name in sorted(missing):
        yield f"account {name} is missing, but the journal or a hold refers to it"
    for currency, posted in totals.items():
        if posted:
            yield f"the accounts in {currency} sum to {format_amount(posted, currency)}, but should sum to 0"
