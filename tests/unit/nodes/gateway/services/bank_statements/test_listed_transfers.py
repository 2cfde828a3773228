"""Only staff act on a transfer that an import has listed, and their proposals do what their pages showed."""

from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from msgspec.structs import replace

from interbank.v1 import proposal_pb2
from interbank.v1.payment_pb2 import TRANSACTION_KIND_FREEZE, TRANSACTION_KIND_UNFREEZE
from nodes.core.closed_loop.bank_transfers import Disposition, State
from nodes.core.models import Reason, VoteKind
from nodes.gateway.services.bank_statements import outcomes
from nodes.gateway.services.payouts.erasure import erase_due
from nodes.rpc.errors import Unavailable
from nodes.storage.gateway_tables import save_bank_transfers
from tests.support.gateway.bank_statements import IBAN, give_iban, statement_of, transfer
from tests.support.gateway.calling import refusal
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.office import decline
from tests.support.gateway.office import office as office

ALICE, BOB, STRANGER = transfer(), transfer("bob", 30), transfer("nobody", 7)


def recall_of(entry, **fields):
    return entry | {"booking_date": "2027-01-06", "is_credit": False, "is_reversal": True} | fields


async def change_rows(office, **fields):
    await office.store(save_bank_transfers([replace(row, **fields) for row in await office.rows()]))


async def show(office, found):
    return await office.call("ListUnmatchedTransfers", id=found.id)


# -- uploads --------------------------------------------------------------------


@pytest.mark.parametrize("is_from_3_2", [False, True])
async def test_an_upload_never_retries_a_decline_even_if_it_names_the_account(office, is_from_3_2):
    await decline(office, ALICE)
    if is_from_3_2:
        await change_rows(office, is_listed=False)
    assert await office.upload(ALICE, BOB) == [State.DECLINED, State.CREDITED]
    await office.call("ImportStatement", statement=office.whole(ALICE | {"account": "alice@HDFC"}), actor="dave")
    assert office.bank.gains() == [0, 30]


@pytest.mark.parametrize("is_from_3_2", [False, True])
async def test_an_upload_does_not_credit_a_listed_transfer_whose_member_has_joined_since(office, is_from_3_2):
    with mock.patch.object(outcomes, "reference_of", return_value=""):
        assert await office.upload(ALICE) == [State.UNMATCHED]
    if is_from_3_2:
        await change_rows(office, is_listed=False)
    assert (await office.call("PreviewStatement", statement=office.whole(ALICE))).has_news
    for _ in range(2):
        assert (await office.upload(ALICE), office.bank.gains()) == ([State.LISTED], [0, 0])
    await office.resolve_several(await office.unmatched(), is_credit=True)
    assert office.bank.gains() == [20, 0]


async def test_an_upload_repeats_what_failed_because_the_bank_was_down(office):
    request = await office.prepare(ALICE)
    office.gateway.engine.bank_disconnected("HDFC")
    with pytest.raises(Unavailable):
        await office.call("ImportStatement", request)
    await office.bank.connect(office.gateway)
    assert (await office.upload(ALICE), office.bank.gains()) == ([State.CREDITED], [20, 0])


async def test_a_waiting_transfer_that_the_bank_would_decline_is_news_so_that_it_is_declined_for_good(office):
    await office.call("ImportStatement", statement=office.whole(ALICE), actor="dave")
    await office.change_alice(TRANSACTION_KIND_FREEZE)
    assert (await office.call("PreviewStatement", statement=office.whole(ALICE))).has_news
    await office.upload(ALICE)
    await office.change_alice(TRANSACTION_KIND_UNFREEZE)
    assert await office.upload(ALICE) == [State.DECLINED]


async def test_a_missing_entry_needs_staff_only_until_a_correction_covers_its_day(office):
    async def lacks_entry(statement):
        return (await office.call("PreviewStatement", statement=statement)).lacks_unexplained_entry

    await office.upload(ALICE)
    moved = statement_of(transfer(day=7), opening_date="2027-01-03")
    assert await lacks_entry(moved)
    correction = {"difference_minor": -20, "reason": "why"}
    await office.call("ImportStatement", await office.request_for(moved, correction=correction))
    assert not await lacks_entry(moved)


# -- several at once ------------------------------------------------------------


async def test_staff_credit_several_transfers_once_and_learn_which_were_declined_again(office):
    await office.call("ImportStatement", statement=office.whole(ALICE, ALICE, BOB), actor="dave")
    listed = await office.unmatched()
    await office.change_alice(TRANSACTION_KIND_FREEZE)
    declined = (await office.resolve_several(listed, is_credit=True)).declined
    assert ([found.entry.account for found in declined], office.bank.gains()) == (["alice@HDFC"] * 2, [0, 30])
    await office.change_alice(TRANSACTION_KIND_UNFREEZE)
    for _ in range(2):
        assert not (await office.resolve_several(listed, is_credit=True)).declined
    assert (office.bank.gains(), await office.unmatched()) == ([40, 30], [])


