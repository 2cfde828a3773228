"""What every call passes through: what is answered, what is logged, and what is never revealed."""

import asyncio
import errno
import time
from dataclasses import replace

import apsw
import grpc
import pytest
from google.rpc.error_details_pb2 import BadRequest, RetryInfo
from google.rpc.status_pb2 import Status
from grpc_health.v1 import health_pb2, health_pb2_grpc

from interbank.names import PeerKind
from interbank.v1 import access_pb2, bank_pb2, bank_pb2_grpc, payment_pb2, payment_pb2_grpc
from nodes.rpc import server_calls
from nodes.rpc.errors import RpcError
from nodes.rpc.floods import guard as flood_guard
from nodes.rpc.floods.hoards import Hoards
from nodes.rpc.health_service import HealthService
from nodes.rpc.types import REQUEST_ID_KEY
from nodes.telemetry import rotating_file
from tests.integration.security.raw_http2 import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    TAKE_NOTHING,
    WINDOW_UPDATE,
    call_headers,
    frame,
)
from tests.support.authority import CLUSTER
from tests.unit.runtime.served import CODE, LOGGED_IN, Served, fails, login, pay, target_of


async def test_the_text_of_an_internal_error_goes_to_the_log_and_not_to_the_caller(served):
    served.payments.error = RuntimeError("SELECT secret FROM vault")
    async with served.client() as channel:
        refused = await fails(login(channel))
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        stream = stub.PayMany(iter([payment_pb2.PayManyRequest()]), timeout=5, metadata=[LOGGED_IN])
        streamed = await fails(stream.read())
    for error in (refused, streamed):
        assert error.code() is CODE.INTERNAL
        assert "vault" not in error.details()
    [first, _] = served.lines("internal_error")
    assert "SELECT secret FROM vault" in first["exception"]
    assert refused.details() == f"internal error {first['error_id']}"


async def test_a_request_id_with_control_characters_is_replaced_since_no_call_could_pass_it_on(served):
    def pay_many():
        with target_of(served, "mallory").http2() as line:
            headers = call_headers("PaymentService/PayMany", LOGGED_IN, (REQUEST_ID_KEY, "a\x01b"))
            line.send(frame(HEADERS, headers, flags=END_HEADERS, stream=1))
            line.send(frame(DATA, bytes(5), flags=END_STREAM, stream=1))
            return line.is_answered()

    assert await asyncio.to_thread(pay_many)
    [opened] = await served.wait_for("stream_opened")
    assert opened["request_id"].isalnum()


@pytest.mark.parametrize("error", [apsw.FullError("disk full"), apsw.IOError("EIO"), apsw.CorruptError("torn")])
async def test_a_disk_error_in_a_call_ends_the_process(served, monkeypatch, error):
    died_of = []
    monkeypatch.setattr(server_calls, "die_of", died_of.append)
    served.payments.error = error
    async with served.client() as channel:
        await fails(login(channel))
    assert died_of == [error]


async def test_a_violated_constraint_of_the_database_fails_only_its_call(served, monkeypatch):
    died_of = []
    monkeypatch.setattr(server_calls, "die_of", died_of.append)
    served.payments.error = apsw.ConstraintError("UNIQUE")
    async with served.client() as channel:
        assert (await fails(login(channel))).code() is CODE.INTERNAL
    assert died_of == []


async def test_the_text_of_an_internal_error_in_a_health_watch_does_not_reach_the_caller(tmp_path, monkeypatch):
    async def fail(self, request, context):
        raise RuntimeError("SELECT secret FROM vault")

    monkeypatch.setattr(HealthService, "Watch", fail)
    async with Served(tmp_path) as served, served.client() as channel:
        watching = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest(), timeout=5)
        refused = await fails(watching.read())
    assert refused.code() is CODE.INTERNAL
    assert "vault" not in refused.details()


async def test_a_full_disk_under_the_log_fails_no_call(served, capfd, monkeypatch):
    def write(descriptor, line):
        raise OSError(errno.ENOSPC, "No space left on device")

    # Everything is on that disk, even stderr.
    monkeypatch.setattr(rotating_file.os, "write", write)
    async with served.client() as channel:
        await login(channel, user="alice")
    monkeypatch.undo()
    assert capfd.readouterr().err == ""


async def test_a_refusal_carries_its_violations_and_its_retry_hint(served):
    served.payments.error = RpcError(CODE.INVALID_ARGUMENT, "bad", [("user", "is odd")], 0.25)
    async with served.client() as channel:
        refused = await fails(login(channel))
    assert (refused.code(), refused.details()) == (CODE.INVALID_ARGUMENT, "bad")
    status = Status.FromString(dict(refused.trailing_metadata())["grpc-status-details-bin"])
    bad_request, retry_info = BadRequest(), RetryInfo()
    assert status.details[0].Unpack(bad_request)
    assert status.details[1].Unpack(retry_info)
    assert [(found.field, found.description) for found in bad_request.field_violations] == [("user", "is odd")]
    assert retry_info.retry_delay.ToMilliseconds() == 250


