"""Stand-ins for the gateway, each in its own process: how they are served, and the empty server."""

import asyncio
import gc
import multiprocessing
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import grpc
import uvloop

from interbank.connection import REQUEST_ID_KEY
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from nodes.common.errors import CommandError
from orchestrator.config.paths import ClusterFolder

SESSION_LIFETIME = timedelta(hours=1)

Context = grpc.aio.ServicerContext[Any, Any]
ServicerFactory = Callable[[], Awaitable[payment_pb2_grpc.PaymentServiceServicer]]


class EmptyServer(payment_pb2_grpc.PaymentServiceServicer):
    """Answers every payment with *committed* at once: the bound for any service on grpc.aio."""

    async def Login(self, request: pb.LoginRequest, context: Context) -> pb.LoginResponse:
        """Return a token as long as a real one."""
        response = pb.LoginResponse(token="t" * 480, user=request.user)
        response.expires_at.FromDatetime(datetime.now(UTC) + SESSION_LIFETIME)
        return response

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


async def make_empty_server() -> EmptyServer:
    """Return the empty server. Its other calls answer UNIMPLEMENTED."""
    return EmptyServer()  # type: ignore[abstract]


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
