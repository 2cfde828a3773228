"""A node serves its state page by page, as of its newest snapshots only."""

import grpc
import pytest

from interbank.v1 import audit_pb2 as pb
from nodes.audit.service import SNAPSHOTS_RETAINED, AuditService, SnapshotCache, SnapshotState
from nodes.core.ledger import Hold
from nodes.core.models import Contradiction
from nodes.core.records import RECORDS_PAGE
from nodes.rpc.errors import RpcError
from nodes.storage.sqlite.database import SnapshotExpired


def cache_of(*numbers):
    cache = SnapshotCache()
    for age, number in enumerate(numbers):
        cache.add(number, SnapshotState(holds=[age]))
    return cache


def test_only_the_newest_snapshots_are_retained():
    cache = cache_of(*range(SNAPSHOTS_RETAINED + 1))
    assert cache.get(1).holds == [1]
    with pytest.raises(SnapshotExpired):
        cache.get(0)


def test_a_number_that_a_restarted_gateway_reuses_counts_as_the_newest_snapshot():
    cache = cache_of(1, 2, 3, 1, 9)
    assert cache.get(1).holds == [3]
    with pytest.raises(SnapshotExpired):
        cache.get(2)


async def test_an_expired_snapshot_is_answered_with_aborted():
    service = AuditService(None, SnapshotCache().get, None, None)
    with pytest.raises(RpcError, match="snapshot 7 has expired") as raised:
        await service.ReadSnapshot(pb.ReadSnapshotRequest(snapshot_number=7), None)
    assert raised.value.code is grpc.StatusCode.ABORTED


async def test_holds_are_paged_and_contradictions_come_once():
    hold = Hold(bytes(16), "alice", 1, "alice", "bob", 5, "INR", 7)
    state = SnapshotState(holds=[hold] * (RECORDS_PAGE + 1), contradictions=[Contradiction(*hold[:3], "a", "b")])
    service = AuditService(None, lambda _: state, None, None)
    first = await service.ReadSnapshot(pb.ReadSnapshotRequest(), None)
    last = await service.ReadSnapshot(pb.ReadSnapshotRequest(start=first.next_start), None)
    assert [(len(page.holds), len(page.contradictions)) for page in (first, last)] == [(RECORDS_PAGE, 1), (1, 0)]
    assert last.next_start == 0


async def test_one_call_reads_at_most_one_page():
    service = AuditService(None, None, lambda after, until: (after, until), None)
    assert await service.ReadRecords(pb.ReadRecordsRequest(after=5, until=2**64 - 1), None) == (
        5,
        5 + RECORDS_PAGE,
    )
