"""One step of a bank: load the records, apply the rules, commit once (group commit), and send.

The store may suspend. Meanwhile the node accepts events, and the ledger in memory is ahead of the database.
Whatever reads either of them is therefore a `Query`, which runs between two batches.

Another replica may have taken the lease at any time. So a step that writes nothing is fenced too, after it has
read and before it responds.

This module has no networking, so `nodes.bank.engine` and the simulator run the same code.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from interbank.v1 import bank_pb2 as pb
from nodes.bank.snapshot import AccountsSnapshot
from nodes.common.failpoints import failpoint
from nodes.core.hash_chain import ChainHead, HashChain
from nodes.core.ledger import Entry, Hold, Ledger
from nodes.core.mandates import end_key
from nodes.core.models import (
    AttemptKey,
    Contradiction,
    DecisionMessage,
    IdempotencyKey,
    Kind,
    Outcome,
    Prepare,
    Vote,
)
from nodes.core.outbox import Outbox
from nodes.core.own_ledger import Call, Completion, OwnLedgerParticipant
from nodes.core.participant import Participant
from nodes.core.records import GATEWAY
from nodes.core.settlement import Clearing, clearing_of
from nodes.core.validation import IN_DOUBT_MAX
from nodes.storage.interface import BankStore

_OPEN = Kind.OPEN

StreamWriter = Callable[[pb.TransactResponse], None]
"""Sends a response on the stream that a message came from. Only the engine calls it, after the commit."""


class BankState(Struct):
    """A bank: its rules and ledger, the end of its hash chain, its database, and auditors' snapshots."""

    participant: Participant
    chain: HashChain
    store: BankStore
    snapshots: list[AccountsSnapshot] = []
    voters: dict[AttemptKey, StreamWriter | None] = {}
    """For each attempt that waits for the institution's ledger, the stream on which its vote is expected."""

    @property
    def own_ledger(self) -> OwnLedgerParticipant | None:
        """The participant, if the bank has its own ledger."""
        return self.participant if isinstance(self.participant, OwnLedgerParticipant) else None


class StreamOpened(Struct):
    """The gateway opened a stream. The response lists the in-doubt attempts."""

    stream: StreamWriter


class Received(Struct):
    """Message ``number`` of the gateway's stream, or the answer to an inquiry if ``stream`` is None."""

    prepares: list[Prepare]
    consented: list[bool]
    """For each prepare, whether it has the consent of its initiator."""
    decisions: list[DecisionMessage]
    stream: StreamWriter | None
    number: int = 0
    snapshot_number: int = 0
    """If it is not 0, the message ends with the barrier of this snapshot."""
    retain_state: bool = False
    head: ChainHead | None = None
    """The gateway's chain head."""


class Query(Struct):
    """``run`` has the state to itself once all earlier events are durable. ``reply`` delivers its result."""

    run: Callable[[BankState], Awaitable[None]]
    reply: Callable[[], None]


Event = StreamOpened | Received | Completion | Query


class LedgerSnapshot(Struct):
    """The ledger at a snapshot barrier. ``accounts`` and ``holds`` are filled only for ``retain_state``."""

    number: int
    head: ChainHead
    clearing: dict[str, Clearing]
    in_doubt: int
    has_own_ledger: bool = False
    accounts: AccountsSnapshot | None = None
    holds: list[Hold] = []


class Response(Struct):
    """The durable response to one event. ``number`` is that of the message that it acknowledges, or 0."""

    stream: StreamWriter | None
    number: int
    votes: list[Vote]
    contradictions: list[Contradiction]
    in_doubt: list[AttemptKey]
    snapshot: LedgerSnapshot | None = None


async def load_state(bank: str, store: BankStore, generation: str = "") -> BankState:
    """Return the state in which ``bank`` starts. With its own ledger, it needs a random ``generation``."""
    head, holds = await store.chain_head(), await store.holds()
    held = await store.load_accounts(
        {name for hold in holds for name in (hold.debit_account, hold.credit_account)}
    )
    ledger = Ledger([*await store.own_accounts(), *held], holds, head.last_sequence)
    if not generation:
        return BankState(Participant(bank, ledger), HashChain(head), store)
    # A bank that has only declined has moved no money.
    outbox = Outbox(await store.outbox(), generation, has_journal=bool(await store.read_accounts("", 1)))
    return BankState(OwnLedgerParticipant(bank, ledger, outbox), HashChain(head), store)


