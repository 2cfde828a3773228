"""The gateway's stream at a bank: every message is answered, and a stream that has ended leaves nothing behind."""

import asyncio
from types import SimpleNamespace

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.bank.engine import BankEngine
from nodes.bank.service import BankService, _merge
from nodes.common import failpoints as crash_points
from nodes.core.hash_chain import PeerCheckpoint
from nodes.core.validation import EPOCH_MAX, ProtocolError
from nodes.rpc.errors import RpcError
from tests.support.memory_stores import make_bank_store

MESSAGES = 3


class Loop:
    """Answers everything at once, except the last message, which it answers later."""

    def open_stream(self, reply):
        reply(pb.TransactResponse())

    def receive(self, request, reply):
        answer = pb.TransactResponse(acked_number=request.number)
        if request.number < MESSAGES:
            reply(answer)
        else:
            asyncio.get_running_loop().call_later(0.05, reply, answer)


async def requests():
    for number in range(1, MESSAGES + 1):
        yield pb.TransactRequest(number=number)


async def test_a_stream_that_the_gateway_ends_gets_every_answer_and_no_longer_counts():
    service = BankService("HDFC", Loop(), None, None)
    done = [answer.acked_number async for answer in service.Transact(requests(), None)]
    assert done[-1] == MESSAGES
    assert service.streams == 0


async def test_a_bank_that_leaves_ends_a_stream_that_the_gateway_keeps_open():
    has_left = asyncio.Event()

    async def stay():
        try:
            yield pb.TransactRequest(number=1)
            await asyncio.Event().wait()
        finally:
            has_left.set()

    service = BankService("HDFC", Loop(), None, None)
    done = []
    async for answer in service.Transact(stay(), None):
        done.append(answer.acked_number)
        if answer.acked_number:
            await service.leave()
    assert done[-1] == 1
    assert service.streams == 0
    await asyncio.wait_for(has_left.wait(), 20)


def test_waiting_answers_go_out_in_one_message():
    votes = [pb.Votes(payment_ids=[bytes([number]) * 16]) for number in range(30)]
    answers = [pb.TransactResponse(votes=each, acked_number=number) for number, each in enumerate(votes, 1)]
    merged = _merge(answers)
    assert [payment_id[0] for payment_id in merged.votes.payment_ids] == list(range(30))
    assert merged.acked_number == 30


def test_of_two_cuts_answered_at_once_the_newer_is_reported_unchanged():
    totals = [pb.SnapshotTotals(currency="INR", paid_in_minor=5)]
    older, newer = (pb.BankSnapshot(number=number, totals=totals, in_doubt=2 - number) for number in (1, 2))
    merged = _merge(
        [pb.TransactResponse(snapshot=older), pb.TransactResponse(), pb.TransactResponse(snapshot=newer)]
    )
    assert merged.snapshot == newer


async def test_the_head_of_the_gateways_chain_is_heard():
    store = make_bank_store()
    loop = BankEngine("HDFC", store, SimpleNamespace(find=None), lambda _: None)
    running = asyncio.create_task(loop.run())
    heard = []
    for head in (None, pb.ChainHead(number=7, last_sequence=5, hash=bytes(32))):
        is_answered = asyncio.Event()
        loop.receive(pb.TransactRequest(number=1, head=head), lambda _, done=is_answered: done.set())
        await is_answered.wait()
        heard.append(store.chain.last_checkpoint("gateway"))
    running.cancel()
    assert heard == [None, PeerCheckpoint("gateway", 7, bytes(32))]


async def test_an_operator_is_told_when_the_gateway_cannot_be_asked():
    async def ask():
        raise ConnectionError("the line was closed")

    service = BankService("HDFC", Loop(), None, ask)
    with pytest.raises(RpcError, match="the gateway does not answer: the line was closed"):
        await service.SendInquiry(pb.SendInquiryRequest(), None)


async def say(request):
    yield request


async def test_only_a_decision_reaches_the_banks_crash_points_for_decisions(monkeypatch):
    store = make_bank_store()
    loop = BankEngine("HDFC", store, SimpleNamespace(find=None), lambda _: None)
    service = BankService("HDFC", loop, store, None)
    running = asyncio.create_task(loop.run())
    abort = pb.Decisions(payment_ids=[bytes(16)], payers=["alice"], epochs=[1], commits=[False])
    reached = {}
    for request in (
        pb.TransactRequest(number=1, snapshot_number=1),
        pb.TransactRequest(number=1, decisions=abort),
    ):
        points = reached[request.snapshot_number] = []
        monkeypatch.setattr(crash_points, "_on_failpoint", points.append)
        async for _ in service.Transact(say(request), None):
            pass
    running.cancel()
    of_decisions = {"bank.decision.received", "bank.entry.before-confirm", "bank.entry.after-confirm"}
    assert of_decisions.isdisjoint(reached[1]), "the marker of a cut"
    assert of_decisions <= {*reached[0]}


def test_an_impossible_decision_is_refused_before_any_rule_sees_it():
    store = SimpleNamespace(load_account=lambda _: None, holds=list)
    loop = BankEngine("HDFC", store, SimpleNamespace(find=None), lambda _: None)
    decides = pb.Decisions(payment_ids=[bytes(16)], payers=["alice"], epochs=[EPOCH_MAX + 1], commits=[True])
    with pytest.raises(ProtocolError):
        loop.receive_decisions(decides)
    with pytest.raises(ProtocolError):
        loop.receive(pb.TransactRequest(number=1, decisions=decides), lambda _: None)


def test_logins_are_checked_with_the_keys_that_arrive_with_them():
    """Otherwise the first payments after a start or a key rollover would be declined for good."""
    known, known_then = [], []
    grants = SimpleNamespace(use_keys=known.extend, find=lambda _: known_then.extend(known))
    store = SimpleNamespace(load_account=lambda _: None, holds=list)
    loop = BankEngine("HDFC", store, grants, lambda _: None)
    fields = {"payment_ids": [bytes(16)], "payers": ["alice"], "payer_banks": ["HDFC"], "payees": ["bob"]}
    fields |= {"payee_banks": ["SBI"], "amounts_minor": [5], "currencies": ["INR"], "tokens": ["a login"]}
    prepares = pb.Prepares(**fields, token_indexes=[0], fingerprints=[0], accepted_at_us=[1])
    loop.receive(pb.TransactRequest(number=1, epoch=1, prepares=prepares, token_keys=["a key"]), lambda _: None)
    assert known_then == ["a key"]
