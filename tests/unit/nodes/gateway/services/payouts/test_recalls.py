"""A recalled top-up is taken back from a wallet, or from what a leaver is owed, so that no run pays it out."""

from unittest.mock import AsyncMock
from uuid import uuid4

import pytest
from msgspec.structs import replace

from interbank.v1 import payout_pb2 as pb
from interbank.v1.bank_statement_pb2 import BANK_TRANSFER_STATE_POSSIBLE_RECALL
from nodes.core.closed_loop.reconciliation import Line
from nodes.core.funding.top_up import reference_of
from nodes.core.models import Kind
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, Unavailable
from nodes.storage.gateway_tables import save_bank_transfers, save_payouts
from tests.support.gateway.desk import DEPOSIT
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.funding import OPENING_MINOR
from tests.support.gateway.treasury import CANCELLED, DONE, IBANS, STOPPED, WHY, reason_of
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
    return (await treasury.call("ResolveTransfer", id=entry_id, **fields, **WHY)).taken_back_minor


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
        await dismiss(treasury, entry_id, take_back_account="nobody@HDFC", take_back_minor=190)
    for _ in range(2):
        await dismiss(treasury, entry_id, take_back_account="alice@HDFC", take_back_minor=190)
    assert await amounts(treasury, "OWED") == [60]


# -- a member who stays ---------------------------------------------------------


def balance(treasury):
    return OPENING_MINOR + treasury.bank.gains()[0]


async def propose_withdrawal(treasury, amount_minor):
    fields = {"payment_id": str(uuid4()), "account": "alice@HDFC", "amount_minor": amount_minor}
    return await treasury.desk.propose("ChangeAccount", **DEPOSIT | fields | {"kind": Kind.WITHDRAWAL})


async def test_one_proposal_takes_a_recall_from_her_wallet_once_and_the_run_pays_the_rest(treasury, top_ups):
    before = (await treasury.books()).sections().surplus_minor
    [entry_id] = await recall(treasury, top_ups[0])
    proposal = await treasury.desk.propose("ResolveTransfer", id=entry_id, reason="why")
    assert "2.00 from alice@HDFC" in str(proposal.details)
    assert (await treasury.accept(proposal)).state == DONE
    await dismiss(treasury, entry_id)
    assert (balance(treasury), (await treasury.books()).sections().surplus_minor) == (50, before)
    await treasury.start(await plan(treasury))
    assert await amounts(treasury, "OPEN") == [50]


async def test_what_she_spends_meanwhile_reduces_the_withdrawal_and_cancels_nothing(treasury, top_ups):
    chosen = [{"id": entry_id} for entry_id in await recall(treasury, *top_ups)]
    proposal = await treasury.desk.propose("ResolveTransfers", transfers=chosen, reason="why")
    fields = {"payment_id": str(uuid4()), "account": "alice@HDFC", "amount_minor": 130, "kind": Kind.WITHDRAWAL}
    with pytest.MonkeyPatch.context() as patch:  # Cash stands in for a purchase.
        patch.setattr("nodes.gateway.services.payout_evidence.stops.may_recall_top_up", lambda _: False)
        await treasury.call("ChangeAccount", **DEPOSIT | fields, is_cash=True, actor="root")
    assert ((await treasury.accept(proposal)).state, balance(treasury)) == (DONE, 0)


async def test_her_second_recall_does_not_mistake_the_first_for_a_withdrawal_by_staff(treasury, top_ups):
    await treasury.upload(treasury.credit(7))
    for top_up in top_ups:
        assert await dismiss(treasury, *await recall(treasury, top_up)) == top_up["amount_minor"]
    assert balance(treasury) == 7


async def test_a_dismissal_that_is_interrupted_after_its_withdrawal_takes_nothing_twice(treasury, top_ups):
    await treasury.upload(treasury.credit(300))
    [entry_id] = await recall(treasury, top_ups[0])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BankStatementService, "_record", None)
        with pytest.raises(TypeError):
            await dismiss(treasury, entry_id)
    assert (balance(treasury), await reason_of(plan(treasury))) == (350, STOPPED)
    await dismiss(treasury, entry_id)
    assert (balance(treasury), (await treasury.evidence()).is_stopped) == (350, False)


