"""Opens the accounts in a bank's accounts file, and verifies their opening balances against the ledger.

The file is ``{"currency": "INR", "accounts": {"alice": 500000}}``, with opening balances in minor units. It may
list many accounts, so the ledger is read and written in steps, between which payments continue.
"""

import time
from collections.abc import AsyncIterator, Mapping
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from interbank.money import EXPONENTS, format_amount
from interbank.names import USER_NAME_RULE, is_user_name
from interbank.sanitize import escape_unprintable
from nodes.bank import batch
from nodes.bank.engine import BankEngine
from nodes.common.errors import ConfigError, ConfigIssue
from nodes.core.ledger import BALANCE_MAX, Entry

_ACCOUNTS_PER_STEP = 2000


class AccountsMismatch(ConfigError):
    """The accounts file is valid, but contradicts the ledger."""


class OpeningAccounts(NamedTuple):
    """Opening balances in minor units by user, all in one currency."""

    currency: str
    opening_minor: Mapping[str, int]


class _AccountsFile(msgspec.Struct, forbid_unknown_fields=True):
    currency: str
    accounts: dict[str, Any]
    """`_find_issue` checks these, because msgspec's errors do not name the key."""


def _find_issue(file: _AccountsFile) -> ConfigIssue | None:
    if file.currency not in EXPONENTS:
        return ConfigIssue("currency", f"{file.currency!r} is not an ISO 4217 code")
    for user, minor in file.accounts.items():
        if not is_user_name(user):
            return ConfigIssue("accounts", f"{user!r} is not a valid user name: {USER_NAME_RULE}")
        if type(minor) is not int or minor < 0:
            return ConfigIssue(f"accounts.{user}", "must be a whole number of minor units, and not negative")
    return None


def load_accounts(path: Path) -> OpeningAccounts:
    """Read and validate an accounts file; raises `ConfigError`."""
    # Not with pydantic, whose import would take a sixth of a bank's start.
    try:
        file = msgspec.json.decode(path.read_bytes(), type=_AccountsFile)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}; `cluster up` writes it") from error
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise ConfigError(f"{path}: {escape_unprintable(str(error))}") from error
    if issue := _find_issue(file):
        raise ConfigError(issue.format(path))
    if sum(file.accounts.values()) > BALANCE_MAX:
        raise ConfigError(f"{path}: accounts: the opening balances add up to more than a ledger can hold")
    return OpeningAccounts(file.currency, file.accounts)


async def open_accounts(engine: BankEngine, accounts: OpeningAccounts) -> AsyncIterator[int]:
    """Open the missing accounts, and yield how many each step opened. Raises `AccountsMismatch`."""
    currency = accounts.currency
    existing = {account.currency for account in await engine.query(lambda state: state.store.own_accounts())}
    if existing and currency not in existing:
        raise AccountsMismatch(
            f"the accounts are in {', '.join(sorted(existing))}, but cluster.yaml has {currency}: no account"
            f" is opened, and payments in {currency} are declined; change it back and run `cluster up`"
        )
    remaining = iter(accounts.opening_minor.items())
    while step := dict(islice(remaining, _ACCOUNTS_PER_STEP)):
        now_us = time.time_ns() // 1000
        yield await engine.query(
            partial(batch.open_accounts, opening_minor=step, currency=currency, now_us=now_us)
        )


async def verify_openings(engine: BankEngine, accounts: OpeningAccounts) -> AsyncIterator[None]:
    """Raise `AccountsMismatch` if an opening balance was changed in the file, or removed from it.

    Editing the file moves no money. But a lost ledger is rebuilt from the file, and would then differ.
    """
    unmatched, last_user = dict(accounts.opening_minor), ""

    async def read_page(state: batch.BankState) -> list[Entry]:
        return await state.store.read_openings(last_user, _ACCOUNTS_PER_STEP)

    while openings := await engine.query(read_page):
        for opening in openings:
            if unmatched.pop(opening.initiator, 0) != opening.amount_minor:
                raise _changed_opening(accounts, opening.initiator, opening.amount_minor)
        last_user = openings[-1].initiator
        yield
    for user, listed_minor in unmatched.items():
        if listed_minor:
            raise _changed_opening(accounts, user, 0)


def _changed_opening(accounts: OpeningAccounts, user: str, recorded_minor: int) -> AccountsMismatch:
    currency, listed = accounts
    found = format_amount(listed[user], currency) if user in listed else "no such account"
    return AccountsMismatch(
        f"the account of {user} was opened with {format_amount(recorded_minor, currency)} {currency},"
        f" but users.json has {found}: editing the file moves no money; change it back and run `cluster up`"
    )
