"""A client that cancels call after call is cut off, and others hardly notice."""

import asyncio
import socket

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from interbank.names import PeerKind
from interbank.v1 import payment_pb2, payment_pb2_grpc
from nodes.rpc import methods
from nodes.rpc.floods import wasted_calls
from nodes.rpc.floods.connections import Cutter
from nodes.rpc.floods.hoards import Hoards
from nodes.rpc.floods.wasted_calls import CUT_OFF_S, WastedCalls
from tests.integration.security.raw_http2 import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    RST_STREAM,
    call_headers,
    frame,
    reset_streams,
)
from tests.unit.runtime.filters import needs_filters
from tests.unit.runtime.served import CODE, LOGGED_IN, Served, fails, login, pay, target_of

# -- debts ---------------------------------------------------------------------


def charge(wasted, who, count):
    return [number for number in range(count) if wasted.charge(who)]


def test_a_client_that_wastes_too_many_calls_is_cut_off_once_and_others_are_not(clock):
    wasted = WastedCalls(clock)
    assert not wasted
    assert charge(wasted, "mallory", 5000) == [1500]
    assert wasted.is_cut_off("mallory")
    assert not wasted.is_cut_off("alice")


def test_debts_shrink_over_time(clock):
    wasted = WastedCalls(clock)
    for _ in range(100):  # far more than the limit, but over 100 seconds
        assert not charge(wasted, "slow", 200)
        clock.now_s += 1
    assert charge(wasted, "slow", 1501)


def test_a_cut_off_ends_unless_the_client_continues(clock):
    wasted = WastedCalls(clock)
    charge(wasted, "mallory", 1501)
    clock.now_s += CUT_OFF_S - 1
    charge(wasted, "mallory", 1501)
    clock.now_s += 2
    assert wasted.is_cut_off("mallory")
    clock.now_s += CUT_OFF_S
    assert not wasted.is_cut_off("mallory")
    assert not wasted


def test_nobody_counts_as_cut_off_once_the_last_cut_off_has_ended(clock):
    wasted = WastedCalls(clock)
    charge(wasted, "mallory", 1501)
    clock.now_s += CUT_OFF_S / 2
    charge(wasted, "eve", 1501)
    charge(wasted, "mallory", 1501)
    clock.now_s += CUT_OFF_S / 2 + 1
    assert wasted
    clock.now_s += CUT_OFF_S / 2
    assert not wasted


def test_the_number_of_remembered_debtors_is_bounded(clock):
    wasted = WastedCalls(clock)
    for number in range(5000):
        wasted.charge(f"certificate {number}")
    assert len(wasted._owed) == 1000


# -- a server ------------------------------------------------------------------


@pytest.fixture
def alarmed(monkeypatch):
    monkeypatch.setattr(Hoards, "opened", lambda *_: True)


@pytest.mark.usefixtures("alarmed")
async def test_during_an_alarm_calls_are_answered_refused_and_logged_as_usual(served):
    async with served.client() as channel:
        await login(channel, user="alice")
        await pay(channel, LOGGED_IN)
        refused = await fails(pay(channel))
        stub = health_pb2_grpc.HealthStub(channel)
        await stub.Check(health_pb2.HealthCheckRequest(), timeout=5)
        watching = stub.Watch(health_pb2.HealthCheckRequest(), timeout=5)
        assert isinstance(await watching.read(), health_pb2.HealthCheckResponse)
        watching.cancel()
        unknown = await fails(channel.unary_unary("/interbank.v1.PaymentService/Mint")(b"", timeout=5))
        too_large = payment_pb2.LoginRequest(user="x" * 70_000)
        large = await fails(payment_pb2_grpc.PaymentServiceStub(channel).Login(too_large, timeout=5))
    assert refused.code() is CODE.UNAUTHENTICATED
    assert unknown.code() is CODE.UNIMPLEMENTED
    assert large.code() is CODE.RESOURCE_EXHAUSTED
    assert [line["rpc"].rpartition("/")[2] for line in served.lines("request")] == ["Login", "Pay", "Pay"]
    assert not served.lines("internal_error")


