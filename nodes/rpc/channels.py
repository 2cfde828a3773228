"""The client side of gRPC: channels between nodes, and a request log for programs that are not nodes.

A node does not log the calls that it makes. Instead, the node that serves a call logs it, under the request ID of
the call that caused it.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple, cast

import grpc
from google.protobuf.message import Message
from structlog.contextvars import get_contextvars

from interbank.connection import REQUEST_ID_KEY
from interbank.names import Identity
from nodes.rpc.context import Metadata
from nodes.telemetry.logs import EventLog, describe, peer_name, truncate

_UNARY_RESPONSE_BYTES_MAX = 512 * 1024
_STREAM_RESPONSE_BYTES_MAX = 4 * 1024 * 1024


def guard_channel(channel: grpc.aio.Channel, peer: Identity) -> grpc.aio.Channel:
    """Wrap a channel to ``peer``, whose responses are not trusted. Create stubs from the returned channel.

    Unknown fields are dropped from responses, so that they are not passed on. A unary call forwards the current
    request ID. It raises ConnectionError if its response is too large or cannot be decoded, or if the channel is
    closed during the call. On a stream, such a response is read as None.
    """
    return cast(grpc.aio.Channel, _GuardedChannel(channel, peer))


def is_unreachable(channel: grpc.aio.Channel) -> bool:
    """Return whether a channel has failed to connect. It then tries ten times a second until it is closed.

    That would take the CPU time which the restarting peer needs, whereas a new channel connects at once.
    """
    return channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE


class _GuardedChannel:
    # Not a client interceptor: with one, each failed call stays in a reference cycle with its channel, which keeps
    # reconnecting after it is closed until the garbage collector runs.

    def __init__(self, channel: grpc.aio.Channel, peer: Identity) -> None:
        self._channel = channel
        self._peer = peer
        self.close, self.get_state = channel.close, channel.get_state

    def unary_unary(self, method: str, **options: Any) -> Callable[..., Awaitable[Message]]:
        options["response_deserializer"] = partial(
            _decode, options["response_deserializer"], _UNARY_RESPONSE_BYTES_MAX
        )
        return partial(self._call, self._channel.unary_unary(method, **options))

    def stream_stream(self, method: str, **options: Any) -> object:
        options["response_deserializer"] = partial(
            _decode, options["response_deserializer"], _STREAM_RESPONSE_BYTES_MAX
        )
        return self._channel.stream_stream(method, **options)

    async def _call(
        self, call: Callable[..., Awaitable[Message | None]], request: Message, **options: Any
    ) -> Message:
        request_id = get_contextvars().get("request_id")
        try:
            response = await call(
                request, metadata=[(REQUEST_ID_KEY, request_id)] if request_id else None, **options
            )
        except (grpc.aio.UsageError, asyncio.CancelledError) as error:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise ConnectionError("the connection was closed") from error
        if response is None:
            raise ConnectionError(f"{peer_name(self._peer)} sent an unreadable response")
        return response


def _decode(decode: Callable[[bytes], Message], max_bytes: int, encoded: bytes) -> Message | None:
    if len(encoded) > max_bytes:
        return None
    response = decode(encoded)
    response.DiscardUnknownFields()
    return response


class _CallDetails(NamedTuple):
    """A grpc.ClientCallDetails."""

    method: str
    timeout: float | None
    metadata: Metadata
    credentials: grpc.CallCredentials | None
    wait_for_ready: bool | None
    compression: grpc.Compression | None


class ClientLoggingInterceptor(grpc.UnaryUnaryClientInterceptor):
    """Logs each unary call of a synchronous channel to ``peer``, in the format of the server's ``rpc`` line."""

    def __init__(self, log: EventLog, peer: Identity) -> None:
        self._log = log.bind(peer=peer_name(peer))

    def intercept_unary_unary(
        self, continuation: Callable[..., Any], client_call_details: grpc.ClientCallDetails, request: Any
    ) -> Any:
        """Start a call with a new request ID, and log the call when it ends."""
        started_s, request_id = time.perf_counter(), os.urandom(8).hex()
        log = self._log.bind(rpc=client_call_details.method, request_id=request_id, request=describe(request))

        def log_outcome(call: Any) -> None:
            code = call.code()
            is_ok = code is grpc.StatusCode.OK
            outcome = (
                {"response": describe(call.result())} if is_ok else {"details": truncate(call.details() or "")}
            )
            log.info(
                "rpc", **outcome, code=code.name, duration_ms=round((time.perf_counter() - started_s) * 1000, 3)
            )

        details = {name: getattr(client_call_details, name) for name in _CallDetails._fields}
        details["metadata"] = (*(client_call_details.metadata or ()), (REQUEST_ID_KEY, request_id))
        call = continuation(_CallDetails(**details), request)
        call.add_done_callback(log_outcome)
        return call
