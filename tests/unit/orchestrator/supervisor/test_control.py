"""The control socket: a dying supervisor counts as away, and a client that hangs up is noticed at once."""

import asyncio
import json
import os
import socket
from pathlib import Path

import pytest

from orchestrator.supervisor import control, control_server


def test_a_supervisor_that_dies_before_reading_the_request_is_away(monkeypatch):
    ours, its = socket.socketpair()
    its.close()
    monkeypatch.setattr(control, "_connect", lambda *_: ours)
    with pytest.raises(control.SupervisorNotRunning, match="ended before it answered 'status'"):
        control.ask(Path("control.sock"), {"do": "status"})


def test_a_supervisor_that_dies_while_answering_is_away(monkeypatch):
    ours, its = socket.socketpair()
    its.sendall(b'{"nodes": [')
    its.shutdown(socket.SHUT_WR)
    monkeypatch.setattr(control, "_connect", lambda *_: ours)
    with its, pytest.raises(control.SupervisorNotRunning):
        control.ask(Path("control.sock"), {"do": "status"})


def test_a_frozen_supervisor_is_recognised_however_often_it_was_asked(tmp_path):
    path = tmp_path / "control.sock"
    with control_server.listen(path) as listener:
        listener.listen(0)
        for _ in range(3):
            with pytest.raises(control.SupervisorTimeout):
                control.ask(path, {"do": "status"}, within_s=0.01)


async def test_a_request_ends_as_soon_as_its_client_hangs_up(tmp_path):
    begun, ended = asyncio.Event(), asyncio.Event()

    async def answer(_):
        try:
            yield {"begun": True}
            begun.set()
            # Nothing more is written, so no failed write can show that the client is gone.
            await asyncio.Event().wait()
        finally:
            ended.set()

    path = tmp_path / "control.sock"
    server = await control_server.serve(control_server.listen(path), answer)
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write(b'{"do": "go on"}\n')
    async with asyncio.timeout(10):
        assert await reader.readline() == b'{"begun": true}\n'
        await begun.wait()
        assert not ended.is_set()
        writer.close()
        await ended.wait()
    server.close()


async def test_another_user_is_refused_and_not_told_that_the_cluster_is_away(tmp_path, monkeypatch):
    async def answer(_):
        yield {"done": True}

    path, own = tmp_path / "control.sock", os.getuid()
    server = await control_server.serve(control_server.listen(path), answer)
    monkeypatch.setattr(os, "getuid", lambda: own + 1)
    reader, writer = await asyncio.open_unix_connection(path)
    async with asyncio.timeout(10):
        assert json.loads(await reader.readline()) == {"error": f"user {own} may not control this cluster"}
        # If the server hung up before the request, the client would conclude that the cluster is away.
        ended = asyncio.ensure_future(reader.read())
        await asyncio.wait([ended], timeout=0.1)
        assert not ended.done()
        writer.write(b'{"do": "status"}\n')
        assert await ended == b""
    writer.close()
    await writer.wait_closed()
    server.close()
