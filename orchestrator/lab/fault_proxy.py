"""The fault proxy: a process that forwards a test cluster's TCP connections, and applies faults to them.

Each direction of a connection forwards bytes immediately while no fault affects it. Otherwise it queues the
packets in order, and forwards each packet when it is due. The end of the stream is queued behind the packets, so
that a partitioned peer does not learn that the other side has died. TLS runs from end to end, and the proxy has no
key.

The process is a child of the supervisor. Each line of its input lists all active faults, as ``{"faults": [...]}``,
so the process can be restarted at any time. It exits at the end of its input.
"""

import asyncio
import json
import math
import random
import socket
import struct
import sys
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import cast

import click

from interbank.names import split_address
from nodes.control.faults import FaultKind, NetworkFault
from orchestrator.config.links import Link

_MAX_QUEUED_BYTES = 1024 * 1024
_NO_LINGER = struct.pack("ii", 1, 0)
_EOF = b""
_RETRANSMIT_TIMEOUT_S = 0.2
_MAX_RETRANSMITS = 6


@dataclass(frozen=True, slots=True)
class Impairment:
    """The combined effect of all faults on one direction. The default is a healthy network."""

    is_cut: bool = False
    is_reset: bool = False
    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    bytes_per_s: float = 0.0

    def transit_s(self, random: Callable[[], float]) -> float:
        """Return a packet's transit time in seconds. ``random`` must return a number from 0 to 1."""
        transit_s = self.delay_s + (self.jitter_s * random() if self.jitter_s else 0.0)
        for retransmit in range(_MAX_RETRANSMITS if self.loss else 0):
            if random() >= self.loss:
                break
            transit_s += _RETRANSMIT_TIMEOUT_S * 2**retransmit
        return transit_s


HEALTHY = Impairment()


def combine(faults: Iterable[NetworkFault], source: str, target: str) -> Impairment:
    """Return the combined effect of the faults on what ``source`` sends to ``target``."""
    active = [fault for fault in faults if fault.affects(source, target)]
    kinds = {fault.kind for fault in active}
    return Impairment(
        is_cut=bool(kinds & {FaultKind.CUT, FaultKind.PARTITION}),
        is_reset=FaultKind.RESET in kinds,
        delay_s=sum(fault.delay_s for fault in active),
        jitter_s=sum(fault.jitter_s for fault in active),
        loss=1.0 - math.prod(1.0 - fault.loss for fault in active),
        bytes_per_s=min((fault.bytes_per_s for fault in active if fault.bytes_per_s), default=0.0),
    )


