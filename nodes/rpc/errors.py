"""The errors that a service raises to fail a call. The errors interceptor turns them into statuses."""

import math
from collections.abc import Mapping, Sequence

import grpc
from google.protobuf.message import Message
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from nodes.core.validation import FieldViolation

STATUS_KEY = "grpc-status-details-bin"
"""The key of the trailing metadata that contains the encoded google.rpc.Status."""
RETRY_AFTER_S = 0.5
"""The default retry delay that is sent to a caller when it is not known how long the problem will last."""
PASSKEY_FIELD = "passkey"
"""The field name in the violation that the gateway returns when it rejects a passkey response."""
_CODES = {code.value[0]: code for code in grpc.StatusCode}


class RpcError(Exception):
    """An error that fails a call. The caller receives ``code``, ``message``, ``violations`` and ``retry_after_s``.

    ``about`` is written only to the audit log. It identifies an existing user whom the call concerns although the
    caller has not authenticated as that user, for example after a wrong password. ``audit_fields`` contains extra
    fields for the audit log line that records a denial. ``cause`` is written only to the request log. It tells an
    operator what went wrong if ``message`` must not reveal that to the caller. ``reason`` is a stable code
    from docs/reference/status-codes.md, for an error that its status and its violations do not identify.
    ``advice`` is appended to the message. Code that reports the error to somebody else uses ``brief_message``.
    """

    code = grpc.StatusCode.INTERNAL
    details: Sequence[Message] = ()
    """Further messages that the caller receives as error details."""

    def __init__(  # noqa: PLR0913
        self,
        message: str,
        violations: Sequence[FieldViolation] = (),
        retry_after_s: float | None = None,
        *,
        advice: str = "",
        about: str = "",
        audit_fields: Mapping[str, str] | None = None,
        cause: str = "",
        reason: str = "",
    ) -> None:
        self.brief_message = message
        self.message = f"{message}; {advice}" if advice else message
        super().__init__(self.message)
        self.violations = violations
        self.retry_after_s = retry_after_s
        self.about = about
        self.audit_fields = audit_fields or {}
        self.cause = cause
        self.reason = reason

    def trailing_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        """Return the error details as trailing metadata, or an empty tuple if there are no details."""
        status = self.to_status()
        return ((STATUS_KEY, status.SerializeToString()),) if status.details else ()

    def to_status(self) -> Status:
        """Return the status, with google.rpc.BadRequest, RetryInfo and ErrorInfo as details."""
        status = Status(code=self.code.value[0], message=self.message)
        if self.violations:
            bad_request = BadRequest()
            for field, description in self.violations:
                bad_request.field_violations.add(field=field, description=description)
            status.details.add().Pack(bad_request)
        if self.retry_after_s is not None:
            retry_info = RetryInfo()
            retry_info.retry_delay.FromMilliseconds(math.ceil(self.retry_after_s * 1000))
            status.details.add().Pack(retry_info)
        if self.reason:
            status.details.add().Pack(ErrorInfo(reason=self.reason, domain="interbank"))
        for detail in self.details:
            status.details.add().Pack(detail)
        return status


class LeaderError(RpcError):
    """The error status that the leader returned for a forwarded call."""

    def __init__(self, status: Status) -> None:
        super().__init__(status.message)
        self.code = _CODES[status.code]
        self._status = status

    def to_status(self) -> Status:
        """Return the leader's status unchanged."""
        return self._status


class InvalidArgument(RpcError):
    """The request is invalid, regardless of the state of the node."""

    code = grpc.StatusCode.INVALID_ARGUMENT


class Unauthenticated(RpcError):
    """The call has no valid token or password."""

    code = grpc.StatusCode.UNAUTHENTICATED


class PermissionDenied(RpcError):
    """The caller is not allowed to perform this operation."""

    code = grpc.StatusCode.PERMISSION_DENIED


class NotFound(RpcError):
    """The requested item does not exist, or the caller is not allowed to know that it exists."""

    code = grpc.StatusCode.NOT_FOUND


class FailedPrecondition(RpcError):
    """The request conflicts with the node's state. A retry fails in the same way."""

    code = grpc.StatusCode.FAILED_PRECONDITION


class Aborted(RpcError):
    """The caller must restart the sequence of calls that this one belongs to."""

    code = grpc.StatusCode.ABORTED


class ResourceExhausted(RpcError):
    """A limit is reached. The caller may retry if ``retry_after_s`` is set."""

    code = grpc.StatusCode.RESOURCE_EXHAUSTED


class Unavailable(RpcError):
    """The node cannot serve the request at the moment.

    If ``retry_after_s`` is set, the request had no effect. Otherwise its outcome is unknown.
    """

    code = grpc.StatusCode.UNAVAILABLE


class Unimplemented(RpcError):
    """The node does not offer this method."""

    code = grpc.StatusCode.UNIMPLEMENTED


class DataLoss(RpcError):
    """Records are lost or contradict each other. An operator must intervene."""

    code = grpc.StatusCode.DATA_LOSS


def invalid_fields(*violations: FieldViolation) -> InvalidArgument:
    """Return the error for a request with invalid fields, each given as (field, description)."""
    return InvalidArgument("; ".join(f"{field}: {description}" for field, description in violations), violations)


def idempotency_conflict(field: str, message: str) -> FailedPrecondition:
    """Return the error for an idempotency key that a different request has used.

    Clients recognize it as a `FailedPrecondition` that has a violation and no ``reason``.
    """
    return FailedPrecondition(message, [(field, message)])
