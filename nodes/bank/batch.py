"""One step of a bank: load the records, apply the rules, commit once (group commit), and send the results.

While a step awaits the store, the node keeps accepting events, and the in-memory ledger is ahead of the database.
Any other code that reads the ledger or the store must therefore run as a `Query`, between two batches.

Another replica may take over the lease at any time. Every write is *fenced*, which means that it fails if this
replica no longer holds the lease. A step that writes nothing runs the same check explicitly, after it has read and
before it responds.

This module contains no networking code, so `nodes.bank.engine` and the simulator can both run it.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from nodes.bank.snapshot import AccountsSnapshot
from nodes.common.failpoints import failpoint
from nodes.core.history.hash_chain import ChainHead, HashChain, newer_proof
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
from nodes.core.own_ledger.outbox import Outbox
from nodes.core.own_ledger.participant import Call, Completion, OwnLedgerParticipant
from nodes.core.participant import Participant
from nodes.core.process_names import GATEWAY
from nodes.core.settlement import Clearing, clearing_of
from nodes.core.validation import IN_DOUBT_MAX
from nodes.storage.interface import BankStore

_OPEN = Kind.OPEN

StreamWriter = Callable[[pb.TransactResponse], None]
"""A callback that sends a response on the stream from which a message came.

Only the engine calls it, and only after the batch has been committed.
"""


class BankState(Struct):
    """A bank's state: its participant and ledger, its hash chain, its database, and auditors' snapshots."""

    participant: Participant
    chain: HashChain
    store: BankStore
    snapshots: list[AccountsSnapshot] = []
    voters: dict[AttemptKey, StreamWriter | None] = {}
    """For each attempt that is waiting for the institution's ledger, the stream on which to send its vote."""
    proof: bytes = b""
    """The newest proof of the gateway's chain head. It is stored with each entry of the bank's own chain."""

    @property
    def own_ledger(self) -> OwnLedgerParticipant | None:
        """The participant if the bank has its own ledger, and otherwise None."""
        return self.participant if isinstance(self.participant, OwnLedgerParticipant) else None


class StreamOpened(Struct):
    """The gateway opened a stream. The response lists the in-doubt attempts."""

    stream: StreamWriter


class Received(Struct):
    """A message from the gateway.

    It is either the message with this ``number`` on the gateway's stream or, if ``stream`` is None, the answer to
    an inquiry.
    """

    prepares: list[Prepare]
    consented: list[bool]
    """For each prepare, whether it has the consent of its initiator."""
    decisions: list[DecisionMessage]
    stream: StreamWriter | None
    number: int = 0
    snapshot_number: int = 0
    """The number of the snapshot whose barrier comes at the end of this message, or 0 if there is no barrier."""
    retain_state: bool = False
    head: ChainHead | None = None
    """The gateway's chain head."""
    proof: bytes = b""
    """The gateway's proof of a chain head that covers ``decisions`` and ``head``."""


class Query(Struct):
    """A function that needs exclusive access to the bank's state.

    ``run`` is called once all earlier events are durable, and ``reply`` then delivers its result.
    """

    run: Callable[[BankState], Awaitable[None]]
    reply: Callable[[], None]


Event = StreamOpened | Received | Completion | Query


class LedgerSnapshot(Struct):
    """The state of the ledger at a snapshot barrier.

    ``accounts`` and ``holds`` are filled in only if the barrier's message set ``retain_state``.
    """

    number: int
    head: ChainHead
    clearing: dict[str, Clearing]
    in_doubt: int
    has_own_ledger: bool = False
    accounts: AccountsSnapshot | None = None
    holds: list[Hold] = []


class Response(Struct):
    """The response to one event, which is sent once it is durable.

    ``number`` is the number of the message that it acknowledges, or 0 if it acknowledges none.
    """

    stream: StreamWriter | None
    number: int
    votes: list[Vote]
    contradictions: list[Contradiction]
    in_doubt: list[AttemptKey]
    snapshot: LedgerSnapshot | None = None


async def load_state(
    bank: str, store: BankStore, generation: str = "", *, ceiling_minor: int | None = None
) -> BankState:
    """Load the initial state of ``bank`` from its store.

    For a bank with its own ledger, pass a random string as ``generation`` (see `nodes.core.own_ledger.transfers`).
    `Participant` describes ``ceiling_minor``.
    """
    head, holds = await store.chain_head(), await store.holds()
    held = await store.load_accounts(
        {name for hold in holds for name in (hold.debit_account, hold.credit_account)}
    )
    ledger = Ledger([*await store.own_accounts(), *held], holds, head.last_sequence)
    proof = await store.gateway_proof()
    if not generation:
        return BankState(
            Participant(bank, ledger, ceiling_minor=ceiling_minor), HashChain(head), store, proof=proof
        )
    # Look for accounts instead of journal entries, because a bank that has only ever declined transactions has not
    # moved any money.
    outbox = Outbox(await store.outbox(), generation, has_journal=bool(await store.read_accounts("", 1)))
    return BankState(
        OwnLedgerParticipant(bank, ledger, outbox, ceiling_minor), HashChain(head), store, proof=proof
    )


