"""Routes each call that a replica receives: to its own services if it is the leader, or else to the leader.

While there is no leader, calls wait for one. If there is a leader but this replica cannot reach it, calls fail at
once, so that the callers try another replica.

If the route to the leader is lost during a call, the outcome of the call is unknown. The call is retried on the
next route if its method declares an ``idempotency_level``, and if its request is one message. Otherwise it fails.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from typing import Any

from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message

from nodes.rpc.errors import RETRY_AFTER_S, RpcError, Unavailable
from nodes.rpc.interceptors.authentication import is_forwardable
from nodes.rpc.interceptors.base import Call, Interceptor, Proceed, find_method, require_decoded
from nodes.rpc.server import NodeServer

_LOCAL_SERVICES = ("/grpc.", "/interbank.v1.NodeService/", "/interbank.v1.CertificateService/")
_REPEAT_INTERVAL_S = 0.05
_CUT_OFF_RETRY_S = 0.05
"""Short, because the retry goes to another replica."""
_UNKNOWN_OUTCOME = (
    "the leader changed during the call, so its outcome is unknown; retry, and use the same payment ID if it was"
    " a payment"
)

ReadOwnFiles = Callable[[Any], Awaitable[Message]]
"""A method that reads this replica's own files. It takes a request and returns the response."""


class RouteLost(Exception):
    """The call may have reached the leader, but no response will come."""


class Route:
    """The route to one leader.

    ``forward`` sends a call to the leader, and may raise `RouteLost`. It is None if this replica is the leader.
    """

    def __init__(self, forward: Proceed | None = None) -> None:
        self.forward = forward
        self._scopes: dict[Call, asyncio.Timeout] = {}

    async def serve(self, call: Call, proceed: Proceed) -> Message | None:
        """Handle a call. Raises `RouteLost` if it is interrupted."""
        try:
            # A timeout without a deadline is a cancel scope, which `interrupt` can expire.
            async with asyncio.timeout(None) as self._scopes[call]:
                return await (self.forward or proceed)(call)
        except TimeoutError:
            if self._scopes[call].expired():
                raise RouteLost from None
            raise
        finally:
            del self._scopes[call]

    def interrupt(self, *, only_streams: bool = False) -> None:
        """Interrupt the calls in flight or, with ``only_streams``, only the streaming calls."""
        for call, scope in self._scopes.items():
            if (call.is_streaming or not only_streams) and not scope.expired():
                scope.reschedule(0)


class Router(Interceptor):
    """Routes calls, and holds each for up to ``hold_s`` seconds while there is no leader.

    ``server`` verifies the callers' certificates. ``own_files`` contains the methods that read this replica's own
    files. A follower runs such a method itself, after the leader has authorized the call.
    """

    def __init__(self, hold_s: float, server: NodeServer, own_files: Mapping[str, ReadOwnFiles]) -> None:
        super().__init__()
        self._own_files = own_files
        self.route: Route | None = None
        self._hold_s = hold_s
        self._server = server
        self.is_cut_off = False
        """Whether a leader is alive, but this replica cannot reach it."""
        self._changed = asyncio.Event()
        self._lost_at_s = -math.inf

    @property
    def expects_leader(self) -> bool:
        """Whether there is a route, or the route was lost so recently that calls should wait for a new one."""
        is_recent = time.monotonic() - self._lost_at_s < self._hold_s
        return self.route is not None or (is_recent and not self.is_cut_off)

    def set_cut_off(self, is_cut_off: bool) -> None:
        """Set `is_cut_off`. While it is true and there is no route, calls fail at once instead of waiting."""
        if is_cut_off != self.is_cut_off:
            self.is_cut_off = is_cut_off
            self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    @contextmanager
    def use(self, route: Route) -> Iterator[None]:
        """Send calls along ``route`` until the block ends, and then interrupt them."""
        self.route = route
        self._notify()
        try:
            yield
        finally:
            self.route, self._lost_at_s = None, time.monotonic()
            route.interrupt()

    async def intercept(self, call: Call, proceed: Proceed) -> Message | None:
        """Serve or forward a call. Health, reflection, status and certificate calls are always served locally."""
        if call.method.startswith(_LOCAL_SERVICES):
            return await proceed(call)
        deadline_s, may_have_run = time.monotonic() + self._hold_s, False
        is_repeatable = idempotency_of(call.method) and not call.is_in_parts  # The parts can be read only once.
        while True:
            try:
                route = self.route or await self._wait_for_route(deadline_s)
                if route.forward is not None:
                    self._require_forwardable(call)
                response = await route.serve(call, proceed)
                read = self._own_files.get(call.method) if route.forward else None
                return await read(require_decoded(call.request)) if read else response
            except RouteLost:
                if not is_repeatable or time.monotonic() > deadline_s:
                    raise Unavailable(_UNKNOWN_OUTCOME) from None
                may_have_run = idempotency_of(call.method) == MethodOptions.IDEMPOTENT
                await asyncio.sleep(_REPEAT_INTERVAL_S)
            except RpcError:
                # The caller would conclude that nothing happened, because it knows of only one attempt.
                if may_have_run:
                    raise Unavailable(_UNKNOWN_OUTCOME) from None
                raise

    async def _wait_for_route(self, deadline_s: float) -> Route:
        try:
            async with asyncio.timeout(deadline_s - time.monotonic()):
                while self.route is None:
                    if self.is_cut_off:
                        raise Unavailable("this replica cannot reach its leader", retry_after_s=_CUT_OFF_RETRY_S)
                    await self._changed.wait()
        except TimeoutError:
            raise Unavailable(
                "no replica is the leader at the moment; retry later", retry_after_s=RETRY_AFTER_S
            ) from None
        return self.route

    def _require_forwardable(self, call: Call) -> None:
        """Allow a single hop. Two-phase commit takes none: the gateway dials the leader of each bank."""
        caller = self._server.verify_certificate(call)
        sender = (call.proxy or call.peer).identity
        if not is_forwardable(caller, call.method) or sender == self._server.tls.identity:
            raise Unavailable("this replica is not the leader", retry_after_s=RETRY_AFTER_S)


@cache
def idempotency_of(method: str) -> int:
    """Return the ``idempotency_level`` that a method declares, or 0."""
    return find_method(method).GetOptions().idempotency_level
