"""The layout of the search index in its tables, and the reads of those tables on either database.

Level 0 has the leaves. Node n of a level covers the nodes from ``n * FANOUT`` of the level below. A node is a hash
table from a key, which is the fingerprint of a term followed by a shape, to the positions of the children or of
the decisions that have the key. Each bucket of that hash table is one row. A node has `FANOUT` times as many
buckets as each of its children, so rows have about the same size at every level, and a lookup reads one row.

The first bucket of a node also lists the earliest and the latest decision time of each child, or of each `FANOUT`
decisions of a leaf. A search by date therefore finds every decision even if the clock has gone back.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from hashlib import blake2s
from typing import Any, NamedTuple

from msgspec import DecodeError, Struct, msgpack

from nodes.core.models import Decision, IdempotencyKey, Kind
from nodes.storage.columns import Row
from nodes.storage.interface import CorruptDatabase
from nodes.storage.search.terms import Term

FANOUT = 32
"""Existing databases depend on this value. It must divide 256, and tests may lower it."""
FINGERPRINT_BYTES = 6
TIMES = b""
"""The key of the decision times in a node's first bucket. Its value alternates between minimum and maximum."""

Bucket = dict[bytes, list[int]]
SelectIn = Callable[[str, str, list[Any]], Awaitable[list[Any]]]
"""Takes a table, a column and distinct values. Returns the records that have one of the values, in any order."""

_LEVEL_SHIFT = 56
_READ_STATE = (
    f"SELECT secret, (SELECT max(id) FROM search_index WHERE id < {1 << _LEVEL_SHIFT}) FROM search_secret"  # noqa: S608
)
# With "=", PostgreSQL could plan this for an empty table as a walk of another index.
_OPEN_REQUESTS = """
SELECT sequence FROM open_authorization WHERE payer_bank = '' AND payer >= $1 AND (payer, sequence) < ($1, $2)
ORDER BY payer DESC, sequence DESC LIMIT $3
"""
_ENDED_REQUESTS = """
SELECT sequence FROM ended_request WHERE merchant = $1 AND ended_by = $2 AND sequence < $3
ORDER BY sequence DESC LIMIT $4
"""
_MISSING_REQUEST = """
SELECT 1 FROM (VALUES {marks}) AS wanted WHERE (
    SELECT 1 FROM ended_request WHERE merchant = column1 AND ended_by = column2 AND sequence = column3
) IS NULL LIMIT 1
"""

encode = msgpack.Encoder().encode
_decode = msgpack.Decoder(Bucket).decode


class IndexRow(Struct):
    """A `Bucket` that is not empty, as MessagePack."""

    id: int
    bucket: bytes


class EndedRequest(Struct, frozen=True):
    """A payment request that is no longer open. Its status changes after its leaf is written, so it is no term."""

    merchant: str
    ended_by: Kind
    """`Kind.PAYMENT` stands for every kind of approval."""
    sequence: int
    """The sequence of the request."""


class IndexState(NamedTuple):
    """How many leaves the index has, and the secret of its fingerprints."""

    secret: bytes
    leaves: int

    @property
    def last_sequence(self) -> int:
        """The sequence of the newest decision that a leaf covers."""
        return self.leaves * node_size(0)


def node_size(level: int) -> int:
    """Return how many decisions a node covers."""
    return FANOUT * count_buckets(level)


def count_buckets(level: int) -> int:
    """Return how many buckets a node has."""
    return int(FANOUT ** (level + 1))


