"""The state space: the global states of the small cluster, and the steps between them.

A global state has the state of each node, and the set of all messages ever sent. A message in that set may
arrive now, again, later or never, so loss, duplication, delay and reordering need no steps of their own.
Neither does a crash between two sends, which is equivalent to losing the later messages. Node states and
messages are numbered when they first occur, and a global state is one integer.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from interbank.group_ids import is_leg_id, list_leg_ids
from nodes.core.models import Transaction, Vote
from tests.simulation.model.nodes import (
    GATEWAY,
    GROUP_KEY,
    BankState,
    Event,
    GatewayState,
    Message,
    start_gateway,
    step_bank,
    step_gateway,
)
from tests.simulation.model.stores import BankDisk, GatewayDisk

BANKS = ("HDFC", "ICICI")
_OPENING_MINOR = 100
_BITS = 20
_MASK = (1 << _BITS) - 1


class Bounds(NamedTuple):
    """The limits of a search. None means unbounded.

    ``epochs`` limits the starts of the gateway, ``streams`` the streams of each bank, and ``inquiries`` the
    inquiries of each bank, each about one transaction. Nothing else is limited: at any time messages are lost,
    duplicated, delayed and reordered, streams break, deadlines pass, clients retry and banks crash.
    """

    epochs: int
    streams: int | None = None
    inquiries: int | None = None

    def __str__(self) -> str:
        def format_bound(bound: int | None) -> str:
            return "any number of" if bound is None else str(bound)

        streams, inquiries = format_bound(self.streams), format_bound(self.inquiries)
        return f"{self.epochs} epochs, {streams} streams and {inquiries} inquiries of each bank"


class Cluster(NamedTuple):
    """The small case: the requested payments, and the limits."""

    payments: tuple[Transaction, ...]
    bounds: Bounds

    @property
    def requests(self) -> Sequence[Transaction | tuple[Transaction, ...]]:
        """What a client may send in one call: each payment, or else all legs of a payment group."""
        return [self.payments] if is_leg_id(self.payments[0].payment_id) else self.payments


def cluster_with_group(amount_minor: int, bounds: Bounds) -> Cluster:
    """Return a payment group with two legs of this amount, from an account that contains 100."""
    ids = list_leg_ids(GROUP_KEY[0], 2)
    return Cluster(
        tuple(Transaction(leg, "alice", "HDFC", "bob", "ICICI", amount_minor, "INR", "") for leg in ids), bounds
    )


def small_cluster(payments: int, bounds: Bounds) -> Cluster:
    """Return up to two payments from an account that has enough money for one."""
    requested = tuple(
        Transaction(bytes([number]) * 16, "alice", "HDFC", "bob", "ICICI", 60, "INR", "")
        for number in range(1, payments + 1)
    )
    return Cluster(requested, bounds)


class Step(NamedTuple):
    """An event, the node that handles it, and the resulting global state."""

    node: str
    event: Event | Message
    after: int


class StepFailed(Exception):
    """The rules failed, or did something that must never happen, when ``event`` happened to ``node``."""

    def __init__(self, node: str, event: Event | Message, what: str) -> None:
        super().__init__(what)
        self.node, self.event, self.what = node, event, what


class Space:
    """All states found so far, by number, and the steps between them."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.messages: list[Message] = []
        self.states: list[GatewayState | BankState] = []
        self._message_numbers: dict[Message, int] = {}
        self._state_numbers: dict[GatewayState | BankState, int] = {}
        self._after: dict[tuple[int, Event | int], tuple[int, int]] = {}
        self._events: dict[int, list[Event]] = {}
        self._addressed_to: dict[str, int] = dict.fromkeys((GATEWAY, *BANKS), 0)
        self._votes_of: dict[str, int] = dict.fromkeys(BANKS, 0)

    def first(self) -> int:
        """Return the initial state."""
        numbers = [self._number(start_gateway(GatewayDisk(), frozenset()))]
        for bank, user in zip(BANKS, ("alice", "bob"), strict=True):
            accounts = ("@paid-in/INR", "INR", -_OPENING_MINOR, 0), (user, "INR", _OPENING_MINOR, 0)
            numbers.append(self._number(BankState(bank, BankDisk(accounts), None)))
        return _join(numbers, 0)

    def split(self, global_state: int) -> tuple[GatewayState, BankState, BankState]:
        """Return the states of the nodes."""
        gateway, *banks = (self.states[number] for number in _numbers(global_state))
        assert isinstance(gateway, GatewayState)
        first, second = banks
        assert isinstance(first, BankState)
        assert isinstance(second, BankState)
        return gateway, first, second

    @staticmethod
    def nodes_of(global_state: int) -> int:
        """Return a number for the nodes' states alone, regardless of the messages."""
        return global_state & ((1 << 3 * _BITS) - 1)

    def votes_of(self, global_state: int) -> Iterator[tuple[BankState, int, int]]:
        """Yield each bank's state, its number, and the votes that it has sent, as bits."""
        for bank, number in zip(BANKS, _numbers(global_state)[1:], strict=True):
            state = self.states[number]
            assert isinstance(state, BankState)
            yield state, number, global_state >> (3 * _BITS) & self._votes_of[bank]

    def messages_of(self, sent: int) -> list[Message]:
        """Return the messages given as bits."""
        return [self.messages[number] for number in _bits(sent)]

    def apply(self, global_state: int, node: str, event: Event | Message) -> tuple[int, list[Message]]:
        """Return the global state after an event at a node, and the messages that the node sends."""
        place = (GATEWAY, *BANKS).index(node)
        what = self._number_message(event) if isinstance(event, Message) else event
        after, new_messages = self._step(node, _numbers(global_state)[place], what)
        return _replace(global_state, _BITS * (2 - place), after) | new_messages << (3 * _BITS), self.messages_of(
            new_messages
        )

    def steps(self, global_state: int) -> Iterator[Step]:
        """Yield each step that changes something. Raises `StepFailed`."""
        numbers, sent = _numbers(global_state), global_state >> (3 * _BITS)
        for place, node in enumerate((GATEWAY, *BANKS)):
            number = numbers[place]
            shift = _BITS * (2 - place)
            for event in self._events_of(number):
                after, new_messages = self._step(node, number, event)
                if after != number or new_messages & ~sent:
                    yield Step(node, event, _replace(global_state, shift, after) | new_messages << (3 * _BITS))
            for message in _bits(sent & self._addressed_to[node]):
                after, new_messages = self._step(node, number, message)
                if after != number or new_messages & ~sent:
                    yield Step(
                        node,
                        self.messages[message],
                        _replace(global_state, shift, after) | new_messages << (3 * _BITS),
                    )

    def _events_of(self, number: int) -> list[Event]:
        events = self._events.get(number)
        if events is None:
            state = self.states[number]
            events = self._events[number] = list(
                self._gateway_events(state) if isinstance(state, GatewayState) else self._bank_events(state)
            )
        return events

    def _gateway_events(self, state: GatewayState) -> Iterator[Event]:
        for request in self.cluster.requests:
            yield Event("begin", request)
        if state.open:
            yield Event("deadline")
        for bank in state.connected:
            yield Event("disconnect", bank)
        if state.disk.epoch < self.cluster.bounds.epochs:
            yield Event("restart")

    def _bank_events(self, state: BankState) -> Iterator[Event]:
        _, streams, inquiries = self.cluster.bounds
        started, asked = state.done
        if streams is None or started < streams:
            yield Event("open")
        if state.disk.holds and (inquiries is None or asked < inquiries):
            yield Event("ask")
        if state.memory is not None:
            yield Event("restart")

    def _step(self, node: str, number: int, event: Event | int) -> tuple[int, int]:
        """Return (the node's next state, the messages sent as bits). Each result is cached."""
        known = self._after.get((number, event))
        if known is None:
            state = self.states[number]
            happens = self.messages[event] if isinstance(event, int) else event
            after: GatewayState | BankState
            try:
                if isinstance(state, GatewayState):
                    after, sent = step_gateway(state, happens, BANKS)
                else:
                    after, sent = step_bank(state, happens)
                    after = after._replace(done=self._count(after.done, event))
            except Exception as error:  # any exception from the rules is a finding
                raise StepFailed(node, happens, f"{type(error).__name__}: {error}") from error
            new_messages = sum({1 << self._number_message(message) for message in sent})
            known = self._after[number, event] = self._number(after), new_messages
        return known

    def _count(self, done: tuple[int, int], event: Event | int) -> tuple[int, int]:
        """Count what is limited, up to its limit. Playing out a state may go beyond it."""
        _, streams, inquiries = self.cluster.bounds
        what = event.what if isinstance(event, Event) else ""
        started, asked = done
        return (
            min(started + (what == "open"), streams or 0),
            min(asked + (what == "ask"), inquiries or 0),
        )

    def _number(self, state: GatewayState | BankState) -> int:
        number = self._state_numbers.get(state)
        if number is None:
            number = self._state_numbers[state] = len(self.states)
            self.states.append(state)
            assert number <= _MASK, "too many node states for the bits that number them"
        return number

    def _number_message(self, message: Message) -> int:
        number = self._message_numbers.get(message)
        if number is None:
            number = self._message_numbers[message] = len(self.messages)
            self.messages.append(message)
            self._addressed_to[message.to] |= 1 << number
            if isinstance(message.content, Vote):
                self._votes_of[message.sender] |= 1 << number
        return number


def _join(numbers: list[int], sent: int) -> int:
    global_state = sent
    for number in numbers:
        global_state = global_state << _BITS | number
    return global_state


def _numbers(global_state: int) -> tuple[int, int, int]:
    return global_state >> (2 * _BITS) & _MASK, global_state >> _BITS & _MASK, global_state & _MASK


def _replace(global_state: int, shift: int, number: int) -> int:
    return global_state & ~(_MASK << shift) | number << shift


def _bits(number: int) -> Iterator[int]:
    while number:
        lowest = number & -number
        yield lowest.bit_length() - 1
        number ^= lowest
