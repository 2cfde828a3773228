"""How services refuse a request: one exception to raise, and one way to send it."""

import asyncio
from collections.abc import Sequence
from typing import NoReturn

import grpc
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.duration_pb2 import Duration
from google.rpc.error_details_pb2 import BadRequest, RetryInfo
from google.rpc.status_pb2 import Status
from grpc_status import rpc_status

from nodes.common.tasks import this_task
from nodes.core.validation import FieldViolation
from nodes.rpc.context import Context

CERTIFICATE = "certificate"
"""The field named as wrong when the caller's certificate is at fault."""


class RpcError(Exception):
    """A request that is answered with an error. All of it is sent to the caller, except ``about``.

    That is for the audit log: a user who exists here, although the request does not prove to be from them.
    """

    def __init__(
        self,
        code: grpc.StatusCode,
        message: str,
        violations: Sequence[FieldViolation] = (),
        retry_after_s: float | None = None,
        *,
        about: str = "",
    ) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.violations = violations
        self.retry_after_s = retry_after_s
        self.about = about

    def trailing_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        """Return the details (google.rpc.BadRequest, RetryInfo) as gRPC metadata; empty if there are none."""
        details = []
        if self.violations:
            found = [BadRequest.FieldViolation(field=f, description=d) for f, d in self.violations]
            details.append(BadRequest(field_violations=found))
        if self.retry_after_s is not None:
            delay = Duration()
            delay.FromMilliseconds(int(self.retry_after_s * 1000))
            details.append(RetryInfo(retry_delay=delay))
        if not details:
            return ()
        status = Status(code=self.code.value[0], message=self.message)
        for detail in details:
            packed = AnyMessage()
            packed.Pack(detail)
            status.details.append(packed)
        return rpc_status.to_status(status).trailing_metadata or ()


class _StandardError(RpcError):
    """An error whose class determines its status code."""

    def __init__(
        self,
        message: str,
        violations: Sequence[FieldViolation] = (),
        retry_after_s: float | None = None,
        *,
        about: str = "",
    ) -> None:
        super().__init__(self.code, message, violations, retry_after_s, about=about)


class InvalidArgument(_StandardError):
    """The request is invalid, whatever the state of the node."""

    code = grpc.StatusCode.INVALID_ARGUMENT


class Unauthenticated(_StandardError):
    """The call has no valid token or password."""

    code = grpc.StatusCode.UNAUTHENTICATED


class PermissionDenied(_StandardError):
    """The caller may not do this."""

    code = grpc.StatusCode.PERMISSION_DENIED


class NotFound(_StandardError):
    """The requested item does not exist, or the caller may not know that it does."""

    code = grpc.StatusCode.NOT_FOUND


class FailedPrecondition(_StandardError):
    """The request conflicts with the node's state. A retry fails in the same way."""

    code = grpc.StatusCode.FAILED_PRECONDITION


class Aborted(_StandardError):
    """The caller must restart the sequence of calls that this one belongs to."""

    code = grpc.StatusCode.ABORTED


class ResourceExhausted(_StandardError):
    """A limit is reached. The caller may retry if ``retry_after_s`` is set."""

    code = grpc.StatusCode.RESOURCE_EXHAUSTED


class Unavailable(_StandardError):
    """The node cannot serve the request now. The caller may retry."""

    code = grpc.StatusCode.UNAVAILABLE


class DataLoss(_StandardError):
    """Records are lost or contradict each other. An operator must intervene."""

    code = grpc.StatusCode.DATA_LOSS


def invalid_fields(*violations: FieldViolation) -> InvalidArgument:
    """Return the error for a request with invalid fields, each given as (field, description)."""
    return InvalidArgument("; ".join(f"{field}: {description}" for field, description in violations), violations)


async def tell_refusal(context: Context, refusal: RpcError) -> NoReturn:
    """End a call with a refusal; raises CancelledError if its caller has left."""
    try:
        await context.abort(refusal.code, refusal.message, refusal.trailing_metadata())
    except grpc.aio.AbortError as error:
        _let_go_of_frames(error)
        raise
    except grpc.aio.InternalError:
        # gRPC would print a traceback for it on stderr each time.
        raise asyncio.CancelledError from None
    raise AssertionError("abort returned")


def _let_go_of_frames(error: grpc.aio.AbortError) -> None:
    """Free what a refused call holds as soon as it ends.

    gRPC keeps the error with the call, the error keeps the stack frames that it passed through, and these keep the
    call: a cycle with request and metadata in it, which the garbage collector may find only after thousands of
    calls.
    """

    def let_go(_: object) -> None:
        each: BaseException | None = error
        while each is not None:
            each.__traceback__ = None
            each = each.__context__

    this_task().add_done_callback(let_go)
