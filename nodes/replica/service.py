"""ReplicaService, with which the leader runs the calls that followers and the HTTP API forward in batches.

Payments take a fast path. The leader checks each payment's certificate, session and limits directly, as the
interceptors would, and starts all payments of a batch together. The forwarding process has already written the
payment's line in its request log. Any other call, and any payment that fails a check, passes through all the
interceptors in its own task, so that errors and denials are reported in one place.
"""

import asyncio
import contextvars
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import NoReturn, Protocol, cast

import grpc
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import DecodeError, Message
from google.rpc.status_pb2 import Status

from interbank.names import PeerKind
from interbank.v1 import replica_pb2 as pb
from interbank.v1 import replica_pb2_grpc
from interbank.v1.payment_pb2 import PayRequest
from nodes.common.scheduling.batch_queue import BatchQueue
from nodes.common.tasks import cancel_all
from nodes.core.models import Transaction
from nodes.replica.router import idempotency_of
from nodes.rpc.call_batcher import PAY
from nodes.rpc.context import Caller, Context, Metadata
from nodes.rpc.errors import (
    STATUS_KEY,
    InvalidArgument,
    LeaderError,
    PermissionDenied,
    ResourceExhausted,
    RpcError,
)
from nodes.rpc.interceptors.base import Call, current_call, find_method
from nodes.rpc.server import NodeServer
from nodes.security.tls import Peer

_UNSENT_MAX = 8192
"""With this many calls in flight or with unread results, a stream is not read."""

Finish = Callable[[Message | RpcError], None]


class BatchedPayments(Protocol):
    """The Pay method, split into a validation step and a step that starts a whole batch."""

    def parse_payment(self, request: PayRequest, caller: Caller) -> Transaction:
        """Validate a request and return its transaction, without changing any state. Raises `RpcError`."""

    def start_payments(self, payments: Sequence[tuple[Transaction, PayRequest, Caller, Finish]]) -> None:
        """Start a batch of payments. Each payment's `Finish` callback is later called with its response."""


class ReplicaService(replica_pb2_grpc.ReplicaServiceServicer):
    """Implements replica.proto. Payments take the fast path only while ``payments`` is set."""

    def __init__(self, server: NodeServer) -> None:
        self.payments: BatchedPayments | None = None
        self._server = server
        self._readers: set[asyncio.Task[None]] = set()

    def close_streams(self) -> None:
        """Close each stream once its calls in flight have finished. The sender retries later calls elsewhere."""
        for reader in self._readers:
            reader.cancel()

    async def Forward(
        self, request_iterator: AsyncIterator[pb.ForwardRequest], context: Context
    ) -> AsyncIterator[pb.ForwardResponse]:
        """Run the calls, and send their results in batches."""
        # Not the connection's certificate: a follower passes the API's stream on, and must not lend it its rights.
        sender, own = current_call.get().peer, self._server.tls.identity
        is_api = sender.identity is not None and sender.identity.kind is PeerKind.API
        if sender.identity != own and not (is_api and own.kind is PeerKind.GATEWAY):
            raise PermissionDenied("only a replica of this node, or the gateway's API, may forward calls to it")
        stream = _Stream(self._server, sender)
        reader = asyncio.create_task(self._read(request_iterator, stream))
        reader.add_done_callback(lambda _: stream.results.put(None))
        self._readers.add(reader)
        try:
            yield pb.ForwardResponse()
            async for queued in stream.results.batches():
                if results := [result for result in queued if result is not None]:
                    yield pb.ForwardResponse(results=results)
                stream.count_sent(len(results))
                if reader.done() and not reader.cancelled():
                    reader.result()
                if reader.done() and not stream.unsent:
                    return
        finally:
            self._readers.discard(reader)
            stream.release_limits()
            await cancel_all(reader, *stream.tasks)

    async def _read(self, requests: AsyncIterator[pb.ForwardRequest], stream: _Stream) -> None:
        async for request in requests:
            stream.start(request.calls, self.payments)
            await stream.has_room.wait()


