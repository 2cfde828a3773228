"""Opens the accounts in a bank's accounts file, and verifies their opening balances against the ledger.

The file is ``{"currency": "INR", "accounts": {"alice": 500000}}``, with opening balances in minor units. It may
list a million accounts, and payments must not wait for it. It is therefore processed in chunks of about ten
milliseconds each, and a chunk is processed again only if it has changed.
"""

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import Annotated, NamedTuple

import pydantic

from interbank.money import EXPONENTS, format_amount
from interbank.names import USER_NAME_RULE, is_user_name
from nodes.common.errors import ConfigError
from nodes.core.ledger import BALANCE_MAX
from nodes.storage.sqlite.bank import BankStore

_CHUNK_CHARS = 64 * 1024
_PROLOGUE = re.compile(r'\s*\{\s*"currency":\s*"[A-Z]{3}",\s*"accounts":\s*\{')
_EPILOGUE = re.compile(r"\}\s*\}\s*")


class AccountsMismatch(ConfigError):
    """The accounts file is valid, but contradicts the ledger."""


class OpeningAccounts(NamedTuple):
    """Opening balances in minor units by user, all in one currency."""

    currency: str
    opening_minor: Mapping[str, int]


def _validate_currency(currency: str) -> str:
    if currency not in EXPONENTS:
        raise ValueError(f"{currency!r} is not an ISO 4217 code")
    return currency


def _validate_user(user: str) -> str:
    if not is_user_name(user):
        raise ValueError(f"{user!r} is not a valid user name: {USER_NAME_RULE}")
    return user


class _AccountsFile(pydantic.BaseModel, strict=True, extra="forbid"):
    currency: Annotated[str, pydantic.AfterValidator(_validate_currency)]
    accounts: dict[Annotated[str, pydantic.AfterValidator(_validate_user)], pydantic.NonNegativeInt]


def load_accounts(path: Path) -> OpeningAccounts:
    """Read and validate a whole accounts file; raises `ConfigError`."""
    return _parse(path, _read(path))


def read_chunks(path: Path) -> list[str]:
    """Read the file as chunks of about 2,000 accounts, each a valid accounts file.

    A file that is not laid out as `cluster up` writes it is returned as one chunk.
    """
    text = _read(path)
    prologue, end = _PROLOGUE.match(text), text.rfind("}", 0, text.rfind("}"))
    if prologue is None or not _EPILOGUE.fullmatch(text, max(0, end)):
        return [text]
    chunks, start = [], prologue.end()
    # Valid names and amounts contain no comma, so a split inside any other value fails validation.
    while start <= end:
        comma = text.find(",", start + _CHUNK_CHARS, end)
        stop = comma if comma > 0 else end
        chunks.append(f"{prologue[0]}{text[start:stop]}}}}}")
        start = stop + 1
    return chunks


def parse_chunk(path: Path, chunk: str) -> OpeningAccounts:
    """Validate one chunk of the file at ``path``; raises `ConfigError`."""
    try:
        return _parse(path, chunk)
    except ConfigError:
        load_accounts(path)  # raises the error with its position in the whole file
        raise


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except FileNotFoundError as error:
        raise ConfigError(f"the accounts file {path} does not exist: `cluster up` writes it") from error
    except OSError as error:
        raise ConfigError(f"cannot read the accounts file {path}: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{path} is not UTF-8 text") from error


def _parse(path: Path, text: str) -> OpeningAccounts:
    try:
        file = _AccountsFile.model_validate_json(text)
    except pydantic.ValidationError as error:
        first = error.errors()[0]
        location = ".".join(map(str, first["loc"][:2]))
        message = first["msg"].removeprefix("Value error, ")
        raise ConfigError(f"{path}: {location}: {message}" if location else f"{path}: {message}") from error
    _validate_total(path, sum(file.accounts.values()))
    return OpeningAccounts(file.currency, file.accounts)


