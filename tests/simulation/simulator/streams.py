"""The two ways in which the engine's batches reach a bank.

`StreamConnection` is the real connection, whose `BankStream` talks to the bank's real `Transact`. Only gRPC is
replaced, by `TransactCall`. `BareConnection` puts each batch on the network with no stream to protect it, because
the safety of money must not depend on one.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from functools import partial
from math import inf
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import grpc
from msgspec.structs import replace

from interbank.v1 import bank_pb2 as pb
from nodes.core.models import AttemptKey, DecisionMessage
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.banks.stream import BankStream, Batch
from nodes.gateway.engine import PaymentEngine
from nodes.wire.codec import key_to_proto
from tests.simulation.simulator.network import GATEWAY, Message
from tests.simulation.simulator.oracle import committed_transactions, read_holds, require
lazy from tests.simulation.simulator.world import World

_NO_LOG: Any = SimpleNamespace(bind=lambda **_: _NO_LOG, info=lambda *_, **__: None)
_SEVERAL = 3
"""Two requests can be in flight without any pacing."""


class Frame(NamedTuple):
    """The body of a message of a real stream. Without ``content``, it opens the call or ends one direction."""

    call: TransactCall
    content: Any = None


class TransactCall:
    """Stands in for gRPC: the channel and the call at the gateway, and the context of that call at the bank."""

    def __init__(self, bank: str, epoch: int, number: int, world: World) -> None:
        self.epoch = epoch
        self.is_cut = False
        """Whether the gateway's end is gone. Requests that are in transit may still arrive."""
        self._sent_number = self._durable_number = self._acked_number = 0
        """The newest request that was sent, that the bank has answered, and whose answer has arrived."""
        self.responses: asyncio.Queue[Any] = asyncio.Queue()
        self._requests: asyncio.Queue[Any] = asyncio.Queue()
        self._metadata: Sequence[tuple[str, str]] = ()
        self._bank, self._number, self._world = bank, number, world

    def __repr__(self) -> str:
        return f"stream {self.epoch}.{self._number}"

    def arrive(self, message: Message) -> None:
        """Hand a frame to the task that waits for it."""
        world = self._world
        if message.kind == "open":
            deposed = (each for each in world.list_deposed(self._bank) if each.keeps_stream)
            if bank := next(deposed, world.banks[self._bank]):
                bank.accept(self)
        elif message.kind == "receive":
            self._requests.put_nowait(message.body.content)
        elif not self.is_cut:
            self.responses.put_nowait(message.body.content)

    def send(self, kind: str, content: object = None) -> None:
        """Put a frame on the network."""
        if not self.is_cut:
            if isinstance(content, pb.TransactResponse):
                self._durable_number = content.acked_number or self._durable_number
            ends = (GATEWAY, self._bank) if kind in ("open", "receive") else (self._bank, GATEWAY)
            self._world.network.send(*ends, kind, Frame(self, content))

    # -- at the gateway ---------------------------------------------------------

    def unary_unary(self, *_: object, **__: object) -> None:
        """Provide none of the stub's other methods."""

    def stream_stream(self, *_: object, **__: object) -> object:
        """Provide the stub's Transact."""
        return self._start

    def _start(self, metadata: Sequence[tuple[str, str]]) -> TransactCall:
        self._metadata = metadata
        self.send("open")
        return self

    async def read(self) -> object:
        """Return the next response."""
        response = await self.responses.get()
        if response and response.acked_number:
            if response.acked_number > self._acked_number + 1:
                self._world.coverage.count("stream: one response acknowledges several requests")
            self._acked_number = response.acked_number
        return response or grpc.aio.EOF

    async def write(self, request: pb.TransactRequest) -> None:
        """Send a request."""
        self._sent_number = request.number
        self._count_if_pipelined("sends a barrier" if request.snapshot_number else "sends")
        self.send("receive", request)

    async def done_writing(self) -> None:
        """End the requests."""
        self._count_if_pipelined("is replaced")
        self.send("receive")

    def cancel(self) -> None:
        """Send and receive nothing more."""
        part = {self._acked_number: "none", self._sent_number: "all"}.get(self._durable_number, "some")
        self._count_if_pipelined("is lost", f", {part} of them durable")
        self.is_cut = True

    def _count_if_pipelined(self, event: str, details: str = "") -> None:
        if self._sent_number - self._acked_number >= _SEVERAL and not self.is_cut:
            self._world.coverage.count(f"stream: {event} with several requests in flight{details}")

    async def close(self, _grace_s: float | None) -> None:
        """Close the channel, which holds nothing."""

    # -- at the bank ------------------------------------------------------------

    def invocation_metadata(self) -> Sequence[tuple[str, str]]:
        """Return what the gateway has stated."""
        return self._metadata

    def __aiter__(self) -> AsyncIterator[pb.TransactRequest]:
        return self

    async def __anext__(self) -> Any:
        if request := await self._requests.get():
            return request
        raise StopAsyncIteration


