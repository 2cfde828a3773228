"""Opens accounts that are in the accounts file but not in the books, and finds those opened differently.

A bank may have a million accounts, and payments must not wait for any of this. The file is therefore processed in
parts, each some ten milliseconds of work. A part is processed again only if it has changed.
"""

import time
from collections.abc import Iterator, Sequence
from hashlib import blake2b
from pathlib import Path

from nodes.bank.accounts import parse_part, require_kept, require_named, require_payable, require_unchanged
from nodes.storage.sqlite.bank import BankStore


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
                if self._store.find_unopened(opening_minor):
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
