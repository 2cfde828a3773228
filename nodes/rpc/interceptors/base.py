"""The base class of the server interceptors, and the state of the call that passes through them."""

import asyncio
import inspect
from abc import abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import DecodeError, Message

from interbank.connection import REQUEST_ID_KEY
from nodes.common.process import collect_call_garbage
from nodes.rpc.context import Caller, Context, Metadata, set_caller
from nodes.rpc.errors import RpcError
from nodes.security.tls import Peer, read_peer

type MethodHandler = grpc.RpcMethodHandler[Any, Any]
MessageHook = Callable[[Message], None]


@dataclass(slots=True, eq=False)
class Call:
    """One call on its way through the interceptors."""

    method: str
    """The full name of the method, in the form ``/package.Service/Method``."""
    context: Context
    peer: Peer
    """The client certificate as presented. It is trusted only once `caller` is set."""
    metadata: Metadata
    is_streaming: bool
    request: Message | None
    """The request of a method that takes a single request, or None if the request cannot be decoded."""
    requests: AsyncIterator[bytes] | None
    """The encoded requests of a method that takes a stream, or the unread parts of a bulk request."""
    request_bytes: int = 0
    """The encoded size of ``request``, or of the latest request of a stream."""
    request_id: str = ""
    """The request ID. The logging interceptor sets it, and the caller receives it as soon as a stream of requests
    is admitted.
    """
    proxy: Peer | None = None
    """The proxy or follower that forwarded the call. Authentication sets it, and replaces `peer`."""
    caller: Caller | None = None
    """Set by the authentication interceptor."""
    error: RpcError | None = None
    """Set by the errors interceptor if the call fails."""
    request_hooks: list[MessageHook] = field(default_factory=list)
    response_hooks: list[MessageHook] = field(default_factory=list)
    """Called with each response that a streaming method yields."""

    @property
    def authenticated_caller(self) -> Caller:
        """The caller, for code that runs after the authentication interceptor."""
        assert self.caller is not None, "the call has not been authenticated"
        return self.caller

    @property
    def is_in_parts(self) -> bool:
        """Whether the call's single request is still to be read from ``requests`` (`nodes.rpc.bulk`)."""
        return self.requests is not None and not self.is_streaming

    def for_each_request(self, hook: MessageHook) -> None:
        """Register ``hook`` to be called with each request of a stream, before the method receives it.

        The hook may raise `RpcError` to fail the call.
        """
        if self.requests is not None:
            self.request_hooks.append(hook)

    async def write(self, response: Message) -> None:
        """Send one response of a streaming method."""
        for hook in self.response_hooks:
            hook(response)
        try:
            await self.context.write(response)
        except grpc.aio.BaseError:
            raise asyncio.CancelledError from None  # the caller has left


current_call: ContextVar[Call] = ContextVar("current_call")
"""The current call. The logging interceptor sets this variable."""

Proceed = Callable[[Call], Awaitable[Message | None]]
"""Runs the remaining interceptors and the method. Returns the response, or None if the method streams."""


class Interceptor(grpc.aio.ServerInterceptor):
    """A server interceptor that wraps each method's handler once, and reuses it for every call."""

    def __init__(self) -> None:
        self._handlers: dict[str, _InterceptedHandler] = {}

    @abstractmethod
    async def intercept(self, call: Call, proceed: Proceed) -> Message | None:
        """Handle one call: return ``await proceed(call)``, or raise `RpcError` to reject it."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[MethodHandler | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> MethodHandler | None:
        """Return the wrapped handler for a call. For an unknown method, return None and cache nothing."""
        method = handler_call_details.method
        if method not in self._handlers:
            inner = await continuation(handler_call_details)
            if inner is None:
                return None
            self._handlers[method] = _InterceptedHandler(method, inner, self)
        return self._handlers[method]


class _InterceptedHandler(grpc.RpcMethodHandler):  # type: ignore[type-arg]  # generic only in the stubs
    """A method handler with one interceptor in front of it.

    It takes requests as bytes. If gRPC decoded them, it would send the parser's error to the caller.
    """

    def __init__(self, method: str, inner: MethodHandler, interceptor: Interceptor) -> None:
        self._method = method
        self._decode: Callable[[bytes], Message]
        if isinstance(inner, _InterceptedHandler):
            self._decode, proceed = inner._decode, inner._run
        else:
            self._decode = cast(Callable[[bytes], Message], inner.request_deserializer)
            proceed = partial(_call_method, inner)
        self._run: Proceed = partial(interceptor.intercept, proceed=proceed)
        self.request_streaming, self.response_streaming = inner.request_streaming, inner.response_streaming
        self.request_deserializer, self.response_serializer = None, inner.response_serializer
        # gRPC calls the one that matches the method's type.
        self.unary_unary = self.unary_stream = self.stream_unary = self.stream_stream = cast(Any, self._serve)

    async def _serve(self, received: bytes | AsyncIterator[bytes], context: Context) -> Message | None:
        collect_call_garbage()
        call = Call(
            method=self._method,
            context=context,
            peer=read_peer(context.auth_context()),
            metadata=tuple(context.invocation_metadata() or ()),
            is_streaming=self.request_streaming or self.response_streaming,
            request=_try_decode(self._decode, received) if isinstance(received, bytes) else None,
            requests=None if isinstance(received, bytes) else received,
            request_bytes=len(received) if isinstance(received, bytes) else 0,
        )
        return await self._run(call)


async def _call_method(handler: MethodHandler, call: Call) -> Message | None:
    """Run the servicer's method, after every interceptor has admitted the call."""
    set_caller(call.authenticated_caller)
    method: Any = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
    if call.requests is None:
        result = method(require_decoded(call.request), call.context)
    else:
        await call.context.send_initial_metadata(((REQUEST_ID_KEY, call.request_id),))
        decode = cast(Callable[[bytes], Message], handler.request_deserializer)
        result = method(_read_requests(call, call.requests, decode), call.context)
    if not inspect.isasyncgen(result):
        return cast(Message | None, await result)
    # Written here and not yielded to gRPC, so that an interceptor can also end a call that is blocked in a write.
    async with aclosing(cast(AsyncGenerator[Message], result)) as responses:
        async for response in responses:
            await call.write(response)
    return None


async def _read_requests(
    call: Call, requests: AsyncIterator[bytes], decode: Callable[[bytes], Message]
) -> AsyncIterator[Message]:
    # Closed explicitly, or gRPC's iterator and its last message would wait for the garbage collector.
    async with aclosing(cast(AsyncGenerator[bytes], aiter(requests))) as stream:
        async for encoded in stream:
            request, call.request_bytes = require_decoded(_try_decode(decode, encoded)), len(encoded)
            for hook in call.request_hooks:
                hook(request)
            yield request


def _try_decode(decode: Callable[[bytes], Message], encoded: bytes) -> Message | None:
    try:
        return decode(encoded)
    except DecodeError:
        return None


def require_decoded(request: Message | None) -> Message:
    """Return ``request``, or raise `RpcError` if it is None because it could not be decoded."""
    if request is None:
        # gRPC's status code specification prescribes INTERNAL for a request that cannot be parsed.
        raise RpcError("the request cannot be decoded")
    return request


def find_method(method: str) -> MethodDescriptor:
    """Return the descriptor of ``/package.Service/Method``."""
    return descriptor_pool.Default().FindMethodByName(method[1:].replace("/", "."))