class StreamConnection(BankConnection):
    """The real connection, except that the schedule decides when it dials."""

    def __init__(self, bank: str, engine: PaymentEngine, world: World) -> None:
        super().__init__(bank, cast(Any, None), engine, _NO_LOG, token_keys=tuple, epoch=engine.epoch)
        self._world = world
        self._calls: list[TransactCall] = []
        self.flushes = 0
        """How many flushes have begun and not ended."""
        self._replacement: tuple[BankStream, pb.TransactResponse]

    def open(self) -> None:
        """Open a stream. It replaces the current one, if any, when the bank's opening message arrives."""
        self._calls.append(TransactCall(self.name, self._epoch, len(self._calls) + 1, self._world))
        self._world.loop.create_task(self._use(self._calls[-1]))
        self._world.loop.run_ready()

    async def _use(self, call: Any) -> None:
        stream = BankStream(
            call,
            partial(self._engine.bank_responded, self.name),
            self._token_keys,
            self._epoch,
            self._engine.divergence.proofs.issue,
        )
        opened = stream, await stream.open()
        if self.is_connected:
            self._replacement = opened
            self.renew()
        else:
            await self._serve(opened)

    async def _open_stream(self) -> tuple[BankStream, pb.TransactResponse]:
        self._renewal_requested.clear()
        return self._replacement

    def transmit(self, batch: Batch) -> None:
        """Give the stream a batch, and let it write."""
        self._world.loop.call_soon(self.send, batch)
        self._world.loop.run_ready()

    def lose(self) -> None:
        """Break all streams."""
        self.cut()
        for call in self._calls:
            call.responses.put_nowait(None)
        self._world.loop.run_ready()

    def cut(self) -> None:
        """Send and receive nothing more on the streams opened so far."""
        for call in self._calls:
            call.cancel()

    def check_lingering(self) -> None:
        """Check, after the timers have fired, that whatever is queued waits only for the bank."""
        if (stream := self._stream) and stream._queue:
            require(stream._is_due, "I23 no decision lingers beyond its timer", self.name)
            is_held_back = stream._window.delay_s(stream._queued_items) == inf
            is_held_back |= stream._pacing is not None and not stream._pacing.cancelled()
            require(is_held_back, "I23 a request waits for an acknowledgement only if it must", self.name)

    async def check_flush(self) -> None:
        """Flush the stream, as a query of a balance does. The bank must then have posted every earlier commit."""
        world, stream = self._world, self._stream
        committed = {*committed_transactions(world.observer.decided.values(), self.name)}
        if stream is not None:
            self.flushes += 1
            try:
                await stream.flush()
            finally:
                self.flushes -= 1
            # Unlike the real one, a simulated handshake can replace a stream that has not had its first batch.
            if stream is self._stream:
                held = [each for each in read_holds(world.disks[self.name]) if each.attempt in committed]
                require(not held, f"I23 a query of {self.name} sees every earlier commit", held)


class BareConnection:
    """Sends batches as messages of their own, which nothing numbers, acknowledges or refuses."""

    def __init__(self, bank: str, engine: PaymentEngine, world: World) -> None:
        self.is_connected = False
        self._bank, self._engine, self._world = bank, engine, world
        self._delayed: list[DecisionMessage] = []

    def open(self) -> None:
        """Ask the bank for its in-doubt transactions."""
        self._world.network.send(GATEWAY, self._bank, "open", self._engine.epoch)

    def connect(self, in_doubt: list[AttemptKey]) -> None:
        """Tell the engine that the bank has listed them."""
        self.is_connected = True
        opening = pb.TransactResponse(in_doubt=map(key_to_proto, in_doubt))
        self._engine.bank_connected(self._bank, opening)

    def transmit(self, batch: Batch) -> None:
        """Send a batch. Decisions alone may be delayed until the next one."""
        self._delayed += batch.decisions
        if batch.prepares or not self._world.happens("delayed decisions", 0.3):
            batch, self._delayed = replace(batch, decisions=self._delayed), []
            self._world.network.send(GATEWAY, self._bank, "receive", (self._engine.epoch, batch))

    def lose(self) -> None:
        """Tell the engine that the bank is unavailable."""
        self.cut()
        self._engine.bank_disconnected(self._bank)

    def cut(self) -> None:
        """Lose the delayed decisions."""
        self.is_connected, self._delayed = False, []
