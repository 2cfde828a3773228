"""Schedules reads fairly, by running each as a `nodes.common.scheduling.read_scheduler.Reader` of its user.

A method is considered read-only if it declares ``idempotency_level = NO_SIDE_EFFECTS``, or if it streams responses
to a single request. Such a call waits for its turn each time it uses the engine. It is charged for all the time
during which it occupies the event loop, including the time to serialize its response. A call that does not use the
engine, or that fails before using it, waits for one turn at the end.

A call may wait for several seconds, so its credentials are checked again just before each response.
"""

import time
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import grpc
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message

from interbank.names import PeerKind
from nodes.common.scheduling.rate_limits import source_of
from nodes.common.scheduling.read_scheduler import (
    LOOKUP,
    QueueFull,
    Reader,
    ReadScheduler,
    current_reader,
    metered,
)
from nodes.rpc.clock_service import GET_TIME
from nodes.rpc.errors import RETRY_AFTER_S, ResourceExhausted, RpcError
from nodes.rpc.interceptors.base import Call, Interceptor, MethodHandler, Proceed, find_method

_PROXIED_WEIGHT = 1.5
"""The HTTP API needs about as long to convert a page as the gateway needs to read it, on a loop that payments use
too. At this weight it keeps up, so reads wait here, in fair order. A follower hides whether the API is behind it.
"""
_UNDECLARED_READS = (
    "/interbank.v1.AuditService/",
    "/interbank.v1.OperatorService/GetInDoubtStatus",
    "/interbank.v1.OperatorService/TracePayment",
    "/interbank.v1.FileService/RegisterFile",  # It writes one row, after up to 2,000 lookups.
)
"""Released without an ``idempotency_level``, which `buf breaking` does not allow to change."""


def is_read(method: str) -> bool:
    """Return whether calls to ``/package.Service/Method`` are scheduled as reads.

    GetTime is excluded, because waiting for a turn would distort the clock measurement.
    """
    if not method.startswith("/interbank.") or method == GET_TIME:
        return False
    descriptor = find_method(method)
    return (
        descriptor.GetOptions().idempotency_level == MethodOptions.NO_SIDE_EFFECTS
        or (descriptor.server_streaming and not descriptor.client_streaming)
        or method.startswith(_UNDECLARED_READS)
    )


class ReadsInterceptor(Interceptor):
    """Schedules read-only calls, and counts the calls that it rejects in ``rejections``.

    ``reauthenticate`` must raise `RpcError` if the call's credentials have been revoked.
    """

    def __init__(
        self,
        scheduler: ReadScheduler,
        reauthenticate: Callable[[Call], None],
        rejections: Counter[tuple[str, str]],
    ) -> None:
        super().__init__()
        self._scheduler = scheduler
        self._reauthenticate = reauthenticate
        self._rejections = rejections

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[MethodHandler | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> MethodHandler | None:
        """Wrap only the handlers of read-only methods, so that payments incur no overhead."""
        inner = await continuation(handler_call_details)
        if inner is None or not is_read(handler_call_details.method):
            return inner
        handler: Any = await super().intercept_service(continuation, handler_call_details)
        if not inner.response_streaming:  # gRPC serializes a single response after the interceptors have returned.
            handler.response_serializer = partial(_serialize, inner.response_serializer)
        return handler  # type: ignore[no-any-return]

    async def intercept(self, call: Call, proceed: Proceed) -> Message | None:
        """Run a call as a reader."""
        is_proxied = call.proxy is not None or call.authenticated_caller.identity.kind is PeerKind.API
        reader = Reader(self._scheduler, _owner_of(call), _PROXIED_WEIGHT if is_proxied else 1.0)
        current_reader.set(reader)
        call.response_hooks.insert(0, lambda _: self._reauthenticate(call))
        try:
            response = await metered(self._read(reader, call, proceed), reader.spend)
        except QueueFull as error:
            self._rejections[call.authenticated_caller.identity.path, "queued_reads"] += 1
            raise ResourceExhausted(str(error), retry_after_s=RETRY_AFTER_S) from None
        except RpcError:
            self._reauthenticate(call)  # Even NOT_FOUND reveals something.
            raise
        if response is not None:
            self._reauthenticate(call)
        return response

    async def _read(self, reader: Reader, call: Call, proceed: Proceed) -> Message | None:
        try:
            response = await proceed(call)
        except RpcError:  # Rejecting a large request takes time too.
            await _take_missing_turn(reader)
            raise
        await _take_missing_turn(reader)
        return response


async def _take_missing_turn(reader: Reader) -> None:
    if not reader.has_had_turn:
        reader.finish(await reader.wait_for_turn(LOOKUP), 0.0)


def _owner_of(call: Call) -> str:
    """Return the user, whichever session or API key is used, or else the certificate's identity."""
    caller = call.authenticated_caller
    if caller.principal:
        return caller.principal.user
    # Strangers share the console's identity.
    path = caller.identity.path
    return f"{path} at {source_of(caller.host)}" if caller.identity.is_console else f"the certificate of {path}"


def _serialize(serialize: Any, response: Message) -> bytes:
    started_s = time.perf_counter()
    encoded: bytes = serialize(response)
    if reader := current_reader.get():  # A follower only forwards the call.
        reader.spend(time.perf_counter() - started_s)
    return encoded
