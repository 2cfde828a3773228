"""The outbox, a SQLite file that stores each payment from before its first attempt until its outcome is known.

`OutboxState` describes the states of a stored payment. `interbank.outbox_sender` sends each user's payments in the
order in which they were saved. A program can mark each outcome that it has processed with `Outbox.acknowledge`, so
that it can find the unprocessed outcomes after a crash.

A payment group is one item, so it is saved, sent, cancelled and settled as a whole.

Several processes can share an outbox. Each operation opens the file with an exclusive lock, and the other
processes wait for that lock.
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

from interbank.arguments import parse_name
from interbank.errors import IdempotencyConflict
from interbank.failpoints import failpoint
from interbank.group_ids import parse_group_id
from interbank.groups import GroupOrder
from interbank.models import PaymentOrder
from interbank.names import fold_user, id_from_name, split_transaction_id, transaction_id_from_key

EXPIRES_AFTER_S = 24 * 3600
IN_FLIGHT_MAX_S = 300.0
"""The longest time that a request can take to reach the gateway, in seconds.

No connection buffers data for longer.
"""

_LOCK_TIMEOUT_S = 10.0
_VFS_WRITE_BYTES_MAX = 64 * 1024
_SCHEMA_VERSION = 7
_SCHEMA_6 = """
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
_ADD_GROUPS = """
ALTER TABLE item ADD COLUMN group_id TEXT NOT NULL DEFAULT '';
ALTER TABLE item ADD COLUMN legs TEXT NOT NULL DEFAULT '';
ALTER TABLE item ADD COLUMN failed_leg INTEGER;
"""
"""The row of a group has its total, no payee, and its legs as a JSON array with the columns of each payment."""
_SCHEMA = _SCHEMA_6 + _ADD_GROUPS
_UPGRADES = {0: _SCHEMA, 6: _ADD_GROUPS}
"""What brings a new or an older file up to date, by its version. An older library refuses the result."""
_DETAILS = "payer_account, payee_account, amount_minor, currency, memo, end_to_end_id, creditor_reference"
"""The fields of `PaymentOrder` between its id and its metadata, in its order."""
_REQUEST_COLUMNS = f"group_id, legs, payment_id, idempotency_key, metadata, {_DETAILS}"
_COLUMNS = f"user, state, reason, saved_at, failed_leg, {_REQUEST_COLUMNS}"
_ONE = "WHERE user = ? AND payment_id = ?"


class OutboxState(IntEnum):
    """The state of a payment in an `Outbox`.

    Every state except ``NEVER_SENT`` and ``UNKNOWN`` is final. The numeric values are stored in the outbox file.
    """

    NEVER_SENT = 1
    """No attempt can have reached the gateway. The payment can be cancelled, and expires after one day."""
    UNKNOWN = 2
    """An attempt received no response, so the payment may have been made.

    The payment is retried with the same idempotency key until its outcome is known, however long that takes.
    """
    COMMITTED = 3
    """The payment was made."""
    DECLINED = 4
    """The gateway processed the payment and declined it, for example because of insufficient funds."""
    REJECTED = 5
    """The gateway rejected the request without starting the payment, for example because it was invalid."""
    EXPIRED = 6
    """The payment was not sent within one day of being saved, and will not be sent."""
    CANCELLED = 7
    """The payment was cancelled with `Outbox.cancel` before it was sent."""

    @property
    def is_final(self) -> bool:
        """Whether the state can no longer change."""
        return self > OutboxState.UNKNOWN


class OutboxError(Exception):
    """The outbox file cannot be read, written or locked. The message describes the problem and the remedy."""


class CannotCancel(Exception):
    """`Outbox.cancel` failed, because the payment is not in the outbox, was already sent, or is already final."""


class PriorState(NamedTuple):
    """The state that an outbox item had before a change.

    ``sent_at`` is the system uptime, in seconds, at the item's last unanswered attempt, or None if there was no
    such attempt.
    """

    state: OutboxState
    sent_at: float | None


