"""The simulated network: a set of messages in transit, any of which may arrive next, twice, or never.

The kind of a message is the name of the receiver's method that handles it (`World.deliver` calls it):

    kind                from       to         body
    pay                 a client   gateway    `Call`
    look_up             a shell    gateway    `Call`
    answer              gateway    a client   `Call`, and the answer or error
  on a bank's stream:
    open                gateway    a bank     epoch
    receive_opening     a bank     gateway    epoch, in-doubt transactions
    receive             gateway    a bank     epoch, `Batch` with prepares and decisions
    receive_response    a bank     gateway    epoch, chain head, votes, contradictions
  outside the stream:
    inquire             a bank     gateway    in-doubt transactions
    receive_decisions   gateway    a bank     their decisions, and the proof of its chain head

Where the streams are real, their messages have the same kinds, and the body is a `Frame` (streams.py).
"""

from random import Random
from typing import Any, NamedTuple

GATEWAY = "gateway"
BANKS = ("HDFC", "ICICI", "SBI")
NODES = (GATEWAY, *BANKS)
RECOVERING = "ICICI"
"""The bank that may lose its database. The others have a second currency, which no registry can declare."""
USERS = ("alice", "bob", "carol")
"""Each of them has a shell, and an account at each bank."""
NEW_USER = "erin"
"""Has no account until an OPEN commits, which is in INR."""
CUSTOMERS = (*USERS, NEW_USER)
DOLLAR_USER = "dora"
"""Has accounts in another currency, at some banks only."""
CURRENCIES = {"INR": (USERS, BANKS), "USD": ((DOLLAR_USER,), ("HDFC", "SBI"))}
"""The users who have accounts in each currency, and their banks."""
API_KEY_LIMITS_MINOR = {"shop": 150}
"""The daily limit of each API key that every customer has."""
CALLERS = "callers"
"""All clients without a shell."""

CALLS = ("pay", "look_up", "answer")
_ON_STREAMS = ("open", "receive", "receive_opening", "receive_response")


class Message(NamedTuple):
    """A message in transit. ``kind`` names the receiver's method that handles it."""

    sender: str
    to: str
    kind: str
    body: Any


class Network:
    """All messages in transit.

    ``loss_rate`` and ``duplication_rate`` are probabilities for each message. The larger ``reordering`` is, the
    longer newer messages overtake old ones. Messages from or to a ``partitioned`` node wait. ``delivered`` keeps
    the messages between nodes that have arrived, so that they can be replayed.

    If ``is_fifo``, streams behave as over TCP: messages arrive once and in order until the stream breaks.
    The real streams need that.
    """

    def __init__(self, random: Random, *, is_fifo: bool) -> None:
        self.in_transit: list[Message] = []
        self.delivered: list[Message] = []
        self.loss_rate = self.duplication_rate = 0.0
        self.reordering = 1
        self.is_fifo = is_fifo
        self.partitioned: set[str] = set()
        self._rng = random

    def send(self, sender: str, to: str, kind: str, body: Any) -> None:
        """Send a message."""
        self.in_transit.append(Message(sender, to, kind, body))

    def take_any(self) -> Message | None:
        """Return a message that arrives now, if any does. It may also stay in transit, as a duplicate."""
        if not self.in_transit:
            return None
        at = max(self._rng.randrange(len(self.in_transit)) for _ in range(self.reordering))
        is_in_order = self.is_in_order(self.in_transit[at])
        if is_in_order:
            at = self._oldest_on_stream(self.in_transit[at])
        message = self.in_transit[at]
        if self._is_blocked(message):
            return None
        draw = self._rng.random()
        # A call arrives at most once, since gRPC does not retry on its own. A client that wants it twice sends it
        # twice.
        if is_in_order or draw >= self.duplication_rate or message.kind in CALLS:
            self._remove(at)
        return message if is_in_order or draw < 1 - self.loss_rate else None

    def take(self, message: Message) -> bool:
        """Let a message arrive now if it is still in transit and nothing holds it up; return whether it does."""
        if message not in self.in_transit or self._is_blocked(message):
            return False
        at = self.in_transit.index(message)
        if self.is_in_order(message) and self._oldest_on_stream(message) != at:
            return False
        self._remove(at)
        return True

    def _remove(self, at: int) -> None:
        message = self.in_transit.pop(at)
        if message.kind not in CALLS and message.kind != "open" and not self.is_in_order(message):
            self.delivered.append(message)

    def is_in_order(self, message: Message) -> bool:
        """Return whether a message travels on a stream that keeps its order."""
        return self.is_fifo and message.kind in _ON_STREAMS

    def _oldest_on_stream(self, message: Message) -> int:
        """Return the position of the oldest message in transit on the same stream."""
        return next(
            at
            for at, other in enumerate(self.in_transit)
            if other[:2] == message[:2] and other.kind in _ON_STREAMS
        )

    def _is_blocked(self, message: Message) -> bool:
        """Return whether a partition blocks a message."""
        return message.to in self.partitioned or message.sender in self.partitioned

    def take_all(self) -> list[Message]:
        """Return all messages in order, as a network without faults would."""
        messages, self.in_transit = self.in_transit, []
        return messages

    def drop(self, one: str, other: str) -> None:
        """Lose everything in transit between two nodes, since their connection broke."""
        self.in_transit = [message for message in self.in_transit if {message.sender, message.to} != {one, other}]

    def lose_calls(self) -> None:
        """Lose all calls in transit: no connection keeps bytes for this long (`interbank.outbox`)."""
        self.in_transit = [message for message in self.in_transit if message.kind not in CALLS]

    def heal(self) -> None:
        """Stop losing, duplicating, delaying and reordering messages."""
        self.loss_rate = self.duplication_rate = 0.0
        self.reordering = 1
        self.partitioned.clear()
