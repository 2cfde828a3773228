"""A bank's turn: in which order it carries things out, and how messages are written and read."""

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.bank.batch import Received, process_batch
from nodes.bank.codec import decisions_from_proto, prepares_from_proto
from nodes.core.authorization import PayerAuthorization, TokenClaims, fingerprint
from nodes.core.hash_chain import ChainHead
from nodes.core.ledger import Ledger
from nodes.core.models import DecisionMessage, Prepare, Reason, Vote, VoteKind
from nodes.core.participant import Participant
from nodes.core.validation import ProtocolError
from nodes.gateway.codec import prepares_to_proto, votes_from_proto
from nodes.wire.codec import rows_to_proto
from tests.support.memory_stores import make_bank_store

FIRST, SECOND = bytes([1]) * 16, bytes([2]) * 16


@pytest.fixture
def bank():
    store = make_bank_store(alice=100, bob=0)
    participant = Participant("HDFC", Ledger(store.load_account))

    def turn(prepares, decides=()):
        [said] = process_batch(participant, store, [Received(prepares, list(decides), "stream", 1)], now_us=5)
        return [(vote.payment_id, vote.kind, vote.reason) for vote in said.votes]

    return turn


def test_received_money_can_be_spent_by_the_next_payment_in_the_same_message(bank):
    paid = Prepare(FIRST, "alice", 1, "HDFC", "bob", "HDFC", 100, "INR")
    assert bank([paid]) == [(FIRST, VoteKind.YES, Reason.NONE)]
    spent = Prepare(SECOND, "bob", 1, "HDFC", "carol", "ICICI", 100, "INR")
    assert bank([spent], [DecisionMessage(FIRST, "alice", 1, commit=True)]) == [
        (SECOND, VoteKind.YES, Reason.NONE)
    ]


PREPARES = [
    Prepare(FIRST, "alice", 3, "HDFC", "bob", "ICICI", 100, "INR"),
    Prepare(SECOND, "bob", 3, "ICICI", "alice", "HDFC", 2**63 - 1, "JPY"),
]
DECIDES = [DecisionMessage(FIRST, "alice", 2, commit=True), DecisionMessage(SECOND, "bob", 3, commit=False)]
VOTES = [Vote(FIRST, "alice", 3, VoteKind.YES, Reason.NONE), Vote(SECOND, "bob", 3, VoteKind.NO, Reason(1))]


@pytest.mark.parametrize("count", [0, 1, 2])
def test_columns_are_read_back_as_they_were_written(count):
    request = pb.TransactRequest(epoch=3, prepares=prepares_to_proto(PREPARES[:count]))
    wanted = [prepare._replace(is_authorized=False) for prepare in PREPARES[:count]]
    assert prepares_from_proto(request, lambda _: None) == wanted
    assert decisions_from_proto(rows_to_proto(pb.Decisions, DECIDES[:count])) == DECIDES[:count]
    assert votes_from_proto(rows_to_proto(pb.Votes, VOTES[:count])) == VOTES[:count]


def test_columns_of_unequal_length_are_refused():
    request = pb.TransactRequest(epoch=3, prepares=prepares_to_proto(PREPARES))
    request.prepares.payers.append("carol")
    with pytest.raises(ValueError, match="longer than"):
        prepares_from_proto(request, lambda _: None)
    votes = rows_to_proto(pb.Votes, VOTES)
    del votes.kinds[1:]
    with pytest.raises(ProtocolError, match="columns of Votes differ in length"):
        votes_from_proto(votes)