@dataclass(frozen=True, slots=True)
class OutboxItem:
    """A payment or a payment group that is stored in an `Outbox`, with its state at the time when it was read."""

    user: str
    """The name of the user who makes the payment, in lower case."""
    request: PaymentOrder | GroupOrder
    """The order that is sent to the gateway."""
    state: OutboxState
    """The progress of the payment, or its final outcome."""
    reason: str
    """Why the payment has not been committed, as a decline reason or an error message. It may be empty."""
    saved_at: float
    """The time at which the payment was saved, in seconds since the Unix epoch."""
    failed_leg: int | None = None
    """For a declined group, the index of the leg to which ``reason`` applies, counted from 0."""

    @property
    def payments(self) -> tuple[PaymentOrder, ...]:
        """The legs of a group, or else the only payment."""
        return self.request.legs if isinstance(self.request, GroupOrder) else (self.request,)

    @property
    def transaction_id(self) -> str:
        """The transaction ID of a payment, or the ID of a group. It is known even before the item is sent."""
        if isinstance(self.request, GroupOrder):
            return self.request.group_id
        return transaction_id_from_key(self.request.payment_id, self.user)


class Outbox:
    """A durable queue of payments, stored in a SQLite file.

    Save each payment with `save` before its first attempt, and send the saved payments with an `OutboxSender`. A
    payment then survives an outage of the gateway or a crash of your program. Every change is on disk by the time
    its method returns, and several processes can share one file.

    All methods raise `OutboxError` if the file cannot be read or written, or if it stays locked for 10 seconds.

    Args:
        path: The path of the SQLite file, which is created when it is first needed.
        clock: A function that returns the Unix time. It determines when unsent payments expire.
        uptime: A function that returns the seconds since the system started. It determines whether an attempt may
            still be in flight, which must not depend on adjustments of the clock.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        clock: Callable[[], float] = time.time,
        uptime: Callable[[], float] = time.monotonic,
    ) -> None:
        self.path = Path(path)
        """The path of the outbox file."""
        self._clock = clock
        self._uptime = uptime

    def save(self, user: str, request: PaymentOrder | GroupOrder) -> OutboxItem:
        """Store a payment or a payment group in the outbox. Call this before its first attempt.

        Args:
            user: The name of the user who makes the payment.
            request: The payment or the group to store.

        Returns:
            The new item, or the existing item if the same payment has already been saved.

        Raises:
            IdempotencyConflict: The user has already saved a different payment with the same idempotency key.
            InvalidArgument: A field of the payment has the wrong type or is out of range.
        """
        columns = _request_to_columns(request)
        request = _request_from_columns(*columns)
        user = fold_user(user)
        item = OutboxItem(user, request, OutboxState.NEVER_SENT, "", self._clock())
        with self._open() as connection:
            for known in list(_select_items(connection, _ONE, (user, request.payment_id))):
                if known.request != request:
                    raise IdempotencyConflict(
                        "the outbox already contains a different payment with this ID, which may have been paid"
                    )
                return known
            failpoint("client.outbox.before-save")
            connection.execute(
                f"INSERT INTO item ({_COLUMNS}) VALUES (?, ?, ?, ?, NULL{', ?' * len(columns)})",  # noqa: S608 - a constant
                (user, int(item.state), item.reason, item.saved_at, *columns),
            )
            failpoint("client.outbox.after-save")
        return item

    def mark_sent(self, item: OutboxItem) -> PriorState:
        """Record that an attempt is about to start, and return the item's previous state.

        `OutboxSender` calls this method before each attempt. The item becomes ``UNKNOWN``, because from now on the
        payment may have been made.

        If the returned state is final, the item was not changed and must not be sent. The returned state is also
        ``EXPIRED`` if the item has only just become too old. The caller must then record the expiry with `settle`.
        """
        earlier = self._set(item, OutboxState.UNKNOWN, "", self._uptime())
        if earlier is None:
            raise OutboxError(
                f"payment {item.request.payment_id} is no longer in the outbox, and will not be sent:"
                f" {self.path} was removed, or replaced by an older copy"
            )
        return earlier

    def unmark_sent(self, item: OutboxItem, earlier: PriorState) -> None:
        """Undo `mark_sent` after an attempt that is known not to have started the payment.

        ``earlier`` is the state that `mark_sent` returned.
        """
        # An uptime from before a reboot may lie days ahead, and the attempt would count as in flight until then.
        sent_at = None if earlier.sent_at is None else min(earlier.sent_at, self._uptime())
        self._set(item, earlier.state, "", sent_at)

    def may_be_in_flight(self, earlier: PriorState) -> bool:
        """Return whether an earlier attempt that received no response may still reach the gateway.

        ``earlier`` is the state that `mark_sent` returned. An attempt counts as in flight for five minutes.
        """
        return earlier.sent_at is not None and self._uptime() - earlier.sent_at < IN_FLIGHT_MAX_S

    def settle(self, item: OutboxItem, state: OutboxState, reason: str) -> PriorState | None:
        """Record the final state of an item and the reason for it. An item that is already final is not changed.

        Returns:
            The item's previous state, or None if the item is no longer in the outbox.
        """
        return self._set(item, state, reason, None)

    def cancel(self, user: str, key: UUID | str) -> OutboxItem:
        """Cancel a payment or a whole group that has never been sent.

        Args:
            user: The name of the user who saved the payment.
            key: The item's idempotency key, payment ID or `OutboxItem.transaction_id`.

        Returns:
            The cancelled item.

        Raises:
            CannotCancel: The payment is not in the outbox, has already been sent, or is already final.
        """
        user, payment_id = fold_user(user), self._find_payment_id(user, key)
        name = key if parse_group_id(str(key)) else id_from_name(key)
        with self._open() as connection:
            connection.execute(
                "UPDATE item SET state = ?, reason = 'cancelled by the user'"
                " WHERE user = ? AND payment_id = ? AND state = ?",
                (int(OutboxState.CANCELLED), user, payment_id, int(OutboxState.NEVER_SENT)),
            )
            is_done = connection.changes() == 1
            failpoint("client.outbox.after-cancel")
        item = self.find(user, payment_id) if payment_id else None
        if item is None:
            raise CannotCancel(f"there is no payment {name} of {user} in the outbox")
        if not is_done:
            why = "is already final" if item.state.is_final else "was sent, and its outcome is not known yet"
            raise CannotCancel(f"payment {name} cannot be cancelled: it {why}")
        return item

    def acknowledge(self, item: OutboxItem) -> None:
        """Record that your program has processed the outcome of an item, so that `unacknowledged` omits it.

        The call has no effect if the item is not final.
        """
        if item.state.is_final:
            with self._open() as connection:
                query = f"UPDATE item SET is_acknowledged = 1 {_ONE}"  # noqa: S608 - a constant
                connection.execute(query, (item.user, item.request.payment_id))

    def discard_unstarted(self, user: str, payment_id: str) -> None:
        """Remove a ``REJECTED``, ``EXPIRED`` or ``CANCELLED`` item, so that it can be saved and sent again.

        An item in any other state is kept.
        """
        states = OutboxState.REJECTED, OutboxState.EXPIRED, OutboxState.CANCELLED
        with self._open() as connection:
            query = f"DELETE FROM item {_ONE} AND state IN (?, ?, ?)"  # noqa: S608 - a constant
            connection.execute(query, (user, payment_id, *map(int, states)))

    def unacknowledged(self, user: str) -> list[OutboxItem]:
        """Return the items that a user saved in the last 24 hours and that are not acknowledged, oldest first.

        After a crash, use this method to find the outcomes that your program has not processed yet.
        """
        clauses = "WHERE user = ? AND saved_at > ? AND is_acknowledged = 0 ORDER BY saved_at, number"
        return self._select(clauses, (user, self._clock() - EXPIRES_AFTER_S))

    def find(self, user: str, key: UUID | str) -> OutboxItem | None:
        """Return the user's item with this idempotency key, payment ID, transaction ID or group ID, or None."""
        return next(iter(self._select(_ONE, (fold_user(user), self._find_payment_id(user, key)))), None)

    def items(self, user: str, limit: int = 50) -> list[OutboxItem]:
        """Return a user's newest ``limit`` items, plus any older items that are not final, oldest first."""
        # Scans the table from its end: the only index with all of a user's items is ordered by payment id.
        newest = "SELECT number FROM item NOT INDEXED WHERE user = ? ORDER BY number DESC LIMIT ?"
        clauses = f"WHERE number IN ({newest}) OR user = ? AND state <= 2 ORDER BY number"
        return self._select(clauses, (fold_user(user), limit, fold_user(user)))

    def waiting(self, user: str) -> list[OutboxItem]:
        """Return a user's items that are still waiting for a final outcome, oldest first."""
        return self._select("WHERE user = ? AND state <= 2 ORDER BY number", (fold_user(user),))

    def items_with_id(self, payment_id: str) -> list[OutboxItem]:
        """Return the items of all users that have this payment ID, oldest first."""
        return self._select("WHERE payment_id = ? ORDER BY number", (payment_id,))

    def all_items(self) -> list[OutboxItem]:
        """Return the items of all users, oldest first."""
        return self._select("ORDER BY number", ())

    def is_expired(self, item: OutboxItem) -> bool:
        """Return whether an item has never been sent and was saved more than one day ago."""
        return item.state is OutboxState.NEVER_SENT and self._clock() - item.saved_at > EXPIRES_AFTER_S

    def is_overdue(self, item: OutboxItem) -> bool:
        """Return whether an item was saved more than one day ago and has been sent, but its outcome is unknown."""
        return item.state is OutboxState.UNKNOWN and self._clock() - item.saved_at > EXPIRES_AFTER_S

    def copy_to(self, path: Path, *, without: Iterable[tuple[str, str]] = ()) -> None:
        """Copy the outbox to a new file.

        Args:
            path: The path of the copy, which must not exist yet.
            without: The items to omit from the copy, as ``(user, payment_id)`` pairs.

        Raises:
            OSError: The file already exists or cannot be created, or its disk is full.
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
                "UPDATE item SET state = ?, reason = ?, sent_at = ?, failed_leg = ?"
                " WHERE user = ? AND payment_id = ? AND state <= 2",
                (int(state), reason, sent_at, item.failed_leg, *key),
            )
            failpoint("client.outbox.after-update")
        return earlier

    def _find_payment_id(self, user: str, name: UUID | str) -> str:
        """Return the payment id for a key, a transaction id or a group id. It is empty for another user's id."""
        if parse_group_id(str(name)):
            for item in self._select("WHERE user = ? AND group_id = ?", (fold_user(user), name)):
                return item.request.payment_id
        payment_id, initiator = split_transaction_id(parse_name(name))
        return payment_id if initiator in ("", fold_user(user)) else ""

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
                f"the outbox {self.path} is corrupt: move the file away, and check the payment history before you"
                " pay again"
            ) from error
        except apsw.Error as error:
            # The error may have come after the commit.
            raise OutboxError(
                f"an operation on the outbox {self.path} failed: {error}; check which payments it contains before"
                " you pay again"
            ) from error


