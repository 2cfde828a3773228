"""Verifies the newest part of the hash chain of a store of any kind, at startup. An audit verifies all of it."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence

from nodes.core.hash_chain import ChainHead, EntryContent, PeerCheckpoint, check_entry
from nodes.core.heuristic import Resolution
from nodes.core.models import Record
from nodes.core.records import Recovery
from nodes.storage.interface import Store

_RECORDS_MAX = 20_000
_ENTRIES_MAX = 2_000
"""How much of the chain is verified, about 100 ms of work."""
_NUMBER_MAX = 2**63 - 1

ReadRecords = Callable[[int, int], Awaitable[Sequence[Record]]]
"""Returns the records with sequences in (after, until]."""


async def check_chain(
    store: Store, read_records: ReadRecords, last_sequence: int, actions: Sequence[Recovery | Resolution] = ()
) -> list[str]:
    """Return each mismatch between the newest chain entries and what they should cover.

    ``last_sequence`` is that of the newest stored record, and ``actions`` are all stored operator actions.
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
    previous: ChainHead | None = None
    for entry in page.entries:
        if entry.last_sequence <= head.last_sequence - _RECORDS_MAX:
            continue
        previous = previous or await store.chain_entry(jumps.get(entry.number, entry.number - 1))
        if previous is None:
            errors.append(f"the chain entries before entry {entry.number} are missing")
        else:
            records = await read_records(previous.last_sequence, entry.last_sequence)
            content = EntryContent(
                records, checkpoints[entry.number], texts[entry.number], jumps.get(entry.number)
            )
            if error := check_entry(previous, entry, content):
                errors.append(error)
        previous = entry

    if last_sequence > head.last_sequence:
        errors.append(f"records {head.last_sequence + 1} to {last_sequence} were never chained")
    # The checkpoints of a deleted entry would collide with those of the next entry that gets its number.
    if max(checkpoints, default=0) > head.number:
        errors.append(f"peer checkpoints after chain entry {head.number} were never chained")
    if unchained := sum(action.entry > head.number for action in actions):
        errors.append(f"{unchained} recorded operator actions are not covered by the hash chain")
    return errors
