"""The caller's side of the request log: a line for each request sent and each response received.

Unary calls carry the request id of the call that they are made for, so the logs of both nodes can be correlated.
The one long-lived stream, from the gateway to each bank, is logged by its owner
(`nodes.gateway.banks.connection`).
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Self, cast
from uuid import uuid4

import grpc
from google.protobuf.message import Message

from interbank.names import Identity
from nodes.common.tasks import is_cancelled
from nodes.rpc.context import REQUEST_ID_KEY, Metadata
from nodes.rpc.decoding import STREAM_ANSWER, UNARY_ANSWER, Bounds, guard_answer
from nodes.telemetry.call_log import CALLED, CallLog, name_peer
from nodes.telemetry.logs import EventLog, current_context


class _LoggedChannel:
    """Takes a channel's place when stubs are created, and logs its unary calls.

    This is not a gRPC interceptor: with one, each failed call stays in a reference cycle together with its
    channel, which keeps dialling although closed, until the garbage collector runs. In nodes it runs seldom.
    """

    def __init__(self, channel: grpc.aio.Channel, log: EventLog, peer: Identity) -> None:
        self._channel = channel
        self._log = log
        self._peer = peer
        self.close = channel.close

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def unary_unary(self, method: str, **options: Any) -> Callable[..., Awaitable[Any]]:
        """Return a callable for ``method``."""
        return partial(self._call, method, self._channel.unary_unary(method, **_guard(options, UNARY_ANSWER)))

    def stream_stream(self, method: str, **options: Any) -> Callable[..., Any]:
        """Return a callable for ``method``, whose calls are not logged here."""
        return cast(Callable[..., Any], self._channel.stream_stream(method, **_guard(options, STREAM_ANSWER)))

    async def _call(
        self, method: str, call: Callable[..., Any], request: Message, *, metadata: Metadata = (), **options: Any
    ) -> Any:
        """Make a call, and log its outcome."""
        request_id = _request_id()
        lines = _open_log(self._log, self._peer, method, request_id)
        lines.asked(request)
        try:
            response = await call(request, metadata=(*metadata, (REQUEST_ID_KEY, request_id)), **options)
            if response is None:
                raise ConnectionError(f"{name_peer(self._peer)} sent an unreadable answer")
            lines.answered(response)
        except grpc.aio.AioRpcError as error:
            lines.failed(error.code(), error.details())
            raise
        except (grpc.aio.UsageError, asyncio.CancelledError) as error:
            if is_cancelled():
                raise
            raise ConnectionError("the connection was closed") from error
        finally:
            lines.ended()
        return response


def _guard(options: dict[str, Any], bounds: Bounds) -> dict[str, Any]:
    return options | {"response_deserializer": guard_answer(options["response_deserializer"], bounds)}


def log_calls(channel: grpc.aio.Channel, log: EventLog, peer: Identity) -> grpc.aio.Channel:
    """Return ``channel`` with its unary calls logged and the size of all responses limited.

    A call ends with a response or with grpc.aio.AioRpcError. Where gRPC raises something else, it ends with
    ConnectionError: when the channel was closed during the call, or the response cannot be decoded.
    """
    return cast(grpc.aio.Channel, _LoggedChannel(channel, log, peer))


class BlockingClientCalls(grpc.UnaryUnaryClientInterceptor):
    """Logs the unary calls of a channel without an event loop."""

    def __init__(self, log: EventLog, peer: Identity) -> None:
        self._log = log
        self._peer = peer

    def intercept_unary_unary(
        self, continuation: Callable[..., Any], client_call_details: Any, request: Any
    ) -> Any:
        """Start a call, and log its outcome when it ends."""
        request_id = _request_id()
        method = client_call_details.method
        lines = _open_log(
            self._log, self._peer, method.decode() if isinstance(method, bytes) else method, request_id
        )
        lines.asked(request)
        metadata = (*(client_call_details.metadata or ()), (REQUEST_ID_KEY, request_id))
        call = continuation(client_call_details._replace(metadata=metadata), request)
        call.add_done_callback(lambda done: _note_outcome(done, lines))
        return call


def _note_outcome(done: Any, lines: CallLog) -> None:
    if done.code() is grpc.StatusCode.OK:
        lines.answered(done.result())
    else:
        lines.failed(done.code(), done.details())


def _open_log(log: EventLog, peer: Identity, method: str, request_id: str) -> CallLog:
    return CallLog(log, CALLED, {"rpc": method, "peer": name_peer(peer), "request_id": request_id})


def _request_id() -> str:
    """Return the id of the request that is being served here, or a new one."""
    return current_context().get("request_id") or uuid4().hex[:16]
