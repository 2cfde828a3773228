"""An asynchronous connection to the gateway, shared by many callers who each send their own credentials."""

import asyncio
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Literal

import grpc
from fastapi import Request

from interbank.deadlines import default_deadline_s
from interbank.errors import from_rpc_error, unpack_detail
from interbank.names import Identity, PeerKind
from interbank.resolver import resolve
from interbank.tls import Tls, dial
from interbank.v1 import passkey_pb2, proposal_pb2
from nodes.common.tasks import cancel_all
from nodes.http_server.problems import Problem
from nodes.rpc import bulk
from nodes.rpc.calls import StreamRequest, UnaryRequest, bind_method
from nodes.rpc.channels import is_unreachable

Metadata = tuple[tuple[str, str], ...]

_CALLS_PER_CHANNEL = 64
"""The gateway limits the concurrent streams on a connection. Without this lower limit, gRPC would queue a payment
behind long-running event streams."""
_UNUSED_S = 0.15
"""A channel that cannot connect is closed after this time without a call. Until then, its calls fail at once."""


class PasskeyPrompt(Problem):
    """Raised if the request must be repeated with the result of a WebAuthn ceremony.

    ``ceremony`` is the kind of ceremony, and ``options`` contains its options as JSON. A request that has
    already done a part of its work names the path that does the rest in ``resume_at``, and is repeated there.
    """

    def __init__(self, ceremony: Literal["get", "create"], options: str, resume_at: str = "") -> None:
        self.ceremony, self.options = ceremony, options
        detail = "this action requires your passkey, which works only in the console with JavaScript enabled"
        super().__init__(428, "passkey_required", detail, ceremony=ceremony, options=options, resume_at=resume_at)


class Proposed(Exception):
    """Raised if an operator's call was not executed because it is waiting for a second operator's approval.

    This is not a `ClientError`.
    """

    def __init__(self, proposal: proposal_pb2.Proposal) -> None:
        super().__init__(proposal.id)
        self.proposal = proposal


async def cancel_on_disconnect[Response](request: Request, call: Awaitable[Response]) -> Response:
    """Await ``call``, but cancel it and raise `Problem` if the HTTP client leaves. Read the body first."""
    task = asyncio.ensure_future(call)

    async def wait_for_disconnect() -> None:
        while (await request.receive())["type"] != "http.disconnect":
            pass

    watcher = asyncio.create_task(wait_for_disconnect())
    try:
        await asyncio.wait([task, watcher], return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            raise Problem(408, "request_timeout", "the connection was closed before the response was ready")
        return task.result()
    finally:
        await cancel_all(task, watcher)


class PooledChannel:
    """One gRPC channel to the gateway, and the number of its calls in progress."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel
        self.calls = 0
        self.drop_later: asyncio.TimerHandle | None = None

    def start(self, request: object, metadata: Metadata, timeout_s: float | None) -> Any:
        """Start the RPC that takes ``request``, and return gRPC's call object."""
        return bind_method(self.channel, type(request))(request, metadata=metadata, timeout=timeout_s)


class Gateway:
    """A pool of gRPC channels to the gateway at ``address``.

    The pool opens new channels when the address resolves differently, or when ``get_tls`` returns a new
    certificate.
    """

    def __init__(self, address: str, get_tls: Callable[[], Tls]) -> None:
        self._address = address
        self._get_tls = get_tls
        self._dialed_with: object = None
        self._pool: list[PooledChannel] = []
        self._closing: set[asyncio.Task[None]] = set()

    async def call[Response](
        self, request: UnaryRequest[Response], timeout_s: float | None = None, *, metadata: Metadata = ()
    ) -> Response:
        """Call the RPC that takes ``request``. Raises like `connect`.

        Without credentials in ``metadata``, the caller is this node itself. The default timeout suits a query, or
        a change that involves no bank.
        """
        timeout_s = timeout_s or default_deadline_s(request)
        response: Response
        with self.connect() as pooled:
            if bulk.needs_parts(request):
                response = await bulk.call(pooled.channel, request, timeout=timeout_s, metadata=metadata)
            else:
                response = await pooled.start(request, metadata, timeout_s)
        return response

    @contextmanager
    def stream[Response](
        self, request: StreamRequest[Response], timeout_s: float | None = None, *, metadata: Metadata = ()
    ) -> Iterator[AsyncIterable[Response]]:
        """Like `call`, for a stream of responses. It ends with the block, and has no timeout by default."""
        with self.connect() as pooled:
            call = pooled.start(request, metadata, timeout_s)
            try:
                yield call
            finally:
                call.cancel()

    @contextmanager
    def connect(self) -> Iterator[PooledChannel]:
        """Provide a channel for one call or stream.

        A gRPC error inside the block is raised as `ClientError`, `PasskeyPrompt` or `Proposed`.
        """
        try:
            with self.borrow() as pooled:
                yield pooled
        except grpc.RpcError as error:
            if challenge := unpack_detail(error, passkey_pb2.PasskeyChallenge):
                raise PasskeyPrompt("get", challenge.options) from None
            if proposal := unpack_detail(error, proposal_pb2.Proposal):
                raise Proposed(proposal) from None
            raise from_rpc_error(error) from None

    def is_current(self, pooled: PooledChannel) -> bool:
        """Return whether a channel uses the current certificate and addresses."""
        return (self._get_tls(), resolve(self._address)) == self._dialed_with and pooled in self._pool

    @contextmanager
    def borrow(self) -> Iterator[PooledChannel]:
        """Provide a channel like `connect`, but let gRPC errors propagate unchanged."""
        tls = self._get_tls()
        if (current := (tls, resolve(self._address))) != self._dialed_with:
            self._dialed_with, self._pool = current, []  # an old channel ends with its last call
        pooled = next((each for each in self._pool if each.calls < _CALLS_PER_CHANNEL), None)
        if pooled is None:
            pooled = PooledChannel(dial(self._address, tls, Identity(tls.identity.cluster, PeerKind.GATEWAY)))
            self._pool.append(pooled)
        if pooled.drop_later:
            pooled.drop_later.cancel()
        pooled.calls += 1
        try:
            yield pooled
        finally:
            pooled.calls -= 1
            if not pooled.calls and is_unreachable(pooled.channel):
                pooled.drop_later = asyncio.get_running_loop().call_later(_UNUSED_S, self._drop, pooled)

    def _drop(self, pooled: PooledChannel) -> None:
        if pooled in self._pool and is_unreachable(pooled.channel):
            self._pool.remove(pooled)
            task = asyncio.create_task(pooled.channel.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    async def aclose(self) -> None:
        """Close the channels, which cancels their calls."""
        await asyncio.gather(*(each.channel.close() for each in self._pool))
