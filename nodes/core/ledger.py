"""A bank's ledger: accounts, holds, and the double-entry journal from which the balances derive.

A journal entry debits one account and credits another by the same amount, so a bank's accounts always sum
to zero. There are three kinds of account:

    alice           a customer's account
    @ICICI/INR      a clearing account: what this bank owes ICICI, negative if ICICI owes it
    @paid-in/INR    the source of money paid in from outside the cluster

Across all banks, the clearing accounts sum to zero when nothing is in flight.

A balance is credits minus debits. A *hold* sets an amount aside for an attempt, and neither account can
spend it until the decision. Placing a hold checks two limits, so posting it cannot fail:

    posted - held - reserved   at least zero for a customer, and at least -`BALANCE_MAX` otherwise
    posted + incoming          at most `BALANCE_MAX`

*reserved* is the sum of a customer's open authorizations. Unlike a hold, it results from committed entries and
lasts for days. The money stays in the account until it is captured.

Holds are sums, not locks: any number of attempts can hold money of one account at the same time. *held* is
stored with the account, so that the database can reject an overdraft too. *incoming* is derived from the holds,
so that a transaction writes the payee's account only once.

The hold of an OPEN credits an account that does not exist. Posting it creates the account, so an abort has nothing
to remove, and no reader has anything to hide.

Sources: O'Neil 1986 (escrow); TigerBeetle, two-phase transfers.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from types import MappingProxyType

from msgspec import Struct

from interbank.money import format_amount
from nodes.core.kinds import ENDINGS, RELEASES, TRANSFERS
from nodes.core.models import AttemptRecord, IdempotencyKey, Kind, MandateTerms, Outcome, Reason, Record

BALANCE_MAX = 2**63 - 1
"""The largest balance that a database can store, in minor units."""

_PAYMENT, _OPEN = Kind.PAYMENT, Kind.OPEN


class AccountStatus(IntEnum):
    """ACTIVE <-> FROZEN, and ACTIVE -> CLOSED. The values are those of interbank.v1.AccountStatus."""

    ACTIVE = 1
    FROZEN = 2
    CLOSED = 3


_STATUS_AFTER = {
    Kind.FREEZE: AccountStatus.FROZEN,
    Kind.UNFREEZE: AccountStatus.ACTIVE,
    Kind.CLOSE: AccountStatus.CLOSED,
}


class Account(Struct, gc=False):
    """One account's sums, in minor units. A customer's account cannot be overdrawn."""

    name: str
    currency: str
    posted: int = 0
    held: int = 0
    reserved: int = 0
    status: AccountStatus = AccountStatus.ACTIVE
    is_external: bool = False
    """Whether the institution's own ledger has the balance. ``posted`` is then a net flow, and may be negative."""

    @property
    def is_customer(self) -> bool:
        """Whether it belongs to a user, and not to the bank itself."""
        return self.name[:1] != "@"

    @property
    def available(self) -> int:
        """The amount that can be spent."""
        return self.posted - self.held - self.reserved


class Hold(AttemptRecord, frozen=True):
    """What a bank sets aside for an attempt, from its yes vote until the decision. The amount may be 0."""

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
        """What it holds in the debit account. Money that an authorization has reserved is not held again."""
        if self.kind in RELEASES or (self.kind in ENDINGS and self.debit_account[:1] != "@"):
            return 0
        return self.amount_minor


