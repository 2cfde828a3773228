"""Splits the accounts of users.json into one file for each bank.

A bank learns only of its own customers, and of no password hash.
"""

import json

from nodes.common.errors import ConfigError, ConfigIssue
from nodes.security.users import User, describe_unknown_banks, parse_users, read_users_file, users_by_bank
from orchestrator.config.config import ClusterConfig
from orchestrator.config.files import atomic_write

_NO_SUCH_BANK = "which is not a bank in cluster.yaml: correct the name, remove the account, or add the bank there"


def read_users(config: ClusterConfig) -> tuple[User, ...]:
    """Read users.json, with opening balances in minor units; raises `ConfigError` with every issue."""
    path = config.users
    users = parse_users(read_users_file(path), config.currency, file=path.name)
    unknown = describe_unknown_banks(users_by_bank(users), config.banks)
    if unknown:
        raise ConfigError.from_issues(path.name, [ConfigIssue("", f"{each}, {_NO_SUCH_BANK}") for each in unknown])
    return users


def ensure_accounts(config: ClusterConfig) -> list[str]:
    """Write each bank's accounts file, which running banks reload; return the banks whose file has changed.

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
