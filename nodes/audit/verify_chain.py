"""Verifies each hash chain (`nodes.core.history.hash_chain`) against its records and its peers' checkpoints."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from heapq import merge
from operator import attrgetter, itemgetter

from nodes.audit.reconcile import Finding
from nodes.audit.record_types import Entry
from nodes.core.history.hash_chain import (
    ChainHead,
    EntryContent,
    PeerCheckpoint,
    check_checkpoint,
    check_entry,
    genesis_head,
)
from nodes.core.history.records import BankRecords, Chain, GatewayRecords
from nodes.core.models import Decision
from nodes.core.process_names import GATEWAY


class ChainVerifier:
    """Recomputes one node's hash chain from its records.

    Pass the pages of records to `feed` in order, and then call `finish`. ``records`` counts the records that have
    been passed in, and ``head`` is the newest chain entry that has been processed.
    """

    def __init__(self, node: str, chain: Chain) -> None:
        self.records = 0
        self._node = node
        self.head = chain.start or genesis_head(node)
        self._entries = chain.entries()
        self._next_entry = next(self._entries, None)
        self._checkpoints = chain.checkpoints()
        self._next_checkpoint = next(self._checkpoints, None)
        self._jumps = chain.jumps
        self._actions: dict[int, list[str]] = {}
        for number, action in sorted(chain.actions):
            if chain.start is None or number > chain.start.number:
                self._actions.setdefault(number, []).append(action)
        self._pending: list[Decision | Entry] = []
        """The records after the last verified chain entry. One chain entry can span several pages."""
        self._verified_sequence = self.head.last_sequence

    def feed(self, page: Sequence[Decision | Entry]) -> Iterator[Finding]:
        """Add a page of records, and verify every chain entry whose records have now all been added."""
        self.records += len(page)
        self._pending += page
        yield from self._verify(until_sequence=page[-1].sequence)

    def finish(self) -> Iterator[Finding]:
        """Verify the remaining chain entries, and report any records that no chain entry covers."""
        yield from self._verify(until_sequence=None)
        if self._pending:
            yield self._uncovered(f"{len(self._pending)} records after record {self._verified_sequence}")
        if self._next_checkpoint is not None:
            yield self._uncovered(f"peer checkpoints after chain entry {self.head.number}")
        if self._actions:
            yield self._uncovered(f"{len(self._actions)} operator actions")

    def _uncovered(self, what: str) -> Finding:
        return Finding("chain", self._node, f"{what} are not covered by the hash chain")

    def _verify(self, until_sequence: int | None) -> Iterator[Finding]:
        end = 0
        while (entry := self._next_entry) and (until_sequence is None or entry.last_sequence <= until_sequence):
            start, end = end, bisect_right(self._pending, entry.last_sequence, end, key=attrgetter("sequence"))
            content = EntryContent(
                self._pending[start:end],
                self._pop_checkpoints(entry.number),
                self._actions.pop(entry.number, ()),
                self._jumps.get(entry.number),
            )
            if error := check_entry(self.head, entry, content):
                yield Finding("chain", self._node, error)
            self.head, self._next_entry = entry, next(self._entries, None)
        if end:
            self._verified_sequence = self._pending[end - 1].sequence
            del self._pending[:end]

    def _pop_checkpoints(self, entry_number: int) -> list[PeerCheckpoint]:
        checkpoints = []
        while self._next_checkpoint is not None and self._next_checkpoint[0] <= entry_number:
            covered_by, checkpoint = self._next_checkpoint
            if covered_by == entry_number:
                checkpoints.append(checkpoint)
            self._next_checkpoint = next(self._checkpoints, None)
        return checkpoints


def digest_actions(chain: Chain, until: ChainHead) -> bytes:
    """Return a digest of the operator actions up to a chain entry."""
    digest = sha256()
    for number, action in sorted(chain.actions):
        if number <= until.number:
            digest.update(f"{number} {action}\n".encode())
    return digest.digest()


def find_rewritten(
    gateway: GatewayRecords, banks: Sequence[BankRecords], heads: Mapping[str, ChainHead]
) -> str | None:
    """Return a node whose whole chain lacks the head that an earlier audit verified, or None if there is none.

    A bank is exempt if the gateway has recorded a recovery of its ledger since then.
    """
    recovered = {recovery.node for recovery in gateway.recoveries if recovery.entry > heads[GATEWAY].number}
    chains = {GATEWAY: gateway.chain, **{bank.name: bank.chain for bank in banks if bank.name not in recovered}}
    return next((node for node in chains if heads[node] not in _entries_from_start(node, chains[node])), None)


def check_peer_checkpoints(gateway: GatewayRecords, banks: Sequence[BankRecords]) -> Iterator[Finding]:
    """Compare each hash chain with its peers' checkpoints of it, and report each peer's oldest mismatch."""
    unmatched = _unmatched_checkpoints(gateway, banks)
    chains = {GATEWAY: gateway.chain, **{bank.name: bank.chain for bank in banks}}
    for node, chain in chains.items():
        by_peer = {peer: sorted(checkpoints) for (of, peer), checkpoints in unmatched.items() if of == node}
        numbers = {checkpoint.number for checkpoints in by_peer.values() for checkpoint in checkpoints}
        if not numbers:
            continue
        entries = {entry.number: entry for entry in _entries_from_start(node, chain) if entry.number in numbers}
        for peer, checkpoints in by_peer.items():
            errors = (check_checkpoint(each, entries.get(each.number), peer) for each in checkpoints)
            if error := next(filter(None, errors), None):
                yield Finding("checkpoint", node, error, witness=peer)


def _unmatched_checkpoints(
    gateway: GatewayRecords, banks: Sequence[BankRecords]
) -> dict[tuple[str, str], list[PeerCheckpoint]]:
    """Return the checkpoints that one forward pass over the chains does not match, by (node, peer that has them).

    In a healthy cluster these are the few that arrived out of order during a reconnect. Checkpoints that a
    recovery superseded are skipped.
    """
    unmatched: dict[tuple[str, str], list[PeerCheckpoint]] = defaultdict(list)
    recovered_at = {recovery.node: recovery.entry for recovery in gateway.recoveries}
    cursors = {bank.name: _ChainCursor(bank.name, bank.chain) for bank in banks}
    for entry_number, checkpoint in gateway.chain.checkpoints():
        cursor, recovery_entry = cursors.get(checkpoint.node), recovered_at.get(checkpoint.node, 0)
        if cursor is None or entry_number < recovery_entry:
            continue
        # A recovered chain that is shorter than the audited part does not continue it, so this is the old ledger.
        is_replaced = entry_number == recovery_entry and cursor.starts_after(checkpoint)
        if is_replaced or not cursor.matches(checkpoint):
            unmatched[checkpoint.node, GATEWAY].append(checkpoint)

    superseded: dict[str, int] = {}
    # A bank's copy can be older than several recoveries, and the last one need not mention that bank.
    for recovery in (recovery for recovery in gateway.recoveries if recovery.node == GATEWAY):
        with suppress(OverflowError, TypeError, ValueError):  # A tampered recovery supersedes nothing.
            for bank, checkpoint in recovery.superseded().items():
                superseded[bank] = max(superseded.get(bank, 0), int(checkpoint.number))
    gateway_cursor = _ChainCursor(GATEWAY, gateway.chain)
    for number, bank, checkpoint in merge(*map(_checkpoints_of_gateway, banks), key=itemgetter(0)):
        is_superseded = bank in superseded and number <= superseded[bank]
        if not is_superseded and not gateway_cursor.matches(checkpoint):
            unmatched[GATEWAY, bank].append(checkpoint)
    return unmatched


def _checkpoints_of_gateway(bank: BankRecords) -> Iterator[tuple[int, str, PeerCheckpoint]]:
    """Skip checkpoints of other banks. Only a compromised bank has one, to get the other bank blamed."""
    return ((each.number, bank.name, each) for _, each in bank.chain.checkpoints() if each.node == GATEWAY)


def _entries_from_start(node: str, chain: Chain) -> Iterator[ChainHead]:
    yield chain.start or genesis_head(node)
    yield from chain.entries()


class _ChainCursor:
    """A position in a chain that only moves forward."""

    def __init__(self, node: str, chain: Chain) -> None:
        self._entries = _entries_from_start(node, chain)
        self._entry = next(self._entries, None)
        self._start = chain.start

    def starts_after(self, checkpoint: PeerCheckpoint) -> bool:
        """Return whether the checkpoint's chain entry is in the part that an incremental audit skips."""
        return self._start is not None and checkpoint.number < self._start.number

    def matches(self, checkpoint: PeerCheckpoint) -> bool:
        """Advance to the checkpoint's chain entry, and return whether it exists and has the same hash."""
        if self.starts_after(checkpoint):
            return True  # Only a full audit reads that part of the chain.
        while self._entry and self._entry.number < checkpoint.number:
            self._entry = next(self._entries, None)
        return self._entry is not None and (self._entry.number, self._entry.hash) == (
            checkpoint.number,
            checkpoint.hash,
        )
