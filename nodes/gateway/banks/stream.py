"""One stream between the gateway and a bank: batches out, votes and confirmations back.

Everything that the loop's turns produce while the bank is busy goes out together in the next message.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

import grpc

from interbank.v1 import bank_pb2 as pb
from interbank.v1 import bank_pb2_grpc
from nodes.common.batch_queue import BatchQueue
from nodes.common.failpoints import failpoint
from nodes.common.tasks import first_to_end
from nodes.core.hash_chain import ChainHead
from nodes.core.models import DecisionMessage, Prepare
from nodes.core.validation import IN_DOUBT_MAX, ProtocolError
from nodes.gateway.codec import prepares_to_proto
from nodes.gateway.owed import Owed
from nodes.telemetry.call_log import CALLED, CallLog
from nodes.telemetry.logs import EventLog
from nodes.wire.codec import head_to_proto, keys_from_proto, rows_to_proto

OPENING_TIMEOUT_S = 5.0
CALL_TIMEOUT_S = 2.0
_TRANSACT = "/interbank.v1.BankService/Transact"
_TOO_MUCH = "the bank sent a message that is too large or unreadable"
_SILENCE_MAX_S = 1.5
"""A bank that owes an answer for this long counts as away, so payments with it are refused at once."""
_LAST_ANSWERS_WITHIN_S = 2.0
"""How long a replaced stream is still read."""
_MESSAGES_UNDER_WAY = 2
"""One that the bank is working on, and one large one queued behind it."""
_NO_MORE = 2**63
_LINGER_S = 0.006
"""How long a decision waits for prepares to share a message with."""
_LINGERING_MAX = 48
"""More decisions than these leave at once: the next prepares would wait while the bank carries them out."""
_LARGE_ITEMS = 512
"""The number of prepares and decisions from which a message is worth its fixed cost."""
_WAITING_ITEMS_MAX = 200_000
"""The most that a bank can leave waiting by confirming one message after another just in time."""
_MESSAGE_ITEMS_MAX = 8192
"""The most prepares and decisions in one message, which stays far below the transport's limit."""

_Call: TypeAlias = "grpc.aio.StreamStreamCall[pb.TransactRequest, pb.TransactResponse]"


class Barrier(NamedTuple):
    """Asks the bank for the state of its books when this arrives."""

    cut: int
    retain_state: bool
    freezes_file: bool = False


class Batch(NamedTuple):
    """One turn's messages for a bank."""

    prepares: list[Prepare]
    decides: list[DecisionMessage]
    head: ChainHead
    """The gateway's chain after that turn."""
    marker: Barrier | None = None


