"""Tracks the answers that a bank owes, so that it can say no more than it was asked.

Each vote costs the gateway some microseconds, and a message has room for a million: a compromised bank could
keep the gateway busy and block everybody else. A bank that ignored the markers of cuts would hold up the
inquiries of every other bank, which wait until a cut is taken (`nodes.gateway.barrier`).
"""

from collections import deque
from typing import NamedTuple

from interbank.v1 import bank_pb2 as pb


class _Message(NamedTuple):
    items: int
    cut: int
    """The number of its marker; 0 if it has none."""


class Owed:
    """The messages on one stream that the bank has not answered yet, oldest first."""

    def __init__(self) -> None:
        self._messages: deque[_Message] = deque()
        self._done_number = 0

    def send(self, request: pb.TransactRequest) -> None:
        """Note the next message."""
        items = len(request.prepares.payment_ids) + len(request.decisions.payment_ids)
        self._messages.append(_Message(items, request.snapshot_number))

    def settle(self, response: pb.TransactResponse) -> None:
        """Match a response to the messages it answers; raises ConnectionError if none fit or it says too much."""
        count = response.acked_number - self._done_number
        if not 0 < count <= len(self._messages):
            raise ConnectionError("the bank answered more messages than it was sent")
        answered = [self._messages.popleft() for _ in range(count)]
        self._done_number = response.acked_number
        if len(response.votes.payment_ids) + len(response.contradictions) > sum(each.items for each in answered):
            raise ConnectionError("the bank's answer has more items than its question")
        newest = max(each.cut for each in answered)
        if newest and response.snapshot.number != newest:
            raise ConnectionError("the bank ignored the marker of a cut")
