"""Keeps a flood out of the queue in which the calls of clients that are already connected wait.

A gRPC server hands over its calls in arrival order, one in each iteration of the event loop. So a node runs
several servers on one port (SO_REUSEPORT, socket(7)), its lanes: each iteration takes a call from every one of
them, and a thousand calls in one lane delay those in another by one call at each step, not by a thousand. And
`intake` holds back even that one.

A connection cannot change its lane, and is given one before anybody knows whose it is. So a filter has the kernel
send all new connections into one lane, that in which the fewest certificates are at home. A certificate has one
home however often it connects, so a flooder cannot push new connections into the lane of a client that has one to
itself. It can only wait in a lane for those who come after it.
"""

import asyncio
import math
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial

import grpc

from nodes.common.fd_limit import has_room_for_a_lane
from nodes.rpc.floods.connections import attach_choice, find_listeners
from nodes.rpc.floods.intake import Intake, start_paced
from nodes.rpc.floods.right_of_way import Requester, RightOfWay

_LANES = 8
_MOVED_AFTER_S = 1.0
"""How long a certificate must not have called in its home, for a call in another lane to make that its home."""
_AT_WORK_FOR_S = 10.0
_GONE_AFTER_S = 5 * 60.0
"""After this long without a call, its connections have been closed."""
_STEER_EVERY_S = 1.0

current_lane: ContextVar[int] = ContextVar("lane", default=0)
"""The lane of the call that is being served. Calls inherit it from whoever starts their server."""


@dataclass(slots=True)
class _Home:
    lane: int
    is_client: bool
    called_s: float


class Homes:
    """In which lane each certificate is at home. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._homes: dict[str, _Home] = {}
        self._visited_s: dict[int, float] = {}
        """When a client last called in each lane without being at home there."""

    def called(self, holder: str, lane: int, now_s: float, *, is_client: bool, has_few: bool = True) -> bool:
        """Record a call; return whether that may have changed which lane is the emptiest.

        Further connections of a client count only while their user ``has_few`` calls, or a flood would spread
        over all lanes that are free.
        """
        home = self._homes.get(holder)
        if home is not None and home.lane == lane:
            home.called_s = now_s
        elif home is None or now_s - home.called_s >= _MOVED_AFTER_S:
            if home is not None and is_client and has_few:  # another program with it may only be pausing
                self._visited_s[home.lane] = max(home.called_s, self._visited_s.get(home.lane, -math.inf))
            self._homes[holder] = _Home(lane, is_client, now_s)
            return True
        elif is_client and has_few:
            was_visited = self._is_visited(lane, now_s)
            self._visited_s[lane] = now_s
            return not was_visited
        return False

    def _is_visited(self, lane: int, now_s: float) -> bool:
        return now_s - self._visited_s.get(lane, -math.inf) < _AT_WORK_FOR_S

    def find_emptiest(self, flooded: Sequence[bool], now_s: float) -> int:
        """Return the lane with the fewest clients at work. ``flooded`` tells of each lane whether it is.

        Ties go by visits, then by floods, then by clients, then by others.
        """
        lanes = len(flooded)
        self._homes = {each: home for each, home in self._homes.items() if now_s - home.called_s < _GONE_AFTER_S}
        at_work, clients, everybody = [0] * lanes, [0] * lanes, [0] * lanes
        for home in self._homes.values():
            at_work[home.lane] += home.is_client and now_s - home.called_s < _AT_WORK_FOR_S
            clients[home.lane] += home.is_client
            everybody[home.lane] += 1
        visited = [self._is_visited(lane, now_s) for lane in range(lanes)]
        ranks = list(zip(at_work, visited, flooded, clients, everybody, strict=True))
        return ranks.index(min(ranks))


class Lanes:
    """The lanes of one port, numbered in the order in which their servers bind it. For one event loop."""

    def __init__(self, right_of_way: RightOfWay) -> None:
        self.count = 1
        self._intake = Intake(_LANES, right_of_way, time.monotonic)
        self._right_of_way = right_of_way
        self._homes = Homes()
        self._listeners: list[socket.socket] = []
        """Those of the first lane: one for each address."""
        self._open: int | None = None
        """The lane that new connections enter."""

    def share(self, port: int) -> None:
        """Let further servers of this process bind ``port``; `count` tells how many there must be in all.

        The first server has bound it for itself alone, and so has failed if anybody else listens there. It stays
        the only one if the kernel cannot steer connections.
        """
        with suppress(OSError), socket.socket() as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            attach_choice(trial, 0)
            self._listeners = list(find_listeners(port))
        for line in self._listeners:
            line.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            self.count = _LANES

    def close(self) -> None:
        """Stop steering, and let go of the listeners."""
        while self._listeners:
            self._listeners.pop().close()

    async def start(self, servers: list[grpc.aio.Server]) -> None:
        """Start the server of each lane."""
        # Each in a task, so that only its own calls inherit its lane.
        await asyncio.gather(*(self._start(lane, server) for lane, server in enumerate(servers)))

    async def _start(self, lane: int, server: grpc.aio.Server) -> None:
        current_lane.set(lane)
        await start_paced(server, partial(self._intake.process_batch, lane))

    def opened(self, call: "asyncio.Task[object]") -> None:
        """Record a new call in the current lane, until its task ends."""
        lane = current_lane.get()
        self._intake.opened(lane, call)
        call.add_done_callback(partial(self._intake.ended, lane))

    def called(self, caller: Requester, *, is_client: bool) -> None:
        """Record whose the current call is."""
        lane, has_few = current_lane.get(), not self._right_of_way.is_crowd(caller)
        if has_few:
            self._intake.served(lane, caller)
        if self._homes.called(caller.holder, lane, time.monotonic(), is_client=is_client, has_few=has_few):
            self.steer()

    async def watch(self) -> None:
        """Follow floods, and the certificates that leave, until cancelled."""
        while True:
            await asyncio.sleep(_STEER_EVERY_S)
            self.steer()

    def steer(self) -> None:
        """Send new connections into the lane that is now the emptiest. Call this once all servers are bound."""
        flooded = [self._intake.is_flooded(lane) for lane in range(self.count)]
        lane = self._homes.find_emptiest(flooded, time.monotonic())
        if self._open is None or (lane != self._open and has_room_for_a_lane()):
            for line in self._listeners:
                with suppress(OSError):  # the other servers could not bind this address, so there is no choice
                    attach_choice(line, lane)
            self._open = lane
