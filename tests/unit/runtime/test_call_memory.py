"""The memory of a call is freed when it ends: for endless refusals, the garbage collector runs too rarely."""

import asyncio
import gc

import grpc
import pytest

from interbank.v1 import payment_pb2, payment_pb2_grpc
from nodes.rpc.floods import connections
from nodes.telemetry.call_log import CallLog
from tests.integration.security.floods import header_bomb, small_header_bomb
from tests.unit.runtime.served import CODE, LOGGED_IN, Payments, fails, login, pay, target_of


@pytest.fixture
def without_garbage_collector():
    """Turn the garbage collector off."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


async def are_gone(is_meant):
    """Wait until no object is left for which ``is_meant`` is true."""
    async with asyncio.timeout(10):
        while any(map(is_meant, gc.get_objects())):  # noqa: ASYNC110 - nothing signals it
            await asyncio.sleep(0.01)
    return True


async def refuse_stranger(channel):
    return await fails(pay(channel))


async def refuse_stranger_on_a_stream(channel):
    stub = payment_pb2_grpc.PaymentServiceStub(channel)
    return await fails(stub.PayMany(timeout=5).read())


async def refuse_invalid_message(channel):
    return await fails(channel.unary_unary("/interbank.v1.PaymentService/Pay")(b"\xff" * 9, metadata=[LOGGED_IN]))


async def refuse_oversized_message(channel):
    return await fails(login(channel, user="x" * 70_000))


@pytest.mark.usefixtures("without_garbage_collector")
@pytest.mark.parametrize(
    "refuse",
    [refuse_stranger, refuse_stranger_on_a_stream, refuse_invalid_message, refuse_oversized_message],
)
async def test_a_refused_call_leaves_nothing_to_the_garbage_collector(served, refuse):
    async with served.client() as channel:
        codes = {(await refuse(channel)).code() for _ in range(5)}
        assert codes <= {CODE.UNAUTHENTICATED, CODE.INTERNAL, CODE.RESOURCE_EXHAUSTED}
        assert await are_gone(lambda each: isinstance(each, CallLog))


@pytest.mark.usefixtures("without_garbage_collector")
async def test_a_broken_stream_leaves_no_message_to_the_garbage_collector(served, monkeypatch):
    async def read_on(requests):
        async for _ in requests:
            await asyncio.Event().wait()

    async def pay_many(self, requests, context):
        reading = asyncio.create_task(read_on(requests))
        yield payment_pb2.PayManyResponse()
        try:
            await reading
        finally:
            reading.cancel()

    monkeypatch.setattr(Payments, "PayMany", pay_many)
    async with served.client() as channel:
        stream = payment_pb2_grpc.PaymentServiceStub(channel).PayMany(timeout=60, metadata=[LOGGED_IN])
        await stream.write(payment_pb2.PayManyRequest())
        await stream.read()
        assert any(map(is_receiving, gc.get_objects()))
        stream.cancel()
        assert await are_gone(is_receiving)


def is_receiving(each):
    return type(each).__name__ == "_MessageReceiver"


@pytest.mark.usefixtures("without_garbage_collector")
@pytest.mark.parametrize(("bomb", "count"), [(header_bomb, 500), (small_header_bomb, 1000)])
async def test_too_much_metadata_is_refused_and_freed_and_its_sender_cut_off(served, monkeypatch, bomb, count):
    monkeypatch.setattr(connections, "SILENT_S", 0.1)
    target = target_of(served, "bomber")
    async with served.client() as channel:
        while not served.lines("cut_off"):
            await asyncio.to_thread(bomb, target, count)
            await pay(channel, LOGGED_IN)
    refused = served.lines("metadata_refused")
    assert 2 <= len(refused) <= 5
    assert "at most 16384 are allowed" in refused[0]["details"]
    assert await are_gone(lambda each: isinstance(each, tuple) and each[:1] == ("x-filler",))


async def test_metadata_is_accepted_up_to_a_limit(served):
    async with served.client() as channel:
        await pay(channel, LOGGED_IN, *[("x-note", "x" * 1000)] * 15)
        refused = await fails(pay(channel, LOGGED_IN, *[("x-note", "x" * 1000)] * 17))
    assert refused.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