class BankStream:
    """One stream on a channel of its own: `open` it, then `carry` messages in both directions."""

    def __init__(
        self,
        channel: grpc.aio.Channel,
        received: Callable[[pb.TransactResponse], None],
        log: EventLog,
        token_keys: Callable[[], Sequence[str]],
    ) -> None:
        self._token_keys = token_keys
        self._stub = bank_pb2_grpc.BankServiceStub(channel)
        self._outgoing: BatchQueue[Batch | None] = BatchQueue()
        self._waiting_items = 0
        self._channel = channel
        self._call: _Call = self._stub.Transact()
        self._received = received
        self._lines = CallLog(log, CALLED, {"rpc": _TRANSACT})
        self._owed = Owed()
        self._sent_number = self._done_number = 0
        self._is_due = False
        self._is_ending = False
        self._broken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._lingering: asyncio.TimerHandle | None = None
        self._settling: list[tuple[int, asyncio.Future[None]]] = []
        self._settling_next: list[asyncio.Future[None]] = []
        self._has_room = asyncio.Event()
        self._has_begun = False
        """Whether a batch was queued: the first has the decisions on all that the bank held in doubt."""

    async def open(self) -> pb.TransactResponse:
        """Return the bank's opening message."""
        # Not wait_for: before Python 3.12 it can lose a cancellation, and the gateway would never end.
        async with asyncio.timeout(OPENING_TIMEOUT_S):
            opening = await self._call.read()
        if opening is grpc.aio.EOF:
            raise ConnectionError("the stream was closed before its opening message")
        if not isinstance(opening, pb.TransactResponse) or len(opening.in_doubt) > IN_DOUBT_MAX:
            raise ProtocolError(_TOO_MUCH)
        keys_from_proto(opening.in_doubt)
        return opening

    async def carry(self) -> None:
        """Send queued batches and pass on responses until the stream breaks or has ended."""
        self._lines.opened()
        try:
            await first_to_end(self._read(), self._write(), self._watch(), self._wait_for_break())
        finally:
            self._lines.ended()
            self._note_taken(0)
            self._note_done(_NO_MORE)
            self._call.cancel()
            # Unary calls in flight on the channel may finish; if the stream broke, none will.
            await self._channel.close(CALL_TIMEOUT_S if self._is_ending else None)
            # They are part of a reference cycle, which would keep the connection open until garbage collection.
            del self._call, self._channel, self._stub

    def disconnect(self, reason: str) -> None:
        """Break off the stream."""
        if not self._broken.done():
            self._broken.set_exception(ConnectionError(reason))

    def end(self) -> None:
        """Send only what is queued already; the bank's remaining responses are still passed on."""
        self._is_ending = True
        self._outgoing.put(None)
        self._note_room()

    def send(self, batch: Batch) -> None:
        """Queue a batch; it goes out with all others queued by the time there is room.

        A few decisions wait a moment for prepares to share a message with, since no caller waits for them.
        """
        self._has_begun = True
        self._outgoing.put(batch)
        self._waiting_items += len(batch.prepares) + len(batch.decides)
        if self._waiting_items > _WAITING_ITEMS_MAX:
            self.disconnect("the bank falls further and further behind")
        if batch.prepares or batch.marker or self._waiting_items > _LINGERING_MAX:
            self._be_due()
        elif self._lingering is None:
            self._lingering = asyncio.get_running_loop().call_later(_LINGER_S, self._be_due)

    async def settle(self) -> "bank_pb2_grpc.BankServiceAsyncStub":
        """Return a stub for the bank once it has carried out everything queued before.

        Raises ConnectionError if the stream ends first.
        """
        self._require_open()
        settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if len(self._outgoing) or not self._has_begun:
            self._settling_next.append(settled)
            self._be_due()
        elif self._done_number < self._sent_number:
            self._settling.append((self._sent_number, settled))
        else:
            return self._stub
        await settled
        self._require_open()
        return self._stub

    def _require_open(self) -> None:
        if self._done_number == _NO_MORE:
            raise ConnectionError("the stream has ended")

    async def _read(self) -> None:
        while isinstance(response := await self._call.read(), pb.TransactResponse):
            if not response.votes.payment_ids and not response.HasField("snapshot"):
                failpoint("gateway.decision.confirmed")
            self._owed.settle(response)
            self._note_done(response.acked_number)
            self._lines.passed(response)
            self._received(response)
        if response is None:
            raise ProtocolError(_TOO_MUCH)
        raise ConnectionError("the bank closed the stream")

    async def _write(self) -> None:
        """Send what is queued as soon as there is room for it."""
        gathered: list[Batch | None] = []
        while not gathered or gathered[-1] is not None:
            await self._has_room.wait()
            gathered = await self._outgoing.take()
            messages = _messages([batch for batch in gathered if batch is not None])
            self._note_taken(len(messages))
            for number, request in enumerate(messages, self._sent_number - len(messages) + 1):
                request.number = number
                if request.prepares.payment_ids:
                    request.token_keys.extend(self._token_keys())
                self._lines.sent(request)
                self._owed.send(request)
                await self._send(request)
                if request.prepares.payment_ids:
                    failpoint("gateway.prepare.sent-to-one")
                elif request.decisions.payment_ids:
                    failpoint("gateway.decision.sent-to-one")
        await self._call.done_writing()
        await asyncio.sleep(_LAST_ANSWERS_WITHIN_S)

    async def _wait_for_break(self) -> None:
        await self._broken

    async def _send(self, request: pb.TransactRequest) -> None:
        try:
            await self._call.write(request)
        except asyncio.InvalidStateError as error:
            # gRPC raises this when the call has ended and its reader has not been told yet.
            raise ConnectionError("the stream has ended") from error

    def _be_due(self) -> None:
        self._is_due = True
        self._note_room()

    def _note_taken(self, messages: int) -> None:
        """Note that everything queued was turned into this number of messages."""
        self._sent_number += messages
        self._settling += [(self._sent_number, settled) for settled in self._settling_next]
        self._settling_next.clear()
        self._waiting_items = 0
        self._is_due = False
        if self._lingering is not None:
            self._lingering.cancel()
            self._lingering = None
        self._note_done(self._done_number)

    def _note_done(self, number: int) -> None:
        """Note that the bank has carried out the messages up to ``number``."""
        self._done_number = number
        for last_number, settled in self._settling:
            if last_number <= number and not settled.done():
                settled.set_result(None)
        self._settling = [waits for waits in self._settling if not waits[1].done()]
        self._note_room()

    def _note_room(self) -> None:
        """Hold back a small message while another is in flight, so that it grows (Nagle, RFC 896)."""
        in_flight = self._sent_number - self._done_number
        is_large = self._waiting_items >= _LARGE_ITEMS
        has_room = not in_flight or (is_large and in_flight < _MESSAGES_UNDER_WAY)
        if self._is_ending or (self._is_due and has_room):
            self._has_room.set()
        else:
            self._has_room.clear()

    async def _watch(self) -> None:
        """End the stream if the bank owes an answer and has been silent for too long."""
        while True:
            sent_number, acked_number = self._sent_number, self._done_number
            await asyncio.sleep(_SILENCE_MAX_S)
            if self._done_number == acked_number < sent_number:
                raise TimeoutError(f"the bank has been silent for {_SILENCE_MAX_S} s")


def _messages(batches: list[Batch]) -> list[pb.TransactRequest]:
    """Pack all queued batches into few messages, none of which extends past a marker."""
    messages: list[pb.TransactRequest] = []
    start = 0
    for end, batch in enumerate(batches, 1):
        if batch.marker is None and end < len(batches):
            continue
        merged = _merge(batches[start:end])
        if batch.marker is not None:
            merged = merged or [pb.TransactRequest()]
            merged[-1].snapshot_number, merged[-1].retain_state, merged[-1].pause_checkpoints = batch.marker
        if merged:
            merged[-1].head.CopyFrom(head_to_proto(batch.head))
        messages += merged
        start = end
    return messages


def _merge(batches: list[Batch]) -> list[pb.TransactRequest]:
    prepares = [prepare for batch in batches for prepare in batch.prepares]
    decides = [decide for batch in batches for decide in batch.decides]
    epoch = next((batch.prepares[0].epoch for batch in batches if batch.prepares), 0)
    return [
        pb.TransactRequest(
            epoch=epoch,
            prepares=prepares_to_proto(prepares[start : start + _MESSAGE_ITEMS_MAX]),
            decisions=rows_to_proto(pb.Decisions, decides[start : start + _MESSAGE_ITEMS_MAX]),
        )
        for start in range(0, max(len(prepares), len(decides)), _MESSAGE_ITEMS_MAX)
    ]
