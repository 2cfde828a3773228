"""The batcher of the asyncio client, which sends concurrent payments on one `PayMany` stream.

A single payment is sent immediately. Payments requested while a message is being written form the next message,
so batches grow with the load. Each caller gets its own result or error. A new payment is refused if it would wait
for more than half of its time (`interbank.backlog`).

If the stream breaks, the outcome of the payments in flight is unknown. Queued payments are sent on the next
stream, and fail only if the gateway cannot be reached.
"""

import asyncio
from bisect import bisect_right
from itertools import accumulate

import grpc

from interbank.async_connection import AsyncConnection, PaymentStream, is_task_cancelled
from interbank.backlog import Overloaded, Throughput
from interbank.connection import BATCH_MAX, REQUEST_BYTES_MAX, REQUEST_ID_KEY
from interbank.errors import (
    STREAM_REJECTIONS,
    Cancelled,
    ClientError,
    DeadlineExceeded,
    NotStarted,
    OutcomeUnknown,
    TlsError,
    Unauthenticated,
    Unavailable,
    from_rpc_error,
)
from interbank.models import PaymentOrder, PaymentResult, answer_from_proto
from interbank.request_builders import batched_size
from interbank.session import Session, SessionState
from interbank.v1 import payment_pb2 as pb

_EXPIRY_INTERVAL_S = 0.1
_IDLE_S = 0.2
"""An idle stream is closed after this time: the gateway allows few, and a program may have many clients."""
_CANCEL_GRACE_S = 0.01
"""gRPC delivers events of a cancelled call for a moment. If its loop has ended, the next prints a traceback."""


class _PendingCall:
    """A payment without a result yet, and the callers that wait for it."""

    __slots__ = ("callers", "deadline", "is_sent", "message", "request", "size")

    def __init__(self, request: PaymentOrder) -> None:
        self.request = request
        self.message = request.to_proto()
        self.size = batched_size(self.message)
        self.callers: list[asyncio.Future[PaymentResult]] = []
        self.deadline = 0.0
        self.is_sent = False

    def resolve(self, result: PaymentResult | ClientError) -> None:
        for caller in self.callers:
            if not caller.done():
                if isinstance(result, ClientError):
                    caller.set_exception(result.for_payment(self.request.payment_id))
                else:
                    caller.set_result(result)
        self.callers = []


