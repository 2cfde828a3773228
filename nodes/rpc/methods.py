"""Chooses the handler of each call. gRPC asks for it when the metadata is there; the request may never come.

A handler for a single request is only called once the request has arrived. Until then nobody knows who opened the
call. When many calls lack a request, other handlers are used: they are called at once, and wait for it themselves.
"""

import asyncio
import random
from collections.abc import Mapping
from typing import Any
from weakref import WeakValueDictionary

import grpc

from nodes.common.gc_tuning import Sweeper, collect_soon
from nodes.rpc.errors import RpcError, tell_refusal
from nodes.rpc.floods.capacity import Capacity
from nodes.rpc.floods.guard import FloodGuard
from nodes.rpc.floods.pace import Places
from nodes.rpc.types import Context
from nodes.security.tls import read_peer
from nodes.telemetry.logs import EventLog, shorten

METADATA_BYTES_MAX = 16 * 1024
"""Limit for the names and values of a call's metadata."""
_REQUEST_WITHIN_S = 10.0
_UNASKED_EACH_MAX = 500
"""Used while many calls lack a request: how soon it must come, and how many such calls a certificate may have."""
_READ_AT_ONCE = 4
"""Requests of one connection, meanwhile. gRPC lets 4 MiB arrive of one that is read, and 256 KiB of others."""


class Methods(grpc.GenericRpcHandler):
    """The methods of one server, by ``/package.Service/Method``. All others are UNIMPLEMENTED."""

    def __init__(self, handlers: Mapping[str, Any], floods: FloodGuard, log: EventLog) -> None:
        self._handlers = handlers
        self._floods = floods
        self._log = log
        self._sweeper = Sweeper()
        # One limit for each certificate, none in total: a full total would make innocent callers count as
        # wasteful.
        self._unasked = Capacity("calls without a request", None, _UNASKED_EACH_MAX)
        self._reading = WeakValueDictionary[str, Places]()
        self._early = {method: self._call_early(method, handler) for method, handler in handlers.items()}
        not_found = RpcError(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
        self._unknown = self._refuse_early("unknown", not_found)

    def service(self, handler_call_details: Any) -> Any:
        """Return the handler of a call, or None."""
        self._sweeper.called()
        method = handler_call_details.method
        size = sum(len(name) + len(value) for name, value in handler_call_details.invocation_metadata)
        if size > METADATA_BYTES_MAX:
            return self._refuse_metadata(shorten(method), size)
        if self._floods.opened(size):
            return self._early.get(method, self._unknown)
        return self._handlers.get(method)

    def _call_early(self, method: str, handler: Any) -> Any:
        """Return an equivalent of ``handler`` that identifies the caller before the request arrives.

        This costs each call one more step.
        """
        if handler.request_streaming:
            return handler

        async def begin(_: object, context: Context) -> None:
            self._floods.known(context)
            try:
                asked = await self._wait_for_request(method, context)
            except RpcError as refusal:
                self._floods.charge(method, context)
                await tell_refusal(context, refusal)
            if handler.response_streaming:
                await handler.unary_stream(asked, context)
            else:
                await context.write(await handler.unary_unary(asked, context))

        return grpc.stream_stream_rpc_method_handler(
            begin, handler.request_deserializer, handler.response_serializer
        )

    async def _wait_for_request(self, method: str, context: Context) -> Any:
        """Return the request; raises `RpcError` if none comes, or the caller is cut off."""
        peer = read_peer(context.auth_context())
        if refusal := self._floods.turn_away(context, peer):
            raise refusal
        self._unasked.take(peer.holder)
        # With jitter: refusing 500 calls in the same moment would hold up all others for a tenth of a second.
        within_s = _REQUEST_WITHIN_S * random.uniform(0.7, 1.0)  # noqa: S311 - jitter, not a secret
        try:
            reading = self._reading.setdefault(context.peer(), Places(_READ_AT_ONCE))
            async with asyncio.timeout(within_s), reading.hold(peer.holder):
                asked: Any = await context.read()
        except TimeoutError as error:
            said = f"the call's request did not arrive within {within_s:.1f} s"
            raise RpcError(grpc.StatusCode.DEADLINE_EXCEEDED, said) from error
        except asyncio.CancelledError:
            self._floods.charge(method, context)
            raise
        finally:
            self._unasked.give_back(peer.holder)
        if asked is grpc.aio.EOF:
            raise RpcError(grpc.StatusCode.INVALID_ARGUMENT, "the call has no request")
        return asked

    def _refuse_early(self, method: str, refusal: RpcError, size: int | None = None) -> Any:
        """Return a handler that refuses without a request. Each call counts as cancelled, or by its ``size``."""

        async def begin(_: object, context: Context) -> None:
            self._floods.charge(method, context, size)
            await tell_refusal(context, refusal)

        return grpc.stream_stream_rpc_method_handler(begin)

    def _refuse_metadata(self, method: str, size: int) -> Any:
        """Return a handler that refuses a call whose metadata is too large. gRPC has read it by now."""
        collect_soon()  # gRPC leaves the metadata to it
        said = f"the call's metadata has {size} bytes, but at most {METADATA_BYTES_MAX} are allowed"
        self._log.warning("metadata_refused", rpc=method, details=said)
        refusal = RpcError(grpc.StatusCode.RESOURCE_EXHAUSTED, said)
        return self._refuse_early(method, refusal, size)
