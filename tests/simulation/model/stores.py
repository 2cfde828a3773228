"""Stores as immutable values: the parts of `GatewayStore` and `BankStore` that a batch uses, without a database.

A store is built from a value, used for one batch, and read back as a value, so that states can be compared
and revisited. test_stores.py compares these stores with the real ones.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account, Entry, Hold, LedgerChanges
from nodes.core.models import Contradiction, Decision, PaymentKey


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

    def begin_epoch(self) -> int:
        """Raise the epoch and return it."""
        self.disk = self.disk._replace(epoch=self.disk.epoch + 1)
        return self.disk.epoch

    def last_sequence(self) -> int:
        """Return the sequence of the newest decision."""
        return max((decision.sequence for decision in self.disk.decisions), default=0)

    def load_decisions(self, keys: Iterable[PaymentKey]) -> dict[PaymentKey, Decision]:
        """Return the decisions by key, for those keys that have one."""
        requested = set(keys)
        return {
            decision.payment.key: decision for decision in self.disk.decisions if decision.payment.key in requested
        }

    def commit(
        self,
        decisions: Collection[Decision],
        _: Collection[Contradiction],
        _now_us: int,
        _resolutions: Collection[Resolution] = (),
    ) -> None:
        """Commit a batch."""
        after = (*self.disk.decisions, *decisions)
        keys = {decision.payment.key for decision in after}
        if len(keys) != len(after) or len({decision.sequence for decision in after}) != len(after):
            raise ConstraintError("a payment is decided once")
        self.disk = self.disk._replace(decisions=after)


class BankDisk(NamedTuple):
    """A bank's durable state. ``accounts`` has (name, currency, posted, held, incoming) by name, holds by key."""

    accounts: tuple[tuple[str, str, int, int, int], ...]
    holds: tuple[Hold, ...] = ()
    journal: tuple[Entry, ...] = ()


class PlainBankStore:
    """The part of a bank's store that a batch uses."""

    def __init__(self, disk: BankDisk) -> None:
        self.disk = disk

    def load_account(self, name: str) -> Account | None:
        """Return the account."""
        return next((Account(*row) for row in self.disk.accounts if row[0] == name), None)

    def holds(self) -> list[Hold]:
        """Return all holds."""
        return list(self.disk.holds)

    def load_entries(self, keys: Iterable[PaymentKey]) -> dict[PaymentKey, Entry]:
        """Return the newest epoch's entry by key, for those keys that have one."""
        requested = set(keys)
        found: dict[PaymentKey, Entry] = {}
        for entry in self.disk.journal:
            key = entry.payment_id, entry.payer
            if key in requested and (key not in found or found[key].epoch < entry.epoch):
                found[key] = entry
        return found

    def commit(self, changes: LedgerChanges, _now_us: int) -> None:
        """Commit a batch."""
        holds = {hold.key: hold for hold in self.disk.holds}
        for key in changes.released:
            holds.pop(key, None)
        for hold in changes.holds:
            if holds.setdefault(hold.key, hold) is not hold:
                raise ConstraintError("a payment has one hold")
        journal = (*self.disk.journal, *changes.entries)
        if len({entry[:3] for entry in journal}) != len(journal):
            raise ConstraintError("a transaction ends once")
        accounts = {row[0]: row for row in self.disk.accounts}
        for account in changes.accounts:
            row = account.name, account.currency, account.posted, account.held, account.incoming
            if (account.is_customer and account.available < 0) or min(account.held, account.incoming) < 0:
                raise ConstraintError("an account's sums have limits")
            accounts[account.name] = row
        self.disk = BankDisk(
            tuple(sorted(accounts.values())), tuple(sorted(holds.values())), tuple(Entry(*e) for e in journal)
        )
