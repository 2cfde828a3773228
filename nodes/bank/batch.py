"""One batch of a bank: load the records, apply the rules, and commit once (group commit).

This module has no networking, so `nodes.bank.engine` and the simulator run the same code.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from interbank.v1 import bank_pb2 as pb
from nodes.common.failpoints import failpoint
from nodes.core.hash_chain import ChainHead
from nodes.core.ledger import Entry, Hold, Ledger
from nodes.core.models import Contradiction, DecisionMessage, Outcome, PaymentKey, Prepare, TransactionKey, Vote
from nodes.core.participant import Participant
from nodes.core.records import GATEWAY
from nodes.core.settlement import Clearing
from nodes.core.validation import IN_DOUBT_MAX
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.snapshot import AccountsSnapshot

StreamWriter = Callable[[pb.TransactResponse], None]
"""Sends a response on the stream that a message came from. Only the engine calls it, after the commit."""


class StreamOpened(NamedTuple):
    """The gateway opened a stream. The response lists the in-doubt transactions."""

    stream: StreamWriter


class Received(NamedTuple):
    """Message ``number`` of the gateway's stream, or the answer to an inquiry if ``stream`` is None."""

    prepares: list[Prepare]
    authorized: list[bool]
    """For each prepare, the result of `nodes.bank.authorization`."""
    decisions: list[DecisionMessage]
    stream: StreamWriter | None
    number: int = 0
    snapshot_number: int = 0
    """If it is not 0, the message ends with the barrier of this snapshot."""
    retain_state: bool = False
    pause_checkpoints: bool = False
    head: ChainHead | None = None
    """The gateway's chain head."""


Event = StreamOpened | Received


class LedgerSnapshot(NamedTuple):
    """The ledger at a snapshot barrier. ``accounts`` and ``holds`` are filled only for ``retain_state``."""

    number: int
    head: ChainHead
    clearing: dict[str, Clearing]
    in_doubt: int
    accounts: AccountsSnapshot | None
    holds: list[Hold]


class Response(NamedTuple):
    """The durable response to one event. ``number`` is that of the message that it acknowledges."""

    stream: StreamWriter | None
    number: int
    votes: list[Vote]
    contradictions: list[Contradiction]
    in_doubt: list[TransactionKey]
    snapshot: LedgerSnapshot | None = None


def process_batch(participant: Participant, store: BankStore, events: list[Event], now_us: int) -> list[Response]:
    """Process ``events`` and return one response for each, which is durable and may be sent.

    After an exception the process must exit without sending anything.
    """
    responses: list[Response] = []
    for segment in _split_at_barriers(events):
        participant.start_batch(_load(participant, store, segment), now_us)
        responses += [_apply(participant, event) for event in segment]
        _commit(participant, store, segment, now_us)
        last = segment[-1]
        if isinstance(last, Received) and last.snapshot_number:
            responses[-1] = responses[-1]._replace(snapshot=_take_snapshot(participant, store, last))
    return responses


def knows_committed(ledger: Ledger, store: BankStore, transaction: TransactionKey) -> bool:
    """Return whether a transaction that the gateway committed is posted or held here, as it must be."""
    key, epoch = transaction[:2], transaction[2]
    hold = ledger.holds.get(key)
    if hold is not None:
        return hold.epoch == epoch
    entry = store.load_entries([key]).get(key)
    return entry is not None and entry.outcome is Outcome.COMMITTED


def _split_at_barriers(events: list[Event]) -> Iterator[list[Event]]:
    """Split the events after each snapshot barrier, because a snapshot is read between two commits."""
    start = 0
    for end, event in enumerate(events, 1):
        if isinstance(event, Received) and event.snapshot_number:
            yield events[start:end]
            start = end
    if start < len(events):
        yield events[start:]


def _load(participant: Participant, store: BankStore, events: list[Event]) -> dict[PaymentKey, Entry]:
    """Return the stored journal entries for the events' payments. A decision on a held payment needs none."""
    holds = participant.ledger.holds
    keys: list[PaymentKey] = []
    for event in events:
        if isinstance(event, Received):
            keys += [prepare[:2] for prepare in event.prepares]
            not_held = [key for decision in event.decisions if (key := decision[:2]) not in holds]
            if not_held:
                failpoint("bank.decision.without-hold")
            keys += not_held
    recorded = store.load_entries(keys)
    if recorded:
        failpoint("bank.message.duplicate")
    return recorded


def _apply(participant: Participant, event: Event) -> Response:
    if isinstance(event, StreamOpened):
        return Response(event.stream, 0, [], [], participant.in_doubt()[:IN_DOUBT_MAX])
    # Decisions first, so that a prepare in the same message can spend the money that they bring.
    contradictions = [found for found in map(participant.decide, event.decisions) if found is not None]
    votes: list[Vote] = []
    for prepare, is_authorized in zip(event.prepares, event.authorized, strict=True):
        result = participant.prepare(prepare, is_authorized=is_authorized)
        if isinstance(result, Vote):
            votes.append(result)
        elif result is not None:
            contradictions.append(result)
    return Response(event.stream, event.number, votes, contradictions, [])


def _commit(participant: Participant, store: BankStore, events: list[Event], now_us: int) -> None:
    """Write the changes of all events with one fsync."""
    # Only the heads up to the barrier: a backup must not checkpoint an entry that its gateway's copy lacks.
    for event in events:
        if isinstance(event, Received) and event.head:
            store.chain.add_checkpoint(GATEWAY, event.head)
    changes = participant.ledger.take_changes()
    if any(changes):
        store.commit(changes, now_us)


def _take_snapshot(participant: Participant, store: BankStore, barrier: Received) -> LedgerSnapshot:
    holds = list(participant.ledger.holds.values())
    accounts = store.snapshot_accounts() if barrier.retain_state else None
    snapshot = LedgerSnapshot(
        barrier.snapshot_number,
        store.chain.head,
        store.clearing(),
        len(holds),
        accounts,
        holds if accounts else [],
    )
    if barrier.pause_checkpoints:
        store.pause_checkpoints()
    return snapshot
