"""Sends the payments in an outbox in order, one at a time, and retries each until its outcome is known.

Every attempt uses the same idempotency key, so a payment is made at most once, however often it is sent. Between
attempts, the sender waits with capped exponential back-off and full jitter, and for at least as long as the
gateway requests.

Delivery stops if the API key is no longer valid, lacks the ``pay`` scope, or has too little of its daily limit
left. The payments stay in the outbox, because another API key or a logged-in session could still make them.
"""

import fcntl
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from threading import Event
from typing import Any, NamedTuple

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
    Internal,
    NotFound,
    NotStarted,
    OutcomeUnknown,
    PermissionDenied,
    Rejected,
    TlsError,
    Unauthenticated,
    Unavailable,
)
from interbank.failpoints import failpoint
from interbank.groups import GroupOrder, GroupView
from interbank.models import PaymentResult
from interbank.money import format_money
from interbank.names import fold_user
from interbank.outbox import Outbox, OutboxError, OutboxItem, OutboxState, PriorState
from interbank.retry import is_transient, wait_for_retry_info

BACKOFF = wait_random_exponential(multiplier=0.2, max=5.0)

type _Answer = PaymentResult | GroupView | ClientError

_LOCK_POLL_S = 0.05
_ENDED_UNSENT = "the payment was already final, so it was not sent"


class _InsufficientKey(ClientError):
    """The client's API key may not make this payment now. Nothing was started."""

    may_have_moved = False


_NOT_STARTED = (NotStarted, Unauthenticated, TlsError, ClientClosed, _InsufficientKey)
"""Errors after which an item returns to its prior state. If that is NEVER_SENT, it can be cancelled or expire."""


class Disposition(NamedTuple):
    """The final ``state`` to record for an item, or None to retry it, the reason, and a group's failed leg."""

    state: OutboxState | None
    reason: str
    failed_leg: int | None = None


class DeliveryError(Exception):
    """An `OutboxSender` has stopped because of an error that retrying cannot fix, such as a revoked API key.

    The unsent payments stay in the outbox. The ``__cause__`` attribute contains the underlying `ClientError`.
    """


class _Retry(Exception):
    """The attempt has not settled the item."""

    def __init__(self, answer: _Answer) -> None:
        self.retry_after_s = answer.retry_after_s if isinstance(answer, ClientError) else None


def classify(answer: _Answer) -> Disposition:
    """Decide what the result of an attempt means for its outbox item.

    The returned state is final only if the result proves that the payment has been decided or will never be made.
    Raises `DeliveryError` if delivery must stop.
    """
    match answer:
        case PaymentResult(outcome="committed") | GroupView(outcome="committed"):
            return Disposition(OutboxState.COMMITTED, "")
        case PaymentResult(outcome="declined", reason=reason):
            return Disposition(OutboxState.DECLINED, reason)
        case GroupView(outcome="declined", reason=reason, failed_leg=failed_leg):
            return Disposition(OutboxState.DECLINED, reason, failed_leg)
        case Rejected():
            return Disposition(OutboxState.REJECTED, _describe(answer))
        case PaymentResult() | Unavailable() | OutcomeUnknown() | Internal() | GroupView():
            return Disposition(None, _describe(answer))
        case _:
            raise DeliveryError(_describe(answer)) from answer


def _describe(answer: _Answer) -> str:
    # Without the error's advice, which is about one attempt: the item's state covers all of them.
    return answer.message if isinstance(answer, ClientError) else f"the payment is {answer.outcome}"


@contextmanager
def _checking_key() -> Iterator[None]:
    """Convert the errors of queries about the API key, which say nothing about the payment's outcome."""
    try:
        yield
    except Rejected as error:
        raise _InsufficientKey(error.message) from error
    except ClientError as error:
        if is_transient(error):
            raise NotStarted(error.message, error.retry_after_s) from error
        raise


def lock_path(outbox: Outbox, user: str) -> Path:
    """Return the path of the file that a user's sender locks. Senders for different users can run in parallel."""
    path = outbox.path.resolve()  # every symlink to the outbox must lead to the same lock
    return path.with_name(f"{path.name}.{user}.delivering")


