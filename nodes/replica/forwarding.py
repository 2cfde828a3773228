"""Forwards calls from a follower to its leader.

The follower acts as a reverse proxy. It passes on the caller's certificate and token, and the leader checks both,
so sessions and limits are kept in one place. Payments are forwarded in batches on a shared stream. Other calls are
forwarded individually.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cache, partial
from typing import Any, NoReturn, cast

import grpc
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from google.rpc.status_pb2 import Status

from interbank.connection import REQUEST_ID_KEY
from interbank.tls import REPLICA_PING_TIMEOUT_S, Tls, dial
from nodes.common.tasks import cancel_all
from nodes.replica.router import Route, RouteLost, Router, idempotency_of
from nodes.rpc import bulk
from nodes.rpc.call_batcher import CallBatcher, StreamLost
from nodes.rpc.context import (
    DEVICE_NAME_KEY,
    DEVICE_TOKEN_KEY,
    FORWARDED_FOR_KEY,
    PASSKEY_CREDENTIAL_KEY,
    peer_host,
    select_traceparent,
)
from nodes.rpc.errors import STATUS_KEY, LeaderError
from nodes.rpc.interceptors.authentication import FENCING_TOKEN_KEY
from nodes.rpc.interceptors.base import Call, find_method, require_decoded
from nodes.security.tls import FORWARDED_CERTIFICATE_KEY, encode_forwarded_certificate

_COPIED_KEYS = "authorization", DEVICE_NAME_KEY, DEVICE_TOKEN_KEY, PASSKEY_CREDENTIAL_KEY
_REDIAL_INTERVAL_S = 0.05
_STREAMS_PER_CHANNEL = 64
_TRANSPORT_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)


async def forward_to(
    address: str, fencing_token: str, tls: Tls, router: Router, set_broken: Callable[[bool], None]
) -> NoReturn:
    """Provide ``router`` with a route to the leader at ``address`` whenever it is reachable, until cancelled.

    ``set_broken`` reports the link as broken when a route fails or a connection attempt gets no response, and as
    working again when the next route opens. A leader that shuts down normally does not count as a broken link,
    because it closes the route cleanly and then refuses connections.
    """
    while True:
        async with dial(address, tls, tls.identity, ping_timeout_s=REPLICA_PING_TIMEOUT_S) as channel:
            client = _LeaderClient(channel, lambda: dial(address, tls, tls.identity), fencing_token)
            await client.run(router, set_broken)
        await asyncio.sleep(_REDIAL_INTERVAL_S)


class _LeaderClient:
    """One connection to the leader."""

    def __init__(
        self, channel: grpc.aio.Channel, open_channel: Callable[[], grpc.aio.Channel], fencing_token: str
    ) -> None:
        self._fencing_token = fencing_token
        self._channel = channel
        self._open_channel = open_channel
        self._batcher = CallBatcher(channel)
        self._stream_counts = Counter[grpc.aio.Channel]()
        self._unary_slots = asyncio.Semaphore(_STREAMS_PER_CHANNEL)

    async def run(self, router: Router, set_broken: Callable[[bool], None]) -> None:
        """Be the route until the stream ends."""

        def report_silence() -> None:
            if self._channel.get_state() is grpc.ChannelConnectivity.CONNECTING:
                set_broken(True)

        timer = asyncio.get_running_loop().call_later(REPLICA_PING_TIMEOUT_S, report_silence)
        is_open = False
        try:
            if is_open := await self._batcher.open():
                set_broken(False)
                with router.use(Route(self._forward)):
                    await self._batcher.run()
        except grpc.aio.AioRpcError:
            if is_open:
                set_broken(True)
        finally:
            timer.cancel()

    async def _forward(self, call: Call) -> Message | None:
        metadata = [*_forwarded_metadata(call), (FENCING_TOKEN_KEY, self._fencing_token)]
        try:
            if call.is_streaming:
                await self._forward_stream(call, metadata)
                return None
            if call.is_in_parts:
                return await self._forward_parts(call, metadata)
            request = require_decoded(call.request).SerializeToString()
            if idempotency_of(call.method) == MethodOptions.IDEMPOTENT:
                result = await self._batcher.call(
                    call.method, metadata, request, lambda: call.context.time_remaining() == 0
                )
                if result and result.HasField("status"):
                    raise LeaderError(Status.FromString(result.status))
                if result:
                    return _decoder(call.method)(result.response)
            async with self._unary_channel() as channel:
                method: Any = channel.unary_unary(call.method, response_deserializer=_decoder(call.method))
                return cast(
                    Message, await method(request, metadata=metadata, timeout=call.context.time_remaining())
                )
        except grpc.aio.AioRpcError as error:
            raise _translate(error) from None
        except grpc.aio.UsageError, StreamLost:  # the former if the channel is closed
            raise RouteLost from None

    async def _forward_parts(self, call: Call, metadata: list[tuple[str, str]]) -> Message:
        """Pass on each part as it arrives, because only the leader can tell whether the caller is staff."""
        assert call.requests is not None
        metadata = [*metadata, (bulk.SIZE_KEY, str(dict(call.metadata)[bulk.SIZE_KEY]))]
        admit = partial(call.context.send_initial_metadata, ((REQUEST_ID_KEY, call.request_id),))
        async with self._stream_channel() as channel:
            create: Any = channel.stream_unary(call.method, response_deserializer=_decoder(call.method))
            upstream = create(metadata=metadata, timeout=call.context.time_remaining())
            return cast(Message, await bulk.send_parts(upstream, bulk.receive_parts(call.requests), admit))

    async def _forward_stream(self, call: Call, metadata: list[tuple[str, str]]) -> None:
        options = {"metadata": metadata, "timeout": call.context.time_remaining()}
        async with self._stream_channel() as channel, AsyncExitStack() as cleanup:
            create: Any = channel.unary_stream if call.requests is None else channel.stream_stream
            request = [require_decoded(call.request).SerializeToString()] if call.requests is None else []
            upstream = create(call.method, response_deserializer=_decoder(call.method))(*request, **options)
            cleanup.callback(upstream.cancel)
            if call.requests is not None:
                # The caller takes this as admission, so it must not come before the leader's.
                if REQUEST_ID_KEY in await upstream.initial_metadata():
                    await call.context.send_initial_metadata(((REQUEST_ID_KEY, call.request_id),))
                cleanup.push_async_callback(
                    cancel_all, asyncio.create_task(_copy_requests(call.requests, upstream))
                )
            async for response in upstream:
                await call.write(response)

    @asynccontextmanager
    async def _unary_channel(self) -> AsyncIterator[grpc.aio.Channel]:
        """Provide the main channel unless it is full, so that no call waits here behind queued logins."""
        if self._unary_slots.locked():
            async with self._stream_channel() as channel:
                yield channel
        else:
            async with self._unary_slots:
                yield self._channel

    @asynccontextmanager
    async def _stream_channel(self) -> AsyncIterator[grpc.aio.Channel]:
        """Provide a channel for a long call. The leader limits both its connections and the streams on each."""
        counts = self._stream_counts
        channel = (
            next((each for each in counts if counts[each] < _STREAMS_PER_CHANNEL), None) or self._open_channel()
        )
        counts[channel] += 1
        try:
            yield channel
        finally:
            counts[channel] -= 1
            if not counts[channel]:
                del counts[channel]
                await channel.close()


async def _copy_requests(requests: AsyncIterator[bytes], upstream: Any) -> None:
    async for request in requests:
        await upstream.write(request)
    await upstream.done_writing()


def _forwarded_metadata(call: Call) -> list[tuple[str, str]]:
    return [
        *((key, value) for key, value in call.metadata if key in _COPIED_KEYS and isinstance(value, str)),
        *select_traceparent(call.metadata),
        (FORWARDED_CERTIFICATE_KEY, encode_forwarded_certificate(call.peer.certificate_pem)),
        (FORWARDED_FOR_KEY, peer_host(call.context)),
        (REQUEST_ID_KEY, call.request_id),
    ]


@cache
def _decoder(method: str) -> Callable[[bytes], Message]:
    return GetMessageClass(find_method(method).output_type).FromString


def _translate(error: grpc.aio.AioRpcError) -> Exception:
    """Return the leader's own error, or `RouteLost` if the connection failed."""
    if encoded := (error.trailing_metadata() or grpc.aio.Metadata()).get(STATUS_KEY):
        return LeaderError(Status.FromString(cast(bytes, encoded)))
    if error.code() in _TRANSPORT_CODES:
        return RouteLost()
    return LeaderError(Status(code=error.code().value[0], message=error.details() or ""))
