"""Reads the file of accounts that a bank opens, with their opening balances."""

import json
import re
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

from interbank.money import EXPONENTS, format_amount
from interbank.names import USER_NAME_RULE, is_user_name
from nodes.common.errors import ConfigError
from nodes.core.ledger import BALANCE_MAX
from nodes.storage.sqlite.bank import BankStore


class AccountsDiffer(ConfigError):
    """The accounts file is valid, but contradicts the bank's books."""


class OpeningAccounts(NamedTuple):
    """Opening balances in minor units by user, all in one currency."""

    currency: str
    opening_minor: Mapping[str, int]


_PART_LENGTH = 64 * 1024
_BEGINNING = re.compile(r'\s*\{\s*"currency":\s*"([A-Z]{3})",\s*"accounts":\s*\{')
_END = re.compile(r"\}\s*\}\s*")
_TOO_MUCH = "accounts: the opening balances add up to more than a ledger can hold"


def load_accounts(path: Path) -> OpeningAccounts:
    """Read ``{"currency": "INR", "accounts": {"alice": 500000}}``; raises `ConfigError`."""
    return _parse(path, _read(path))


def split_accounts(path: Path) -> list[str]:
    """Return the file in parts of some 2,000 accounts, each a valid file of its own; raises `ConfigError`.

    A file that is not formatted as `cluster` writes it may be returned whole.
    """
    text = _read(path)
    beginning, end = _BEGINNING.match(text), text.rfind("}", 0, text.rfind("}"))
    if beginning is None or not _END.fullmatch(text, max(0, end)):
        return [text]
    parts, start = [], beginning.end()
    # Names and numbers of accounts contain no comma, so a cut inside anything else is found to be invalid.
    while start <= end:
        comma = text.find(",", start + _PART_LENGTH, end)
        stop = comma if comma > 0 else end
        parts.append(f"{beginning[0]}{text[start:stop]}}}}}")
        start = stop + 1
    return parts


def parse_part(path: Path, part: str) -> OpeningAccounts:
    """Read a part of the file at ``path``; raises `ConfigError`."""
    try:
        return _parse(path, part)
    except ConfigError:
        load_accounts(path)  # raises an error that names the line in the whole file
        raise


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except FileNotFoundError as error:
        raise ConfigError(f"there is no accounts file {path}: `cluster up` writes it") from error
    except OSError as error:
        raise ConfigError(f"cannot read the accounts file {path}: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{path} is not UTF-8 text") from error


def _parse(path: Path, text: str) -> OpeningAccounts:
    try:
        content = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{path} is not JSON: {error}") from error
    fault = _find_fault(content)
    if fault:
        raise ConfigError(f"{path}: {fault}")
    return OpeningAccounts(content["currency"], content["accounts"])


def require_payable(path: Path, paid_in_minor: int) -> None:
    """Raise `ConfigError` if the opening balances of all parts add up to too much."""
    if paid_in_minor > BALANCE_MAX:
        raise ConfigError(f"{path}: {_TOO_MUCH}")


def require_kept(currency: str, kept: Collection[str]) -> None:
    """Raise `AccountsDiffer` if a bank has accounts, in the currencies ``kept``, but none in ``currency``."""
    if kept and currency not in kept:
        raise AccountsDiffer(
            f"the accounts here are in {', '.join(sorted(kept))}, but cluster.yaml says {currency}: none is"
            f" opened, and payments in {currency} are declined; change it back and run `cluster up`"
        )


def require_unchanged(accounts: OpeningAccounts, opened_minor: Mapping[str, int]) -> None:
    """Raise `AccountsDiffer` if an account was opened with another balance than the file states.

    ``opened_minor`` has the accounts that were opened with money. Changing the file pays nothing in. But a bank
    whose books are lost starts again from the file, and the difference would appear out of nothing.
    """
    currency, opening_minor = accounts
    for user, minor in opening_minor.items():
        opened = opened_minor.get(user, 0)
        if minor != opened:
            was, says = format_amount(opened, currency), format_amount(minor, currency)
            raise AccountsDiffer(
                f"the account of {user} was opened with {was} {currency}, but users.json says {says}: this pays"
                " nothing in or out; change it back and run `cluster up`"
            )


