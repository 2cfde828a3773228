"""Tamper evidence: each node's records form a hash chain, with one link per turn that adds records.

A link's hash covers the previous hash and every field of the turn's records. A record that is changed,
removed, added or moved later shows when the hashes are recomputed. Anyone who can write the file can also
recompute the whole chain, so nodes tell each other their *heads* now and then, and each records what it
heard in a link of its own chain. A chain that was truncated or recomputed does not contain the hash that
others heard: hiding a change takes changing every node. What operators did by hand (an *act*, a line of
text) gets a link of its own in the same chain. One act, the recovery of the gateway's records
(`nodes.core.recovery`), skips the numbers of the lost links.

Hashes are taken over columns, not rows. That is five times cheaper (0.2 us a payment). Newlines separate
texts here, so no text may contain one; `nodes.core.validation` rejects those on arrival.

Source: Haber and Stornetta, How to Time-Stamp a Digital Document (1991).
"""

from collections.abc import Iterable, Sequence
from hashlib import sha256
from struct import pack
from typing import Any, NamedTuple

Record = tuple[Any, ...]
"""Integers, single-line texts, 16-byte ids; None only if the whole column is None."""

HASH_BYTES = 32
_ID_BYTES = 16


class Head(NamedTuple):
    """The newest link of a chain: ``hash`` (32 bytes) covers all records up to ``last_sequence``."""

    number: int
    last_sequence: int
    hash: bytes


class Heard(NamedTuple):
    """The head that another node reported."""

    node: str
    number: int
    hash: bytes


class Unchainable(Exception):
    """These records cannot have been chained: somebody changed them."""


def begin_chain(node: str) -> Head:
    """Return the starting point of the chain of ``node`` (a bank's name, or ``gateway``)."""
    return Head(0, 0, sha256(node.encode()).digest())


def extend_chain(
    head: Head, records: Sequence[Record], heard: Sequence[Heard] = (), acts: Sequence[str] = ()
) -> Head:
    """Return the head after one more link. Raises `Unchainable`."""
    return extend_by_columns(head, zip(*records, strict=True), len(records), heard, acts)


def extend_by_columns(
    head: Head,
    columns: Iterable[Sequence[Any]],
    count: int,
    heard: Sequence[Heard] = (),
    acts: Sequence[str] = (),
) -> Head:
    """Do the same for ``count`` records given as columns."""
    number, last_sequence = head.number + 1, head.last_sequence + count
    digest = sha256(head.hash)
    try:
        digest.update(pack("<3q", number, last_sequence, len(heard)))
        for node, heard_number, heard_hash in heard:
            digest.update(f"{node}\n{heard_number}\n{heard_hash.hex()}\n".encode())
        if acts:
            digest.update(pack("<q", len(acts)) + "".join(f"{act}\n" for act in acts).encode())
        for column in columns:
            digest.update(_encode(column))
    except Exception as error:
        raise Unchainable(str(error)) from error
    return Head(number, last_sequence, digest.digest())


def _encode(column: Sequence[Any]) -> bytes:
    first = column[0]
    if isinstance(first, int):
        return pack(f"<{len(column)}q", *column)
    if isinstance(first, str):
        return ("\n".join(column) + "\n").encode()
    if first is None and set(column) == {None}:
        return b""
    if set(map(len, column)) != {_ID_BYTES}:
        raise ValueError("an id is not 16 bytes long")
    return b"".join(column)


class Found(NamedTuple):
    """What a link should cover, as found: a number of ``records`` in columns, heads heard, and acts.

    ``follows`` is the number of the link that it should follow, None for the previous one.
    """

    columns: Iterable[Sequence[Any]]
    records: int
    heard: Sequence[Heard] = ()
    acts: Sequence[str] = ()
    follows: int | None = None


def find_break(before: Head, link: Head, found: Found) -> str:
    """Recompute the hash of ``link``, which follows ``before``; describe the difference, empty if none."""
    wanted = link.last_sequence - before.last_sequence
    what = f"records {before.last_sequence + 1} to {link.last_sequence}"
    if not wanted:
        what = f"operator actions after record {link.last_sequence}"
    if before.number != (link.number - 1 if found.follows is None else found.follows):
        return f"links {before.number + 1} to {link.number - 1} of the chain are missing"
    if found.records != wanted:
        return f"{what}: {found.records} found, {wanted} expected (link {link.number})"
    try:
        is_intact = extend_by_columns(before._replace(number=link.number - 1), *found[:-1]) == link
    except Unchainable:
        is_intact = False
    return "" if is_intact else f"{what} were altered (link {link.number})"


def explain_head(heard: Heard, link: Head | None, listener: str) -> str:
    """Describe how the head that ``listener`` heard differs from the ``link`` of that number; empty if equal."""
    if link is None:
        return f"its chain was truncated: {listener} has heard of link {heard.number}, which is missing"
    if link.hash != heard.hash:
        return f"its chain was rewritten: link {heard.number} is not the one that {listener} has heard of"
    return ""
