"""The errors that a call can raise, mapped from gRPC's status codes in one table.

What each means for the payment that was sent:

    Refused                             never happens: the gateway will not accept this request from anyone
    NotStarted, Unauthenticated, TlsError, Closed
                                        this call began nothing: fix the cause, then send the same again
    all others                          unknown: send the same again

If an earlier send of the payment is unanswered, it may have happened, whatever a later send raises.
"""

from collections.abc import Sequence
from typing import Any, TypeVar

import grpc
from google.protobuf.message import DecodeError
from google.rpc.error_details_pb2 import BadRequest, RetryInfo
from google.rpc.status_pb2 import Status

from interbank.sanitize import escape_unprintable
from interbank.v1 import payment_pb2 as pb
from nodes.rpc.errors import CERTIFICATE

Detail = TypeVar("Detail", BadRequest, RetryInfo)

_DETAILS_KEY = "grpc-status-details-bin"
_MISTRUST_WORDS = ("ssl_error_ssl", "certificate", "hostname verification")
"""Parts of gRPC's messages for a rejected handshake; the message for a handshake timeout has none of them."""
_NEVER_CONNECTED = "failed to connect to all addresses"
"""How gRPC's message starts when a call had no connection to go out on."""
_NEVER_FOUND = "errors resolving "
"""How it starts when the host name has no address."""
GATEWAY = "the gateway"
"""What errors call it; a bank goes by its name."""


class ClientError(Exception):
    """A call brought no answer; the message is meant for people."""


class Unavailable(ClientError):
    """The gateway, or a bank, was unreachable. A payment may or may not have begun: send it again."""

    def __init__(self, message: str, retry_after_s: float | None = None) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


class NotStarted(Unavailable):
    """Like `Unavailable`, but this call began nothing: it was never sent, or was turned away for now."""


class TlsError(ClientError):
    """The two sides do not trust each other's certificates, or this one was revoked: get another."""


class OutcomeUnknown(ClientError):
    """No answer in time. Only sending the same payment again, or looking it up, tells what became of it."""


class Overloaded(NotStarted):
    """The gateway is overloaded; try again after ``retry_after_s``."""


class Unauthenticated(ClientError):
    """The login is missing, expired, or wrong: log in (again)."""


class Rejected(ClientError):
    """The gateway will never accept this request: a payment in it was not begun, and never will be."""


class PermissionDenied(Rejected):
    """This user, or this certificate, is not authorized."""


class NotFound(Rejected):
    """It does not exist, or is not this user's. A payment that was looked up may still arrive."""


class InvalidRequest(Rejected):
    """The request is not well-formed; ``violations`` are (field, what is wrong)."""

    def __init__(self, message: str, violations: Sequence[tuple[str, str]] = ()) -> None:
        super().__init__(message)
        self.violations = violations


class IdempotencyConflict(Rejected):
    """The payment id is taken by another payment: use a new id."""


class SnapshotExpired(ClientError):
    """The node no longer keeps the books of that cut: take another."""


class ClientClosed(ClientError):
    """This client was closed, or cannot be used in this process or event loop; nothing was sent."""


class InternalError(ClientError):
    """The other side failed unexpectedly; its log has the details."""


class DataLoss(InternalError):
    """A bank's record of this payment contradicts the gateway's: only the operator can tell the outcome."""


def explain(error: grpc.RpcError, who: str = GATEWAY) -> ClientError:
    """Convert gRPC's error from a call to ``who``."""
    code, details = error.code(), escape_unprintable(error.details() or "")
    retry_after_s = _read_retry_after_s(error)
    if code is grpc.StatusCode.UNAVAILABLE and retry_after_s is None:
        return _explain_unavailable(details, who)
    return _explain_code(code, details, _read_violations(error), retry_after_s, who)


def explain_refused(refused: pb.PayError) -> ClientError:
    """Convert the refusal of a single payment in a batch, as `explain` does for a whole call."""
    violations = [(violation.field, violation.description) for violation in refused.violations]
    code = _CODES.get(refused.code, grpc.StatusCode.UNKNOWN)
    return _explain_code(
        code, escape_unprintable(refused.message), violations, refused.retry_after_ms / 1000 or None
    )


def _explain_code(
    code: grpc.StatusCode,
    details: str,
    violations: Sequence[tuple[str, str]],
    retry_after_s: float | None,
    who: str = GATEWAY,
) -> ClientError:
    said, details = details, details if who == GATEWAY else f"{who} says: {details}"
    if code in _TURNED_AWAY:
        return _TURNED_AWAY[code](details, retry_after_s)
    if code in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.OUT_OF_RANGE):
        return InvalidRequest(details, violations)
    if code is grpc.StatusCode.PERMISSION_DENIED and any(field == CERTIFICATE for field, _ in violations):
        return TlsError(details)
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return OutcomeUnknown(f"{who} did not answer in time")
    if code is grpc.StatusCode.CANCELLED and said in ("", code.name):
        # For a call cancelled by this side, gRPC's details say so.
        return OutcomeUnknown(f"{who} dropped the call")
    kind = _KINDS.get(code, InternalError)
    return kind(details if kind is not InternalError else f"{code.name}: {details}")


_TURNED_AWAY: dict[grpc.StatusCode, type[NotStarted]] = {
    grpc.StatusCode.UNAVAILABLE: NotStarted,
    grpc.StatusCode.RESOURCE_EXHAUSTED: Overloaded,
}
_CODES = {code.value[0]: code for code in grpc.StatusCode}
_KINDS: dict[grpc.StatusCode, type[ClientError]] = {
    grpc.StatusCode.CANCELLED: OutcomeUnknown,
    grpc.StatusCode.UNAUTHENTICATED: Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDenied,
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.FAILED_PRECONDITION: IdempotencyConflict,
    grpc.StatusCode.ABORTED: SnapshotExpired,
    grpc.StatusCode.DATA_LOSS: DataLoss,
}


def _explain_unavailable(details: str, who: str) -> ClientError:
    """Tell a node that is down from one that rejects our certificate: gRPC reports both as UNAVAILABLE."""
    if any(word in details.lower() for word in _MISTRUST_WORDS):
        return TlsError(f"one side does not accept the other's certificate: {details}")
    if details.startswith(_NEVER_FOUND):
        return NotStarted(f"{who} cannot be found: {details}")
    kind = NotStarted if details.startswith(_NEVER_CONNECTED) else Unavailable
    return kind(f"{who} is away")


def _read_violations(error: grpc.RpcError) -> list[tuple[str, str]]:
    found = _read_detail(error, BadRequest())
    return [(violation.field, violation.description) for violation in found.field_violations] if found else []


def _read_retry_after_s(error: grpc.RpcError) -> float | None:
    found = _read_detail(error, RetryInfo())
    return found.retry_delay.ToMilliseconds() / 1000 if found else None


def _read_detail(error: grpc.RpcError, found: Detail) -> Detail | None:
    """Return the first detail of the error that has the type of ``found``, parsed into it."""
    metadata: tuple[tuple[str, Any], ...] = tuple(error.trailing_metadata() or ())  # type: ignore[arg-type]
    encoded = next((value for key, value in metadata if key == _DETAILS_KEY), b"")
    try:
        return next((found for detail in Status.FromString(encoded).details if detail.Unpack(found)), None)
    except DecodeError:
        return None
