"""The control socket serves only the daemon's own user, and each side notices when the other is gone."""

import asyncio
import json
import os
import socket
import stat
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import cache
from types import SimpleNamespace

import pytest

from nodes.common import waiting
from nodes.control import client as control
from nodes.control.client import SupervisorNotRunning, SupervisorTimeout, encode_request, send_command
from orchestrator.supervisor.control_server import serve_control_socket
from tests.support.described import node


@pytest.fixture
def path(tmp_path):
    return tmp_path / "control.sock"


@pytest.fixture
def listener(path):
    """Return a socket that accepts nothing unless the test does."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen(0)
        yield listener


@pytest.fixture
async def server(path):
    """Serve the socket. The request ``wait`` sends one response, then lasts until it is cancelled."""
    state = SimpleNamespace(requests=[], closed=asyncio.Event())

    async def handle(request):
        state.requests.append(request)
        try:
            yield {"done": True}
            if request["do"] == "wait":
                await asyncio.Event().wait()
        finally:
            state.closed.set()

    server = await serve_control_socket(path, handle)
    yield state
    server.close()


async def exchange(path, line):
    reader, writer = await asyncio.open_unix_connection(path)
    data = b""
    with suppress(ConnectionError):  # after a line that is too long
        writer.write(line)
        data = await reader.read()
    writer.close()
    return [json.loads(line) for line in data.splitlines()]


async def test_only_its_owner_may_open_the_socket(server, path):
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


async def test_another_user_is_rejected_even_if_the_socket_can_be_opened(server, path, monkeypatch):
    uid = os.getuid()
    monkeypatch.setattr(os, "getuid", lambda: uid + 1)
    assert await exchange(path, b'{"do": "stop"}\n') == [{"error": f"user {uid} may not control this cluster"}]
    assert not server.requests


@pytest.mark.parametrize("line", [b'{"do": "stop"}', b'{"do": "stop", "token": ""}', b'{"token": 1}', b"[]"])
async def test_a_request_without_the_token_is_rejected(server, path, line):
    [response] = await exchange(path, line + b"\n")
    assert response.keys() == {"error"}
    assert not server.requests


async def test_a_request_is_cancelled_as_soon_as_its_client_disconnects(server, path):
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write(encode_request(path, {"do": "wait"}))
    await reader.readline()
    assert not server.closed.is_set()
    writer.close()
    await server.closed.wait()


@pytest.mark.parametrize("sent", [b"", b'{"nodes": ['])
def test_a_daemon_that_dies_before_its_response_is_complete_is_not_running(listener, path, sent):
    with ThreadPoolExecutor() as pool:
        call = pool.submit(send_command, path, {"do": "status"}, timeout_s=60)
        with listener.accept()[0] as connection:
            connection.sendall(sent)
        with pytest.raises(SupervisorNotRunning, match="exited before it responded to 'status'"):
            call.result()


def test_a_hung_daemon_times_out_even_when_its_backlog_is_full(listener, path):
    for message in (f"process {os.getpid()}", "does not respond", "does not respond"):
        with pytest.raises(SupervisorTimeout, match=message):
            send_command(path, {"do": "status"}, timeout_s=0.01)


def test_a_slow_daemon_may_send_its_response_in_parts_until_the_deadline_expires(listener, path, monkeypatch):
    parts = iter([b'{"done"', b": true}\n"])
    with ExitStack() as stack:
        accept = cache(lambda: stack.enter_context(listener.accept()[0]))
        monkeypatch.setattr(waiting.Deadline, "has_expired", lambda _: accept().sendall(next(parts)))
        assert send_command(path, {"do": "status"}, timeout_s=0.01) == {"done": True}


@pytest.mark.parametrize(("extends", "expected_s"), [(True, 130), (False, 30)])
def test_a_wait_can_outlast_the_progress_of_a_slow_start(path, monkeypatch, extends, expected_s):
    clock = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)

    def heartbeats(*_, **__):
        while True:
            clock.now_s += 1
            yield {"nodes": [node(is_progressing=clock.now_s <= 100).to_json()]}

    monkeypatch.setattr(control, "time", clock)
    monkeypatch.setattr(waiting, "time", clock)
    monkeypatch.setattr(waiting, "run_queue_delays_s", lambda _: {})
    monkeypatch.setattr(control, "stream_command", heartbeats)
    control.wait_for_nodes(path, lambda _: False, timeout_s=30, extends=extends)
    assert clock.now_s == expected_s