def _select_items(connection: apsw.Connection, clauses: str, bindings: tuple[Any, ...]) -> Iterator[OutboxItem]:
    rows: Any = connection.execute(f"SELECT {_COLUMNS} FROM item {clauses}", bindings)  # noqa: S608 - constants
    for user, state, reason, saved_at, failed_leg, *request in rows:
        yield OutboxItem(user, _request_from_columns(*request), OutboxState(state), reason, saved_at, failed_leg)


def _request_to_columns(request: PaymentOrder | GroupOrder) -> tuple[Any, ...]:
    """Return the values of `_REQUEST_COLUMNS`. Raises `InvalidArgument`."""
    if isinstance(request, PaymentOrder):
        return "", "", *_payment_to_columns(request)
    # A group that was not made by `create` could be too large to send, and would block the queue for ever.
    group = GroupOrder.create(request.legs, idempotency_key=request.idempotency_key or request.payment_id)
    key = group.idempotency_key or group.payment_id
    total = PaymentOrder(key, group.payer_account, "", group.amount_minor, group.currency)
    return group.group_id, json.dumps([*map(_payment_to_columns, group.legs)]), *_payment_to_columns(total)


def _request_from_columns(group_id: str, legs: str, *columns: Any) -> PaymentOrder | GroupOrder:
    order = _payment_from_columns(*columns)
    if not group_id:
        return order
    payments = [_payment_from_columns(*leg) for leg in json.loads(legs)]
    return GroupOrder.from_valid_legs(order.payment_id, order.idempotency_key, payments)


def _payment_to_columns(payment: PaymentOrder) -> tuple[Any, ...]:
    message = payment.to_proto()  # also normalizes, for example a memo of None
    details = [getattr(message, name) for name in _DETAILS.split(", ")]
    return message.payment_id, message.idempotency_key, json.dumps(dict(message.metadata)), *details


def _payment_from_columns(payment_id: str, key: str, metadata: str, *details: Any) -> PaymentOrder:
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
    if version not in (*_UPGRADES, _SCHEMA_VERSION):
        raise OutboxError(
            f"the outbox {path} has schema version {version}, and this program needs {_SCHEMA_VERSION}:"
            " send its payments with the version that wrote it, then move it away"
        )
    connection.pragma("fullfsync", True)  # on macOS, also flush the drive's cache
    connection.pragma("journal_mode", "WAL")
    connection.pragma("synchronous", "FULL")
    connection.execute("BEGIN EXCLUSIVE")
    _rewrite_wal(connection)
    if upgrade := _UPGRADES.get(connection.pragma("user_version")):  # read again, now under the exclusive lock
        connection.execute(upgrade)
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