def require_named(named: Collection[str], currency: str, opened_minor: Mapping[str, int]) -> None:
    """Raise `AccountsDiffer` if an account that was opened with money is no longer in the file.

    Its money is still there, but a bank whose books are lost would start again without it.
    """
    for user, minor in opened_minor.items():
        if user not in named:
            opened = f"{format_amount(minor, currency)} {currency}"
            raise AccountsDiffer(
                f"the account of {user} was opened with {opened}, but is not in users.json: if it ever was, put it"
                ' back (`"disabled": true` locks a user out) and run `cluster up`; otherwise somebody has'
                " altered these books"
            )


def _find_fault(content: Any) -> str:
    """Say what is wrong with the file's content; empty if nothing is."""
    if not isinstance(content, dict) or set(content) != {"currency", "accounts"}:
        return 'must be an object with exactly the keys "currency" and "accounts"'
    if content["currency"] not in [*EXPONENTS]:  # a list, since the value may be unhashable
        return f"currency: {content['currency']!r} is not a known ISO 4217 code"
    if not isinstance(content["accounts"], dict):
        return "accounts: must be an object of opening balances by user"
    faults = [_find_account_fault(user, opening_minor) for user, opening_minor in content["accounts"].items()]
    if any(faults):
        return next(filter(None, faults))
    if sum(content["accounts"].values()) > BALANCE_MAX:
        return _TOO_MUCH
    return ""


def _find_account_fault(user: str, opening_minor: Any) -> str:
    if not is_user_name(user):
        return f"accounts: {user!r} cannot name a user: {USER_NAME_RULE}"
    if type(opening_minor) is not int or not 0 <= opening_minor <= BALANCE_MAX:
        return f"accounts.{user}: must be a whole number of minor units, 0 or more"
    return ""


class Opener:
    """Compares the parts of the accounts file at ``path`` (`split_accounts`) with the books."""

    def __init__(self, path: Path, store: BankStore) -> None:
        self._path = path
        self._store = store
        self._opened: dict[bytes, int] = {}
        """Hashes of the parts whose accounts are all open, with the sum that each part pays in."""
        self._unchanged: set[bytes] = set()
        """Hashes of the parts whose accounts were all opened as stated."""

    def open_new(self, parts: Sequence[str]) -> Iterator[int]:
        """Open missing accounts, once all parts have proved valid; yield the number opened, part by part.

        Raises `Unusable`, and `AccountsDiffer` if none can be opened beside the existing ones.
        """
        opened: dict[bytes, int] = {}
        lacking: list[str] = []
        for part in parts:
            key = _hash(part)
            paid_in_minor = self._opened.get(key)
            if paid_in_minor is None:
                currency, opening_minor = parse_part(self._path, part)
                require_kept(currency, self._store.clearing())
                if self._store.missing_accounts(opening_minor):
                    lacking.append(part)
                paid_in_minor = sum(opening_minor.values())
            opened[key] = paid_in_minor
            yield 0
        require_payable(self._path, sum(opened.values()))
        for part in lacking:
            currency, opening_minor = parse_part(self._path, part)
            yield self._store.open_accounts(opening_minor, currency, time.time_ns() // 1000)
        self._opened = opened

    def compare(self, parts: Sequence[str]) -> Iterator[None]:
        """Raise `AccountsDiffer` if an account was opened with another balance than stated, or is in no part.

        ``parts`` must be those that `open_new` processed last.
        """
        unchanged: set[bytes] = set()
        for part in parts:
            key = _hash(part)
            if key not in self._unchanged:
                accounts = parse_part(self._path, part)
                require_unchanged(accounts, self._store.openings_of(accounts.opening_minor))
            unchanged.add(key)
            yield
        self._unchanged = unchanged
        if sum(self._opened.values()) != sum(own.paid_in for own in self._store.clearing().values()):
            yield from self._find_unnamed(parts)

    def _find_unnamed(self, parts: Sequence[str]) -> Iterator[None]:
        """Raise `AccountsDiffer` if an account that was opened with money is in no part."""
        named: set[str] = set()
        for part in parts:
            currency, opening_minor = parse_part(self._path, part)
            named.update(opening_minor)
            yield
        for opened_minor in self._store.all_openings():
            require_named(named, currency, opened_minor)
            yield


def _hash(part: str) -> bytes:
    return blake2b(part.encode(), digest_size=16).digest()
