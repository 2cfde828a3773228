"""What one connection or one source can make an HTTP server keep is bounded, in size and in time."""

import asyncio
import gc
import re
import ssl
import tracemalloc
from contextlib import suppress

import pytest

from interbank.names import PeerKind
from nodes.common.platform import IS_LINUX
from nodes.http_server import connections, server
from tests.support.timing import until

pytestmark = pytest.mark.slow


def request(path, body=b"", length=None):
    method = "POST" if body else "GET"
    return (
        f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length or len(body)}\r\n\r\n".encode()
        + body
    )


@pytest.fixture
async def connect(serve):
    writers = []

    async def connect(port, data=b"", source="127.0.0.1", **options):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(source, 0), **options)
        writers.append(writer)
        writer.write(data)
        return reader, writer

    yield connect
    for writer in writers:
        writer.transport.abort()


async def until_closed(reader):
    received = b""
    with suppress(ConnectionError):
        while part := await reader.read(65536):
            received += part
    return received


async def is_served(connection):
    reader, writer = connection
    writer.write(request("/echo"))
    return b"200 OK" in await reader.readuntil(b"}")


async def test_a_call_is_cancelled_when_its_client_leaves(serve, connect):
    serve.state.call = call = asyncio.Future()
    _, writer = await connect(port := await serve(), request("/queued"))
    assert await is_served(await connect(port))
    assert not call.done()
    writer.close()
    await until(call.cancelled)


async def test_pipelined_requests_are_answered_in_order(serve, connect):
    bodies = [b"%d" % number for number in range(100)]
    reader, _ = await connect(await serve(), b"".join(request("/echo", each) for each in bodies))
    assert re.findall(rb'"body":"(\d+)', await reader.readuntil(b'"99"}')) == bodies


@pytest.mark.parametrize("first", ["/readyz", "/live"])
async def test_a_flood_of_pipelined_requests_is_not_kept(serve, connect, first):
    _, writer = await connect(await serve(), request(first))
    tracemalloc.start()
    try:
        with suppress(ConnectionError, TimeoutError):
            for _ in range(120):
                writer.write(request("/readyz") * 1000)
                await asyncio.wait_for(writer.drain(), 1)
        assert tracemalloc.get_traced_memory()[1] < 3_000_000
    finally:
        tracemalloc.stop()


async def test_a_stream_with_a_request_behind_it_ends_with_its_connection(serve, connect):
    reader, writer = await connect(await serve(), request("/live") + request("/readyz"))
    await reader.readuntil(b"first")
    [stream] = [task for task in asyncio.all_tasks() if task.get_name() == "live"]
    writer.close()
    await until(stream.done)


@pytest.mark.parametrize(
    ("security", "start", "trickle", "statuses"),
    [
        pytest.param("tls", b"\x16", b"", [], id="handshake"),
        pytest.param("plain", b"", b"", [], id="silence"),
        pytest.param("plain", b"GET /", b"", [b"408"], id="head"),
        pytest.param("plain", request("/readyz") + b"GET /", b"x", [b"200", b"408"], id="trickling second head"),
        pytest.param("plain", request("/echo", b"x", 9999), b"", [b"408"], id="body"),
        pytest.param("plain", request("/echo", b"x", 9999), b"x", [b"408"], id="trickling body"),
        pytest.param("plain", request("/none", b"x", 9999), b"x", [b"404"], id="body after the response"),
    ],
)
async def test_a_stalled_request_is_ended(serve, connect, monkeypatch, *, security, start, trickle, statuses):
    monkeypatch.setattr(connections, "_HEAD_TIMEOUT_S", 0.5)
    monkeypatch.setattr(server, "_BODY_STALL_S", 0.5)
    reader, writer = await connect(await serve(security), start)
    closing = asyncio.create_task(until_closed(reader))
    while not closing.done():
        writer.write(trickle)
        await asyncio.wait([closing], timeout=0.03)
    assert re.findall(rb"HTTP/1.1 (\d+)", closing.result()) == statuses


async def test_an_idle_stream_outlasts_the_timeouts_of_a_request(serve, connect, monkeypatch):
    monkeypatch.setattr(connections, "_HEAD_TIMEOUT_S", 0.5)
    monkeypatch.setattr(server, "_BODY_STALL_S", 0.1)
    stream, _ = await connect(port := await serve(), request("/live"))
    await stream.readuntil(b"first\n\n\r\n")
    await until_closed((await connect(port))[0])
    assert not stream.at_eof()


@pytest.mark.skipif(not IS_LINUX, reason="needs TCP_USER_TIMEOUT")
async def test_a_client_that_does_not_read_is_disconnected(serve, connect, monkeypatch):
    monkeypatch.setattr(connections, "_SEND_TIMEOUT_S", 0.3)
    port, others = await serve(), asyncio.all_tasks()
    reader, _ = await connect(port, request("/large") * 2)
    await reader.readline()
    await until(lambda: asyncio.all_tasks() <= others)
    assert len(await until_closed(reader)) < 20_000_000


@pytest.mark.parametrize("sent", [b"", request("/live")], ids=["idle", "busy"])
async def test_too_many_connections_cost_only_their_source(serve, connect, monkeypatch, sent):
    monkeypatch.setattr(connections, "_CONNECTIONS_MAX", 4)
    monkeypatch.setattr(connections, "_HEAD_TIMEOUT_S", 3600)
    earlier = await connect(port := await serve())
    flood = [await connect(port, sent, "127.0.0.9") for _ in range(10)]
    closing = [asyncio.create_task(until_closed(reader)) for reader, _ in flood]
    await until(lambda: sum(task.done() for task in closing) >= 6)
    assert await is_served(earlier)
    assert await is_served(await connect(port))


async def test_unfinished_handshakes_displace_no_client_at_their_address(serve, connect, authority, monkeypatch):
    monkeypatch.setattr(connections, "_CONNECTIONS_MAX", 4)
    monkeypatch.setattr(connections, "_HEAD_TIMEOUT_S", 3600)
    files = authority.leaf(authority.identity(PeerKind.CLIENT, "till"))
    context = ssl.create_default_context(cafile=authority.ca)
    context.load_cert_chain(files.certificate, files.key)
    client = await connect(port := await serve("mutual"), ssl=context)
    assert await is_served(client)
    flood = [await connect(port) for _ in range(10)]
    await until_closed(flood[6][0])
    assert await is_served(client)


async def test_a_closed_connection_frees_its_tls_buffers_without_the_garbage_collector(serve, connect, authority):
    def count_tls_connections():
        return sum(
            type(found) is asyncio.sslproto.SSLProtocol and found._server_side for found in gc.get_objects()
        )

    port, tls = await serve("tls"), ssl.create_default_context(cafile=authority.ca)
    tls.check_hostname = False
    gc.collect()
    gc.disable()
    try:
        for end in "close", "abort":
            connection = await connect(port, ssl=tls)
            assert await is_served(connection)
            assert count_tls_connections() == 1
            getattr(connection[1].transport, end)()
            await until(lambda: not count_tls_connections())
    finally:
        gc.enable()