def _validate_total(path: Path, total_minor: int) -> None:
    if total_minor > BALANCE_MAX:
        raise ConfigError(f"{path}: accounts: the opening balances add up to more than a ledger can hold")


class Provisioner:
    """Keeps the ledger in ``store`` in step with the accounts file at ``path``.

    Call `open_accounts` and then `verify` with the result of `read_chunks`. Both are generators that yield after
    each chunk, so that the caller can serve payments in between. Both raise `ConfigError`.
    """

    def __init__(self, path: Path, store: BankStore) -> None:
        self._path = path
        self._store = store
        self._opened: dict[bytes, int] = {}
        """The sum of the opening balances of each chunk whose accounts all exist, by the chunk's digest."""
        self._verified: set[bytes] = set()

    def open_accounts(self, chunks: Sequence[str]) -> Iterator[int]:
        """Open the missing accounts once every chunk has been validated; yield how many each step opened."""
        totals: dict[bytes, int] = {}
        incomplete: list[str] = []
        for chunk in chunks:
            digest = _digest(chunk)
            if digest in self._opened:
                totals[digest] = self._opened[digest]
            else:
                currency, opening_minor = parse_chunk(self._path, chunk)
                self._require_currency(currency)
                if self._store.missing_accounts(opening_minor):
                    incomplete.append(chunk)
                totals[digest] = sum(opening_minor.values())
            yield 0
        _validate_total(self._path, sum(totals.values()))
        for chunk in incomplete:
            currency, opening_minor = parse_chunk(self._path, chunk)
            yield self._store.open_accounts(opening_minor, currency, time.time_ns() // 1000)
        self._opened = totals

    def verify(self, chunks: Sequence[str]) -> Iterator[None]:
        """Raise `AccountsMismatch` if an opening balance was changed in the file, or removed from it.

        Editing the file moves no money. But a lost ledger is rebuilt from the file, and would then differ.
        """
        verified: set[bytes] = set()
        for chunk in chunks:
            digest = _digest(chunk)
            if digest not in self._verified:
                self._require_unchanged(parse_chunk(self._path, chunk))
            verified.add(digest)
            yield
        self._verified = verified
        if sum(self._opened.values()) != sum(clearing.paid_in for clearing in self._store.clearing().values()):
            yield from self._require_none_removed(chunks)

    def _require_currency(self, currency: str) -> None:
        existing = self._store.clearing()
        if existing and currency not in existing:
            raise AccountsMismatch(
                f"the accounts are in {', '.join(sorted(existing))}, but cluster.yaml has {currency}: no account"
                f" is opened, and payments in {currency} are declined; change it back and run `cluster up`"
            )

    def _require_unchanged(self, accounts: OpeningAccounts) -> None:
        currency, opening_minor = accounts
        recorded = self._store.openings_of(opening_minor)
        for user, listed_minor in opening_minor.items():
            if listed_minor != (recorded_minor := recorded.get(user, 0)):
                raise AccountsMismatch(
                    f"the account of {user} was opened with {format_amount(recorded_minor, currency)} {currency},"
                    f" but users.json has {format_amount(listed_minor, currency)}: editing the file moves no"
                    " money; change it back and run `cluster up`"
                )

    def _require_none_removed(self, chunks: Sequence[str]) -> Iterator[None]:
        listed: set[str] = set()
        for chunk in chunks:
            currency, opening_minor = parse_chunk(self._path, chunk)
            listed.update(opening_minor)
            yield
        for recorded in self._store.all_openings():
            for user, minor in recorded.items():
                if user not in listed:
                    raise AccountsMismatch(
                        f"the account of {user} was opened with {format_amount(minor, currency)} {currency}, but"
                        ' is not in users.json: if it was removed, put it back (`"disabled": true` locks a user'
                        " out) and run `cluster up`; otherwise the ledger was tampered with"
                    )
            yield


def _digest(chunk: str) -> bytes:
    return blake2b(chunk.encode(), digest_size=16).digest()
