"""Background delivery of a user's payments while the shell is open, and tracking of those still pending.

The worker runs `OutboxSender` in rounds. After any error, a round starts with a read-only probe, retried with
back-off. Nothing is sent while the gateway is unavailable, so payments queued meanwhile can still be cancelled,
and an expired session is renewed before a payment needs it.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from tenacity import Retrying, retry_if_exception_type

from interbank import (
    Client,
    ClientError,
    DeliveryError,
    Outbox,
    OutboxError,
    OutboxItem,
    OutboxSender,
    OutboxState,
    OutcomeUnknown,
    PaymentOrder,
    Unauthenticated,
    Unavailable,
)
from interbank.deadlines import deadlines
from interbank.failpoints import failpoint
from interbank.outbox_sender import BACKOFF

UNREACHABLE = (Unavailable, OutcomeUnknown)

_ROUND_MARGIN = 1.2
"""How long a caller waits for a round to produce a result or an error, as a multiple of one call's deadline."""
_RECHECK_TIMEOUT_S = 1.0
"""How long it waits after an earlier error: enough to notice that the gateway is back, but short if it hangs."""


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

    def cancel(self, payment_id: str) -> OutboxItem:
        """Cancel a payment that was never sent. Raises `CannotCancel`."""
        with self._lock:
            item = self._outbox.cancel(self._user, payment_id)
            self._items.pop(item.request.payment_id, None)
        return item

    def save_current(self, request: PaymentOrder) -> OutboxItem:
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


class OutboxWorker:
    """The thread that sends one user's payments. It continues even if a caller that waits for it is interrupted.

    ``ping`` makes a read-only call with the user's credentials. ``renew_session`` logs in without prompting, and
    returns whether it succeeded. Both functions are called on the worker's thread.
    """

    def __init__(  # noqa: PLR0913 - keyword arguments
        self,
        outbox: Outbox,
        client: Client,
        user: str,
        pending: PendingPayments,
        *,
        is_logged_in: bool,
        ping: Callable[[], None],
        renew_session: Callable[[], bool],
    ) -> None:
        self.user = user
        self.error = ""
        """The reason why payments are waiting, or an empty string while they are being sent."""
        self.needs_login = False
        self.newest_id = ""
        """The payment ID of the last `pay` command, or an empty string if that payment was already queued."""
        self._sender = OutboxSender(outbox, client, user, self._on_report, is_new=self._is_new)
        self._ping = ping
        self._pending: PendingPayments | None = pending
        self._renew_session = renew_session
        self._changed = threading.Condition()
        self._wakeup = threading.Event()
        self._needs_probe = not is_logged_in
        self._is_error_new = False
        self._is_idle = True
        self._is_stopping = False
        self._awaited_id = ""
        self._thread = threading.Thread(target=self._run, daemon=True, name="outbox-worker")
        self._thread.start()

    @property
    def is_probing(self) -> bool:
        """Whether the worker needs a response from the gateway before it sends any payment."""
        return self._needs_probe

    def wake(self) -> None:
        """Start a round, or cut a back-off short."""
        with self._changed:
            if self._is_idle:
                self.error = ""
            self._is_idle = self._is_error_new = False
            self._wakeup.set()

    def flush(self, payment_id: str = "", *, patience_s: float) -> None:
        """Wake the worker and wait for all payments, or for one. After an error, wait only ``patience_s``."""
        deadline = time.monotonic() + patience_s
        round_s = deadlines.attempt_s * _ROUND_MARGIN
        with self._changed:
            self._awaited_id = payment_id
            try:
                self.wake()
                while not self._is_idle and (not payment_id or self._awaited_id):
                    grace_s = 0.0 if self._is_error_new else _RECHECK_TIMEOUT_S if self.error else round_s
                    remaining_s = deadline + grace_s - time.monotonic()
                    if remaining_s <= 0:
                        return
                    self._changed.wait(remaining_s)
            finally:
                self._awaited_id = ""

    def stop(self, timeout_s: float) -> None:
        """Stop sending, and wait up to ``timeout_s`` for a payment in flight."""
        self._is_stopping = True
        self._wakeup.set()
        self._thread.join(timeout_s)
        self._pending = None  # a later outcome must not be shown to the next user

    def _run(self) -> None:
        while not self._is_stopping:
            self._sleep(None)
            self._run_round()
            with self._changed:
                self._is_idle = not self._wakeup.is_set()
                self._changed.notify_all()

    def _sleep(self, seconds: float | None) -> None:
        self._wakeup.wait(seconds)
        self._wakeup.clear()

    def _run_round(self) -> None:
        try:
            if self._needs_probe:
                Retrying(
                    wait=BACKOFF,
                    retry=retry_if_exception_type(UNREACHABLE),
                    stop=lambda _: self._is_stopping,
                    sleep=self._sleep,
                    reraise=True,
                )(self._probe)
            if self._is_stopping:
                return
            for item in self._sender.deliver_all(until=self._wakeup):
                if not item.state.is_final:
                    self._record_error(item.reason)
            if (pending := self._pending) and pending.refresh():
                self._wakeup.set()  # another shell has saved a payment during the round
        except DeliveryError as error:
            if not isinstance(error.__cause__, Unauthenticated):
                self._record_error(str(error))
            elif not self._is_stopping:
                self._needs_probe = True  # which renews the session
                self._wakeup.set()
        except (ClientError, OutboxError) as error:
            self._record_error(str(error), needs_login=isinstance(error, Unauthenticated))

    def _probe(self) -> None:
        """Check that the gateway responds and that the session is valid, renewing it if necessary."""
        try:
            try:
                self._ping()
            except Unauthenticated:
                if self._is_stopping or not self._renew_session():
                    raise
                self._ping()
        except UNREACHABLE as error:
            self._record_error(str(error))
            raise
        self.error = ""
        self.needs_login = self._needs_probe = self._is_error_new = False

    def _is_new(self, item: OutboxItem) -> bool:
        return item.request.payment_id == self._awaited_id == self.newest_id

    def _on_report(self, item: OutboxItem, reason: str) -> None:
        if not item.state.is_final:
            self._record_error(reason)
            return
        with self._changed:
            is_awaited = item.request.payment_id == self._awaited_id
            if is_awaited:
                self._awaited_id = ""
            self.error, self._is_error_new = "", False
            self._changed.notify_all()
        if not is_awaited and (pending := self._pending):
            pending.record_final(item)

    def _record_error(self, message: str, *, needs_login: bool = False) -> None:
        with self._changed:
            self.error, self.needs_login = message, needs_login
            self._needs_probe = self._is_error_new = True
            self._changed.notify_all()
