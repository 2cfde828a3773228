"""One batch of a bank: the order in which it applies messages, and what a snapshot barrier sees."""

import pytest
from msgspec.structs import replace

from nodes.bank.batch import Received, process_batch
from nodes.core.history.hash_chain import ChainHead
from nodes.core.models import DecisionMessage, Reason, VoteKind
from tests.support.prepares import make_prepare

FIRST, SECOND = bytes([1]) * 16, bytes([2]) * 16
PREPARES = [
    make_prepare(payment_id=each, payer_bank="HDFC", payee_bank="ICICI", amount_minor=30)
    for each in (FIRST, SECOND)
]


@pytest.fixture
async def bank(state):
    yield state
    await state.store.close()


async def process(bank, *events):
    responses = []
    await process_batch(bank, list(events), 5, responses.append)
    return responses


def message(prepares=(), decisions=(), **fields):
    return Received(list(prepares), [True] * len(prepares), list(decisions), "stream", **fields)


def commit(payment_id):
    return DecisionMessage(payment_id, "alice", 1, commit=True)


async def test_received_money_can_be_spent_by_a_prepare_in_the_same_message(bank):
    await process(bank, message([make_prepare(payment_id=FIRST, payer_bank="HDFC")]))
    spend = make_prepare(payer="bob", payer_bank="HDFC", payee_bank="ICICI", amount_minor=200)
    [response] = await process(bank, message([spend], [commit(FIRST)]))
    assert [vote.kind for vote in response.votes] == [VoteKind.YES]


async def test_each_prepare_is_voted_on_with_its_own_authorization_decision(bank):
    [response] = await process(bank, replace(message(PREPARES), consented=[False, True]))
    assert [vote.reason for vote in response.votes] == [Reason.NOT_AUTHORIZED, Reason.NONE]


async def test_a_prepare_without_an_authorization_decision_is_never_committed(bank):
    with pytest.raises(ValueError, match="shorter"):
        await process(bank, replace(message(PREPARES), consented=[True]))
    assert await bank.store.holds() == []


async def test_all_messages_of_a_batch_share_one_group_commit(bank):
    before = bank.store.commits
    await process(bank, message(PREPARES[:1]), message(PREPARES[1:]), message(decisions=[commit(FIRST)]))
    assert bank.store.commits == before + 1


async def test_a_snapshot_shows_what_was_applied_before_its_barrier_and_nothing_later(bank):
    await process(bank, message(PREPARES))
    before, at, after = await process(
        bank,
        message(decisions=[commit(FIRST)], number=2),
        message(number=3, snapshot_number=7, retain_state=True),
        message(decisions=[commit(SECOND)], number=4),
    )
    snapshot = at.snapshot
    assert (before.snapshot, after.snapshot) == (None, None)
    assert (at.number, snapshot.number, snapshot.in_doubt) == (3, 7, 1)
    assert snapshot.clearing["INR"] == (200, {"ICICI": 30})
    accounts, has_more = await snapshot.accounts.page(0, 100)
    assert {account.name: account.posted for account in accounts}["alice"] == 70
    assert not has_more
    assert [hold.payment_id for hold in snapshot.holds] == [SECOND]
    assert (snapshot.head.last_sequence, (await bank.store.chain_head()).last_sequence) == (3, 4)


async def test_a_snapshot_has_no_checkpoint_of_a_later_gateway_head(bank):
    """Otherwise a backup would refer to a chain entry that its copy of the gateway's database lacks."""
    at, after = (ChainHead(number, number, bytes([number]) * 32) for number in (5, 6))
    abort = DecisionMessage(FIRST, "alice", 1, commit=False)
    await process(bank, message(decisions=[abort], snapshot_number=7, head=at), message(head=after))
    assert (await bank.store.newest_checkpoint("gateway")).number == 5