async def process_batch(
    state: BankState,
    events: list[Event],
    now_us: int,
    send: Callable[[Response], None],
    call: Callable[[Call], None] = lambda _: None,
) -> None:
    """Process ``events``, and ``send`` each response once durable. After an exception, discard the state.

    ``call`` starts a call of the institution's ledger, whose `Completion` must become an event. Such a bank needs
    a batch several times a second, even without events.
    """
    own_ledger = state.own_ledger
    for segment in _split_at_barriers(events):
        messages = [event for event in segment if isinstance(event, Received)]
        if own_ledger:
            responses, calls = await _apply_with_own_ledger(state, own_ledger, segment, now_us)
        else:
            await _load(state, messages, now_us)
            responses = [
                _apply(state.participant, each) for each in segment if isinstance(each, StreamOpened | Received)
            ]
            calls = []
        # Only the heads up to the barrier: a backup must not checkpoint an entry that its gateway's copy lacks.
        for message in messages:
            if message.head:
                state.chain.add_checkpoint(GATEWAY, message.head)
        is_fenced = await commit(state, now_us)
        if messages and messages[-1].snapshot_number:
            responses[-1].snapshot, is_fenced = await _take_snapshot(state, messages[-1]), False
        if responses and not is_fenced:
            await state.store.fence()
        for response in responses:
            send(response)
        for each in calls:
            call(each)
    if queries := [event for event in events if isinstance(event, Query)]:
        for query in queries:
            await query.run(state)
        await state.store.fence()
        for query in queries:
            query.reply()


async def commit(state: BankState, now_us: int) -> bool:
    """Write the changes of the ledger with one fsync. Return whether there were any."""
    changes = state.participant.ledger.take_changes()
    if state.own_ledger:
        changes = replace(changes, outbox=state.own_ledger.outbox.take_changes())
    if not changes:
        return False
    if changes.entries:
        state.chain.append(changes.entries, now_us)
    for snapshot in state.snapshots:
        await snapshot.preserve(account.name for account in changes.accounts)
    state.snapshots = [snapshot for snapshot in state.snapshots if not snapshot.is_expired]
    await state.store.commit(changes, state.chain.take_changes())
    return True


async def open_accounts(state: BankState, opening_minor: Mapping[str, int], currency: str, now_us: int) -> int:
    """Open the missing accounts without a transaction, as release 1.0 did, and return their number.

    It serves to rebuild a ledger of that release. Call it between batches.
    They form one chain entry, which startup may verify in full, so pass a few thousand at most.
    """
    existing = {account.name for account in await state.store.load_accounts(opening_minor)}
    existing.update(state.participant.ledger.opening)
    missing = {user: amount_minor for user, amount_minor in opening_minor.items() if user not in existing}
    if missing:
        for user, amount_minor in missing.items():
            state.participant.ledger.open_account(user, currency, amount_minor, now_us)
        await commit(state, now_us)
    return len(missing)


async def knows_committed(state: BankState, attempt: AttemptKey) -> bool:
    """Return whether an attempt that the gateway committed is posted or held here, as it must be."""
    hold = state.participant.ledger.holds.get(attempt.key)
    if hold is not None:
        return hold.epoch == attempt.epoch
    entry = (await state.store.load_entries([attempt.key])).get(attempt.key)
    return entry is not None and entry.outcome is Outcome.COMMITTED


