"""One Transact stream to a bank, which sends prepare requests and decisions, and receives votes.

While the bank is busy, the batches that the engine produces are coalesced into the next message. Messages to a
distant bank are pipelined (`nodes.gateway.banks.pacing`), so that one payment does not have to wait for the round
trip of another payment.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress

import grpc
from msgspec import Struct

from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from interbank.v1 import bank_pb2_grpc, clock_pb2_grpc
from nodes.common.failpoints import failpoint
from nodes.common.tasks import first_to_end
from nodes.core.history.hash_chain import ChainHead
from nodes.core.models import DecisionMessage, Prepare
from nodes.core.validation import IN_DOUBT_MAX, ProtocolError
from nodes.gateway.banks.pacing import WINDOW_MAX, Pacer
from nodes.wire.codec import EPOCH_KEY, decisions_to_proto, head_to_proto, keys_from_proto, prepares_to_proto

_LINGER_S = 0.006
"""How long decisions wait for prepares to share a message with. No client waits for them."""
_LINGER_ITEMS_MAX = 48
"""More decisions than this are sent at once, because applying them would delay the next prepares."""
_LARGE_MESSAGE_ITEMS = 512
"""From this many prepares and decisions on, a message may follow one that is in flight, even to a nearby bank."""
_MESSAGE_ITEMS_MAX = 8192
"""Keeps a message far below gRPC's size limit."""
_QUEUED_ITEMS_MAX = 200_000
"""Bounds the memory used by a bank that acknowledges just often enough to avoid the timeout."""
_LATE_VOTES_MAX = 30_000
"""More than a bank can have outstanding (`nodes.core.coordinator.Coordinator`)."""
_UNREADABLE = "the bank sent a message that is too large or malformed"


class Barrier(Struct):
    """A snapshot barrier. The fields are those of `TransactRequest`."""

    snapshot_number: int
    retain_state: bool


class Batch(Struct):
    """The messages that one engine batch sends to one bank.

    ``head`` is the head of the gateway's hash chain after that batch.
    """

    prepares: list[Prepare]
    decisions: list[DecisionMessage]
    head: ChainHead
    barrier: Barrier | None = None


class _SentRequest(Struct):
    """A request in flight. ``snapshot_number`` is 0 unless it is a barrier."""

    items: int
    snapshot_number: int
    sent_at_s: float
    was_pipelined: bool


class InFlightWindow:
    """Numbers the requests on a stream, and matches each response to the requests that it acknowledges.

    A bank with its own ledger acknowledges a request first and votes later. Even so, a bank may not send more
    items than it has received, because a single message can hold a million votes, which a compromised bank could
    use to tie up the gateway. A bank may not skip a snapshot barrier either, because that would delay the
    inquiries of all other banks.
    """

    def __init__(self) -> None:
        self.acked_number = 0
        self.pacer = Pacer()
        self._unanswered = 0
        """How many more items the acknowledged requests had than the responses, up to `_LATE_VOTES_MAX`."""
        self._requests: deque[_SentRequest] = deque()
        """The requests in flight, oldest first."""

    def __len__(self) -> int:
        return len(self._requests)

    @property
    def sent_number(self) -> int:
        """The number of the newest request."""
        return self.acked_number + len(self._requests)

    def delay_s(self, items: int) -> float:
        """Return how many seconds a request with this many items must wait before it is sent.

        The result is infinity if the request must wait for an acknowledgement.
        """
        if len(self._requests) < (2 if items >= _LARGE_MESSAGE_ITEMS else 1):
            return 0.0
        if len(self._requests) >= WINDOW_MAX:
            return math.inf
        return max(0.0, self._requests[-1].sent_at_s + self.pacer.interval_s() - time.monotonic())

    def add(self, request: pb.TransactRequest) -> None:
        """Assign the next number to ``request``, and add the request to the window."""
        items = len(request.prepares.payment_ids) + len(request.decisions.payment_ids)
        self._requests.append(_SentRequest(items, request.snapshot_number, time.monotonic(), bool(self._requests)))
        request.number = self.sent_number

    def acknowledge(self, response: pb.TransactResponse) -> None:
        """Remove the requests that ``response`` acknowledges; raises `ProtocolError` if it does not match them."""
        count = response.acked_number - self.acked_number if response.acked_number else 0
        if not (0 < count <= len(self._requests) or (not response.acked_number and response.votes.payment_ids)):
            raise ProtocolError("the bank acknowledged a request that is not in flight")
        acknowledged = [self._requests.popleft() for _ in range(count)]
        self.acked_number += count
        unanswered = self._unanswered + sum(request.items for request in acknowledged)
        unanswered -= len(response.votes.payment_ids) + len(response.contradictions)
        if unanswered < 0:
            raise ProtocolError("the bank's response has more items than its requests")
        self._unanswered = min(unanswered, _LATE_VOTES_MAX)
        barrier_number = max((request.snapshot_number for request in acknowledged), default=0)
        if barrier_number not in (0, response.snapshot.number):
            raise ProtocolError("the bank ignored a snapshot barrier")
        if acknowledged:
            newest = acknowledged[-1]
            latency_s = time.monotonic() - newest.sent_at_s
            self.pacer.record(latency_s, response.processing_us / 1e6, was_pipelined=newest.was_pipelined)


