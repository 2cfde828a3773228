"""users.json as the orchestrator uses it. Each bank gets a file with its own accounts, and no password hash."""

import json

from interbank.names import normalize_user
from nodes.common.errors import ConfigError, ConfigIssue
from nodes.security.passwords import verify_password
from nodes.security.users import User, parse_users, read_users_file
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.config.files import atomic_write

_UNKNOWN_BANK = "which is not a bank in cluster.yaml: correct the name, remove the account, or add the bank there"
_DEMO_USERS_MAX = 10
"""How many users are checked for a demo password. Each check takes about 20 ms."""


def read_users(config: ClusterConfig) -> tuple[User, ...]:
    """Read users.json, with opening balances in minor units. Raises `ConfigError` with every issue."""
    name = config.users.name
    users = parse_users(read_users_file(config.users), config.currency, file=name)
    unknown: dict[str, str] = {}
    for user in users:
        for bank in sorted(user.accounts.keys() - config.banks):
            unknown.setdefault(bank, f"{user.name} has an account at {bank}, {_UNKNOWN_BANK}")
    if unknown:
        raise ConfigError.from_issues(name, [ConfigIssue("", message) for message in unknown.values()])
    return users


def ensure_accounts(config: ClusterConfig) -> list[str]:
    """Write each bank's accounts file, which a running bank reloads, and return the banks whose file changed.

    Raises `ConfigError` before anything is written.
    """
    users = read_users(config)
    changed = []
    for bank in config.banks:
        accounts = {user.name: user.accounts[bank] for user in users if bank in user.accounts}
        content = json.dumps({"currency": config.currency, "accounts": accounts}, indent=2).encode() + b"\n"
        path = config.folder.accounts(bank)
        if not path.exists() or path.read_bytes() != content:
            atomic_write(path, content)
            changed.append(bank)
    return changed


def users_with_demo_password(config: ClusterConfig) -> list[str]:
    """Return those of the first few users whose password is their name followed by 123. The file must be valid."""
    rows = json.loads(read_users_file(config.users))["users"][:_DEMO_USERS_MAX]
    hashes = {normalize_user(row["name"]): row["password_hash"] for row in rows}
    return [name for name, password_hash in hashes.items() if verify_password(f"{name}123", password_hash)]