class _Direction:
    """One direction of a connection: what is read from ``origin`` is written to ``sink``."""

    def __init__(self, reset: Callable[[], None]) -> None:
        self.origin: asyncio.Transport | None = None
        self.sink: asyncio.Transport | None = None
        self.is_sink_full = False
        self.impairment = HEALTHY
        self._reset = reset
        self._loop = asyncio.get_running_loop()
        self._queue: deque[tuple[float, bytes]] = deque()
        self._queued_bytes = 0
        self._last_due_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def impair(self, impairment: Impairment) -> None:
        """Apply the impairment from now on, even to the packets that are already queued."""
        if impairment != self.impairment:
            self.impairment = impairment
            self._last_due_s = 0.0
            self._queue = deque((self._schedule(packet), packet) for _, packet in self._queue)
            self.flush()

    def send(self, packet: bytes) -> None:
        """Forward bytes, or `_EOF`, at once or when they are due."""
        if self.impairment == HEALTHY and not self._queue and self.sink is not None:
            self._write(self.sink, packet)
            return
        self._queue.append((self._schedule(packet), packet))
        self._queued_bytes += len(packet)
        self.flush()

    def flush(self) -> None:
        """Forward every queued packet that is due, and apply back pressure to the origin."""
        if self._timer is not None:
            self._timer.cancel()
        while self._queue and self.sink is not None and not self.impairment.is_cut:
            due_s, packet = self._queue[0]
            if due_s > self._loop.time():
                self._timer = self._loop.call_at(due_s, self.flush)
                break
            self._queue.popleft()
            self._queued_bytes -= len(packet)
            self._write(self.sink, packet)
        self.apply_back_pressure()

    def apply_back_pressure(self) -> None:
        """Pause or resume reading from the origin, depending on how much is queued here and at the sink."""
        if self.origin is None or self.origin.is_closing():
            return
        if self.is_sink_full or self._queued_bytes > _MAX_QUEUED_BYTES:
            self.origin.pause_reading()
        else:
            self.origin.resume_reading()

    def discard(self) -> None:
        """Discard everything that is queued."""
        self._queue.clear()
        self._queued_bytes = 0

    def _schedule(self, packet: bytes) -> float:
        rate = self.impairment.bytes_per_s
        arrival_s = self._loop.time() + self.impairment.transit_s(random.random)
        # As in TCP, no packet overtakes an earlier one.
        self._last_due_s = max(arrival_s, self._last_due_s) + (len(packet) / rate if rate else 0.0)
        return self._last_due_s

    def _write(self, sink: asyncio.Transport, packet: bytes) -> None:
        if sink.is_closing():
            return
        if packet == _EOF:
            sink.close()
        elif self.impairment.is_reset:
            sink.write(packet[: len(packet) // 2])
            self._reset()
        else:
            sink.write(packet)


class _Endpoint(asyncio.Protocol):
    """One end of a connection: the origin of ``outgoing`` and the sink of ``incoming``."""

    def __init__(self, outgoing: _Direction, incoming: _Direction, on_lost: Callable[[], None]) -> None:
        self._outgoing = outgoing
        self._incoming = incoming
        self._on_lost = on_lost

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop's transports do not inherit from it
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._outgoing.origin = self._incoming.sink = transport
        self._incoming.flush()

    def data_received(self, data: bytes) -> None:
        self._outgoing.send(data)

    def connection_lost(self, _: Exception | None) -> None:
        self._incoming.discard()
        self._outgoing.send(_EOF)
        self._on_lost()

    def pause_writing(self) -> None:
        self._incoming.is_sink_full = True
        self._incoming.apply_back_pressure()

    def resume_writing(self) -> None:
        self._incoming.is_sink_full = False
        self._incoming.apply_back_pressure()


class _Connection:
    """One accepted connection of a link. ``on_closed`` is called when both ends have closed."""

    def __init__(self, link: Link, on_closed: Callable[[_Connection], None]) -> None:
        self._link = link
        self._on_closed = on_closed
        self._to_server, self._to_caller = _Direction(self.reset), _Direction(self.reset)
        self._open_ends = 2
        self._is_reachable = asyncio.Event()
        self._connecting = asyncio.create_task(self._connect())
        self.caller_end = _Endpoint(self._to_server, self._to_caller, self._on_end_lost)

    def set_faults(self, faults: list[NetworkFault]) -> None:
        self._to_server.impair(combine(faults, self._link.caller, self._link.server))
        self._to_caller.impair(combine(faults, self._link.server, self._link.caller))
        if self._to_server.impairment.is_cut:
            self._is_reachable.clear()
        else:
            self._is_reachable.set()

    def reset(self) -> None:
        """End the connection like a router that has lost its state: both sides see a reset."""
        for direction in (self._to_server, self._to_caller):
            direction.discard()
            if direction.sink is not None and not direction.sink.is_closing():
                direction.sink.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
                direction.sink.abort()

    async def _connect(self) -> None:
        # While the direction to the server is cut, connecting hangs as if the SYN were lost.
        await self._is_reachable.wait()
        server_end = partial(_Endpoint, self._to_caller, self._to_server, self._on_end_lost)
        try:
            await asyncio.get_running_loop().create_connection(server_end, *split_address(self._link.target))
        except OSError:
            self.reset()
            self._on_closed(self)

    def _on_end_lost(self) -> None:
        self._open_ends -= 1
        # Without a sink, the caller gave up before the server was reached.
        if not self._open_ends or self._to_server.sink is None:
            self._connecting.cancel()
            self._on_closed(self)


class Relay:
    """Listens at the address of each link, and applies the faults to all current and future connections."""

    def __init__(self) -> None:
        self.connections: set[_Connection] = set()
        self._faults: list[NetworkFault] = []
        self._servers: list[asyncio.Server] = []

    async def listen(self, link: Link) -> None:
        """Accept connections for a link. Raises OSError if its address is taken."""
        loop = asyncio.get_running_loop()
        self._servers.append(await loop.create_server(partial(self._accept, link), *split_address(link.address)))

    def set_faults(self, faults: Iterable[NetworkFault]) -> None:
        """Replace all faults."""
        self._faults = list(faults)
        for connection in list(self.connections):
            connection.set_faults(self._faults)

    def close(self) -> None:
        """Stop listening and reset all connections."""
        for server in self._servers:
            server.close()
        for connection in list(self.connections):
            connection.reset()

    def _accept(self, link: Link) -> _Endpoint:
        connection = _Connection(link, self.connections.discard)
        connection.set_faults(self._faults)
        self.connections.add(connection)
        return connection.caller_end


async def _serve(links: Iterable[Link]) -> None:
    relay = Relay()
    for link in links:
        await relay.listen(link)
    loop = asyncio.get_running_loop()
    stdin = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stdin), sys.stdin)
    while line := await stdin.readline():
        relay.set_faults(NetworkFault(**fields) for fields in json.loads(line)["faults"])
    relay.close()


@click.command()
@click.option(
    "--link",
    "links",
    nargs=4,
    multiple=True,
    required=True,
    metavar="CALLER SERVER ADDRESS TARGET",
    help="A network link to relay. The proxy accepts connections from the node CALLER at ADDRESS, and forwards"
    " them to the node SERVER at TARGET. Repeat this option for each link.",
)
def main(links: tuple[tuple[str, str, str, str], ...]) -> None:
    """Relay TCP connections between nodes, and inject the network faults that are listed on standard input.

    The supervisor of a test cluster starts this program. Use `cluster chaos` to control the faults.
    """
    asyncio.run(_serve([Link(*fields) for fields in links]))


if __name__ == "__main__":
    main()
