"""A recalled top-up is taken back from what a leaver is owed, so that no run pays it out."""

import pytest
from msgspec.structs import replace

from interbank.v1 import payout_pb2 as pb
from nodes.core.closed_loop.reconciliation import Line
from nodes.core.models import Kind
from nodes.rpc.errors import FailedPrecondition, InvalidArgument
from nodes.storage.gateway_tables import save_payouts
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.funding import OPENING_MINOR
from tests.support.gateway.treasury import CANCELLED, DONE, IBANS, WHY, reason_of
from tests.support.gateway.treasury import treasury as treasury

UNDECIDED = "RECALL_IN_PAYOUT"


@pytest.fixture
async def top_ups(treasury):
    """Alice has only her top-ups of 200 and 50."""
    for kind, amount_minor in (Kind.WITHDRAWAL, OPENING_MINOR), (Kind.CLOSE, 0):
        await treasury.move("alice", kind, amount_minor, bank="ICICI")
    await treasury.move("alice", Kind.WITHDRAWAL, OPENING_MINOR)
    await treasury.upload(*(entries := [treasury.credit(200, days_ago=1), treasury.credit(50, days_ago=1)]))
    return entries


async def leave(treasury, amount_minor=250):
    balances = [{"bank": "HDFC", "amount_minor": amount_minor}]
    fields = {"balances": balances, "iban": IBANS["alice"], "holder": "A"}
    await treasury.call("OffboardUser", name="alice", idempotency_key="leave", **fields, **WHY)


async def recall(treasury, *entries):
    await treasury.upload(*map(treasury.recall, entries))
    return [entry.id for entry in (await treasury.evidence()).entries]


async def dismiss(treasury, entry_id, **fields):
    await treasury.call("ResolveTransfer", id=entry_id, **fields, **WHY)


async def plan(treasury):
    return await treasury.plan(excluded_accounts=["bob@HDFC"])


async def amounts(treasury, state):
    listed = await treasury.call("ListPayouts", user="alice", states=[f"PAYOUT_STATE_{state}"])
    return sorted(payout.amount_minor for payout in listed.payouts)


async def test_the_next_run_pays_the_rest_once_and_the_books_add_up(treasury, top_ups):
    await leave(treasury)
    before = await treasury.books()
    [entry_id] = await recall(treasury, top_ups[0])
    for _ in range(2):
        await dismiss(treasury, entry_id)
    after = await treasury.books()
    assert (after.lines[Line.PAYOUTS], after.sections()[2:]) == (50, before.sections()[2:])
    assert after.sections().surplus_minor == before.sections().surplus_minor

    run = await treasury.start(await plan(treasury))
    assert await amounts(treasury, "OPEN") == [50]
    with pytest.raises(FailedPrecondition):
        await plan(treasury)
    await treasury.upload(treasury.debit(50, file_ids=run.message_id))
    after = await treasury.books()
    assert (after.lines[Line.PAYOUTS], after.sections().surplus_minor) == (0, before.sections().surplus_minor)
    assert await treasury.payout_debts() == []


async def test_a_claim_that_is_smaller_than_the_recall_is_taken_whole(treasury, top_ups):
    await treasury.pay_cash("alice", 130)
    await leave(treasury, 120)
    before = await treasury.books()
    await dismiss(treasury, *await recall(treasury, top_ups[0]))
    assert (await amounts(treasury, "OWED"), await amounts(treasury, "TAKEN_BACK")) == ([], [120])
    assert (await treasury.books()).sections().surplus_minor == before.sections().surplus_minor - 80


async def test_one_proposal_takes_back_several_recalls_and_shows_them(treasury, top_ups):
    await treasury.upload(third := treasury.credit(7, days_ago=1))
    await leave(treasury, 257)
    chosen = [{"id": entry_id} for entry_id in await recall(treasury, top_ups[0], third)]
    proposal = await treasury.desk.propose("ResolveTransfers", transfers=chosen, reason="why")
    assert "2.07" in str(proposal.details)
    assert (await treasury.accept(proposal)).state == DONE
    assert (await amounts(treasury, "OWED"), await amounts(treasury, "TAKEN_BACK")) == ([50], [7, 200])


