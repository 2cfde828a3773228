"""PayMany at the gateway: an invalid payment fails alone, and excess payments wait or get a retry hint."""

import asyncio
import gc
from types import SimpleNamespace

import grpc
import pytest
import uuid_utils

from interbank.v1 import payment_pb2 as pb
from nodes.core.coordinator import Decided, Overloaded
from nodes.core.models import Decision, Outcome, Reason
from nodes.gateway.api.payment_stream import _OPEN_MAX, _PaymentStream, _RefusedItem, _Room
from nodes.gateway.api.payments import PaymentService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import RpcError
from tests.unit.gateway.callers import ALICE


class Loop:
    """Keeps the payments that have begun until they are answered."""

    def __init__(self):
        self.begun = []

    def begin(self, asked):
        self.begun += asked

    def commit_all(self):
        begun, self.begun = self.begun, []
        for payment, caller, _ in begun:
            caller(Decided(Decision(1, 1, payment, Outcome.COMMITTED, Reason.NONE, 1, 2), replayed=False))


class Audit:
    """Records nothing."""

    def pay(self, caller, payments):
        pass

    def deny_payment(self, caller, payment_id, details):
        pass


class Call:
    """A PayMany call in flight: messages are sent one by one, and results collect."""

    def __init__(self, loop=None, users_room=None):
        self.loop = loop or Loop()
        self.read = 0
        self.has_login_ended = False
        self.results = []
        self.longest_bytes = 0
        self.reads = asyncio.Event()
        self.reads.set()
        self._messages = asyncio.Queue()
        self.is_ending = asyncio.Event()
        self._stream = _PaymentStream(ALICE, self.loop, Audit(), users_room or _Room(), self.is_ending)
        reading = self._stream.read(self._requests(), self._require_login)
        self._tasks = [asyncio.create_task(reading), asyncio.create_task(self._take())]

    def _require_login(self):
        if self.has_login_ended:
            raise RpcError(grpc.StatusCode.UNAUTHENTICATED, "this login has ended")

    async def send(self, *payments):
        await self._messages.put(pb.PayManyRequest(payments=payments))

    async def end(self):
        await self._messages.put(None)
        await asyncio.wait_for(asyncio.gather(*self._tasks), 5)
        return {result.payment_id: result for result in self.results}

    async def _requests(self):
        while (message := await self._messages.get()) is not None:
            self.read += 1
            yield message

    async def _take(self):
        async for response in self._stream.responses():
            await self.reads.wait()
            self.results += response.results
            self.longest_bytes = max(self.longest_bytes, response.ByteSize())


def request(amount_minor=1, payer="alice@ICICI"):
    payment_id = str(uuid_utils.uuid7())
    return pb.PayRequest(
        payment_id=payment_id,
        payer_account=payer,
        payee_account="bob@HDFC",
        amount_minor=amount_minor,
        currency="INR",
    )


async def settled():
    for _ in range(20):
        await asyncio.sleep(0)


async def test_an_invalid_payment_fails_alone_and_its_field_is_named():
    call = Call()
    good, bad, others = request(), request(0), request(payer="carol@HDFC")
    await call.send(good, bad, others)
    await settled()
    call.loop.commit_all()
    results = await call.end()
    assert results[good.payment_id].outcome == pb.OUTCOME_COMMITTED
    refused = results[bad.payment_id].error
    assert refused.code == grpc.StatusCode.INVALID_ARGUMENT.value[0]
    [violation] = refused.violations
    assert violation.field == "amount_minor"
    assert violation.description == "must be more than 0"
    assert results[others.payment_id].error.code == grpc.StatusCode.PERMISSION_DENIED.value[0]


async def test_the_errors_of_a_full_message_fit_into_what_clients_accept():
    call = Call()
    await call.send(*(pb.PayRequest(payment_id=f"{number:<200}", memo="\n") for number in range(4096)))
    assert len(await call.end()) == 4096
    assert 0 < call.longest_bytes < 4 * 1024 * 1024


async def test_equal_refusals_share_memory_until_they_are_read():
    call = Call()
    call.reads.clear()
    await call.send(*(pb.PayRequest() for _ in range(4096)))
    await settled()
    unread = [each.refused for each in gc.get_objects() if isinstance(each, _RefusedItem)]
    assert len(unread) == 4096
    assert len(set(map(id, unread))) == 1
    call.reads.set()
    await call.end()
    assert len(call.results) == 4096


async def test_a_payment_beyond_capacity_gets_a_retry_hint():
    call = Call()
    too_many = request()
    await call.send(too_many)
    await settled()
    [(_, caller, _)] = call.loop.begun
    caller(Overloaded())
    refused = (await call.end())[too_many.payment_id].error
    assert refused.code == grpc.StatusCode.RESOURCE_EXHAUSTED.value[0]
    assert refused.retry_after_ms > 0


