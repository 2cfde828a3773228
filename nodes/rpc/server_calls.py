"""The steps that every call to a node goes through: it is logged, admitted, served, and told its error.

Methods are wrapped once, when they are registered. gRPC's interceptors would be called, and would create the
handler again, for each call.

A `RpcError` becomes its status. Any other exception becomes INTERNAL with an id, and its text goes to the
log only. An exception that means a failed disk ends the process. Calls beyond a node's capacity are refused, and
clients that flood it are turned away (`nodes.rpc.floods`).
"""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager
from os import urandom
from typing import Any, NamedTuple, NoReturn

import grpc
from google.protobuf.message import Message

from nodes.common.process import die
from nodes.rpc.access import Denial, Gatekeeper
from nodes.rpc.context import REQUEST_ID_KEY, Caller, Context, Metadata, current_user, peer_host, set_caller
from nodes.rpc.decoding import STREAM, UNARY, Request, guard, require_message
from nodes.rpc.errors import RpcError, tell_refusal
from nodes.rpc.live_streams import LiveStreams
from nodes.security.tls import Peer, read_peer
from nodes.storage.sqlite.database import DISK_FAILURES
from nodes.telemetry.call_log import SERVED, CallLog, name_caller
from nodes.telemetry.logs import EventLog, shorten, use_context

_REQUEST_ID = re.compile("[ -~]{1,64}")
"""Other characters reach a server, but gRPC fails each call that would pass them on."""
_WATCHING = frozenset(
    {
        "/interbank.v1.NodeService/GetStatus",
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/Watch",
    }
)
"""Called constantly by monitoring. They are logged only when they fail, and have capacity of their own, so that
nobody takes a busy node for dead."""

_PAY_MANY = "/interbank.v1.PaymentService/PayMany"
_PAY_MANY_STREAMS_MAX = 128
"""Each stream may hold 6 MB of responses to malformed payments."""

Unary = Callable[[Message, Context], Awaitable[Message]]
Stream = Callable[[AsyncIterator[Message], Context], AsyncGenerator[Message, None]]

_DENIED = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)
_TOLD_LATE = (*_DENIED, grpc.StatusCode.RESOURCE_EXHAUSTED)
"""These refusals are delayed for callers that get too many. Other codes mean a bad request or an accident."""


class _Incoming(NamedTuple):
    """A call that has arrived. Each field is read from gRPC once, which would create it again each time."""

    method: str
    context: Context
    peer: Peer
    metadata: Metadata
    request_id: str
    lines: CallLog


