"""The outbox: a SQLite file that holds each payment from before its first attempt until its outcome is known.

    NEVER_SENT   No attempt can have reached the gateway. The item can be cancelled, and expires after a day.
    UNKNOWN      An attempt is unanswered, so the payment may have happened. It is retried with the same
                 idempotency key for as long as it takes.
    final        COMMITTED, DECLINED, REJECTED, EXPIRED or CANCELLED. The state never changes again.

`interbank.outbox_sender` sends a user's items in the order in which they were saved. A program can
`acknowledge` each outcome that it has passed on, and after a crash find those that it has not.

Processes can share an outbox: each operation opens the file with an exclusive lock, and the others wait.
"""

import errno
import json
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import apsw

from interbank.errors import IdempotencyConflict
from interbank.failpoints import failpoint
from interbank.models import PaymentOrder, parse_name
from interbank.names import fold_user, id_from_name, split_transaction_id, transaction_id_from_key

EXPIRES_AFTER_S = 24 * 3600
IN_FLIGHT_MAX_S = 300.0
"""A request arrives within this time or never: no connection buffers data for longer."""

_LOCK_TIMEOUT_S = 10.0
_VFS_WRITE_BYTES_MAX = 64 * 1024
_SCHEMA_VERSION = 6
_SCHEMA = """
CREATE TABLE item (
    number INTEGER PRIMARY KEY,
    user TEXT NOT NULL,
    payment_id TEXT NOT NULL,
    payer_account TEXT NOT NULL,
    payee_account TEXT NOT NULL,
    amount_minor INTEGER NOT NULL,
    currency TEXT NOT NULL,
    memo TEXT NOT NULL,
    state INTEGER NOT NULL,
    reason TEXT NOT NULL,
    saved_at REAL NOT NULL,
    sent_at REAL,
    is_acknowledged INTEGER NOT NULL DEFAULT 0,
    end_to_end_id TEXT NOT NULL DEFAULT '',
    creditor_reference TEXT NOT NULL DEFAULT '',
    metadata TEXT NOT NULL DEFAULT '{}',
    idempotency_key TEXT NOT NULL DEFAULT '',
    UNIQUE (user, payment_id)
) STRICT;
CREATE INDEX item_waiting ON item (user, number) WHERE state <= 2;
CREATE INDEX item_unacknowledged ON item (user, saved_at) WHERE is_acknowledged = 0;
"""
_UPGRADES = {
    3: "ALTER TABLE item ADD COLUMN end_to_end_id TEXT NOT NULL DEFAULT ''",
    4: "ALTER TABLE item ADD COLUMN creditor_reference TEXT NOT NULL DEFAULT ''",
    5: "ALTER TABLE item ADD COLUMN metadata TEXT NOT NULL DEFAULT '{}';"
    " ALTER TABLE item ADD COLUMN idempotency_key TEXT NOT NULL DEFAULT ''",
}
"""From each version to the next."""
_DETAILS = "payer_account, payee_account, amount_minor, currency, memo, end_to_end_id, creditor_reference"
"""The fields of `PaymentOrder` between its id and its metadata, in its order."""
_COLUMNS = f"user, state, reason, saved_at, payment_id, idempotency_key, metadata, {_DETAILS}"
_ONE = "WHERE user = ? AND payment_id = ?"


class OutboxState(IntEnum):
    """The state of an item. The values are stored in the file."""

    NEVER_SENT = 1
    UNKNOWN = 2
    COMMITTED = 3
    DECLINED = 4
    REJECTED = 5
    EXPIRED = 6
    CANCELLED = 7

    @property
    def is_final(self) -> bool:
        """Whether the state can no longer change."""
        return self > OutboxState.UNKNOWN


class OutboxError(Exception):
    """The outbox file cannot be used. The message names it and gives the remedy."""


class CannotCancel(Exception):
    """The item does not exist, was sent, or is final."""


class PriorState(NamedTuple):
    """An item's state before a change. ``sent_at`` is the uptime of its last unanswered attempt, if any."""

    state: OutboxState
    sent_at: float | None


@dataclass(frozen=True, slots=True)
class OutboxItem:
    """A payment in the outbox. ``reason`` says why it was not committed; ``saved_at`` is Unix time."""

    user: str
    request: PaymentOrder
    state: OutboxState
    reason: str
    saved_at: float

    @property
    def transaction_id(self) -> str:
        """The public id that the payment has, or will have once the gateway receives it."""
        return transaction_id_from_key(self.request.payment_id, self.user)


