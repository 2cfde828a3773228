"""The payments that a user has seen waiting, until they know how each ended, whichever shell has sent it."""

import threading
from collections.abc import Callable
from contextlib import suppress

from interbank import Outbox, OutboxError, OutboxItem, OutboxState, PaymentRequest
from nodes.common.failpoints import failpoint


class WaitingPayments:
    """The waiting payments of one user at a time. The courier's thread uses them as well."""

    def __init__(self, outbox: Outbox) -> None:
        self.tell: Callable[[OutboxItem], None] = lambda _: None
        """Called, mostly on another thread, for each that has ended; not for the one that is being made."""
        self.is_saved = False
        """Whether the payment that is being made is in the outbox; until then it is lost if the shell ends."""
        self._outbox = outbox
        self._user = ""
        self._items: dict[str, OutboxItem] = {}
        self._paying_id = ""
        self._lock = threading.Lock()

    @property
    def items(self) -> tuple[OutboxItem, ...]:
        """All of them, in the order in which they were saved."""
        return tuple(sorted(self._items.values(), key=lambda item: item.saved_at))

    def change_user(self, user: str) -> None:
        """Forget the payments of the previous user."""
        self._user, self._items = user, {}

    def look(self) -> bool:
        """Tell of payments that have ended, whoever sent them; return whether any was never sent."""
        with self._lock:
            waiting = {item.request.payment_id: item for item in self._outbox.waiting(self._user)}
            ended = [each for each in self._items if each not in waiting and each != self._paying_id]
            items = [self._outbox.find(self._items.pop(each).user, each) for each in ended]
            self._items |= waiting
        for item in items:
            if item is not None:
                self.tell(item)
        return any(item.state is OutboxState.NEVER_SENT for item in waiting.values())

    def note_change(self, ended: OutboxItem | None) -> bool:
        """Tell of the payment that the courier has sent, without reading the whole outbox, which may be long."""
        if ended is None:
            return self.look()
        with self._lock:
            payment_id = ended.request.payment_id
            is_told = payment_id != self._paying_id and self._items.pop(payment_id, None) is not None
        if is_told:
            self.tell(ended)
        return False

    def cancel(self, payment_id: str) -> OutboxItem:
        """Cancel a payment that was never sent."""
        with self._lock:
            item = self._outbox.cancel(self._user, payment_id)
            self._items.pop(payment_id, None)
        return item

    # -- the payment that is being made -----------------------------------------

    def save(self, request: PaymentRequest) -> OutboxItem:
        """Save a new payment in the outbox."""
        self._paying_id = request.payment_id
        failpoint("client.payment.before-save")
        item = self._outbox.save(self._user, request)
        with self._lock:
            self._items[request.payment_id] = item
        self.is_saved = True
        failpoint("client.payment.after-save")
        return item

    def find_saved(self) -> OutboxItem | None:
        """Return its state; the user sees it now, so its end is not told again."""
        with self._lock:
            item = self._outbox.find(self._user, self._paying_id)
            if item is not None and not item.state.is_final:
                self._items[self._paying_id] = item
            else:
                self._items.pop(self._paying_id, None)
        return item

    def forget_saved(self) -> None:
        """Treat it like the others from now on: tell of its end if it was shown to wait."""
        left, self._paying_id, self.is_saved = self._paying_id, "", False
        if left in self._items:
            with suppress(OutboxError):  # then it is told after the next look
                self.look()
