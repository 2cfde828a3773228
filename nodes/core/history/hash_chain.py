"""Tamper evidence: each node's records form a hash chain, with one chain entry for each committed batch.

The hash of a chain entry covers the previous hash and every field of the batch's records. Recomputing the hashes
therefore reveals any record that was changed, removed, inserted or moved.

An attacker who can write to the database could also recompute the whole chain. To detect this, nodes exchange
their *chain heads* (their newest chain entries), and each node stores its peer's head in its own chain as a *peer
checkpoint*. A chain that was truncated or rewritten no longer matches the checkpoints, so an attacker would have
to alter every node to hide a change.

The chain also covers *operator actions*. Each action is a line of text, and the actions of one entry are sorted.
Entries are numbered consecutively, with one exception: the recovery of the gateway's database
(`nodes.core.history.records.Recovery`) skips the numbers of the entries that were lost.

The hash is SHA-256 over a canonical encoding, and each chain entry states the version of its encoding. Version 1
is MessagePack, with each value in its shortest form. Each record is a map from field names to values, in
declaration order.

Fields that have their default value are omitted from the encoding. Adding a field therefore leaves all existing
hashes valid, and setting the new field in an old record is still detected. The default of a new field must be
None, False, 0, empty or an enum member, because msgspec recognizes defaults by identity. To rename, reorder or
remove a field, or to change a default, add a new encoding version.

Source: Haber and Stornetta, How to Time-Stamp a Digital Document (1991).
"""

import struct
from collections.abc import Sequence
from hashlib import sha256

from msgspec import msgpack, to_builtins
from msgspec.structs import replace

from nodes.core.models import Record

HASH_BYTES = 32

ENCODING_VERSION = 1

PROOF_FIELDS = struct.Struct(">QQQ32s")
"""The start of a proof (`nodes.gateway.banks.head_proofs`): a generation's two numbers, an entry and its hash."""
_PROOF_GENERATION, _PROOF_ENTRY = slice(0, 16), slice(16, 24)

_CHECKPOINT_INTERVAL_US = 5_000_000
"""The minimum interval between two stored checkpoints of the same peer."""

_encode = msgpack.Encoder().encode


class ChainHead(Record, frozen=True):
    """A chain entry, which also serves as the head of the chain that ends with it.

    ``hash`` covers all records up to the sequence number ``last_sequence``.
    """

    number: int
    last_sequence: int
    hash: bytes
    version: int = ENCODING_VERSION


class PeerCheckpoint(Record, frozen=True, order=True):
    """The chain head that another node reported."""

    node: str
    number: int
    hash: bytes


class ChainPage(Record, frozen=True):
    """A run of consecutive chain entries, with their peer checkpoints.

    Each checkpoint is paired with the number of the entry that covers it.
    """

    entries: Sequence[ChainHead] = ()
    checkpoints: Sequence[tuple[int, PeerCheckpoint]] = ()


class EntryContent(Record, frozen=True):
    """The stored data that a chain entry is expected to cover.

    If a recovery skipped some entry numbers, ``follows`` is the number of the preceding entry. Otherwise it is
    None.
    """

    records: Sequence[Record] = ()
    checkpoints: Sequence[PeerCheckpoint] = ()
    actions: Sequence[str] = ()
    follows: int | None = None


