"""The customers' pages in front of a gateway that a crowd keeps busy."""

import asyncio
import time
from unittest.mock import AsyncMock, Mock

from fastapi import Response

from interbank import ResourceExhausted, Unavailable
from interbank.v1 import payment_pb2 as pb
from nodes.common.scheduling.read_schedule import DEPTH_MIN
from nodes.rpc import fair_queue
from nodes.web.base import cookies, sessions
from tests.support.timing import run_ready_tasks


async def test_visitors_at_one_address_wait_within_the_gateways_limit_until_the_queue_is_full(monkeypatch):
    monkeypatch.setattr(fair_queue, "WAITING_MAX", 300 - DEPTH_MIN)
    console, request = Mock(), Mock(client=Mock(host="192.0.2.1"), headers={})
    may_respond = asyncio.Event()
    method = console.gateway.call = Mock(side_effect=lambda *_, **__: may_respond.wait())
    calls = (sessions.call_as_visitor(request, console, Mock()) for _ in range(301))
    results = asyncio.gather(*calls, return_exceptions=True)
    await run_ready_tasks()
    assert method.call_count == DEPTH_MIN
    may_respond.set()
    assert list(map(type, await results)) == [bool] * 300 + [ResourceExhausted]


async def test_a_new_session_knows_of_its_passkey_although_the_gateway_is_too_slow_to_confirm_it(monkeypatch):
    monkeypatch.setattr(cookies, "write_cookie", Mock())
    monkeypatch.setattr(sessions, "_sessions", {})
    monkeypatch.setattr(sessions.Session, "call", AsyncMock(side_effect=Unavailable("timed out")))
    login = pb.LoginResponse(user="alice", has_passkey=True, expires_at={"seconds": int(time.time()) + 3600})
    request = Mock(url=Mock(path=cookies.APPROVAL_PATH), client=None, headers={})
    session = sessions.enter_new_session(
        request, console := Mock(config=Mock(idle_timeout=900)), login, Response()
    )
    await session.confirm(console)
    assert session.has_passkey