class Outbox:
    """The outbox at ``path``. Every change is durable when its method returns.

    All methods raise `OutboxError` if the file cannot be read or written, or stays locked for 10 s.

    ``clock`` returns Unix time, and decides when items expire. ``uptime`` returns seconds since boot, and decides
    whether an attempt may still be in flight, which must not depend on changes of the clock.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        clock: Callable[[], float] = time.time,
        uptime: Callable[[], float] = time.monotonic,
    ) -> None:
        self.path = Path(path)
        self._clock = clock
        self._uptime = uptime

    def save(self, user: str, request: PaymentOrder) -> OutboxItem:
        """Save a payment before its first attempt. Saving it again returns the existing item.

        Raises `IdempotencyConflict` if the user has saved a different payment with this id, and `InvalidArgument`
        if the payment cannot be encoded.
        """
        message = request.to_proto()  # also normalizes, for example a memo of None
        details = [getattr(message, name) for name in _DETAILS.split(", ")]
        columns = message.payment_id, message.idempotency_key, json.dumps(dict(message.metadata)), *details
        request = _request_from_columns(*columns)
        user = fold_user(user)
        item = OutboxItem(user, request, OutboxState.NEVER_SENT, "", self._clock())
        with self._open() as connection:
            for known in list(_select_items(connection, _ONE, (user, request.payment_id))):
                if known.request != request:
                    raise IdempotencyConflict(
                        "this payment id is in the outbox for another payment, which may be paid"
                    )
                return known
            failpoint("client.outbox.before-save")
            connection.execute(
                f"INSERT INTO item ({_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",  # noqa: S608 - a constant
                (user, int(item.state), item.reason, item.saved_at, *columns),
            )
            failpoint("client.outbox.after-save")
        return item

    def mark_sent(self, item: OutboxItem) -> PriorState:
        """Record the start of an attempt, after which the payment may have happened; return the prior state.

        If that state is final, the item is unchanged and must not be sent. EXPIRED is also returned for an item
        that has only now become too old, which the caller must then `settle`.
        """
        earlier = self._set(item, OutboxState.UNKNOWN, "", self._uptime())
        if earlier is None:
            raise OutboxError(
                f"payment {item.request.payment_id} is no longer in the outbox, and is not sent:"
                f" {self.path} was removed, or replaced by an older one"
            )
        return earlier

    def unmark_sent(self, item: OutboxItem, earlier: PriorState) -> None:
        """Restore the ``earlier`` state after an attempt that started nothing."""
        # An uptime from before a reboot may lie days ahead, and the attempt would count as in flight until then.
        sent_at = None if earlier.sent_at is None else min(earlier.sent_at, self._uptime())
        self._set(item, earlier.state, "", sent_at)

    def may_be_in_flight(self, earlier: PriorState) -> bool:
        """Return whether an unanswered attempt may still reach the gateway."""
        return earlier.sent_at is not None and self._uptime() - earlier.sent_at < IN_FLIGHT_MAX_S

    def settle(self, item: OutboxItem, state: OutboxState, reason: str) -> PriorState | None:
        """Record a final state, unless the item has one; return the prior state, or None if the item is gone."""
        return self._set(item, state, reason, None)

    def cancel(self, user: str, key: UUID | str) -> OutboxItem:
        """Cancel an item that was never sent, by its key or id. Raises `CannotCancel` for any other."""
        user, payment_id = fold_user(user), _own_payment_id(user, key)
        with self._open() as connection:
            connection.execute(
                "UPDATE item SET state = ?, reason = 'cancelled by the user'"
                " WHERE user = ? AND payment_id = ? AND state = ?",
                (int(OutboxState.CANCELLED), user, payment_id, int(OutboxState.NEVER_SENT)),
            )
            is_done = connection.changes() == 1
            failpoint("client.outbox.after-cancel")
        item = self.find(user, payment_id)
        if item is None:
            raise CannotCancel(f"there is no payment {id_from_name(key)} of {user} in the outbox")
        if not is_done:
            why = "is already final" if item.state.is_final else "was sent, and its outcome is not known yet"
            raise CannotCancel(f"payment {id_from_name(key)} cannot be cancelled: it {why}")
        return item

    def acknowledge(self, item: OutboxItem) -> None:
        """Record that whoever requested the payment has its outcome. An item that is not final is unchanged."""
        if item.state.is_final:
            with self._open() as connection:
                query = f"UPDATE item SET is_acknowledged = 1 {_ONE}"  # noqa: S608 - a constant
                connection.execute(query, (item.user, item.request.payment_id))

    def discard_unstarted(self, user: str, payment_id: str) -> None:
        """Remove the item if it is REJECTED, EXPIRED or CANCELLED, so that it can be saved and sent anew."""
        states = OutboxState.REJECTED, OutboxState.EXPIRED, OutboxState.CANCELLED
        with self._open() as connection:
            query = f"DELETE FROM item {_ONE} AND state IN (?, ?, ?)"  # noqa: S608 - a constant
            connection.execute(query, (user, payment_id, *map(int, states)))

    def unacknowledged(self, user: str) -> list[OutboxItem]:
        """Return a user's items of the last 24 hours that were not acknowledged, oldest first."""
        clauses = "WHERE user = ? AND saved_at > ? AND is_acknowledged = 0 ORDER BY saved_at, number"
        return self._select(clauses, (user, self._clock() - EXPIRES_AFTER_S))

    def find(self, user: str, key: UUID | str) -> OutboxItem | None:
        """Return the user's item with this idempotency key or id, or None."""
        return next(iter(self._select(_ONE, (fold_user(user), _own_payment_id(user, key)))), None)

    def items(self, user: str, limit: int = 50) -> list[OutboxItem]:
        """Return a user's newest ``limit`` items and all older ones that are not final, oldest first."""
        # Scans the table from its end: the only index with all of a user's items is ordered by payment id.
        newest = "SELECT number FROM item NOT INDEXED WHERE user = ? ORDER BY number DESC LIMIT ?"
        clauses = f"WHERE number IN ({newest}) OR user = ? AND state <= 2 ORDER BY number"
        return self._select(clauses, (fold_user(user), limit, fold_user(user)))

    def waiting(self, user: str) -> list[OutboxItem]:
        """Return a user's items that are not final, oldest first."""
        return self._select("WHERE user = ? AND state <= 2 ORDER BY number", (fold_user(user),))

    def items_with_id(self, payment_id: str) -> list[OutboxItem]:
        """Return each user's item with this payment id, oldest first."""
        return self._select("WHERE payment_id = ? ORDER BY number", (payment_id,))

    def all_items(self) -> list[OutboxItem]:
        """Return the items of all users, oldest first."""
        return self._select("ORDER BY number", ())

    def is_expired(self, item: OutboxItem) -> bool:
        """Return whether an item has waited too long without being sent."""
        return item.state is OutboxState.NEVER_SENT and self._clock() - item.saved_at > EXPIRES_AFTER_S

    def is_overdue(self, item: OutboxItem) -> bool:
        """Return whether an item would have expired had it not been sent."""
        return item.state is OutboxState.UNKNOWN and self._clock() - item.saved_at > EXPIRES_AFTER_S

    def copy_to(self, path: Path, *, without: Iterable[tuple[str, str]] = ()) -> None:
        """Copy the outbox to ``path``, which must not exist. Raises OSError if that disk is full.

        ``without`` lists the items to leave out, as (user, payment id).
        """
        with self._open() as connection:
            for _ in _select_items(connection, "", ()):  # reports corruption now, and not when the copy is needed
                pass
            path.touch(mode=0o600, exist_ok=False)
            try:
                with closing(apsw.Connection(str(path))) as copy:
                    with copy.backup("main", connection, "main") as backup:
                        backup.step()
                    with copy:
                        copy.executemany("DELETE FROM item WHERE user = ? AND payment_id = ?", without)
            except apsw.FullError as error:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path)) from error

    def _set(self, item: OutboxItem, state: OutboxState, reason: str, sent_at: float | None) -> PriorState | None:
        """Update an item unless it is final; return its prior state, or None if the item is gone."""
        key = item.user, item.request.payment_id
        with self._open() as connection:
            failpoint("client.outbox.before-update")
            query = "SELECT state, sent_at FROM item WHERE user = ? AND payment_id = ?"
            row: Any = connection.execute(query, key).fetchone()
            if row is None:
                return None
            earlier = PriorState(OutboxState(row[0]), row[1])
            if state is OutboxState.UNKNOWN and self.is_expired(replace(item, state=earlier.state)):
                return PriorState(OutboxState.EXPIRED, None)
            connection.execute(
                "UPDATE item SET state = ?, reason = ?, sent_at = ?"
                " WHERE user = ? AND payment_id = ? AND state <= 2",
                (int(state), reason, sent_at, *key),
            )
            failpoint("client.outbox.after-update")
        return earlier

    def _select(self, clauses: str, bindings: tuple[Any, ...]) -> list[OutboxItem]:
        if not self.path.exists():
            return []
        with self._open() as connection:
            return list(_select_items(connection, clauses, bindings))

    @contextmanager
    def _open(self) -> Iterator[apsw.Connection]:
        """Open the file and hold its lock for the duration of the block."""
        try:
            with closing(_connect(self.path)) as connection:
                yield connection
        except (apsw.CorruptError, apsw.NotADBError, apsw.SQLError) as error:
            raise OutboxError(
                f"the outbox {self.path} is corrupt: move it away, and check the history before you pay again"
            ) from error
        except apsw.Error as error:
            # The error may have come after the commit.
            raise OutboxError(
                f"the outbox {self.path} failed: {error}; check what is in it before you pay again"
            ) from error


