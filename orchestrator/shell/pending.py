"""Tracking of the payments in the outbox that have no outcome yet."""

import threading
from collections.abc import Callable
from contextlib import suppress

from interbank import GroupOrder, Outbox, OutboxError, OutboxItem, OutboxState, PaymentOrder
from interbank.failpoints import failpoint


class PendingPayments:
    """Tracks a user's pending payments, so that each outcome is reported once, whichever shell sent the payment.

    The *current* payment is the payment that a `pay` command is making at the moment. That command reports its
    outcome.
    """

    def __init__(self, outbox: Outbox) -> None:
        self.on_final: Callable[[OutboxItem], None] = lambda _: None
        """Called when any payment except the current one becomes final, usually on the worker's thread."""
        self.is_current_saved = False
        self._outbox = outbox
        self._user = ""
        self._items: dict[str, OutboxItem] = {}
        self._current_id = ""
        self._lock = threading.Lock()

    @property
    def items(self) -> tuple[OutboxItem, ...]:
        """The pending payments, oldest first."""
        return tuple(sorted(self._items.values(), key=lambda item: item.saved_at))

    def switch_user(self, user: str) -> None:
        """Forget the payments of the previous user."""
        self._user, self._items = user, {}

    def refresh(self) -> bool:
        """Read the outbox and report the payments that became final; return whether any was never sent."""
        with self._lock:
            waiting = {item.request.payment_id: item for item in self._outbox.waiting(self._user)}
            ended = [each for each in self._items if each not in waiting and each != self._current_id]
            items = [self._outbox.find(self._items.pop(each).user, each) for each in ended]
            self._items |= waiting
        for item in filter(None, items):
            self.on_final(item)
        return any(item.state is OutboxState.NEVER_SENT for item in waiting.values())

    def record_final(self, item: OutboxItem) -> None:
        """Report one payment without reading the outbox, which may be long."""
        payment_id = item.request.payment_id
        with self._lock:
            is_news = payment_id != self._current_id and self._items.pop(payment_id, None) is not None
        if is_news:
            self.on_final(item)

    def cancel(self, key: str) -> OutboxItem:
        """Cancel a payment that was never sent. Raises `CannotCancel`."""
        with self._lock:
            item = self._outbox.cancel(self._user, key)
            self._items.pop(item.request.payment_id, None)
        return item

    def save_current(self, request: PaymentOrder | GroupOrder) -> OutboxItem:
        """Save a new payment in the outbox, and make it the current one."""
        self._current_id = request.payment_id
        failpoint("client.payment.before-save")
        item = self._outbox.save(self._user, request)
        with self._lock:
            self._items[request.payment_id] = item
        self.is_current_saved = True
        failpoint("client.payment.after-save")
        return item

    def load_current(self) -> OutboxItem | None:
        """Return the current payment, or None if it was not saved. A final one is no longer tracked."""
        with self._lock:
            item = self._outbox.find(self._user, self._current_id) if self._current_id else None
            if item is not None and not item.state.is_final:
                self._items[self._current_id] = item
            else:
                self._items.pop(self._current_id, None)
        return item

    def release_current(self) -> None:
        """Treat the current payment like any other from now on."""
        released, self._current_id, self.is_current_saved = self._current_id, "", False
        if released in self._items:
            with suppress(OutboxError):  # the next refresh reports it
                self.refresh()
