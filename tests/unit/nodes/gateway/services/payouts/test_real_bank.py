"""A run is one that a real bank accepts, and is settled even if the bank adds a charge to its debit."""

from datetime import UTC, timedelta, timezone

import pytest
from msgspec.structs import replace

from interbank.v1 import payout_pb2 as pb
from nodes.core.closed_loop.payout_evidence import day_of
from nodes.core.closed_loop.payouts import PayoutState
from nodes.core.closed_loop.reconciliation import Line
from nodes.presentation.payout_evidence import list_charged
from nodes.presentation.payouts import advise_upload
from nodes.rpc.errors import FailedPrecondition, InvalidArgument
from nodes.storage.gateway_tables import save_payouts
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.funding import OPENING_MINOR
from tests.support.gateway.treasury import DAY_US, WHY
from tests.support.gateway.treasury import treasury as treasury


async def change_run(treasury, run_id, **fields):
    run = await treasury.engine.query(lambda state: state.store.tables.payouts.load_run(run_id))
    await treasury.commit(save_payouts(runs=[replace(run, **fields)]))


async def start_with_file(treasury, run_id):
    await change_run(treasury, run_id, currency="EUR", pain_version="09")
    run = await treasury.start(run_id)
    return run, (await treasury.call("DownloadPayoutFile", run_id=run_id, actor="root")).content.decode()


@pytest.mark.parametrize("hours", [-23, 23])  # At any time, one of these zones is on another day than UTC.
async def test_the_file_asks_for_the_local_day(treasury, hours):
    treasury.engine.coordinator.time_zone = zone = timezone(timedelta(hours=hours))
    await treasury.confirm()
    run, content = await start_with_file(treasury, await treasury.plan())
    day = day_of(run.sealed_at.ToMicroseconds(), zone)
    assert run.execution_date == day
    assert f"<Dt>{day}</Dt>" in content


async def test_the_planner_chooses_a_later_day_from_which_the_payouts_are_awaited(treasury):
    run_id = await treasury.plan(execution_date=(day := treasury.day(-10)))
    assert day in str((await treasury.desk.propose("StartPayoutRun", run_id=run_id)).details)
    run, content = await start_with_file(treasury, run_id)
    assert f"<Dt>{day}</Dt>" in content
    since_us = await treasury.engine.query(
        lambda it: it.store.tables.payouts.waiting_since("HDFC", PayoutState.OPEN)
    )
    assert day_of(since_us, UTC) == day
    in_time, late = (advise_upload(run, since_us + days * DAY_US, UTC) for days in (0, 1))
    assert day in in_time != late


async def test_a_chosen_day_that_has_passed_by_the_start_is_not_used(treasury):
    await change_run(treasury, run_id := await treasury.plan(), execution_date=treasury.day(1))
    run = await treasury.start(run_id)
    assert run.execution_date == day_of(run.sealed_at.ToMicroseconds(), treasury.engine.coordinator.time_zone)


async def test_a_day_that_is_past_distant_or_malformed_is_refused(treasury):
    for text in treasury.day(1), treasury.day(-32), "Monday", "2027-02-30":
        with pytest.raises(InvalidArgument):
            await treasury.plan(execution_date=text)


async def test_the_rest_of_a_full_run_waits_for_the_next_one(treasury):
    banks = treasury.desk.gateway.access.registry.banks
    assert banks["HDFC"].payouts_per_run == 1000
    banks["HDFC"] = replace(banks["HDFC"], payouts_per_run=1)
    for waiting in 1, 0:
        assert (await treasury.call("PreviewPayoutRun", bank="HDFC")).waiting.count == waiting
        assert [total.count for total in (await treasury.start(await treasury.plan())).totals] == [1]
    assert treasury.bank.gains() == [-OPENING_MINOR] * 2


@pytest.mark.parametrize("names_the_run", [False, True])
async def test_staff_mark_a_run_as_paid_whose_debit_includes_a_charge(treasury, names_the_run):
    await treasury.upload()
    before = await treasury.books()
    run = await treasury.start(await treasury.plan())
    paid = {"run_id": run.id, "resolution": pb.PAYOUT_RESOLUTION_BANK_PAID, **WHY}
    with pytest.raises(FailedPrecondition):
        await treasury.call("ResolvePayouts", **paid)
    await treasury.call("DownloadPayoutFile", run_id=run.id, actor="root")
    await treasury.upload(treasury.debit(2 * OPENING_MINOR + 30, file_ids=run.message_id if names_the_run else ""))
    if names_the_run:
        await treasury.explain(payout_ids=[it.id for it in list_charged(await treasury.evidence())], loss_minor=30)
    else:
        await treasury.call("ResolvePayouts", **paid)
    await treasury.upload()
    payouts = (await treasury.call("ListPayouts", run_id=run.id)).payouts
    assert [(it.state, it.resolution) for it in payouts] == [(pb.PAYOUT_STATE_SENT, paid["resolution"])] * 2
    after = await treasury.books()
    assert (after.lines[Line.PAYOUTS], after.sections().surplus_minor) == (0, before.sections().surplus_minor - 30)
    assert not (await treasury.evidence()).entries
