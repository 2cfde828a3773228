"""The network between the processes: a bag of messages, any of which may arrive next, twice, or never.

The kind of a message is the name of the receiver's method that handles it (`World.deliver` calls it):

    kind               from              to                contents
    pay                a caller, shell   the gateway       a request to pay: `Call`
    look               a shell           the gateway       a request for the state of a payment: `Call`
    answer             the gateway       a caller, shell   `Call`, and the answer or error
  on a bank's stream:
    open               the gateway       a bank            epoch, `Asked`: what it has heard of the bank's books
    hear_opening       a bank            the gateway       epoch, holds in doubt, the `Asked` of *open*, `Compared`
    receive            the gateway       a bank            epoch, `Batch`: prepares, decisions, a cut's marker
    hear               a bank            the gateway       epoch, the books at a marker or None, the newest link of
                                                           the bank's chain, votes, contradictions
  outside the stream:
    inquire            a bank            the gateway       an inquiry about the outcome of these transactions
    receive_decisions  the gateway       a bank            the response to it
"""

from random import Random
from typing import Any, NamedTuple

GATEWAY = "gateway"
BANKS = ("HDFC", "ICICI", "SBI")
NODES = (GATEWAY, *BANKS)
USERS = ("alice", "bob", "carol")
"""Each of them has a shell, and an account at each bank."""
DOLLAR_USER = "dora"
"""Has accounts in another currency, at some banks only."""
CURRENCIES = {"INR": (USERS, BANKS), "USD": ((DOLLAR_USER,), ("HDFC", "SBI"))}
"""Who has money in which currency, and where."""
CALLERS = "callers"
"""All clients without a shell."""

_CALLS = ("pay", "look", "answer")
_ON_STREAMS = ("open", "receive", "hear_opening", "hear")


class Message(NamedTuple):
    """A message in transit. ``kind`` names the receiver's method that handles it."""

    sender: str
    to: str
    kind: str
    body: Any


class Network:
    """All messages in transit.

    ``lose`` and ``double`` are probabilities for each message. The larger ``rush`` is, the longer old messages are
    overtaken by newer ones. Messages from or to a node that is cut off wait. ``delivered`` has the messages
    between nodes that have arrived; they may arrive again.

    If ``is_orderly``, streams behave as over TCP: messages arrive once and in order until the stream breaks. Only
    then can cuts be taken.
    """

    def __init__(self, random: Random) -> None:
        self.bag: list[Message] = []
        self.delivered: list[Message] = []
        self.lose = self.double = 0.0
        self.rush = 1
        self.is_orderly = random.choice([True, False, False, False])
        self.cut_off: set[str] = set()
        self._dice = random

    def send(self, sender: str, to: str, kind: str, body: Any) -> None:
        """Send a message."""
        self.bag.append(Message(sender, to, kind, body))

    def take_any(self) -> Message | None:
        """Return a message that arrives now, if any does. It may stay in the bag, to arrive again."""
        if not self.bag:
            return None
        at = max(self._dice.randrange(len(self.bag)) for _ in range(self.rush))
        is_in_order = self._is_in_order(self.bag[at])
        if is_in_order:
            at = self._find_first(self.bag[at])
        message = self.bag[at]
        if self._is_held_up(message):
            return None
        fate = self._dice.random()
        # A call arrives at most once, since gRPC does not retry on its own. A client that wants it twice sends it
        # twice.
        if is_in_order or fate >= self.double or message.kind in _CALLS:
            self._depart(at)
        return message if is_in_order or fate < 1 - self.lose else None

    def take(self, message: Message) -> bool:
        """Let a message arrive now if it is still in transit and nothing holds it up; return whether it does."""
        if message not in self.bag or self._is_held_up(message):
            return False
        at = self.bag.index(message)
        if self._is_in_order(message) and self._find_first(message) != at:
            return False
        self._depart(at)
        return True

    def _depart(self, at: int) -> None:
        message = self.bag.pop(at)
        if message.kind not in _CALLS and message.kind != "open" and not self._is_in_order(message):
            self.delivered.append(message)

    def _is_in_order(self, message: Message) -> bool:
        return self.is_orderly and message.kind in _ON_STREAMS

    def _find_first(self, message: Message) -> int:
        """Return the position of the oldest message in transit on the same stream."""
        return next(
            at for at, other in enumerate(self.bag) if other[:2] == message[:2] and other.kind in _ON_STREAMS
        )

    def _is_held_up(self, message: Message) -> bool:
        """Return whether a message has to wait until a node is no longer cut off."""
        return message.to in self.cut_off or message.sender in self.cut_off

    def take_all(self) -> list[Message]:
        """Return all messages in order, as a network without faults would."""
        messages, self.bag = self.bag, []
        return messages

    def drop(self, one: str, other: str) -> None:
        """Lose everything in transit between two nodes, since their connection broke."""
        self.bag = [message for message in self.bag if {message.sender, message.to} != {one, other}]

    def lose_calls(self) -> None:
        """Lose all calls in transit: no connection keeps bytes for this long (`interbank.outbox`)."""
        self.bag = [message for message in self.bag if message.kind not in _CALLS]

    def calm_down(self) -> None:
        """Stop losing, duplicating, delaying and reordering messages."""
        self.lose = self.double = 0.0
        self.rush = 1
        self.cut_off.clear()