async def test_a_stream_is_not_read_while_too_many_of_its_payments_are_in_flight():
    call = Call()
    for _ in range(4):
        await call.send(*(request() for _ in range(_OPEN_MAX // 2 + 1)))
    await settled()
    assert call.read == 2
    assert len(call.loop.begun) == _OPEN_MAX + 2
    call.loop.commit_all()
    await settled()
    assert call.read == 4
    call.loop.commit_all()
    assert len(await call.end()) == 4 * (_OPEN_MAX // 2 + 1)


async def test_all_streams_of_one_user_share_one_limit():
    loop, room = Loop(), _Room()
    calls = [Call(loop, room) for _ in range(5)]
    for call in calls:
        await call.send(*(request() for _ in range(_OPEN_MAX // 2 + 1)))
    for in_flight in (2, 2, 1):
        await settled()
        assert len(loop.begun) == in_flight * (_OPEN_MAX // 2 + 1)
        loop.commit_all()
    for call in calls:
        assert len(await call.end()) == _OPEN_MAX // 2 + 1


async def test_payments_that_wait_for_room_do_not_begin_once_their_login_has_ended():
    """A thief could have a hundred thousand of them wait, and they went on for a minute after the logout."""
    room = _Room()
    room.take(_OPEN_MAX - 1)
    call = Call(users_room=room)
    begun = request()
    await call.send(begun)
    await call.send(request())
    await settled()
    call.has_login_ended = True
    call.loop.commit_all()
    room.give_back(_OPEN_MAX - 1)
    await settled()
    assert not call.loop.begun
    with pytest.raises(RpcError, match="this login has ended"):
        await call.end()
    assert [result.payment_id for result in call.results] == [begun.payment_id]


async def test_a_stream_is_not_read_while_its_client_does_not_read_the_results():
    call = Call()
    call.reads.clear()
    for _ in range(4):
        await call.send(*(request() for _ in range(_OPEN_MAX // 2 + 1)))
    for _ in range(3):
        await settled()
        call.loop.commit_all()
    assert call.read == 2
    call.reads.set()
    await settled()
    call.loop.commit_all()
    assert len(await call.end()) == 4 * (_OPEN_MAX // 2 + 1)


async def test_a_result_that_waits_to_be_read_does_not_keep_a_huge_id():
    """One stream with 4,096 ids of 4 MB each could have taken 16 GB."""
    call = Call()
    await call.send(pb.PayRequest(payment_id="x" * 1_000_000))
    assert [*await call.end()] == ["x" * 64]


async def test_a_client_that_has_sent_everything_still_gets_every_answer():
    call = Call()
    await call.send(request(), request())
    ending = asyncio.create_task(call.end())
    await settled()
    first, *later = call.loop.begun
    for call.loop.begun in ([first], later):
        call.loop.commit_all()
        await settled()
    assert len(await ending) == 2


@pytest.fixture
def service():
    set_caller(ALICE)
    return PaymentService(SimpleNamespace(authenticate=lambda *_: None), Loop(), None, Audit())


async def test_when_a_login_ends_in_mid_stream_earlier_payments_are_answered_first(service):
    async def requests():
        yield pb.PayManyRequest(payments=[request()])
        asyncio.get_running_loop().call_later(0.01, service._loop.commit_all)
        raise RpcError(grpc.StatusCode.UNAUTHENTICATED, "this login has ended")

    answers = service.PayMany(requests(), None)
    assert [result.outcome for result in (await anext(answers)).results] == [pb.OUTCOME_COMMITTED]
    with pytest.raises(RpcError, match="this login has ended"):
        await anext(answers)


async def test_a_gateway_that_stops_refuses_payments_one_by_one():
    call = Call()
    begun, later = request(), request()
    await call.send(begun)
    await settled()
    call.is_ending.set()
    await call.send(later)
    await settled()
    call.loop.commit_all()
    results = await call.end()
    assert results[begun.payment_id].outcome == pb.OUTCOME_COMMITTED
    assert "the gateway is stopping" in results[later.payment_id].error.message


async def test_a_gateway_that_stops_ends_its_streams_once_payments_that_have_begun_are_answered(service):
    async def requests():
        yield pb.PayManyRequest(payments=[request()])
        await asyncio.Event().wait()

    answers = service.PayMany(requests(), None)
    answering = asyncio.create_task(anext(answers))
    await settled()
    await service.streams.end()
    service._loop.commit_all()
    assert [result.outcome for result in (await answering).results] == [pb.OUTCOME_COMMITTED]
    with pytest.raises(RpcError, match="the gateway is stopping") as caught:
        await asyncio.wait_for(anext(answers), 20)
    assert caught.value.code is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_a_cancelled_stream_is_read_no_further(service):
    has_ended = asyncio.Event()

    async def requests():
        try:
            await asyncio.Event().wait()
            yield
        finally:
            has_ended.set()

    paying = asyncio.create_task(anext(service.PayMany(requests(), None)))
    await settled()
    paying.cancel()
    await asyncio.wait_for(has_ended.wait(), 20)
