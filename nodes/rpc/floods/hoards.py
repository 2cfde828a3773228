"""Hangs up on clients that fill the node's memory with requests that never end or responses that they never read.

gRPC buffers up to 4 MiB of each unfinished request, for up to 80 requests on each connection, before any code here
learns of it. For Python it has no limit on the total. But the kernel knows how many bytes have arrived on a
connection, and each call reports here how many of them were its request. The remainder may be held in memory. So
when the process has grown a lot, this remainder is measured twice. A client that does real work has had much of it
consumed in between. The others are hung up on, the largest first.

A call also lasts, and holds some 25 KB, until its client has read the response. Such calls are counted, and so are
calls that were opened but send no request. Who made those is unknown unless callers are identified early.
"""

import asyncio
import ctypes
import resource
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from google.protobuf.message import Message

from nodes.common.tasks import this_task
from nodes.rpc.floods.connections import Address, find_caller, hang_up_on, look_at_sockets, parse_peer
from nodes.rpc.floods.debts import Debts

_LOOK_EVERY_S = 0.25
_GROWN_BY = 128 * 1024 * 1024
"""Connections are measured when the process has grown by this much."""
_STILL_FOR_S = 2.0
_TAKEN_UP = 16
"""A connection must consume at least one in this many of the bytes that it holds, between two measurements."""
_HELD_MAX = 64 * 1024 * 1024
"""How much the connections that consume less may hold together."""
_FRAME_BYTES = 64
_FRAMED = 20
"""Upper bound of a message's overhead for frames and encryption: `_FRAME_BYTES`, and 1/`_FRAMED` of its size."""
_SETTLE_EVERY_S = 10.0
"""How often these estimates are capped at what has arrived, so that a client cannot save up credit."""
_GROWN_MUCH_BY = 512 * 1024 * 1024
"""From here on metadata does not count as consumed: compressed, it may have arrived in far fewer bytes."""
_FREED_AFTER_S = (1.0, 5.0, 25.0)
"""gRPC frees what a closed connection held when it gets to its calls, which on a busy machine takes a while."""
_UNTAKEN_MAX = 2000
"""How many responses may go unread for `_STILL_FOR_S`, on all connections together."""
_UNASKED_MAX = 200
"""How many calls may be waiting for their request, or have been cancelled before it came, until each caller is
identified early."""
_FORGOTTEN_EACH_S = 40.0
"""How many of those cancelled calls are forgotten each second: a busy node always has some."""
_PAYS_FOR_S = 5.0
_PAYS_AFTER_A_HOARD_S = 60.0
"""Early calls are read a few at a time, so whoever comes back cannot send as much again."""

_RECEIVED = struct.Struct("128x Q")
"""tcpi_bytes_received in the kernel's tcp_info."""

Report = Callable[[list[Address], int], None]
"""Called with the connections that were hung up on, and how much they held: bytes, or responses."""


class Held(NamedTuple):
    """Bytes received on a connection, and how many of them at most were complete requests and metadata."""

    received: int
    requests: int
    metadata: int = 0

    @property
    def size(self) -> int:
        """How many bytes the connection may be holding."""
        return self.received - self.requests - self.metadata


