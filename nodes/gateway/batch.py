"""One turn of the gateway: look up, apply the rules, make durable, return what may be sent.

Implements duties 1 and 2 of `nodes.core` without any networking: the gateway's loop and the
simulator both call it.
"""

from collections.abc import Callable
from typing import NamedTuple

from nodes.core.authorization import Authority
from nodes.core.coordinator import Caller, Coordinator, Effects
from nodes.core.heuristic import Resolution, State
from nodes.core.models import Contradiction, Decide, Decision, Payment, PaymentKey, TransactionKey, Vote
from nodes.core.recovery import RECORDS_LOST
from nodes.storage.sqlite.gateway import GatewayStore


class Begin(NamedTuple):
    """A client requests a payment."""

    payment: Payment
    caller: Caller
    authority: Authority | None = None


class Voted(NamedTuple):
    """A bank has answered prepares, and reported contradictions with its records."""

    bank: str
    votes: list[Vote]
    contradictions: list[Contradiction]


class Connected(NamedTuple):
    """A bank has opened its stream."""

    bank: str
    in_doubt: list[TransactionKey]


class Disconnected(NamedTuple):
    """A bank's stream is gone."""

    bank: str


class Inquiry(NamedTuple):
    """A bank asks about transactions that it holds in doubt."""

    bank: str
    transactions: list[TransactionKey]
    caller: Callable[[list[Decide]], None]


class Resolve(NamedTuple):
    """An operator settles what no record settles; ``banks`` has each bank's state of the transaction.

    ``decision`` is what that implies for the payment (`nodes.recovery.rebuilding.decide_by_hand`).
    """

    resolution: Resolution
    decision: Decision
    banks: dict[str, State | None]
    caller: Callable[[str], None]


class TurnDue(NamedTuple):
    """A turn without an event: for a deadline, a cut, or a caller that waits for all earlier events."""


Event = Begin | Voted | Connected | Disconnected | Inquiry | Resolve | TurnDue


class Now(NamedTuple):
    """The time, as data: ``monotonic_ms`` for deadlines, ``wall_us`` for records."""

    monotonic_ms: int
    wall_us: int


class Spoken(NamedTuple):
    """What may be sent after a turn, since it is durable."""

    effects: Effects
    inquiries: list[tuple[Inquiry, list[Decide]]]
    contradictions: list[Contradiction]
    objections: list[tuple[Resolve, str]]
    """For each requested resolution the objection to it; empty if it was accepted."""


def recall(coordinator: Coordinator, store: GatewayStore) -> None:
    """Load, before the first turn, what operators have settled by hand, and what they still have to."""
    coordinator.resolved.update((each.transaction, each.commit) for _, each in store.resolutions())
    coordinator.recall_unknown(each for each in store.contradictions() if each.recorded == RECORDS_LOST)


def process_batch(coordinator: Coordinator, store: GatewayStore, events: list[Event], now: Now) -> Spoken:
    """Process all queued events. After an exception the process must end without sending anything."""
    coordinator.tell_time(*now)
    recorded = store.find_decisions(_keys(events))
    inquiries: list[tuple[Inquiry, list[Decide]]] = []
    objections: list[tuple[Resolve, str]] = []
    for event in events:
        # Nearly all are of this kind, and matching a pattern takes ten times as long.
        if isinstance(event, Begin):
            payment, caller, authority = event
            coordinator.begin(payment, caller, recorded.get(payment[:2]) if recorded else None, authority)
            continue
        match event:
            case Voted(bank, votes, contradictions):
                for found in contradictions:
                    coordinator.contradict(bank, found)
                for vote in votes:
                    coordinator.count_vote(bank, vote)
            case Inquiry(bank, transactions):
                inquiries.append((event, coordinator.answer_inquiry(bank, transactions, recorded)))
            case Connected(bank, in_doubt):
                coordinator.connect(bank, in_doubt, recorded)
            case Disconnected(bank):
                coordinator.disconnect(bank)
            case Resolve(resolution, decision, banks):
                known = recorded.get(resolution.transaction[:2])
                objections.append((event, coordinator.resolve(resolution, decision, banks, known)))
    coordinator.expire()
    effects = coordinator.take_effects()
    contradictions = effects.contradictions
    if effects.decisions or contradictions or effects.resolutions:
        store.write(effects.decisions.values(), contradictions, now.wall_us, effects.resolutions)
    return Spoken(effects, inquiries, contradictions, objections)


def _keys(events: list[Event]) -> list[PaymentKey]:
    """Return the keys that must be looked up before the turn."""
    keys: list[PaymentKey] = []
    for event in events:
        if isinstance(event, Begin):
            keys.append(event.payment[:2])
            continue
        match event:
            case Inquiry(_, transactions) | Connected(_, transactions):
                keys += [(payment_id, payer) for payment_id, payer, _ in transactions]
            case Resolve(resolution):
                keys.append(resolution.transaction[:2])
    return keys
