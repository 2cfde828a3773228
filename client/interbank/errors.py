"""The errors of the client library, and their mapping from gRPC status codes.

What each error means for the payment that was sent:

    Rejected and its subclasses         It will never happen.
    NotStarted, ResourceExhausted,      This call started nothing. Fix the cause and retry with the same id.
    TlsError, Unauthenticated, ClientClosed
    all others (``may_have_moved``)     The outcome is unknown. Retry with the same id.

After an attempt without a response, `pay` and `pay_many` raise only the last kind for that payment. A client does
not know about the attempts of another, such as the one before a restart.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from typing import Any, Self, TypeVar

import grpc
from google.protobuf.message import DecodeError, Message

from interbank.sanitize import escape_unprintable
from interbank.v1 import payment_pb2 as pb
from interbank.v1.error_details_pb2 import BadRequest, RetryInfo, Status

Detail = TypeVar("Detail", bound=Message)

GATEWAY = "the gateway"
"""How messages refer to the gateway. They refer to a bank by its name."""
CERTIFICATE_FIELD = "certificate"
"""The field of the violation with which a node rejects the caller's certificate."""

_DETAILS_KEY = "grpc-status-details-bin"
# gRPC reports all connection failures as UNAVAILABLE. Only these parts of its messages distinguish them.
_HANDSHAKE_REJECTED = ("ssl_error_ssl", "certificate", "hostname verification")
_NOT_CONNECTED = ("failed to connect to all addresses", "connections to all backends failing")
_NOT_RESOLVED = ("errors resolving ", "DNS resolution failed ")  # the latter in older releases
_CONNECT_PREAMBLE = re.compile(r"(?m)^.*last error: (\w+: )?(ipv[46]:\S+: )?(Failed to connect to remote host: )?")


