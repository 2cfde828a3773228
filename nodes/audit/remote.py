"""Reads the records of running nodes for an audit: takes a consistent snapshot, then pages through each node.

Payments continue meanwhile. Records are immutable, so a page read later still matches the snapshot, and records
written after the snapshot are not requested. The audit has one request in flight at a time, so a
payment waits for one page at most. Pages are spooled, because the audit iterates over them several times.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from tempfile import TemporaryFile
from typing import IO, Generic, Protocol, TypeVar

from google.protobuf.message import Message

from interbank.errors import Internal, NotFound, SnapshotExpired
from interbank.sanitize import escape_unprintable
from interbank.v1 import audit_pb2 as pb
from interbank.v1 import bank_pb2, operator_pb2
from nodes.core.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account
from nodes.core.models import Contradiction
from nodes.core.records import GATEWAY, RECORDS_PAGE, BankRecords, Chain, GatewayRecords, Page, Recovery
from nodes.wire.codec import columns_from_proto, hold_from_proto, key_from_proto

Response = TypeVar("Response", bound=Message)

_SNAPSHOT_ATTEMPTS = 5


class NodeClient(Protocol):
    """The calls that an audit makes. They raise `interbank.ClientError`."""

    def take_snapshot(self, *, retain_state: bool) -> operator_pb2.CreateSnapshotResponse:
        """Take a consistent snapshot of all nodes; called on the gateway only."""

    def read_state(self, snapshot: int, start: int) -> pb.ReadSnapshotResponse:
        """Return one page of the node's mutable state as of a snapshot."""

    def read_records(self, after: int, until: int) -> pb.ReadRecordsResponse:
        """Return the first page of the records with sequences in (after, until]."""

    def read_chain(self, after: int, until: int) -> pb.ReadChainResponse:
        """Return the first page of the chain entries with numbers in (after, until]."""


@contextmanager
def read_snapshot(
    gateway: NodeClient, banks: Mapping[str, NodeClient]
) -> Iterator[tuple[GatewayRecords, list[BankRecords]]]:
    """Take a snapshot and yield the records of all nodes as of it. They are readable until the block ends.

    Raises `interbank.ClientError`: `NotFound` if the gateway has a bank that is not in ``banks``, and
    `Internal` if a bank sends unreadable records.
    """
    for attempt in range(1, _SNAPSHOT_ATTEMPTS + 1):
        snapshot = gateway.take_snapshot(retain_state=True)
        if unknown := [each.bank for each in snapshot.banks if each.bank not in banks]:
            raise NotFound(f"the gateway has banks that are not configured here: {', '.join(unknown)}")
        number = snapshot.snapshot_number
        try:
            # The mutable state comes first: nodes retain it only for the newest snapshots.
            nodes = [_RemoteReader(GATEWAY, gateway, number, snapshot.head)]
            nodes += [_RemoteReader(each.bank, banks[each.bank], number, each.head) for each in snapshot.banks]
            break
        except SnapshotExpired:
            if attempt == _SNAPSHOT_ATTEMPTS:
                raise
    with TemporaryFile() as spool:
        for node in nodes:
            node.fetch_history(spool)
        yield nodes[0].gateway_records(snapshot.epoch), [node.bank_records() for node in nodes[1:]]


class _Spool(Generic[Response]):
    """Appends ``pages`` to ``file``. Several iterations over them may be active at once, in one thread."""

    def __init__(self, file: IO[bytes], kind: type[Response], pages: Iterable[Response]) -> None:
        self._file = file
        self._kind = kind
        self._extents = [(file.tell(), file.write(page.SerializeToString())) for page in pages]

    def __iter__(self) -> Iterator[Response]:
        for offset, length in self._extents:
            self._file.seek(offset)
            yield self._kind.FromString(self._file.read(length))


