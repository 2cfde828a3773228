"""Every run needs evidence that the statements are current, and an honest treasurer can always give it."""

import pytest
from msgspec.structs import replace

from interbank.v1 import bank_statement_pb2
from interbank.v1 import payout_pb2 as pb
from nodes.bank_statements.transfers import request_import
from nodes.common.clock import clock
from nodes.core.closed_loop.reconciliation import Line
from nodes.rpc.errors import FailedPrecondition, InvalidArgument
from nodes.storage.gateway_tables import save_bank_transfers, save_payouts
from tests.support.gateway.bank_statements import IBAN, statement_of
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.treasury import CANCELLED, DAY_US, DONE, STOPPED, WHY, reason_of
from tests.support.gateway.treasury import treasury as treasury

OPENING = 10**6


async def is_planned(treasury):
    """Return whether a run can be planned, on which the listed evidence must agree."""
    if (await treasury.evidence()).is_stopped:
        assert await reason_of(treasury.plan()) == STOPPED
        return False
    return bool(await treasury.plan())


async def test_a_run_waits_for_the_statements_that_show_a_recall(treasury):
    await treasury.upload(top_up := treasury.credit(200, days_ago=17), days_ago=17, opening_date=treasury.day(18))
    assert not await is_planned(treasury)
    with pytest.raises(FailedPrecondition):  # The online banking shows the balance after the recall.
        await treasury.confirm(closing_balance_minor=OPENING)
    await treasury.upload(treasury.recall(top_up), days_ago=1, opening_date=treasury.day(18))
    assert (await treasury.evidence()).statements.is_current
    assert not await is_planned(treasury)


@pytest.mark.parametrize(
    ("days_ago", "created_days_ago", "is_interim", "is_enough", "is_enough_after_recovery"),
    [
        pytest.param(2, 0, False, False, False, id="the day before yesterday"),
        pytest.param(1, 0, False, True, True, id="yesterday"),
        pytest.param(1, None, False, False, False, id="yesterday, without a time of creation"),
        pytest.param(0, None, False, True, True, id="today, without a time of creation"),
        pytest.param(1, 1, False, True, False, id="yesterday evening"),
        pytest.param(1, 1, True, False, False, id="yesterday morning"),
        pytest.param(0, 0, True, True, True, id="this morning"),
        pytest.param(0, 1, False, False, False, id="yesterday, but dated ahead"),
    ],
)
async def test_only_a_final_balance_is_evidence(
    treasury, *, days_ago, created_days_ago, is_interim, is_enough, is_enough_after_recovery
):
    created = "" if created_days_ago is None else treasury.day(created_days_ago)
    await treasury.upload(days_ago=days_ago, created_date=created, is_interim=is_interim)
    assert await is_planned(treasury) == is_enough
    await treasury.lose_records(days_ago=1)
    assert await is_planned(treasury) == is_enough_after_recovery


async def test_an_old_statement_with_another_balance_is_no_evidence(treasury):
    await treasury.upload(days_ago=1, is_interim=True)
    await treasury.upload(days_ago=1, opening_balance_minor=5, closing_balance_minor=5)
    assert not await is_planned(treasury)


async def test_nothing_from_the_day_of_a_recovery_unlocks_a_run_on_that_day(treasury):
    planned = await treasury.plan()
    await treasury.lose_records(days_ago=0)
    for fields in {}, {"created_date": treasury.day()}:
        await treasury.upload(**fields)
        assert not await is_planned(treasury)
    with pytest.raises(FailedPrecondition):
        await treasury.confirm(closing_balance_minor=OPENING)
    confirmation = (await treasury.evidence()).recovery.confirmation
    assert await reason_of(treasury.start(planned, recovery_confirmation=confirmation)) == STOPPED


async def test_a_gateway_that_has_gone_back_says_so_and_starts_no_run(treasury):
    planned = await treasury.plan()
    treasury.engine.coordinator.has_gone_back = True
    found = await treasury.evidence()
    assert (found.is_stopped, found.has_gone_back) == (True, True)
    assert await reason_of(treasury.plan()) == "GONE_BACK_IN_TIME"
    assert await reason_of(treasury.start(planned)) == "GONE_BACK_IN_TIME"
    assert (await treasury.call("GetPayoutRun", run_id=planned)).run.state == pb.PAYOUT_RUN_STATE_PLANNED


@pytest.mark.parametrize("has_recovered", [False, True])
async def test_a_quiet_account_needs_the_typed_balance_and_the_approver_is_told(treasury, has_recovered):
    await treasury.upload(treasury.credit(23, days_ago=5), days_ago=5)
    if has_recovered:
        await treasury.lose_records()
    for fields in {}, {"closing_balance_minor": OPENING}:
        with pytest.raises(FailedPrecondition) as raised:
            await treasury.confirm(**fields)
        assert ".23" not in raised.value.message
    with pytest.raises(InvalidArgument):
        await treasury.confirm(closing_balance_minor=OPENING + 23, date=treasury.day(2))
    assert not await is_planned(treasury)

    await treasury.confirm(closing_balance_minor=OPENING + 23, date=treasury.day(1))
    proposal = await treasury.desk.propose("StartPayoutRun", run_id=await treasury.plan())
    assert "dave" in next(detail.text for detail in proposal.details if detail.label == "Statements")
    assert (await treasury.accept(proposal)).state == DONE


