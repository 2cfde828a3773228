"""One turn of a bank: look up, apply the rules, make durable, return what may be sent.

Implements duties 1 and 2 of `nodes.core` without any networking: the bank's loop and the
simulator both call it.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from nodes.bank.snapshot import AccountsAtCut
from nodes.common.failpoints import failpoint
from nodes.core.hash_chain import Head
from nodes.core.ledger import Entry, Hold, Ledger
from nodes.core.models import Contradiction, Decide, Outcome, PaymentKey, Prepare, TransactionKey, Vote
from nodes.core.participant import Participant
from nodes.core.settlement import Clearing
from nodes.core.soundness import IN_DOUBT_MAX
from nodes.storage.sqlite.bank import BankStore

Stream = Any
"""Identifies where a message came from; returned with the answer and never inspected."""


class Opened(NamedTuple):
    """The gateway has opened a stream; it is told what is in doubt."""

    stream: Stream


class Received(NamedTuple):
    """A message of the gateway, or (without a stream) its answer to an inquiry."""

    prepares: list[Prepare]
    decides: list[Decide]
    stream: Stream
    number: int = 0
    cut: int = 0
    keeps_books: bool = False
    freezes_file: bool = False
    head: Head | None = None
    """The newest link of the gateway's chain."""


Event = Opened | Received


class Cut(NamedTuple):
    """The state of the books after a message that asked for it; ``accounts`` and ``holds`` only on request."""

    number: int
    head: Head
    clearing: dict[str, Clearing]
    in_doubt: int
    accounts: AccountsAtCut | None
    holds: list[Hold]


class Said(NamedTuple):
    """The durable answer to one event. ``number`` is that of the message answered."""

    stream: Stream
    number: int
    votes: list[Vote]
    contradictions: list[Contradiction]
    in_doubt: list[TransactionKey]
    cut: Cut | None = None


def knows_committed(ledger: Ledger, store: BankStore, transaction: TransactionKey) -> bool:
    """Tell whether a transaction that the gateway has committed is posted or held here, as it must be."""
    key, epoch = transaction[:2], transaction[2]
    hold = ledger.holds.get(key)
    if hold is not None:
        return hold.epoch == epoch
    entry = store.find_entries([key]).get(key)
    return entry is not None and entry.outcome is Outcome.COMMITTED


def process_batch(participant: Participant, store: BankStore, events: list[Event], now_us: int) -> list[Said]:
    """Process all queued events. After an exception the process must end without sending anything."""
    said: list[Said] = []
    for part in _split_at_cuts(events):
        said += _take_part(participant, store, part, now_us)
    return said


def _split_at_cuts(events: list[Event]) -> Iterator[list[Event]]:
    """Yield the events up to each one that asks for a cut, then the rest; a cut is read between writes."""
    start = 0
    for end, event in enumerate(events, 1):
        if isinstance(event, Received) and event.cut:
            yield events[start:end]
            start = end
    if start < len(events):
        yield events[start:]


def _take_part(participant: Participant, store: BankStore, events: list[Event], now_us: int) -> list[Said]:
    for event in events:
        # Within its part: the books of a cut must not include links heard after it.
        if isinstance(event, Received) and event.head:
            store.chain.hear("gateway", event.head)
    participant.start_turn(_look_up(participant, store, events), now_us)
    said = [_answer(participant, event) for event in events]
    changes = participant.ledger.take_changes()
    if any(changes):
        store.write(changes, now_us)
    last = events[-1]
    if isinstance(last, Received) and last.cut:
        said[-1] = said[-1]._replace(cut=_take_cut(last, participant, store))
        if last.freezes_file:
            store.pause_checkpoints()
    return said


def _take_cut(asked: Received, participant: Participant, store: BankStore) -> Cut:
    holds = list(participant.ledger.holds.values())
    accounts = store.keep_accounts() if asked.keeps_books else None
    return Cut(asked.cut, store.chain.head, store.clearing(), len(holds), accounts, holds if accounts else [])


def _look_up(participant: Participant, store: BankStore, events: list[Event]) -> dict[PaymentKey, Entry]:
    """Fetch the journal entries on this turn's payments; a decision on a held payment needs none."""
    holds = participant.ledger.holds
    asked: list[PaymentKey] = []
    for event in events:
        if isinstance(event, Received):
            asked += [prepare[:2] for prepare in event.prepares]
            late = [key for decide in event.decides if (key := decide[:2]) not in holds]
            if late:
                failpoint("bank.decision.without-hold")
            asked += late
    recorded = store.find_entries(asked)
    if recorded:
        failpoint("bank.message.duplicate")
    return recorded


def _answer(participant: Participant, event: Event) -> Said:
    if isinstance(event, Opened):
        return Said(event.stream, 0, [], [], participant.in_doubt()[:IN_DOUBT_MAX])
    # Decisions first, so that a later payment in the same message can spend the money.
    contradictions = [found for found in map(participant.decide, event.decides) if found is not None]
    votes: list[Vote] = []
    for said in map(participant.prepare, event.prepares):
        if isinstance(said, Vote):
            votes.append(said)
        elif said is not None:
            contradictions.append(said)
    return Said(event.stream, event.number, votes, contradictions, [])