@pytest.mark.parametrize("is_credit", [False, True])
async def test_a_possible_duplicate_is_resolved_only_singly_even_after_a_decline(office, is_credit):
    await decline(office, ALICE)
    await office.call("ImportStatement", statement=office.whole(BOB), actor="dave")
    await change_rows(office, is_possible_duplicate=True)
    answer = {} if is_credit else {"disposition": Disposition.SENT_BACK}
    for found in await office.unmatched():
        assert (found.can_credit_with_others, found.can_dismiss_with_others) == (False, False)
        assert (
            await refusal(office.resolve_several([found], is_credit=is_credit, **answer)) == "FAILED_PRECONDITION"
        )
        await office.resolve(found, found.entry.account if is_credit else "", **answer)
    assert not await office.unmatched()


@pytest.mark.parametrize(
    ("accounts", "fields", "expected"),
    [
        ([], {}, "INVALID_ARGUMENT transfers"),
        (["alice@HDFC", ""], {}, "INVALID_ARGUMENT transfers"),
        (["alice@HDFC", "alice@HDFC"], {}, "FAILED_PRECONDITION"),
        (["alice@HDFC", "bob@HDFC", "bob@HDFC"], {}, "FAILED_PRECONDITION"),
        (["alice@HDFC", "bob"], {}, "INVALID_ARGUMENT account"),
        (["alice@HDFC"], {"disposition": Disposition.SENT_BACK}, "INVALID_ARGUMENT disposition"),
        (["", ""], {}, "INVALID_ARGUMENT disposition"),
        (["", ""], {"disposition": 9}, "INVALID_ARGUMENT disposition"),
    ],
)
async def test_one_bad_choice_refuses_the_whole_request(office, accounts, fields, expected):
    entries = transfer(day=1), transfer("bob", day=2), transfer("nobody", day=3)
    await office.call("ImportStatement", statement=office.whole(*entries), actor="dave")
    listed = await office.unmatched()
    chosen = [{"id": found.id, "account": account} for found, account in zip(listed, accounts, strict=False)]
    call = office.call("ResolveTransfers", transfers=chosen, reason="why", actor="dave", **fields)
    assert (await refusal(call), await office.unmatched()) == (expected, listed)


async def test_the_answer_of_a_dismissal_applies_only_to_the_credits_that_were_not_recalled(office):
    await office.upload(ALICE)
    recalled = transfer("nobody", 1)
    await office.upload(STRANGER, recalled, recall_of(recalled), recall_of(ALICE))
    listed = await office.unmatched()
    await office.resolve_several(listed, disposition=Disposition.OWN_MONEY)
    shown = (await office.call("ListUnmatchedTransfers", ids=[found.id for found in listed])).transfers
    assert {found.entry.amount_minor: found.disposition for found in shown} == {
        7: Disposition.OWN_MONEY,
        1: 0,
        20: 0,
    }
    assert all(found.state == State.DISMISSED and found.HasField("dismissed_at") for found in shown)


# -- reversals ------------------------------------------------------------------


@pytest.mark.parametrize("bank_reference", ["B1", ""])
async def test_the_recall_of_an_assigned_transfer_leads_to_its_member_and_its_deposit(office, bank_reference):
    credit = transfer(text="lunch", bank_reference=bank_reference)
    await office.upload(credit, ALICE, transfer("bob", 21))
    deposit = await office.resolve((await office.unmatched())[0], "bob@HDFC")
    await office.call("ImportStatement", statement=statement_of(recall_of(credit), opening_minor=61), actor="dave")
    [reversal] = await office.unmatched()
    recalled = (await show(office, reversal)).recalled
    assert (recalled[0].entry.account, recalled[0].transaction_id) == ("bob@HDFC", deposit.transaction_id)
    assert (len(recalled), reversal.entry.account) == ((1, "bob@HDFC") if bank_reference else (2, ""))


async def test_a_recall_names_the_member_who_was_credited_and_not_the_one_of_its_reference(office):
    [declined] = await decline(office, ALICE)
    await office.resolve(declined, "bob@HDFC")
    await office.upload(recall_of(ALICE))
    assert [found.entry.account for found in await office.unmatched()] == ["bob@HDFC"]