async def test_a_typed_balance_ends_when_a_statement_contradicts_it(treasury):
    await treasury.upload(days_ago=5)
    await treasury.confirm(closing_balance_minor=OPENING)
    await treasury.upload(treasury.debit(7, days_ago=3), days_ago=3)
    assert not await is_planned(treasury)


async def test_without_any_statement_the_operator_confirms_the_account_for_one_day(treasury, monkeypatch):
    await treasury.forget_check()
    assert not await is_planned(treasury)
    with pytest.raises(FailedPrecondition):
        await treasury.confirm(closing_balance_minor=0)
    await treasury.confirm()
    assert await is_planned(treasury)
    tomorrow_us = clock.now_us() + DAY_US
    monkeypatch.setattr(type(clock), "now_us", lambda _: tomorrow_us)
    assert (await treasury.evidence()).is_stopped


async def test_an_approval_after_midnight_needs_no_new_evidence(treasury):
    await treasury.upload(days_ago=2)
    await treasury.confirm(closing_balance_minor=OPENING)
    run_id = await treasury.plan()
    await treasury.forget_check()
    assert await reason_of(treasury.start(run_id)) == STOPPED  # So is a plan that release 4.0 has stored.
    [run] = await treasury.engine.query(lambda state: state.store.tables.payouts.unsealed_runs())
    await treasury.commit(save_payouts(runs=[replace(run, planned_at_us=run.planned_at_us - DAY_US)]))
    assert not (await treasury.call("GetPayoutEvidence", bank="HDFC", run_id=run_id)).is_stopped
    assert (await treasury.start(run_id)).state == pb.PAYOUT_RUN_STATE_SEALED
    await treasury.call("DownloadPayoutFile", run_id=run_id, actor="root")
    assert (await treasury.evidence()).is_stopped


@pytest.mark.parametrize(("days_ago", "is_enough"), [(0, True), (1, False)])
async def test_the_last_day_that_4_0_has_imported_is_final_once_it_is_uploaded_again(
    treasury, days_ago, is_enough
):
    await treasury.upload(days_ago=days_ago)
    account = await treasury.engine.query(lambda state: state.store.tables.real_accounts.load(IBAN))
    await treasury.commit(save_bank_transfers((), [replace(account, final_through="")]))
    assert await is_planned(treasury) == is_enough
    await treasury.upload(days_ago=days_ago)
    assert await is_planned(treasury)


# -- corrections ----------------------------------------------------------------


async def correct(treasury, difference_minor):
    """Import today's statement after a gap that holds this difference, and return the correction's ID."""
    await treasury.upload(days_ago=5, sequence_number=1)
    days = {"opening_date": treasury.day(1), "closing_date": treasury.day(), "sequence_number": 3}
    statement = bank_statement_pb2.BankStatement(**statement_of(opening_minor=OPENING + difference_minor, **days))
    correction = bank_statement_pb2.StatementCorrection(difference_minor=difference_minor, reason="lost")
    request = request_import(statement, [], correction)
    request.actor = "root"
    await treasury.call("ImportStatement", request)
    [listed] = (await treasury.evidence()).corrections
    return listed.id


@pytest.mark.parametrize("difference_minor", [-200, 0, 200])
async def test_a_correction_stops_the_runs_until_a_proposal_confirms_it_and_that_books_nothing(
    treasury, difference_minor
):
    sealed = await treasury.start(await treasury.plan(excluded_accounts=["bob@HDFC"]))
    planned = await treasury.plan()
    correction_id = await correct(treasury, difference_minor)
    before = await treasury.books()
    assert not await is_planned(treasury)
    assert await reason_of(treasury.start(planned)) == STOPPED
    assert await reason_of(treasury.call("DownloadPayoutFile", run_id=sealed.id, actor="root")) == STOPPED
    proposal = await treasury.desk.propose("ConfirmCorrection", id=correction_id, reason="why")
    assert not await is_planned(treasury)
    assert (await treasury.accept(proposal)).state == DONE
    await treasury.call("ConfirmCorrection", id=correction_id, **WHY)
    assert await is_planned(treasury)
    assert ((await treasury.books()).lines, before.lines[Line.CORRECTIONS]) == (before.lines, difference_minor)


async def test_a_correction_stops_the_runs_until_all_of_it_is_filled(treasury):
    proposal = await treasury.desk.propose("ConfirmCorrection", id=await correct(treasury, -200), reason="why")
    await treasury.upload(treasury.debit(150, days_ago=4), days_ago=4)
    assert ((await treasury.open(proposal)).state, await is_planned(treasury)) == (CANCELLED, False)
    await treasury.upload(treasury.debit(50, days_ago=3), days_ago=3)
    assert await is_planned(treasury)
