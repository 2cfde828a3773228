"""One batch of the gateway: what it loads before it decides, and what it commits before it returns."""

import pytest
from msgspec.structs import replace

from nodes.core.coordinator import Request
from nodes.core.heuristic import AttemptState, Resolution, Ruling
from nodes.core.models import (
    LOST_MEMO,
    AttemptKey,
    Contradiction,
    Decision,
    Outcome,
    Reason,
    Transaction,
    Vote,
    VoteKind,
)
from nodes.gateway.batch import Begin, Connected, Now, Resolve, Voted, process_batch
from nodes.storage.interface import Counters

PAYMENT = Transaction(bytes(16), "alice", "HDFC", "bob", "ICICI", 100, "INR", "rent")
YES = Vote(*PAYMENT.key, 1, VoteKind.YES, Reason.NONE)
CONTRADICTION = Contradiction(b"x" * 16, "alice", 1, "commit", "HDFC: aborted")


class Gateway:
    """A gateway in its first epoch."""

    def __init__(self, state):
        self.state, self.store = state, state.store

    async def process(self, *events):
        results = []
        await process_batch(self.state, list(events), Now(0, 0), results.append)
        return results[0]

    async def commit(self):
        await self.process(begin(PAYMENT))
        await self.process(Voted("HDFC", [YES], [], 1), Voted("ICICI", [YES], [], 1))

    async def resolve(self, commit, transaction):
        resolution = Resolution(*transaction, commit, "eve", "restored", 5)
        banks = dict.fromkeys(PAYMENT.banks, AttemptState.PREPARED)
        result = await self.process(
            Resolve([Ruling(resolution, implied_decision(resolution), banks)], lambda _: None)
        )
        [(_, error)] = result.resolutions
        return str(error or "")


def begin(*payments):
    return Begin([Request(payment, "caller") for payment in payments])


def implied_decision(resolution):
    payment = replace(PAYMENT, payment_id=resolution.payment_id, memo=LOST_MEMO)
    outcome = (Outcome.COMMITTED, Reason.NONE) if resolution.commit else (Outcome.DECLINED, Reason.ABORTED_BY_BANK)
    return Decision(0, resolution.epoch, payment, *outcome, 4, 5)


@pytest.fixture
async def gateway(state):
    gateway = Gateway(state)
    await gateway.process(Connected("HDFC", []), Connected("ICICI", []))
    return gateway


async def test_a_contradiction_is_recorded_before_it_is_reported_even_without_a_decision(gateway):
    result = await gateway.process(Voted("HDFC", [], [CONTRADICTION], 1))
    assert result.effects.contradictions == [CONTRADICTION]
    assert await gateway.store.contradictions() == [CONTRADICTION]


async def test_votes_count_even_beside_a_contradiction_of_another_payment(gateway):
    await gateway.process(begin(PAYMENT))
    await gateway.process(Voted("HDFC", [YES], [CONTRADICTION], 1), Voted("ICICI", [YES], [], 1))
    assert (await gateway.store.load_decisions([PAYMENT.key]))[PAYMENT.key].outcome is Outcome.COMMITTED


@pytest.mark.parametrize("commit", [True, False])
async def test_a_resolution_is_recorded_with_its_decision_before_it_is_announced(gateway, commit):
    await gateway.commit()
    assert await gateway.resolve(commit, (b"x" * 16, "alice", 9)) == ""
    [resolution] = await gateway.store.resolutions()
    assert resolution.commit is commit
    assert await gateway.store.load_decisions([(b"x" * 16, "alice")]) == {
        (b"x" * 16, "alice"): replace(implied_decision(resolution), sequence=2)
    }
    assert (resolution.entry, await gateway.store.chain_head()) == (2, gateway.state.chain.head)


async def test_a_resolution_is_recorded_even_if_the_payment_has_a_decision_already(gateway):
    await gateway.commit()
    assert await gateway.resolve(False, (*PAYMENT.key, 9)) == ""
    assert [resolution.attempt for resolution in await gateway.store.resolutions()] == [
        AttemptKey(*PAYMENT.key, 9)
    ]


async def test_a_resolution_and_its_decision_share_one_commit(gateway):
    before = gateway.store.commits
    await gateway.resolve(True, (b"x" * 16, "alice", 9))
    assert (gateway.store.commits - before, await gateway.store.counters()) == (1, Counters(1, 0))


async def test_a_resolution_against_the_record_is_refused_and_not_recorded(gateway):
    await gateway.commit()
    assert "the gateway's decision: committed" in await gateway.resolve(False, (*PAYMENT.key, 1))
    assert await gateway.store.resolutions() == []


async def test_every_payment_of_a_batch_is_loaded_however_many_there_are(gateway):
    await gateway.commit()
    others = [replace(PAYMENT, payment_id=bytes([number]) * 16) for number in range(1, 201)]
    result = await gateway.process(begin(*others, PAYMENT))
    [(_, answer)] = result.effects.answers["caller"]
    assert answer.replayed
    assert answer.decision.transaction == PAYMENT


async def test_all_decisions_of_a_batch_share_one_group_commit(gateway):
    payments = [replace(PAYMENT, payment_id=bytes([number]) * 16) for number in range(1, 201)]
    await gateway.process(begin(*payments))
    votes = [replace(YES, payment_id=payment.payment_id) for payment in payments]
    before = gateway.store.commits
    await gateway.process(Voted("HDFC", votes, [], 1), Voted("ICICI", votes, [], 1))
    assert (gateway.store.commits - before, await gateway.store.counters()) == (1, Counters(200, 0))