async def test_every_request_and_response_is_logged_without_secrets(served):
    async with served.client() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        request = payment_pb2.LoginRequest(user="alice\nx", password="hunter2")
        await stub.Login(request, timeout=5, metadata=[("x-request-id", "mine-1")])
        await pay(channel, LOGGED_IN)
    text = served.log.read_text()
    for secret in ("hunter2", "a-secret-token", "Bearer", "good"):
        assert secret not in text
    [asked, paid] = served.lines("request")
    assert (asked["password"], asked["user"], asked["request_id"]) == ("***", "***", "mine-1")
    assert asked["peer"] == f"{CLUSTER}/client/shell"
    assert paid["payment_id"] == "x"
    assert [line["code"] for line in served.lines("response")] == ["OK", "OK"]


async def test_a_stream_has_one_line_for_each_message_and_none_for_each_payment(served):
    async with served.client() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        request = payment_pb2.PayManyRequest(payments=[payment_pb2.PayRequest(memo="m")] * 50)
        responses = stub.PayMany(iter([request] * 3), timeout=5, metadata=[LOGGED_IN])
        assert [len(response.results) async for response in responses] == [50, 50, 50]
    assert [line["payments"] for line in served.lines("stream_request")] == [50] * 3
    assert [line["results"] for line in served.lines("stream_response")] == [50] * 3


async def test_a_cancelled_call_is_logged_as_cancelled(served):
    served.payments.is_slow = True
    async with served.client() as channel:
        call = asyncio.ensure_future(login(channel, user="alice"))
        await served.wait_for("request")
        call.cancel()
        [line] = await served.wait_for("response")
        assert line["code"] == "CANCELLED"
        assert line["duration_ms"] > 0


async def test_a_refused_or_cancelled_stream_has_a_last_line(served):
    async with served.client() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        await fails(stub.PayMany(iter([]), timeout=5).read())
        assert [line["code"] for line in served.lines("stream_closed")] == ["UNAUTHENTICATED"]
        left = stub.PayMany(metadata=[LOGGED_IN])
        await left.write(payment_pb2.PayManyRequest())
        await left.read()
        left.cancel()
        await served.wait_for("stream_closed", count=2)


async def test_an_abort_by_the_method_itself_is_answered_and_logged(served):
    async with served.client() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        request = payment_pb2.PayRequest(memo="abort")
        refused = await fails(stub.Pay(request, timeout=5, metadata=[LOGGED_IN]))
    assert (refused.code(), refused.details()) == (CODE.NOT_FOUND, "by hand")
    [line] = await served.wait_for("response")
    assert (line["code"], line["details"]) == ("NOT_FOUND", "by hand")


async def test_every_line_of_a_call_has_its_payment_id_in_readable_form(served):
    async with served.dial(served.authority.tls(PeerKind.GATEWAY)) as channel:
        request = bank_pb2.GetTransactionsRequest(payment_id=bytes(range(16)))
        await bank_pb2_grpc.BankServiceStub(channel).GetTransactions(request, timeout=5)
    for event in ("request", "looked_up", "response"):
        [line] = served.lines(event)
        assert line["payment_id"] == "00010203-0405-0607-0809-0a0b0c0d0e0f"


async def test_a_node_that_is_too_busy_refuses_calls_but_still_reports_its_health(tmp_path, monkeypatch):
    monkeypatch.setattr(server_calls, "UNARY_CALLS_MAX", 2)
    async with Served(tmp_path) as served, served.client() as channel:
        served.payments.is_slow = True
        under_way = asyncio.ensure_future(login(channel))
        await served.wait_for("request")
        refused = await fails(login(channel))
        assert refused.code() is CODE.RESOURCE_EXHAUSTED
        assert "this certificate has too many calls in progress" in refused.details()
        assert "grpc-status-details-bin" in dict(refused.trailing_metadata())
        async with served.dial(served.authority.tls(PeerKind.CLIENT, "other")) as other:
            beside = asyncio.ensure_future(login(other))
            await served.wait_for("request", count=3)
            full = await fails(login(other))
            assert "this node has too many calls in progress" in full.details()
            await health_pb2_grpc.HealthStub(other).Check(health_pb2.HealthCheckRequest(), timeout=5)
            beside.cancel()
        under_way.cancel()


