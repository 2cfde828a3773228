"""``make bench-ceiling``: the loads of `cluster bench` on a gateway that does nothing.

It answers every payment with *committed*, over mutual TLS: no login, no check, no log, no bank, no disk. So it
shows what one process of grpc.aio and the callers allow on this machine, whatever the gateway's own code does.
"""

import asyncio
import gc
import time
from collections.abc import AsyncIterator

import click
import grpc

from interbank.connection import REQUEST_ID_KEY
from interbank.names import PeerKind
from interbank.tls import TlsFiles, load_tls
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from nodes.rpc.context import Context
from orchestrator.chaos.bench import BenchLoad, make_loads
from orchestrator.chaos.harness.cluster import ClusterHandle, TempCluster
from orchestrator.chaos.harness.generator import GeneratorConfig, LoadGenerator
from orchestrator.pki.certificates import ensure_certificates
from tests.benchmarks.table import Figures

_WARM_UP_S = 0.5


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


def measure(config: GeneratorConfig, for_s: float) -> Figures:
    """Run a load; the CPU time is that of this process, which serves it."""
    with LoadGenerator(config) as generator:
        generator.run_for(_WARM_UP_S)
        started_s = time.process_time()
        span = generator.run_for(for_s)
        cpu_s = time.process_time() - started_s
        return Figures.from_window(generator.stop().window(*span), cpu_s)


async def serve_loads(cluster: ClusterHandle, loads: list[BenchLoad], for_s: float) -> None:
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
    click.echo("| load | payments/s | p50 / p99 ms | the server's CPU µs |\n| --- | ---: | ---: | ---: |")
    try:
        for load in loads:
            rate, p50_ms, p99_ms, cpu_us = await asyncio.to_thread(measure, load.generator_config(cluster), for_s)
            click.echo(f"| {load.title} | {rate:,.0f} | {p50_ms:.1f} / {p99_ms:.1f} | {cpu_us:,.1f} |")
    finally:
        await server.stop(None)


@click.command()
@click.option("--for", "for_s", default=4.0, show_default=True, help="The seconds of each load.")
def main(for_s: float) -> None:
    """Run the loads on a gateway that does nothing, and print a table in Markdown."""
    gc.set_threshold(100_000, 20, 50)  # as the nodes do
    loads = make_loads(callers=64, batches=[1024])[:4]
    with TempCluster(loads[0].cluster_spec) as cluster:
        list(ensure_certificates(cluster.config))
        asyncio.run(serve_loads(cluster, loads, for_s))


if __name__ == "__main__":
    main()
