"""The exceptions of the client library, and their mapping from gRPC status codes.

The class of an exception tells you what happened to the payment that you sent:

- After `Rejected` or one of its subclasses, the payment was not made, and the same request will never succeed.
- After `NotStarted`, `ResourceExhausted`, `TlsError`, `Unauthenticated` or `ClientClosed`, this call did not start
  the payment. Fix the cause, and retry with the same idempotency key.
- After any other exception, the outcome is unknown and ``may_have_moved`` is true. Retry with the same idempotency
  key.

Once an attempt at a payment has received no response, ``pay`` and ``pay_many`` report every later failure of that
payment as an unknown outcome. A client knows only about its own attempts. It cannot know about the attempts of
another client, for example from before your program restarted.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from typing import Any, Self

import grpc
from google.protobuf.message import DecodeError, Message

from interbank.sanitize import escape_unprintable
from interbank.v1 import payment_pb2 as pb
from interbank.v1.error_details_pb2 import BadRequest, ErrorInfo, RetryInfo, Status

GATEWAY = "the gateway"
"""The name that error messages use for the gateway. They refer to a bank by the bank's own name."""
CERTIFICATE_FIELD = "certificate"
"""The field name that a node reports in a violation when it rejects the caller's certificate."""

_DETAILS_KEY = "grpc-status-details-bin"
# gRPC reports all connection failures as UNAVAILABLE. Only these parts of its messages distinguish them.
_HANDSHAKE_REJECTED = ("ssl_error_ssl", "certificate", "hostname verification")
_NOT_CONNECTED = ("failed to connect to all addresses", "connections to all backends failing")
_NOT_RESOLVED = ("errors resolving ", "DNS resolution failed ")
"""How gRPC's two resolvers, c-ares and the system's, report a host without an address."""
_CONNECT_PREAMBLE = re.compile(r"(?m)^.*last error: (\w+: )?(ipv[46]:\S+: )?(Failed to connect to remote host: )?")


class ClientError(Exception):
    """The base class of the exceptions that a client raises when a call fails.

    The message is suitable for showing to a user. If the call was a payment, check `may_have_moved` to find out
    whether the payment may have been made despite the error.
    """

    may_have_moved = True
    """Whether the payment in the failed call may have been made.

    If it is true, repeat the call with the same idempotency key to learn the outcome.
    """
    reason = ""
    """A stable code for the cause, such as ``"WRONG_CREDENTIALS"``, or empty if the gateway sent none."""
    connection_failure: str | None = None
    """The part of the message that describes a refused or broken connection, or None for any other failure."""
    payment_id: str | None = None
    """The payment ID of the failed call, or None if the call was not a payment.

    You can pass it as the idempotency key when you retry the payment.
    """

    def __init__(self, message: str, retry_after_s: float | None = None) -> None:
        super().__init__(message)
        self.message = message
        """The description of the failure. ``str(error)`` adds the payment ID and whether money may have moved."""
        self.brief_message = message
        """The message without the gateway's advice to retry, for a program that retries by itself."""
        self.retry_after_s = retry_after_s
        """How long the gateway asked the client to wait before retrying, in seconds, or None if it did not say."""

    def __str__(self) -> str:
        if self.payment_id is None:
            return self.message
        if self.may_have_moved:
            return f"{self.message} (money may have moved: retry payment {self.payment_id} with the same key)"
        return f"{self.message} (this call moved no money; payment {self.payment_id})"

    def for_payment(self, payment_id: str) -> Self:
        """Return a copy of this error whose ``payment_id`` is set to the given ID.

        The client uses this when one failure affects several payments.
        """
        error = copy(self)
        error.payment_id = payment_id
        return error


class Unavailable(ClientError):
    """The gateway or a bank could not be reached.

    A payment may have started before the connection failed, unless the exception is the subclass `NotStarted`.
    Retry with the same idempotency key.
    """


class NotStarted(Unavailable):
    """The call had no effect, because it was never sent or because the gateway cannot accept it at the moment.

    Retry later with the same idempotency key.
    """

    may_have_moved = False