class OutboxSender:
    """Sends one user's payments from an `Outbox`, in the order in which they were saved.

    A payment may depend on the money from an earlier payment, so later payments wait while the bank of an earlier
    payment is unavailable. The only exception is a payment that fails with `DataLoss`, which needs an operator.
    The sender skips that payment, returns it in the ``UNKNOWN`` state, and retries it in the next call to
    `deliver_all`.

    Args:
        outbox: The outbox that contains the payments.
        client: A client that is logged in as ``user``, or that uses one of that user's API keys. If another user
            logs in on the client, nothing more is sent.
        user: The name of the user whose payments are sent.
        report: A function that is called as ``report(item, reason)`` after each failed attempt, and when an item
            becomes final.
        is_new: A function that returns whether a person has just ordered the given item and is waiting for its
            outcome. Such an item is sent even if it exceeds the API key's daily limit, so that the person sees the
            decline immediately. Any other item that exceeds the limit stays in the outbox.
    """

    def __init__(
        self,
        outbox: Outbox,
        client: Client,
        user: str,
        report: Callable[[OutboxItem, str], None] = lambda *_: None,
        *,
        is_new: Callable[[OutboxItem], bool] = lambda _: False,
    ) -> None:
        self._outbox = outbox
        self._client = client
        self._user = fold_user(user)
        self._report = report
        self._is_new = is_new
        self.last_error: ClientError | None = None
        """The error of the latest attempt, or None if it had none. ``report`` can inspect it."""

    def deliver_all(self, *, until: Event | None = None, patience_s: float = math.inf) -> list[OutboxItem]:
        """Send the user's waiting payments in order, and retry each payment until its outcome is known.

        If the method stops early, the remaining payments stay in the outbox. An attempt that is in flight is never
        interrupted.

        Args:
            until: An event that another thread can set to stop the delivery early.
            patience_s: How long to retry a single payment before stopping early, in seconds. By default, there is
                no limit.

        Returns:
            The items that were processed, with their new states.

        Raises:
            DeliveryError: An error occurred that retrying cannot fix, such as a revoked API key.
            OutboxError: The outbox file cannot be read, written or locked.
        """
        ended: list[OutboxItem] = []
        until = until or Event()
        with self._sender_lock(until, patience_s) as is_locked:
            for item in self._outbox.waiting(self._user) if is_locked else ():
                settled = self._deliver(item, until, patience_s)
                if settled is None:
                    break
                ended.append(settled)
        return ended

    def _deliver(self, item: OutboxItem, until: Event, patience_s: float) -> OutboxItem | None:
        """Retry one item until its outcome is known; return None if the sender stops before that."""
        if until.is_set():
            return None
        if self._outbox.is_expired(item):
            return self._expire(item)
        if self._outbox.is_overdue(item):
            failpoint("client.sender.overdue")
        retrying = Retrying(
            wait=lambda state: max(BACKOFF(state), wait_for_retry_info(state)),
            retry=retry_if_exception_type(_Retry),
            stop=stop_when_event_set(until) | stop_after_delay(patience_s),
            sleep=sleep_using_event(until),
            reraise=True,
        )
        try:
            return retrying(self._attempt, item)
        except _Retry:
            return None

    def _attempt(self, item: OutboxItem) -> OutboxItem:
        failpoint("client.sender.before-mark-sent")
        earlier = self._outbox.mark_sent(item)
        if earlier.state is OutboxState.EXPIRED:
            return self._expire(item)
        if earlier.state.is_final:
            return replace(item, state=earlier.state, reason=_ENDED_UNSENT)
        failpoint("client.sender.after-mark-sent")
        answer: _Answer
        self.last_error = None
        try:
            answer = self._send(item, earlier)
        except ClientError as error:
            answer = self.last_error = error
        failpoint("client.sender.before-record-outcome")
        current = OutboxState.UNKNOWN
        if isinstance(answer, _NOT_STARTED):
            self._outbox.unmark_sent(item, earlier)
            current = earlier.state
        state, reason, failed_leg = classify(answer)
        if state is OutboxState.REJECTED and earlier.state is OutboxState.UNKNOWN:
            state, reason, failed_leg = self._check_prior_attempt(item, earlier, reason)
            if state is None:
                self._outbox.unmark_sent(item, earlier)
        if state is not None:
            return self._settle(replace(item, failed_leg=failed_leg), state, reason)
        item = replace(item, state=current, reason=reason)
        if isinstance(answer, DataLoss):
            return item
        self._report(item, reason)
        raise _Retry(answer)

    def _send(self, item: OutboxItem, earlier: PriorState) -> PaymentResult | GroupView:
        if self._client.api_key_id and not self._is_new(item):
            self._require_daily_limit(item, earlier)
        try:
            if isinstance(item.request, GroupOrder):
                return self._client.send_group(item.request, as_user=item.user)
            return self._client.send(item.request, as_user=item.user)
        except PermissionDenied:
            if self._client.api_key_id:  # a refusal of the key is not a rejection of the payment
                with _checking_key():
                    self._client.daily_limit_left_minor()
            raise

    def _require_daily_limit(self, item: OutboxItem, earlier: PriorState) -> None:
        """Hold back a payment that the key's limit would decline, because a decline is final for its id."""
        order, first = item.request, item.payments[0]  # The legs of a group are decided together.
        with _checking_key():
            left_minor = self._client.daily_limit_left_minor()
            # The payment itself may have used up the limit. Repeating it then only returns its outcome.
            if left_minor is None or order.amount_minor <= left_minor or self._client.has_outcome(first):
                return
        amount, left = (format_money(minor, order.currency) for minor in (order.amount_minor, left_minor))
        cause = f"a queued payment of {amount} exceeds the {left} that the API key may still pay today"
        if self._outbox.may_be_in_flight(earlier):
            raise NotStarted(f"{cause}, but an earlier attempt got no response and may have made the payment")
        raise _InsufficientKey(f"{cause}: send it tomorrow, or with another key")

    def _check_prior_attempt(self, item: OutboxItem, earlier: PriorState, reason: str) -> Disposition:
        """Look up a rejected item whose earlier attempt may have been accepted, or may still arrive."""
        # Evaluated first: the response describes the moment of the lookup, however late it is read.
        may_arrive = self._outbox.may_be_in_flight(earlier)
        look_up = self._client.get_payment_group if isinstance(item.request, GroupOrder) else self._client.payment
        try:
            view: Any = look_up(item.transaction_id, item.user)
        except NotFound:
            if may_arrive:
                return Disposition(None, f"{reason}; an earlier attempt got no response and may still arrive")
            return Disposition(OutboxState.REJECTED, reason)
        except ClientError as error:
            self.last_error = error
            return classify(error) if not isinstance(error, PermissionDenied) else Disposition(None, str(error))
        if not view.fulfills(item.request):
            # Another payment has this id, but while it is pending it may still release it.
            return Disposition(None if view.outcome == "pending" else OutboxState.REJECTED, reason)
        if isinstance(view, GroupView):
            return classify(view)
        return classify(PaymentResult(view.payment_id, view.outcome, view.reason, replayed=True))

    def _expire(self, item: OutboxItem) -> OutboxItem:
        failpoint("client.sender.expired")
        return self._settle(item, OutboxState.EXPIRED, "waited for more than a day and was never sent")

    def _settle(self, item: OutboxItem, state: OutboxState, reason: str) -> OutboxItem:
        earlier = self._outbox.settle(item, state, reason)
        if earlier is not None and earlier.state.is_final:  # cancelled while another item was being sent
            return replace(item, state=earlier.state, reason=_ENDED_UNSENT)
        failpoint("client.sender.after-record-outcome")
        settled = replace(item, state=state, reason=reason)
        self._report(settled, reason)
        return settled

    @contextmanager
    def _sender_lock(self, until: Event, patience_s: float) -> Iterator[bool]:
        """Exclude the user's other senders, which would break the order. Yields whether the lock was acquired."""
        path = lock_path(self._outbox, self._user)
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise OutboxError(f"cannot lock the outbox: {error}") from error
        pid = os.getpid()
        deadline = time.monotonic() + patience_s
        try:
            while not (is_locked := _try_lock(descriptor)) and time.monotonic() < deadline:
                failpoint("client.sender.waiting-for-lock")
                if until.wait(_LOCK_POLL_S):
                    break
            failpoint("client.sender.locked")
            yield is_locked
        finally:
            # Closing alone would leave the lock to any process that was forked in the meantime.
            if os.getpid() == pid:
                fcntl.flock(descriptor, fcntl.LOCK_UN)
            os.close(descriptor)


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
