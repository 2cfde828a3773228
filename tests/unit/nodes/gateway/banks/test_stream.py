"""The stream to a bank: batches are coalesced, responses must match requests, and a slow bank is disconnected."""

import asyncio
from types import SimpleNamespace

import grpc
import pytest
from msgspec.structs import replace

from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from nodes.common.tasks import cancel_all
from nodes.core.history.hash_chain import ChainHead
from nodes.core.models import DecisionMessage, Prepare, Transaction
from nodes.core.validation import ProtocolError
from nodes.gateway.banks import stream as stream_module
from nodes.gateway.banks.stream import BankStream, Barrier, Batch, InFlightWindow, coalesce
from tests.support.timing import run_ready_tasks, until
from tests.unit.nodes.gateway.banks.fake_bank import FakeChannel


def head(number):
    return ChainHead(number, number, bytes([number]) * 32)


def decisions(*numbers):
    messages = [DecisionMessage(bytes([number]) * 16, "alice", 1, commit=True) for number in numbers]
    return Batch([], messages, head(numbers[-1] if numbers else 0))


def payment(number):
    prepare = Prepare(Transaction(bytes([number + 100]) * 16, "alice", "HDFC", "bob", "ICICI", 5, "INR", ""), 1)
    return replace(decisions(number), prepares=[prepare])


def barrier(number):
    return Batch([], [], head(number), Barrier(7, retain_state=True))


def shape(request):
    """Return the numbers of a request's decisions, its snapshot number and the number of its chain head."""
    return [each[0] for each in request.decisions.payment_ids], request.snapshot_number, request.head.number


@pytest.mark.parametrize(
    ("batches", "shapes"),
    [
        ([decisions()], []),
        ([payment(1), payment(2)], [([1, 2], 0, 2)]),
        ([barrier(1)], [([], 7, 1)]),
        ([payment(1), payment(2), barrier(3), payment(4), payment(5)], [([1, 2], 7, 3), ([4, 5], 0, 5)]),
    ],
)
def test_batches_are_coalesced_up_to_a_barrier(batches, shapes):
    assert list(map(shape, coalesce(batches))) == shapes


def test_a_large_batch_is_split_with_its_decisions_first_and_its_barrier_last(monkeypatch):
    monkeypatch.setattr(stream_module, "_MESSAGE_ITEMS_MAX", 2)
    requests = coalesce([decisions(1, 2), payment(3), payment(4), payment(5), barrier(6)])
    assert list(map(shape, requests)) == [([1, 2], 0, 0), ([3, 4], 0, 0), ([5], 0, 0), ([], 7, 6)]
    assert [len(request.prepares.payment_ids) for request in requests] == [0, 0, 2, 1]
    assert {request.epoch for request in requests} == {1}
    assert requests[-1].retain_state


def response(number, votes=0, *, contradictions=0, snapshot=0):
    return pb.TransactResponse(
        acked_number=number,
        votes=pb.Votes(payment_ids=[bytes(16)] * votes),
        contradictions=[pb.Contradiction()] * contradictions,
        snapshot=pb.BankSnapshot(number=snapshot),
    )


@pytest.fixture
def window():
    """Return a window with three prepares, one decision, three prepares and a barrier in flight."""
    prepares, decision = pb.Prepares(payment_ids=[bytes(16)] * 3), pb.Decisions(payment_ids=[bytes(16)])
    window = InFlightWindow()
    for fields in (
        {"prepares": prepares},
        {"decisions": decision},
        {"prepares": prepares},
        {"snapshot_number": 7},
    ):
        window.add(pb.TransactRequest(**fields))
    return window


def test_votes_may_come_after_their_acknowledgement_and_acknowledge_nothing(window):
    for each in (response(1), response(0, votes=2), response(0, votes=1)):
        window.acknowledge(each)
    assert (len(window), window.acked_number) == (3, 1)


def test_a_bank_cannot_save_up_more_late_votes_than_it_could_owe(window, monkeypatch):
    monkeypatch.setattr(stream_module, "_LATE_VOTES_MAX", 4)
    window.acknowledge(response(3))
    with pytest.raises(ProtocolError, match="more items"):
        window.acknowledge(response(0, votes=5))


