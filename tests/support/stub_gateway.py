"""A real `NodeServer` on loopback with a stub payment service, and helpers to call it."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import pytest
from google.rpc.error_details_pb2 import RetryInfo
from google.rpc.status_pb2 import Status

from interbank.names import PeerKind
from interbank.tls import dial
from interbank.v1 import access_pb2, payment_pb2, payment_pb2_grpc
from nodes.rpc.context import Principal, current_caller
from nodes.rpc.errors import Unauthenticated
from nodes.rpc.server import NodeServer
from nodes.telemetry.logs import open_event_log
from orchestrator.config.ports import reserve_port
from tests.support.credentials import Authority
from tests.support.logs import read_lines
from tests.support.raw_http2 import RawConnection
from tests.support.timing import until

CODE = grpc.StatusCode
BEARER = ("authorization", "Bearer valid")


class StubPayments(payment_pb2_grpc.PaymentServiceServicer):
    """Records its callers. Raises ``error`` if it is set; Login waits while ``unblocked`` is clear."""

    def __init__(self):
        self.callers = []
        self.error = None
        self.unblocked = asyncio.Event()
        self.unblocked.set()

    async def Login(self, request, context):
        self.callers.append(current_caller())
        if self.error is not None:
            raise self.error
        await self.unblocked.wait()
        return payment_pb2.LoginResponse(token="a-secret-token", user="alice")

    async def Pay(self, request, context):
        self.callers.append(current_caller())
        return payment_pb2.PayResponse(payment_id=request.payment_id)

    async def PayMany(self, request_iterator, context):
        async for request in request_iterator:
            if self.error is not None:
                raise self.error
            yield payment_pb2.PayManyResponse(results=[payment_pb2.PayResult() for _ in request.payments])


class StubGateway:
    """Serves within ``async with``. The token "valid" belongs to alice, who has ``role``.

    ``methods`` has further handlers of the payment service, by name.
    """

    def __init__(self, folder, methods=(), **options):
        self.authority = Authority(folder / "certs")
        self.identity = self.authority.identity(PeerKind.GATEWAY)
        self.log = folder / "gateway.log"
        self.payments = StubPayments()
        vars(self.payments).update(methods)
        self.role = access_pb2.ROLE_CUSTOMER
        self.denials = []
        self.address = f"localhost:{reserve_port()}"
        tls, log = self.authority.tls(PeerKind.GATEWAY), open_event_log(self.log, "gateway")
        options = {"authenticate": self._authenticate, "denied": self.denials.append} | options
        self.server = NodeServer(self.address, tls, log, **options)
        self.server.add(payment_pb2_grpc.add_PaymentServiceServicer_to_server, self.payments)

    async def __aenter__(self):
        await self.server.start()
        return self

    async def __aexit__(self, *_):
        await self.server.stop(0)

    def _authenticate(self, token, thumbprint):
        if token != "valid":
            raise Unauthenticated("log in again")
        return Principal("alice", self.role, "id")

    def channel(self, kind=PeerKind.CLIENT, name="shell"):
        return dial(self.address, self.authority.tls(kind, name), self.identity)

    async def raw_connection(self):
        files = self.authority.leaf(self.authority.identity(PeerKind.CLIENT, "shell"), file_name="raw")
        context = ssl.create_default_context(cafile=files.ca)
        context.check_hostname = False
        context.load_cert_chain(files.certificate, files.key)
        context.set_alpn_protocols(["h2"])
        address = "localhost", self.server.port
        return RawConnection(await asyncio.to_thread(context.wrap_socket, socket.create_connection(address)))

    async def lines(self, event, count=1):
        """Return the log lines of an event, once there are at least ``count``."""

        def read():
            return [line for line in read_lines(self.log) if line["event"] == event]

        await until(lambda: len(read()) >= count)
        return read()


async def fails(call):
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value


def login(channel, **fields):
    return payment_pb2_grpc.PaymentServiceStub(channel).Login(payment_pb2.LoginRequest(**fields), timeout=60)


def pay(channel, *metadata, **fields):
    request = payment_pb2.PayRequest(payment_id="x", **fields)
    return payment_pb2_grpc.PaymentServiceStub(channel).Pay(request, timeout=60, metadata=metadata)


def open_stream(channel, metadata=(BEARER,)):
    return payment_pb2_grpc.PaymentServiceStub(channel).PayMany(timeout=60, metadata=metadata)


async def exchange(stream, payments=1):
    """Send one message of so many payments, and return the response."""
    await stream.write(payment_pb2.PayManyRequest(payments=[payment_pb2.PayRequest()] * payments))
    return await stream.read()


class TcpProxy:
    """Forwards to ``port`` on this machine. Each chunk is delayed by ``delay_s``."""

    def __init__(self, port: int, delay_s: float) -> None:
        self.port = 0
        self._delay_s = delay_s
        self._target_port = port
        self._writers: set[asyncio.StreamWriter] = set()

    def blackhole(self) -> None:
        """Drop everything on the connections that are open now. New ones work."""
        self._writers.clear()

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward data in both directions until both sides have hung up."""
        upstream_reader, upstream_writer = await asyncio.open_connection("localhost", self._target_port)
        self._writers |= {writer, upstream_writer}
        await asyncio.gather(self._forward(reader, upstream_writer), self._forward(upstream_reader, writer))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while content := await reader.read(65_536):
                await asyncio.sleep(self._delay_s)
                if writer in self._writers:
                    writer.write(content)
        except ConnectionError:
            pass
        finally:
            writer.close()


@asynccontextmanager
async def tcp_proxy(port: int, *, delay_s: float = 0.0) -> AsyncIterator[TcpProxy]:
    """Run a proxy to a port for as long as the context lasts."""
    proxy = TcpProxy(port, delay_s)
    async with await asyncio.start_server(proxy.handle, "127.0.0.1", 0) as server:
        proxy.port = server.sockets[0].getsockname()[1]
        yield proxy


def retry_delay_ms(error):
    retry_info = RetryInfo()
    Status.FromString(error.trailing_metadata()["grpc-status-details-bin"]).details[0].Unpack(retry_info)
    return retry_info.retry_delay.ToMilliseconds()
