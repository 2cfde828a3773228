"""Tamper evidence: each node's records form a hash chain, with one chain entry for each committed batch.

The hash of an entry covers the previous hash and every field of the batch's records, so recomputing the hashes
reveals any record that was changed, removed, inserted or moved.

Whoever can write the database can also recompute the whole chain. Nodes therefore exchange their *chain
heads*, and each stores the other's head in its own chain as a *peer checkpoint*. A truncated or rewritten
chain no longer matches the checkpoints, so hiding a change requires altering every node.

Each *operator action* is a line of text with its own chain entry. One action, the recovery of the gateway's
database (`nodes.core.records.Recovery`), skips the numbers of the lost entries.

Records are hashed by column, which is five times cheaper than by row (0.2 us per payment). Newlines separate
text values, and `nodes.core.validation` rejects text that contains one.

Source: Haber and Stornetta, How to Time-Stamp a Digital Document (1991).
"""

from collections.abc import Iterable, Sequence
from hashlib import sha256
from struct import pack
from typing import Any, NamedTuple

from nodes.core.models import PAYMENT_ID_BYTES

HASH_BYTES = 32

Record = tuple[Any, ...]
"""Integers, single-line strings and payment ids. A value may be None only if its whole column is."""


class ChainEncodingError(Exception):
    """The records cannot be encoded for hashing, so they were altered after they were written."""


class ChainHead(NamedTuple):
    """A chain entry, and the head of the chain up to it. ``hash`` covers all records up to ``last_sequence``."""

    number: int
    last_sequence: int
    hash: bytes


class PeerCheckpoint(NamedTuple):
    """The chain head that another node reported."""

    node: str
    number: int
    hash: bytes


class EntryContent(NamedTuple):
    """The stored data that a chain entry should cover: ``records`` rows in columns, checkpoints and actions.

    ``follows`` is the number of the preceding entry if a recovery skipped some, otherwise None.
    """

    columns: Iterable[Sequence[Any]]
    records: int
    checkpoints: Sequence[PeerCheckpoint] = ()
    actions: Sequence[str] = ()
    follows: int | None = None


def genesis_head(node: str) -> ChainHead:
    """Return the head of the empty chain of ``node``, which is a bank's name or ``gateway``."""
    return ChainHead(0, 0, sha256(node.encode()).digest())


def extend_chain(
    head: ChainHead,
    records: Sequence[Record],
    checkpoints: Sequence[PeerCheckpoint] = (),
    actions: Sequence[str] = (),
) -> ChainHead:
    """Return the head after appending one chain entry. Raises `ChainEncodingError`."""
    return _hash_entry(head, EntryContent(zip(*records, strict=True), len(records), checkpoints, actions))


def check_entry(previous: ChainHead, entry: ChainHead, content: EntryContent) -> str | None:
    """Recompute the hash of ``entry``, which follows ``previous``. Return the mismatch, or None."""
    expected = entry.last_sequence - previous.last_sequence
    covered = f"records {previous.last_sequence + 1} to {entry.last_sequence}"
    if not expected:
        covered = f"operator actions after record {entry.last_sequence}"
    if previous.number != (entry.number - 1 if content.follows is None else content.follows):
        return f"chain entries {previous.number + 1} to {entry.number - 1} are missing"
    if content.records != expected:
        return f"{covered}: {content.records} found, {expected} expected (chain entry {entry.number})"
    try:
        is_intact = _hash_entry(previous._replace(number=entry.number - 1), content) == entry
    except ChainEncodingError:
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


def _hash_entry(head: ChainHead, content: EntryContent) -> ChainHead:
    columns, count, checkpoints, actions, _ = content
    number, last_sequence = head.number + 1, head.last_sequence + count
    digest = sha256(head.hash)
    try:
        digest.update(pack("<3q", number, last_sequence, len(checkpoints)))
        for node, peer_number, peer_hash in checkpoints:
            digest.update(f"{node}\n{peer_number}\n{peer_hash.hex()}\n".encode())
        if actions:
            digest.update(pack("<q", len(actions)) + "".join(f"{action}\n" for action in actions).encode())
        for column in columns:
            digest.update(_encode(column))
    except Exception as error:  # A tampered row can hold values of any type.
        raise ChainEncodingError(str(error)) from error
    return ChainHead(number, last_sequence, digest.digest())


def _encode(column: Sequence[Any]) -> bytes:
    first = column[0]
    if isinstance(first, int):
        return pack(f"<{len(column)}q", *column)
    if isinstance(first, str):
        return ("\n".join(column) + "\n").encode()
    if first is None and set(column) == {None}:
        return b""
    if set(map(len, column)) != {PAYMENT_ID_BYTES}:
        raise ValueError(f"a payment id is not {PAYMENT_ID_BYTES} bytes long")
    return b"".join(column)
