"""The thread that sends a user's queued payments while the shell is open.

The worker runs in *rounds*. A round is one pass of `OutboxSender` over the outbox, which keeps the payments in
order and makes each only once. After a failure, the next round begins with a *probe*: a read-only call that is
retried with back-off, and that renews an expired session. Nothing is sent until the probe succeeds, so payments
that are queued during an outage can still be cancelled.

The worker is always in one `State`, which only an `Event` changes. An empty cell leaves the state as it is.

    state        WAKE         PROBE_PASSED   FAILURE    NO_SESSION   ROUND_END
    ----------   ----------   ------------   --------   ----------   ----------
    IDLE         SENDING
    SENDING                                  RETRYING   RETRYING     IDLE
    RETRYING                                                         PAUSED
    PAUSED       PROBING
    PROBING                   SENDING                   LOGGING_IN   PAUSED
    LOGGING_IN                SENDING        PROBING                 LOGGED_OUT
    LOGGED_OUT   LOGGING_IN

STOP leads from each of these states to STOPPING, and DETACH leads from there to STOPPED.

A WAKE during a round cuts that round short, and is repeated after ROUND_END. Both the shell's thread and the
worker's thread fire events. One lock guards every change, and is never held during a call to the gateway or the
outbox.
"""

import threading
import time
from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from tenacity import Retrying, retry_if_exception_type

from interbank import (
    Client,
    ClientError,
    DeliveryError,
    Outbox,
    OutboxError,
    OutboxItem,
    OutboxSender,
    OutcomeUnknown,
    Unauthenticated,
    Unavailable,
)
from interbank.deadlines import deadlines
from interbank.outbox_sender import BACKOFF
from orchestrator.shell.pending import PendingPayments
from orchestrator.shell.problems import NO_PROBLEM, Problem

UNREACHABLE = (Unavailable, OutcomeUnknown)

_ROUND_MARGIN = 1.2
"""How long a caller waits for a round to produce a result or an error, as a multiple of one call's deadline."""
_RECHECK_TIMEOUT_S = 1.0
"""How long it waits after an earlier error: enough to notice that the gateway is back, but short if it hangs."""


class State(Enum):
    """What the worker is doing."""

    IDLE = auto()
    """It rests after a round in which nothing failed."""
    SENDING = auto()
    """It sends payments, and nothing has failed in this round."""
    RETRYING = auto()
    """It continues a round in which something has failed."""
    PAUSED = auto()
    """It rests, and must probe before it sends again."""
    PROBING = auto()
    """It probes until the gateway responds."""
    LOGGING_IN = auto()
    """It probes, but the gateway refused the user's credentials the last time."""
    LOGGED_OUT = auto()
    """It rests, because only the user can provide new credentials."""
    STOPPING = auto()
    """It starts no other payment, but still reports the outcome of the one in flight."""
    STOPPED = auto()
    """It reports nothing, because the shell may already serve another user."""


class Event(Enum):
    """What can happen to the worker."""

    WAKE = auto()
    PROBE_PASSED = auto()
    FAILURE = auto()
    NO_SESSION = auto()
    ROUND_END = auto()
    STOP = auto()
    DETACH = auto()


_RESTING = (State.IDLE, State.PAUSED, State.LOGGED_OUT)
_ENDING = (State.STOPPING, State.STOPPED)

TRANSITIONS = {
    (State.IDLE, Event.WAKE): State.SENDING,
    (State.SENDING, Event.FAILURE): State.RETRYING,
    (State.SENDING, Event.NO_SESSION): State.RETRYING,
    (State.SENDING, Event.ROUND_END): State.IDLE,
    (State.RETRYING, Event.ROUND_END): State.PAUSED,
    (State.PAUSED, Event.WAKE): State.PROBING,
    (State.PROBING, Event.PROBE_PASSED): State.SENDING,
    (State.PROBING, Event.NO_SESSION): State.LOGGING_IN,
    (State.PROBING, Event.ROUND_END): State.PAUSED,
    (State.LOGGING_IN, Event.PROBE_PASSED): State.SENDING,
    (State.LOGGING_IN, Event.FAILURE): State.PROBING,
    (State.LOGGING_IN, Event.ROUND_END): State.LOGGED_OUT,
    (State.LOGGED_OUT, Event.WAKE): State.LOGGING_IN,
    **{(state, Event.STOP): State.STOPPING for state in State if state not in _ENDING},
    (State.STOPPING, Event.DETACH): State.STOPPED,
}