@pytest.mark.parametrize("is_correction", [False, True])
async def test_a_reversal_is_listed_once_staff_say_that_its_credit_was_deposited_by_hand(office, is_correction):
    [declined] = await decline(office, ALICE)
    if is_correction:
        await office.resolve(declined, disposition=Disposition.SENT_BACK)
    assert await office.upload(recall_of(ALICE)) == [State.DEBIT]
    await office.resolve(declined, disposition=Disposition.DEPOSITED_BY_HAND)
    assert await office.upload(recall_of(ALICE)) == [State.REVERSAL]
    await office.resolve((await office.unmatched())[0], keep_payouts=True)
    await office.resolve(declined, disposition=Disposition.DEPOSITED_BY_HAND)
    assert not await office.unmatched()


@pytest.mark.parametrize("is_sent_back", [False, True])
@pytest.mark.parametrize("text", [ALICE["text"], "lunch"])
async def test_a_recall_is_not_taken_for_that_of_a_moved_entry_which_nobody_received(office, text, is_sent_back):
    await office.upload(transfer(day=1, text=text))
    for found in await office.unmatched():
        await office.resolve(found, "alice@HDFC")
    moved, correction = transfer(day=4, text=text), {"difference_minor": -20, "reason": "why"}
    await office.call("ImportStatement", await office.request_for(statement_of(moved), correction=correction))
    if is_sent_back:
        await office.resolve((await office.unmatched())[0], disposition=Disposition.SENT_BACK)
    await office.call(
        "ImportStatement", await office.request_for(statement_of(recall_of(moved), opening_minor=20))
    )
    [reversal] = [found for found in await office.unmatched() if found.state == State.REVERSAL]
    deposits = [found for found in (await show(office, reversal)).recalled if found.transaction_id]
    assert [found.entry.account for found in deposits] == ["alice@HDFC"]


# -- debits' texts --------------------------------------------------------------


async def test_a_debit_loses_its_text_and_its_name_after_90_days_and_no_upload_restores_them(office):
    async def count_texts():
        return sum("Erika" in repr(row) for row in await office.rows())

    engine, booked = office.gateway.engine, datetime.now(UTC) - timedelta(days=1)
    paid = transfer(is_credit=False, booking_date=booked.date().isoformat(), text=f"Erika Muster {IBAN}")
    entries = paid, paid | {"is_reversal": True, "amount_minor": 3}, paid | {"is_credit": True, "amount_minor": 4}
    await office.upload(*entries)
    for days, texts in (89, 3), (90, 1):
        await erase_due(engine, int((booked + timedelta(days=days)).timestamp() * 1e6))
        assert await count_texts() == texts
    await office.upload(*entries)
    assert await count_texts() == 1


async def test_a_debit_that_is_already_old_is_stored_without_its_text(office):
    await office.call(
        "ImportStatement",
        statement=statement_of(transfer(is_credit=False, text="fee", booking_date="2020-01-01")),
        actor="dave",
    )
    assert [(row.text, row.counterparty) for row in await office.rows()] == [("", "")]


# -- proposals ------------------------------------------------------------------


async def open_proposal(desk, proposal):
    return (await desk.call(desk.olga, "GetProposal", id=proposal.id)).proposal


async def import_as_job(desk, *entries):
    """Record the entries without crediting any, and return the unmatched list."""
    await desk.gateway.engine.query(give_iban)
    await desk.call(OPERATOR, "ImportStatement", statement=statement_of(*entries), actor="job")
    return (await desk.call(desk.dave, "ListUnmatchedTransfers")).transfers


async def test_a_waiting_import_shows_and_does_only_what_another_has_left(desk):
    await desk.gateway.engine.query(give_iban)
    monday, tuesday = (transfer("bob", 100 * day, day, account="bob@HDFC") for day in (1, 2))
    first, same, longer = [
        await desk.propose("ImportStatement", statement=statement)
        for statement in (
            statement_of(monday),
            statement_of(monday, name="copy.xml"),
            statement_of(monday, tuesday),
        )
    ]
    assert ("1.00" in same.title, "3.00" in longer.title) == (True, True)
    await desk.accept(first)
    titles = {it.id: it.title for it in (await desk.call(desk.olga, "ListProposals")).proposals}
    assert ("1.00" in titles[first.id], "1.00" in titles[same.id], "2.00" in titles[longer.id]) == (
        True,
        False,
        True,
    )
    await desk.restart()
    for proposal in same, longer:
        assert (await desk.accept(proposal)).title == titles[proposal.id]
    assert [found.amount_minor for found in await desk.transactions()] == [100, 200]