@pytest.mark.parametrize("fields", [{}, {"keep_payouts": True}])
async def test_no_recall_is_dismissed_while_a_withdrawal_from_her_account_waits(treasury, top_ups, fields):
    [entry_id] = await recall(treasury, top_ups[1])
    earlier = await treasury.desk.propose("ResolveTransfer", id=entry_id, reason="why", **fields)
    withdrawal = await propose_withdrawal(treasury, 50)
    assert (await treasury.accept(earlier)).state != DONE
    assert await reason_of(dismiss(treasury, entry_id, **fields)) == UNDECIDED
    proposed = treasury.desk.call(treasury.desk.dave, "ResolveTransfer", id=entry_id, reason="why", **fields)
    assert await reason_of(proposed) == UNDECIDED
    await treasury.accept(withdrawal)
    assert await reason_of(dismiss(treasury, entry_id)) == UNDECIDED
    await dismiss(treasury, entry_id, keep_payouts=True)
    assert balance(treasury) == 200


async def test_staff_state_the_rest_if_they_have_withdrawn_since_the_top_up(treasury, top_ups):
    [entry_id] = await recall(treasury, top_ups[0])
    outdated = await treasury.desk.propose("ResolveTransfer", id=entry_id, reason="why")
    await treasury.move("alice", Kind.WITHDRAWAL, 30)
    assert (await treasury.accept(outdated)).state == CANCELLED
    assert await reason_of(dismiss(treasury, entry_id)) == UNDECIDED
    with pytest.raises(FailedPrecondition):
        await dismiss(treasury, entry_id, take_back_account="bob@HDFC", take_back_minor=170)
    for _ in range(2):
        await dismiss(treasury, entry_id, take_back_account="alice@HDFC", take_back_minor=170)
    assert treasury.bank.gains() == [50 - OPENING_MINOR, 0]


async def test_a_stored_dismissal_that_follows_its_withdrawal_is_accepted_and_takes_nothing(treasury, top_ups):
    [entry_id] = await recall(treasury, top_ups[0])
    await treasury.move("alice", Kind.WITHDRAWAL, 200)
    with pytest.MonkeyPatch.context() as patch:  # Release 4.0 did not ask.
        patch.setattr("nodes.gateway.services.bank_statements.resolution_action._check_new", AsyncMock())
        proposal = await treasury.desk.propose("ResolveTransfer", id=entry_id, reason="why")
    assert ((await treasury.accept(proposal)).state, balance(treasury)) == (DONE, 50)


async def test_a_recall_stays_open_while_an_interrupted_run_has_her_money(treasury, top_ups):
    async def order_and_crash(*arguments, order=Funder.order_payouts):
        await order(*arguments)
        raise TypeError

    run_id = await plan(treasury)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Funder, "order_payouts", order_and_crash)
        with pytest.raises(TypeError):
            await treasury.start(run_id)
    [entry_id] = await recall(treasury, top_ups[0])
    assert await reason_of(dismiss(treasury, entry_id)) == UNDECIDED
    await treasury.start(run_id)
    await treasury.call("ResolvePayouts", run_id=run_id, resolution="PAYOUT_RESOLUTION_PUT_BACK", **WHY)
    assert await dismiss(treasury, entry_id) == 200


async def test_a_recall_stays_open_while_her_account_is_frozen(treasury, top_ups):
    [entry_id] = await recall(treasury, top_ups[0])
    await treasury.move("alice", Kind.FREEZE)
    assert await reason_of(dismiss(treasury, entry_id)) == UNDECIDED
    await treasury.move("alice", Kind.UNFREEZE)
    await dismiss(treasury, entry_id)
    assert balance(treasury) == 50


@pytest.mark.parametrize("fields", [{"amount_minor": 190}, {"text": "?", "counterparty": "?"}])
async def test_a_recall_that_matches_no_deposit_is_not_dismissed_without_an_answer(treasury, top_ups, fields):
    [entry_id] = await recall(treasury, top_ups[0] | fields)
    assert await reason_of(dismiss(treasury, entry_id)) == UNDECIDED
    await dismiss(treasury, entry_id, take_back_account="alice@HDFC", take_back_minor=190)
    assert balance(treasury) == 60


