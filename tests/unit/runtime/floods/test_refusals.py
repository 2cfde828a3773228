"""Only clients that are refused again and again get their refusals late."""

import asyncio

import pytest

from interbank.names import PeerKind
from interbank.v1 import payment_pb2, payment_pb2_grpc
from nodes.rpc.errors import RpcError
from nodes.rpc.floods import refusals as refusals_module
from nodes.rpc.floods.refusals import Refusals
from tests.unit.runtime.served import CODE, fails, login

AT_ONCE = 200


def refuse(refusals, who, count):
    return [number for number in range(count) if refusals.are_told_late(who)]


def test_refusals_beyond_a_limit_are_late_for_that_client_only(clock):
    refusals = Refusals(clock)
    assert refuse(refusals, "greedy", AT_ONCE + 3) == [200, 201, 202]
    assert not refuse(refusals, "alice", AT_ONCE)


def test_a_client_that_obeys_the_retry_hint_is_answered_at_once_again(clock):
    refusals = Refusals(clock)
    refuse(refusals, "greedy", 100_000)
    clock.now_s += 10
    assert not refuse(refusals, "greedy", AT_ONCE)
    for _ in range(100):
        clock.now_s += 1
        assert not refuse(refusals, "greedy", 50)


def test_the_number_of_remembered_clients_is_bounded(clock):
    refusals = Refusals(clock)
    for number in range(5000):
        refusals.are_told_late(f"certificate {number}")
    assert len(refusals._refused) == 1000


@pytest.fixture
def nothing_is_forgiven(monkeypatch):
    monkeypatch.setattr(refusals_module, "_FORGIVEN_EACH_S", 0.0)


@pytest.mark.parametrize("code", [CODE.RESOURCE_EXHAUSTED, CODE.UNAUTHENTICATED, CODE.PERMISSION_DENIED])
async def test_a_call_that_waits_for_its_refusal_delays_nobody_else_and_can_be_cancelled(
    nothing_is_forgiven, served, monkeypatch, code
):
    monkeypatch.setattr(refusals_module, "_WAIT_MAX_S", 60.0)
    served.payments.error = RpcError(code, "no")
    async with served.client() as greedy, served.dial(served.authority.tls(PeerKind.CLIENT, "other")) as other:
        stub = payment_pb2_grpc.PaymentServiceStub(greedy)
        calls = {asyncio.ensure_future(fails(stub.Login(payment_pb2.LoginRequest()))) for _ in range(AT_ONCE + 5)}
        told = 0
        while told < AT_ONCE:
            done, calls = await asyncio.wait(calls, timeout=30, return_when=asyncio.FIRST_COMPLETED)
            assert {call.result().code() for call in done} == {code}
            told += len(done)
        await served.wait_for("response", AT_ONCE + 5)  # the last five are refused too, although not told
        assert (await fails(login(other))).code() is code
        served.payments.error = None
        await login(greedy, user="alice")
        assert not any(call.done() for call in calls)
        assert len(calls) == 5
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        await login(greedy, user="alice")
    assert not served.lines("internal_error")


async def test_a_refusal_is_not_delayed_if_too_many_calls_wait_already(served, monkeypatch):
    monkeypatch.setattr(refusals_module, "_WAITING_MAX", 0)
    monkeypatch.setattr(Refusals, "are_told_late", lambda *_: True)
    served.payments.error = RpcError(CODE.RESOURCE_EXHAUSTED, "no room", retry_after_s=60.0)
    async with served.client() as channel:
        assert (await fails(login(channel))).code() is CODE.RESOURCE_EXHAUSTED
