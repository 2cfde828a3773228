"""Sends the payments waiting in an outbox: in order, one at a time, each until its outcome is known.

`judge` alone decides what an answer means for an item. Between attempts tenacity waits with
exponential back-off and full jitter, up to a cap. An item whose answer is unknown is sent again
under the same id, and the gateway replies with the outcome it recorded. The payment therefore
happens once, however often it is sent.
"""

import fcntl
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from typing import NamedTuple

from tenacity import (
    Retrying,
    retry_if_exception_type,
    sleep_using_event,
    stop_after_delay,
    stop_when_event_set,
    wait_random_exponential,
)

from interbank.client import Client
from interbank.errors import (
    ClientClosed,
    ClientError,
    DataLoss,
    InternalError,
    NotFound,
    NotStarted,
    OutcomeUnknown,
    PermissionDenied,
    Rejected,
    TlsError,
    Unauthenticated,
    Unavailable,
)
from interbank.models import PaymentResult
from interbank.outbox import Earlier, Outbox, OutboxItem, OutboxState
from interbank.threaded_client import ThreadedClient
from nodes.common.failpoints import failpoint
from nodes.storage.sqlite.database import DatabaseError

_WAIT_FIRST_S = 0.2
_WAIT_MAX_S = 5.0
_LOCK_POLL_S = 0.05
_ENDED_UNSENT = "it ended before it was sent"
_NOTHING_BEGUN = (NotStarted, Unauthenticated, TlsError, ClientClosed)
"""Errors after which an item is as it was before the send: if it never arrived, it can be cancelled or expire."""


class Verdict(NamedTuple):
    """What to do with an item: settle it in ``state`` for ``reason``; if ``state`` is None, try again."""

    state: OutboxState | None
    reason: str


class DeliveryError(Exception):
    """Nothing more can be sent now; ``__cause__`` says why."""


class _TryAgain(Exception):
    """The item is unchanged; wait and send it again."""


def judge(answer: PaymentResult | ClientError) -> Verdict:
    """Decide what an answer means for the item that was sent.

    Only an answer that proves the payment has ended, or will never happen, is final.
    """
    match answer:
        case PaymentResult(outcome="committed"):
            return Verdict(OutboxState.COMMITTED, "")
        case PaymentResult(outcome="declined", reason=reason):
            return Verdict(OutboxState.DECLINED, reason)
        case Rejected():
            return Verdict(OutboxState.REJECTED, str(answer))
        case PaymentResult() | Unavailable() | OutcomeUnknown() | InternalError():
            return Verdict(None, str(answer))
        case _:
            raise DeliveryError(str(answer)) from (answer if isinstance(answer, Exception) else None)


def lock_path(outbox: Outbox, user: str) -> Path:
    """Return the lock file for delivering a user's items; other users' items can be delivered in parallel."""
    path = outbox.path.resolve()  # one file has one lock, whatever symlinks lead to it
    return path.with_name(f"{path.name}.{user}.delivering")


