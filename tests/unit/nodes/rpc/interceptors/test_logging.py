"""One log line for each call or stream message, without secrets."""

import errno
import time
from contextlib import closing

from grpc_health.v1 import health_pb2, health_pb2_grpc

from interbank.connection import REQUEST_ID_KEY
from interbank.v1 import payment_pb2, payment_pb2_grpc
from nodes.rpc.errors import PermissionDenied
from nodes.rpc.interceptors import logging
from nodes.telemetry import log_file
from nodes.telemetry.logs import format_time
from tests.support.credentials import CLUSTER
from tests.support.raw_http2 import END_HEADERS, HEADERS, call_headers, frame
from tests.support.stub_gateway import BEARER, exchange, fails, login, open_stream, pay
from tests.support.timing import until


async def test_one_line_has_the_request_and_the_response_without_secrets(gateway):
    async with gateway.channel() as channel:
        request = payment_pb2.LoginRequest(user="alice\nx", password="hunter2")
        await payment_pb2_grpc.PaymentServiceStub(channel).Login(request, metadata=[(REQUEST_ID_KEY, "mine-1")])
        await pay(channel, BEARER)
    logged_in, paid = await gateway.lines("rpc", count=2)
    assert logged_in["request"] == {"user": "***", "password": "***"}
    assert logged_in["response"] == {"token": "***", "user": "alice"}
    assert (logged_in["request_id"], logged_in["peer"]) == ("mine-1", f"{CLUSTER}/client/shell")
    assert (paid["rpc"], paid["code"]) == ("/interbank.v1.PaymentService/Pay", "OK")
    assert paid["request"] == paid["response"] == {"payment_id": "x"}
    assert not [secret for secret in ("hunter2", "a-secret-token", "Bearer") if secret in gateway.log.read_text()]


async def test_a_stream_has_a_line_for_each_message_and_none_for_each_payment(gateway):
    async with gateway.channel() as channel:
        stream = open_stream(channel)
        for _ in range(3):
            await exchange(stream, 50)
        request_id = dict(tuple(await stream.initial_metadata()))[REQUEST_ID_KEY]
    assert [line["request_id"] for line in await gateway.lines("stream_closed")] == [request_id]
    assert [line["payments"] for line in await gateway.lines("stream_request")] == [50] * 3
    assert [line["results"] for line in await gateway.lines("stream_response")] == [50] * 3


async def test_a_denied_call_is_logged_with_its_error(gateway):
    async with gateway.channel() as channel:
        error = await fails(pay(channel))
        await fails(open_stream(channel, metadata=()).read())
    for event in ("rpc", "stream_closed"):
        [line] = await gateway.lines(event)
        assert (line["code"], line["details"]) == ("UNAUTHENTICATED", error.details())


async def test_a_cancelled_call_is_logged_as_cancelled(gateway):
    gateway.payments.unblocked.clear()
    async with gateway.channel() as channel:
        call = login(channel)
        await until(lambda: gateway.payments.callers)
        call.cancel()
        [line] = await gateway.lines("rpc")
    assert line["code"] == "CANCELLED"


async def test_successful_health_checks_are_not_logged(gateway):
    async with gateway.channel() as channel:
        await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
        await login(channel)
    assert [line["rpc"] for line in await gateway.lines("rpc")] == ["/interbank.v1.PaymentService/Login"]


async def test_a_request_id_with_control_characters_is_replaced(gateway):
    with closing(await gateway.raw_connection()) as connection:
        headers = call_headers("PaymentService/PayMany", BEARER, (REQUEST_ID_KEY, "a\x01b"))
        connection.send(frame(HEADERS, headers, flags=END_HEADERS))
        [opened] = await gateway.lines("stream_opened")
    assert opened["request_id"].isalnum()


async def test_a_log_on_a_full_disk_fails_no_call(gateway, monkeypatch):
    def write(descriptor, line):
        raise OSError(errno.ENOSPC, "No space left on device")

    async with gateway.channel() as channel:
        with monkeypatch.context() as patch:
            patch.setattr(log_file.os, "write", write)
            await login(channel)
            await until(log_file.log_errors)
        assert "cannot write the log" in log_file.log_errors()[0]
        await login(channel)
    await until(lambda: not log_file.log_errors())


async def test_a_server_that_stops_writes_its_pending_lines(gateway, monkeypatch):
    monkeypatch.setattr(logging, "_FLUSH_INTERVAL_S", 3600)
    async with gateway.channel() as channel:
        await pay(channel, BEARER)
        await exchange(stream := open_stream(channel))
        assert "request_id" not in gateway.log.read_text()
        await gateway.server.stop(0)
        await stream.code()
    assert await gateway.lines("rpc")
    assert await gateway.lines("stream_closed")


async def test_a_line_has_the_time_and_the_request_id_of_its_own_call(gateway, monkeypatch):
    monkeypatch.setattr(logging, "_FLUSH_INTERVAL_S", 3600)
    async with gateway.channel() as channel:
        await pay(channel, BEARER, (REQUEST_ID_KEY, "first"))
        between = format_time(time.time_ns() // 1000)
        await pay(channel, BEARER, (REQUEST_ID_KEY, "second"))
    await gateway.server.stop(0)
    first, second = await gateway.lines("rpc")
    assert (first["request_id"], second["request_id"]) == ("first", "second")
    assert first["ts"] < between < second["ts"]


async def test_the_cause_of_an_error_is_logged_and_not_sent_to_the_caller(gateway):
    gateway.payments.error = PermissionDenied("refused", cause="a malformed key")
    async with gateway.channel() as channel:
        error = await fails(login(channel))
    [line] = await gateway.lines("rpc")
    assert (line["cause"], error.details()) == ("a malformed key", "refused")