async def is_answered_without_a_request(served, flags):
    """Begin a call by its headers only."""

    def begin():
        with target_of(served, "mallory").http2() as line:
            line.send(frame(HEADERS, call_headers("PaymentService/Login"), flags=flags, stream=1))
            return line.is_answered()

    return await asyncio.to_thread(begin)


@pytest.mark.usefixtures("alarmed")
async def test_a_call_that_ends_without_a_request_is_refused_and_leaves_no_internal_error(served):
    assert await is_answered_without_a_request(served, END_HEADERS | END_STREAM)
    assert not served.lines("internal_error")


@pytest.mark.usefixtures("alarmed")
async def test_during_an_alarm_a_call_whose_request_never_arrives_is_ended(served, monkeypatch):
    monkeypatch.setattr(methods, "_REQUEST_WITHIN_S", 0.2)

    assert await is_answered_without_a_request(served, END_HEADERS)
    async with served.client() as channel:
        await pay(channel, LOGGED_IN)


@pytest.mark.usefixtures("alarmed")
async def test_during_an_alarm_only_four_requests_of_a_connection_are_read_at_once(served, monkeypatch):
    monkeypatch.setattr(methods, "_REQUEST_WITHIN_S", 600.0)
    headers = call_headers("PaymentService/Login")
    async with served.client() as channel:
        with target_of(served, "shell").http2() as line:
            for stream in (1, 3, 5, 7, 9):
                line.send(frame(HEADERS, headers, flags=END_HEADERS, stream=stream))
            for _ in range(20):  # time enough to accept them
                await pay(channel, LOGGED_IN)
            line.send(frame(DATA, bytes(5), flags=END_STREAM, stream=9))
            for _ in range(20):  # time enough to serve the fifth, and the certificate's other connections go on
                await pay(channel, LOGGED_IN)
            assert len(served.lines("request")) == 40
            line.send(frame(DATA, bytes(5), flags=END_STREAM, stream=1))
            await served.wait_for("request", 40 + 2)


@pytest.mark.usefixtures("alarmed")
async def test_during_an_alarm_a_certificate_may_have_only_a_few_calls_without_a_request(tmp_path, monkeypatch):
    monkeypatch.setattr(methods, "_UNASKED_EACH_MAX", 2)

    def begin_three():
        with target_of(served, "mallory").http2() as line:
            headers = call_headers("PaymentService/Login")
            for stream in (1, 3, 5):
                line.send(frame(HEADERS, headers, flags=END_HEADERS, stream=stream))
            return line.is_answered()

    async with Served(tmp_path) as served, served.client() as channel:
        assert await asyncio.to_thread(begin_three)
        await pay(channel, LOGGED_IN)


def without_a_request(first):
    return reset_streams(first, 100)


def without_a_login(first):
    headers = call_headers("PaymentService/Pay")
    return b"".join(
        frame(HEADERS, headers, flags=END_HEADERS, stream=stream)
        + frame(DATA, bytes(5), flags=END_STREAM, stream=stream)
        + frame(RST_STREAM, bytes([0, 0, 0, 8]), stream=stream)
        for stream in range(first, first + 200, 2)
    )


def of_an_unknown_method(first):
    return reset_streams(first, 100, "PaymentService/Mint")


@pytest.mark.parametrize("calls", [without_a_request, without_a_login, of_an_unknown_method])
async def test_a_client_that_opens_and_resets_calls_is_cut_off_while_others_pay(served, monkeypatch, calls, capfd):
    monkeypatch.setattr(wasted_calls, "_OWED_MAX", 500.0)
    # A loaded machine accepts calls no faster than their debt melts.
    monkeypatch.setattr(served.server._floods._wasted._owed, "_melts_each_s", 0)
    target = target_of(served, "mallory")

    def flood():
        with target.http2(timeout_s=3) as line:
            for first in range(1, 2_000_000, 200):
                if not (line.send(calls(first)) and line.attend()):
                    return True
        return False

    flooding = asyncio.create_task(asyncio.to_thread(flood))
    async with served.client() as channel:
        while not flooding.done():
            await pay(channel, LOGGED_IN)
    assert await flooding, "the line went dead"
    [cut_off] = served.lines("cut_off")
    assert cut_off["peer"].endswith("/client/mallory")
    assert [line["count"] for line in await served.wait_for("connections_cut")] == [1]
    assert "Traceback" not in capfd.readouterr().err