class OutboxSender:
    """Delivers one user's items through a client that is logged in as that user.

    Order is kept, since a payment may need the money that an earlier one brings. So while one item's bank is away,
    later items wait. The exception is an item that the operator has to settle: it is returned as unknown, does not
    hold up others, and is sent again by the next call. Each call names the item's user, so nothing more is sent
    once another user logs in on the client. ``report`` is called for each item whose state changes, and for each
    failed attempt.
    """

    def __init__(
        self,
        outbox: Outbox,
        client: Client | ThreadedClient,
        user: str,
        report: Callable[[OutboxItem, str], None] = lambda *_: None,
    ) -> None:
        self._outbox = outbox
        self._client = client
        self._user = user
        self._report = report

    def deliver_all(self, *, until: Event, patience_s: float = math.inf) -> list[OutboxItem]:
        """Send all waiting items in order; return what became of each.

        Stops when ``until`` is set (after the answer to a send in flight), or when one item has failed for
        ``patience_s``; the rest keeps waiting. Raises `DeliveryError` when no retry can help, and
        `DatabaseError` as the outbox does.
        """
        ended: list[OutboxItem] = []
        with self._alone(until, patience_s) as is_alone:
            for item in self._outbox.waiting(self._user) if is_alone else ():
                settled = self._deliver(item, until, patience_s)
                if settled is None:
                    break
                ended.append(settled)
        return ended

    def _deliver(self, item: OutboxItem, until: Event, patience_s: float) -> OutboxItem | None:
        """Send one item until its outcome is known; return None if that took too long or ``until`` is set."""
        if until.is_set():
            return None
        if self._outbox.is_expired(item):
            # Before it is marked as sent: after a crash here the item is unchanged.
            return self._expire(item)
        if self._outbox.is_overdue(item):
            failpoint("client.sender.overdue")
        retrying = Retrying(
            wait=wait_random_exponential(multiplier=_WAIT_FIRST_S, max=_WAIT_MAX_S),
            retry=retry_if_exception_type(_TryAgain),
            stop=stop_when_event_set(until) | stop_after_delay(patience_s),
            sleep=sleep_using_event(until),
            reraise=True,
        )
        try:
            return retrying(self._try, item)
        except _TryAgain:
            return None

    def _try(self, item: OutboxItem) -> OutboxItem:
        failpoint("client.sender.before-mark-sent")
        earlier = self._outbox.mark_sent(item)
        if earlier.state is OutboxState.EXPIRED:
            return self._expire(item)  # while earlier attempts failed
        if earlier.state.is_final:
            return self._as(item, earlier.state, _ENDED_UNSENT)
        failpoint("client.sender.after-mark-sent")
        answer: PaymentResult | ClientError
        try:
            answer = self._client.pay(item.request, as_user=item.user)
        except ClientError as error:
            answer = error
        failpoint("client.sender.before-record-outcome")
        stands = OutboxState.UNKNOWN
        if isinstance(answer, _NOTHING_BEGUN):
            self._outbox.unmark_sent(item, earlier)
            stands = earlier.state
        state, reason = judge(answer)
        if state is OutboxState.REJECTED and earlier.state is OutboxState.UNKNOWN:
            state, reason = self._look_back(item, earlier, reason)
            if state is None:
                self._outbox.unmark_sent(item, earlier)
        if state is None:
            if isinstance(answer, DataLoss):
                return self._as(item, stands, reason)
            self._report(self._as(item, stands, reason), reason)
            raise _TryAgain(reason)
        return self._settle(item, state, reason)

    def _look_back(self, item: OutboxItem, earlier: Earlier, reason: str) -> Verdict:
        """Decide on an item that is refused now but was sent before.

        The earlier send may have been accepted, or may still arrive.
        """
        # Before asking: the answer is about the moment at which the gateway looked, however late it is read.
        may_arrive = self._outbox.may_yet_arrive(earlier)
        try:
            # Only this payer's: anyone can have paid the user under the same id.
            view = self._client.payment(item.request.payment_id, item.user, payer=item.user)
        except NotFound:
            if may_arrive:
                return Verdict(None, f"{reason}; it was sent before, got no answer, and may still arrive")
            return Verdict(OutboxState.REJECTED, reason)
        except ClientError as error:
            return judge(error) if not isinstance(error, PermissionDenied) else Verdict(None, str(error))
        if not view.fulfills(item.request):
            # Another payment has this id. While it is in flight, it may still come to nothing.
            return Verdict(None if view.outcome == "pending" else OutboxState.REJECTED, reason)
        return judge(PaymentResult(view.payment_id, view.outcome, view.reason, replayed=True))

    def _expire(self, item: OutboxItem) -> OutboxItem:
        failpoint("client.sender.expired")
        return self._settle(item, OutboxState.EXPIRED, "waited for more than a day and was never sent")

    def _settle(self, item: OutboxItem, state: OutboxState, reason: str) -> OutboxItem:
        earlier = self._outbox.settle(item, state, reason)
        if earlier is not None and earlier.state.is_final:
            return self._as(item, earlier.state, _ENDED_UNSENT)  # cancelled while another item was being sent
        failpoint("client.sender.after-record-outcome")
        settled = self._as(item, state, reason)
        self._report(settled, reason)
        return settled

    @staticmethod
    def _as(item: OutboxItem, state: OutboxState, reason: str) -> OutboxItem:
        return OutboxItem(item.user, item.request, state, reason, item.saved_at)

    @contextmanager
    def _alone(self, until: Event, patience_s: float) -> Iterator[bool]:
        """Take the lock, since two deliveries at once would break the order; False if another keeps it."""
        path = lock_path(self._outbox, self._user)
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise DatabaseError(f"cannot lock the outbox: {error}") from error
        pid = os.getpid()
        gives_up = time.monotonic() + patience_s
        try:
            while not (is_alone := _try_to_lock(descriptor)) and time.monotonic() < gives_up:
                failpoint("client.sender.waiting-for-lock")
                if until.wait(_LOCK_POLL_S):
                    break
            failpoint("client.sender.locked")
            yield is_alone
        finally:
            # Closing releases the lock only after any process forked in the meantime has closed the file, too.
            if os.getpid() == pid:
                fcntl.flock(descriptor, fcntl.LOCK_UN)
            os.close(descriptor)


def _try_to_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