@pytest.mark.parametrize("bound", ["STREAMS_MAX", "_PAY_MANY_STREAMS_MAX"])
async def test_streams_beyond_the_limit_are_refused(tmp_path, monkeypatch, bound):
    monkeypatch.setattr(server_calls, bound, 1)
    async with Served(tmp_path) as served, served.client() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        first = stub.PayMany(metadata=[LOGGED_IN])
        await first.write(payment_pb2.PayManyRequest())
        await first.read()
        assert (await fails(stub.PayMany(metadata=[LOGGED_IN]).read())).code() is CODE.RESOURCE_EXHAUSTED
        await first.done_writing()
        assert await first.read() is grpc.aio.EOF
        assert await stub.PayMany(iter([]), timeout=5, metadata=[LOGGED_IN]).read() is grpc.aio.EOF


async def test_a_user_who_may_no_longer_pay_is_refused_at_the_next_message_of_a_stream(served):
    async with served.client() as channel:
        stream = payment_pb2_grpc.PaymentServiceStub(channel).PayMany(metadata=[LOGGED_IN], timeout=20)
        await stream.write(payment_pb2.PayManyRequest())
        assert isinstance(await stream.read(), payment_pb2.PayManyResponse)
        served.role = access_pb2.ROLE_AUDITOR
        await stream.write(payment_pb2.PayManyRequest())
        assert (await fails(stream.read())).code() is CODE.PERMISSION_DENIED


async def test_a_revoked_client_is_told_even_while_a_response_is_on_its_way(served):
    request = payment_pb2.PayManyRequest(payments=[payment_pb2.PayRequest()]).SerializeToString()
    shell = served.authority.identity(PeerKind.CLIENT, "shell")

    def ask(line):
        line.send(TAKE_NOTHING)
        line.send(frame(HEADERS, call_headers("PaymentService/PayMany", LOGGED_IN), flags=END_HEADERS, stream=1))
        line.send(frame(DATA, bytes(1) + len(request).to_bytes(4) + request, stream=1))

    def is_told(line):
        line.send(frame(WINDOW_UPDATE, (1000).to_bytes(4), stream=1))
        return any(b"client/shell was revoked" in payload for _, payload in line.received())

    with target_of(served, "shell").http2() as line:
        await asyncio.to_thread(ask, line)
        await served.wait_for("stream_response")
        served.server.renew(replace(served.server.tls, revoked={shell: int(time.time())}))
        [closed] = await served.wait_for("stream_closed")
        assert closed["code"] == "PERMISSION_DENIED"
        assert await asyncio.to_thread(is_told, line)


async def test_a_flood_watch_that_fails_is_logged_and_started_again(tmp_path, monkeypatch):
    monkeypatch.setattr(flood_guard, "_WATCH_AGAIN_S", 0)
    failures = iter([OSError("no descriptor is left")])
    goes_on = asyncio.Event()

    async def watch(*_):
        for error in failures:
            raise error
        goes_on.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(Hoards, "watch_answers", watch)
    async with Served(tmp_path) as served, asyncio.timeout(20):
        await goes_on.wait()
    [line] = served.lines("watch_failed")
    assert "no descriptor is left" in line["exception"]


async def test_health_watches_have_a_limit_of_their_own(tmp_path, monkeypatch):
    monkeypatch.setattr(server_calls, "STREAMS_MAX", 1)
    async with Served(tmp_path) as served, served.client() as channel:
        health = health_pb2_grpc.HealthStub(channel)
        watch = health.Watch(health_pb2.HealthCheckRequest())
        await watch.read()
        assert (
            await fails(health.Watch(health_pb2.HealthCheckRequest()).read())
        ).code() is CODE.RESOURCE_EXHAUSTED
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        assert await stub.PayMany(iter([]), timeout=5, metadata=[LOGGED_IN]).read() is grpc.aio.EOF
        watch.cancel()


async def test_undecodable_bytes_are_refused_without_the_message_of_the_parser(served):
    async with served.client() as channel:
        call = channel.unary_unary("/interbank.v1.PaymentService/Login")
        stream = channel.stream_stream("/interbank.v1.PaymentService/PayMany")
        for refused in (
            await fails(call(b"\xff\xff", timeout=5)),
            await fails(call(b"\x0a\x02\xff\xfe", timeout=5)),
            await fails(stream(iter([b"\xff"]), timeout=5, metadata=[LOGGED_IN]).read()),
        ):
            assert (refused.code(), refused.details()) == (CODE.INTERNAL, "the request cannot be decoded")
    assert not served.payments.entered
    assert not served.lines("internal_error")


async def test_health_checks_do_not_fill_the_log(served):
    async with served.client() as channel:
        await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=5)
        await login(channel, user="alice")
    assert [line["rpc"].rpartition("/")[2] for line in served.lines("request")] == ["Login"]
