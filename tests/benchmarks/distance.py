"""Banks at a distance: the fault proxy's relay, in a process of its own, delays the traffic to their servers."""

import asyncio
import multiprocessing
import signal
import socket
import statistics
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from multiprocessing.connection import Connection
from unittest.mock import patch

import uvloop

from interbank.names import split_address
from nodes.control.faults import ANY, FaultKind, NetworkFault
from nodes.core.process_names import GATEWAY
from orchestrator.config.links import Link
from orchestrator.config.ports import reserve_port
from orchestrator.config.topology import ClusterConfig, Member
from orchestrator.lab.fault_proxy import Relay
from orchestrator.supervisor.lifecycle import planner

_PROBES = 15


class Distance:
    """A running relay."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe
        self._delayed_ports: dict[int, int] = {}

    def reach(self, port: int) -> int:
        """Return a port of localhost that leads to ``port`` through the delay."""
        if port not in self._delayed_ports:
            delayed_port = self._delayed_ports[port] = reserve_port()
            self._pipe.send(Link(GATEWAY, "bank", f"localhost:{delayed_port}", f"127.0.0.1:{port}"))
            self._pipe.recv()
        return self._delayed_ports[port]

    def move_banks(self) -> AbstractContextManager[object]:
        """Return a context within which the banks of a starting cluster advertise addresses behind the delay.

        cluster.yaml cannot express that, because the gateway reaches a bank on its own host directly.
        """

        def advertise(_config: ClusterConfig, bank: Member) -> str:
            return f"localhost:{self.reach(split_address(bank.address)[1])}"

        return patch.object(planner, "_advertised_address", advertise)

    def measure_round_trip_ms(self) -> float:
        """Return the median time that one byte takes through the relay and back."""
        round_trips_ms = []
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            socket.create_connection(("localhost", self.reach(listener.getsockname()[1]))) as caller,
            listener.accept()[0] as server,
        ):
            for _ in range(_PROBES):
                started_s = time.monotonic()
                caller.sendall(b".")
                server.sendall(server.recv(1))
                caller.recv(1)
                round_trips_ms.append((time.monotonic() - started_s) * 1000)
        return statistics.median(round_trips_ms)


@contextmanager
def run_relay(round_trip_ms: int) -> Iterator[Distance]:
    """Run a relay that delays each direction by half of ``round_trip_ms``."""
    pipe, child_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=_main, args=(round_trip_ms, child_end))
    with child_end:
        process.start()
    try:
        yield Distance(pipe)
    finally:
        process.kill()
        process.join()
        pipe.close()


def _main(round_trip_ms: int, pipe: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the parent, which kills this process
    with suppress(EOFError):  # the parent has exited
        # asyncio's own loop rounds every wait up to a millisecond, and needs more CPU time for each packet.
        uvloop.run(_serve(round_trip_ms, pipe))


async def _serve(round_trip_ms: int, pipe: Connection) -> None:
    relay = Relay()
    # uvloop's clock counts whole milliseconds. The relay would spin on a delay that ends just after a tick.
    there_s, back_s = (delay_ms / 1000 - 1e-6 for delay_ms in (round_trip_ms // 2, (round_trip_ms + 1) // 2))
    there = NetworkFault("there", FaultKind.DELAY, GATEWAY, ANY, delay_s=there_s)
    relay.set_faults([there, NetworkFault("back", FaultKind.DELAY, ANY, GATEWAY, delay_s=back_s)])
    while True:
        await relay.listen(await asyncio.to_thread(pipe.recv))
        pipe.send(None)