class ResourceExhausted(NotStarted):
    """A rate limit or a concurrency limit was exceeded, and the call had no effect.

    Retry after ``retry_after_s`` seconds. If ``retry_after_s`` is None, the request is too large and a retry will
    not help.
    """


class TlsError(ClientError):
    """The client or the gateway does not trust the other's certificate, or a certificate has been revoked.

    The call had no effect. Retry after the certificate has been replaced.
    """

    may_have_moved = False


class OutcomeUnknown(ClientError):
    """The client received no response, so the call may or may not have taken effect.

    To learn the outcome of a payment, retry it with the same idempotency key or look it up.
    """


class DeadlineExceeded(OutcomeUnknown):
    """The gateway did not respond before the timeout, so the call may or may not have taken effect."""


class Cancelled(OutcomeUnknown):
    """The call was interrupted, either by the gateway or because the client was closed. Its outcome is unknown."""


class Unauthenticated(ClientError):
    """The password or the API key is not valid, no user is logged in, or the session has expired."""

    may_have_moved = False


class Rejected(ClientError):
    """The gateway rejected the request, and would reject it again. The request did not start a payment.

    This is the base class of the errors that a retry cannot fix.
    """

    may_have_moved = False

    def __init__(self, message: str, violations: Sequence[tuple[str, str]] = ()) -> None:
        super().__init__(message)
        self.violations = violations
        """A ``(field, description)`` pair for each field of the request that caused the rejection.

        It may be empty.
        """


class PermissionDenied(Rejected):
    """The user, the API key or the client's certificate is not allowed to perform the operation."""


class NotFound(Rejected):
    """The requested object does not exist, or it belongs to another user.

    If you looked up a payment that was sent in the last five minutes, the payment may still arrive.
    """


class InvalidArgument(Rejected, ValueError):
    """An argument of the call is invalid. ``violations`` lists the fields that need to be corrected."""


class FailedPrecondition(Rejected):
    """The request is well formed, but the current state of the gateway or the bank does not allow it."""


class IdempotencyConflict(FailedPrecondition):
    """The idempotency key was already used for a different request. Use a new key for a new request."""


class SnapshotExpired(ClientError):
    """An operator's call refers to a snapshot that the node has discarded. Create a new snapshot."""


class ClientClosed(ClientError):
    """The client has been closed, or cannot be used in this process or on this event loop. Nothing was sent."""

    may_have_moved = False


class Internal(ClientError):
    """The gateway or a bank failed unexpectedly, so the outcome is unknown.

    The node's log contains the details.
    """


class DataLoss(Internal):
    """A bank's record of the payment contradicts the gateway's record.

    Retrying does not help. Only an operator of the cluster can determine the outcome.
    """


STREAM_REJECTIONS = (Unauthenticated, ResourceExhausted)
"""The errors that guarantee that the gateway started none of a stream's unanswered payments.

`TlsError` is not included, because revoking a certificate closes the stream even if payments are in flight.
"""
_STATUS_CODES = {code.value[0]: code for code in grpc.StatusCode}
_ERRORS: dict[grpc.StatusCode, type[ClientError]] = {
    grpc.StatusCode.CANCELLED: Cancelled,
    grpc.StatusCode.INVALID_ARGUMENT: InvalidArgument,
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDenied,
    grpc.StatusCode.RESOURCE_EXHAUSTED: ResourceExhausted,
    grpc.StatusCode.FAILED_PRECONDITION: FailedPrecondition,
    grpc.StatusCode.ABORTED: SnapshotExpired,
    grpc.StatusCode.OUT_OF_RANGE: InvalidArgument,
    grpc.StatusCode.UNAVAILABLE: NotStarted,
    grpc.StatusCode.DATA_LOSS: DataLoss,
    grpc.StatusCode.UNAUTHENTICATED: Unauthenticated,
}


def invalid_field(field: str, description: str) -> InvalidArgument:
    """Return an `InvalidArgument` error for a field that fails the client's own validation."""
    return InvalidArgument(f"{field}: {description}", [(field, description)])


