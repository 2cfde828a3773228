"""The users file: all users, with their roles, password hashes and opening balances.

Users are predefined; this file is the only way to add one. The gateway reads it for logins,
and the orchestrator to give each bank its opening balances. Both use this module, so they
always agree on what is valid::

    {"users": [{"name": "alice", "role": "customer",
                "password_hash": "$argon2id$v=19$m=19456,t=2,p=1$<salt>$<hash>",
                "accounts": {"HDFC": "5,000.00"}, "disabled": false}]}

A hash is argon2id in PHC form, at least as strong as OWASP's minimum (19 MiB, 2 passes), and cheap
enough for a gateway that checks passwords for strangers. Error messages never contain it.
"""

import re
from collections.abc import Collection, Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from types import MappingProxyType
from typing import Any, TypeVar

from interbank.money import parse_amount
from interbank.names import BANK_NAME_RULE, USER_NAME_RULE, is_bank_name, is_user_name
from nodes.security.json_text import JsonDocument, KeyPath, Mistake, format_path, kind, show, split_list

MEMORY_KIB_MIN = 19 * 1024
PASSES_MIN = 2
_MEMORY_KIB_MAX = 256 * 1024
_PASSES_MAX = 16
_LANES_MAX = 4
_SALT_AND_HASH_BYTES_MIN = 16
_AMOUNT_LENGTH_MAX = 40
_NAMED_MAX = 3
_USERS_A_STEP = 500

Made = TypeVar("Made")

_DIGIT = "[A-Za-z0-9+/]"
_BASE64 = rf"(?:{_DIGIT}{{4}}){{0,22}}(?:{_DIGIT}[AQgw]|{_DIGIT}{{2}}[AEIMQUYcgkosw048])?"
"""Unpadded and canonical: no unused bit is set."""
_PHC = re.compile(
    r"\$argon2id\$v=19\$m=(?P<memory>[1-9][0-9]{0,7}),t=(?P<passes>[1-9][0-9]{0,3}),p=(?P<lanes>[1-9][0-9]?)"
    rf"\$(?P<salt>{_BASE64})\$(?P<hash>{_BASE64})"
)
_MAKE_ONE = "make one with `cluster user hash-password`"


class Role(IntEnum):
    """What a user may do; the values are those of interbank.v1.Role."""

    CUSTOMER = 1
    OPERATOR = 2
    AUDITOR = 3


_ROLES = {role.name.lower(): role for role in Role}


@dataclass(frozen=True, slots=True)
class User:
    """One user. ``accounts`` maps each bank to the opening balance in minor units; ``banks`` lists the banks.

    Users that differ only in ``banks`` are equal, since that does not affect logins. A disabled user cannot log
    in, and existing logins are invalid; the accounts stay.
    """

    name: str
    role: Role
    password_hash: str = field(repr=False)
    accounts: Mapping[str, int]
    is_disabled: bool = False
    banks: tuple[str, ...] = field(default=(), compare=False)


class UsersMistaken(Exception):
    """The text is not a valid users file; ``mistakes`` lists everything that is wrong, in file order."""

    def __init__(self, mistakes: list[Mistake]) -> None:
        more = f" (and {len(mistakes) - 1} more)" if len(mistakes) > 1 else ""
        super().__init__(f"{mistakes[0]}{more}")
        self.mistakes = mistakes


def parse_users(text: str, currency: str | None = None) -> tuple[User, ...]:
    """Return the users in the text of a users file; raises `UsersMistaken`.

    Amounts are in ``currency``. The gateway, which keeps no balances, does not know it and leaves it
    out: then amounts are not checked, and users have ``banks`` but no ``accounts``.
    """
    return finish(parse_in_steps(text, currency))


def parse_in_steps(text: str, currency: str | None = None) -> Generator[None, None, tuple[User, ...]]:
    """Do the same a few milliseconds at a time, for a program that must stay responsive."""
    users: list[User] = []
    mistakes: list[Mistake] = []
    first: dict[str, KeyPath] = {}
    for number, (path, document) in enumerate(split_list(text, "users")):
        if number % _USERS_A_STEP == 0:
            yield
        if not document.is_json:
            raise UsersMistaken(document.mistakes)
        if path:
            _check_user(document, path, document.value, currency)
            _check_name_is_new(document, path, first)
        else:
            rows = document.members((), document.value, ["users"]).get("users", [])
            if not isinstance(rows, list):
                document.refuse(("users",), f"must be a list of users, not {kind(rows)}")
        mistakes += document.mistakes
        if path and not mistakes:
            users.append(_make_user(document.value, currency))
    if mistakes:
        raise UsersMistaken(sorted(mistakes, key=lambda mistake: mistake.line))
    return tuple(users)