class ClientError(Exception):
    """A call failed. The message can be shown to a user."""

    may_have_moved = True
    """Whether the payment of this call may have happened."""
    payment_id: str | None = None
    """The id of that payment, which also serves as its idempotency key. None if the call was not a payment."""

    def __init__(self, message: str, retry_after_s: float | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.retry_after_s = retry_after_s

    def __str__(self) -> str:
        if self.payment_id is None:
            return self.message
        if self.may_have_moved:
            return f"{self.message} (money may have moved: retry payment {self.payment_id} with the same key)"
        return f"{self.message} (this call moved no money; payment {self.payment_id})"

    def for_payment(self, payment_id: str) -> Self:
        """Return a copy of this error, which several payments may share, for one of them."""
        error = copy(self)
        error.payment_id = payment_id
        return error


class Unavailable(ClientError):
    """The gateway or a bank was unreachable. Unless this is `NotStarted`, a payment may have started."""


class NotStarted(Unavailable):
    """This call started nothing: it was never sent, or the gateway cannot accept it now."""

    may_have_moved = False


class ResourceExhausted(NotStarted):
    """A rate limit or a concurrency limit was exceeded. Retry after ``retry_after_s``."""


class TlsError(ClientError):
    """One side does not trust the other's certificate, or the client's certificate was revoked."""

    may_have_moved = False


class OutcomeUnknown(ClientError):
    """No response arrived. Retry the payment with the same id, or look it up, to learn its outcome."""


class DeadlineExceeded(OutcomeUnknown):
    """No response arrived in time."""


class Cancelled(OutcomeUnknown):
    """The call was dropped, by the gateway or because the client was closed."""


class Unauthenticated(ClientError):
    """The credentials are wrong, or the session is missing or has expired."""

    may_have_moved = False


class Rejected(ClientError):
    """The gateway will never accept this request. A payment in it was not started.

    ``violations`` holds a (field, description) pair for each field at fault.
    """

    may_have_moved = False

    def __init__(self, message: str, violations: Sequence[tuple[str, str]] = ()) -> None:
        super().__init__(message)
        self.violations = violations


class PermissionDenied(Rejected):
    """The user or the certificate is not authorized."""


class NotFound(Rejected):
    """The object does not exist or belongs to another user. A payment that was looked up may still arrive."""


class InvalidArgument(Rejected, ValueError):
    """The request is invalid."""


class FailedPrecondition(Rejected):
    """The request conflicts with the state of the node."""


class IdempotencyConflict(FailedPrecondition):
    """The payment id, which is the idempotency key, was used for a different payment. Use a new id."""


class SnapshotExpired(ClientError):
    """The node no longer retains the snapshot that an operator's call refers to. Create a new one."""


class ClientClosed(ClientError):
    """The client was closed, or cannot be used in this process or event loop. Nothing was sent."""

    may_have_moved = False


class Internal(ClientError):
    """The node failed unexpectedly. Its log has the details."""


class DataLoss(Internal):
    """A bank's record of this payment contradicts the gateway's. Only an operator can determine the outcome."""


STREAM_REJECTIONS = (Unauthenticated, ResourceExhausted)
"""Errors with which the gateway ends a stream only if it has started none of the unanswered payments.

`TlsError` is not among them: a revocation ends the stream regardless of what is in flight.
"""
_STATUS_CODES = {code.value[0]: code for code in grpc.StatusCode}
_ERRORS: dict[grpc.StatusCode, type[ClientError]] = {
    grpc.StatusCode.CANCELLED: Cancelled,
    grpc.StatusCode.INVALID_ARGUMENT: InvalidArgument,
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDenied,
    grpc.StatusCode.RESOURCE_EXHAUSTED: ResourceExhausted,
    grpc.StatusCode.FAILED_PRECONDITION: IdempotencyConflict,
    grpc.StatusCode.ABORTED: SnapshotExpired,
    grpc.StatusCode.OUT_OF_RANGE: InvalidArgument,
    grpc.StatusCode.UNAVAILABLE: NotStarted,
    grpc.StatusCode.DATA_LOSS: DataLoss,
    grpc.StatusCode.UNAUTHENTICATED: Unauthenticated,
}


def invalid_field(field: str, description: str) -> InvalidArgument:
    """Return the error for one field that the client itself finds invalid."""
    return InvalidArgument(f"{field}: {description}", [(field, description)])


def from_rpc_error(error: grpc.RpcError, peer: str = GATEWAY, address: str = "") -> ClientError:
    """Convert the error of a call to ``peer`` at ``address``."""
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
    return _from_status(
        code,
        message if peer == GATEWAY else f"{peer} reports: {message}",
        [(each.field, each.description) for each in bad_request.field_violations] if bad_request else [],
        retry_info.retry_delay.ToMilliseconds() / 1000 if retry_info else None,
    )


def is_disconnected(error: grpc.RpcError) -> bool:
    """Return whether a call failed because its channel could not connect."""
    return error.code() is grpc.StatusCode.UNAVAILABLE and (error.details() or "").startswith(_NOT_CONNECTED)


def from_pay_error(error: pb.PayError) -> ClientError:
    """Convert the error of one payment in a batch."""
    return _from_status(
        _STATUS_CODES.get(error.code, grpc.StatusCode.UNKNOWN),
        escape_unprintable(error.message),
        [(each.field, each.description) for each in error.violations],
        error.retry_after_ms / 1000 or None,
    )


def _from_status(
    code: grpc.StatusCode, message: str, violations: Sequence[tuple[str, str]], retry_after_s: float | None
) -> ClientError:
    kind = _ERRORS.get(code)
    if kind is None:
        return Internal(f"{code.name}: {message}")
    if issubclass(kind, NotStarted):
        return kind(message, retry_after_s)
    if kind is PermissionDenied and any(field == CERTIFICATE_FIELD for field, _ in violations):
        return TlsError(message)
    return kind(message, violations) if issubclass(kind, Rejected) else kind(message)


def _from_connection_failure(message: str, peer: str, at: str) -> ClientError:
    cause = _CONNECT_PREAMBLE.sub("", message)
    if any(part in message.lower() for part in _HANDSHAKE_REJECTED):
        return TlsError(f"one side does not accept the other's certificate{at}: {cause}")
    if message.startswith(_NOT_RESOLVED):
        return NotStarted(f"{peer} cannot be found: {message}")
    kind = NotStarted if message.startswith(_NOT_CONNECTED) else Unavailable
    return kind(f"{peer} is unavailable{at}" + (f" ({cause})" if cause else ""))


def unpack_detail(error: grpc.RpcError, kind: type[Detail]) -> Detail | None:
    """Return the error's first detail of that type, or None."""
    metadata: tuple[tuple[str, Any], ...] = tuple(error.trailing_metadata() or ())  # type: ignore[arg-type]
    encoded = next((value for key, value in metadata if key == _DETAILS_KEY), b"")
    with suppress(DecodeError):
        for each in Status.FromString(encoded).details:
            if each.TypeName() in (kind.DESCRIPTOR.full_name, f"google.rpc.{kind.DESCRIPTOR.name}"):
                return kind.FromString(each.value)
    return None