# -- a recall without a mark ----------------------------------------------------


@pytest.mark.parametrize(
    "fields",
    [{}, {"text": "", "may_be_recall": True}, {"text": "", "other_references": [reference_of("alice@HDFC")]}],
    ids=["reference", "code", "batch"],
)
@pytest.mark.parametrize(
    ("answer", "paid_minor"),
    [({"take_back_account": "alice@HDFC", "take_back_minor": 200}, 50), ({"keep_payouts": True}, 250)],
)
async def test_an_unmarked_recall_stops_the_runs_until_staff_say_what_it_is(
    treasury, top_ups, fields, answer, paid_minor
):
    await treasury.upload(top_ups[0] | {"is_credit": False} | fields)
    [entry] = (await treasury.evidence()).entries
    assert (entry.state, await reason_of(plan(treasury))) == (BANK_TRANSFER_STATE_POSSIBLE_RECALL, STOPPED)
    assert await reason_of(treasury.pay_cash("alice", 1)) == STOPPED
    assert await reason_of(dismiss(treasury, entry.id)) == UNDECIDED
    for request in dismiss(treasury, entry.id, account="alice@HDFC"), treasury.explain(loss_minor=200):
        with pytest.raises(FailedPrecondition):
            await request
    await dismiss(treasury, entry.id, **answer)
    await treasury.upload()
    await treasury.start(await plan(treasury))
    assert await amounts(treasury, "OPEN") == [paid_minor]
    assert (await treasury.books()).lines[Line.OTHER_DEBITS] == -200


@pytest.mark.parametrize("fields", [{}, {"amount_minor": 290}, {"text": "", "may_be_recall": True}])
@pytest.mark.parametrize("answer", [{"keep_payouts": True}, {"take_back_minor": 9}])
async def test_an_unmarked_recall_is_not_dismissed_before_the_interrupted_deposit_of_its_top_up(
    treasury, top_ups, fields, answer
):
    top_up = treasury.credit(300)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BankStatementService, "_deposit", AsyncMock(side_effect=Unavailable("HDFC is down")))
        with pytest.raises(Unavailable):
            await treasury.upload(top_up, top_up | {"is_credit": False} | fields)
    [debit] = (await treasury.evidence()).entries
    account = {"take_back_account": "alice@HDFC"} if "take_back_minor" in answer else {}
    assert await reason_of(dismiss(treasury, debit.id, **answer, **account)) == UNDECIDED
    await treasury.upload()
    await dismiss(treasury, debit.id, take_back_account="alice@HDFC", take_back_minor=debit.entry.amount_minor)
    assert balance(treasury) == 550 - debit.entry.amount_minor


@pytest.mark.parametrize("debit_minor", [300, 290])
async def test_a_top_up_imported_after_its_unmarked_recall_is_left_to_staff(treasury, top_ups, debit_minor):
    await treasury.upload(treasury.credit(debit_minor, is_credit=False))
    await dismiss(treasury, (await treasury.evidence()).entries[0].id, keep_payouts=True)
    await treasury.upload(treasury.credit(300))
    [listed] = (await treasury.call("ListUnmatchedTransfers")).transfers
    [debit] = (await treasury.call("ListUnmatchedTransfers", id=listed.id)).recalled
    chosen = {"id": listed.id, "account": "alice@HDFC"}
    for method, fields in ("ResolveTransfer", chosen), ("ResolveTransfers", {"transfers": [chosen]}):
        with pytest.raises(FailedPrecondition):
            await treasury.call(method, **fields, **WHY)
    assert (balance(treasury), debit.entry.amount_minor) == (250, debit_minor)
    await treasury.call("ResolveTransfer", **chosen, despite_reversal=True, **WHY)
    assert balance(treasury) == 550


async def test_an_amount_is_not_stated_in_vain_while_her_money_is_in_a_run(treasury, top_ups):
    run = await treasury.start(await plan(treasury))
    await treasury.upload(top_ups[0] | {"is_credit": False}, treasury.credit(7))
    [debit] = (await treasury.evidence()).entries
    answer = {"take_back_account": "alice@HDFC", "take_back_minor": 200}
    assert await reason_of(dismiss(treasury, debit.id, **answer)) == UNDECIDED
    await treasury.call("ResolvePayouts", run_id=run.id, resolution="PAYOUT_RESOLUTION_PUT_BACK", **WHY)
    await dismiss(treasury, debit.id, **answer)
    assert balance(treasury) == 57