class Entry(AttemptRecord, frozen=True):
    """A journal entry: the outcome of an attempt at this bank, written once.

    `post_to` gives the effect of a committed entry. A declined one has none, and has a ``reason`` if this bank
    voted no. An opening balance that no OPEN brought has an empty payment id, the account's owner as its
    initiator, and epoch 0.

    ``sequence`` increases without gaps. Times are in microseconds since 1970, by the bank's clock.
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
    """When the hold that it posts was placed."""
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
    """The changes of one batch, to be committed in one database transaction. It is false if there are none."""

    accounts: Collection[Account] = ()
    holds: Collection[Hold] = ()
    released: Collection[IdempotencyKey] = ()
    """The stored holds that have ended. A new hold of the same transaction may be among ``holds``."""
    entries: Sequence[Entry] = ()
    outbox: Mapping[str, str | None] = {}
    """What to store in the outbox (`nodes.core.outbox`) under each key. None deletes."""

    def __bool__(self) -> bool:
        return bool(self.accounts or self.holds or self.released or self.entries or self.outbox)


class Ledger:
    """The in-memory part of a ledger: all holds, a cache of accounts, and the changes of the current batch.

    ``accounts`` must start with the bank's own accounts and those that ``holds`` name, which stay cached.
    Before each batch, `cache` the stored accounts that it needs: an account that is not cached does not exist.
    ``last_sequence`` is that of the newest journal entry.
    """

    _CACHED_ACCOUNTS_MAX = 100_000

    def __init__(
        self, accounts: Iterable[Account] = (), holds: Iterable[Hold] = (), last_sequence: int = 0
    ) -> None:
        self.accounts = {account.name: account for account in accounts}
        self.own_accounts = {name: each for name, each in self.accounts.items() if not each.is_customer}
        """The clearing and paid-in accounts, as of the last `take_changes`."""
        self.holds: dict[IdempotencyKey, Hold] = {hold.key: hold for hold in holds}
        self.incoming: dict[str, int] = {}
        """The sum of the holds that credit an account, for each account that has any."""
        self.referring: dict[IdempotencyKey, int] = {}
        """The sum of the holds under each reference that has any. A hold without an amount counts as 1."""
        self.closing: set[str] = set()
        """The accounts whose closing is prepared. They accept nothing else."""
        self.opening: dict[str, str] = {}
        """The currency of each account whose OPEN is prepared. These accounts do not exist yet."""
        self.opened = 0
        """The number of OPENs that this object has posted."""
        self.currency = ""
        """That of the customers' accounts, or empty if there are none. Set it before a batch with an OPEN."""
        for hold in self.holds.values():
            self.incoming[hold.credit_account] = self.incoming.get(hold.credit_account, 0) + hold.amount_minor
            self._index(hold, 1)
        self.last_sequence = last_sequence
        self._changed: dict[str, Account] = {}
        self._placed: dict[IdempotencyKey, Hold] = {}
        self._released: list[IdempotencyKey] = []
        self._entries: list[Entry] = []

    def cache(self, accounts: Iterable[Account]) -> None:
        """Add stored accounts that are not in the cache."""
        self.accounts |= {account.name: account for account in accounts}

    def open_account(self, user: str, currency: str, opening_minor: int, now_us: int) -> None:
        """Open an account that does not exist. Its opening balance is debited to the paid-in account."""
        self.accounts[user] = self._changed[user] = Account(user, currency, opening_minor)
        if opening_minor:
            name = paid_in_account(currency)
            paid_in = self.accounts.get(name) or Account(name, currency)
            paid_in.posted -= opening_minor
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
        """Hold the amount. The caller has checked the limits of both accounts."""
        if hold.kind is _PAYMENT and hold.reference is None:
            debit.held += hold.amount_minor
        else:
            debit.held += hold.held_minor
            self._index(hold, 1)
        self.incoming[credit.name] = self.incoming.get(credit.name, 0) + hold.amount_minor
        self.accounts[debit.name] = self._changed[debit.name] = debit
        if credit.name not in self.accounts and hold.kind is not _OPEN:
            self.accounts[credit.name] = self._changed[credit.name] = credit
        key = hold.payment_id, hold.initiator
        assert key not in self.holds, "a transaction has at most one hold"
        self.holds[key] = self._placed[key] = hold

    def release(self, hold: Hold) -> None:
        """Remove a hold without moving money."""
        self._end_hold(hold)

    def post(self, hold: Hold) -> None:
        """Remove a hold and apply its effect."""
        if hold.kind is _OPEN:
            assert hold.credit_account not in self.accounts, "an account is opened once"
            self.accounts[hold.credit_account] = Account(hold.credit_account, hold.currency)
            self.currency, self.opened = hold.currency, self.opened + 1
        post_to(self.accounts[hold.debit_account], self.accounts[hold.credit_account], hold)
        self._end_hold(hold)

    def record(self, entry: Entry) -> None:
        """Append the entry with the next sequence to the journal."""
        assert entry.sequence == self.last_sequence + 1, "the journal has no gaps"
        self.last_sequence = entry.sequence
        self._entries.append(entry)

    @property
    def uncommitted_entries(self) -> Sequence[Entry]:
        """The journal entries that `take_changes` will return, oldest first."""
        return self._entries

    def take_changes(self) -> LedgerChanges:
        """End the batch and return its changes. Commit them before the next batch, and before any send."""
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
        if credit is not None:  # An aborted OPEN has none.
            self._changed[credit.name] = credit
        key = hold.payment_id, hold.initiator
        del self.holds[key]
        # A hold that was placed in this batch never reaches the database.
        if self._placed.pop(key, None) is None:
            self._released.append(key)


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


class JournalSums(dict[str, Account]):
    """The accounts as a journal alone gives them, by name. They have no currency, and nothing held."""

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
    omitted_totals: Mapping[str, int] = MappingProxyType({}),
) -> Iterator[str]:
    """Yield each discrepancy between a bank's accounts, its holds and its journal.

    Without ``journal``, that comparison is skipped. Accounts without holds may be omitted if ``omitted_totals``
    holds their sum, by currency.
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
            yield f"account {name} is in {account.currency}"
        summed = account if journal is None else journal.get(name) or Account(name, "")
        if account.reserved != summed.reserved:
            found, due = (format_amount(each.reserved, account.currency) for each in (account, summed))
            yield f"account {name} has reserved {found}; the journal gives {due}"
        if account.status != summed.status:
            yield f"account {name} is not {summed.status.name.lower()}, as the journal has it"
        actual, expected = (account.posted, account.held), (summed.posted, held[name])
        if actual != expected:
            found, due = (
                " / ".join(format_amount(n, account.currency) for n in each) for each in (actual, expected)
            )
            yield f"account {name} has posted / held {found}; journal and holds give {due}"
    if len(first_customers) > 1:  # The mark is in no hash chain, and would allow any overdraft.
        yield f"account {first_customers[True]} is marked as external, but account {first_customers[False]} is not"
    for name in sorted(missing):
        yield f"account {name} is missing, but the journal or a hold names it"
    for currency, posted in totals.items():
        if posted:
            yield f"the accounts in {currency} sum to {format_amount(posted, currency)}, not to 0"
