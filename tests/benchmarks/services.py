"""Serves a stand-in for the gateway in a process of its own."""

import asyncio
import gc
import multiprocessing
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from typing import NamedTuple

import grpc
import uvloop

from interbank.v1 import payment_pb2_grpc
from nodes.common.errors import CommandError
from orchestrator.config.paths import ClusterFolder

ServicerFactory = Callable[[], Awaitable[payment_pb2_grpc.PaymentServiceServicer]]


class Service(NamedTuple):
    """A running service."""

    address: str
    pid: int


@contextmanager
def run_service(make_servicer: ServicerFactory, certificates: ClusterFolder) -> Iterator[Service]:
    """Serve on a free port over mutual TLS, with the certificate of a cluster's gateway. Raises `CommandError`."""
    pipe, child_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(
        target=_main, args=(make_servicer, certificates, child_end)
    )
    with child_end:
        process.start()
    assert process.pid is not None
    try:
        try:
            port = pipe.recv()
        except EOFError:
            raise CommandError("a service has exited at its start") from None
        yield Service(f"127.0.0.1:{port}", process.pid)
    finally:
        process.kill()
        process.join()
        pipe.close()


def _main(make_servicer: ServicerFactory, certificates: ClusterFolder, pipe: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the parent, which kills this process
    uvloop.run(_serve(make_servicer, certificates, pipe))


async def _serve(make_servicer: ServicerFactory, certificates: ClusterFolder, pipe: Connection) -> None:
    server = grpc.aio.server()
    payment_pb2_grpc.add_PaymentServiceServicer_to_server(await make_servicer(), server)
    pair = certificates.key("gateway").read_bytes(), certificates.certificate("gateway").read_bytes()
    authority = certificates.ca_certificate.read_bytes()
    port = server.add_secure_port(
        "127.0.0.1:0", grpc.ssl_server_credentials([pair], authority, require_client_auth=True)
    )
    await server.start()
    tune_garbage_collector()
    pipe.send(port)
    with suppress(EOFError):  # the parent has exited
        await asyncio.to_thread(pipe.recv)
    await server.stop(None)


def tune_garbage_collector() -> None:
    """Collect rarely and skip what start-up has allocated, as the nodes do."""
    gc.freeze()
    gc.set_threshold(100_000, 20, 50)
