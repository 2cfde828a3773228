"""The sending end of a Forward stream (replica.proto). Batching saves the leader gRPC's per-call overhead."""

import asyncio
import itertools
from collections.abc import Callable, Iterable
from contextlib import suppress

import grpc

from interbank.connection import REQUEST_BYTES_MAX
from interbank.v1 import replica_pb2 as pb
from interbank.v1 import replica_pb2_grpc
from nodes.common.scheduling.batch_queue import BatchQueue
from nodes.common.scheduling.commit_delay import CommitDelay

PAY = "/interbank.v1.PaymentService/Pay"
_CALL_BYTES_MAX = 8 * 1024
_NAGLE_CALLS_MIN = 6
_NAGLE_PER_CALL_S = 0.0004
_NAGLE_MAX_S = 0.025


class StreamLost(Exception):
    """The call may have reached the leader, but no result will come."""


class CallBatcher:
    """One Forward stream on ``channel``. Await `open`, and then keep `run` running while making calls."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._stream = replica_pb2_grpc.ReplicaServiceStub(channel).Forward()
        self._numbers = itertools.count()
        self._queue: BatchQueue[tuple[pb.ForwardedCall, Callable[[], bool]] | None] = BatchQueue()
        """None follows the last call."""
        self._delay = CommitDelay(self._queue)
        self._results: dict[int, asyncio.Future[pb.ForwardedResult | None]] = {}
        self._answered = asyncio.Event()
        """Whether a result has arrived since the last batch was sent."""
        self._answered.set()
        self.is_open = False
        """Whether `call` may be used."""

    async def open(self) -> bool:
        """Return whether the stream has reached a leader. Raises `grpc.aio.AioRpcError`."""
        self.is_open = await self._stream.read() is not grpc.aio.EOF
        return self.is_open

    def close(self) -> None:
        """Stop accepting calls, and make `run` return once the calls in flight have their results."""
        self.is_open = False
        self._queue.put(None)

    async def run(self) -> None:
        """Exchange batches until the stream ends. Raises `grpc.aio.AioRpcError` if it fails."""
        writer = asyncio.create_task(self._write())
        try:
            while isinstance(response := await self._stream.read(), pb.ForwardResponse):
                self._answered.set()
                for result in response.results:
                    self._complete(result.number, result)
        finally:
            self.is_open = False
            writer.cancel()
            self._stream.cancel()
            for number in self._results:
                self._complete(number, None)

    async def call(
        self,
        method: str,
        metadata: Iterable[tuple[str, str]],
        request: bytes,
        is_expired: Callable[[], bool] = lambda: False,
    ) -> pb.ForwardedResult | None:
        """Send an idempotent unary call in a batch, and return its result. Raises `StreamLost`.

        If the call is too large or the stream is not open, this returns None without sending it, and the caller
        must make the call individually. A call is also dropped if it is cancelled, or if ``is_expired`` returns
        true, before its batch is written.
        """
        flat, number = itertools.chain.from_iterable(metadata), next(self._numbers)
        item = pb.ForwardedCall(number=number, method=method, metadata=flat, request=request)
        if not self.is_open or item.ByteSize() > _CALL_BYTES_MAX:
            return None
        future: asyncio.Future[pb.ForwardedResult | None] = asyncio.get_running_loop().create_future()
        self._results[number] = future
        self._queue.put((item, is_expired))
        self._delay.call_started()
        try:
            if (result := await future) is None:
                raise StreamLost
            return result
        finally:
            self._delay.call_ended()
            del self._results[number]

    def _complete(self, number: int, result: pb.ForwardedResult | None) -> None:
        if (future := self._results.get(number)) is not None and not future.done():
            future.set_result(result)

    async def _wait_for_more(self) -> None:
        """Let a batch grow while the leader works on the last (Nagle's algorithm): each costs it two commits.

        The wait is short, because the last batch may be waiting for a slow bank.
        """
        if len(self._results) >= _NAGLE_CALLS_MIN and not self._answered.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(min(len(self._results) * _NAGLE_PER_CALL_S, _NAGLE_MAX_S)):
                    await self._answered.wait()
        await self._delay.wait()

    async def _write(self) -> None:
        # Writing to a stream that has ended raises these, and `run` learns why from reading.
        with suppress(grpc.aio.BaseError, grpc.aio.AioRpcError, asyncio.InvalidStateError):
            async for queued in self._queue.batches(self._wait_for_more):
                request, size = pb.ForwardRequest(), 0
                for item, is_expired in filter(None, queued):
                    # This process may have been paused, and the caller may since have been told NOT_FOUND.
                    if item.number not in self._results or is_expired():
                        continue
                    request.calls.append(item)
                    size += item.ByteSize()
                    if size > REQUEST_BYTES_MAX - 2 * _CALL_BYTES_MAX:
                        await self._stream.write(request)
                        request, size = pb.ForwardRequest(), 0
                if size:
                    self._answered.clear()
                    await self._stream.write(request)
                if queued[-1] is None:
                    await self._stream.done_writing()