class _RemoteReader:
    """Reads one node as of a snapshot, at which its chain ended in ``head``. It fetches the state at once."""

    def __init__(self, name: str, client: NodeClient, snapshot: int, head: bank_pb2.ChainHead) -> None:
        self._name = name
        self._client = client
        self._head = head
        self._state = [client.read_state(snapshot, 0)]
        while start := self._state[-1].next_start:
            self._state.append(client.read_state(snapshot, start))
        self._records: Iterable[pb.ReadRecordsResponse] = ()
        self._chain: Iterable[pb.ReadChainResponse] = ()

    def fetch_history(self, spool: IO[bytes]) -> None:
        """Fetch the records and the hash chain into a temporary file."""
        until = self._head.last_sequence
        records = (self._client.read_records(after, until) for after in range(0, until, RECORDS_PAGE))
        self._records = _Spool(spool, pb.ReadRecordsResponse, records)
        self._chain = _Spool(spool, pb.ReadChainResponse, self._fetch_chain())

    def _fetch_chain(self) -> Iterator[pb.ReadChainResponse]:
        for first, until in self._chain_ranges():
            for after in range(first, until, RECORDS_PAGE):
                yield self._client.read_chain(after, until)

    def _chain_ranges(self) -> Iterator[tuple[int, int]]:
        """Yield the ranges (after, until] of entry numbers. A recovery of the gateway can skip billions."""
        after = 0
        for recovery in self._recoveries() if self._name == GATEWAY else ():
            yield after, min(recovery.follows, self._head.number)
            after = recovery.entry - 1
        yield after, self._head.number

    def gateway_records(self, epoch: int) -> GatewayRecords:
        """Return what was fetched from the gateway."""
        contradictions = [
            Contradiction(
                *key_from_proto(each.transaction),
                escape_unprintable(each.received),
                escape_unprintable(each.recorded),
            )
            for page in self._state
            for each in page.contradictions
        ]
        resolutions = [
            (
                each.chain_entry,
                Resolution(*key_from_proto(each.key), each.commit, each.actor, each.reason, each.at_us),
            )
            for page in self._state
            for each in page.resolutions
            if each.chain_entry <= self._head.number  # The gateway also returns those made after the snapshot.
        ]
        recoveries = self._recoveries()
        chain = self._hash_chain().with_actions(resolutions, recoveries)
        resolved = [resolution for _, resolution in resolutions]
        return GatewayRecords(epoch, self._decisions, contradictions, resolved, chain, recoveries)

    def bank_records(self) -> BankRecords:
        """Return what was fetched from a bank."""
        accounts = [
            Account(each.name, each.currency, each.posted_minor, each.held_minor, each.incoming_minor)
            for page in self._state
            for each in page.accounts
        ]
        holds = [hold_from_proto(hold) for page in self._state for hold in page.holds]
        return BankRecords(self._name, accounts, holds, self._entries, self._hash_chain())

    def _recoveries(self) -> list[Recovery]:
        return [
            Recovery(
                each.chain_entry,
                each.previous_entry,
                each.actor,
                each.reason,
                each.at_us,
                each.peer_checkpoints,
                each.node,
            )
            for page in self._state
            for each in page.recoveries
        ]

    def _decisions(self) -> Iterator[Page]:
        pages = (columns_from_proto(page.decisions) for page in self._records)
        return (columns for columns in pages if columns[0])

    def _entries(self) -> Iterator[Page]:
        for page in self._records:
            try:
                sequences, payment_ids, *others = columns_from_proto(page.entries)
            except ValueError as error:
                raise Internal(f"{self._name} sent unreadable records: {error}") from error
            # An opening balance has no payment id; the hash covers it as NULL.
            if sequences:
                yield sequences, [payment_id or None for payment_id in payment_ids], *others

    def _hash_chain(self) -> Chain:
        return Chain(
            lambda: (
                ChainHead(each.number, each.last_sequence, each.hash)
                for page in self._chain
                for each in page.entries
            ),
            lambda: (
                (each.chain_entry, PeerCheckpoint(each.node, each.number, each.hash))
                for page in self._chain
                for each in page.peer_checkpoints
            ),
        )