async def process_batch(
    state: BankState,
    events: list[Event],
    now_us: int,
    send: Callable[[Response], None],
    call: Callable[[Call], None] = lambda _: None,
) -> None:
    """Process ``events``, and call ``send`` with each response once it is durable.

    If this function raises an exception, discard the state.

    For a bank with its own ledger, ``call`` must start a call to that ledger, and deliver the call's `Completion`
    as an event in a later batch. Such a bank needs a batch several times a second, even if there are no events.
    """
    own_ledger = state.own_ledger
    for segment in _split_at_barriers(events):
        messages = [event for event in segment if isinstance(event, Received)]
        if own_ledger:
            responses, calls = await _apply_with_own_ledger(state, own_ledger, segment, now_us)
        else:
            await _load(state, messages, now_us)
            responses = [
                _apply(state.participant, event) for event in segment if isinstance(event, StreamOpened | Received)
            ]
            calls = []
        # Checkpoint only the chain heads that arrived up to the barrier. Otherwise, a backup of this bank could
        # contain a checkpoint of an entry that is missing from the same backup of the gateway.
        for message in messages:
            if message.head:
                state.chain.add_checkpoint(GATEWAY, message.head)
            state.proof = newer_proof(state.proof, message.proof)
        is_fenced = await commit(state, now_us)
        if messages and messages[-1].snapshot_number:
            responses[-1].snapshot, is_fenced = await take_snapshot(state, messages[-1]), False
        if responses and not is_fenced:
            await state.store.fence()
        for response in responses:
            send(response)
        for ledger_call in calls:
            call(ledger_call)
    if queries := [event for event in events if isinstance(event, Query)]:
        for query in queries:
            await query.run(state)
        await state.store.fence()
        for query in queries:
            query.reply()


async def commit(state: BankState, now_us: int) -> bool:
    """Write the ledger's changes with one fsync, and return whether there were any changes."""
    changes = state.participant.ledger.take_changes()
    if state.own_ledger:
        changes = replace(changes, outbox=state.own_ledger.outbox.take_changes())
    if not changes:
        return False
    if changes.entries:
        state.chain.append(changes.entries, now_us)
        changes = replace(changes, proof=state.proof)
    for snapshot in state.snapshots:
        await snapshot.preserve(account.name for account in changes.accounts)
    state.snapshots = [snapshot for snapshot in state.snapshots if not snapshot.is_expired]
    await state.store.commit(changes, state.chain.take_changes())
    return True


