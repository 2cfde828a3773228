"""One batch of the gateway: load the records, apply the rules, and commit once (group commit).

This module has no networking, so `nodes.gateway.engine` and the simulator run the same code.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from nodes.core.authorization import PayerAuthorization
from nodes.core.coordinator import Coordinator, Effects, Reply
from nodes.core.heuristic import Resolution, ResolutionError, TransactionState
from nodes.core.models import Contradiction, Decision, DecisionMessage, Payment, PaymentKey, TransactionKey, Vote
from nodes.core.records import RECORDS_LOST
from nodes.storage.sqlite.gateway import GatewayStore


class Begin(NamedTuple):
    """A client requests a payment."""

    payment: Payment
    reply: Reply
    authorization: PayerAuthorization | None = None


class Voted(NamedTuple):
    """A bank sent its votes, and any contradictions with its ledger."""

    bank: str
    votes: list[Vote]
    contradictions: list[Contradiction]


class Connected(NamedTuple):
    """A stream to a bank opened, and the bank listed its in-doubt transactions."""

    bank: str
    in_doubt: list[TransactionKey]


class Disconnected(NamedTuple):
    """The stream to a bank closed."""

    bank: str


class Inquiry(NamedTuple):
    """A bank asks for the decisions on its in-doubt transactions."""

    bank: str
    transactions: list[TransactionKey]
    reply: Callable[[list[DecisionMessage]], None]


class Resolve(NamedTuple):
    """An operator makes a heuristic decision. The fields are the arguments of `Coordinator.resolve`."""

    resolution: Resolution
    decision: Decision
    banks: dict[str, TransactionState | None]
    reply: Callable[[ResolutionError | None], None]


class Tick(NamedTuple):
    """Forces a batch: for a deadline, a snapshot barrier, or a caller that waits for all earlier events."""


Event = Begin | Voted | Connected | Disconnected | Inquiry | Resolve | Tick


class Now(NamedTuple):
    """The time of a batch: ``monotonic_ms`` for deadlines, ``wall_us`` for records."""

    monotonic_ms: int
    wall_us: int


class BatchResult(NamedTuple):
    """Everything that a batch has to send. A resolution's error is None if it was accepted."""

    effects: Effects
    inquiries: list[tuple[Inquiry, list[DecisionMessage]]]
    resolutions: list[tuple[Resolve, ResolutionError | None]]


def restore_resolutions(coordinator: Coordinator, store: GatewayStore) -> None:
    """Load the heuristic decisions, and the transactions that still need one. Call it before the first batch."""
    coordinator.resolved.update((each.transaction, each.commit) for _, each in store.resolutions())
    coordinator.restore_unresolved(each for each in store.contradictions() if each.recorded == RECORDS_LOST)


def process_batch(coordinator: Coordinator, store: GatewayStore, events: list[Event], now: Now) -> BatchResult:
    """Process ``events`` and return the result, which is durable and may be sent.

    After an exception the process must exit without sending anything.
    """
    recorded = _load(store, events)
    result = _apply(coordinator, events, recorded, now)
    _commit(store, result.effects, now)
    return result


def _load(store: GatewayStore, events: list[Event]) -> dict[PaymentKey, Decision]:
    """Return the stored decisions on the payments that the events refer to."""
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
    return store.load_decisions(keys)


def _apply(
    coordinator: Coordinator, events: list[Event], recorded: Mapping[PaymentKey, Decision], now: Now
) -> BatchResult:
    coordinator.set_clock(*now)
    inquiries: list[tuple[Inquiry, list[DecisionMessage]]] = []
    resolutions: list[tuple[Resolve, ResolutionError | None]] = []
    for event in events:
        # Nearly every event is a Begin, and matching a pattern takes ten times as long as isinstance.
        if isinstance(event, Begin):
            payment, reply, authorization = event
            coordinator.begin(payment, reply, recorded.get(payment[:2]) if recorded else None, authorization)
            continue
        match event:
            case Voted(bank, votes, contradictions):
                for contradiction in contradictions:
                    coordinator.report_contradiction(bank, contradiction)
                for vote in votes:
                    coordinator.count_vote(bank, vote)
            case Inquiry(bank, transactions):
                inquiries.append((event, coordinator.answer_inquiry(bank, transactions, recorded)))
            case Connected(bank, in_doubt):
                coordinator.connect(bank, in_doubt, recorded)
            case Disconnected(bank):
                coordinator.disconnect(bank)
            case Resolve(resolution, decision, banks):
                try:
                    coordinator.resolve(resolution, decision, banks, recorded.get(resolution.transaction[:2]))
                except ResolutionError as error:
                    resolutions.append((event, error))
                else:
                    resolutions.append((event, None))
    coordinator.expire()
    return BatchResult(coordinator.take_effects(), inquiries, resolutions)


def _commit(store: GatewayStore, effects: Effects, now: Now) -> None:
    """Write the records of the whole batch with one fsync. Its payments are committed when this returns."""
    if effects.decisions or effects.contradictions or effects.resolutions:
        store.commit(effects.decisions.values(), effects.contradictions, now.wall_us, effects.resolutions)
