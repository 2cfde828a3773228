"""All accounts as of a cut, readable page by page while payments change them (copy on write).

Copying a million accounts would take two seconds, during which the bank answers nobody. Nothing is copied at the
cut. Instead, an account is saved before its first change, and pages show the saved version.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import apsw

from nodes.core.ledger import Account
from nodes.storage.sqlite.database import SnapshotExpired, select_in

_WAITS_S, _LINGERS_S = 600.0, 30.0
"""How long this is kept for the next page to be read, and after the last one: saving changes costs every turn
something. An audit of dozens of banks reads some of them late."""


class AccountsAtCut:
    """The accounts of one database as of now. Call `note` before any of them changes."""

    def __init__(self, connection: apsw.Connection, clock: Callable[[], float] = time.monotonic) -> None:
        self._connection = connection
        self._clock = clock
        self._until_s = clock() + _WAITS_S
        self._before: dict[str, Account | None] = {}
        """Accounts changed since the cut, as they were; None for those that did not exist."""
        self._names = {0: ""}
        """The name after which each page begins; empty once this is over."""

    @property
    def is_over(self) -> bool:
        """Whether nobody reads from this any more."""
        return not self._names

    def note(self, names: Iterable[str]) -> None:
        """Save these accounts as they are, before they change."""
        if self._clock() > self._until_s:
            self._names, self._before = {}, {}
            return
        new = [name for name in names if name not in self._before]
        self._before |= dict.fromkeys(new)
        rows = select_in(self._connection, "SELECT * FROM account WHERE name IN", new)
        self._before |= {row[0]: Account(*row) for row in rows}

    def page(self, start: int, size: int) -> tuple[Sequence[Account], bool]:
        """Return up to ``size`` accounts from ``start`` on, and whether there are more; raises `SnapshotExpired`.

        A page can be read only after the one before it.
        """
        if start not in self._names:
            raise SnapshotExpired
        after, found = self._names[start], list[Account]()
        while len(found) <= size:
            query = "SELECT * FROM account WHERE name > ? ORDER BY name LIMIT ?"
            rows: Any = self._connection.execute(query, (after, size + 1)).fetchall()
            if not rows:
                self._until_s = self._clock() + _LINGERS_S
                return found, False
            after = rows[-1][0]
            accounts = (self._before.get(row[0], Account(*row)) for row in rows)
            found += [account for account in accounts if account is not None]
        self._until_s = self._clock() + _WAITS_S
        self._names[start + size] = found[size - 1].name
        return found[:size], True