def _select_items(connection: apsw.Connection, clauses: str, bindings: tuple[Any, ...]) -> Iterator[OutboxItem]:
    rows: Any = connection.execute(f"SELECT {_COLUMNS} FROM item {clauses}", bindings)  # noqa: S608 - constants
    for user, state, reason, saved_at, *request in rows:
        yield OutboxItem(user, _request_from_columns(*request), OutboxState(state), reason, saved_at)


def _request_from_columns(payment_id: str, key: str, metadata: str, *details: Any) -> PaymentOrder:
    arguments: tuple[Any, ...] = key or payment_id, *details, json.loads(metadata)
    return PaymentOrder(*arguments)


def _connect(path: Path) -> apsw.Connection:
    """Open the database, creating it if necessary, as soon as no other connection has it open."""
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # An existing file is not opened: closing it would release the locks of this process's other threads.
        with suppress(FileExistsError):
            path.resolve().touch(mode=0o600, exist_ok=False)
        if path.stat().st_mode & 0o077:
            path.chmod(0o600)
    except OSError as error:
        raise OutboxError(f"cannot open the outbox {path}: {error.strerror}") from error
    deadline = time.monotonic() + _LOCK_TIMEOUT_S
    while True:
        connection = apsw.Connection(str(path))
        try:
            _initialize(connection, path)
            return connection
        except BaseException as error:
            # SQLite's busy handler is no alternative: connections that wait with a shared lock block each other.
            connection.close()
            if not isinstance(error, apsw.BusyError) or time.monotonic() > deadline:
                raise
        time.sleep(0.01)


