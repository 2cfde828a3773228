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
from nodes.gateway.api import payment_stream
from nodes.gateway.api.payment_stream import _OPEN_MAX, _PaymentStream, _RefusedItem, _Room
from nodes.gateway.api.payments import PaymentService
from nodes.gateway.stream_pace import StreamPace
from nodes.rpc.access import set_caller
from nodes.rpc.errors import RpcError
from nodes.rpc.floods.pace import Pace
from nodes.rpc.floods.right_of_way import Requester, RightOfWay
from tests.unit.gateway.callers import ALICE

OWN, BOB = Requester(ALICE.holder, "alice"), Requester(ALICE.holder, "bob")


class Loop:
    """Keeps the payments that have begun until they are answered."""

    def __init__(self):
        self.begun = []
        self.right_of_way = RightOfWay()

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


class Hasty(StreamPace):
    """Never rests."""

    def __init__(self):
        super().__init__((), RightOfWay())
        self._whole = Pace(10**9)


class Call:
    """A PayMany call in flight: messages are sent one by one, and results collect."""

    def __init__(self, loop=None, users_room=None, pace=None):
        self.loop = loop or Loop()
        self.read = 0
        self.has_login_ended = False
        self.results = []
        self.longest_bytes = 0
        self.reads = asyncio.Event()
        self.reads.set()
        self._messages = asyncio.Queue()
        self.is_ending = asyncio.Event()
        limits = pace or Hasty(), users_room or _Room()
        self._stream = _PaymentStream(ALICE, self.loop, Audit(), *limits, self.is_ending)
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


def standing_still():
    return RightOfWay(clock=lambda: 0)


def claimed():
    way = standing_still()
    way.claim(BOB)
    return way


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
    refused = results[bad.payment_id].refused
    assert refused.code == grpc.StatusCode.INVALID_ARGUMENT.value[0]
    [violation] = refused.violations
    assert violation.field == "amount_minor"
    assert violation.description == "must be more than 0"
    assert results[others.payment_id].refused.code == grpc.StatusCode.PERMISSION_DENIED.value[0]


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
    refused = (await call.end())[too_many.payment_id].refused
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
    for under_way in (2, 2, 1):
        await settled()
        assert len(loop.begun) == under_way * (_OPEN_MAX // 2 + 1)
        loop.commit_all()
    for call in calls:
        assert len(await call.end()) == _OPEN_MAX // 2 + 1


@pytest.mark.parametrize(("streams", "begun"), [(4, 4), (64, 1)])
async def test_the_more_streams_are_open_the_fewer_small_messages_begin_at_once(monkeypatch, streams, begun):
    """Otherwise those of 64 streams kept others' calls waiting for seconds."""
    monkeypatch.setattr(Pace, "_go_on", lambda _: None)  # the rest after them never ends
    loop, pace = Loop(), StreamPace(range(streams), RightOfWay())
    for _ in range(streams):
        await Call(loop, pace=pace).send(request())
    await settled()
    assert len(loop.begun) == begun


async def test_a_full_message_of_refused_payments_is_answered_only_after_others_had_their_turn(monkeypatch):
    """They cost a client nothing: one that sent them on eight streams kept payments of others out for good."""
    monkeypatch.setattr(Pace, "_go_on", lambda _: None)
    call = Call(pace=StreamPace((), RightOfWay()))
    await call.send(*(pb.PayRequest() for _ in range(4096)))
    await settled()
    assert call.read == 1
    assert not call.results


@pytest.mark.parametrize(("other", "payments", "begun"), [(BOB, 1, 12), (BOB, 200, 1000), (OWN, 1, 1000)])
async def test_a_large_message_begins_in_slices_only_while_somebody_else_has_few_payments(
    monkeypatch, other, payments, begun
):
    monkeypatch.setattr(Pace, "_go_on", lambda _: None)
    pace = StreamPace((), standing_still())
    await pace.process_batch(other, payments, 0)
    call = Call(pace=pace)
    await call.send(*(request() for _ in range(1000)))
    await settled()
    assert len(call.loop.begun) == begun


@pytest.mark.parametrize(("in_flight", "gives_way"), [(7, False), (8, True)])
async def test_a_small_message_gives_way_if_its_user_has_many_payments_in_flight(in_flight, gives_way):
    way, room = claimed(), _Room()
    room.take(in_flight)
    call = Call(users_room=room, pace=StreamPace((), way))
    await call.send(request())
    await begun(call, 1)
    assert way.is_in_force() is gives_way


@pytest.mark.parametrize("is_waiting", [True, False])
async def test_small_messages_give_way_unless_their_client_waits_for_each_answer(monkeypatch, is_waiting):
    """With two in flight and thousands unread, a client kept the gateway busy and counted as having few."""
    monkeypatch.setattr(payment_stream, "_THERE_WITHIN_S", 600)
    way = claimed()
    call = Call(pace=StreamPace((), way))
    earlier = []
    for _ in range(12):
        await call.send(request())
        await begun(call, 1)
        if not is_waiting:
            call.loop.begun, earlier = earlier, call.loop.begun
        call.loop.commit_all()
        await settled()
    assert way.is_in_force() is not is_waiting


async def test_streams_that_give_way_count_as_requests_of_their_user_until_they_end(monkeypatch):
    monkeypatch.setattr(Pace, "_go_on", lambda _: None)
    now_s = 0
    way = RightOfWay(clock=lambda: now_s)
    way.claim(BOB)
    pace = StreamPace((), way)
    turns = [asyncio.create_task(pace.process_batch(OWN, 1, 8)) for _ in range(20)]
    await settled()
    now_s = 60
    await pace.process_batch(OWN, 1, 0)
    assert way.is_crowd(OWN)
    for turn in turns:
        turn.cancel()
    await asyncio.wait(turns)
    assert not pace._giving_way


async def test_a_message_that_waits_for_room_gives_way_to_somebody_who_comes_meanwhile(monkeypatch):
    monkeypatch.setattr(Pace, "_go_on", lambda _: None)
    way, room = standing_still(), _Room()
    room.take(_OPEN_MAX)
    call = Call(users_room=room, pace=StreamPace((), way))
    await call.send(*(request() for _ in range(1000)))
    await settled()
    way.claim(BOB)
    room.give_back(_OPEN_MAX)
    await settled()
    assert len(call.loop.begun) == 2 * 12


async def begun(call, payments):
    async with asyncio.timeout(20):
        while len(call.loop.begun) < payments:  # noqa: ASYNC110 - the fake loop has no event
            await asyncio.sleep(0)


async def test_all_slices_begin_once_and_in_order_without_waiting_for_answers():
    call, asked = Call(pace=StreamPace((), claimed())), [request() for _ in range(300)]
    await call.send(*asked)
    await begun(call, len(asked))
    call.loop.commit_all()
    await call.end()
    assert [result.payment_id for result in call.results] == [each.payment_id for each in asked]


async def test_no_further_slice_begins_once_the_login_has_ended_and_the_first_is_answered():
    call = Call(pace=StreamPace((), claimed()))
    await call.send(*(request() for _ in range(300)))
    await begun(call, 1)
    call.has_login_ended = True
    call.loop.commit_all()
    with pytest.raises(RpcError, match="this login has ended"):
        await call.end()
    assert (len(call.results), call.loop.begun) == (12, [])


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
    assert "the gateway is stopping" in results[later.payment_id].refused.message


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
