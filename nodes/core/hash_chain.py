"""Tamper evidence: each node's records form a hash chain, with one chain entry for each committed batch.

The hash of a chain entry covers the previous hash and every field of the batch's records, so recomputing the
hashes reveals any record that was changed, removed, inserted or moved.

Whoever can write the database can also recompute the whole chain. Nodes therefore exchange their *chain
heads*, and each stores the other's head in its own chain as a *peer checkpoint*. A truncated or rewritten
chain no longer matches the checkpoints, so hiding a change requires altering every node.

Each *operator action* is a line of text with its own chain entry. One action, the recovery of the gateway's
database (`nodes.core.records.Recovery`), skips the numbers of the lost entries.

The hash is SHA-256 over a canonical encoding, whose version each chain entry states. Version 1 is MessagePack,
with each value in its shortest form, and each record as a map from field names to values, in declaration order.
A field that has its default is omitted. A new field therefore leaves all old hashes valid, and still cannot be
forged in an old record. Its default must be None, False, 0, empty or an enum member, because msgspec recognizes
defaults by identity. To rename, reorder or remove a field, or to change a default, add a version.

Source: Haber and Stornetta, How to Time-Stamp a Digital Document (1991).
"""

from collections.abc import Sequence
from hashlib import sha256

from msgspec import msgpack, to_builtins
from msgspec.structs import replace

from nodes.core.models import Record

HASH_BYTES = 32

ENCODING_VERSION = 1

_CHECKPOINT_INTERVAL_US = 5_000_000
"""The minimum interval between two stored checkpoints of the same peer."""

_encode = msgpack.Encoder().encode


class ChainHead(Record, frozen=True):
    """A chain entry, and the head of the chain up to it. ``hash`` covers all records up to ``last_sequence``."""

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
    """Consecutive chain entries, and their peer checkpoints, each with the number of the entry that covers it."""

    entries: Sequence[ChainHead] = ()
    checkpoints: Sequence[tuple[int, PeerCheckpoint]] = ()


class EntryContent(Record, frozen=True):
    """The stored data that a chain entry should cover.

    ``follows`` is the number of the preceding entry if a recovery skipped some, otherwise None.
    """

    records: Sequence[Record] = ()
    checkpoints: Sequence[PeerCheckpoint] = ()
    actions: Sequence[str] = ()
    follows: int | None = None


class HashChain:
    """The growing end of a node's chain. Commit `take_changes` in the same database transaction as the records."""

    def __init__(self, head: ChainHead) -> None:
        self.head = head
        self.buffered: dict[str, PeerCheckpoint] = {}
        """The newest checkpoint of each peer that no chain entry covers yet."""
        self._stored_at_us: dict[str, int] = {}
        self._entries: list[ChainHead] = []
        self._checkpoints: list[tuple[int, PeerCheckpoint]] = []

    def add_checkpoint(self, node: str, head: ChainHead) -> None:
        """Buffer the chain head that a peer reported. A later `append` covers it."""
        self.buffered[node] = PeerCheckpoint(node, head.number, head.hash)

    def append(self, records: Sequence[Record], now_us: int, actions: Sequence[str] = ()) -> None:
        """Add a chain entry for ``records`` or ``actions``, and for the buffered checkpoints that are due."""
        due = sorted([node for node in self.buffered if self._is_due(node, now_us)])
        self._stored_at_us |= dict.fromkeys(due, now_us)
        checkpoints = [self.buffered.pop(node) for node in due]
        self.head = extend_chain(self.head, EntryContent(records, checkpoints, actions))
        self._entries.append(self.head)
        self._checkpoints += [(self.head.number, checkpoint) for checkpoint in checkpoints]

    def flush_checkpoints(self) -> None:
        """Add a chain entry for all buffered checkpoints, if there are any. Call it before shutdown."""
        if self.buffered:
            self._stored_at_us.clear()
            self.append([], 0)

    def skip_to(self, number: int) -> None:
        """Give the next chain entry this number. That entry must contain the recovery that explains the gap."""
        self.head = replace(self.head, number=number - 1)

    def take_changes(self) -> ChainPage:
        """Return what was appended since the last call."""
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
    # As dicts: for a struct that declares 16 fields or more, msgspec does not use the shortest form.
    covered = content.checkpoints, content.actions, to_builtins(content.records, builtin_types=(bytes,))
    encoded = _encode((ENCODING_VERSION, head.hash, number, last_sequence, *covered))
    return ChainHead(number, last_sequence, sha256(encoded).digest())


def check_entry(previous: ChainHead, entry: ChainHead, content: EntryContent) -> str | None:
    """Recompute the hash of ``entry``, which follows ``previous``. Return the mismatch, or None."""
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
    except (OverflowError, TypeError, ValueError):  # A tampered record can hold any value.
        is_intact = False
    return None if is_intact else f"{covered} were altered (chain entry {entry.number})"


def check_checkpoint(checkpoint: PeerCheckpoint, entry: ChainHead | None, peer: str) -> str | None:
    """Compare the checkpoint that ``peer`` has of a chain with that chain's entry of the same number.

    ``entry`` is None if the chain has no such entry. Return the mismatch, or None if they agree.
    """
    if entry is None:
        return f"its chain was truncated: {peer} has a checkpoint of entry {checkpoint.number}, which is missing"
    if entry.hash != checkpoint.hash:
        return f"its chain was rewritten: entry {checkpoint.number} does not match the checkpoint at {peer}"
    return None
