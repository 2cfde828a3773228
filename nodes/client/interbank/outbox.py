"""Payments that a client has promised to send: on disk from before the first send until their outcome is known.

Each item is in one of three conditions:

    never sent               nothing was sent; can be cancelled, and expires after a day
    sent, answer unknown     it may have happened: only the gateway can tell, so it is
                             asked, by the same id, for as long as it takes; a refusal
                             now says nothing about a send that may still arrive
    final                    committed, declined, refused (the gateway will never accept
                             it), expired or cancelled

A user's items are ordered by when they were saved; `interbank.outbox_sender` keeps that order.

Several shells may share one outbox. The database file is locked while open, so each operation
opens and closes it; a process that finds it open waits.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

import apsw

from interbank.errors import IdempotencyConflict
from interbank.models import PaymentRequest, write_payment
from nodes.common.failpoints import failpoint
from nodes.storage.sqlite.database import (
    CorruptDatabase,
    DatabaseError,
    DatabaseInUse,
    copy_database,
    open_database,
)

EXPIRES_AFTER_S = 24 * 3600
_BUSY_WAIT_S = 10.0

IN_FLIGHT_MAX_S = 300.0
"""A request has arrived by then or never will: no connection keeps bytes for longer."""

_SCHEMA_VERSION = 2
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
    UNIQUE (user, payment_id)
) STRICT;
CREATE INDEX item_waiting ON item (user, number) WHERE state <= 2;
"""
_ONE = "WHERE user = ? AND payment_id = ?"
_UPGRADES = {
    1: "ALTER TABLE item ADD COLUMN sent_at REAL; UPDATE item SET sent_at = unixepoch() WHERE state = 2",
}


class OutboxState(IntEnum):
    """The state of an item."""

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


class CannotCancel(Exception):
    """The item was sent, or has ended, so it cannot be cancelled."""


class Earlier(NamedTuple):
    """An item's state before a send; ``sent_at``, on the ``uptime`` clock, is the last unanswered send."""

    state: OutboxState
    sent_at: float | None


@dataclass(frozen=True, slots=True)
class OutboxItem:
    """One payment in the outbox. ``reason`` explains the state, if needed; ``saved_at`` is in Unix seconds."""

    user: str
    request: PaymentRequest
    state: OutboxState
    reason: str
    saved_at: float