async def test_a_certificate_that_is_cut_off_is_told_so_on_new_connections_and_streams(served, monkeypatch):
    monkeypatch.setattr(WastedCalls, "__bool__", lambda _: True)
    monkeypatch.setattr(WastedCalls, "is_cut_off", lambda _, holder: True)
    async with served.client() as channel:
        refused = await fails(pay(channel, LOGGED_IN))
    async with served.client() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        # Nothing is written: if a write meets a refusal, gRPC reports an internal error and hides the refusal.
        streamed = await fails(stub.PayMany(timeout=5, metadata=[LOGGED_IN]).read())
    for error in (refused, streamed):
        assert error.code() is CODE.RESOURCE_EXHAUSTED
        assert "cut off" in error.details()
    assert not served.payments.entered
    assert not served.lines("request")


async def test_a_certificate_that_is_cut_off_is_refused_before_its_request_arrives(served, monkeypatch):
    """Each of its calls would otherwise be kept for 10 s, since nothing more arrives on its connection."""
    monkeypatch.setattr(WastedCalls, "__bool__", lambda _: True)
    monkeypatch.setattr(WastedCalls, "is_cut_off", lambda _, holder: True)
    monkeypatch.setattr(Cutter, "cut", lambda *_: None)
    monkeypatch.setattr(methods, "_REQUEST_WITHIN_S", 60.0)

    assert await is_answered_without_a_request(served, END_HEADERS)


@needs_filters
async def test_a_cut_off_client_that_keeps_reconnecting_is_shut_out_while_others_pay(served, monkeypatch):
    monkeypatch.setattr(WastedCalls, "__bool__", lambda _: True)
    cut_off = served.authority.tls(PeerKind.CLIENT, "mallory")
    monkeypatch.setattr(WastedCalls, "is_cut_off", lambda _, holder: holder == cut_off.identity.uri)
    async with served.client() as good:
        await pay(good, LOGGED_IN)
        for _ in range(5):
            async with served.dial(cut_off) as channel:
                assert (await fails(pay(channel, LOGGED_IN))).code() is CODE.RESOURCE_EXHAUSTED
        [shut] = await served.wait_for("door_shut")
        host = "::1" if ":" in shut["host"] else shut["host"]
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as line:
            line.setblocking(False)
            line.connect_ex((host, served.server.port))
            await pay(good, LOGGED_IN)
            with pytest.raises(OSError, match="not connected"):
                line.getpeername()


async def test_calls_that_time_out_do_not_get_their_client_cut_off(served):
    served.payments.is_slow = True
    async with served.client() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        calls = [stub.Login(payment_pb2.LoginRequest(user="alice"), timeout=0.3) for _ in range(100)]
        ends = await asyncio.gather(*calls, return_exceptions=True)
        assert {end.code() for end in ends if isinstance(end, grpc.aio.AioRpcError)} == {CODE.DEADLINE_EXCEEDED}
        await pay(channel, LOGGED_IN)


async def test_a_client_is_cut_off_for_unreadable_requests_by_their_size(served, monkeypatch):
    monkeypatch.setattr(wasted_calls, "_OWED_MAX", 3)
    async with served.client() as channel:
        send = channel.unary_unary("/interbank.v1.PaymentService/Login")
        for size in (100, 60_000):
            assert not served.lines("cut_off")
            await fails(send(b"\xff" * size, timeout=5))
    await served.wait_for("cut_off")
