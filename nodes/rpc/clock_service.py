"""ClockService, and the task with which a process compares its clock with the gateway's."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import grpc

from interbank.deadlines import deadlines
from interbank.names import Identity, PeerKind
from interbank.resolver import resolve
from interbank.tls import Tls, dial
from interbank.v1 import clock_pb2 as pb
from interbank.v1 import clock_pb2_grpc
from nodes.common.clock import COMPARISON_INTERVAL_S, clock
from nodes.core.clocks import Sample
from nodes.rpc.channels import guard_channel
from nodes.telemetry.logs import EventLog

GET_TIME = "/interbank.v1.ClockService/GetTime"
_BANK_INTERVAL_S = 5.0
"""A bank that trusts its clock asks less often, because the gateway compares the same two clocks every second."""


class ClockService(clock_pb2_grpc.ClockServiceServicer):
    """Implements clock.proto."""

    async def GetTime(self, request: pb.GetTimeRequest, context: object) -> pb.GetTimeResponse:
        """Return the time of this process."""
        return describe_time()


def describe_time() -> pb.GetTimeResponse:
    """Return this process's wall-clock time, any jump detected in it, and whether the clock is trusted."""
    is_trusted, now = clock.verdict().is_trusted, clock.read()
    jump_us = clock.evidence.jump_us(now.wall_us, now.monotonic_us)
    return pb.GetTimeResponse(time_us=now.wall_us, jump_us=jump_us, is_trusted=is_trusted and not jump_us)


def sample_from_proto(response: pb.GetTimeResponse, asked_at_us: int) -> Sample:
    """Decode a response that has just arrived. ``asked_at_us`` is the monotonic time of the request."""
    return Sample(response.time_us, asked_at_us, clock.monotonic_us(), response.jump_us)


class GatewayClockClient:
    """Compares this process's clock with the clock of the gateway's leader.

    It logs an event when the clock is found to be wrong, and another when it has been corrected. ``get_address``
    returns the gateway's addresses, or an empty string while there is no gateway to ask.
    """

    def __init__(self, get_address: Callable[[], str], get_tls: Callable[[], Tls], log: EventLog) -> None:
        self.attempted = asyncio.Event()
        """Set once the first comparison has succeeded or failed."""
        self._get_address = get_address
        self._get_tls = get_tls
        self._log = log
        self._was_wrong = False

    async def run(self) -> None:
        """Keep comparing until cancelled."""
        while True:
            address, tls = self._get_address(), self._get_tls()
            if not address:
                await self._pause()
                continue
            # The channel stays open, because a process with a wrong clock may be unable to complete a handshake.
            gateway, target = Identity(tls.identity.cluster, PeerKind.GATEWAY), resolve(address)
            async with dial(address, tls, gateway, is_polling=True) as channel:
                stub = clock_pb2_grpc.ClockServiceStub(guard_channel(channel, gateway))
                while (self._get_address(), self._get_tls(), resolve(address)) == (address, tls, target):
                    with suppress(grpc.aio.AioRpcError, ConnectionError):
                        await self._compare(stub)
                    self.attempted.set()
                    await self._pause()

    async def _compare(self, stub: clock_pb2_grpc.ClockServiceAsyncStub) -> None:
        asked_at_us = clock.monotonic_us()
        response = await stub.GetTime(pb.GetTimeRequest(), timeout=deadlines.peer_call_s)
        if response.is_trusted:
            clock.evidence.compare_with_gateway(sample_from_proto(response, asked_at_us), clock.read())

    async def _pause(self) -> None:
        is_wrong = bool(clock.judge().offset_us)
        if is_wrong and not self._was_wrong:
            self._log.critical("clock_wrong", details=clock.describe_problem())
        elif self._was_wrong and not is_wrong:
            self._log.info("clock_corrected")
        self._was_wrong = is_wrong
        is_bank = self._get_tls().identity.kind is PeerKind.BANK
        await clock.wait_for_next_comparison(_BANK_INTERVAL_S if is_bank else COMPARISON_INTERVAL_S)
