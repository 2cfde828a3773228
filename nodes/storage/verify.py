"""Verifies the newest records of any kind of store at start-up. Verifying all records is left to the audit."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from operator import attrgetter

from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import ChainHead, EntryContent, PeerCheckpoint, check_entry
from nodes.core.history.records import Recovery
from nodes.core.ledger import Account, Entry, Hold, JournalSums, post_to
from nodes.core.models import Decision, Kind
from nodes.core.settlement import Window
from nodes.core.users.registry_log import RegistryChange
from nodes.storage.errors import TamperDetected
from nodes.storage.interface import GatewayStore, Store

_RECORDS_MAX = 20_000
_ENTRIES_MAX = 2_000
"""How much of the chain is verified, about 100 ms of work."""
_NUMBER_MAX = 2**63 - 1
_SEQUENCE = attrgetter("sequence")

Action = Recovery | RegistryChange | Resolution | Window
ReadRecords = Callable[[int, int], Awaitable[Sequence[Decision | Entry]]]
"""A function that returns the records with sequence numbers in (after, until]."""


def require_untampered(database: object, errors: Sequence[str]) -> None:
    """Raise `TamperDetected` if there are any ``errors``."""
    if errors:
        raise TamperDetected(database, errors)


async def check_decisions(store: GatewayStore, last_sequence: int, last_epoch: int, epoch: int) -> list[str]:
    """Like `check_chain`, but for the gateway.

    It also compares the sequence number and the epoch of the newest decision with the stored counters and epoch.
    """
    actions: list[Action] = [*await store.recoveries(), *await store.resolutions(), *await store.windows()]
    changes, errors = await store.registry.changes((await store.chain_head()).number - _ENTRIES_MAX)
    errors += await check_chain(store, store.read_decisions, last_sequence, actions + changes)
    counters = await store.counters()
    if (decided := counters.committed + counters.declined) != last_sequence:
        errors.append(f"the counters show {decided} decisions, but the newest decision is number {last_sequence}")
    if last_epoch > epoch:
        errors.append(f"the newest decision belongs to epoch {last_epoch}, which has not started")
    return errors


def sum_journal(rows: Iterable[tuple[str, bool, int, int, int]]) -> JournalSums:
    """Compute the state of each account from the sums of its committed entries, grouped by side and kind.

    Each row is (account, whether it is debited, kind, amount, released amount). The rows must be ordered by the
    newest entry in each group.
    """
    journal, other, kinds = JournalSums(), Account("@", ""), {kind.value: kind for kind in Kind}
    for name, is_debit, kind, amount_minor, released_minor in rows:
        if kind in kinds:
            total = Hold(
                payment_id=b"",
                initiator="",
                epoch=0,
                debit_account="",
                credit_account="",
                amount_minor=amount_minor,
                currency="",
                at_us=0,
                kind=kinds[kind],
                released_minor=released_minor,
            )
            post_to(journal[name] if is_debit else other, other if is_debit else journal[name], total)
    return journal


def check_holds(holds: Sequence[Hold], entries: Sequence[Entry]) -> list[str]:
    """Return the errors in a bank's ``holds``. ``entries`` are the journal entries with the same payment IDs."""
    errors = []
    if ended := {hold.attempt for hold in holds} & {entry.attempt for entry in entries}:
        errors.append(f"{len(ended)} transactions have both a hold and a journal entry")
    if repeated := len(holds) - len({hold.key for hold in holds}):
        errors.append(f"{repeated} holds belong to a payment that already has a hold")
    return errors


async def check_chain(
    store: Store, read_records: ReadRecords, last_sequence: int, actions: Sequence[Action] = ()
) -> list[str]:
    """Return an error for each mismatch between the newest chain entries and the records that they cover.

    ``last_sequence`` is the sequence number of the newest stored record. ``actions`` must include the operator
    actions that these chain entries cover.
    """
    head = await store.chain_head()
    page = await store.read_chain(max(0, head.number - _ENTRIES_MAX), _NUMBER_MAX)
    checkpoints = defaultdict[int, list[PeerCheckpoint]](list)
    for number, checkpoint in page.checkpoints:
        checkpoints[number].append(checkpoint)
    texts = defaultdict[int, list[str]](list)
    for action in actions:
        texts[action.entry].append(action.action)
    jumps = {action.entry: action.follows for action in actions if isinstance(action, Recovery)}

    errors = []
    stored: Sequence[Decision | Entry] = ()
    previous: ChainHead | None = None
    for entry in page.entries:
        if entry.last_sequence <= head.last_sequence - _RECORDS_MAX:
            continue
        previous = previous or await store.chain_entry(jumps.get(entry.number, entry.number - 1))
        if previous is None:
            errors.append(f"the chain entries before entry {entry.number} are missing")
        else:
            stored = stored or await read_records(previous.last_sequence, head.last_sequence)  # one round trip
            start, end = (bisect_right(stored, each.last_sequence, key=_SEQUENCE) for each in (previous, entry))
            content = EntryContent(
                stored[start:end], checkpoints[entry.number], texts[entry.number], jumps.get(entry.number)
            )
            if error := check_entry(previous, entry, content):
                errors.append(error)
        previous = entry

    if last_sequence > head.last_sequence:
        errors.append(f"records {head.last_sequence + 1} to {last_sequence} are not covered by the hash chain")
    # The checkpoints of a deleted entry would collide with those of the next entry that gets its number.
    if max(checkpoints, default=0) > head.number:
        errors.append(f"peer checkpoints after chain entry {head.number} are not covered by the hash chain")
    if unchained := sum(action.entry > head.number for action in actions):
        errors.append(f"{unchained} recorded operator actions are not covered by the hash chain")
    return errors