def test_acknowledgements_are_cumulative(window):
    for each in (response(1, votes=3), response(3, votes=3, contradictions=1), response(4, snapshot=7)):
        window.acknowledge(each)
    assert len(window) == 0


@pytest.mark.parametrize(
    ("responses", "error"),
    [
        ([response(5)], "not in flight"),
        ([response(0)], "not in flight"),
        ([response(2), response(2)], "not in flight"),
        ([response(2), response(1)], "not in flight"),
        ([response(1, votes=4)], "more items"),
        ([response(1, votes=3, contradictions=1)], "more items"),
        ([response(1, votes=3), response(2, votes=2)], "more items"),
        ([response(0, votes=1)], "more items"),
        ([response(1), response(0, votes=3), response(0, votes=1)], "more items"),
        ([response(1), response(0, votes=1, contradictions=3)], "more items"),
        ([response(1), response(0, contradictions=1)], "not in flight"),
        ([response(3), response(0, snapshot=7)], "not in flight"),
        ([response(3), response(0, votes=1, snapshot=7), response(4)], "ignored a snapshot barrier"),
        ([response(4, votes=6)], "ignored a snapshot barrier"),
        ([response(4, snapshot=6)], "ignored a snapshot barrier"),
    ],
)
def test_a_response_that_does_not_match_its_requests_is_a_protocol_error(window, responses, error):
    for each in responses[:-1]:
        window.acknowledge(each)
    with pytest.raises(ProtocolError, match=error):
        window.acknowledge(responses[-1])


@pytest.fixture
def bank():
    return FakeChannel()


@pytest.fixture
def received():
    return []


@pytest.fixture
async def stream(bank, received, monkeypatch):
    """Return a stream to a bank at no distance. test_pacing.py covers distant banks."""
    monkeypatch.setattr(stream_module, "time", SimpleNamespace(monotonic=lambda: 0.0))
    return BankStream(bank, received.append, lambda: ["a key"])


@pytest.fixture
async def running(stream):
    task = asyncio.create_task(stream.run())
    yield task
    await cancel_all(task)


@pytest.mark.parametrize(
    "opening",
    [
        pb.TransactResponse(in_doubt=[pb.TransactionKey(payment_id=bytes(16), payer="alice", epoch=2**63)]),
        pb.TransactResponse(in_doubt=[pb.TransactionKey(payment_id=bytes(16), payer="alice", epoch=1)] * 3),
        None,
        grpc.aio.EOF,
    ],
)
async def test_an_invalid_opening_message_is_rejected(stream, bank, monkeypatch, opening):
    monkeypatch.setattr(stream_module, "IN_DOUBT_MAX", 2)
    bank.respond(opening)
    with pytest.raises((ProtocolError, ConnectionError)):
        await stream.open()


async def test_a_late_vote_is_delivered_but_does_not_free_the_request_in_flight(stream, running, bank, received):
    stream.send(payment(1))
    await run_ready_tasks()
    bank.acknowledge()
    for number in (2, 3):
        stream.send(payment(number))
        await run_ready_tasks()
    bank.respond(response(0, votes=1))
    await run_ready_tasks()
    assert ([each.acked_number for each in received], len(bank.requests)) == ([1, 0], 2)
    bank.respond(response(0, votes=2))
    with pytest.raises(ProtocolError, match="more items"):
        await running


async def test_small_batches_wait_for_the_request_in_flight_and_then_share_one(stream, running, bank, received):
    for number in (1, 2, 3):
        stream.send(payment(number))
        await run_ready_tasks()
    assert list(map(shape, bank.requests)) == [([1], 0, 1)]
    bank.acknowledge()
    await run_ready_tasks()
    assert list(map(shape, bank.requests)) == [([1], 0, 1), ([2, 3], 0, 3)]
    assert [(request.number, *request.token_keys) for request in bank.requests] == [(1, "a key"), (2, "a key")]
    assert [each.acked_number for each in received] == [1]


async def test_one_large_request_is_pipelined(stream, running, bank, monkeypatch):
    monkeypatch.setattr(stream_module, "_LARGE_MESSAGE_ITEMS", 2)
    for number in (1, 2, 3):
        stream.send(payment(number))
        await run_ready_tasks()
    assert len(bank.requests) == 2