def finish(steps: Generator[None, None, Made]) -> Made:
    """Run all steps at once and return their result."""
    while True:
        try:
            next(steps)
        except StopIteration as ended:
            made: Made = ended.value
            return made


def _make_user(row: Mapping[str, Any], currency: str | None) -> User:
    opening = row.get("accounts", {})
    accounts = {bank: parse_amount(amount, currency) for bank, amount in opening.items()} if currency else {}
    role, is_disabled = _ROLES[row["role"]], row.get("disabled", False)
    return User(row["name"], role, row["password_hash"], MappingProxyType(accounts), is_disabled, tuple(opening))


def list_holders(users: Iterable[User]) -> dict[str, list[str]]:
    """Return, by bank, the names of the users with an account there."""
    holders: dict[str, list[str]] = {}
    for user in users:
        for bank in user.banks:
            holders.setdefault(bank, []).append(user.name)
    return holders


def find_strays(holders: Mapping[str, Sequence[str]], banks: Collection[str]) -> dict[str, str]:
    """Return each bank in ``holders`` that is not in ``banks``, with a line that names the users with accounts."""
    return {bank: _name_holders(names, bank) for bank, names in holders.items() if bank not in banks}


def _name_holders(names: Sequence[str], bank: str) -> str:
    if len(names) == 1:
        return f"{names[0]} has an account at {bank}"
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return f"{', '.join(names[:_NAMED_MAX])}{more} have accounts at {bank}"


def _check_user(document: JsonDocument, path: KeyPath, row: object, currency: str | None) -> None:
    fields = document.members(path, row, ["name", "role", "password_hash"], ["accounts", "disabled"])
    for name, find_fault in (("name", _name_fault), ("role", _role_fault), ("password_hash", _hash_fault)):
        fault = find_fault(fields[name]) if name in fields else ""
        if fault:
            document.refuse((*path, name), fault)
    if not isinstance(fields.get("disabled", False), bool):
        document.refuse((*path, "disabled"), f"must be true or false, not {show(fields['disabled'])}")
    _check_accounts(document, (*path, "accounts"), fields.get("accounts", {}), currency)


def _check_accounts(document: JsonDocument, path: KeyPath, accounts: object, currency: str | None) -> None:
    if not isinstance(accounts, dict):
        document.refuse(path, f'must be an object like {{"HDFC": "5,000.00"}}, not {kind(accounts)}')
        return
    for bank, amount in accounts.items():
        if not is_bank_name(bank):
            document.refuse((*path, bank), f"is not the name of a bank, which must be {BANK_NAME_RULE}")
        fault = _amount_fault(amount, currency)
        if fault:
            document.refuse((*path, bank), fault)


def _check_name_is_new(document: JsonDocument, path: KeyPath, first: dict[str, KeyPath]) -> None:
    name = document.value.get("name") if isinstance(document.value, dict) else None
    if isinstance(name, str) and first.setdefault(name, path) != path:
        document.refuse((*path, "name"), f"{show(name)} is already the name of {format_path(first[name])}")


def _name_fault(value: object) -> str:
    if isinstance(value, str) and is_user_name(value):
        return ""
    return f"must be {USER_NAME_RULE}, not {show(value)}"


def _role_fault(value: object) -> str:
    if isinstance(value, str) and value in _ROLES:
        return ""
    return f"must be customer, operator or auditor, not {show(value)}"


def _amount_fault(value: object, currency: str | None) -> str:
    if not isinstance(value, str) or len(value) > _AMOUNT_LENGTH_MAX:
        return f'must be an amount in quotes, such as "5,000.00", not {show(value)}'
    try:
        if currency:
            parse_amount(value, currency)
    except ValueError as error:
        return str(error)
    return ""


def _hash_fault(value: object) -> str:
    match = _PHC.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        return f"must be an argon2id hash like $argon2id$v=19$m=...; {_MAKE_ONE}"
    memory_kib, passes, lanes = int(match["memory"]), int(match["passes"]), int(match["lanes"])
    bytes_min = min(len(match["salt"]), len(match["hash"])) * 6 // 8
    if memory_kib < MEMORY_KIB_MIN or passes < PASSES_MIN or bytes_min < _SALT_AND_HASH_BYTES_MIN:
        return f"is weaker than m={MEMORY_KIB_MIN},t={PASSES_MIN} with 16 bytes each of salt and hash; {_MAKE_ONE}"
    if memory_kib > _MEMORY_KIB_MAX or passes > _PASSES_MAX or lanes > _LANES_MAX:
        return f"costs more than m={_MEMORY_KIB_MAX},t={_PASSES_MAX},p={_LANES_MAX}; {_MAKE_ONE}"
    return ""