class Batcher:
    """Tracks one client's payments that have no result yet, and runs the task that streams them to the gateway."""

    def __init__(self, connection: AsyncConnection, session: SessionState) -> None:
        self._connection = connection
        self._session = session
        self.reset()

    def reset(self) -> None:
        """Discard the pending payments and the task that belonged to an event loop that has been closed."""
        self._is_session_untried = False
        self._pending: dict[str, _PendingCall] = {}
        self._queue: list[_PendingCall] = []
        self._has_queued = asyncio.Event()
        self._stream_task: asyncio.Task[None] | None = None
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._throughput = Throughput()

    def submit(
        self, request: PaymentOrder, timeout_s: float, loop: asyncio.AbstractEventLoop, total_s: float = 0.0
    ) -> asyncio.Future[PaymentResult]:
        """Queue a payment unless it is already pending, and return a future for its result or its `ClientError`.

        The wait behind other payments may extend ``timeout_s`` up to ``total_s``. Raises `Overloaded`, or
        `NotStarted` if a different payment with the same ID is pending.
        """
        total_s = max(total_s, timeout_s)  # may raise TypeError, so it precedes queuing
        needed_s = 2 * self._throughput.estimate_wait_s(len(self._pending))
        deadline = loop.time() + min(total_s, timeout_s + needed_s)
        pending = self._pending.get(request.payment_id)
        if pending is None:
            if needed_s > max(0.0, total_s):
                raise Overloaded
            pending = self._enqueue(request)
        elif pending.request != request:
            # `IdempotencyConflict` would be final, but the other payment may never start.
            raise NotStarted(
                "a different payment with this ID is in flight: use a new ID, or wait for its outcome"
            )
        caller: asyncio.Future[PaymentResult] = loop.create_future()
        pending.callers.append(caller)
        pending.deadline = max(pending.deadline, deadline)
        if self._expiry_timer is None:
            self._throughput = Throughput()
            self._expiry_timer = loop.call_later(_EXPIRY_INTERVAL_S, self._expire_pending)
        return caller

    def withdraw(self, payment_id: str, caller: asyncio.Future[PaymentResult]) -> None:
        """Remove a cancelled caller. Also remove its payment if the payment is unsent and has no other caller."""
        pending = self._pending.get(payment_id)
        if pending is not None and caller in pending.callers:
            pending.callers.remove(caller)
            if not pending.callers and not pending.is_sent:
                del self._pending[payment_id]

    # Pending payments

    def _enqueue(self, request: PaymentOrder) -> _PendingCall:
        pending = _PendingCall(request)
        self._pending[request.payment_id] = pending
        self._queue.append(pending)
        self._has_queued.set()
        if self._stream_task is None or self._stream_task.done():
            self._stream_task = asyncio.create_task(self._run_streams())
        return pending

    def _resolve(self, payment_id: str, result: PaymentResult | ClientError) -> None:
        pending = self._pending.pop(payment_id, None)
        if pending is not None:
            pending.resolve(result)

    def _expire_pending(self) -> None:
        """Fail payments past their deadline. Sent ones keep their id reserved until their result arrives."""
        loop = asyncio.get_running_loop()
        self._expiry_timer = loop.call_later(_EXPIRY_INTERVAL_S, self._expire_pending) if self._pending else None
        self._connection.refresh_channel()
        now = loop.time()
        self._throughput.sample(now, len(self._pending))
        for pending in [pending for pending in self._pending.values() if pending.deadline <= now]:
            pending.resolve(DeadlineExceeded(f"the gateway did not respond in time at {self._connection.address}"))
            if not pending.is_sent:
                del self._pending[pending.request.payment_id]

    def _fail_pending(self, error: ClientError) -> None:
        """Fail the payments that were sent on a stream that has ended, or all queued ones if none was sent."""
        was_used = self._has_in_flight()
        for payment_id, pending in list(self._pending.items()):
            if pending.is_sent and not isinstance(error, STREAM_REJECTIONS):
                self._resolve(payment_id, OutcomeUnknown(f"the stream broke before the result arrived: {error}"))
            elif pending.is_sent or not was_used:
                self._resolve(payment_id, error)
        self._queue = list(self._pending.values())
        if not self._queue:
            self._has_queued.clear()

    def _has_in_flight(self) -> bool:
        return any(pending.is_sent for pending in self._pending.values())

    # The stream

    async def _run_streams(self) -> None:
        """Open one stream after another for as long as payments are queued."""
        while self._has_queued.is_set():
            self._connection.refresh_channel()
            # A channel closes with its last reference, and other tasks may switch to a new one.
            tls, session, channel = self._connection.tls, self._session.current, self._connection.channel
            stream = self._connection.stream = self._connection.stubs.payments.PayMany(metadata=session.metadata)
            self._is_stream_suspect = False
            sender = asyncio.create_task(self._send(stream, channel))
            try:
                await self._receive(stream)
                if sender.done() and not self._has_in_flight():
                    continue  # closed because it was idle
                error: ClientError = OutcomeUnknown("the gateway closed the stream before it sent the result")
            except grpc.aio.AioRpcError as failure:
                error = from_rpc_error(failure, address=self._connection.address)
            except asyncio.CancelledError:
                if is_task_cancelled():
                    stream.cancel()
                    await asyncio.sleep(_CANCEL_GRACE_S)
                    raise
                error = TlsError("the gateway's certificate was revoked")
            finally:
                stream.cancel()
                self._connection.stream = None
                await _cancel_task(sender)
            if (
                isinstance(error, TlsError)
                and self._connection.reload_certificate(tls)
                and not self._has_in_flight()
            ):
                continue
            may_renew = self._session.current.password and not self._is_session_untried
            if isinstance(error, Unauthenticated) and may_renew:
                await self._renew_and_requeue(session)
            else:
                self._is_session_untried = False
                self._fail_pending(error)

    async def _send(self, stream: PaymentStream, channel: grpc.aio.Channel) -> None:
        """Send the queued payments in batches until the stream is idle or its ``channel`` is replaced."""
        # gRPC reports a write to a rejected stream as an internal error, which would hide the rejection.
        if not any(key == REQUEST_ID_KEY for key, _ in await stream.initial_metadata()):
            return
        while await self._wait_for_queue() and self._connection.channel is channel and not self._is_stream_suspect:
            sizes = list(accumulate(pending.size for pending in self._queue[:BATCH_MAX]))
            count = bisect_right(sizes, REQUEST_BYTES_MAX)
            batch = [pending for pending in self._queue[:count] if pending.callers]
            del self._queue[:count]
            if not self._queue:
                self._has_queued.clear()
            for pending in batch:
                pending.is_sent = True
            if batch:
                await stream.write(pb.PayManyRequest(payments=[pending.message for pending in batch]))
        await stream.done_writing()

    async def _wait_for_queue(self) -> bool:
        """Wait until a payment is queued; return False once the stream is idle with nothing in flight."""
        while not self._has_queued.is_set():
            try:
                async with asyncio.timeout(_IDLE_S):
                    await self._has_queued.wait()
            except TimeoutError:
                if not self._pending:
                    return False
        return True

    async def _receive(self, stream: PaymentStream) -> None:
        while isinstance(response := await stream.read(), pb.PayManyResponse):
            self._is_session_untried = False
            self._throughput.results += len(response.results)
            for result in response.results:
                if (pending := self._pending.pop(result.payment_id, None)) is not None:
                    pending.resolve(answer := answer_from_proto(result, pending.request))
                    # Its replica may have lost the leader. A new stream goes to one that is ready.
                    if isinstance(answer, Unavailable) and self._connection.target.is_replicated:
                        self._is_stream_suspect = True

    async def close_stream(self) -> None:
        """End the stream, and fail every pending payment with `Cancelled`."""
        # A stream that is opened during the wait would still use the old session, hence the loop.
        while self._stream_task is not None and not self._stream_task.done():
            await _cancel_task(self._stream_task)
        self._stream_task = None  # its error refers to this batcher, and the cycle would keep the channel open
        for payment_id in list(self._pending):
            self._resolve(payment_id, Cancelled("the client was closed, or its session ended"))

    async def _renew_and_requeue(self, expired: Session) -> None:
        """Renew the session, and queue the payments that the gateway rejected because it had expired."""
        try:
            await self._connection.renew_session(expired)
        except ClientError as error:
            self._fail_pending(error)
            return
        self._is_session_untried = True  # if it is rejected as well, the payments fail
        self._pending = {payment_id: pending for payment_id, pending in self._pending.items() if pending.callers}
        self._queue = list(self._pending.values())
        for pending in self._queue:
            pending.is_sent = False
        if self._queue:
            self._has_queued.set()


async def _cancel_task(task: asyncio.Task[None]) -> None:
    """Cancel the task and wait until it has ended."""
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
