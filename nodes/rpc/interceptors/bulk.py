"""Receives the bulk requests that arrive in parts (`nodes.rpc.bulk`)."""

import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Any, cast

import grpc
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from interbank.connection import REQUEST_ID_KEY
from interbank.tls import BULK_BYTES_MAX
from nodes.rpc.bulk import BULK_METHODS, SIZE_KEY, receive_parts
from nodes.rpc.errors import InvalidArgument, ResourceExhausted
from nodes.rpc.interceptors.base import Call, Interceptor, MethodHandler, Proceed, find_method
from nodes.rpc.interceptors.limits import ConcurrencyLimit

IN_FLIGHT_MAX = 4
"""Each of these requests stays in memory until its response is sent."""

_Continuation = Callable[[grpc.HandlerCallDetails], Awaitable["MethodHandler | None"]]


class PartsSelector(grpc.aio.ServerInterceptor):
    """Makes gRPC leave the messages of a call in parts unread. It must be the first interceptor."""

    async def intercept_service(
        self, continuation: _Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> MethodHandler | None:
        """Return the method's handler, which takes a stream if the call announces parts."""
        handler: Any = await continuation(handler_call_details)
        if handler is None or not handler_call_details.method.startswith(BULK_METHODS):
            return cast("MethodHandler | None", handler)
        if SIZE_KEY in dict(handler_call_details.invocation_metadata or ()):
            return grpc.stream_unary_rpc_method_handler(handler.unary_unary, None, handler.response_serializer)
        return cast(MethodHandler, handler)


class BulkInterceptor(Interceptor):
    """Joins the parts of an authenticated call, so that the later interceptors see an ordinary request.

    ``authorize`` must raise `RpcError` unless the caller may call the method, and ``reauthenticate`` if the
    caller's credentials have been revoked.
    """

    def __init__(self, authorize: Callable[[Call], object], reauthenticate: Callable[[Call], None]) -> None:
        super().__init__()
        self._authorize = authorize
        self._reauthenticate = reauthenticate
        self._in_flight = ConcurrencyLimit("large requests", per_identity=1, total=IN_FLIGHT_MAX)

    async def intercept_service(
        self, continuation: _Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> MethodHandler | None:
        """Wrap only the bulk methods, so that payments incur no overhead."""
        if handler_call_details.method.startswith(BULK_METHODS):
            return await super().intercept_service(continuation, handler_call_details)
        return await continuation(handler_call_details)

    async def intercept(self, call: Call, proceed: Proceed) -> Message | None:
        """Check the caller and the announced size, and only then read the parts."""
        if not call.is_in_parts:
            return await proceed(call)
        self._authorize(call)
        size = _read_size(call)
        caller = call.authenticated_caller
        holder = f"the user {caller.principal.user}" if caller.principal else caller.identity.path
        with self._in_flight.hold(holder, holder):
            await call.context.send_initial_metadata(((REQUEST_ID_KEY, call.request_id),))
            await _join(call, size)
            self._reauthenticate(call)
            return await proceed(call)


def _read_size(call: Call) -> int:
    text = str(dict(call.metadata)[SIZE_KEY])
    if not re.fullmatch("[0-9]{1,18}", text):
        raise InvalidArgument(f"{SIZE_KEY} must be the size of the request in bytes")
    if int(text) > BULK_BYTES_MAX:
        raise ResourceExhausted(f"the request is larger than {BULK_BYTES_MAX // 10**6} MB: split its file")
    return int(text)


async def _join(call: Call, size: int) -> None:
    encoded = bytearray()
    async with aclosing(cast(AsyncGenerator[bytes], aiter(cast(Any, call.requests)))) as parts:
        async for part in receive_parts(parts):
            encoded += part
            if len(encoded) > size:
                break
    # The parts also end when the caller leaves, and the start of a list can be a valid request.
    if len(encoded) != size:
        raise InvalidArgument(f"the parts of the request do not have the size that {SIZE_KEY} announces")
    call.requests, call.request_bytes = None, size
    with suppress(DecodeError):
        call.request = GetMessageClass(find_method(call.method).input_type).FromString(cast(bytes, encoded))