async def _apply_with_own_ledger(
    state: BankState, participant: OwnLedgerParticipant, events: list[Event], now_us: int
) -> tuple[list[Response], list[Call]]:
    """Return the late votes and then the responses, the last of which may be for a barrier, and the calls."""
    completions = [event for event in events if isinstance(event, Completion)]
    (prepares, attempts), overdue = participant.records_to_load(completions), participant.overdue(now_us)
    aborts = [DecisionMessage(*each.key, each.epoch, commit=False) for each in attempts]
    messages = [event for event in events if isinstance(event, Received)]
    await _load(state, [*messages, Received(prepares, [], aborts, None)], now_us)
    responses = []
    for event in events:
        if isinstance(event, Completion):
            participant.complete(event)
        elif not isinstance(event, Query):
            responses.append(_apply(participant, event))
    participant.shed(overdue)
    calls = participant.take_calls()
    for message in messages:
        prepared = (AttemptKey(*each.transaction.key, each.epoch) for each in message.prepares)
        state.voters |= dict.fromkeys(prepared, message.stream)
    late: dict[StreamWriter | None, list[Vote]] = {}
    # A prepare that was repeated after the ledger's answer has its vote. A second one would break the stream.
    answered = {vote.attempt for response in responses for vote in response.votes}
    for vote in participant.take_votes():
        if vote.attempt not in answered:
            late.setdefault(state.voters[vote.attempt], []).append(vote)
    state.voters = {attempt: stream for attempt, stream in state.voters.items() if participant.is_waiting(attempt)}
    return [*(Response(stream, 0, votes, [], []) for stream, votes in late.items()), *responses], calls


def _split_at_barriers(events: list[Event]) -> Iterator[list[Event]]:
    """Split the events after each snapshot barrier, because a snapshot is read between two commits."""
    start = 0
    for end, event in enumerate(events, 1):
        if isinstance(event, Received) and event.snapshot_number:
            yield events[start:end]
            start = end
    if start < len(events):
        yield events[start:]


async def _load(state: BankState, messages: list[Received], now_us: int) -> None:
    """Start a batch with the accounts, journal entries and follow-ups that the messages need.

    A decision on a held transaction needs none of them.
    """
    ledger = state.participant.ledger
    transactions = [prepare.transaction for message in messages for prepare in message.prepares]
    if missing := state.participant.missing_accounts(transactions):
        ledger.cache(await state.store.load_accounts(missing))
    decided = [(each.payment_id, each.initiator) for message in messages for each in message.decisions]
    not_held = [key for key in decided if key not in ledger.holds]
    if not_held:
        failpoint("bank.decision.without-hold")
    keys = [each.key for each in transactions] + not_held
    recorded = await state.store.load_entries(keys) if keys else {}
    if recorded:
        failpoint("bank.message.duplicate")
    followups = {}
    if references := {each.reference for each in transactions if each.reference}:
        mandates = {each.mandate for each in transactions if each.mandate}
        recorded |= await state.store.load_entries(references | mandates)
        followups = await state.store.load_followups(references.union(map(end_key, mandates)))
    if users := [each.payee for each in transactions if each.kind is _OPEN]:
        recorded |= await _load_for_opening(state, users)
    state.participant.start_batch(recorded, now_us, followups)


async def _load_for_opening(state: BankState, users: list[str]) -> dict[IdempotencyKey, Entry]:
    """Set the ledger's currency, and return the opening balances without a payment id that ``users`` have."""
    ledger = state.participant.ledger
    if not ledger.currency:
        accounts = await state.store.read_accounts("", len(ledger.own_accounts) + 1)
        ledger.currency = next((each.currency for each in accounts if each.is_customer), "")
    return {entry.key: entry for entry in await state.store.load_openings(users)}


def _apply(participant: Participant, event: StreamOpened | Received) -> Response:
    if isinstance(event, StreamOpened):
        return Response(event.stream, 0, [], [], participant.in_doubt()[:IN_DOUBT_MAX])
    # Decisions first, so that a prepare in the same message can spend the money that they bring.
    contradictions = [found for found in map(participant.decide, event.decisions) if found is not None]
    votes: list[Vote] = []
    for prepare, has_consent in zip(event.prepares, event.consented, strict=True):
        result = participant.prepare(prepare, has_consent=has_consent)
        if isinstance(result, Vote):
            votes.append(result)
        elif result is not None:
            contradictions.append(result)
    return Response(event.stream, event.number, votes, contradictions, [])


async def _take_snapshot(state: BankState, barrier: Received) -> LedgerSnapshot:
    holds, clearing = list(state.participant.ledger.holds.values()), clearing_of(await state.store.own_accounts())
    snapshot = LedgerSnapshot(
        barrier.snapshot_number, state.chain.head, clearing, len(holds), state.own_ledger is not None
    )
    if barrier.retain_state:
        state.store.discard_cache()
        snapshot.accounts, snapshot.holds = AccountsSnapshot(state.store), holds
        state.snapshots.append(snapshot.accounts)
    return snapshot
