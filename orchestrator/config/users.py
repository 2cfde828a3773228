"""Reading users.json for the orchestrator, which checks it against cluster.yaml and looks for demo passwords."""

from collections.abc import Sequence
from dataclasses import replace
from functools import cache

from nodes.common.errors import ConfigError, ConfigIssue
from nodes.core.roles import Role
from nodes.core.users.changes import DeclaredUser
from nodes.security.demo_passwords import DEMO_HASHES
from nodes.security.passwords import verify_password
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users_json import parse_users, read_users_file

_UNKNOWN_BANK = (
    "which is not a bank in cluster.yaml: correct the name, remove it from `accounts`, or add the bank there"
)
_OWN_LEDGER = (
    "which has its own ledger: write 0 for every account at that bank, and fund the accounts in that ledger"
)
_DEMO_NAMES = {
    "alice": "Alice Sharma",
    "bob": "Bob Mehta",
    "charlie": "Charlie Rao",
    "dave": "Dave Nair",
    "eve": "Eve Kapoor",
}
"""The file has no key for display names, because a real name must be erasable. The shop has a merchant name."""
_FIRST_USERS = 10
"""How many users at the start of the file are always checked for a demo password. Each check takes 20 ms."""


def read_users(config: ClusterConfig) -> tuple[DeclaredUser, ...]:
    """Read users.json, and return its users with their opening balances in minor units.

    The opening balance is 0 at a bank that has its own ledger. For a bank with ``ledger: example``,
    `read_example_balances` returns the balances from the file. Raises `ConfigError` with every mistake in the
    file.
    """
    return parse_declared(config, read_users_file(config.users))


def parse_declared(config: ClusterConfig, text: str) -> tuple[DeclaredUser, ...]:
    """Do the same as `read_users`, but parse ``text`` instead of reading the file."""
    name = config.users.name
    users = tuple(
        map(_name_demo_user, parse_users(text, config.currency, file=name, is_sandbox=config.is_sandbox))
    )
    if retired := config.retired_banks:
        users = tuple(
            replace(
                user,
                accounts={bank: minor for bank, minor in user.accounts.items() if bank not in retired},
                ibans={bank: iban for bank, iban in user.ibans.items() if bank not in retired},
            )
            for user in users
        )
    examples = config.example_ledgers
    outside = {name for name, bank in config.banks.items() if bank.ledger} - examples.keys()
    problems: dict[str, str] = {}
    for user in users:
        for bank in sorted(user.accounts.keys() - config.banks):
            problems.setdefault(bank, f"{user.name} has an account at {bank}, {_UNKNOWN_BANK}")
        for bank in filter(user.accounts.get, sorted(outside)):
            problems.setdefault(bank, f"{user.name} has an opening balance at {bank}, {_OWN_LEDGER}")
    if problems:
        raise ConfigError.from_issues(name, [ConfigIssue("", message) for message in problems.values()])
    if not examples:
        return users
    return tuple(
        replace(user, accounts={bank: 0 if bank in examples else minor for bank, minor in user.accounts.items()})
        for user in users
    )


def _name_demo_user(user: DeclaredUser) -> DeclaredUser:
    is_demo = user.password_hash == DEMO_HASHES.get(user.name)
    return replace(user, display_name=_DEMO_NAMES.get(user.name, "")) if is_demo else user


def read_example_balances(config: ClusterConfig, bank: str, text: str = "") -> dict[str, int]:
    """Return the opening balances at a bank's example ledger, in minor units by user. Raises `ConfigError`.

    ``text`` is the content of users.json, if the caller has already read it.
    """
    users = parse_users(
        text or read_users_file(config.users),
        config.currency,
        is_sandbox=config.is_sandbox,
        file=config.users.name,
    )
    return {user.name: user.accounts[bank] for user in users if bank in user.accounts}


def users_with_demo_password(config: ClusterConfig) -> list[str]:
    """Return the enabled users whose password is their name followed by 123. Raises `ConfigError`."""
    return [name for name, password in find_demo_passwords(config).items() if password == f"{name}123"]


def find_demo_passwords(
    config: ClusterConfig, *, enabling: str = "", users: Sequence[DeclaredUser] | None = None
) -> dict[str, str]:
    """Return the demo password of each enabled user who has one in the file, by name. Raises `ConfigError`.

    ``enabling`` is the name of a user who is about to be enabled, and who therefore counts as enabled.

    A hash that was copied from a demo user is recognized for any user. Hashing is slow, so the user's name
    followed by 123 is tried only for the demo users, operators, auditors and the first few users in the file.
    """
    found, verify = {}, cache(verify_password)
    for index, user in enumerate(read_users(config) if users is None else users):
        if not user.password_hash or (user.is_disabled and user.name != enabling):
            continue
        names = [name for name, known in DEMO_HASHES.items() if _salt(known) in user.password_hash]
        if index < _FIRST_USERS or user.name in DEMO_HASHES or user.role is not Role.CUSTOMER:
            names.append(user.name)
        for name in names:
            if user.password_hash == DEMO_HASHES.get(name) or verify(f"{name}123", user.password_hash):
                found[user.name] = f"{name}123"
    return found


def _salt(password_hash: str) -> str:
    return password_hash.split("$")[-2]
