"""Sends staff's bulk requests, such as a bank statement, in parts.

gRPC buffers a message before the caller is known, so the gateway's limit on a message must stay small. A larger
request is therefore sent on the same method as a stream of byte strings, which together are its encoding. The
metadata `SIZE_KEY` announces their total size. The gateway reads none of them until it has authorized the call
(`nodes.rpc.interceptors.bulk`), and signals that with its initial metadata, like HTTP's "100 Continue".
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Any

from google.protobuf.message_factory import GetMessageClass

from interbank.connection import REQUEST_ID_KEY
from nodes.rpc.calls import find_method, method_path
from nodes.rpc.errors import InvalidArgument

BULK_METHODS = (
    "/interbank.v1.AdminService/ImportUsers",
    "/interbank.v1.AdminService/OffboardUsers",
    "/interbank.v1.AdminService/PreviewOffboarding",
    "/interbank.v1.AdminService/PreviewUserImport",
    "/interbank.v1.BankStatementService/",
    "/interbank.v1.FundingService/PreviewBatch",
    "/interbank.v1.FundingService/RunBatch",
    "/interbank.v1.PayoutService/ResolveDebits",
)
"""The methods, or whole services, that take a file or a long list. Only staff may call them.

A second operator accepts a whole file at once, so the caller cannot split it into several requests.
"""
PART_BYTES_MAX = 1024 * 1024
"""The size of the largest gRPC message that the gateway receives."""
PART_WAIT_S = 60
"""How long the gateway waits for the next part."""
SIZE_KEY = "x-request-bytes"


def needs_parts(request: Any) -> bool:
    """Return whether ``request`` is a bulk request that does not fit into one message."""
    request_type: Any = type(request)
    return method_path(find_method(request_type)).startswith(BULK_METHODS) and request.ByteSize() > PART_BYTES_MAX


def call_blocking(channel: Any, request: Any, *, timeout: float, metadata: Any = ()) -> Any:
    """Send a request in parts on a blocking channel, and return the response. Raises `grpc.RpcError`."""
    encoded = request.SerializeToString()
    metadata = *metadata, (SIZE_KEY, str(len(encoded)))
    return _bind(channel, request)(_split(encoded), timeout=timeout, metadata=metadata)


async def call(channel: Any, request: Any, *, timeout: float, metadata: Any = ()) -> Any:  # noqa: ASYNC109 - gRPC's
    """Like `call_blocking`, on an asyncio channel."""
    encoded = request.SerializeToString()

    async def parts() -> AsyncIterator[bytes]:
        for part in _split(encoded):
            yield part

    metadata = *metadata, (SIZE_KEY, str(len(encoded)))
    return await send_parts(_bind(channel, request)(timeout=timeout, metadata=metadata), parts())


async def send_parts(
    started: Any, parts: AsyncIterable[bytes], on_admission: Callable[[], Awaitable[None]] | None = None
) -> Any:
    """Write ``parts`` to a call that has been ``started``, once it is admitted, and return the response."""
    try:
        # A write to a call that has been refused would hide the refusal.
        if REQUEST_ID_KEY in await started.initial_metadata():
            if on_admission:
                await on_admission()
            with suppress(asyncio.InvalidStateError):  # The call has ended, and its status says why.
                async for part in parts:
                    await started.write(part)
                await started.done_writing()
        return await started
    finally:
        started.cancel()


async def receive_parts(parts: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
    """Yield the parts of a call. Raises `InvalidArgument` if they stop coming."""
    while True:
        try:
            async with asyncio.timeout(PART_WAIT_S):
                part = await anext(parts, None)
        except TimeoutError:
            raise InvalidArgument(
                f"no part of the request has arrived for {PART_WAIT_S} seconds: send it again"
            ) from None
        if part is None:
            return
        yield part


def _bind(channel: Any, request: Any) -> Any:
    request_type: Any = type(request)
    method = find_method(request_type)
    return channel.stream_unary(method_path(method), None, GetMessageClass(method.output_type).FromString)


def _split(encoded: bytes) -> Iterator[bytes]:
    for start in range(0, len(encoded), PART_BYTES_MAX):
        yield encoded[start : start + PART_BYTES_MAX]