class BankStream:
    """One stream on its own channel. Call `open` and then `run`, which closes the channel when it finishes.

    ``on_response`` receives every response after the opening message. ``token_keys`` returns the public keys that
    verify tokens, in PEM format. ``prove`` returns the proof of a chain head.
    """

    def __init__(
        self,
        channel: grpc.aio.Channel,
        on_response: Callable[[pb.TransactResponse], None],
        token_keys: Callable[[], Sequence[str]],
        epoch: int = 0,
        prove: Callable[[ChainHead], bytes] = lambda _: b"",
    ) -> None:
        self._channel = channel
        self._stub = bank_pb2_grpc.BankServiceStub(channel)
        self._call = self._stub.Transact(metadata=[(EPOCH_KEY, str(epoch))])
        self._on_response = on_response
        self._token_keys = token_keys
        self._prove = prove
        self._window = InFlightWindow()
        self._queue: list[Batch] = []
        self._queued_items = 0
        self._dequeue_count = 0
        self._linger: asyncio.TimerHandle | None = None
        self._pacing: asyncio.TimerHandle | None = None
        self._is_due = False
        """Whether the queue is to be sent as soon as the window allows."""
        self._is_draining = self._is_closed = False
        self._replaced: BankStream | None = None
        self._writable = asyncio.Event()
        self._progress = asyncio.Event()
        """Pulsed when the queue is sent, a request is acknowledged or the stream closes."""
        self._aborted = asyncio.Event()
        self.abort_reason = ""
        """The reason passed to the first call of `abort`, or an empty string if the stream was not aborted."""

    @property
    def is_distant(self) -> bool:
        """Whether the bank is so far away that requests are pipelined."""
        return self._window.pacer.is_distant

    async def open(self) -> pb.TransactResponse:
        """Return the bank's opening message, which lists its in-doubt attempts."""
        async with asyncio.timeout(deadlines.handshake_s):
            opening = await self._call.read()
        if opening is grpc.aio.EOF:
            raise ConnectionError("the bank closed the stream before its opening message")
        if not isinstance(opening, pb.TransactResponse) or len(opening.in_doubt) > IN_DOUBT_MAX:
            raise ProtocolError(_UNREADABLE)
        keys_from_proto(opening.in_doubt)
        return opening

    async def run(self) -> None:
        """Exchange messages until the stream is drained. Raises an exception if the stream fails."""
        try:
            await first_to_end(self._read(), self._write(), self._watch_acks(), self._watch_abort())
        finally:
            self._is_closed, self._replaced = True, None
            self._queue.clear()
            self._cancel_timers()
            self._notify()
            self._call.cancel()
            # Unary calls on the channel of a replaced stream may still finish, unless the stream was aborted.
            is_graceful = self._is_draining and not self._aborted.is_set()
            await self._channel.close(deadlines.peer_call_s if is_graceful else None)
            # These are part of a reference cycle, which would keep the socket open until garbage collection.
            del self._call, self._channel, self._stub

    def send(self, batch: Batch) -> None:
        """Queue a batch for the next message."""
        self._queue.append(batch)
        self._queued_items += len(batch.prepares) + len(batch.decisions)
        if self._queued_items > _QUEUED_ITEMS_MAX:
            self.abort("the bank is too far behind")
        if self._is_due or batch.prepares or batch.barrier or self._queued_items > _LINGER_ITEMS_MAX:
            self._mark_due()
        elif self._linger is None:
            self._linger = asyncio.get_running_loop().call_later(_LINGER_S, self._mark_due)

    async def flush(self) -> bank_pb2_grpc.BankServiceAsyncStub:
        """Wait until the bank has applied every batch queued so far; return a stub on the stream's channel.

        Raises ConnectionError if the stream closes first.
        """
        # The replaced stream may carry a decision on an attempt that is newer than this stream's opening message.
        if self._replaced is not None:
            with suppress(ConnectionError):
                await self._replaced.flush()
        dequeue_count = self._dequeue_count
        # The first batch is always awaited: it has the decisions on the bank's in-doubt attempts.
        if self._queue or not dequeue_count:
            self._mark_due()
            await self._wait_until(lambda: self._dequeue_count > dequeue_count)
        number = self._window.sent_number
        await self._wait_until(lambda: self._window.acked_number >= number)
        return self._stub

    def clock_stub(self) -> clock_pb2_grpc.ClockServiceAsyncStub:
        """Return a stub on the stream's channel. Raises ConnectionError if the stream is closed."""
        if self._is_closed:
            raise ConnectionError("the stream is closed")
        return clock_pb2_grpc.ClockServiceStub(self._channel)

    def hand_over(self, successor: BankStream) -> None:
        """Drain this stream, and make each `flush` of ``successor`` wait for this stream's batches too."""
        successor._replaced = self
        self.drain()

    def drain(self) -> None:
        """Send the queued batches, deliver the remaining responses, and then close the stream."""
        self._is_draining = True
        self._update_writable()

    def abort(self, reason: str) -> None:
        """Make `run` raise ConnectionError."""
        self.abort_reason = self.abort_reason or reason
        self._aborted.set()

    async def _read(self) -> None:
        while isinstance(response := await self._call.read(), pb.TransactResponse):
            if not response.votes.payment_ids and not response.HasField("snapshot"):
                failpoint("gateway.decision.confirmed")
            self._window.acknowledge(response)
            self._notify()
            self._on_response(response)
        if response is None:
            raise ProtocolError(_UNREADABLE)
        raise ConnectionError("the bank closed the stream")

    async def _write(self) -> None:
        while self._queue or not self._is_draining:
            await self._writable.wait()
            for request in self._dequeue():
                await self._write_request(request)
        await self._call.done_writing()
        await asyncio.sleep(deadlines.peer_call_s)

    def _dequeue(self) -> list[pb.TransactRequest]:
        """Pack the whole queue into requests, and add them to the window."""
        requests = coalesce(self._queue)
        for request in requests:
            request.proof = self._prove(self._queue[-1].head)
            self._window.add(request)
        self._queue, self._queued_items, self._is_due = [], 0, False
        self._dequeue_count += 1
        self._cancel_timers()
        self._writable.clear()
        self._notify()
        return requests

    def _cancel_timers(self) -> None:
        for timer in filter(None, (self._linger, self._pacing)):
            timer.cancel()
        self._linger = self._pacing = None

    async def _write_request(self, request: pb.TransactRequest) -> None:
        if request.prepares.payment_ids:
            request.token_keys.extend(self._token_keys())
        try:
            await self._call.write(request)
        except asyncio.InvalidStateError as error:
            # gRPC raises this if the call has ended and the reader has not noticed yet.
            raise ConnectionError("the stream is closed") from error
        if request.prepares.payment_ids:
            failpoint("gateway.prepare.sent-to-one")
        elif request.decisions.payment_ids:
            failpoint("gateway.decision.sent-to-one")

    async def _watch_acks(self) -> None:
        while True:
            sent_number, acked_number = self._window.sent_number, self._window.acked_number
            await asyncio.sleep(deadlines.ack_s)
            if self._window.acked_number == acked_number < sent_number:
                raise TimeoutError(f"the bank has not responded for {deadlines.ack_s:g} s")

    async def _watch_abort(self) -> None:
        await self._aborted.wait()
        raise ConnectionError(self.abort_reason)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not self._is_closed:
            if condition():
                return
            await self._progress.wait()
        raise ConnectionError("the stream is closed")

    def _notify(self) -> None:
        self._progress.set()
        self._progress.clear()
        self._update_writable()

    def _mark_due(self) -> None:
        self._is_due = True
        self._update_writable()

    def _update_writable(self) -> None:
        """Hold back the queue while the bank is busy, so that the message grows (Nagle's algorithm, RFC 896)."""
        delay_s = self._window.delay_s(self._queued_items) if self._is_due and self._queue else math.inf
        if self._is_draining or not delay_s:
            self._writable.set()
        elif delay_s < math.inf and self._pacing is None:
            self._pacing = asyncio.get_running_loop().call_later(delay_s, self._writable.set)


