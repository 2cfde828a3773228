"""How the registry is stored: as changes in the hash chain, each with the rows of the users that it adds."""

from collections.abc import Iterable, Iterator
from hashlib import sha256

from msgspec import DecodeError, json
from msgspec.structs import replace

from nodes.core.models import Record
from nodes.core.users.banks import Bank
from nodes.core.users.providers import Provider
from nodes.core.users.registry import User

APPLY_REASON = "cluster apply"
"""The reason that is recorded for the changes that come from cluster.yaml and users.json."""


class RegistryChange(Record, frozen=True):
    """A change to the registry, including who made it and why. ``entry`` is the number of its chain entry."""

    entry: int
    actor: str
    reason: str
    at_us: int
    users_digest: str = ""
    """The result of `digest_users` for the user records that this change adds."""
    banks: tuple[Bank, ...] | None = None
    """The complete new list of admitted banks, or None if the list is unchanged."""
    currency: str = ""
    """The currency of all amounts in the registry. It is set together with ``banks``."""
    providers: tuple[Provider, ...] = ()
    """The complete new list of OpenID Connect providers. It is set together with ``banks``."""
    second_approver: bool = False
    """Whether operators at the console need a second approver from now on. It is set together with ``banks``."""
    retired: tuple[str, ...] = ()
    """The names of all banks that have left the cluster for good. It is set together with ``banks``."""
    trusts_addresses: bool = False
    """Whether the administrator has made the members' addresses credentials. It is set together with ``banks``."""

    @property
    def action(self) -> str:
        """The change as one line of JSON, which the gateway's hash chain records as an operator action."""
        return json.encode(self).decode()


class UserRow(Record, frozen=True):
    """A stored `User` record as JSON, with the number of the chain entry of the change that added it."""

    name: str
    entry: int
    record: str

    @property
    def user(self) -> User:
        """The decoded record. Raises `msgspec.DecodeError` if the JSON is damaged."""
        return _decode_user(self.record)


_decode_user = json.Decoder(User).decode


def user_rows(users: Iterable[User], entry: int) -> list[UserRow]:
    """Encode user records as rows that belong to the change with the chain entry ``entry``."""
    return [UserRow(user.name, entry, json.encode(user).decode()) for user in users]


def digest_users(rows: Iterable[UserRow]) -> str:
    """Return a hash of the rows of one change, regardless of their order. It is empty if there are no rows."""
    pairs = sorted((row.name, row.record) for row in rows)
    return sha256(json.encode(pairs)).hexdigest() if pairs else ""


def current_users(rows: Iterable[UserRow]) -> Iterator[User]:
    """Yield the newest record of each user. Raises `msgspec.DecodeError` if a record is damaged."""
    newest: dict[str, UserRow] = {}
    for row in rows:
        if row.name not in newest or newest[row.name].entry < row.entry:
            newest[row.name] = row
    return (row.user for row in newest.values())


def decode_changes(texts: Iterable[str]) -> tuple[list[RegistryChange], list[str]]:
    """Decode registry changes from the text of their operator actions.

    Return the changes, and an error message for each text that is damaged.
    """
    changes, errors = [], []
    for text in texts:
        try:
            changes.append(json.decode(text, type=RegistryChange))
        except DecodeError as error:
            errors.append(f"a stored change to the registry cannot be read: {error}")
    return changes, errors


def retired_banks(changes: Iterable[RegistryChange]) -> set[str]:
    """Return the names of the banks that any of the changes lists as retired."""
    return {bank for change in changes for bank in change.retired}


def check_users(changes: Iterable[RegistryChange], rows: Iterable[UserRow]) -> Iterator[str]:
    """Yield an error message wherever the stored user records do not match the digests in the hash chain."""
    by_entry: dict[int, list[UserRow]] = {}
    for row in rows:
        by_entry.setdefault(row.entry, []).append(row)
    for change in changes:
        if digest_users(by_entry.pop(change.entry, ())) != change.users_digest:
            yield f"the user records from a change by {change.actor} were altered (chain entry {change.entry})"
    for unchained in by_entry.values():
        yield f"a record of the user {unchained[0].name} is not covered by the hash chain"


def retire_bank(settings: RegistryChange, bank: str) -> RegistryChange:
    """Return ``settings`` with ``bank`` retired, and without the bank's login provider."""
    return replace(
        settings,
        banks=tuple(other for other in settings.banks or () if other.name != bank),
        providers=tuple(provider for provider in settings.providers if provider.name != bank),
        retired=(*settings.retired, bank),
    )