class _Stream:
    """The calls that ``sender`` forwards on one stream."""

    def __init__(self, server: NodeServer, sender: Peer) -> None:
        self.results: BatchQueue[pb.ForwardedResult | None] = BatchQueue()
        self.tasks: set[asyncio.Task[None]] = set()
        self.unsent = 0
        self.has_room = asyncio.Event()
        self.has_room.set()
        self._server = server
        self._sender = sender
        self._limit_keys: dict[Call, str] = {}
        """The limit key of each payment in flight that took the fast path."""

    def start(self, items: Sequence[pb.ForwardedCall], payments: BatchedPayments | None) -> None:
        """Start a batch. Raises `InvalidArgument`, and starts nothing, if it is malformed."""
        if any(len(item.metadata) % 2 for item in items) or not all(
            map(_is_batchable, {each.method for each in items})
        ):
            raise InvalidArgument(
                "a batch may contain only idempotent unary calls, and each metadata key must have a value"
            )
        self.unsent += len(items)
        if self.unsent >= _UNSENT_MAX:
            self.has_room.clear()
        accepted = []
        for item in items:
            flat = iter(item.metadata)
            metadata = list(zip(flat, flat, strict=True))
            context = cast(Context, _BatchedContext(self._sender, metadata))
            try:
                if payments and item.method == PAY:
                    request = PayRequest.FromString(item.request)
                    call = Call(PAY, context, self._sender, metadata, False, request, None)
                    self._server.authorize(call)
                    payment = payments.parse_payment(request, caller := call.authenticated_caller)
                    self._limit_keys[call] = self._server.limits.acquire(call)
                    accepted.append((payment, request, caller, partial(self._finish, item.number, call)))
                    continue
            except ResourceExhausted as error:  # the limits have counted it
                self._finish(item.number, None, error)
                continue
            except RpcError, DecodeError:
                pass
            self.tasks.add(task := asyncio.create_task(self._run(item, context), context=contextvars.Context()))
            task.add_done_callback(self.tasks.discard)
        if payments and accepted:
            payments.start_payments(accepted)

    def count_sent(self, count: int) -> None:
        """Note that this many results have been sent."""
        self.unsent -= count
        if self.unsent < _UNSENT_MAX:
            self.has_room.set()

    def release_limits(self) -> None:
        """Count the payments in flight as ended, because after a lost lease they are never answered."""
        while self._limit_keys:
            self._server.limits.release(self._limit_keys.popitem()[1])

    async def _run(self, item: pb.ForwardedCall, context: Context) -> None:
        try:
            self._finish(item.number, None, await self._server.call(item.method, item.request, context))
        except RpcError as error:
            self._finish(item.number, None, error)

    def _finish(self, number: int, call: Call | None, outcome: Message | RpcError) -> None:
        if call is not None:
            self._server.limits.release(self._limit_keys.pop(call, ""))
        if isinstance(outcome, RpcError):
            self.results.put(pb.ForwardedResult(number=number, status=outcome.to_status().SerializeToString()))
        else:
            self.results.put(pb.ForwardedResult(number=number, response=outcome.SerializeToString()))


def _is_batchable(method: str) -> bool:
    try:
        descriptor = find_method(method)
    except KeyError, TypeError:
        return False
    # The pool finds a method under several spellings, of which only one has an access rule.
    is_unary = not (descriptor.client_streaming or descriptor.server_streaming)
    is_exact = method == f"/{descriptor.containing_service.full_name}/{descriptor.name}"
    return is_unary and is_exact and idempotency_of(method) == MethodOptions.IDEMPOTENT


class _BatchedContext:
    """The part of gRPC's context that interceptors and unary methods use, for a call that came in a batch."""

    def __init__(self, sender: Peer, metadata: Metadata) -> None:
        self._sender, self._metadata = sender, metadata

    def auth_context(self) -> dict[str, list[bytes]]:
        return {"peer_spiffe_id": [self._sender.uri.encode()], "x509_pem_cert": [self._sender.certificate_pem]}

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    def peer(self) -> str:
        return ""

    def time_remaining(self) -> None:
        return None

    async def abort(self, code: grpc.StatusCode, message: str, trailing_metadata: Metadata) -> NoReturn:
        encoded = cast(bytes, dict(trailing_metadata).get(STATUS_KEY))
        raise LeaderError(Status.FromString(encoded) if encoded else Status(code=code.value[0], message=message))
