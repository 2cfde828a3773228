"""How much each flood slows a well-behaved client: ``make floods`` (FOR=seconds each).

One client pays at a steady rate, with and without the flood in turn, because the speed of a machine varies. The
flood runs in its own process, which slows others merely by using the same processors. A third phase shows how
much: beside the client runs a process that uses as much processor time as the flooder did, at the same priority,
and contacts nobody. The client is connected when the flood begins; with ``--newcomer`` it connects during it.
With ``--shared`` the flooder is another user with the client's own certificate, which all users of the shell are.

Printed are the 50th and 99th percentile of all three phases, the ratios of flooded to calm (the goal for the 99th
is below 2), the gateway's peak memory during the flood, and how much of the processors a virtual machine's host
took meanwhile: beyond a few percent, the figures say little. The exit code is 1 if a ratio exceeds the bound.
Every payment must commit, however often it is sent.
"""

import argparse
import asyncio
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import grpc
import psutil
import uuid_utils

from interbank.names import PeerKind
from interbank.tls import dial, load_tls
from interbank.v1 import payment_pb2, payment_pb2_grpc
from tests.integration.security.floods import FLOODS, Target, burning, command
from tests.integration.security.site import Site
from tests.support.running_nodes import RunningNodes

_PAYMENTS_EACH_S = 50
_ROUND_S = 10.0
"""How long each phase lasts in a long run. The speed of a virtual machine changes from minute to minute."""
_FORGET_PEAK = "5"
"""Resets the recorded peak memory of a process (proc(5), clear_refs)."""
_PAYING_FLOODS = ("800 payments", "800 payments, raw", "bulk payments", "small messages")
"""The default with a shared certificate. Many others would get it cut off, and the client with it."""
_SENT_AGAIN = (grpc.StatusCode.CANCELLED, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED)
"""Status codes that do not tell how a payment ended."""


async def pay_steadily(channel: grpc.aio.Channel, token: str, for_s: float) -> list[float]:
    """Pay at a steady rate, whatever comes back; return how long each payment took in ms."""
    stub = payment_pb2_grpc.PaymentServiceStub(channel)
    await channel.channel_ready()
    begins, paying = time.perf_counter(), []
    for number in range(int(for_s * _PAYMENTS_EACH_S)):
        await asyncio.sleep(max(0.0, begins + number / _PAYMENTS_EACH_S - time.perf_counter()))
        paying.append(asyncio.create_task(_pay(stub, token)))
    return await asyncio.gather(*paying)


def _dial(nodes: RunningNodes) -> grpc.aio.Channel:
    """Return a channel of the well-behaved client. It connects when it is first used."""
    tls = load_tls(nodes.client_files, kind=PeerKind.CLIENT)
    return dial(nodes.addresses["gateway"], tls, nodes.authority.identity(PeerKind.GATEWAY))


async def _pay(stub: "payment_pb2_grpc.PaymentServiceAsyncStub", token: str) -> float:
    """Pay, and repeat the payment as the client library does, until its outcome is known."""
    request = payment_pb2.PayRequest(
        payment_id=str(uuid_utils.uuid7()),
        payer_account="alice@ICICI",
        payee_account="bob@HDFC",
        amount_minor=1,
        currency="INR",
    )
    begins = time.perf_counter()
    while True:
        try:
            answer = await stub.Pay(request, timeout=30, metadata=[("authorization", f"Bearer {token}")])
        except grpc.aio.AioRpcError as error:
            if error.code() not in _SENT_AGAIN:
                raise
        else:
            assert answer.outcome == payment_pb2.OUTCOME_COMMITTED, answer
            return (time.perf_counter() - begins) * 1000


class Rival:
    """A process that runs beside the paying client at the lowest priority; killed at the end."""

    def __init__(self, command: list[str]) -> None:
        self._process = subprocess.Popen(
            command, stderr=subprocess.DEVNULL, env={**os.environ, "PYTHONPATH": ".:nodes/client"}
        )
        self.share = 0.0
        """The share of a processor that it used."""

    def __enter__(self) -> "Rival":
        time.sleep(1.0)
        self._began_s, self._used_s = time.perf_counter(), self._processor_s()
        return self

    def __exit__(self, *_: object) -> None:
        has_ended = self._process.poll() is not None
        if not has_ended:
            self.share = (self._processor_s() - self._used_s) / (time.perf_counter() - self._began_s)
            self._process.send_signal(signal.SIGKILL)
        self._process.wait()
        assert not has_ended, f"{self._process.args} ended by itself"

    def _processor_s(self) -> float:
        used = psutil.Process(self._process.pid).cpu_times()
        return float(used.user + used.system)


