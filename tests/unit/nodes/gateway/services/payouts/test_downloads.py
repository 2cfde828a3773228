"""A run's file is handed out only when that is safe, and never without a record."""

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from interbank.v1 import payout_pb2 as pb
from nodes.core.closed_loop.bank_transfers import BankTransfer, State
from nodes.core.closed_loop.payouts import LeftOut, PayoutResolution
from nodes.gateway.services.payouts import downloads, records
from nodes.gateway.services.payouts.pain import digest_file, write_file
from nodes.gateway.services.payouts.witness import Witness
from nodes.rpc.context import set_caller
from nodes.rpc.errors import DataLoss, FailedPrecondition, InvalidArgument, NotFound, Unavailable
from nodes.storage.gateway_tables import save_bank_transfers, save_payouts, with_serial
from tests.support.gateway.engine import OPERATOR
from tests.support.payout_files import RUN, withdrawn

ALICE, BOB = withdrawn("alice", 100), withdrawn("bob", 250)
CONTENT = write_file(RUN, [ALICE, BOB])
SEALED = replace(RUN, file_digest=digest_file(CONTENT), sealed_timeline=10, sealed_serial=5)


class Desk:
    """The downloads of a gateway that has one sealed run."""

    def __init__(self, engine):
        self.engine = engine
        self.lead(needs_shipment=False)

    def lead(self, *, needs_shipment=True):
        self.witness = Witness(self.engine, Mock(), needs_shipment=needs_shipment)
        self.downloads = downloads.Downloads(self.engine, Mock(), self.witness)

    async def save(self, *payouts, position=(10, 7), **run_fields):
        changes = with_serial(save_payouts(payouts, [replace(SEALED, **run_fields)]), *position)
        await self.engine.query(lambda state: state.store.commit(changes))

    async def download(self, actor="dave", run_id=RUN.id, **fields):
        set_caller(OPERATOR)
        return await self.downloads.download(pb.DownloadPayoutFileRequest(run_id=run_id, actor=actor, **fields))

    async def ship(self, timeline, serial):
        set_caller(OPERATOR)
        await self.witness.compare(pb.CompareHistoryRequest(is_owner=True))
        await self.witness.record_shipment(pb.RecordShipmentRequest(timeline=timeline, serial=serial))

    async def refuses(self, error, reason=""):
        with pytest.raises(error) as raised:
            await self.download()
        run = await self.engine.query(lambda state: state.store.tables.payouts.load_run(RUN.id))
        return raised.value.reason == reason and not run.downloads


@pytest.fixture
async def desk(administered):
    await administered.start()
    desk = Desk(administered.engine)
    await desk.save(ALICE, BOB)
    return desk


async def test_every_download_gives_the_same_file_and_lists_the_earlier_ones(desk):
    responses = [await desk.download(), *await asyncio.gather(desk.download("erin"), desk.download("erin"))]
    assert {response.content for response in responses} == {CONTENT}
    earlier = sorted([download.actor for download in response.earlier_downloads] for response in responses)
    assert earlier == [[], ["dave"], ["dave", "erin"]]


async def test_the_file_is_not_returned_until_the_download_is_committed(desk, store):
    store.may_commit.clear()
    call = asyncio.create_task(desk.download())
    await store.is_suspended.wait()
    assert not call.done()
    store.may_commit.set()
    assert (await call).content == CONTENT


@pytest.mark.parametrize(
    "fields", [{"resolution": PayoutResolution.PUT_BACK}, {"is_in_doubt": True}, {"is_erased": True}]
)
async def test_a_file_that_could_pay_twice_is_refused(desk, fields):
    await desk.save(replace(BOB, **fields))
    assert await desk.refuses(FailedPrecondition, "FILE_OBSOLETE")


async def test_a_payout_that_is_resolved_while_the_file_is_written_stops_the_download(desk, monkeypatch):
    def write_and_resolve(*records):
        resolving = desk.save(replace(BOB, resolution=PayoutResolution.PUT_BACK))
        asyncio.run_coroutine_threadsafe(resolving, loop).result()
        return write_file(*records)

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(downloads, "write_file", write_and_resolve)
    assert await desk.refuses(FailedPrecondition, "FILE_OBSOLETE")


