"""``python -m tests.benchmarks.ceiling``: the loads of `cluster bench` on a gateway that does nothing.

It answers every payment with *committed*, over mutual TLS: no login, no check, no log, no bank, no disk. So it
shows what one process of grpc.aio and the callers allow on this machine, whatever the gateway's own code does.
"""

import argparse
import asyncio
import gc
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

import grpc

from interbank.connection import REQUEST_ID_KEY
from interbank.names import PeerKind
from interbank.tls import TlsFiles, load_tls
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from nodes.rpc.context import Context
from orchestrator.chaos.bench.generator_process import GeneratorProcess
from orchestrator.chaos.bench.loads import NAMES_HERE, Load, Sizes, choose_loads
from orchestrator.chaos.bench.orders import MEASURED, MEASURING, READY, Order
from orchestrator.chaos.harness.driven import DrivenCluster
from orchestrator.chaos.harness.scratch import Shape, scratch_folder
from orchestrator.supervisor.up import prepare
from tests.benchmarks.figures import Figures

_BANKS = ["BANK01", "BANK02"]
_WARM_UP_S = 0.5
_ENDS_WITHIN_S = 30.0


class EmptyGateway(payment_pb2_grpc.PaymentServiceServicer):
    """The three calls that the load generator makes."""

    async def Login(self, request: pb.LoginRequest, context: Context) -> pb.LoginResponse:
        """Return a token as long as a real one."""
        return pb.LoginResponse(token="t" * 480, user=request.user)

    async def Pay(self, request: pb.PayRequest, context: Context) -> pb.PayResponse:
        """Answer at once."""
        return pb.PayResponse(payment_id=request.payment_id, outcome=pb.OUTCOME_COMMITTED)

    async def PayMany(
        self, requests: AsyncIterator[pb.PayManyRequest], context: Context
    ) -> AsyncIterator[pb.PayManyResponse]:
        """Answer each message at once."""
        await context.send_initial_metadata(((REQUEST_ID_KEY, "empty"),))
        async for request in requests:
            response = pb.PayManyResponse()
            for payment in request.payments:
                response.results.add(payment_id=payment.payment_id, outcome=pb.OUTCOME_COMMITTED)
            yield response


def measure(order: Order) -> Figures:
    """Run a load; the processor time is that of this process, which serves it."""
    with GeneratorProcess(order) as generator:
        generator.wait(READY)
        generator.go()
        generator.wait(MEASURING)
        began_s = time.process_time()
        generator.wait(MEASURED, within_s=order.for_s + _ENDS_WITHIN_S)
        cpu_s = time.process_time() - began_s
        generator.go()
        tally = generator.tally(within_s=_ENDS_WITHIN_S)
    return Figures.of(tally.latencies, tally.measured_s, cpu_s)


async def serve_loads(cluster: DrivenCluster, loads: list[Load], for_s: float) -> None:
    """Serve at the gateway's address with its certificate, and print a line for each load."""
    folder, address = cluster.folder, cluster.config.gateway.address
    files = TlsFiles(folder.ca_certificate, folder.certificate("gateway"), folder.key("gateway"))
    tls = load_tls(files, kind=PeerKind.GATEWAY)
    server = grpc.aio.server()
    empty = EmptyGateway()  # type: ignore[abstract]  # its other calls answer UNIMPLEMENTED
    payment_pb2_grpc.add_PaymentServiceServicer_to_server(empty, server)
    pair = [(tls.key_pem, tls.certificate_pem)]
    server.add_secure_port(address, grpc.ssl_server_credentials(pair, tls.ca_pem, require_client_auth=True))
    await server.start()
    sys.stdout.write("| load | payments/s | p50 / p99 ms | the server's CPU µs |\n| --- | ---: | ---: | ---: |\n")
    try:
        for load in loads:
            payers = [f"payer-{number}" for number in range(load.payers)]
            order = Order(
                address, cluster.tls_files, payers, load.payees, _BANKS, "", "INR", load, _WARM_UP_S, for_s
            )
            rate, p50_ms, p99_ms, cpu_us = await asyncio.to_thread(measure, order)
            sys.stdout.write(f"| {load.title} | {rate:,.0f} | {p50_ms:.1f} / {p99_ms:.1f} | {cpu_us:,.1f} |\n")
    finally:
        await server.stop(None)


def main() -> None:
    """Print a table in Markdown."""
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.ceiling", description=__doc__)
    parser.add_argument("--for", dest="for_s", type=float, default=4.0, help="seconds for each load (4)")
    for_s = parser.parse_args().for_s
    gc.set_threshold(100_000, 20, 50)  # as nodes do
    with scratch_folder(Path(tempfile.gettempdir()), "ceiling") as scratch:
        cluster = scratch.make_cluster(Shape("bench.local", _BANKS, {"payer-0": "0.00"}))
        prepare(cluster.config)
        asyncio.run(serve_loads(cluster, choose_loads(NAMES_HERE, Sizes(batches=(1024,))), for_s))


if __name__ == "__main__":
    main()