def test_each_login_is_sent_once_and_each_payment_refers_to_its_own():
    logins = "login of alice", "login of bob"
    prepares = [
        Prepare(bytes([number]) * 16, user, 3, "HDFC", "carol", "ICICI", 5, "INR")
        for number, user in enumerate(("alice", "bob", "alice", "eve"))
    ]
    sent = [
        prepare._replace(authority=PayerAuthorization(login, fingerprint((*prepare[:2], *prepare[3:8])), 50))
        for prepare, login in zip(prepares, (*logins, logins[0], logins[1]), strict=True)
    ]
    request = pb.TransactRequest(epoch=3, prepares=prepares_to_proto(sent))
    assert tuple(request.prepares.tokens) == logins
    read = prepares_from_proto(request, lambda login: TokenClaims(login.removeprefix("login of "), 0, 100))
    assert [prepare.is_authorized for prepare in read] == [True, True, True, False]
    request.prepares.token_indexes[0] = 2
    with pytest.raises(ProtocolError, match="must each refer to a login in the message"):
        prepares_from_proto(request, lambda _: None)


def test_an_attempt_that_nobody_ordered_is_refused_for_good_whatever_else_is_wrong(bank):
    wrong = Prepare(FIRST, "alice", 1, "HDFC", "bob", "HDFC", 1, "INR", is_authorized=False)
    for asked in (wrong, wrong._replace(is_authorized=True)):
        assert bank([asked]) == [(FIRST, VoteKind.NO, Reason.NOT_AUTHORIZED)]
    poor = wrong._replace(payment_id=SECOND, amount_minor=10**9)
    assert bank([poor]) == [(SECOND, VoteKind.NO, Reason.NOT_AUTHORIZED)]
    assert bank([wrong._replace(epoch=2, is_authorized=True)]) == [(FIRST, VoteKind.YES, Reason.NONE)]


def test_a_vote_of_an_unknown_kind_counts_as_no():
    votes = pb.Votes(payment_ids=[FIRST], payers=["alice"], epochs=[1], kinds=[99], reasons=[99])
    assert votes_from_proto(votes) == [Vote(FIRST, "alice", 1, VoteKind.NO, Reason.ABORTED_BY_BANK)]


def test_a_cut_shows_what_was_carried_out_before_it_and_nothing_later():
    store = make_bank_store(alice=100)
    participant = Participant("HDFC", Ledger(store.load_account))
    prepares = [Prepare(each, "alice", 1, "HDFC", "bob", "ICICI", 30, "INR") for each in (FIRST, SECOND)]
    process_batch(participant, store, [Received(prepares, [], "stream", 1)], now_us=5)
    events = [
        Received([], [DecisionMessage(FIRST, "alice", 1, commit=True)], "stream", 2),
        Received([], [], "stream", 3, cut=7, retain_state=True),
        Received([], [DecisionMessage(SECOND, "alice", 1, commit=True)], "stream", 4),
    ]
    before, at, after = process_batch(participant, store, events, now_us=6)
    assert before.cut is None
    assert after.cut is None
    assert at.cut is not None
    assert (at.number, at.cut.number, at.cut.in_doubt) == (3, 7, 1)
    assert at.cut.clearing["INR"] == (100, {"ICICI": 30})
    assert at.cut.accounts is not None
    accounts, has_more = at.cut.accounts.page(0, 100)
    assert {account.name: account.posted for account in accounts}["alice"] == 70
    assert not has_more
    assert [hold.payment_id for hold in at.cut.holds] == [SECOND]
    assert at.cut.head.last_sequence == 2
    assert store.chain.head.last_sequence == 3
    assert store.check_tampering() == []


def test_the_books_at_a_cut_have_heard_of_no_later_link_of_the_gateway():
    """Otherwise a backup of that moment would name a link that its copy of the gateway's file lacks."""
    store = make_bank_store(alice=100)
    participant = Participant("HDFC", Ledger(store.load_account))
    at, after = (ChainHead(number, number, bytes([number]) * 32) for number in (5, 6))
    aborted = DecisionMessage(FIRST, "alice", 1, commit=False)
    events = [Received([], [aborted], "stream", 1, cut=7, head=at), Received([], [], "stream", 2, head=after)]
    process_batch(participant, store, events, now_us=6)
    assert [heard.number for heard in store.chain.checkpoints_of("gateway")] == [5]