class _Awaited(NamedTuple):
    """The arguments of the `OutboxWorker.flush` call that is waiting."""

    payment_id: str
    is_new: bool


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
        self._sender = OutboxSender(outbox, client, user, self._on_report, is_new=self._is_new)
        self._pending = pending
        self._ping = ping
        self._renew_session = renew_session

        self._changed = threading.Condition()  # the lock for the next three attributes
        self._state = State.IDLE if is_logged_in else State.PAUSED
        self._failure: Problem | None = None
        self._awaited: _Awaited | None = None

        self._wakeup = threading.Event()  # ends a rest, a back-off or the sender's pass
        self._thread = threading.Thread(target=self._run, daemon=True, name="outbox-worker")
        self._thread.start()

    def _fire(self, event: Event) -> None:
        """Apply an event. Nothing else changes the state."""
        with self._changed:
            self._state = TRANSITIONS.get((self._state, event), self._state)
            self._changed.notify_all()

    # The shell's thread

    @property
    def error(self) -> Problem:
        """The reason why payments are waiting, or `NO_PROBLEM` while they are being sent."""
        with self._changed:
            return self._failure or NO_PROBLEM

    @property
    def needs_login(self) -> bool:
        """Whether nothing can be sent until the user logs in."""
        return self._state in (State.LOGGING_IN, State.LOGGED_OUT)

    @property
    def needs_probe(self) -> bool:
        """Whether the next round needs a response from the gateway before it sends any payment."""
        return self._state not in (State.IDLE, State.SENDING)

    def wake(self) -> None:
        """Start a round, or cut a back-off short."""
        with self._changed:
            if self._state in _RESTING:
                self._failure = None
            self._fire(Event.WAKE)
            self._wakeup.set()

    def flush(self, payment_id: str = "", *, patience_s: float, is_new: bool = False) -> None:
        """Wake the worker and wait for all payments, or for one. After an error, wait only ``patience_s``.

        ``is_new`` means that the user has just ordered that payment (see `OutboxSender`).
        """
        deadline = time.monotonic() + patience_s
        with self._changed:
            try:
                self._awaited = _Awaited(payment_id, is_new)
                self.wake()
                earlier = self._failure
                while self._awaited is not None and self._state not in _RESTING:
                    remaining_s = deadline + self._grace_s(earlier) - time.monotonic()
                    if remaining_s <= 0:
                        return
                    self._changed.wait(remaining_s)
            finally:
                self._awaited = None

    def _grace_s(self, earlier: Problem | None) -> float:
        """Return how long `flush` waits beyond its patience. ``earlier`` is the failure that preceded the call."""
        if self._failure is None:
            return deadlines.attempt_s * _ROUND_MARGIN
        # They are compared by identity, because a new failure may be equal to the old one.
        return _RECHECK_TIMEOUT_S if self._failure is earlier else 0.0

    def stop(self, timeout_s: float) -> None:
        """Stop sending, and wait up to ``timeout_s`` for a payment in flight."""
        self._fire(Event.STOP)
        self._wakeup.set()
        self._thread.join(timeout_s)
        self._fire(Event.DETACH)

    # The worker's thread

    def _run(self) -> None:
        while self._state not in _ENDING:
            self._sleep(None)
            self._run_round()
            with self._changed:  # in one step, or `flush` would take the gap between two rounds for a rest
                self._fire(Event.ROUND_END)
                if self._wakeup.is_set():
                    self._fire(Event.WAKE)

    def _sleep(self, seconds: float | None) -> None:
        self._wakeup.wait(seconds)
        self._wakeup.clear()

    def _run_round(self) -> None:
        try:
            if self._state in (State.PROBING, State.LOGGING_IN):
                self._probe_until_answered()
            if self._state is State.SENDING:
                self._send_all()
        except Unauthenticated as error:
            self._fail(Problem(str(error), error), Event.NO_SESSION)
        except (ClientError, DeliveryError, OutboxError) as error:
            self._fail(Problem(str(error), error))

    def _probe_until_answered(self) -> None:
        Retrying(
            wait=BACKOFF,
            retry=retry_if_exception_type(UNREACHABLE),
            stop=lambda _: self._state in _ENDING,
            sleep=self._sleep,
            reraise=True,
        )(self._probe)
        with self._changed:
            self._failure = None
            self._fire(Event.PROBE_PASSED)

    def _probe(self) -> None:
        try:
            self._ensure_session()
        except UNREACHABLE as error:
            self._fail(Problem(str(error), error))
            raise

    def _ensure_session(self) -> None:
        """Check the session, and renew it if it has ended. Raises `Unauthenticated` if that needs the user."""
        try:
            self._ping()
        except Unauthenticated:
            if self._state in _ENDING or not self._renew_session():
                raise
            self._ping()

    def _send_all(self) -> None:
        try:
            items = self._sender.deliver_all(until=self._wakeup)
        except DeliveryError as error:
            if not isinstance(error.__cause__, Unauthenticated):
                raise
            self._fire(Event.NO_SESSION)
            self.wake()  # the next round's probe may renew the session, so the user is told nothing yet
            return
        for item in items:
            if not item.state.is_final:  # the sender has skipped it, because it needs an operator
                self._fail(Problem(item.reason))
        if self._state is not State.STOPPED and self._pending.refresh():
            self.wake()  # another shell has saved a payment during the round

    def _is_new(self, item: OutboxItem) -> bool:
        return self._awaited == _Awaited(item.request.payment_id, is_new=True)

    def _on_report(self, item: OutboxItem, reason: str) -> None:
        """Handle the result of one attempt. An outcome goes to the caller that awaits it, or else to the user."""
        if not item.state.is_final:
            self._fail(Problem(reason, self._sender.last_error))
            return
        with self._changed:
            self._failure = None
            self._changed.notify_all()
            if self._awaited is not None and self._awaited.payment_id == item.request.payment_id:
                self._awaited = None
                return
        if self._state is not State.STOPPED:
            self._pending.record_final(item)

    def _fail(self, problem: Problem, event: Event = Event.FAILURE) -> None:
        with self._changed:
            self._failure = problem
            self._fire(event)