def count_nodes(level: int, leaves: int) -> int:
    """Return how many nodes of a level are complete once this many leaves are.

    A node is written while the leaves of its successor are, a few buckets with each leaf. No commit therefore has
    much more work than any other.
    """
    return max(0, (leaves - count_delay(level)) // int(FANOUT**level))


def count_delay(level: int) -> int:
    """Return by how many leaves the completion of a node follows the last leaf that the node covers."""
    return sum(FANOUT**lower for lower in range(1, level + 1))


def row_id(level: int, node: int, bucket: int) -> int:
    """Return the id of a bucket's row. The ids of a level increase in the order in which its rows are written."""
    return (level << _LEVEL_SHIFT) + node * count_buckets(level) + bucket


def find_bucket(fingerprint: bytes, level: int) -> int:
    """Return the bucket of a fingerprint. Each level splits the buckets of the level below by one more byte."""
    bucket = 0
    for byte in fingerprint[: level + 1]:
        bucket = bucket * FANOUT + byte % FANOUT
    return bucket


def take_fingerprints(terms: Iterable[Term], secret: bytes) -> Iterator[bytes]:
    """Yield the fingerprint of each term. Without the secret, a user could crowd one bucket with chosen terms."""
    copy = blake2s(secret, digest_size=FINGERPRINT_BYTES).copy
    for encoded in map(encode, terms):
        digest = copy()
        digest.update(encoded)
        yield digest.digest()


def decode_bucket(encoded: bytes) -> Bucket:
    """Decode the contents of a row. Raises `CorruptDatabase`."""
    try:
        return _decode(encoded)
    except DecodeError as error:
        raise CorruptDatabase(
            f"the gateway's table search_index is damaged ({error}): stop the gateway and delete all rows of that"
            " table; the gateway rebuilds the index when it starts"
        ) from error


class SearchTables:
    """Reads the tables of the index. ``query`` runs SQL with the placeholders $1, $2 and so on."""

    def __init__(self, query: Callable[..., Awaitable[list[Row]]], select_in: SelectIn) -> None:
        self._query = query
        self._select_in = select_in

    async def read_state(self) -> IndexState:
        """Return the state of the index. Raises `CorruptDatabase`."""
        if len(rows := await self._query(_READ_STATE)) != 1:
            raise CorruptDatabase(
                f"the gateway's table search_secret has {len(rows)} rows, but should have exactly one"
            )
        [(secret, last_id)] = rows
        return IndexState(secret, 0 if last_id is None else last_id // count_buckets(0) + 1)

    async def read_rows(self, ids: Iterable[int]) -> dict[int, bytes]:
        """Return the encoded buckets under those of the ids that have a row."""
        return {row.id: row.bucket for row in await self._select_in("search_index", "id", list(set(ids)))}

    async def read_decisions(self, sequences: Iterable[int]) -> list[Decision]:
        """Return the decisions with these distinct sequences, oldest first."""
        decisions = await self._select_in("decision", "sequence", list(sequences))
        return sorted(decisions, key=lambda decision: decision.sequence)

    async def load_decisions(self, keys: Collection[IdempotencyKey]) -> dict[IdempotencyKey, Decision]:
        """Return the decisions under those of the idempotency keys that have one."""
        decisions = await self._select_in("decision", "payment_id", list({payment_id for payment_id, _ in keys}))
        return {key: decision for decision in decisions if (key := decision.transaction.key) in keys}

    async def read_requests(self, merchant: str, ended_by: Kind | None, before: int, limit: int) -> list[int]:
        """Return the newest sequences below ``before`` of a merchant's open requests or `EndedRequest` rows."""
        if ended_by is None:
            rows = await self._query(_OPEN_REQUESTS, merchant, before, limit)
        else:
            rows = await self._query(_ENDED_REQUESTS, merchant, ended_by.value, before, limit)
        return [sequence for (sequence,) in rows]

    async def has_requests(self, requests: Sequence[EndedRequest]) -> bool:
        """Return whether the table ``ended_request`` contains all of these rows."""
        marks = ", ".join(f"(${first}, ${first + 1}, ${first + 2})" for first in range(1, 3 * len(requests), 3))
        values = [value for row in requests for value in (row.merchant, row.ended_by.value, row.sequence)]
        return not (requests and await self._query(_MISSING_REQUEST.format(marks=marks), *values))
