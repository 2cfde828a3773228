"""Splits the accounts of users.json into one file for each bank.

A bank learns only of its own customers, and of no password hash.
"""

import json
import re

from nodes.security.users import User, UsersMistaken, find_strays, list_holders, parse_users
from orchestrator.config.config import ClusterConfig
from orchestrator.config.files import atomic_write

_NO_SUCH_BANK = "which is not a bank in cluster.yaml: correct the name, remove the account, or add the bank there"
_SHOWN = 100
"""How many mistakes are listed; a program that wrote the file can make the same one for every account."""


class AccountsMistaken(Exception):
    """users.json cannot be used with this cluster; the message has a line for each mistake, up to a hundred."""


def read_users(config: ClusterConfig) -> tuple[User, ...]:
    """Read users.json, with opening balances in minor units; raises `AccountsMistaken`."""
    path = config.users
    try:
        text = path.read_text(encoding="utf-8-sig")
        users = parse_users(text, config.currency)
    except FileNotFoundError as error:
        raise AccountsMistaken(
            f"{path}: is missing: put it back (every backup has a copy), or correct `users` in cluster.yaml"
        ) from error
    except OSError as error:
        raise AccountsMistaken(f"{path}: cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise AccountsMistaken(f"{path}: is not UTF-8 text") from error
    except UsersMistaken as error:
        lines = [f"{path.name}:{mistake}" for mistake in error.mistakes[:_SHOWN]]
        if len(error.mistakes) > _SHOWN:
            lines.append(f"{path.name}: and {len(error.mistakes) - _SHOWN:,} more mistakes")
        raise AccountsMistaken("\n".join(lines)) from error
    strays = [
        f"{path.name}:{_find_line(text, bank)}: {stray}, {_NO_SUCH_BANK}"
        for bank, stray in find_strays(list_holders(users), config.banks).items()
    ]
    if strays:
        raise AccountsMistaken("\n".join(strays))
    return users


def _find_line(text: str, bank: str) -> int:
    """Return the line of the first account at ``bank``, whose name is a key nowhere else."""
    return 1 + re.split(rf'"{bank}"\s*:', text, maxsplit=1)[0].count("\n")


def ensure_accounts(config: ClusterConfig) -> list[str]:
    """Write each bank's accounts file, which running banks reload; return the banks whose file has changed.

    Raises `AccountsMistaken` before anything is written.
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
