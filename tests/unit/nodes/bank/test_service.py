"""A bank's Transact stream: every request is acknowledged, and a closed stream leaves nothing behind."""

import asyncio
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.bank import engine as engine_module
from nodes.bank import service as service_module
from nodes.bank.batch import Received, open_accounts, process_batch
from nodes.bank.service import BankService, merge_responses
from nodes.core.history.hash_chain import ChainPage
from nodes.core.ledger import Account, LedgerChanges
from nodes.core.models import DecisionMessage, Kind
from nodes.core.validation import EPOCH_MAX
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, Unavailable
from tests.support.prepares import make_prepare


def stating(epoch=""):
    return SimpleNamespace(invocation_metadata=lambda: [("x-epoch", str(epoch))])


@pytest.fixture
def service(engine):
    gateway = SimpleNamespace(inquire=AsyncMock(side_effect=ConnectionError("the gateway is unavailable")))
    return BankService("HDFC", engine, gateway, None)


def abort(epoch=1):
    return pb.Decisions(payment_ids=[bytes(16)], payers=["alice"], epochs=[epoch], commits=[False])


async def transact(service, *messages):
    async def requests():
        for number, fields in enumerate(messages, 1):
            yield pb.TransactRequest(number=number, **fields)

    return [response async for response in service.Transact(requests(), stating())]


async def test_a_stream_that_the_gateway_closes_gets_every_acknowledgement(service):
    assert (await transact(service, {}, {"decisions": abort()}, {}))[-1].acked_number == 3
    assert (service.first_connected.is_set(), service.is_connected()) == (True, False)


async def test_the_handshake_returns_the_proof_from_a_stream_or_an_inquiry(service, engine):
    await transact(service, {"proof": b"stream"})
    assert (await service.CompareHeads(pb.CompareHeadsRequest(), None)).proof == b"stream"
    engine.receive_decisions(abort(), b"inquiry")
    assert (await service.CompareHeads(pb.CompareHeadsRequest(), None)).proof == b"inquiry"


