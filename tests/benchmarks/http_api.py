"""``make bench-http``: 64 callers of the HTTP API against 64 callers of gRPC's `Pay`, on one cluster.

The HTTP callers are measured twice: with a certificate and a token, and with an API key alone.
The HTTP callers write their requests by hand. A client library would take more CPU time than the server does.
"""

import asyncio
import json
import re
import ssl
import time
from collections.abc import Iterator
from functools import partial
from itertools import cycle, islice
from pathlib import Path

import click
import httpx
import uvloop
from uuid_utils import uuid7

from orchestrator.chaos.bench import BenchLoad, bench_cluster
from orchestrator.chaos.harness.cluster import poll
from orchestrator.chaos.harness.generator import CallStyle, GeneratorConfig, Samples
from orchestrator.chaos.harness.workload import COMMITTED
from orchestrator.config.ports import reserve_port
from tests.benchmarks import slices

GOAL = 0.8
LOAD = BenchLoad("unary", CallStyle.UNARY, callers=64)
_START_TIMEOUT_S = 60.0
_LENGTH = re.compile(rb"content-length: (\d+)")


class HttpCallers:
    """Each caller has a connection of its own, and pays as those of the gRPC generator do."""

    def __init__(self, config: GeneratorConfig, port: int, *, with_api_key: bool = False) -> None:
        self._config, self._port, self._with_api_key = config, port, with_api_key
        self._tls = ssl.create_default_context(cafile=config.tls_files.ca)
        self._tls.load_cert_chain(config.tls_files.certificate, config.tls_files.key)
        with httpx.Client(base_url=f"https://localhost:{port}", verify=self._tls, trust_env=False) as client:
            self._requests = [self._log_in(client, payer) for payer in config.payers]
        if with_api_key:
            self._tls = ssl.create_default_context(cafile=config.tls_files.ca)
        self._connections: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    def measure(self, system: slices.System, slice_s: float) -> slices.Slice:
        """Connect first, because the server closes connections that were idle during the other's slice."""
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            connect = partial(asyncio.open_connection, "localhost", self._port, ssl=self._tls)
            self._connections = [runner.run(connect()) for _ in range(self._config.callers)]
            try:
                return system.measure(lambda for_s: runner.run(self._pay(for_s)), slice_s)
            finally:
                for _, writer in self._connections:
                    writer.transport.abort()

    def _log_in(self, client: httpx.Client, payer: str) -> Iterator[bytes]:
        session = client.post("/v1/sessions", json={"user": payer, "password": self._config.password})
        bearer = session.raise_for_status().json()["token"]
        if self._with_api_key:
            key = {"name": "bench", "scopes": ["pay"], "daily_limit_minor": "1000000000"}
            headers = {"Authorization": f"Bearer {bearer}"}
            created = client.post("/v1/api_keys", json=key | {"password": self._config.password}, headers=headers)
            bearer = created.raise_for_status().json()["secret"]
        head = "POST /v1/payments HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        head += f"Authorization: Bearer {bearer}\r\n"
        amount = {"amount_minor": "1", "currency": self._config.currency}
        bodies = (
            json.dumps({"payer_account": source, "payee_account": target, **amount})
            for source, target in self._config.account_pairs(payer)
        )
        return (
            f"{head}Idempotency-Key: {uuid7()}\r\nContent-Length: {len(each)}\r\n\r\n{each}".encode()
            for each in bodies
        )

    async def _pay(self, for_s: float) -> Samples:
        samples, until_s = Samples(), time.monotonic() + for_s

        async def call(
            reader: asyncio.StreamReader, writer: asyncio.StreamWriter, requests: Iterator[bytes]
        ) -> None:
            while (sent_s := time.monotonic()) < until_s:
                writer.write(next(requests))
                head = await reader.readuntil(b"\r\n\r\n")
                await reader.readexactly(int(_LENGTH.findall(head)[0]))
                status = head.split()[1].decode()
                samples.record(COMMITTED if status == "201" else f"status {status}", sent_s)

        requests = islice(cycle(self._requests), len(self._connections))
        await asyncio.gather(*(call(*pair, each) for pair, each in zip(self._connections, requests, strict=True)))
        return samples


@click.command(context_settings={"show_default": True})
@click.option(
    "--rounds",
    type=click.IntRange(1),
    default=10,
    help="The number of times that each of the three ways of calling is measured.",
)
@click.option(
    "--slice",
    "slice_s",
    type=click.FloatRange(0.1),
    default=2.0,
    help="The duration of each measurement, in seconds.",
)
@click.option(
    "--scratch",
    type=click.Path(path_type=Path),
    default="/var/tmp",
    help="The directory in which to create the temporary cluster.",
)
def main(rounds: int, slice_s: float, scratch: Path) -> None:
    """Compare the payment rate of the HTTP API with the payment rate of gRPC.

    The benchmark runs 64 concurrent callers against one cluster in three ways: over HTTP with a session token,
    over HTTP with an API key, and over gRPC. The results and their ratios are printed as a Markdown table.
    """
    port = reserve_port()
    with (
        slices.errors_as_messages(),
        bench_cluster(LOAD, scratch, f"api: {{address: 'localhost:{port}'}}") as cluster,
    ):
        poll(lambda: cluster.nodes()["api"].is_ready, _START_TIMEOUT_S)
        config = LOAD.generator_config(cluster)
        system = slices.System("cluster", [*slices.node_pids(cluster).values()])
        over_http = partial(HttpCallers(config, port).measure, system, slice_s)
        with_key = partial(HttpCallers(config, port, with_api_key=True).measure, system, slice_s)
        over_http()  # to warm up
        with_key()
        with system.load(config, slice_s) as over_grpc:
            measured = slices.alternate({"HTTP": over_http, "HTTP, API key": with_key, "gRPC": over_grpc}, rounds)
        click.echo(slices.audit(cluster, system.committed), err=True)
    click.echo("| 64 callers | payments/s | median ms | CPU µs of the nodes |\n| --- | ---: | ---: | ---: |")
    for name, each in measured.items():
        click.echo("| {} | {:,.0f} | {:.1f} | {:,.0f} |".format(name, *slices.median(each)))
    for label, one, other in (("key to gRPC", "HTTP, API key", "gRPC"), ("key to token", "HTTP, API key", "HTTP")):
        ratios = slices.median_ratio(measured[one], measured[other])
        click.echo("| {} | {:.2f} | {:.2f} | {:.2f} |".format(label, *ratios))
    click.echo(
        f"\n{rounds} x {slice_s:g} s of each, alternating; the goal is a ratio of at least {GOAL} in the rate,"
        " and a key that takes no more CPU time than a token."
    )


if __name__ == "__main__":
    main()