async def measure(nodes: RunningNodes, name: str, for_s: float, *, is_newcomer: bool, is_shared: bool) -> float:
    """Print one line; return the ratio of the 99th percentiles, flooded to calm."""
    site = Site(nodes)
    host, port = site.host_and_port("gateway")
    files = nodes.client_files if is_shared else site.leaf(PeerKind.CLIENT, f"flooder-{list(FLOODS).index(name)}")
    target = Target(
        host, port, site.peer("gateway").tls_name, str(files.ca), str(files.certificate), str(files.key)
    )
    _, count, _ = FLOODS[name]
    token = site.token()
    calm: list[float] = []
    flooded: list[float] = []
    beside: list[float] = []
    gateway = Path("/proc", str(nodes.processes["gateway"].pid))
    peaks_kb = []
    psutil.cpu_times_percent()  # the next call reports on the time since this one
    rounds = max(2, round(for_s / _ROUND_S))
    for _ in range(rounds):
        async with _dial(nodes) as connected, _dial(nodes) as new:
            calm += await pay_steadily(connected, token, for_s / rounds)
            (gateway / "clear_refs").write_text(_FORGET_PEAK)
            with Rival(command(name, count, target)) as flooder:
                flooded += await pay_steadily(new if is_newcomer else connected, token, for_s / rounds)
            peaks_kb += re.findall(r"VmHWM:\s+(\d+)", (gateway / "status").read_text())
            with Rival(burning(flooder.share)):
                beside += await pay_steadily(connected, token, for_s / rounds)
    site.close()
    (calm_50, calm_99), (flooded_50, flooded_99) = _percentiles(calm), _percentiles(flooded)
    print(
        f"{name:21} {_show(calm)} {_show(beside)} {_show(flooded)}"
        f" {flooded_50 / calm_50:6.1f} {flooded_99 / calm_99:6.1f} {max(map(int, peaks_kb)) // 1024:5}"
        f" {psutil.cpu_times_percent().steal:6.0f} %",
        flush=True,
    )
    return flooded_99 / calm_99


def _percentiles(times: list[float]) -> tuple[float, float]:
    ordered = sorted(times)
    return ordered[len(ordered) // 2], ordered[int(len(ordered) * 0.99)]


def _show(times: list[float]) -> str:
    return "{:7.1f} {:7.1f}".format(*_percentiles(times))


def main() -> int:
    """Run the campaign."""
    parser = argparse.ArgumentParser(description="Measure how much each flood slows a well-behaved client.")
    parser.add_argument("--for", dest="for_s", type=float, default=20.0, help="seconds of each flood (20)")
    parser.add_argument("--bound", type=float, default=2.0, help="largest ratio of the 99th percentiles (2)")
    parser.add_argument("--newcomer", action="store_true", help="connect during the flood, not before it")
    parser.add_argument("--shared", action="store_true", help="flood with the client's own certificate")
    parser.add_argument("floods", nargs="*", default=[], help="which floods; all if none is named")
    flags = parser.parse_args()
    names = flags.floods or (_PAYING_FLOODS if flags.shared else FLOODS)
    if unknown := set(names) - set(FLOODS):
        parser.error(f"no flood is called {min(unknown)!r}; there are: {'; '.join(FLOODS)}")
    with tempfile.TemporaryDirectory() as folder, RunningNodes(Path(folder)) as nodes:
        nodes.start()
        print(
            f"of {_PAYMENTS_EACH_S} payments a second, 50 % and 99 % within so many ms\n"
            f"{'':21} {'calm':>15} {'processor used':>15} {'flooded':>15} {'flooded / calm':>13} {'MB':>5}"
            f" {'stolen':>8}",
            flush=True,
        )
        ratios = {
            name: asyncio.run(
                measure(nodes, name, flags.for_s, is_newcomer=flags.newcomer, is_shared=flags.shared)
            )
            for name in names
        }
    beyond = [name for name, ratio in ratios.items() if ratio > flags.bound]
    if beyond:
        print(f"beyond {flags.bound:g}: {', '.join(beyond)}")
    return 1 if beyond else 0


if __name__ == "__main__":
    sys.exit(main())