def coalesce(batches: Sequence[Batch]) -> list[pb.TransactRequest]:
    """Pack batches into as few requests as possible. A snapshot barrier is always the last item of its request."""
    requests: list[pb.TransactRequest] = []
    start = 0
    for end, batch in enumerate(batches, 1):
        if batch.barrier is None and end < len(batches):
            continue
        packed = _pack(batches[start:end])
        if batch.barrier is not None:
            packed = packed or [pb.TransactRequest()]
            packed[-1].snapshot_number = batch.barrier.snapshot_number
            packed[-1].retain_state = batch.barrier.retain_state
        if packed:
            packed[-1].head.CopyFrom(head_to_proto(batch.head))
        requests += packed
        start = end
    return requests


def _pack(batches: Sequence[Batch]) -> list[pb.TransactRequest]:
    """Split the items into requests. No prepare precedes a decision, whose money it may need."""
    prepares = [prepare for batch in batches for prepare in batch.prepares]
    decisions = [decision for batch in batches for decision in batch.decisions]
    epoch, size = prepares[0].epoch if prepares else 0, _MESSAGE_ITEMS_MAX
    requests = []
    for start in range(0, len(decisions), size):
        requests.append(pb.TransactRequest(epoch=epoch))
        # Copying takes half as long as passing a message to the constructor.
        requests[-1].decisions.CopyFrom(decisions_to_proto(decisions[start : start + size]))
    for start in range(0, len(prepares), size):
        if (
            start or not decisions
        ):  # The first share a request with the last decisions, which a bank applies first.
            requests.append(pb.TransactRequest(epoch=epoch))
        requests[-1].prepares.CopyFrom(prepares_to_proto(prepares[start : start + size]))
    return requests
