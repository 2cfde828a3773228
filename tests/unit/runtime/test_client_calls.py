"""The caller's side of the log: what was sent and received, no secrets, and ids that both sides share."""

import asyncio
import gc
import json
from contextlib import suppress

import grpc
import pytest

from interbank.names import PeerKind
from interbank.tls import dial, dial_blocking
from interbank.v1 import payment_pb2, payment_pb2_grpc
from nodes.rpc.client_calls import BlockingClientCalls, log_calls
from nodes.telemetry.logs import open_event_log, use_context
from tests.support.authority import CLUSTER
from tests.unit.runtime.served import LOGGED_IN, fails, login, pay


class Calling:
    """A client of a served node, with its own log."""

    def __init__(self, served, folder):
        self.path = folder / "shell.log"
        self.log = open_event_log(self.path, "shell")
        self.peer = served.authority.identity(PeerKind.GATEWAY)
        self.where = f"localhost:{served.server.port}"
        self.tls = served.authority.tls(PeerKind.CLIENT, "shell")

    def dial(self):
        return log_calls(dial(self.where, self.tls, self.peer), self.log, self.peer)

    def dial_blocking(self):
        interceptors = [BlockingClientCalls(self.log, self.peer)]
        return dial_blocking(self.where, self.tls, self.peer, interceptors=interceptors)

    def lines(self, event):
        return [line for line in map(json.loads, self.path.read_text().splitlines()) if line["event"] == event]


@pytest.fixture
def calling(served, tmp_path):
    return Calling(served, tmp_path)


async def test_a_call_and_its_answer_are_logged_with_the_peer_and_without_secrets(calling):
    async with calling.dial() as channel:
        await login(channel, user="alice", password="hunter2")
    [call], [answer] = calling.lines("call"), calling.lines("answer")
    assert (call["user"], call["password"], call["peer"]) == ("***", "***", f"{CLUSTER}/gateway")
    assert (answer["code"], answer["token"], answer["peer"]) == ("OK", "***", f"{CLUSTER}/gateway")
    assert answer["duration_ms"] > 0
    for secret in ("hunter2", "a-secret-token"):
        assert secret not in calling.path.read_text()


async def test_both_sides_log_one_request_id_which_is_that_of_the_outer_call_if_any(served, calling):
    async with calling.dial() as channel:
        await pay(channel, LOGGED_IN)
        use_context({"request_id": "outer-1"})
        await pay(channel, LOGGED_IN)
    ids = [line["request_id"] for line in calling.lines("call")]
    assert ids == [line["request_id"] for line in served.lines("request")]
    assert ids[1] == "outer-1"
    assert [line["payment_id"] for line in calling.lines("answer")] == ["x", "x"]


async def test_a_failed_call_is_logged_with_its_error(calling):
    async with calling.dial() as channel:
        refused = await fails(pay(channel))
    [answer] = calling.lines("answer")
    assert (answer["code"], answer["details"]) == ("UNAUTHENTICATED", refused.details())


async def test_a_cancelled_call_is_logged_as_cancelled(served, calling):
    served.payments.is_slow = True
    async with calling.dial() as channel:
        call = asyncio.ensure_future(login(channel, user="alice"))
        await served.wait_for("request")
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
    assert [line["code"] for line in calling.lines("answer")] == ["CANCELLED"]


async def test_blocking_calls_are_logged_the_same_way(served, calling):
    def call():
        with calling.dial_blocking() as channel:
            stub = payment_pb2_grpc.PaymentServiceStub(channel)
            stub.Login(payment_pb2.LoginRequest(user="alice", password="hunter2"), timeout=5)
            with pytest.raises(grpc.RpcError):
                stub.Pay(payment_pb2.PayRequest(payment_id="x"), timeout=5)

    await asyncio.to_thread(call)
    assert [line["code"] for line in calling.lines("answer")] == ["OK", "UNAUTHENTICATED"]
    ids = [line["request_id"] for line in calling.lines("answer")]
    assert ids == [line["request_id"] for line in served.lines("request")]
    assert "hunter2" not in calling.path.read_text()


async def test_a_failed_call_leaves_no_channel_that_keeps_dialling(calling):
    gc.collect()
    gc.disable()  # as in a node, where the collector rarely runs
    try:
        async with calling.dial() as channel:
            with suppress(grpc.aio.AioRpcError):
                await pay(channel)
        del channel
        await asyncio.sleep(0)
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        assert [left for left in gc.garbage if type(left).__name__ == "AioChannel"] == []
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()


async def test_a_call_on_a_closed_channel_fails_as_if_the_peer_were_away(served, calling):
    served.payments.is_slow = True
    channel = calling.dial()
    call = asyncio.ensure_future(login(channel, user="alice"))
    await served.wait_for("request")
    await channel.close()
    for asked in (call, login(channel, user="alice")):
        with pytest.raises(ConnectionError):
            await asked


async def test_an_undecodable_answer_fails_the_call_and_not_the_process(calling, monkeypatch):
    monkeypatch.setattr(payment_pb2.LoginResponse, "FromString", payment_pb2.GetPaymentResponse.FromString)
    async with calling.dial() as channel:
        with pytest.raises(ConnectionError, match="sent an unreadable answer"):
            await login(channel, user="alice")