def _initialize(connection: apsw.Connection, path: Path) -> None:
    """Take the exclusive lock, make commits durable, and create or upgrade the schema."""
    connection.pragma("locking_mode", "EXCLUSIVE")
    version = connection.pragma("user_version")
    if version not in (0, *_UPGRADES, _SCHEMA_VERSION):
        raise OutboxError(
            f"the outbox {path} has schema version {version}, and this program needs {_SCHEMA_VERSION}:"
            " send its payments with the version that wrote it, then move it away"
        )
    connection.pragma("fullfsync", True)  # on macOS, also flush the drive's cache
    connection.pragma("journal_mode", "WAL")
    connection.pragma("synchronous", "FULL")
    connection.execute("BEGIN EXCLUSIVE")
    _rewrite_wal(connection)
    version = connection.pragma("user_version")  # read again, now under the exclusive lock
    if version < _SCHEMA_VERSION:
        for statement in [_UPGRADES[each] for each in range(version, _SCHEMA_VERSION)] if version else [_SCHEMA]:
            connection.execute(statement)
        connection.pragma("user_version", _SCHEMA_VERSION)
    connection.execute("COMMIT")
    connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)


def _rewrite_wal(connection: apsw.Connection) -> None:
    """Write a leftover WAL over itself and sync it.

    After a failed fsync, Linux serves the data from its cache but never writes it. See
    wiki.postgresql.org/wiki/Fsync_Errors.
    """
    wal = apsw.VFSFile("", connection.filename_wal, [apsw.SQLITE_OPEN_WAL | apsw.SQLITE_OPEN_READWRITE, 0])
    try:
        size = wal.xFileSize()
        for start in range(0, size, _VFS_WRITE_BYTES_MAX):
            wal.xWrite(wal.xRead(min(_VFS_WRITE_BYTES_MAX, size - start), start), start)
        if size:
            wal.xSync(apsw.SQLITE_SYNC_FULL)
    finally:
        wal.xClose()


def _own_payment_id(user: str, name: UUID | str) -> str:
    """Return the payment id for a key or a transaction id. It is empty for the transaction of another user."""
    payment_id, initiator = split_transaction_id(parse_name(name))
    return payment_id if initiator in ("", fold_user(user)) else ""