async def test_a_response_states_the_time_since_its_newest_request_was_read(service, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(service_module, "time", clock)

    async def requests():
        for number, now_s in ((1, 2.0), (2, 4.0)):
            clock.monotonic = partial(float, now_s)
            yield pb.TransactRequest(number=number)
        clock.monotonic = lambda: 4.25

    responses = [response async for response in service.Transact(requests(), stating())]
    assert (responses[-1].acked_number, responses[-1].processing_us) == (2, 250_000)


async def test_at_shutdown_the_bank_closes_a_stream_that_the_gateway_keeps_open(service):
    requests_closed = asyncio.Event()

    async def requests():
        try:
            yield pb.TransactRequest(number=1)
            await asyncio.Event().wait()
        finally:
            requests_closed.set()

    async for response in service.Transact(requests(), stating()):
        assert service.is_connected()
        if response.acked_number:
            await service.close_streams()
    assert not service.is_connected()
    await asyncio.wait_for(requests_closed.wait(), 20)


@pytest.mark.parametrize(
    "fields",
    [
        {"decisions": abort(EPOCH_MAX + 1)},
        {"prepares": pb.Prepares(payment_ids=[bytes(16)])},
        {"token_keys": ["x"]},
    ],
)
async def test_an_invalid_request_ends_the_stream_with_invalid_argument(service, fields):
    with pytest.raises(InvalidArgument):
        await transact(service, fields)


async def test_the_gateways_chain_head_is_returned_in_the_next_handshake(service):
    assert not (await service.CompareHeads(pb.CompareHeadsRequest(), None)).HasField("peer_checkpoint")
    await transact(service, {"head": pb.ChainHead(number=7, last_sequence=5, hash=bytes(32))})
    response = await service.CompareHeads(pb.CompareHeadsRequest(), None)
    assert response.peer_checkpoint == pb.ChainHead(number=7, hash=bytes(32))


async def test_an_abort_of_an_unknown_transaction_is_recorded(service):
    await transact(service, {"decisions": abort()})
    [record] = (await service.GetTransactions(pb.GetTransactionsRequest(payment_id=bytes(16)), None)).transactions
    assert record.state == pb.TRANSACTION_STATE_ABORTED


async def test_totals_are_those_of_one_moment_while_the_ledger_changes_between_pages(service, engine, monkeypatch):
    monkeypatch.setattr(service_module, "RECORDS_PAGE", 1)
    totals = asyncio.create_task(service.GetTotals(pb.GetTotalsRequest(), None))
    await asyncio.sleep(0)
    opened = 0
    while not totals.done():
        opened += await engine.query(
            partial(open_accounts, opening_minor={f"al{opened}": 5}, currency="INR", now_us=1)
        )
    assert opened > 2
    assert list(totals.result().totals) == [
        pb.CurrencyTotals(currency="INR", customers_minor=200, paid_in_minor=200)
    ]
    assert not totals.result().discrepancies


async def test_totals_report_a_balance_that_the_journal_does_not_explain(service, engine):
    changes = LedgerChanges(accounts=[Account("alice", "INR", 150), Account("bob", "INR", 50)])
    await engine.query(lambda state: state.store.commit(changes, ChainPage()))
    totals = await service.GetTotals(pb.GetTotalsRequest(), None)
    assert [each.split()[1] for each in totals.discrepancies] == ["alice", "bob"]


async def test_an_inquiry_fails_with_unavailable_while_the_gateway_is(service):
    with pytest.raises(Unavailable, match="the gateway is unavailable"):
        await service.SendInquiry(pb.SendInquiryRequest(), None)


@pytest.mark.parametrize(("fields", "expected"), [({"snapshot_number": 1}, 0), ({"decisions": abort()}, 3)])
async def test_only_decisions_reach_the_decision_failpoints(service, monkeypatch, fields, expected):
    reached = set()
    for module in (service_module, engine_module):
        monkeypatch.setattr(module, "failpoint", reached.add)
    await transact(service, fields)
    failpoints = {"bank.decision.received", "bank.entry.before-confirm", "bank.entry.after-confirm"}
    assert len(reached & failpoints) == expected


def test_merged_responses_have_all_votes_and_the_newest_acknowledgement():
    votes = [pb.Votes(payment_ids=[bytes([number]) * 16]) for number in range(30)]
    merged = merge_responses([pb.TransactResponse(votes=each, acked_number=n) for n, each in enumerate(votes, 1)])
    assert ([payment_id[0] for payment_id in merged.votes.payment_ids], merged.acked_number) == ([*range(30)], 30)


def test_merged_responses_have_the_newest_snapshot_unchanged():
    totals = [pb.SnapshotTotals(currency="INR", paid_in_minor=5)]
    older, newer = (pb.BankSnapshot(number=number, totals=totals, in_doubt=2 - number) for number in (1, 2))
    responses = [pb.TransactResponse(snapshot=snapshot) for snapshot in (older, None, newer)]
    assert merge_responses(responses).snapshot == newer


async def test_a_newer_epoch_ends_the_stream_of_an_older_one_and_refuses_its_messages(service):
    async def idle():
        await asyncio.Event().wait()
        yield

    async def old_prepares():
        yield pb.TransactRequest(epoch=1, number=1)

    old, new = service.Transact(idle(), stating(1)), service.Transact(idle(), stating(2))
    await anext(old)
    await anext(new)
    for deposed in (old, service.Transact(idle(), stating(1)), service.Transact(old_prepares(), stating())):
        with pytest.raises(FailedPrecondition, match="epoch 1 is over"):
            [response async for response in deposed]
    assert service.is_connected()
    await new.aclose()


@pytest.mark.slow
async def test_balances_totals_and_traces_tell_posted_reserved_and_held_money_apart(service, engine):
    prepare = partial(make_prepare, payer_bank="HDFC", payee_bank="SBI")
    committed = [prepare(amount_minor=1), prepare(amount_minor=2, kind=Kind.AUTHORIZATION, expires_at_us=2**60)]
    held = [prepare(amount_minor=4), prepare(amount_minor=8, payer="bob")]
    decisions = [DecisionMessage(*sent.transaction.key, 1, True) for sent in committed]
    events = [Received(committed + held, [True] * 4, [], None), Received([], [], decisions, None)]
    await engine.query(lambda state: process_batch(state, events, 1, lambda _: None))

    [alice] = (await service.GetBalances(pb.GetBalancesRequest(user="alice"), None)).balances
    assert (alice.posted_minor, alice.reserved_minor, alice.held_minor, alice.available_minor) == (99, 2, 4, 93)
    assert (await service.ListBalances(pb.ListBalancesRequest(limit=1), None)).balances == [alice]
    [totals] = (await service.GetTotals(pb.GetTotalsRequest(), None)).totals
    assert (totals.customers_minor, totals.held_minor, totals.due_to_minor) == (199, 12, {"SBI": 1})
    for sent in committed + held:
        found = await service.GetTransactions(
            pb.GetTransactionsRequest(payment_id=sent.transaction.payment_id), None
        )
        assert [record.amount_minor for record in found.transactions] == [sent.transaction.amount_minor]


@pytest.mark.slow
async def test_a_change_of_free_disk_space_ends_the_stream_and_the_next_one_reports_it(service):
    async def requests():
        await asyncio.Event().wait()
        yield

    for is_full in False, True, False:
        stream = service.Transact(requests(), stating())
        assert (await anext(stream)).is_disk_nearly_full == is_full
        service.set_disk_full(not is_full)
        assert await asyncio.wait_for(anext(stream, None), 20) is None