async def test_an_iban_that_was_changed_in_the_database_is_not_paid(desk):
    await desk.save(replace(BOB, iban="DE02120300000000202051"))
    assert await desk.refuses(DataLoss)


async def test_only_a_sealed_run_with_transfers_is_downloaded_and_only_by_somebody_with_a_name(desk):
    with pytest.raises(NotFound):
        await desk.download(run_id="other\0")
    with pytest.raises(InvalidArgument):
        await desk.download(actor="dave\n1 erin")
    await desk.save(sealed_at_us=0)
    assert await desk.refuses(FailedPrecondition)
    await desk.save(*(replace(payout, left_out=LeftOut.DECLINED) for payout in (ALICE, BOB)))
    assert await desk.refuses(FailedPrecondition)


@pytest.mark.parametrize("version", ["09", ""])
async def test_the_first_download_waits_until_a_shipment_contains_the_seal(desk, version):
    await desk.save(pain_version=version)
    desk.lead()
    assert await desk.refuses(Unavailable, "NOT_SHIPPED")
    await desk.ship(10, 4)
    assert await desk.refuses(Unavailable, "NOT_SHIPPED")
    await desk.ship(10, 5)
    assert (await desk.download()).content == (CONTENT if version else b"")
    desk.lead()
    await desk.ship(10, 0)
    assert (await desk.download()).earlier_downloads


@pytest.mark.parametrize("position", [(8, 7), (12, 7), (10, 8)])
async def test_the_shipment_of_another_history_does_not_count(desk, position):
    desk.lead()
    with pytest.raises(FailedPrecondition):
        await desk.ship(*position)
    assert await desk.refuses(Unavailable, "NOT_SHIPPED")


async def test_after_a_recovery_the_new_timeline_must_be_shipped(desk):
    await desk.save(position=(12, 0))
    desk.lead()
    with pytest.raises(FailedPrecondition):
        await desk.ship(10, 7)
    assert await desk.refuses(Unavailable, "NOT_SHIPPED")
    await desk.ship(12, 0)
    assert (await desk.download()).content == CONTENT


@pytest.mark.parametrize(
    ("marks", "reference", "is_credit", "is_executed"),
    [
        ({}, "another", False, False),
        ({}, RUN.id, True, False),
        ({}, RUN.id, False, True),
        ({}, BOB.id, False, True),
        ({"sent_date": "2027-01-02"}, "another", False, True),
        ({"returned_date": "2027-01-02", "resolution": PayoutResolution.PUT_BACK}, "another", False, True),
    ],
)
async def test_a_run_is_executed_once_a_statement_shows_any_of_it(desk, marks, reference, is_credit, is_executed):
    entry = BankTransfer("e", RUN.debtor_iban, RUN.bank, "2027-01-02", 1, "EUR", is_credit, False, "", "", "")
    entry = replace(entry, is_open=False, payout_reference=reference, payout_state=int(State.PAYOUT_MISMATCH))
    await desk.save(replace(ALICE, **marks), position=(10, 8), payout_count=2)
    await desk.engine.query(lambda state: state.store.commit(save_bank_transfers([entry])))
    [run] = (await records.list_runs(desk.engine, pb.ListPayoutRunsRequest())).runs
    assert run.is_executed == is_executed
    if is_executed:
        assert await desk.refuses(FailedPrecondition, "FILE_EXECUTED")
    else:
        assert (await desk.download()).content == CONTENT


async def test_a_run_without_a_file_is_refused_too_once_it_is_executed(desk):
    await desk.save(replace(ALICE, sent_date="2027-01-02"), pain_version="")
    assert await desk.refuses(FailedPrecondition, "FILE_EXECUTED")


async def test_of_two_operators_who_know_of_no_download_only_one_gets_the_file(desk):
    calls = (desk.download(actor, known_downloads=0) for actor in ("dave", "erin"))
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [result.reason for result in results if isinstance(result, FailedPrecondition)] == [
        "ALREADY_DOWNLOADED"
    ]
    assert (await desk.download(known_downloads=1)).content == CONTENT
