"""What an auditor reads from a node: the books of the newest cuts are kept, and readers delay nobody."""

import asyncio
import time
from itertools import pairwise

from interbank.v1 import audit_pb2 as pb
from nodes.audit.service import _CUTS_KEPT, AuditService, SnapshotCache, SnapshotState
from nodes.storage.sqlite.database import SnapshotExpired


def is_kept(standings, cut):
    try:
        return bool(standings.find(cut))
    except SnapshotExpired:
        return False


def test_only_the_books_of_the_newest_cuts_are_kept():
    standings = SnapshotCache()
    kept = {cut: SnapshotState() for cut in range(1, _CUTS_KEPT + 2)}
    for cut, standing in kept.items():
        standings.keep(cut, standing)
    assert not is_kept(standings, 1)
    assert all(standings.find(cut) is kept[cut] for cut in range(2, _CUTS_KEPT + 2))
    assert not is_kept(standings, 99)


def test_a_gateway_that_restarts_its_numbering_gets_its_own_books():
    standings = SnapshotCache()
    for _ in range(2):
        for cut in range(1, _CUTS_KEPT + 1):
            newest = SnapshotState()
            standings.keep(cut, newest)
            assert standings.find(cut) is newest
    standings.keep(9, SnapshotState())
    assert not is_kept(standings, 1)
    assert is_kept(standings, 2)


async def test_other_work_runs_between_pages_however_many_are_requested_at_once():
    read = []
    service = AuditService(None, lambda _: read.append(0) or SnapshotState(), lambda *_: read.append(0), None)
    asked = [
        *(asyncio.create_task(service.ReadRecords(pb.ReadRecordsRequest(), None)) for _ in range(8)),
        *(asyncio.create_task(service.ReadSnapshot(pb.ReadSnapshotRequest(), None)) for _ in range(8)),
    ]
    counts = [0]
    while counts[-1] < len(asked):
        await asyncio.sleep(0)
        counts.append(len(read))
    assert max(after - before for before, after in pairwise(counts)) == 1
    await asyncio.gather(*asked)


async def test_after_each_page_everyone_else_gets_as_much_time():
    """However many pages are requested at once: a payment needs the event loop several times."""
    at_work_s = 0.0

    def read(_after, _until):
        nonlocal at_work_s
        began_s = time.monotonic()
        time.sleep(0.01)
        at_work_s += time.monotonic() - began_s
        return pb.ReadRecordsResponse()

    service = AuditService(None, lambda _: None, read, lambda: None)
    began_s = time.monotonic()
    await asyncio.gather(*(service.ReadRecords(pb.ReadRecordsRequest(until=1), None) for _ in range(10)))
    assert time.monotonic() - began_s > 1.8 * at_work_s