async def test_a_dismissal_that_was_proposed_before_she_left_is_cancelled(treasury, top_ups):
    [entry_id] = await recall(treasury, top_ups[0])
    proposal = await treasury.desk.propose("ResolveTransfer", id=entry_id, reason="why")
    await leave(treasury)
    assert (await treasury.open(proposal)).state == CANCELLED


async def test_an_earlier_plan_does_not_pay_the_whole_claim(treasury, top_ups):
    await leave(treasury)
    run_id = await plan(treasury)
    await dismiss(treasury, *await recall(treasury, top_ups[0]))
    await treasury.start(run_id)
    [payout] = (await treasury.call("ListPayouts", run_id=run_id)).payouts
    assert (payout.left_out, await amounts(treasury, "OWED")) == (pb.PAYOUT_LEFT_OUT_OWED_LESS, [50])


async def test_a_claim_in_a_sealed_run_is_put_back_first(treasury, top_ups):
    await leave(treasury)
    run = await treasury.start(await plan(treasury))
    before = await treasury.books()
    [entry_id] = await recall(treasury, top_ups[0])
    assert await reason_of(dismiss(treasury, entry_id)) == UNDECIDED
    await treasury.call("ResolvePayouts", run_id=run.id, resolution="PAYOUT_RESOLUTION_PUT_BACK", **WHY)
    await dismiss(treasury, entry_id)
    assert await reason_of(treasury.call("DownloadPayoutFile", run_id=run.id, actor="root")) == "FILE_OBSOLETE"
    await treasury.start(await plan(treasury))
    assert (await amounts(treasury, "OPEN"), await treasury.payout_debts()) == ([50], [50])
    assert (await treasury.books()).sections().surplus_minor == before.sections().surplus_minor


async def test_a_claim_that_a_recovery_has_put_in_doubt_is_resolved_first(treasury, top_ups):
    await leave(treasury)
    [claim] = await treasury.engine.query(lambda state: state.store.tables.payouts.of_users(["alice"]))
    await treasury.commit(save_payouts([replace(claim, is_in_doubt=True)]))
    await treasury.lose_records()
    [entry_id] = await recall(treasury, top_ups[0])
    assert await reason_of(dismiss(treasury, entry_id)) == UNDECIDED
    await treasury.resolve("BANK_DID_NOT_PAY", claim)
    await dismiss(treasury, entry_id)
    assert (await amounts(treasury, "OWED"), await treasury.payout_debts()) == ([50], [50])


async def test_what_staff_have_withdrawn_before_she_left_is_not_taken_again(treasury, top_ups):
    [entry_id] = await recall(treasury, top_ups[0])
    await treasury.move("alice", Kind.WITHDRAWAL, 200)
    await leave(treasury, 50)
    assert await reason_of(dismiss(treasury, entry_id)) == UNDECIDED
    await dismiss(treasury, entry_id, keep_payouts=True)
    assert await amounts(treasury, "OWED") == [50]
    with pytest.raises(FailedPrecondition):
        await dismiss(treasury, entry_id, take_back_account="alice@HDFC", take_back_minor=50)


@pytest.mark.parametrize("names_her", [True, False])
async def test_staff_state_the_amount_of_a_recall_that_matches_no_credit(treasury, top_ups, names_her):
    await leave(treasury)
    [entry_id] = await recall(treasury, top_ups[0] | {"amount_minor": 190} | ({} if names_her else {"text": "?"}))
    if names_her:
        assert await reason_of(dismiss(treasury, entry_id)) == UNDECIDED
    with pytest.raises(InvalidArgument):
        await dismiss(treasury, entry_id, take_back_account="alice@HDFC", take_back_minor=191)
    with pytest.raises(FailedPrecondition):
        await dismiss(treasury, entry_id, take_back_account="bob@HDFC", take_back_minor=190)
    for _ in range(2):
        await dismiss(treasury, entry_id, take_back_account="alice@HDFC", take_back_minor=190)
    assert await amounts(treasury, "OWED") == [60]
