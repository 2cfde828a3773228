"""A gateway whose database lacks a record of the off-site repository stops, and no file leaves before it knows."""

from functools import partial
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from interbank.v1 import payout_pb2 as pb
from nodes.core.coordinator import GoneBack
from nodes.core.history.witness import Mark, is_lacking
from nodes.gateway.batch import begin_epoch
from nodes.gateway.services.payouts.downloads import Downloads
from nodes.gateway.services.payouts.witness import Witness
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, Unavailable
from nodes.storage.gateway_tables import save_payouts, with_serial
from nodes.telemetry.warning_codes import WarningCode
from tests.support.gateway.engine import OPERATOR
from tests.support.payout_files import RUN, withdrawn

OWN = Mark(10, 7, 5, b"entry", b"commit")
SEALED = replace(RUN, pain_version="", sealed_timeline=10, sealed_serial=5)


@pytest.mark.parametrize(
    ("mark", "own", "was_recovered", "expected"),
    [
        ({}, {}, False, False),
        ({"serial": 6, "commit_digest": b""}, {}, False, False),
        ({}, {"serial": 5000, "commit_digest": b""}, False, False),
        ({"entry": 0, "entry_hash": b"genesis"}, {"entry_hash": b""}, False, False),
        ({}, {"entry_hash": b""}, True, True),
        ({}, {"entry_hash": b"overtaken", "serial": 9}, True, True),
        ({"serial": 8}, {"commit_digest": b""}, True, True),
        ({}, {"serial": 9, "commit_digest": b"overtaken"}, True, True),
        ({"timeline": 12, "serial": 0}, {}, True, True),
        ({"timeline": 8, "serial": 9}, {"entry_hash": b""}, True, False),
        ({"timeline": 8}, {"entry_hash": b""}, False, True),
    ],
)
def test_only_a_record_that_is_missing_without_a_recovery_is_evidence(mark, own, was_recovered, expected):
    assert is_lacking(replace(OWN, **mark), replace(OWN, **own), was_recovered=was_recovered) is expected


class Desk:
    def __init__(self, engine):
        self.engine = engine
        self.lead()

    def lead(self):
        self.witness = Witness(self.engine, Mock(), needs_shipment=True)
        self.downloads = Downloads(self.engine, Mock(), self.witness)

    async def save(self, serial, run=SEALED):
        changes = with_serial(save_payouts([withdrawn("alice", 100)], [run]), 10, serial)
        await self.engine.query(lambda state: state.store.commit(changes))

    async def mark(self, serial=7, **changes):
        head = await self.engine.query(lambda state: state.store.chain_head())
        return pb.HistoryMark(
            **{"timeline": 10, "serial": serial, "entry": head.number, "entry_hash": head.hash} | changes
        )

    async def compare(self, *marks, is_owner=True, serial=0):
        set_caller(OPERATOR)
        return await self.witness.compare(pb.CompareHistoryRequest(marks=marks, is_owner=is_owner, serial=serial))

    async def ship(self):
        await self.compare(await self.mark())
        await self.witness.record_shipment(pb.RecordShipmentRequest(timeline=10, serial=7))

    async def release(self):
        set_caller(OPERATOR)
        await self.witness.release(pb.ReleasePayoutFilesRequest(actor="dave"))

    async def obstacle(self):
        """Return why the file is refused, and require that the spreadsheet is refused alike."""
        set_caller(OPERATOR)
        reasons = set()
        for call in (
            partial(self.engine.read, partial(self.downloads.require_exportable, RUN.id)),
            partial(self.downloads.download, pb.DownloadPayoutFileRequest(run_id=RUN.id, actor="dave")),
        ):
            try:
                await call()
                reasons.add("")
            except (FailedPrecondition, Unavailable) as error:
                reasons.add(error.reason)
        [reason] = reasons
        return reason


@pytest.fixture
async def desk(administered):
    await administered.start()
    desk = Desk(administered.engine)
    await desk.save(7)
    return desk


async def test_after_a_start_not_even_a_downloaded_file_leaves_before_the_comparison(desk):
    await desk.ship()
    assert await desk.obstacle() == ""
    desk.lead()
    await desk.witness.record_shipment(pb.RecordShipmentRequest(timeline=10, serial=7))
    assert await desk.obstacle() == "NOT_SHIPPED"
    await desk.compare(await desk.mark())
    assert await desk.obstacle() == ""


async def test_a_gateway_that_has_gone_back_stops_for_good(desk):
    await desk.ship()
    assert await desk.obstacle() == ""
    with pytest.raises(FailedPrecondition):
        await desk.compare(await desk.mark(entry_hash=bytes(32), entry=1))
    for attempt in desk.ship, desk.compare, desk.release:
        with pytest.raises(FailedPrecondition):
            await attempt()
    assert await desk.obstacle() == "GONE_BACK_IN_TIME"
    assert [warning.code for warning in desk.witness.warnings()] == [WarningCode.GONE_BACK_IN_TIME]
    restarted = await desk.engine.query(lambda state: begin_epoch(state.store, timeout_ms=1000))
    assert restarted.coordinator._check_admission(Mock(), (b"", "")) == GoneBack()


async def test_a_lost_download_is_noticed_although_other_commits_have_overtaken_it(desk):
    await desk.save(8, replace(SEALED, downloads="1 dave"))
    lost = await desk.mark(8, commit_digest=(await desk.compare(serial=8)).commit_digest)
    await desk.compare(lost)
    await desk.save(8), await desk.save(9)
    with pytest.raises(FailedPrecondition):
        await desk.compare(lost)


async def test_the_snapshots_of_a_copy_stop_only_the_files(desk):
    await desk.ship()
    await desk.compare(await desk.mark(), is_owner=False)
    assert await desk.obstacle() == "NOT_SHIPPED"
    with pytest.raises(FailedPrecondition):
        await desk.compare(await desk.mark(), await desk.mark(9, is_from_copy=True))
    assert await desk.obstacle() == "NOT_SHIPPED"
    assert not desk.engine.coordinator.has_gone_back


async def test_an_administrator_releases_only_the_runs_that_are_sealed_by_then(desk):
    await desk.release()
    assert await desk.obstacle() == ""
    await desk.save(9, replace(SEALED, sealed_serial=9))
    assert await desk.obstacle() == "NOT_SHIPPED"


async def test_an_impossible_mark_stops_nothing(desk):
    with pytest.raises(InvalidArgument):
        await desk.compare(await desk.mark(entry=2**63))
    assert not desk.engine.coordinator.has_gone_back
