"""What the gateway sends to a bank: few messages, and none that crosses the marker of a cut."""

import asyncio
import socket
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock

import grpc
import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.common import failpoints as crash_points
from nodes.common.tasks import cancel_all
from nodes.core.hash_chain import ChainHead
from nodes.core.models import DecisionMessage, Prepare
from nodes.gateway.banks import connection as bank_link
from nodes.gateway.banks import stream as bank_stream
from nodes.gateway.banks.stream import BankStream, Barrier, Batch, _messages
from tests.support.silent_log import SILENT
from tests.support.watching import until

HEADS = [ChainHead(number, number, bytes([number]) * 32) for number in range(9)]
MARKER = Barrier(7, retain_state=True)


def batch(number, marker=None):
    decide = DecisionMessage(bytes([number]) * 16, "alice", 1, commit=True)
    prepare = Prepare(bytes([number + 100]) * 16, "alice", 1, "HDFC", "bob", "ICICI", 5, "INR")
    return Batch([prepare], [decide], HEADS[number]) if marker is None else Batch([], [], HEADS[number], marker)


def shape(message):
    return (
        [each[0] for each in message.decisions.payment_ids],
        message.snapshot_number,
        message.retain_state,
        message.head.number,
    )


def test_waiting_batches_go_out_as_one_message_with_the_newest_head():
    assert list(map(shape, _messages([batch(1), batch(2)]))) == [([1, 2], 0, False, 2)]


def test_a_marker_ends_its_message():
    messages = _messages([batch(1), batch(2), batch(3, MARKER), batch(4), batch(5)])
    assert list(map(shape, messages)) == [([1, 2], 7, True, 3), ([4, 5], 0, False, 5)]


def test_a_marker_is_sent_even_with_nothing_else_to_say():
    assert list(map(shape, _messages([batch(1, MARKER)]))) == [([], 7, True, 1)]
    assert _messages([Batch([], [], HEADS[1])]) == []


def test_a_batch_too_large_for_one_message_is_split_and_its_marker_sent_last(monkeypatch):
    monkeypatch.setattr(bank_stream, "_MESSAGE_ITEMS_MAX", 2)
    prepares = [prepare for number in (5, 6, 7) for prepare in batch(number).prepares]
    decides = [decide for number in range(1, 6) for decide in batch(number).decides]
    # The first message has no prepares, from which a message usually takes its epoch.
    batches = [Batch([], decides[:3], HEADS[1]), Batch(prepares, decides[3:], HEADS[2]), batch(3, MARKER)]
    messages = _messages(batches)
    shapes = [([1, 2], 0, False, 0), ([3, 4], 0, False, 0), ([5], 7, True, 3)]
    assert list(map(shape, messages)) == shapes
    assert [len(message.prepares.payment_ids) for message in messages] == [2, 1, 0]
    assert {message.epoch for message in messages} == {1}


