"""Lets an auditor read the records of a running node, page by page.

Records and links are written once, so any page of them is as true later as it was at the cut. Accounts and holds
change, so the node keeps them as they were at the latest cuts.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import grpc

from interbank.v1 import audit_pb2 as pb
from interbank.v1 import audit_pb2_grpc
from nodes.common.newest import keep_newest
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account, Hold
from nodes.core.models import Contradiction
from nodes.core.records import RECORDS_PAGE, Recovery
from nodes.core.validation import EPOCH_MAX
from nodes.rpc.context import Context
from nodes.rpc.errors import RpcError
from nodes.storage.sqlite.chain_table import ChainTable
from nodes.storage.sqlite.database import SnapshotExpired
from nodes.wire.codec import contradiction_to_proto, head_to_proto, hold_to_proto, key_to_proto

_CUTS_KEPT = 3
"""How many audits can read at their own pace. For each, the node keeps the old state of accounts changed since."""


ReadAccounts = Callable[[int, int], tuple[Sequence[Account], bool]]
"""(first, maximum count) -> those accounts, and whether there are more; raises `SnapshotExpired`."""


def _has_no_accounts(_first: int, _count: int) -> tuple[Sequence[Account], bool]:
    """`ReadAccounts` of a node that has no accounts."""
    return (), False


class SnapshotState(NamedTuple):
    """The part of a node's books that changes, as it was at a cut."""

    read_accounts: ReadAccounts = _has_no_accounts
    holds: Sequence[Hold] = ()
    contradictions: Sequence[Contradiction] = ()
    resolutions: Sequence[tuple[int, Resolution]] = ()
    """Each with the number of the link that covers it."""
    recoveries: Sequence[Recovery] = ()


class SnapshotCache:
    """The books as of the latest cuts."""

    def __init__(self) -> None:
        self._by_cut: dict[int, SnapshotState] = {}

    def keep(self, cut: int, standing: SnapshotState) -> None:
        """Keep the books of one more cut, and drop the oldest."""
        # Not the lowest number: a restarted gateway numbers its cuts from the beginning again.
        keep_newest(self._by_cut, cut, standing, _CUTS_KEPT)

    def find(self, cut: int) -> SnapshotState:
        """Return the books as of a cut; raises `SnapshotExpired`."""
        if cut not in self._by_cut:
            raise SnapshotExpired
        return self._by_cut[cut]


class AuditService(audit_pb2_grpc.AuditServiceServicer):
    """The RPCs for auditors.

    ``standing(cut)`` returns the state as of a snapshot. ``read(after, until)`` returns a page of
    records. ``thaw`` makes the node write to its database file again.
    """

    def __init__(
        self,
        chain: ChainTable,
        standing: Callable[[int], SnapshotState],
        read: Callable[[int, int], pb.ReadRecordsResponse],
        thaw: Callable[[], None],
    ) -> None:
        self._chain = chain
        self._standing = standing
        self._read = read
        self._thaw = thaw

    async def ReadSnapshot(self, request: pb.ReadSnapshotRequest, context: Context) -> pb.ReadSnapshotResponse:
        """Return a page of accounts and holds as of the cut."""
        try:
            standing = self._standing(request.snapshot_number)
            accounts, has_more = standing.read_accounts(request.start, RECORDS_PAGE)
        except SnapshotExpired:
            said = f"the books of cut {request.snapshot_number} are no longer kept; take another cut"
            raise RpcError(grpc.StatusCode.ABORTED, said) from None
        page = slice(request.start, request.start + RECORDS_PAGE)
        is_last = not has_more and len(standing.holds) <= page.stop
        return pb.ReadSnapshotResponse(
            accounts=map(_write_account, accounts),
            holds=map(hold_to_proto, standing.holds[page]),
            contradictions=[] if request.start else map(contradiction_to_proto, standing.contradictions),
            resolutions=[] if request.start else map(_write_resolution, standing.resolutions),
            recoveries=[]
            if request.start
            else [pb.RecoveryRecord(**each._asdict()) for each in standing.recoveries],
            next_start=0 if is_last else page.stop,
        )

    async def ReadRecords(self, request: pb.ReadRecordsRequest, context: Context) -> pb.ReadRecordsResponse:
        """Return a page of records."""
        return self._read(*_page(request))

    async def ReadChain(self, request: pb.ReadChainRequest, context: Context) -> pb.ReadChainResponse:
        """Return a page of the chain."""
        after, until = _page(request)
        heard = [
            pb.PeerCheckpoint(chain_entry=link, node=told.node, number=told.number, hash=told.hash)
            for link, told in self._chain.checkpoints_between(after, until)
        ]
        return pb.ReadChainResponse(
            entries=map(head_to_proto, self._chain.links(after, until)), peer_checkpoints=heard
        )

    async def ResumeCheckpoints(
        self, request: pb.ResumeCheckpointsRequest, context: Context
    ) -> pb.ResumeCheckpointsResponse:
        """Resume writing to the database file."""
        self._thaw()
        return pb.ResumeCheckpointsResponse()


def _page(request: pb.ReadRecordsRequest | pb.ReadChainRequest) -> tuple[int, int]:
    """Return the numbers after which a page begins and with which it ends."""
    after = min(request.after, EPOCH_MAX)
    return after, min(request.until, after + RECORDS_PAGE, EPOCH_MAX)


def _write_account(account: Account) -> pb.AccountRecord:
    return pb.AccountRecord(
        name=account.name,
        currency=account.currency,
        posted_minor=account.posted,
        held_minor=account.held,
        incoming_minor=account.incoming,
    )


def _write_resolution(chained: tuple[int, Resolution]) -> pb.ResolutionRecord:
    link, (payment_id, payer, epoch, commit, who, why, at_us) = chained
    key = key_to_proto((payment_id, payer, epoch))
    return pb.ResolutionRecord(key=key, commit=commit, actor=who, reason=why, at_us=at_us, chain_entry=link)
