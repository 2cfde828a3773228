"""ReplicaService: the leader runs the calls that its followers forward in batches."""

import asyncio
import contextvars
from collections.abc import AsyncIterator
from typing import NoReturn, cast

import grpc
from google.rpc.status_pb2 import Status

from interbank.v1 import replica_pb2 as pb
from interbank.v1 import replica_pb2_grpc
from nodes.common.batch_queue import BatchQueue
from nodes.common.tasks import cancel_all
from nodes.replica.forwarding import LeaderError
from nodes.rpc.context import Context, Metadata, current_caller
from nodes.rpc.errors import STATUS_KEY, PermissionDenied
from nodes.rpc.server import NodeServer


class ReplicaService(replica_pb2_grpc.ReplicaServiceServicer):
    """Implements replica.proto."""

    def __init__(self, server: NodeServer) -> None:
        self._server = server
        self._readers: set[asyncio.Task[None]] = set()

    def close_streams(self) -> None:
        """End the followers' streams, so that they repeat their calls at the next leader."""
        for reader in self._readers:
            reader.cancel()

    async def Forward(
        self, request_iterator: AsyncIterator[pb.ForwardRequest], context: Context
    ) -> AsyncIterator[pb.ForwardResponse]:
        """Run each call in a task of its own, and send the results in batches."""
        if current_caller().identity != self._server.tls.identity:
            raise PermissionDenied("only a replica of this node may forward calls to it")
        results: BatchQueue[pb.ForwardedResult | None] = BatchQueue()
        reader = asyncio.create_task(self._read(request_iterator, context, results))
        reader.add_done_callback(lambda _: results.put(None))
        self._readers.add(reader)
        try:
            yield pb.ForwardResponse()
            async for queued in results.batches():
                yield pb.ForwardResponse(results=[result for result in queued if result is not None])
                if reader.done():
                    return
        finally:
            self._readers.discard(reader)
            await cancel_all(reader)

    async def _read(
        self,
        requests: AsyncIterator[pb.ForwardRequest],
        context: Context,
        results: BatchQueue[pb.ForwardedResult | None],
    ) -> None:
        auth_context = context.auth_context()

        async def run(item: pb.ForwardedCall) -> None:
            metadata = list(zip(item.metadata[::2], item.metadata[1::2], strict=True))
            try:
                response = await self._server.call(
                    item.method, item.request, cast(Context, _BatchedContext(auth_context, metadata))
                )
                results.put(pb.ForwardedResult(number=item.number, response=response.SerializeToString()))
            except LeaderError as error:
                results.put(pb.ForwardedResult(number=item.number, status=error.to_status().SerializeToString()))

        async with asyncio.TaskGroup() as group:
            async for request in requests:
                for item in request.calls:
                    group.create_task(run(item), context=contextvars.Context())


class _BatchedContext:
    """The part of gRPC's context that interceptors and unary methods use, for a call that came in a batch."""

    def __init__(self, auth_context: object, metadata: Metadata) -> None:
        self.auth_context = lambda: auth_context
        self.invocation_metadata = lambda: metadata

    def peer(self) -> str:
        return ""

    def time_remaining(self) -> None:
        return None

    async def abort(self, code: grpc.StatusCode, message: str, trailing_metadata: Metadata) -> NoReturn:
        encoded = cast(bytes, dict(trailing_metadata).get(STATUS_KEY))
        raise LeaderError(Status.FromString(encoded) if encoded else Status(code=code.value[0], message=message))
