"""What a bank may answer to what it was sent, and which answers end its stream."""

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.gateway.owed import Owed

PREPARES = pb.TransactRequest(prepares=pb.Prepares(payment_ids=[bytes(16)] * 3))
DECIDES = pb.TransactRequest(decisions=pb.Decisions(payment_ids=[bytes(16)]))
MARKER = pb.TransactRequest(snapshot_number=7)


def answer(number, votes=0, *, contradictions=0, cut=None):
    found = [pb.Contradiction()] * contradictions
    voted = pb.Votes(payment_ids=[bytes(16)] * votes)
    return pb.TransactResponse(acked_number=number, votes=voted, contradictions=found, snapshot=cut)


@pytest.fixture
def owed():
    owed = Owed()
    for request in (PREPARES, DECIDES, PREPARES, MARKER):
        owed.send(request)
    return owed


def test_messages_may_be_answered_one_by_one_or_several_at_once(owed):
    owed.settle(answer(1, votes=3))
    owed.settle(answer(3, votes=3, contradictions=1))
    owed.settle(answer(4, cut=pb.BankSnapshot(number=7)))


@pytest.mark.parametrize(
    ("answers", "why"),
    [
        ([answer(5)], "more messages than it was sent"),
        ([answer(0)], "more messages than it was sent"),
        ([answer(2), answer(2)], "more messages than it was sent"),
        ([answer(2), answer(1)], "more messages than it was sent"),
        ([answer(1, votes=4)], "more items than its question"),
        ([answer(1, votes=3, contradictions=1)], "more items than its question"),
        ([answer(1), answer(2, votes=2)], "more items than its question"),
        ([answer(4, votes=6)], "ignored the marker"),
        ([answer(4, cut=pb.BankSnapshot())], "ignored the marker"),
        ([answer(4, cut=pb.BankSnapshot(number=6))], "ignored the marker"),
    ],
)
def test_an_unrequested_or_incomplete_answer_ends_the_stream(owed, answers, why):
    *before, last = answers
    for each in before:
        owed.settle(each)
    with pytest.raises(ConnectionError, match=why):
        owed.settle(last)
