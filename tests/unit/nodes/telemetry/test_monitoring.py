"""A node's monitoring endpoint, over real sockets, on the event loop that nodes use."""

import asyncio
import socket
import threading
import urllib.error
import urllib.request
from contextlib import ExitStack, suppress

import pytest
import uvloop

from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.common.errors import TransientError
from nodes.telemetry.monitoring import serve_monitoring


class Node:
    """An endpoint on an event loop in another thread."""

    def __init__(self):
        self.status = GetStatusResponse(name="HDFC", not_ready_reason="the database is unavailable")
        self.reads = 0
        self.loop = uvloop.new_event_loop()
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.address = free.getsockname()

    def get_status(self):
        self.reads += 1
        return self.status

    def get(self, path, timeout=10):
        try:
            response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                f"http://127.0.0.1:{self.address[1]}{path}", timeout=timeout
            )
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()


@pytest.fixture
def node():
    node = Node()
    errors = []
    node.loop.set_exception_handler(lambda _, context: errors.append(context))
    endpoint = serve_monitoring(f"127.0.0.1:{node.address[1]}", node.get_status)
    node.loop.run_until_complete(endpoint.__aenter__())
    thread = threading.Thread(target=node.loop.run_forever)
    thread.start()
    yield node
    node.loop.call_soon_threadsafe(node.loop.stop)
    thread.join()
    node.loop.run_until_complete(endpoint.__aexit__(None, None, None))
    node.loop.close()
    assert not errors


def is_closed(connection):
    with suppress(ConnectionResetError):
        return connection.recv(1) == b""
    return True


def test_readiness_follows_the_status_and_liveness_does_not_read_it(node):
    assert (node.get("/livez"), node.reads) == ((200, "ok\n"), 0)
    assert node.get("/readyz") == (503, "the database is unavailable\n")
    node.status.is_ready = True
    assert node.get("/readyz?verbose") == (200, "ok\n")
    assert 'interbank_node_ready{node="HDFC"} 1.0' in node.get("/metrics")[1]
    assert node.get("/")[0] == 404


def test_a_stuck_event_loop_does_not_answer_livez(node):
    release = threading.Event()
    node.loop.call_soon_threadsafe(release.wait)
    try:
        with pytest.raises(TimeoutError):
            node.get("/livez", timeout=0.3)
    finally:
        release.set()
    assert node.get("/livez")[0] == 200


def test_idle_connections_are_closed_to_make_room_for_a_probe(node, monkeypatch):
    monkeypatch.setattr("nodes.telemetry.monitoring._CONNECTION_TIMEOUT_S", 100)
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(node.address, timeout=10)) for _ in range(80)]
        assert node.get("/livez")[0] == 200
        assert all(map(is_closed, idle[:40]))


@pytest.mark.parametrize(
    ("sent", "timeout_s"), [(b"GET /livez HTTP/1.1\r\n", 0.05), (b"x" * 10_000, 100)], ids=["slow", "large"]
)
def test_a_request_that_never_ends_is_cut_off(node, monkeypatch, sent, timeout_s):
    monkeypatch.setattr("nodes.telemetry.monitoring._CONNECTION_TIMEOUT_S", timeout_s)
    with socket.create_connection(node.address, timeout=10) as connection:
        connection.sendall(sent)
        assert is_closed(connection)


def test_a_burst_of_scrapes_shares_the_work(node):
    with ExitStack() as stack:
        burst = [stack.enter_context(socket.create_connection(node.address, timeout=10)) for _ in range(20)]
        for connection in burst:
            connection.sendall(b"GET /metrics HTTP/1.1\r\n\r\n")
        assert {connection.recv(12) for connection in burst} == {b"HTTP/1.1 200"}
    assert node.reads < len(burst)


async def test_a_port_in_use_is_a_transient_error(node):
    with pytest.raises(TransientError, match=r"cannot listen on 127.0.0.1:\d+: Address already in use; choose"):
        async with serve_monitoring(f"127.0.0.1:{node.address[1]}", node.get_status):
            await asyncio.sleep(0)
