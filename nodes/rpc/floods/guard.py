"""Follows each call of a server from arrival to end, and turns away callers that starve the others."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from functools import partial
from traceback import format_exception

import grpc
from google.protobuf.message import Message

from interbank.names import PeerKind
from nodes.common.tasks import this_task
from nodes.rpc.access import Caller, Denial, find_token
from nodes.rpc.errors import RpcError
from nodes.rpc.floods.connections import Address, Cutter, parse_peer
from nodes.rpc.floods.crowding import Crowding
from nodes.rpc.floods.door import Door
from nodes.rpc.floods.hoards import Hoards
from nodes.rpc.floods.lanes import Lanes
from nodes.rpc.floods.right_of_way import Requester, RightOfWay
from nodes.rpc.floods.wasted_calls import CUT_OFF_S, WastedCalls
from nodes.rpc.types import Context, Metadata
from nodes.security.tls import Peer, read_peer
from nodes.telemetry.call_log import name_caller
from nodes.telemetry.logs import EventLog

_TAKEN_BACK = (
    f"too many calls were cancelled, unreadable or too large: this certificate is cut off for {CUT_OFF_S:g} s"
)
_COMES_ANEW = "a certificate that is cut off keeps reconnecting from this host: new connections from it must wait"
_HOARDED = {
    "bytes": "unfinished requests held too much memory: the connections that sent them were closed",
    "answers": "too many answers were not read: the connections that had asked for them were closed",
}
"""Log texts, by the unit of what was held."""
_WATCH_AGAIN_S = 1.0
_KEPT_WAITING_S = 0.25
"""A call that is given up after it had to give way for this long is not the fault of its caller."""
_BYTES_AS_ONE_CALL = 16 * 1024
"""Examining this much of a request, or of metadata, costs as much as a cancelled call."""


class FloodGuard:
    """One for each server and event loop. ``denied`` is called for each certificate that it cuts off."""

    def __init__(self, log: EventLog, denied: Callable[[Denial], None], right_of_way: RightOfWay) -> None:
        self.lanes = Lanes(right_of_way)
        self._log = log
        self._denied = denied
        self._wasted = WastedCalls(time.monotonic)
        self._hoards = Hoards()
        self._crowding = Crowding(right_of_way, time.monotonic)
        self._cutter = Cutter(lambda count: log.warning("connections_cut", count=count))
        self._door = Door(
            lambda host, for_s: log.warning("door_shut", host=host, for_s=for_s, details=_COMES_ANEW)
        )
        self._watching: list[asyncio.Task[None]] = []

    def listen_on(self, port: int) -> None:
        """Start watching the connections to ``port``, where calls arrive."""
        self._door.port = self._cutter.port = port
        self.lanes.steer()
        of_requests, of_answers = (partial(self._note_hoarders, *each) for each in _HOARDED.items())
        watches = (
            partial(self._hoards.watch_requests, port, of_requests),
            partial(self._hoards.watch_answers, port, of_answers),
            self.lanes.watch,
        )
        self._watching = [asyncio.create_task(self._keep_up(watch)) for watch in watches]

    def close(self) -> None:
        """Stop watching, and reset the connections that are being cut off."""
        for watch in self._watching:
            watch.cancel()
        self._cutter.close()

    # -- the stages of a call -------------------------------------------------------

    def opened(self, metadata_bytes: int) -> bool:
        """Record a new call from an unknown caller; return whether to identify it before its request arrives."""
        self.lanes.opened(this_task())
        return self._hoards.opened(metadata_bytes) or bool(self._wasted)

    def known(self, context: Context) -> None:
        """Record that the caller is identified."""
        self._hoards.known(context.peer())

    def turn_away(self, context: Context, peer: Peer) -> RpcError | None:
        """Return the refusal for a caller that is cut off, and soon cut its connection; None for any other."""
        if not (self._wasted and self._wasted.is_cut_off(peer.holder)):
            return None
        address = parse_peer(context.peer())
        if address is not None:
            self._cutter.cut(address)
            self._door.came(address)
        return RpcError(grpc.StatusCode.RESOURCE_EXHAUSTED, _TAKEN_BACK, retry_after_s=CUT_OFF_S)

    def asked(self, context: Context, request: Message) -> None:
        """Record a request that has arrived completely."""
        self._hoards.asked(context.peer(), request)

    def count(self, context: Context, peer: Peer, metadata: Metadata) -> AbstractContextManager[Requester]:
        """Count a unary call, as `Crowding.count` does."""
        return self._crowding.count(peer, context.peer(), find_token(metadata) or "")

    async def wait(self, client: Requester, *, is_watch: bool) -> None:
        """Return when the call may be served, as `Crowding.wait` does."""
        began_s = time.monotonic()
        try:
            await self._crowding.wait(client, is_watch=is_watch)
        except asyncio.CancelledError:
            if time.monotonic() - began_s >= _KEPT_WAITING_S:
                self._wasted.pardon(client.holder)
            raise

    def admitted(self, caller: Caller) -> None:
        """Record that the call is served."""
        self.lanes.called(caller.requester, is_client=caller.identity.kind is PeerKind.CLIENT)

    def begun(self, context: Context, caller: Caller) -> None:
        """Record that a unary call is served. Only a user who is logged in gets the right of way by it."""
        if caller.login is not None:
            self._crowding.begun(caller.requester, context.peer(), caller.token)

    def answered(self, context: Context) -> None:
        """Record that the response, or the refusal, is ready to be sent."""
        self._hoards.answered(context.peer())

    def charge(self, method: str, context: Context, size: int | None = None) -> None:
        """Record a cancelled call, or a useless one of ``size`` bytes; cut off a caller that has too many."""
        peer = read_peer(context.auth_context())
        if self._wasted.charge(peer.holder, 1.0 if size is None else size / _BYTES_AS_ONE_CALL):
            name, thumbprint = name_caller(peer), peer.thumbprint
            self._log.warning("cut_off", rpc=method, peer=name, thumbprint=thumbprint, details=_TAKEN_BACK)
            self._denied(Denial(method, name, thumbprint, "RESOURCE_EXHAUSTED", _TAKEN_BACK, {}))
        # Only to cut its connection: the call itself has ended, or is being refused already.
        self.turn_away(context, peer)

    # -- watching connections ---------------------------------------------------------

    async def _keep_up(self, watch: Callable[[], Awaitable[None]]) -> None:
        """Run ``watch`` until cancelled, and restart it whenever it fails: nobody would notice that it ended."""
        while True:
            try:
                await watch()
            except Exception as error:
                self._log.error("watch_failed", exception="".join(format_exception(error)))
                await asyncio.sleep(_WATCH_AGAIN_S)

    def _note_hoarders(self, unit: str, details: str, hoarders: list[Address], size: int) -> None:
        shown = {"hosts": sorted({host for host, _ in hoarders}), unit: size, "details": details}
        self._log.warning("hoard_ended", connections=len(hoarders), **shown)
        # For bytes only the largest counts: one program may have many connections, and be honest but in a hurry.
        for address in hoarders if unit == "answers" else hoarders[:1]:
            self._door.came(address)
