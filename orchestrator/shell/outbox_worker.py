"""Sends a user's queued payments in the background while the shell is open.

`OutboxSender` sends waiting payments in order. After any trouble, a round starts with a query that moves no
money. So nothing is sent while the gateway is unavailable, and payments queued by then stay *never sent* and
can still be cancelled; an expired login is also renewed before it is needed. Between queries tenacity waits
with capped exponential back-off and full jitter.

After queueing a payment, call `carry`. It starts a round, or resumes a paused one at once, and waits
until the payment has ended or there is trouble. The thread then continues on its own, so an
interrupted caller loses nothing.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from tenacity import Retrying, retry_if_exception_type, wait_random_exponential

from interbank import (
    Client,
    ClientError,
    DeliveryError,
    Outbox,
    OutboxError,
    OutboxItem,
    OutboxSender,
    OutcomeUnknown,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)

_WAIT_FIRST_S = 0.2
_WAIT_MAX_S = 5.0
_ROUND_MAX_S = 12.0
"""Longer than any single call: stop waiting for a round that shows neither trouble nor a result."""
_OLD_TROUBLE_S = 1.0
"""Long enough to notice that the gateway is back, but short if it hangs."""


class Courier:
    """The background sender of one user.

    ``is_logged_in`` is the state of the client at the start. ``log_in_again`` logs it in and returns whether
    that worked. ``on_change`` is called with each item that has ended and that nobody waits for, and with None
    when nothing is left to send, since another shell may have sent it; then it returns whether any item was
    never sent. Both are called on the courier's thread.
    """

    def __init__(
        self,
        outbox: Outbox,
        client: Client,
        user: str,
        *,
        is_logged_in: bool,
        log_in_again: Callable[[], bool],
        on_change: Callable[[OutboxItem | None], bool],
    ) -> None:
        self.user = user
        self.trouble = ""
        self.is_login_needed = False
        self._delivery = OutboxSender(outbox, client, user, self._on_report)
        self._client = client
        self._log_in_again = log_in_again
        self._on_change = on_change
        self._changed = threading.Condition()
        self._again = threading.Event()
        self._is_doubtful = not is_logged_in
        self._is_trouble_new = False
        self._is_resting = True
        self._is_stopping = False
        self._awaited = ""
        self._thread = threading.Thread(target=self._run, daemon=True, name="courier")
        self._thread.start()

    def carry(self, payment_id: str = "", *, within_s: float) -> None:
        """Send what is waiting; return when all of it, or ``payment_id``, has ended.

        If there is trouble, keep trying for ``within_s`` before returning.
        """
        with self._changed:
            self._awaited = payment_id
            self._start_round()
            try:
                self._wait(payment_id, within_s)
            finally:
                self._awaited = ""

    def wake(self) -> None:
        """Start sending what is waiting, and return at once."""
        with self._changed:
            self._start_round()

    def stop(self, within_s: float) -> None:
        """Stop sending. Wait up to ``within_s`` for a payment in flight; its end is not reported after that."""
        self._is_stopping = True
        self._again.set()
        self._thread.join(within_s)
        self._on_change = lambda _: False

    # -- callers' threads -------------------------------------------------------

    def _start_round(self) -> None:
        if self._is_resting:
            self.trouble = ""
        self._is_resting = self._is_trouble_new = False
        self._again.set()

    def _wait(self, payment_id: str, within_s: float) -> None:
        began = time.monotonic()
        while not self._is_resting and (not payment_id or self._awaited):
            left_s = began + within_s + self._grace_s() - time.monotonic()
            if left_s <= 0:
                return
            self._changed.wait(left_s)

    def _grace_s(self) -> float:
        if self._is_trouble_new:
            return 0.0
        return _OLD_TROUBLE_S if self.trouble else _ROUND_MAX_S

    # -- the courier's thread ---------------------------------------------------

    def _run(self) -> None:
        while not self._is_stopping:
            self._again.wait()
            self._again.clear()
            self._do_round()
            with self._changed:
                self._is_resting = not self._again.is_set()
                self._changed.notify_all()

    def _do_round(self) -> None:
        try:
            if self._is_doubtful:
                self._reach()
            if not self._is_stopping:
                for item in self._delivery.deliver_all(until=self._again):
                    if not item.state.is_final:
                        self._note(item.reason)
                if self._on_change(None):
                    self._again.set()  # Another shell has saved it since.
        except DeliveryError as error:
            if not isinstance(error.__cause__, Unauthenticated):
                self._note(str(error))
            elif not self._is_stopping:
                # The login ended while a payment was waiting: the next round starts by renewing it.
                self._is_doubtful = True
                self._again.set()
        except (ClientError, OutboxError) as error:
            self._note(str(error), is_login_needed=isinstance(error, Unauthenticated))

    def _reach(self) -> None:
        """Wait until the gateway answers with a valid login."""
        Retrying(
            wait=wait_random_exponential(multiplier=_WAIT_FIRST_S, max=_WAIT_MAX_S),
            retry=retry_if_exception_type((Unavailable, OutcomeUnknown)),
            stop=lambda _: self._is_stopping,
            sleep=self._pause,
            reraise=True,
        )(self._ask)

    def _ask(self) -> None:
        try:
            self._touch()
        except Unauthenticated:
            if self._is_stopping or not self._log_in_again():
                raise
            self._touch()
        except (Unavailable, OutcomeUnknown) as error:
            self._note(str(error))
            raise
        self.trouble = ""
        self.is_login_needed = self._is_doubtful = self._is_trouble_new = False

    def _touch(self) -> None:
        # A user who may not list payments may still pay, or will be told why not.
        with suppress(PermissionDenied):
            self._client.payments(1)

    def _pause(self, seconds: float) -> None:
        self._again.wait(seconds)
        self._again.clear()

    def _on_report(self, item: OutboxItem, reason: str) -> None:
        if not item.state.is_final:
            self._note(reason)
            return
        with self._changed:
            is_awaited = item.request.payment_id == self._awaited
            if is_awaited:
                self._awaited = ""
            self.trouble = ""
            self._is_trouble_new = False
            self._changed.notify_all()
        if not is_awaited:
            self._on_change(item)

    def _note(self, trouble: str, *, is_login_needed: bool = False) -> None:
        with self._changed:
            self.trouble, self.is_login_needed = trouble, is_login_needed
            self._is_doubtful = self._is_trouble_new = True
            self._changed.notify_all()