def from_rpc_error(error: grpc.RpcError, peer: str = GATEWAY, address: str = "") -> ClientError:
    """Convert the gRPC error from a call to ``peer`` at ``address`` into a `ClientError`."""
    at = f" at {address}" if address else ""
    code, message = error.code(), escape_unprintable(error.details() or "")
    retry_info, bad_request = unpack_detail(error, RetryInfo), unpack_detail(error, BadRequest)
    # A node's own UNAVAILABLE always has RetryInfo.
    if code is grpc.StatusCode.UNAVAILABLE and retry_info is None:
        return _from_connection_failure(message, peer, at)
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return DeadlineExceeded(f"{peer} did not respond in time{at}")
    if code is grpc.StatusCode.CANCELLED and message in ("", code.name):  # a local cancellation has a message
        return Cancelled(f"{peer} dropped the call")
    reason = info.reason if (info := unpack_detail(error, ErrorInfo)) else ""
    converted = _from_status(
        code,
        message if peer == GATEWAY else f"{peer} reports: {message}",
        [(each.field, each.description) for each in bad_request.field_violations] if bad_request else [],
        retry_info.retry_delay.ToMilliseconds() / 1000 if retry_info else None,
        reason,
    )
    converted.reason = reason
    if refusal := unpack_detail(error, pb.PayError):
        converted.brief_message = escape_unprintable(refusal.brief_message)
    return converted


def from_pay_error(error: pb.PayError) -> ClientError:
    """Convert the error that the gateway reported for one payment in a batch into a `ClientError`."""
    converted = _from_status(
        _STATUS_CODES.get(error.code, grpc.StatusCode.UNKNOWN),
        escape_unprintable(error.message),
        [(each.field, each.description) for each in error.violations],
        error.retry_after_ms / 1000 or None,
    )
    converted.brief_message = escape_unprintable(error.brief_message) or converted.brief_message
    return converted


def _from_status(
    code: grpc.StatusCode,
    message: str,
    violations: Sequence[tuple[str, str]],
    retry_after_s: float | None,
    reason: str = "",
) -> ClientError:
    kind = _ERRORS.get(code)
    if kind is None:
        return Internal(f"{code.name}: {message}")
    if issubclass(kind, NotStarted):
        return kind(message, retry_after_s)
    if kind is PermissionDenied and any(field == CERTIFICATE_FIELD for field, _ in violations):
        return TlsError(message)
    if kind is FailedPrecondition and violations and not reason:  # The violation names the field that differs.
        return IdempotencyConflict(message, violations)
    return kind(message, violations) if issubclass(kind, Rejected) else kind(message)


def _from_connection_failure(message: str, peer: str, at: str) -> ClientError:
    cause = _CONNECT_PREAMBLE.sub("", message)
    if any(part in message.lower() for part in _HANDSHAKE_REJECTED):
        return TlsError(f"the client or the server{at} does not trust the other's certificate: {cause}")
    if message.startswith(_NOT_RESOLVED):
        return NotStarted(f"{peer} cannot be found: {message}")
    kind = NotStarted if message.startswith(_NOT_CONNECTED) else Unavailable
    error = kind(f"{peer} is unavailable{at}" + (f" ({cause})" if cause else ""))
    error.connection_failure = error.message
    return error


def unpack_detail[Detail: Message](error: grpc.RpcError, kind: type[Detail]) -> Detail | None:
    """Return the first error detail of the message type ``kind`` in a gRPC error, or None if there is none."""
    metadata: tuple[tuple[str, Any], ...] = tuple(error.trailing_metadata() or ())  # type: ignore[arg-type]
    encoded = next((value for key, value in metadata if key == _DETAILS_KEY), b"")
    with suppress(DecodeError):
        for each in Status.FromString(encoded).details:
            if each.TypeName() in (kind.DESCRIPTOR.full_name, f"google.rpc.{kind.DESCRIPTOR.name}"):
                return kind.FromString(each.value)
    return None
