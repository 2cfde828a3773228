"""A copy-on-write snapshot of a bank's accounts, which an auditor reads page by page while payments continue.

Copying a million accounts would block the bank for two seconds. Instead, each account is saved just before
its first change after the snapshot, and pages show the saved version.
"""

import time
from collections.abc import Callable, Iterable, Sequence

from nodes.audit.service import SnapshotExpired
from nodes.core.ledger import Account
from nodes.storage.interface import BankStore

_IDLE_TIMEOUT_S = 600.0
"""How long a snapshot waits for its next page to be read. An audit of many banks reaches some of them late."""
_LINGER_S = 30.0
"""How long a snapshot is kept after its last page. It must expire, because saving accounts slows every batch."""


class AccountsSnapshot:
    """A view of a bank's accounts as they were when the snapshot was created.

    Call `preserve` before changing any account.
    """

    def __init__(self, store: BankStore, clock: Callable[[], float] = time.monotonic) -> None:
        self._store = store
        self._clock = clock
        self._expires_at_s = clock() + _IDLE_TIMEOUT_S
        self._preserved: dict[str, Account | None] = {}
        """The old versions of changed accounts, and None for accounts that were opened later."""
        self._cursors = {0: ""}
        """For the start of each page, the name of the account before it. It is empty after expiry."""

    @property
    def is_expired(self) -> bool:
        """Whether the snapshot can no longer be read."""
        return not self._cursors

    def expire(self) -> None:
        """Expire the snapshot, and free the saved accounts."""
        self._cursors, self._preserved = {}, {}

    async def preserve(self, names: Iterable[str]) -> None:
        """Save the current version of each named account, unless an earlier version is already saved."""
        if self.is_expired or self._clock() > self._expires_at_s:
            self.expire()
            return
        new = [name for name in names if name not in self._preserved]
        self._preserved |= dict.fromkeys(new)
        self._preserved |= {account.name: account for account in await self._store.load_accounts(new)}

    async def page(self, start: int, size: int) -> tuple[Sequence[Account], bool]:
        """Return up to ``size`` accounts from the offset ``start``, and whether more accounts follow.

        Raises `SnapshotExpired` if the snapshot has expired, or if the preceding page has not been read.
        """
        if start not in self._cursors:
            raise SnapshotExpired
        after, page = self._cursors[start], list[Account]()
        while len(page) <= size:
            stored = await self._store.read_accounts(after, size + 1)
            if not stored:
                self._expires_at_s = self._clock() + _LINGER_S
                return page, False
            after = stored[-1].name
            accounts = (self._preserved.get(account.name, account) for account in stored)
            page += [account for account in accounts if account is not None]
        self._expires_at_s = self._clock() + _IDLE_TIMEOUT_S
        self._cursors[start + size] = page[size - 1].name
        return page[:size], True
