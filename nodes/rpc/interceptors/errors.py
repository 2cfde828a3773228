"""Turns exceptions into gRPC statuses.

An `RpcError` is converted to its own status. Any other exception becomes INTERNAL with a random error ID. The
exception's text is written only to the log, whereas gRPC by default would send it to the caller. A disk failure
terminates the process, because the process can no longer know which of its writes are durable.
"""

import asyncio
import os
from collections.abc import Callable
from traceback import format_exception
from typing import NoReturn

import grpc
from google.protobuf.message import Message

from nodes.common.process import die
from nodes.rpc.context import TEST_FAULT_KEY, TEST_FAULT_REFUSAL, Context, peer_host
from nodes.rpc.errors import InvalidArgument, RpcError, Unimplemented
from nodes.rpc.health_service import WATCH_METHOD
from nodes.rpc.interceptors.base import Call, Interceptor, Proceed
from nodes.rpc.interceptors.logging import caller_name
from nodes.storage import STORE_FAILURES
from nodes.telemetry.audit_log import Denial
from nodes.telemetry.logs import EventLog, describe, truncate

_DENIED = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)


class ErrorInterceptor(Interceptor):
    """Ends a failed call with a status. ``on_denied`` is called for UNAUTHENTICATED and PERMISSION_DENIED."""

    def __init__(self, log: EventLog, on_denied: Callable[[Denial], None]) -> None:
        super().__init__()
        self._log = log
        self._on_denied = on_denied

    async def intercept(self, call: Call, proceed: Proceed) -> Message | None:
        """Catch every exception of the inner interceptors and the method."""
        try:
            if TEST_FAULT_KEY in dict(call.metadata):  # before a follower forwards the call without it
                raise InvalidArgument(TEST_FAULT_REFUSAL)
            return await proceed(call)
        except RpcError as error:
            call.error = error
        except Exception as error:
            call.error = self._internal_error(call, error)
        if call.error.code in _DENIED:
            self._on_denied(_denial(call, call.error))
            if call.method == WATCH_METHOD:
                # After any other status, gRPC reports an outage. After this one, the caller's next call is sent,
                # and is told what is wrong with the certificate.
                return await _abort(call.context, Unimplemented(call.error.message))
        return await _abort(call.context, call.error)

    def _internal_error(self, call: Call, error: Exception) -> RpcError:
        error_id = os.urandom(4).hex()
        self._log.error(
            "internal_error", rpc=call.method, error_id=error_id, exception="".join(format_exception(error))
        )
        if isinstance(error, STORE_FAILURES):
            die(error)
        return RpcError(f"internal error {error_id}")


def _denial(call: Call, error: RpcError) -> Denial:
    about: dict[str, object] = {"host": peer_host(call.context)}
    about |= {name: truncate(text) for name, text in error.audit_fields.items()}
    # The user never comes from the request, or anybody could make others appear in the audit log.
    principal = call.caller.principal if call.caller else None
    if user := error.about or (principal.user if principal else ""):
        about["user"] = user
    if principal and principal.api_key_id:
        about["api_key"] = principal.api_key_id
    if call.request is not None:
        about["request"] = describe(call.request)
    name, details = caller_name(call.peer), truncate(error.message)
    return Denial(call.method, name, call.peer.thumbprint, error.code.name, details, about)


async def _abort(context: Context, error: RpcError) -> NoReturn:
    try:
        await context.abort(error.code, error.message, error.trailing_metadata())
    except grpc.aio.InternalError:
        # The caller has left. gRPC would print a traceback on stderr for anything but a cancellation.
        raise asyncio.CancelledError from None