async def test_a_waiting_import_does_not_retry_the_decline_of_another(desk):
    await desk.gateway.engine.query(give_iban)
    statement = statement_of(BOB | {"account": "bob@HDFC"})
    first, rival = [
        await desk.propose("ImportStatement", statement=statement | {"iban": it}) for it in (IBAN, IBAN.lower())
    ]
    await desk.accept(first, VoteKind.NO, Reason.BALANCE_LIMIT_EXCEEDED)
    assert "0.30" not in (await desk.accept(rival)).title
    assert not await desk.transactions()


async def test_one_proposal_credits_several_transfers_and_shows_what_is_left_of_them(desk):
    listed = await import_as_job(desk, transfer("bob", 100, 1), transfer("bob", 20, 2), transfer("bob", 3, 3))
    chosen = [{"id": found.id, "account": "bob@HDFC"} for found in listed]
    proposal = await desk.propose("ResolveTransfers", transfers=chosen, reason="why")
    assert ("1.23" in proposal.title, await desk.transactions()) == (True, [])
    await desk.accept(await desk.propose("ResolveTransfer", **chosen[0], reason="why"))
    shown = await open_proposal(desk, proposal)
    assert "0.23" in shown.title
    assert [step.state for step in shown.steps] == [
        proposal_pb2.STEP_STATE_DONE,
        *[proposal_pb2.STEP_STATE_LEFT] * 2,
    ]
    assert (await desk.accept(proposal)).state == proposal_pb2.PROPOSAL_STATE_DONE
    assert sorted(found.amount_minor for found in await desk.transactions()) == [3, 20, 100]


async def test_a_credit_that_the_bank_has_interrupted_is_finished_by_staff_and_not_by_an_upload(desk):
    await desk.gateway.engine.query(give_iban)
    statement = statement_of(BOB | {"account": "bob@HDFC"})
    await desk.accept(
        await desk.propose("ImportStatement", statement=statement), VoteKind.NO, Reason.ACCOUNT_CLOSED
    )
    [found] = (await desk.call(desk.dave, "ListUnmatchedTransfers")).transfers
    proposal = await desk.propose(
        "ResolveTransfers", transfers=[{"id": found.id, "account": "bob@HDFC"}], reason="why"
    )
    assert (await desk.accept(proposal, VoteKind.NO, Reason.BANK_UNAVAILABLE)).can_finish
    [found] = (await desk.call(OPERATOR, "ImportStatement", statement=statement, actor="job")).transfers
    assert found.state == State.DECLINED
    assert (await desk.accept(proposal)).state == proposal_pb2.PROPOSAL_STATE_DONE
    assert [found.amount_minor for found in await desk.transactions()] == [30]


@pytest.mark.parametrize("is_single", [False, True])
@pytest.mark.parametrize("account", ["", "bob@HDFC"])
@pytest.mark.parametrize("change", ["recalled", "dismissed"])
async def test_a_resolution_is_cancelled_if_its_transfer_changes_while_it_waits(desk, is_single, account, change):
    [found] = await import_as_job(desk, BOB)
    chosen, answer = (
        {"id": found.id, "account": account},
        {} if account else {"disposition": Disposition.OWN_MONEY},
    )
    if is_single:
        proposal = await desk.propose("ResolveTransfer", **chosen, reason="why", **answer)
    else:
        proposal = await desk.propose("ResolveTransfers", transfers=[chosen], reason="why", **answer)
    if change == "recalled":
        await import_as_job(desk, BOB, recall_of(BOB))
    else:
        fields = {"disposition": Disposition.SENT_BACK, "reason": "why", "actor": "job"}
        await desk.call(OPERATOR, "ResolveTransfers", transfers=[{"id": found.id}], **fields)
    assert (await desk.accept(proposal)).state == proposal_pb2.PROPOSAL_STATE_CANCELLED
    assert not await desk.transactions()


async def test_the_approver_of_many_dismissals_sees_a_large_recall_among_them(desk):
    real, cent = transfer("bob", 20_000, 1, account="bob@HDFC"), transfer("nobody", 1)
    await desk.gateway.engine.query(give_iban)
    await desk.accept(await desk.propose("ImportStatement", statement=statement_of(real)))
    listed = await import_as_job(desk, real, recall_of(real, account=""), *[cent, recall_of(cent)] * 300)
    page = await desk.call(desk.dave, "ListUnmatchedTransfers", page_size=1000)
    assert (len(listed), len(page.transfers)) == (100, 301)
    proposal = await desk.propose(
        "ResolveTransfers", transfers=[{"id": it.id} for it in page.transfers], reason="why"
    )
    assert any("200.00" in detail.text and "bob@HDFC" in detail.text for detail in proposal.details)
    assert "Erika" not in repr(desk.gateway.audit.mock_calls)
    await desk.accept(proposal)
    assert not (await desk.call(desk.dave, "ListUnmatchedTransfers")).transfers
