"""The gRPC service through which an auditor reads a running node's records, one page per call.

Records and chain entries are immutable, so a page read after a snapshot still matches it. Accounts and holds
change, so a bank retains them as of its newest snapshots. A page takes about 10 ms of the node's event loop.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from cachetools import FIFOCache

from interbank.v1 import audit_pb2 as pb
from interbank.v1 import audit_pb2_grpc
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account, Hold
from nodes.core.models import Contradiction
from nodes.core.records import RECORDS_PAGE, Recovery
from nodes.core.validation import EPOCH_MAX
from nodes.rpc.context import Context
from nodes.rpc.errors import Aborted
from nodes.storage.sqlite.chain_table import ChainTable
from nodes.wire.codec import contradiction_to_proto, head_to_proto, hold_to_proto, key_to_proto

SNAPSHOTS_RETAINED = 3
"""The number of audits that can read at once. Each costs a copy of the accounts that change while it runs."""


class SnapshotExpired(Exception):
    """The node no longer retains its state as of this snapshot."""


class SnapshotState(NamedTuple):
    """The mutable part of a node's database, as of a snapshot."""

    read_accounts: Callable[[int, int], tuple[Sequence[Account], bool]] | None = None
    """Takes (offset, limit), and returns those accounts and whether more follow. Raises `SnapshotExpired`."""
    holds: Sequence[Hold] = ()
    contradictions: Sequence[Contradiction] = ()
    resolutions: Sequence[tuple[int, Resolution]] = ()
    """Each with the number of the chain entry that covers it."""
    recoveries: Sequence[Recovery] = ()


class SnapshotCache:
    """A bank's state as of its newest snapshots."""

    def __init__(self) -> None:
        # Evicted by age, not by number: a restarted gateway numbers its snapshots from 1 again.
        self._states = FIFOCache[int, SnapshotState](SNAPSHOTS_RETAINED)

    def add(self, number: int, state: SnapshotState) -> None:
        """Retain the state of a snapshot, evicting the oldest if necessary."""
        self._states[number] = state

    def get(self, number: int) -> SnapshotState:
        """Return the state as of a snapshot. Raises `SnapshotExpired`."""
        if number not in self._states:
            raise SnapshotExpired
        return self._states[number]


class AuditService(audit_pb2_grpc.AuditServiceServicer):
    """Implements ``interbank.v1.AuditService`` for the gateway and for banks.

    ``snapshot_state`` takes a snapshot number, and raises `SnapshotExpired`. ``read_records`` takes a range of
    sequences (after, until].
    """

    def __init__(
        self,
        chain: ChainTable,
        snapshot_state: Callable[[int], SnapshotState],
        read_records: Callable[[int, int], pb.ReadRecordsResponse],
        resume_checkpoints: Callable[[], None],
    ) -> None:
        self._chain = chain
        self._snapshot_state = snapshot_state
        self._read_records = read_records
        self._resume_checkpoints = resume_checkpoints

    async def ReadSnapshot(self, request: pb.ReadSnapshotRequest, context: Context) -> pb.ReadSnapshotResponse:
        """Return a page of accounts and holds as of a snapshot. The first page has the rest of the state."""
        start, end = request.start, request.start + RECORDS_PAGE
        try:
            state = self._snapshot_state(request.snapshot_number)
            accounts, has_more = state.read_accounts(start, RECORDS_PAGE) if state.read_accounts else ((), False)
        except SnapshotExpired:
            message = f"snapshot {request.snapshot_number} has expired; take another one"
            raise Aborted(message) from None
        response = pb.ReadSnapshotResponse(
            accounts=map(_account_to_proto, accounts),
            holds=map(hold_to_proto, state.holds[start:end]),
            next_start=end if has_more or len(state.holds) > end else 0,
        )
        if start == 0:
            response.contradictions.extend(map(contradiction_to_proto, state.contradictions))
            response.resolutions.extend(_resolution_to_proto(*each) for each in state.resolutions)
            response.recoveries.extend(map(_recovery_to_proto, state.recoveries))
        return response

    async def ReadRecords(self, request: pb.ReadRecordsRequest, context: Context) -> pb.ReadRecordsResponse:
        """Return a page of decisions or journal entries."""
        return self._read_records(*_page_range(request))

    async def ReadChain(self, request: pb.ReadChainRequest, context: Context) -> pb.ReadChainResponse:
        """Return a page of chain entries, with the peer checkpoints that they cover."""
        after, until = _page_range(request)
        return pb.ReadChainResponse(
            entries=map(head_to_proto, self._chain.entries(after, until)),
            peer_checkpoints=(
                pb.PeerCheckpoint(chain_entry=entry, node=each.node, number=each.number, hash=each.hash)
                for entry, each in self._chain.checkpoints_between(after, until)
            ),
        )

    async def ResumeCheckpoints(
        self, request: pb.ResumeCheckpointsRequest, context: Context
    ) -> pb.ResumeCheckpointsResponse:
        """Resume the WAL checkpoints that a snapshot paused."""
        self._resume_checkpoints()
        return pb.ResumeCheckpointsResponse()


def _page_range(request: pb.ReadRecordsRequest | pb.ReadChainRequest) -> tuple[int, int]:
    """Clamp a requested range (after, until] to one page, and to SQLite's signed integers."""
    after = min(request.after, EPOCH_MAX)
    return after, min(request.until, after + RECORDS_PAGE, EPOCH_MAX)


def _account_to_proto(account: Account) -> pb.AccountRecord:
    return pb.AccountRecord(
        name=account.name,
        currency=account.currency,
        posted_minor=account.posted,
        held_minor=account.held,
        incoming_minor=account.incoming,
    )


def _resolution_to_proto(entry: int, resolution: Resolution) -> pb.ResolutionRecord:
    return pb.ResolutionRecord(
        key=key_to_proto(resolution.transaction),
        commit=resolution.commit,
        actor=resolution.actor,
        reason=resolution.reason,
        at_us=resolution.at_us,
        chain_entry=entry,
    )


def _recovery_to_proto(recovery: Recovery) -> pb.RecoveryRecord:
    return pb.RecoveryRecord(
        chain_entry=recovery.entry,
        previous_entry=recovery.follows,
        actor=recovery.actor,
        reason=recovery.reason,
        at_us=recovery.at_us,
        peer_checkpoints=recovery.heads,
        node=recovery.node,
    )