class Outbox:
    """The outbox in one file. All changes are durable when the method returns.

    All methods raise `DatabaseError` when the file cannot be read or written, or is locked for 10 s.

    ``clock`` returns seconds since 1970; it dates saved items and decides which have expired. ``uptime`` returns
    seconds since boot and decides which sends are too old to arrive still: it ignores clock changes and suspends.
    """

    def __init__(
        self, path: Path, clock: Callable[[], float] = time.time, uptime: Callable[[], float] = time.monotonic
    ) -> None:
        self.path = path
        self._clock = clock
        self._uptime = uptime

    def save(self, user: str, request: PaymentRequest) -> OutboxItem:
        """Save a payment; call this before the first send.

        Returns an existing item as it is. Raises `IdempotencyConflict` if the id belongs to another payment, and
        `Malformed` if the payment cannot be written into a message.
        """
        request = _as_sent(request)
        item = OutboxItem(user, request, OutboxState.NEVER_SENT, "", self._clock())
        with self._open() as connection:
            # With the file locked, since another process may save the same payment at the same time.
            for known in _read_items(connection, _ONE, (user, request.payment_id)):
                if known.request != request:
                    raise IdempotencyConflict("this payment id is in the outbox for another payment; use a new id")
                return known
            failpoint("client.outbox.before-save")
            connection.execute(
                "INSERT INTO item VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, NULL)",
                (
                    user,
                    request.payment_id,
                    request.payer_account,
                    request.payee_account,
                    request.amount_minor,
                    request.currency,
                    request.memo,
                    int(item.state),
                    item.reason,
                    item.saved_at,
                ),
            )
            failpoint("client.outbox.after-save")
        return item

    def mark_sent(self, item: OutboxItem) -> Earlier:
        """Record that a send begins, after which the payment may have happened; return the earlier state.

        An item that has ended (for example, was cancelled) or has expired is not changed and must not be sent.
        If it expires only now, the returned state is `OutboxState.EXPIRED`, and the caller must settle it.
        """
        earlier = self._set(item, OutboxState.UNKNOWN, "", self._uptime())
        if earlier is None:
            raise DatabaseError(
                f"payment {item.request.payment_id} is no longer in the outbox, and is not sent:"
                f" {self.path} was removed, or replaced by an older one"
            )
        return earlier

    def unmark_sent(self, item: OutboxItem, earlier: Earlier) -> None:
        """Record that a send began nothing: restore the ``earlier`` state.

        A send from before the last reboot is dated now: by the new uptime it might otherwise count
        as in transit for days.
        """
        sent_at = None if earlier.sent_at is None else min(earlier.sent_at, self._uptime())
        self._set(item, earlier.state, "", sent_at)

    def may_yet_arrive(self, earlier: Earlier) -> bool:
        """Tell whether an unanswered send may still be on its way to the gateway."""
        return earlier.sent_at is not None and self._uptime() - earlier.sent_at < IN_FLIGHT_MAX_S

    def settle(self, item: OutboxItem, state: OutboxState, reason: str) -> Earlier | None:
        """Record how an item ended; return its earlier state, None if it disappeared with its file.

        An item that has already ended stays as it is.
        """
        return self._set(item, state, reason, None)

    def cancel(self, user: str, payment_id: str) -> OutboxItem:
        """Cancel an item that was never sent; raises `CannotCancel` for any other."""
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
            raise CannotCancel(f"there is no payment {payment_id} of {user} in the outbox")
        if not is_done:
            said = "was sent; ask for its outcome" if item.state is OutboxState.UNKNOWN else "has ended already"
            raise CannotCancel(f"the payment {payment_id} {said}")
        return item

    def find(self, user: str, payment_id: str) -> OutboxItem | None:
        """Return one item of a user, or None."""
        items = self._select(_ONE, (user, payment_id))
        return items[0] if items else None

    def items(self, user: str, limit: int = 50) -> list[OutboxItem]:
        """Return a user's newest items and all older unfinished ones, oldest first."""
        # Scans the table from its end: the only index with all of a user's items is ordered by payment id.
        newest = "SELECT number FROM item NOT INDEXED WHERE user = ? ORDER BY number DESC LIMIT ?"
        tail = f"WHERE number IN ({newest}) OR user = ? AND state <= 2 ORDER BY number"
        return self._select(tail, (user, limit, user))

    def waiting(self, user: str) -> list[OutboxItem]:
        """Return unfinished items in the order they were saved."""
        return self._select("WHERE user = ? AND state <= 2 ORDER BY number", (user,))

    def is_expired(self, item: OutboxItem) -> bool:
        """Tell whether an item has waited too long without being sent."""
        return item.state is OutboxState.NEVER_SENT and self._clock() - item.saved_at > EXPIRES_AFTER_S

    def is_overdue(self, item: OutboxItem) -> bool:
        """Tell whether an item would have expired if it had not been sent; now only the gateway can tell."""
        return item.state is OutboxState.UNKNOWN and self._clock() - item.saved_at > EXPIRES_AFTER_S

    def all_items(self) -> list[OutboxItem]:
        """Return every item of every user, in the order they were saved."""
        return self._select("ORDER BY number", ())

    def copy_to(self, path: Path) -> None:
        """Copy the file to ``path``, which must not exist."""
        with self._open() as connection:
            _read_items(connection, "", ())  # Reports damage for this file rather than for the copy.
            copy_database(connection, path)

    def _set(self, item: OutboxItem, state: OutboxState, reason: str, sent_at: float | None) -> Earlier | None:
        """Change an item that has not ended; return its earlier state, None if it disappeared with its file.

        The file is locked throughout.
        """
        key = item.user, item.request.payment_id
        with self._open() as connection:
            failpoint("client.outbox.before-update")
            query = "SELECT state, sent_at FROM item WHERE user = ? AND payment_id = ?"
            found: Any = connection.execute(query, key).fetchone()
            if found is None:
                return None
            earlier = Earlier(OutboxState(found[0]), found[1])
            if state is OutboxState.UNKNOWN and self.is_expired(replace(item, state=earlier.state)):
                return Earlier(OutboxState.EXPIRED, None)
            connection.execute(
                "UPDATE item SET state = ?, reason = ?, sent_at = ?"
                " WHERE user = ? AND payment_id = ? AND state <= 2",
                (int(state), reason, sent_at, *key),
            )
            failpoint("client.outbox.after-update")
        return earlier

    def _select(self, tail: str, bindings: tuple[Any, ...]) -> list[OutboxItem]:
        if not self.path.exists():
            return []
        with self._open() as connection:
            return _read_items(connection, tail, bindings)

    @contextmanager
    def _open(self) -> Iterator[apsw.Connection]:
        """Open the file as soon as no other process has it open."""
        gives_up = time.monotonic() + _BUSY_WAIT_S
        while True:
            try:
                connection = open_database(self.path, _SCHEMA, _SCHEMA_VERSION, _UPGRADES)
                break
            except CorruptDatabase as error:
                raise self._describe_damage() from error
            except DatabaseInUse:
                if time.monotonic() > gives_up:
                    raise
                time.sleep(0.01)
        try:
            yield connection
        except apsw.CorruptError as error:
            raise self._describe_damage() from error
        except apsw.Error as error:
            # It may have been saved anyway: the error can come after the commit.
            said = f"the outbox {self.path} failed: {error}; check what is in it before you pay again"
            raise DatabaseError(said) from error
        finally:
            connection.close()

    def _describe_damage(self) -> DatabaseError:
        return DatabaseError(
            f"the outbox {self.path} is damaged: move it away, and check the history before you pay again"
        )


def _as_sent(request: PaymentRequest) -> PaymentRequest:
    """Return the payment as its message will have it; raises `Malformed` if it cannot be sent."""
    sent = write_payment(request)
    return PaymentRequest(
        sent.payment_id, sent.payer_account, sent.payee_account, sent.amount_minor, sent.currency, sent.memo
    )


def _read_items(connection: apsw.Connection, tail: str, bindings: tuple[Any, ...]) -> list[OutboxItem]:
    rows = connection.execute(f"SELECT * FROM item {tail}", bindings).fetchall()  # noqa: S608 - our own text
    return [_read(row) for row in rows]


def _read(row: tuple[Any, ...]) -> OutboxItem:
    _, user, payment_id, payer_account, payee_account, amount_minor, currency, memo, *rest = row
    state, reason, saved_at, _ = rest
    request = PaymentRequest(payment_id, payer_account, payee_account, amount_minor, currency, memo)
    return OutboxItem(user, request, OutboxState(state), reason, saved_at)
