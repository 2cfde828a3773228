"""The retry policy of both clients, and the error that they report for a payment after several attempts."""

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from tenacity import RetryCallState, Retrying, retry_if_exception, stop_before_delay, wait_random_exponential

from interbank.connection import BATCH_MAX, REQUEST_BYTES_MAX
from interbank.deadlines import deadlines
from interbank.errors import (
    ClientError,
    DataLoss,
    Internal,
    InvalidArgument,
    NotStarted,
    OutcomeUnknown,
    ResourceExhausted,
    Unavailable,
)
from interbank.groups import GroupOrder, GroupResult
from interbank.models import PaymentOrder, PaymentResult, TransactionResult
from interbank.request_builders import TransactionRequest, batched_size
from interbank.resolver import resolve

Answer = PaymentResult | ClientError
type AnyRequest = PaymentOrder | TransactionRequest | GroupOrder
type AnyResult = PaymentResult | TransactionResult | GroupResult

_BACKOFF = wait_random_exponential(multiplier=0.1, max=1.0)
_LAST_START = 0.9
"""No attempt starts after this share of the timeout: it would time out, and make a known outcome unknown."""


def is_transient(error: object) -> bool:
    """Return whether an error is temporary, so that the same call may succeed later without intervention."""
    if isinstance(error, ResourceExhausted):
        return error.retry_after_s is not None  # otherwise the request is too large
    return isinstance(error, Unavailable | OutcomeUnknown | Internal) and not isinstance(error, DataLoss)


def wait_for_retry_info(state: RetryCallState) -> float:
    """Return the seconds that the gateway asked to wait after the last attempt, as a wait strategy."""
    return getattr(state.outcome and state.outcome.exception(), "retry_after_s", None) or 0.0


def seconds(timeout: float | None) -> float:
    """Return a caller's timeout as a number: None means no limit."""
    return math.inf if timeout is None else timeout


def attempt_timeout(deadline: float) -> float:
    """Return the seconds that an attempt may take, given a ``deadline`` of `time.monotonic`."""
    return min(deadlines.attempt_s, deadline - time.monotonic())


def login_errors(address: str) -> type[ClientError]:
    """Return the errors after which a login is retried. An outage of a single gateway is reported at once."""
    return ClientError if resolve(address).is_replicated else ResourceExhausted


def policy(timeout: float, only: type[ClientError] = ClientError) -> dict[str, Any]:
    """Return tenacity's arguments for retrying transient errors of type ``only`` for ``timeout`` seconds."""
    return {
        "retry": retry_if_exception(lambda error: isinstance(error, only) and is_transient(error)),
        "wait": lambda state: wait_for_retry_info(state) + _BACKOFF(state),
        "stop": stop_before_delay(timeout * _LAST_START),
        "reraise": True,
    }


def retrying(timeout: float, only: type[ClientError] = ClientError) -> Retrying:
    """Return a function that calls its first argument with the others, and retries as `policy` says."""
    return Retrying(**policy(timeout, only))


def call_with_retries[Response](call: Callable[[], Response], timeout: float) -> Response:
    """Repeat an idempotent call after transient errors, for ``timeout`` seconds.

    Raises the last `ClientError`. If that error is transient, its ``may_have_moved`` covers all the attempts.
    """
    is_unknown = False

    def attempt() -> Response:
        nonlocal is_unknown
        try:
            return call()
        except ClientError as error:
            is_unknown |= error.may_have_moved
            raise

    try:
        return retrying(timeout)(attempt)
    except NotStarted as error:
        if is_unknown:
            raise _after_lost_attempt(error) from error
        raise


def _after_lost_attempt(error: ClientError) -> OutcomeUnknown:
    cause = error.brief_message  # The advice says that nothing was started, which is true of only one attempt.
    unknown = OutcomeUnknown(f"an earlier attempt got no response, and the last attempt failed: {cause}")
    unknown.connection_failure = error.connection_failure
    return unknown


class Attempts[Request: AnyRequest, Result: AnyResult]:
    """Tracks the attempts to make several payments with distinct IDs.

    ``remaining`` contains the payments that need another attempt. ``unknown`` contains the IDs of the payments for
    which the client has received no response, including in earlier calls.
    """

    def __init__(self, requests: Sequence[Request], deadline: float, unknown: set[str]) -> None:
        self.remaining = requests
        self.answers: dict[str, Result | ClientError] = {}
        self._deadline = deadline
        self._unknown = unknown

    @property
    def timeout(self) -> float:
        """The seconds that the next attempt may take."""
        return attempt_timeout(self._deadline)

    def record(self, answers: Sequence[Result | ClientError]) -> None:
        """Record a result or an error for each remaining payment.

        If any payment needs another attempt, raise the error that asks for the longest delay.
        """
        attempted, self.remaining, errors = self.remaining, [], []
        for request, answer in zip(attempted, answers, strict=True):
            self.answers[request.payment_id] = self._qualify(request, answer)
            if isinstance(answer, ClientError) and is_transient(answer):
                self.remaining.append(request)
                errors.append(answer)
        if errors:
            raise max(errors, key=lambda error: error.retry_after_s or 0.0)

    def _qualify(self, request: Request, answer: Result | ClientError) -> Result | ClientError:
        if not isinstance(answer, ClientError):
            self._unknown.discard(request.payment_id)
            return answer
        error = answer
        if error.may_have_moved:
            self._unknown.add(request.payment_id)
        elif request.payment_id in self._unknown:
            error = _after_lost_attempt(error)
        return error.for_payment(request.payment_id)


def unwrap[Result: AnyResult](answer: Result | ClientError) -> Result:
    """Return ``answer`` if it is a result, or raise it if it is an error."""
    if isinstance(answer, ClientError):
        raise answer
    return answer


def split_batches(requests: Iterable[PaymentOrder]) -> Iterator[list[PaymentOrder] | ClientError]:
    """Split payments into batches that each fit into one message.

    For a payment that cannot be sent, its error is yielded at its position. Results are matched to payments by ID,
    so a repeated ID starts a new batch.
    """
    listed = list(requests)  # if the iterable raises, nothing has been paid
    if strangers := [each for each in listed if not isinstance(each, PaymentOrder)]:
        raise InvalidArgument(f"{strangers[0]!r} is not a payment: make one with PaymentOrder.create(...)")
    batch: dict[str, PaymentOrder] = {}
    total = 0
    for request in listed:
        try:
            size, error = batched_size(request.to_proto()), None
        except InvalidArgument as invalid:
            size, error = 0, invalid.for_payment(request.payment_id)
        if error or request.payment_id in batch or len(batch) == BATCH_MAX or total + size > REQUEST_BYTES_MAX:
            yield from [[*batch.values()]] if batch else []
            batch, total = {}, 0
        if error:
            yield error
        else:
            batch[request.payment_id], total = request, total + size
    if batch:
        yield [*batch.values()]