class HashChain:
    """Appends entries to a node's hash chain.

    Commit the result of `take_changes` in the same database transaction as the records that the entries cover.
    """

    def __init__(self, head: ChainHead) -> None:
        self.head = head
        self.buffered: dict[str, PeerCheckpoint] = {}
        """The newest checkpoint of each peer, if it is not yet covered by a chain entry."""
        self._stored_at_us: dict[str, int] = {}
        self._entries: list[ChainHead] = []
        self._checkpoints: list[tuple[int, PeerCheckpoint]] = []

    def add_checkpoint(self, node: str, head: ChainHead) -> None:
        """Buffer the chain head that a peer reported, so that a later `append` adds it to the chain."""
        self.buffered[node] = PeerCheckpoint(node, head.number, head.hash)

    def replace_checkpoint(self, node: str, head: ChainHead) -> None:
        """Buffer the head of a peer's rebuilt chain, so that the very next `append` adds it to the chain."""
        self.add_checkpoint(node, head)
        self._stored_at_us.pop(node, None)

    def append(self, records: Sequence[Record], now_us: int, actions: Sequence[str] = ()) -> None:
        """Add a chain entry for ``records`` or ``actions``, and for the buffered checkpoints that are due."""
        due = sorted([node for node in self.buffered if self._is_due(node, now_us)])
        self._stored_at_us |= dict.fromkeys(due, now_us)
        checkpoints = [self.buffered.pop(node) for node in due]
        self.head = extend_chain(self.head, EntryContent(records, checkpoints, actions))
        self._entries.append(self.head)
        self._checkpoints += [(self.head.number, checkpoint) for checkpoint in checkpoints]

    def flush_checkpoints(self) -> None:
        """Add a chain entry for all buffered checkpoints, if there are any. Call this before shutting down."""
        if self.buffered:
            self._stored_at_us.clear()
            self.append([], 0)

    def skip_to(self, number: int) -> None:
        """Make ``number`` the number of the next chain entry.

        That entry must contain the recovery that explains the gap.
        """
        self.head = replace(self.head, number=number - 1)

    def take_changes(self) -> ChainPage:
        """Return the entries and checkpoints that were appended since the last call."""
        page = ChainPage(self._entries, self._checkpoints)
        self._entries, self._checkpoints = [], []
        return page

    def _is_due(self, node: str, now_us: int) -> bool:
        stored_at_us = self._stored_at_us.get(node)
        return stored_at_us is None or not 0 <= now_us - stored_at_us < _CHECKPOINT_INTERVAL_US


def genesis_head(node: str) -> ChainHead:
    """Return the head of the empty chain of ``node``, which is a bank's name or ``gateway``."""
    return ChainHead(0, 0, sha256(node.encode()).digest())


def extend_chain(head: ChainHead, content: EntryContent) -> ChainHead:
    """Return the chain entry that follows ``head`` and covers ``content``."""
    number, last_sequence = head.number + 1, head.last_sequence + len(content.records)
    # Convert the records to dicts first, because msgspec does not use the shortest encoding for a struct that
    # declares 16 or more fields.
    covered = content.checkpoints, content.actions, to_builtins(content.records, builtin_types=(bytes,))
    encoded = _encode((ENCODING_VERSION, head.hash, number, last_sequence, *covered))
    return ChainHead(number, last_sequence, sha256(encoded).digest())


def check_entry(previous: ChainHead, entry: ChainHead, content: EntryContent) -> str | None:
    """Verify ``entry``, which follows ``previous``, by recomputing its hash from ``content``.

    Return a description of the mismatch, or None if the entry is intact.
    """
    expected = entry.last_sequence - previous.last_sequence
    covered = f"records {previous.last_sequence + 1} to {entry.last_sequence}"
    if not expected:
        covered = f"operator actions after record {entry.last_sequence}"
    if previous.number != (entry.number - 1 if content.follows is None else content.follows):
        return f"chain entries {previous.number + 1} to {entry.number - 1} are missing"
    if entry.version != ENCODING_VERSION:
        return f"chain entry {entry.number} has encoding version {entry.version}, which this program does not know"
    if len(content.records) != expected:
        return f"{covered}: {len(content.records)} found, {expected} expected (chain entry {entry.number})"
    try:
        is_intact = extend_chain(replace(previous, number=entry.number - 1), content) == entry
    except OverflowError, TypeError, ValueError:  # A tampered record can contain any value.
        is_intact = False
    return None if is_intact else f"{covered} were altered (chain entry {entry.number})"


def newer_proof(kept: bytes, received: bytes) -> bytes:
    """Return the proof that a bank keeps. A message from an old stream or from an inquiry can arrive late."""
    is_late = (
        received[_PROOF_GENERATION] == kept[_PROOF_GENERATION] and received[_PROOF_ENTRY] < kept[_PROOF_ENTRY]
    )
    return kept if is_late or not received else received


def check_checkpoint(checkpoint: PeerCheckpoint, entry: ChainHead | None, peer: str) -> str | None:
    """Compare a checkpoint that ``peer`` stored with the chain entry that has the same number.

    Pass None for ``entry`` if the chain has no entry with that number. Return a description of the mismatch, or
    None if the two agree.
    """
    if entry is None:
        return f"its chain was truncated: {peer} has a checkpoint of entry {checkpoint.number}, which is missing"
    if entry.hash != checkpoint.hash:
        return f"its chain was rewritten: entry {checkpoint.number} does not match the checkpoint at {peer}"
    return None
