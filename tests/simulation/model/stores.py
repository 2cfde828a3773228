"""Stores as immutable values: the parts of `GatewayStore` and `BankStore` that a batch uses, without a database.

A store is built from a value, used for one batch, and read back as a value, so that states can be compared
and revisited. test_stores.py compares these stores with the real ones.
"""

from collections.abc import Collection, Iterable
from operator import attrgetter
from typing import NamedTuple

from nodes.core.history.hash_chain import ChainPage
from nodes.core.ledger import Account, Entry, Hold, LedgerChanges
from nodes.core.models import Decision, IdempotencyKey
from nodes.storage.gateway_changes import GatewayChanges

AccountRow = tuple[str, str, int, int]
"""(name, currency, posted, held). An `Account` is mutable, so it cannot be part of a state."""


def account_rows(accounts: Iterable[Account]) -> tuple[AccountRow, ...]:
    """Return accounts as values, ordered by name."""
    return tuple(sorted((each.name, each.currency, each.posted, each.held) for each in accounts))


def sort_holds(holds: Iterable[Hold]) -> tuple[Hold, ...]:
    """Return holds ordered by key."""
    return tuple(sorted(holds, key=attrgetter("key")))


class ConstraintError(Exception):
    """The real database would reject this write, and the process would exit."""


class GatewayDisk(NamedTuple):
    """The gateway's durable state."""

    epoch: int = 0
    decisions: tuple[Decision, ...] = ()


class PlainGatewayStore:
    """The part of the gateway's store that a batch uses."""

    def __init__(self, disk: GatewayDisk) -> None:
        self.disk = disk

    async def begin_epoch(self) -> int:
        """Raise the epoch and return it."""
        self.disk = self.disk._replace(epoch=self.disk.epoch + 1)
        return self.disk.epoch

    async def load_decisions(self, keys: Iterable[IdempotencyKey]) -> dict[IdempotencyKey, Decision]:
        """Return the decisions by key, for those keys that have one."""
        requested = set(keys)
        return {
            decision.transaction.key: decision
            for decision in self.disk.decisions
            if decision.transaction.key in requested
        }

    async def fence(self) -> None:
        """Do nothing: the model has no replicas."""

    async def commit(self, changes: GatewayChanges) -> None:
        """Commit a batch."""
        after = (*self.disk.decisions, *changes.decisions)
        keys = {decision.transaction.key for decision in after}
        if len(keys) != len(after) or len({decision.sequence for decision in after}) != len(after):
            raise ConstraintError("a payment is decided once")
        self.disk = self.disk._replace(decisions=after)


class BankDisk(NamedTuple):
    """A bank's durable state. Accounts are ordered by name, and holds by key."""

    accounts: tuple[AccountRow, ...]
    holds: tuple[Hold, ...] = ()
    journal: tuple[Entry, ...] = ()


class PlainBankStore:
    """The part of a bank's store that a batch uses."""

    def __init__(self, disk: BankDisk) -> None:
        self.disk = disk

    async def load_accounts(self, names: Collection[str]) -> list[Account]:
        """Return those of the accounts that exist."""
        return [Account(*row) for row in self.disk.accounts if row[0] in names]

    async def holds(self) -> list[Hold]:
        """Return all holds."""
        return list(self.disk.holds)

    async def load_entries(self, keys: Iterable[IdempotencyKey]) -> dict[IdempotencyKey, Entry]:
        """Return the newest epoch's entry by key, for those keys that have one."""
        requested = set(keys)
        found: dict[IdempotencyKey, Entry] = {}
        for entry in self.disk.journal:
            key = entry.payment_id, entry.initiator
            if key in requested and (key not in found or found[key].epoch < entry.epoch):
                found[key] = entry
        return found

    async def fence(self) -> None:
        """Do nothing: the model has no replicas."""

    async def commit(self, changes: LedgerChanges, _chain: ChainPage) -> None:
        """Commit a batch."""
        holds = {hold.key: hold for hold in self.disk.holds}
        for key in changes.released:
            holds.pop(key, None)
        for hold in changes.holds:
            if holds.setdefault(hold.key, hold) is not hold:
                raise ConstraintError("a payment has one hold")
        journal = (*self.disk.journal, *changes.entries)
        if len({entry.attempt for entry in journal}) != len(journal):
            raise ConstraintError("a transaction ends once")
        if len({entry.sequence for entry in journal}) != len(journal):
            raise ConstraintError("a sequence is used once")
        accounts = {row[0]: row for row in self.disk.accounts}
        for account in changes.accounts:
            row = account.name, account.currency, account.posted, account.held
            if (account.is_customer and account.available < 0) or account.held < 0:
                raise ConstraintError("an account's sums have limits")
            accounts[account.name] = row
        self.disk = BankDisk(tuple(sorted(accounts.values())), sort_holds(holds.values()), journal)