async def test_what_she_still_has_can_be_taken_back_if_the_bank_has_the_file(treasury, top_ups):
    await treasury.start(await plan(treasury))
    await treasury.upload(top_ups[0] | {"is_credit": False}, treasury.credit(7))
    [debit] = (await treasury.evidence()).entries
    assert await dismiss(treasury, debit.id, take_back_account="alice@HDFC", take_back_minor=7) == 7


async def test_an_unmarked_recall_does_not_pass_for_the_debit_of_a_run_with_its_amount(treasury, top_ups):
    run = await treasury.start(await plan(treasury))
    await treasury.call("DownloadPayoutFile", run_id=run.id, actor="root")
    await treasury.upload(treasury.debit(250, reference_of("alice@HDFC")))
    assert (len((await treasury.evidence()).entries), await amounts(treasury, "OPEN")) == (1, [250])


@pytest.mark.parametrize("is_same_upload", [False, True])
@pytest.mark.parametrize(
    ("fields", "is_stopped"),
    [
        ({"counterparty_iban": "DE1"}, True),
        ({"other_ibans": ["DE3", "DE1"]}, True),
        ({"counterparty_iban": "DE2"}, False),
        ({"counterparty_iban": "DE3"}, False),
        ({}, False),
    ],
    ids=["her IBAN", "in a batch", "a payer who was not credited", "a supplier", "a fee of the same amount"],
)
async def test_a_debit_to_the_iban_of_a_top_up_may_recall_it(treasury, fields, is_stopped, is_same_upload):
    treasury.booked += treasury.credit(20, other_ibans=["DE1"]), treasury.credit(20, text="", other_ibans=["DE2"])
    if not is_same_upload:
        await treasury.upload()
    await treasury.upload(treasury.debit(20, **fields))
    listed = (await treasury.evidence()).entries
    assert [entry.state for entry in listed] == [BANK_TRANSFER_STATE_POSSIBLE_RECALL] * is_stopped
    for entry in listed:
        assert await dismiss(treasury, entry.id, take_back_account="alice@HDFC", take_back_minor=20) == 20
    await treasury.upload()
    assert not (await treasury.evidence()).is_stopped


@pytest.mark.parametrize("is_named", [False, True])
async def test_a_payout_to_the_iban_of_a_top_up_is_no_recall(treasury, top_ups, is_named):
    await treasury.upload(treasury.credit(20, other_ibans=[IBANS["alice"]]))
    run = await treasury.start(await plan(treasury))
    await treasury.call("DownloadPayoutFile", run_id=run.id, actor="root")
    text = run.message_id if is_named else ""
    await treasury.upload(treasury.debit(270, text, counterparty_iban=IBANS["alice"]))
    assert (await amounts(treasury, "SENT"), (await treasury.evidence()).is_stopped) == ([270], False)


async def test_a_debit_that_is_accounted_for_may_still_have_paid_a_returned_payout(treasury):
    payout = await treasury.send_and_return(90)
    await treasury.upload(treasury.debit(90, reference_of("alice@HDFC")))
    await dismiss(treasury, (await treasury.evidence()).entries[0].id, keep_payouts=True)
    assert await reason_of(treasury.resolve("PUT_BACK", payout)) == "MAYBE_PAID"


async def test_neither_a_suppliers_reference_nor_a_debit_that_4_0_has_recorded_stops_a_run(treasury, top_ups):
    await treasury.upload(treasury.debit(9, reference_of("landlord@ELSEWHERE")), top_ups[0] | {"is_credit": False})
    [listed] = (await treasury.evidence()).entries
    stored = await treasury.engine.query(lambda state: state.store.tables.bank_transfers.load(listed.id))
    await treasury.commit(save_bank_transfers([replace(stored, may_be_recall=False).close()]))
    await treasury.upload()
    assert not (await treasury.evidence()).is_stopped