async def test_a_decision_is_sent_soon_without_any_prepare(stream, running, bank):
    for number in (1, 2):
        stream.send(decisions(number))
        await until(lambda count=number: len(bank.requests) == count)
        bank.acknowledge()


@pytest.mark.parametrize(
    "batch", [payment(2), barrier(2), decisions(*range(64))], ids=["prepare", "barrier", "many"]
)
async def test_decisions_linger_until_there_is_more_to_send(stream, running, bank, monkeypatch, batch):
    monkeypatch.setattr(stream_module, "_LINGER_S", 3600)
    stream.send(decisions(1))
    await run_ready_tasks()
    assert not bank.requests
    stream.send(batch)
    await run_ready_tasks()
    assert len(bank.requests) == 1


async def test_a_flush_waits_for_the_first_batch_and_earlier_ones_only(stream, running, bank, monkeypatch):
    monkeypatch.setattr(stream_module, "_LINGER_S", 3600)
    before_first = asyncio.create_task(stream.flush())
    await run_ready_tasks()
    assert not before_first.done()
    stream.send(decisions())
    await before_first
    stream.send(decisions(1))
    while_queued = asyncio.create_task(stream.flush())
    await run_ready_tasks()
    while_in_flight = asyncio.create_task(stream.flush())
    await run_ready_tasks()
    assert not while_queued.done()
    assert not while_in_flight.done()
    stream.send(payment(2))
    bank.acknowledge()
    await asyncio.wait_for(asyncio.gather(while_queued, while_in_flight), 20)


@pytest.mark.parametrize("rounds", range(8))
async def test_a_flush_fails_whenever_the_stream_closes(stream, running, rounds):
    stream.send(payment(1))
    stream.abort("the bank is gone")
    await run_ready_tasks(rounds)
    with pytest.raises(ConnectionError, match="the stream is closed"):
        await asyncio.wait_for(stream.flush(), 20)
    with pytest.raises(ConnectionError, match="the bank is gone"):
        await running


async def test_a_drained_stream_sends_its_queue_and_lets_queries_finish(stream, running, bank, monkeypatch):
    monkeypatch.setattr(deadlines, "peer_call_s", 0)
    stream.send(decisions(1))
    stream.drain()
    await asyncio.wait_for(running, 20)
    assert (len(bank.requests), bank.is_done_writing, bank.close_grace_s) == (1, True, deadlines.peer_call_s)


async def test_a_bank_that_dies_during_a_write_is_a_connection_error(stream, running, bank):
    bank.write_error = asyncio.InvalidStateError()
    stream.send(payment(1))
    with pytest.raises(ConnectionError, match="the stream is closed"):
        await running


async def test_an_unrequested_response_closes_the_stream_before_the_engine_sees_it(running, bank, received):
    bank.respond(response(1, votes=1))
    with pytest.raises(ProtocolError):
        await running
    assert (received, bank.is_closed) == ([], True)


async def test_a_bank_times_out_only_while_a_request_is_in_flight(stream, monkeypatch):
    monkeypatch.setattr(deadlines, "ack_s", 0)
    running = asyncio.create_task(stream.run())
    await run_ready_tasks()
    assert not running.done()
    stream.send(payment(1))
    with pytest.raises(TimeoutError, match="the bank has not responded"):
        await running


async def test_a_bank_that_falls_behind_cannot_exhaust_memory(stream, running, monkeypatch):
    monkeypatch.setattr(stream_module, "_QUEUED_ITEMS_MAX", 3)
    for number in (1, 2, 3):
        assert not running.done()
        stream.send(payment(number))
        await run_ready_tasks()
    with pytest.raises(ConnectionError, match="too far behind"):
        await running


@pytest.mark.parametrize(
    ("batch", "expected"),
    [(barrier(1), []), (decisions(1), ["gateway.decision.sent-to-one", "gateway.decision.confirmed"])],
)
async def test_only_decisions_reach_the_decision_failpoints(stream, running, bank, monkeypatch, batch, expected):
    reached = []
    monkeypatch.setattr(stream_module, "failpoint", reached.append)
    stream.send(batch)
    await until(lambda: bank.requests)
    bank.acknowledge()
    await stream.flush()
    assert reached == expected