class ServerCalls:
    """Wraps each method of a server. Calls that `Gatekeeper` refuses never reach the method.

    ``denied`` is called for each call that its caller is not allowed to make.
    """

    def __init__(self, gatekeeper: Gatekeeper, log: EventLog, denied: Callable[[Denial], None]) -> None:
        self._gatekeeper = gatekeeper
        self._log = log
        self._denied = denied
        self._live = LiveStreams()

    def end_refused(self) -> None:
        """End the streams of callers whose certificates are no longer valid."""
        self._live.end_refused(lambda context: self._gatekeeper.identify(read_peer(context.auth_context())))

    def wrap(self, method: str, handler: Any) -> Any:
        """Return the handler of ``method`` (``/package.Service/Method``), wrapped.

        Raises ValueError for a stream of requests with a single response, since nothing here would guard it.
        """
        bounds = STREAM if handler.request_streaming else UNARY
        codecs = {
            "request_deserializer": guard(handler.request_deserializer, bounds),
            "response_serializer": handler.response_serializer,
        }
        if handler.unary_unary:
            return grpc.unary_unary_rpc_method_handler(self._wrap_unary(method, handler.unary_unary), **codecs)
        if handler.stream_stream:
            return grpc.stream_stream_rpc_method_handler(
                self._wrap_stream(method, handler.stream_stream), **codecs
            )
        if handler.unary_stream:
            return grpc.unary_stream_rpc_method_handler(self._wrap_watch(method, handler.unary_stream), **codecs)
        raise ValueError(f"{method} takes a stream and returns one response: such calls are not guarded")

    def _wrap_unary(self, method: str, behaviour: Unary) -> Unary:

        async def serve(incoming: _Incoming, request: Message) -> Message:
            self._admit(incoming)
            return await behaviour(request, incoming.context)

        async def call(asked: Request, context: Context) -> Message:
            try:
                incoming = await self._take_up(method, context)
                lines = incoming.lines
                try:
                    request = require_message(asked)
                    lines.asked(request)
                    response = await serve(incoming, request)
                    lines.answered(response)
                except Exception as error:
                    await self._fail(error, incoming)
                finally:
                    lines.ended()
            finally:
                pass
            return response

        return call

    def _wrap_stream(
        self, method: str, behaviour: Stream
    ) -> Callable[[AsyncIterator[Request], Context], Awaitable[None]]:
        # Not a generator: gRPC would write what that yields. When `end_refused` ended a stream at that moment, it
        # would cancel gRPC's code instead of this, and the caller would never be told.
        async def call(asked: AsyncIterator[Request], context: Context) -> None:
            async with self._carry(method, context) as (incoming, caller):
                # Whoever opens a stream learns at once that it was admitted, and the id under which it is logged.
                await context.send_initial_metadata(((REQUEST_ID_KEY, incoming.request_id),))
                async with aclosing(behaviour(self._read(asked, incoming, caller), context)) as responses:
                    async for response in responses:
                        incoming.lines.passed(response)
                        await _write(context, response)

        return call

    def _wrap_watch(self, method: str, behaviour: Unary) -> Unary:
        """Wrap a method that writes its responses itself, as the health service's Watch does."""

        async def call(asked: Request, context: Context) -> Message:
            # Not counted among the streams: anybody may watch, and could lock the gateway out of its banks.
            async with self._carry(
                method,
                context,
            ):
                return await behaviour(require_message(asked), context)

        return call

    @asynccontextmanager
    async def _carry(self, method: str, context: Context) -> AsyncIterator[tuple[_Incoming, Caller]]:
        """Admit and log a stream, and tell its caller if it fails."""
        try:
            incoming = await self._take_up(method, context)
            lines = incoming.lines
            try:
                lines.opened()
                with self._hold(incoming) as caller:
                    yield incoming, caller
                lines.closed()
            except Exception as error:
                await self._fail(error, incoming)
            finally:
                lines.ended()
        finally:
            pass

    async def _fail(self, error: Exception, incoming: _Incoming) -> NoReturn:
        """Log an error in full, and tell the caller only what is meant for it."""
        context, lines = incoming.context, incoming.lines
        if isinstance(error, grpc.aio.AbortError):
            lines.failed(context.code(), context.details())
            raise error
        if isinstance(error, RpcError):
            refusal = error
        else:
            refusal = RpcError(grpc.StatusCode.INTERNAL, f"internal error {lines.bug(error)}")
            if isinstance(error, DISK_FAILURES):
                die(error)
        if refusal.code in _DENIED:
            peer = incoming.peer
            said = refusal.code.name, shorten(refusal.message)
            # Never a user named by the request: anybody could make others appear here.
            user = refusal.about or current_user()
            about = lines.about | ({"user": user} if user else {}) | {"host": peer_host(incoming.context)}
            self._denied(Denial(incoming.method, name_caller(peer), peer.thumbprint, *said, about))
        lines.failed(refusal.code, refusal.message)
        await tell_refusal(context, refusal)

    async def _take_up(self, method: str, context: Context) -> _Incoming:
        """Identify the caller, and start logging the call. Calls from a caller that is cut off are not logged."""
        peer = read_peer(context.auth_context())
        metadata: Metadata = tuple(context.invocation_metadata() or ())
        request_id = _request_id(metadata)
        known = {"request_id": request_id, "rpc": method, "peer": name_caller(peer)}
        lines = CallLog(self._log, SERVED, known, is_quiet=method in _WATCHING)
        use_context(lines.context)
        return _Incoming(method, context, peer, metadata, request_id, lines)

    def _admit(self, incoming: _Incoming) -> Caller:
        caller = self._gatekeeper.admit(incoming.method, incoming.peer, incoming.metadata)
        set_caller(caller)
        return caller

    @contextmanager
    def _hold(self, incoming: _Incoming) -> Iterator[Caller]:
        with self._live.hold(incoming.context):
            yield self._admit(incoming)

    async def _read(
        self, asked: AsyncIterator[Request], incoming: _Incoming, caller: Caller
    ) -> AsyncIterator[Message]:
        """Yield the requests of a stream for as long as its caller is allowed to send them: its login may end."""
        # Always closed, or gRPC's iterator and its last message would be left to the garbage collector.
        async with aclosing(aiter(asked)) as requests:  # type: ignore[type-var]
            async for request in requests:
                self._gatekeeper.admit_again(incoming.method, caller)
                message = require_message(request)
                incoming.lines.sent(message)
                yield message


async def _write(context: Context, response: Message) -> None:
    """Send one response of a stream; raises CancelledError if its caller has left."""
    try:
        await context.write(response)
    except grpc.aio.BaseError:
        raise asyncio.CancelledError from None


def _request_id(metadata: Metadata) -> str:
    for key, value in metadata:
        if key == REQUEST_ID_KEY and isinstance(value, str) and _REQUEST_ID.fullmatch(value):
            return value
    return urandom(8).hex()