class Hoards:
    """What calls make this process hold. For one event loop. Each call reports its progress from its own task."""

    def __init__(self) -> None:
        self._unasked: dict[asyncio.Task[object], int] = {}
        """Calls without a request so far, with the size of their metadata."""
        self._taken_back = Debts(time.monotonic, melts_each_s=_FORGOTTEN_EACH_S, debtors_max=1)
        """One count for all, since the callers are unknown."""
        self._pays_until_s = 0.0
        self._untaken: dict[asyncio.Task[object], tuple[str, float]] = {}
        """The caller, and since when the response has been ready. The task ends once that is sent."""
        self._requests: Counter[str] = Counter()
        self._metadata: Counter[str] = Counter()
        """Bytes of complete requests, and of metadata, by gRPC's name for the remote end."""

    def opened(self, metadata_bytes: int) -> bool:
        """Record a new call from an unknown caller; return whether to identify callers before their requests."""
        task = this_task()
        self._unasked[task] = metadata_bytes
        task.add_done_callback(self._end)
        now_s = time.monotonic()
        taken_back = self._taken_back.owe(None, 0.0) if self._taken_back else 0.0
        if len(self._unasked) + taken_back >= _UNASKED_MAX:
            self._pays_until_s = max(self._pays_until_s, now_s + _PAYS_FOR_S)
        return now_s < self._pays_until_s

    def known(self, peer: str) -> None:
        """Record that the caller is identified."""
        self._metadata[peer] += self._unasked.pop(this_task(), 0) + _FRAME_BYTES

    def asked(self, peer: str, request: Message) -> None:
        """Record a request that has arrived completely."""
        size = request.ByteSize()
        self._requests[peer] += size + size // _FRAMED + _FRAME_BYTES

    def answered(self, peer: str) -> None:
        """Record that the response, or the refusal, is ready to be sent."""
        self._untaken[this_task()] = peer, time.monotonic()

    def _end(self, task: "asyncio.Task[object]") -> None:
        if self._unasked.pop(task, None) is not None:
            self._taken_back.owe(None)
        self._untaken.pop(task, None)

    async def watch_answers(self, port: int, report: Report) -> None:
        """Hang up on clients of ``port`` that leave too many responses unread, until cancelled."""
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            if len(self._untaken) > _UNTAKEN_MAX:
                _end_hoards(_pick_largest(self._count_untaken(), _UNTAKEN_MAX), port, report)

    def _count_untaken(self) -> dict[Address, int]:
        """Return how many responses have been unread for long, by connection."""
        before_s = time.monotonic() - _STILL_FOR_S
        peers = Counter(peer for peer, since_s in self._untaken.values() if since_s <= before_s)
        return {address: count for peer, count in peers.items() if (address := parse_peer(peer))}

    async def watch_requests(self, port: int, report: Report) -> None:
        """Hang up on clients whose requests to ``port`` never end, until cancelled."""
        usual, settled_s = read_size(), time.monotonic()
        much = usual + _GROWN_MUCH_BY
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            if time.monotonic() - settled_s > _SETTLE_EVERY_S:
                self.measure(port)
                settled_s = time.monotonic()
            size = read_size()
            if size <= usual + _GROWN_BY:
                usual = min(size, usual)
                continue
            before = self.measure(port)
            await asyncio.sleep(_STILL_FOR_S)
            now = self.measure(port)
            hoards = find_hoards(before, now)
            if not hoards and size > much:
                hoards = find_hoards(before, {address: held._replace(metadata=0) for address, held in now.items()})
            _end_hoards(hoards, port, report)
            if hoards:
                self._pays_until_s = time.monotonic() + _PAYS_AFTER_A_HOARD_S
                for after_s in _FREED_AFTER_S:
                    asyncio.get_running_loop().call_later(after_s, _give_back_memory)
            else:
                # The growth was legitimate, but for what connections hold: one may have just come, or stop next.
                usual = max(usual, read_size() - sum(held.size for held in now.values()))

    def measure(self, port: int) -> dict[Address, Held]:
        """Return what is held for each connection to ``port`` of this process."""
        received = read_received(port)
        held = {address: Held(size, 0) for address, size in received.items()}
        requests, metadata = Counter[str](), Counter[str]()
        for peer in self._requests.keys() | self._metadata:
            address = parse_peer(peer)
            if address in received:
                requests[peer] = min(self._requests[peer], received[address])
                metadata[peer] = min(self._metadata[peer], received[address] - requests[peer])
                held[address] = Held(received[address], requests[peer], metadata[peer])
        self._requests, self._metadata = requests, metadata
        return held


def read_size() -> int:
    """Return the resident memory of this process, in bytes."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * resource.getpagesize()


def read_received(port: int) -> dict[Address, int]:
    """Return how many bytes have arrived on each connection to ``port`` of this process, by remote address."""
    received = {}

    def look(line: socket.socket) -> None:
        if address := find_caller(line, port):
            info = line.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RECEIVED.size)
            [received[address]] = _RECEIVED.unpack(info)

    look_at_sockets(look)
    return received


def find_hoards(before: Mapping[Address, Held], now: Mapping[Address, Held]) -> dict[Address, int]:
    """Return connections that hold much and had little of it consumed: the largest, until the rest is small."""
    still = {
        address: held.size
        for address, held in now.items()
        if address in before and held.size > _TAKEN_UP * (held.requests - before[address].requests)
    }
    return _pick_largest(still, _HELD_MAX)


def _pick_largest(sizes: Mapping[Address, int], left_max: int) -> dict[Address, int]:
    """Return the largest, until the rest adds up to at most ``left_max``."""
    left = sum(sizes.values())
    picked = {}
    for address in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if left <= left_max:
            break
        picked[address] = sizes[address]
        left -= sizes[address]
    return picked


def _end_hoards(hoards: Mapping[Address, int], port: int, report: Report) -> None:
    if hoards:
        hang_up_on(hoards, port)
        report(list(hoards), sum(hoards.values()))


def _give_back_memory() -> None:
    """Have the C library return free memory to the system, even between blocks that are in use."""
    with suppress(OSError, AttributeError):  # not every C library has it
        asyncio.get_running_loop().run_in_executor(None, ctypes.CDLL(None).malloc_trim, 0)