async def open_accounts(state: BankState, opening_minor: Mapping[str, int], currency: str, now_us: int) -> int:
    """Open any accounts that do not exist yet, without OPEN transactions, and return how many were opened.

    A roll-forward opens pending accounts in this way. Call it between batches. All the accounts go into one chain
    entry, which may be verified in full at startup, so pass at most a few thousand at a time.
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
    """Return whether this bank has posted or is holding an attempt that the gateway committed.

    One of the two must be true unless the bank has lost records.
    """
    hold = state.participant.ledger.holds.get(attempt.key)
    if hold is not None:
        return hold.epoch == attempt.epoch
    entry = (await state.store.load_entries([attempt.key])).get(attempt.key)
    return entry is not None and entry.outcome is Outcome.COMMITTED


async def lacks_prepared(state: BankState, attempts: Sequence[AttemptKey]) -> bool:
    """Return whether this bank has lost one of the ``attempts``, for all of which it has voted yes."""
    holds = state.participant.ledger.holds
    entries = await state.store.load_entries([attempt.key for attempt in attempts])
    records = ((attempt, holds.get(attempt.key) or entries.get(attempt.key)) for attempt in attempts)
    return any(record is None or record.epoch < attempt.epoch for attempt, record in records)


async def _apply_with_own_ledger(
    state: BankState, participant: OwnLedgerParticipant, events: list[Event], now_us: int
) -> tuple[list[Response], list[Call]]:
    """Apply the events at a bank with its own ledger, and return the responses and the calls to that ledger.

    Delayed votes on earlier prepares come first among the responses, so that the last response can be the one for
    a snapshot barrier.
    """
    completions = [event for event in events if isinstance(event, Completion)]
    prepares, attempts = participant.records_to_load(completions)
    overdue = participant.overdue(now_us, round(deadlines.ledger_queue_s * 1_000_000))
    aborts = [DecisionMessage(*attempt.key, attempt.epoch, commit=False) for attempt in attempts]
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
        prepared = (AttemptKey(*prepare.transaction.key, prepare.epoch) for prepare in message.prepares)
        state.voters |= dict.fromkeys(prepared, message.stream)
    late: dict[StreamWriter | None, list[Vote]] = {}
    # If a prepare was repeated after the ledger had answered, its response already contains the vote. A second
    # vote would be a protocol error that closes the stream.
    answered = {vote.attempt for response in responses for vote in response.votes}
    for vote in participant.take_votes():
        if vote.attempt not in answered:
            late.setdefault(state.voters[vote.attempt], []).append(vote)
    state.voters = {attempt: stream for attempt, stream in state.voters.items() if participant.is_waiting(attempt)}
    return [*(Response(stream, 0, votes, [], []) for stream, votes in late.items()), *responses], calls


def _split_at_barriers(events: list[Event]) -> Iterator[list[Event]]:
    """Split the events after each snapshot barrier, because a snapshot must be read between two commits."""
    start = 0
    for end, event in enumerate(events, 1):
        if isinstance(event, Received) and event.snapshot_number:
            yield events[start:end]
            start = end
    if start < len(events):
        yield events[start:]


async def _load(state: BankState, messages: list[Received], now_us: int) -> None:
    """Load the accounts, journal entries and follow-ons that the messages need, and start a batch with them.

    Nothing has to be loaded for a decision on a transaction that has a hold.
    """
    ledger = state.participant.ledger
    transactions = [prepare.transaction for message in messages for prepare in message.prepares]
    if missing := state.participant.missing_accounts(transactions):
        ledger.cache(await state.store.load_accounts(missing))
    decided = [(decision.payment_id, decision.initiator) for message in messages for decision in message.decisions]
    not_held = [key for key in decided if key not in ledger.holds]
    if not_held:
        failpoint("bank.decision.without-hold")
    keys = [transaction.key for transaction in transactions] + not_held
    recorded = await state.store.load_entries(keys) if keys else {}
    if recorded:
        failpoint("bank.message.duplicate")
    follow_ons = {}
    if references := {transaction.reference for transaction in transactions if transaction.reference}:
        mandates = {transaction.mandate for transaction in transactions if transaction.mandate}
        recorded |= await state.store.load_entries(references | mandates)
        follow_ons = await state.store.load_follow_ons(references.union(map(end_key, mandates)))
    if users := [transaction.payee for transaction in transactions if transaction.kind is _OPEN]:
        recorded |= await _load_for_opening(state, users)
    state.participant.start_batch(recorded, now_us, follow_ons)


async def _load_for_opening(state: BankState, users: list[str]) -> dict[IdempotencyKey, Entry]:
    """Load what OPEN transactions need: set the ledger's currency, and return the opening balances of ``users``.

    Only the opening balances that were recorded without a payment ID are returned.
    """
    ledger = state.participant.ledger
    if not ledger.currency:
        accounts = await state.store.read_accounts("", len(ledger.own_accounts) + 1)
        ledger.currency = next((account.currency for account in accounts if account.is_customer), "")
    return {entry.key: entry for entry in await state.store.load_openings(users)}


def _apply(participant: Participant, event: StreamOpened | Received) -> Response:
    if isinstance(event, StreamOpened):
        return Response(event.stream, 0, [], [], participant.in_doubt()[:IN_DOUBT_MAX])
    # Apply the decisions first, so that a prepare in the same message can spend the money that they credit.
    contradictions = [found for found in map(participant.decide, event.decisions) if found is not None]
    votes: list[Vote] = []
    for prepare, has_consent in zip(event.prepares, event.consented, strict=True):
        result = participant.prepare(prepare, has_consent=has_consent)
        if isinstance(result, Vote):
            votes.append(result)
        elif result is not None:
            contradictions.append(result)
    return Response(event.stream, event.number, votes, contradictions, [])


async def take_snapshot(state: BankState, barrier: Received) -> LedgerSnapshot:
    """Return the snapshot that ``barrier`` asks for. Call this between two commits."""
    holds, clearing = list(state.participant.ledger.holds.values()), clearing_of(await state.store.own_accounts())
    snapshot = LedgerSnapshot(
        barrier.snapshot_number, state.chain.head, clearing, len(holds), state.own_ledger is not None
    )
    if barrier.retain_state:
        state.store.discard_cache()
        snapshot.accounts, snapshot.holds = AccountsSnapshot(state.store), holds
        state.snapshots.append(snapshot.accounts)
    return snapshot
