"""Each kind of health probe, against a server in this process that responds only when the test lets it."""

import asyncio
import ssl
from contextlib import AsyncExitStack, aclosing, closing, suppress
from types import SimpleNamespace

import grpc
import pytest

from interbank.names import PeerKind
from interbank.tls import load_tls
from interbank.v1 import operator_pb2 as pb
from nodes.control import probes
from tests.support.credentials import Authority
from tests.support.timing import Clock

SHORT_S, LONG_S = 0.001, 60.0
only_http = pytest.mark.parametrize("node", ["http", "https"], indirect=True)


class FakeNode:
    """Responds with the number of the request as its instance ID."""

    def __init__(self):
        self.clock, self.connections, self.length = Clock(), [], None
        self._requests, self._received, self._released = 0, asyncio.Semaphore(0), asyncio.Semaphore(0)

    async def check_early(self):
        return await self.probe.check(SHORT_S)

    async def check(self, *, latency_s=0):
        """Let one check time out, and return the result of the next, during which the node responds."""
        await self.check_early()
        await self._received.acquire()
        self.clock.now_s += latency_s
        self._released.release()
        return await self.probe.check(LONG_S)

    async def _instance(self):
        number = self._requests = self._requests + 1
        self._received.release()
        await self._released.acquire()
        return str(number)

    async def serve_grpc(self, *_):
        return pb.GetStatusResponse(instance=await self._instance()).SerializeToString()

    async def serve_http(self, reader, writer):
        self.connections.append(writer)
        with closing(writer), suppress(EOFError, OSError, asyncio.CancelledError):
            while await reader.readuntil(b"\r\n\r\n"):
                body = f'{{"instance": "{await self._instance()}"}}'
                head = f"HTTP/1.1 200 OK\r\ncontent-length: {self.length or len(body)}"
                writer.write(f"{head}\r\n\r\n{body}".encode())

    def disconnect(self):
        if not (writer := self.connections[-1]).is_closing():
            writer.transport.abort()


@pytest.fixture(params=["grpc", "http", "https"])
async def node(request, tmp_path, monkeypatch):
    node, authority = FakeNode(), Authority(tmp_path)
    monkeypatch.setattr(probes, "time", SimpleNamespace(monotonic=node.clock, time=node.clock))
    files = authority.leaf(authority.identity(PeerKind.BANK, "HDFC"), file_name="node")
    tls = load_tls(authority.leaf(authority.identity(PeerKind.OPERATOR)), kind=PeerKind.OPERATOR)
    target = {"role": "bank", "node": "HDFC", "instance": "1"}
    async with AsyncExitStack() as stack:
        if request.param == "grpc":
            methods = {"GetStatus": grpc.unary_unary_rpc_method_handler(node.serve_grpc)}
            service = grpc.method_handlers_generic_handler("interbank.v1.NodeService", methods)
            server = grpc.aio.server(handlers=[service])
            credentials = grpc.ssl_server_credentials([(files.key.read_bytes(), files.certificate.read_bytes())])
            port = server.add_secure_port("127.0.0.1:0", credentials)
            await server.start()
            stack.push_async_callback(server.stop, None)
        else:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(files.certificate, files.key)
            server = await asyncio.start_server(
                node.serve_http, "127.0.0.1", 0, ssl=context if request.param == "https" else None
            )
            stack.callback(server.close)
            stack.callback(node.disconnect)
            port, target["url"] = server.sockets[0].getsockname()[1], f"{request.param}://localhost"
        target["address"] = f"127.0.0.1:{port}"
        async with aclosing(probes.create_probe(target, lambda: tls)) as node.probe:
            yield node


async def test_a_response_that_arrives_after_the_timeout_passes_the_next_check(node):
    assert "error" in await node.check_early()
    assert (await node.check())["responder"] == "1"


async def test_a_node_that_is_always_slow_is_unresponsive_only_when_it_takes_twice_as_long_as_usual(node):
    await node.check(latency_s=4)
    assert "error" in await node.check_early()
    await node.check(latency_s=4)
    await node.check_early()
    node.clock.now_s += 7
    assert {"is_overdue", "health"} <= (await node.check_early()).keys()
    node.clock.now_s += 1
    assert "error" in await node.check_early()


@only_http
async def test_checks_share_a_connection_and_replace_it_without_failing(node):
    await node.check()
    await node.check()
    assert len(node.connections) == 1
    node.disconnect()
    assert (await node.check())["responder"] == "3"


@only_http
async def test_checks_regularly_prove_that_the_server_still_accepts_connections(node):
    for _ in range(4):
        await node.check()
        node.clock.now_s += 5
    assert len(node.connections) == 2


@only_http
async def test_an_oversized_response_fails_only_its_own_check(node):
    node.length = 10**9
    assert "error" in await node.check()
    node.length = None
    assert (await node.check())["responder"] == "2"