@pytest.fixture
async def stream():
    """Open a stream to a bank that accepts the connection and says nothing."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{silent.getsockname()[1]}") as channel:
            yield BankStream(channel, lambda _: None, SILENT, lambda: [])


async def test_a_bank_that_dies_during_a_write_is_away(stream):
    """The error that gRPC raises then is not one of its own."""
    stream._call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await stream._call.read()
    with pytest.raises(ConnectionError, match="the stream has ended"):
        await stream._send(pb.TransactRequest())


class Call:
    """A bank that answers each message at once."""

    def __init__(self):
        self._answers = asyncio.Queue()

    async def write(self, request):
        cut = pb.BankSnapshot(number=request.snapshot_number) if request.snapshot_number else None
        self._answers.put_nowait(pb.TransactResponse(acked_number=request.number, snapshot=cut))

    async def read(self):
        return await self._answers.get()

    def cancel(self):
        pass


@asynccontextmanager
async def answered(stream):
    """Put an answering bank at the other end of a stream."""
    stream._call = Call()
    carrying = [asyncio.ensure_future(part) for part in (stream._write(), stream._read())]
    yield
    await cancel_all(*carrying)


@pytest.mark.parametrize(
    ("said", "points"),
    [
        (batch(1, MARKER), []),
        (Batch([], batch(1).decides, HEADS[1]), ["gateway.decision.sent-to-one", "gateway.decision.confirmed"]),
    ],
    ids=["the marker of a cut", "a decision"],
)
async def test_only_a_decision_reaches_the_gateways_crash_points_for_decisions(stream, monkeypatch, said, points):
    reached = []
    monkeypatch.setattr(crash_points, "_on_failpoint", reached.append)
    async with answered(stream):
        stream.send(said)
        await stream.settle()
    assert reached == points


async def test_a_query_waits_only_for_what_was_sent_to_the_bank_before_it(stream):
    behind_what_was_in_doubt = asyncio.ensure_future(stream.settle())
    await asyncio.sleep(0)
    assert not behind_what_was_in_doubt.done()
    stream.send(Batch([], [], HEADS[0]))
    await stream._outgoing.take()
    stream._note_taken(0)
    await behind_what_was_in_doubt
    await stream.settle()
    stream.send(batch(1))
    behind_what_waits = asyncio.ensure_future(stream.settle())
    await asyncio.sleep(0)
    await stream._outgoing.take()
    stream._note_taken(1)
    behind_what_is_under_way = asyncio.ensure_future(stream.settle())
    await asyncio.sleep(0)
    assert not behind_what_waits.done()
    assert not behind_what_is_under_way.done()
    stream.send(batch(2))
    stream._note_done(1)
    await behind_what_waits
    await behind_what_is_under_way
    stream._note_taken(0)


async def test_a_query_on_an_ended_stream_fails_at_once(stream):
    stream.disconnect("the bank is gone")
    with pytest.raises(ConnectionError, match="the bank is gone"):
        await stream.carry()
    stream.send(batch(1))
    with pytest.raises(ConnectionError, match="the stream has ended"):
        await asyncio.wait_for(stream.settle(), 20)


@pytest.mark.parametrize("in_flight", [0, 1])
async def test_a_waiting_query_fails_when_its_stream_ends(stream, in_flight):
    stream._note_taken(in_flight)
    stream.send(batch(1))
    waiting = asyncio.ensure_future(stream.settle())
    await asyncio.sleep(0)
    stream.disconnect("the bank is gone")
    with pytest.raises(ConnectionError, match="the bank is gone"):
        await stream.carry()
    with pytest.raises(ConnectionError, match="the stream has ended"):
        await asyncio.wait_for(waiting, 20)


async def test_an_unrequested_answer_ends_the_stream(stream):
    stream._call = SimpleNamespace(read=AsyncMock(return_value=pb.TransactResponse()), cancel=lambda: None)
    with pytest.raises(ConnectionError, match="more messages than it was sent"):
        await asyncio.wait_for(stream._read(), 20)


async def test_a_bank_that_owes_an_answer_for_too_long_is_away(stream, monkeypatch):
    monkeypatch.setattr(bank_stream, "_SILENCE_MAX_S", 0.01)
    stream._note_taken(1)
    with pytest.raises(TimeoutError, match="the bank has been silent"):
        await asyncio.wait_for(stream._watch(), 60)


async def test_a_bank_that_is_always_behind_cannot_fill_the_memory(stream, monkeypatch):
    monkeypatch.setattr(bank_stream, "_WAITING_ITEMS_MAX", 3)
    stream._note_taken(1)  # and confirmed so slowly that the others gather
    stream.send(batch(1))
    assert not stream._broken.done()
    stream.send(batch(2))
    with pytest.raises(ConnectionError, match="falls further and further behind"):
        await asyncio.wait_for(stream.carry(), 20)


async def test_a_bank_without_overdue_answers_is_not_away(stream, monkeypatch):
    monkeypatch.setattr(bank_stream, "_SILENCE_MAX_S", 0)  # every iteration of the event loop takes longer
    watching = asyncio.ensure_future(stream._watch())
    for happens in (lambda: None, lambda: stream._note_taken(3), lambda: stream._note_done(1)):
        await asyncio.sleep(0)
        happens()
    await asyncio.sleep(0)
    assert not watching.done()
    watching.cancel()


async def test_a_decision_is_sent_soon_even_without_any_prepare(stream):
    async with answered(stream):
        for number in (1, 2):
            stream.send(Batch([], batch(number).decides, HEADS[number]))
            await until(lambda wanted=number: stream._done_number == wanted)


@pytest.mark.parametrize("says", [batch(1, MARKER), None])
async def test_a_cut_or_a_query_sends_waiting_decisions_at_once(stream, monkeypatch, says):
    monkeypatch.setattr(bank_stream, "_LINGER_S", 3600)
    async with answered(stream):
        stream.send(Batch([], batch(1).decides, HEADS[1]))
        if says:
            stream.send(says)
            await until(lambda: stream._done_number)
        await asyncio.wait_for(stream.settle(), 20)


async def test_many_decisions_do_not_wait_for_prepares(stream, monkeypatch):
    monkeypatch.setattr(bank_stream, "_LINGER_S", 3600)
    async with answered(stream):
        stream.send(Batch([], batch(1).decides * 64, HEADS[1]))
        await until(lambda: stream._done_number)


async def test_an_idle_stream_ends_when_it_is_replaced(stream, monkeypatch):
    monkeypatch.setattr(bank_stream, "_LAST_ANSWERS_WITHIN_S", 0)
    writing = asyncio.ensure_future(stream._write())
    await asyncio.sleep(0)
    stream._call = SimpleNamespace(done_writing=AsyncMock(), cancel=lambda: None)
    stream.end()
    await asyncio.wait_for(writing, 20)


@pytest.mark.parametrize(
    "opening",
    [
        pb.TransactResponse(in_doubt=[pb.TransactionKey(payment_id=bytes(16), payer="alice", epoch=2**63)]),
        pb.TransactResponse(in_doubt=[pb.TransactionKey(payment_id=bytes(16), payer="alice", epoch=1)] * 3),
        grpc.aio.EOF,
    ],
)
async def test_a_stream_with_an_impossible_opening_is_refused(stream, monkeypatch, opening):
    monkeypatch.setattr(bank_stream, "IN_DOUBT_MAX", 2)
    stream._call = SimpleNamespace(read=AsyncMock(return_value=opening), cancel=lambda: None)
    with pytest.raises(bank_link._AWAY):
        await stream.open()


async def test_a_query_fails_if_the_bank_does_not_catch_up_in_time(stream, monkeypatch):
    monkeypatch.setattr(bank_link, "CALL_TIMEOUT_S", 0.01)
    line = bank_link.BankConnection("HDFC", lambda *_: None, None, SILENT, token_keys=list)
    line._stream = stream
    stream.send(batch(1))
    with pytest.raises(ConnectionError, match="HDFC does not answer"):
        await line.balances("alice")
