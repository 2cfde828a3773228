"""Finds the accounts that a bank has, but that the gateway's registry does not list."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec import DecodeError

from nodes.audit.effects import is_customer
from nodes.audit.record_types import Account, AccountStatus
from nodes.core.users.registry import User
from nodes.core.users.registry_log import UserRow, current_users


class UnlistedAccount(NamedTuple):
    """The account ``name`` at ``bank``, which chose that text. ``user`` is the user of the same name, if any."""

    name: str
    bank: str
    user: User | None

    def __str__(self) -> str:
        """Describe the problem. The text may contain unprintable characters."""
        return f"the registry does not list the account {self.name}@{self.bank}, so it can neither pay nor be paid"


def find_unlisted(rows: Iterable[UserRow], accounts: Mapping[str, Iterable[Account]]) -> list[UnlistedAccount]:
    """Compare each bank's ``accounts`` with the users' records. Closed accounts are empty, and are ignored."""
    try:
        users = {user.name: user for user in current_users(rows)}
    except DecodeError:  # The check of the hash chain reports a damaged record.
        return []
    if not users:  # The gateway serves nobody until users.json has been applied.
        return []
    return [
        UnlistedAccount(account.name, bank, users.get(account.name))
        for bank in sorted(accounts)
        for account in accounts[bank]
        if is_customer(account.name)
        and account.status != AccountStatus.CLOSED
        and not (account.name in users and users[account.name].account_at(bank))
    ]
