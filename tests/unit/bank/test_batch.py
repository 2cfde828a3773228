"""One batch of a bank: the order in which it applies messages, and what a snapshot barrier sees."""

import pytest

from nodes.bank.batch import Received, process_batch
from nodes.core.hash_chain import ChainHead
from nodes.core.ledger import Ledger
from nodes.core.models import DecisionMessage, Prepare, Reason, VoteKind
from nodes.core.participant import Participant
from tests.support.databases import make_bank_store

FIRST, SECOND = bytes([1]) * 16, bytes([2]) * 16
PREPARES = [Prepare(each, "alice", 1, "HDFC", "bob", "ICICI", 30, "INR") for each in (FIRST, SECOND)]


class Bank:
    def __init__(self):
        self.store = make_bank_store(alice=100, bob=0)
        self.participant = Participant("HDFC", Ledger(self.store.load_account))

    def process(self, *events):
        return process_batch(self.participant, self.store, list(events), now_us=5)


@pytest.fixture
def bank():
    return Bank()


def message(prepares=(), decisions=(), **fields):
    return Received(list(prepares), [True] * len(prepares), list(decisions), "stream", **fields)


def commit(payment_id):
    return DecisionMessage(payment_id, "alice", 1, commit=True)


def test_received_money_can_be_spent_by_a_prepare_in_the_same_message(bank):
    bank.process(message([Prepare(FIRST, "alice", 1, "HDFC", "bob", "HDFC", 100, "INR")]))
    spend = Prepare(SECOND, "bob", 1, "HDFC", "carol", "ICICI", 100, "INR")
    [response] = bank.process(message([spend], [commit(FIRST)]))
    assert [vote.kind for vote in response.votes] == [VoteKind.YES]


def test_each_prepare_is_voted_on_with_its_own_authorization_decision(bank):
    [response] = bank.process(message(PREPARES)._replace(authorized=[False, True]))
    assert [vote.reason for vote in response.votes] == [Reason.NOT_AUTHORIZED, Reason.NONE]


def test_a_prepare_without_an_authorization_decision_is_never_committed(bank):
    with pytest.raises(ValueError, match="shorter"):
        bank.process(message(PREPARES)._replace(authorized=[True]))
    assert bank.store.holds() == []


def test_all_messages_of_a_batch_share_one_group_commit(bank):
    before = bank.store.commits
    bank.process(message(PREPARES[:1]), message(PREPARES[1:]), message(decisions=[commit(FIRST)]))
    assert bank.store.commits == before + 1


def test_a_snapshot_shows_what_was_applied_before_its_barrier_and_nothing_later(bank):
    bank.process(message(PREPARES))
    before, at, after = bank.process(
        message(decisions=[commit(FIRST)], number=2),
        message(number=3, snapshot_number=7, retain_state=True),
        message(decisions=[commit(SECOND)], number=4),
    )
    snapshot = at.snapshot
    assert (before.snapshot, after.snapshot) == (None, None)
    assert (at.number, snapshot.number, snapshot.in_doubt) == (3, 7, 1)
    assert snapshot.clearing["INR"] == (100, {"ICICI": 30})
    accounts, has_more = snapshot.accounts.page(0, 100)
    assert {account.name: account.posted for account in accounts}["alice"] == 70
    assert not has_more
    assert [hold.payment_id for hold in snapshot.holds] == [SECOND]
    assert (snapshot.head.last_sequence, bank.store.chain.head.last_sequence) == (2, 3)
    assert bank.store.check_tampering() == []


def test_a_snapshot_has_no_checkpoint_of_a_later_gateway_head(bank):
    """Otherwise a backup would refer to a chain entry that its copy of the gateway's database lacks."""
    at, after = (ChainHead(number, number, bytes([number]) * 32) for number in (5, 6))
    abort = DecisionMessage(FIRST, "alice", 1, commit=False)
    bank.process(message(decisions=[abort], snapshot_number=7, head=at), message(head=after))
    assert [checkpoint.number for checkpoint in bank.store.chain.checkpoints_of("gateway")] == [5]
