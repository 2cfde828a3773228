"""A28: only the supervisor's own user can use the control socket. Its mode and the kernel both enforce that."""

import asyncio
import json
import os
import stat
from contextlib import suppress

import pytest

from orchestrator.supervisor import control_server
from orchestrator.supervisor.control_server import listen, serve


@pytest.fixture
async def heard(tmp_path):
    """Serve a control socket; yield the list of requests that it gets."""
    heard = []

    async def answer(request):
        heard.append(request)
        yield {"done": True}

    server = await serve(listen(tmp_path / "control.sock"), answer)
    yield heard
    server.close()


async def ask(tmp_path, line):
    reader, writer = await asyncio.open_unix_connection(str(tmp_path / "control.sock"))
    answer = b""
    with suppress(ConnectionError):  # the connection is closed if the line is too long
        writer.write(line)
        answer = await asyncio.wait_for(reader.read(), 10)
    writer.close()
    return [json.loads(line) for line in answer.splitlines()]


async def test_only_its_owner_may_open_the_socket(heard, tmp_path):
    assert stat.S_IMODE((tmp_path / "control.sock").stat().st_mode) == 0o600


async def test_another_user_is_refused_even_if_the_socket_can_be_opened(heard, tmp_path, monkeypatch):
    own = os.getuid()
    monkeypatch.setattr(control_server.os, "getuid", lambda: own + 1)
    assert await ask(tmp_path, b"") == [{"error": f"user {own} may not control this cluster"}]
    await ask(tmp_path, b'{"do": "stop"}\n')
    assert not heard


@pytest.mark.parametrize("line", [b"\n", b"stop\n", b"\xff\xfe\n", b"[]\n", b'{"do": 7}\n', b"[" * 60_000 + b"\n"])
async def test_an_invalid_request_is_refused_and_ends_nothing(heard, tmp_path, line):
    [refused] = await ask(tmp_path, line)
    assert refused == {"error": "a request is one line of JSON with a key 'do'"}
    assert not heard
    assert await ask(tmp_path, b'{"do": "status"}\n') == [{"done": True}]


async def test_the_connection_is_closed_if_a_request_is_too_long(heard, tmp_path):
    await ask(tmp_path, b"x" * 200_000)
    assert not heard
    assert await ask(tmp_path, b'{"do": "status"}\n') == [{"done": True}]
