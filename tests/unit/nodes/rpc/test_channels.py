"""Channels between nodes, and the request log of a synchronous client."""

import asyncio

import grpc
import pytest
from structlog.contextvars import bound_contextvars

from interbank.names import PeerKind
from interbank.tls import dial_blocking
from interbank.v1 import payment_pb2
from nodes.rpc.channels import ClientLoggingInterceptor, guard_channel
from nodes.telemetry.logs import open_event_log
from tests.support.credentials import CLUSTER
from tests.support.logs import read_lines
from tests.support.stub_gateway import login, pay
from tests.support.timing import until


async def test_a_call_forwards_the_id_of_the_request_that_caused_it(gateway):
    async with gateway.channel() as unguarded:
        channel = guard_channel(unguarded, gateway.identity)
        with bound_contextvars(request_id="outer-1"):
            await login(channel)
    assert [line["request_id"] for line in await gateway.lines("rpc")] == ["outer-1"]


async def test_a_call_on_a_closed_channel_raises_connection_error(gateway):
    gateway.payments.unblocked.clear()
    channel = guard_channel(gateway.channel(), gateway.identity)
    in_flight = asyncio.create_task(login(channel))
    await until(lambda: gateway.payments.callers)
    await channel.close()
    for call in (in_flight, login(channel)):
        with pytest.raises(ConnectionError):
            await call


async def test_an_undecodable_response_raises_connection_error(gateway, monkeypatch):
    monkeypatch.setattr(payment_pb2.LoginResponse, "FromString", payment_pb2.GetPaymentResponse.FromString)
    async with gateway.channel() as unguarded:
        channel = guard_channel(unguarded, gateway.identity)
        with pytest.raises(ConnectionError, match="sent an unreadable response"):
            await login(channel)


async def test_an_oversized_response_raises_connection_error(gateway, monkeypatch):
    monkeypatch.setattr("nodes.rpc.channels._UNARY_RESPONSE_BYTES_MAX", 5)
    async with gateway.channel() as unguarded:
        channel = guard_channel(unguarded, gateway.identity)
        with pytest.raises(ConnectionError, match="sent an unreadable response"):
            await login(channel)


async def test_a_synchronous_client_logs_one_line_for_each_call_under_the_servers_request_id(gateway, tmp_path):
    log = tmp_path / "shell.log"
    interceptor = ClientLoggingInterceptor(open_event_log(log, "shell"), gateway.identity)
    tls = gateway.authority.tls(PeerKind.CLIENT, "shell")

    def call():
        with dial_blocking(gateway.address, tls, gateway.identity, interceptors=[interceptor]) as channel:
            login(channel, password="hunter2")
            with pytest.raises(grpc.RpcError):
                pay(channel)

    await asyncio.to_thread(call)
    lines, served = read_lines(log), await gateway.lines("rpc", count=2)
    for line, served_line in zip(lines, served, strict=True):
        assert line["peer"] == f"{CLUSTER}/gateway"
        for key in ("rpc", "request_id", "request", "response", "code", "details"):
            assert line.get(key) == served_line.get(key)
    assert "hunter2" not in log.read_text()
