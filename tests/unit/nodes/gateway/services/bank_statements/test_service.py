"""Every credit on an imported statement ends in exactly one deposit, or in the unmatched list."""

import asyncio
from itertools import count
from unittest import mock

import pytest
from msgspec.structs import replace

from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1 import proposal_pb2
from interbank.v1.payment_pb2 import TRANSACTION_KIND_DEPOSIT, TRANSACTION_KIND_FREEZE, TRANSACTION_KIND_UNFREEZE
from nodes.bank_statements.transfers import fingerprint, group_transfers
from nodes.common.tasks import cancel_all
from nodes.core.closed_loop.bank_transfers import Disposition, State, StatementEntry, derive_text_keyed_records
from nodes.core.closed_loop.statement_refusals import RefusalCode
from nodes.core.funding.top_up import find_references, reference_of
from nodes.core.models import Reason, VoteKind
from nodes.core.users.webhooks import Truncation
from nodes.core.validation import format_payment_id
from nodes.gateway.services.bank_statements.import_action import IMPORT_STATEMENT
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.payments.attempts import Series
from nodes.gateway.services.proposals.action import Approval, WarningDetail, current_approval
from nodes.rpc.context import set_caller
from nodes.rpc.errors import Unavailable
from nodes.storage.gateway_tables import BankTransferReader, save_bank_transfers, save_truncations
from tests.support.gateway.bank_statements import IBAN, give_iban, statement_of, transfer
from tests.support.gateway.calling import refusal
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR, settle
from tests.support.gateway.office import decline
from tests.support.gateway.office import office as office

pytestmark = pytest.mark.slow

ALICE, BOB, STRANGER = transfer(), transfer("bob", 30), transfer("nobody", 7)
REVERSAL = transfer(day=6, is_credit=False, is_reversal=True)


def test_the_states_match_the_proto():
    assert {f"BANK_TRANSFER_STATE_{state.name}": state for state in State} == dict(
        pb.BankTransferState.items()[1:]
    )
    assert {f"TRANSFER_DISPOSITION_{it.name}": it for it in Disposition} == dict(pb.TransferDisposition.items())
    assert {f"STATEMENT_REFUSAL_CODE_{it.name}": it for it in RefusalCode} == dict(
        pb.StatementRefusalCode.items()[1:]
    )


async def test_overlapping_statements_credit_each_transfer_once_even_at_the_same_time(office):
    later = transfer(day=6)
    await asyncio.gather(office.upload(ALICE, ALICE, STRANGER), office.upload(ALICE, ALICE, STRANGER, BOB, later))
    assert await office.upload(later) == [State.CREDITED]
    assert office.bank.gains() == [60, 30]
    assert [found.entry.amount_minor for found in await office.unmatched()] == [7]


async def test_only_booked_credits_in_the_currency_are_credited(office):
    ignored = transfer(is_credit=False, text="fee"), transfer(is_booked=False), transfer(currency="EUR")
    assert await office.upload(*ignored) == [State.DEBIT, State.PENDING, State.FOREIGN_CURRENCY]
    [foreign] = await office.unmatched()
    assert await refusal(office.resolve(foreign, "alice@HDFC")) == "FAILED_PRECONDITION"
    assert ((await office.resolve(foreign)).state, office.bank.gains()) == (State.DISMISSED, [0, 0])


@pytest.mark.parametrize(
    ("entry", "field"),
    [
        (transfer(account="bob@HDFC"), "account"),
        (transfer("nobody", account="bob@HDFC"), "account"),
        (transfer(text=reference_of("alice@ICICI"), account="alice@ICICI"), "account"),
        (transfer(is_credit=False, text="fee", account="alice@HDFC"), "account"),
        (transfer(is_credit=False, account="bob@HDFC"), "account"),
        (transfer(booking_date="20270105"), "booking_date"),
        (transfer(booking_date=""), "booking_date"),
        (transfer(amount_minor=-1), "amount_minor"),
        (transfer(currency="inr"), "currency"),
    ],
)
async def test_a_statement_with_a_bad_entry_changes_nothing(office, entry, field):
    statement = statement_of(BOB | {"account": "bob@HDFC"}, entry)
    refused = await refusal(office.call("ImportStatement", statement=statement, actor="dave"))
    assert refused == f"INVALID_ARGUMENT statement.entries[1].{field}"
    assert (office.bank.gains(), await office.rows()) == ([0, 0], [])


async def test_a_possible_recall_credits_nothing_although_the_request_names_its_member(office):
    statement = office.whole(transfer(is_credit=False, account="alice@HDFC"))
    await office.call("ImportStatement", statement=statement, actor="dave")
    assert [found.state for found in await office.unmatched()] == [State.POSSIBLE_RECALL]
    assert office.bank.gains() == [0, 0]


@pytest.mark.parametrize("iban", ["", "NL91ABNA0417164300"])
async def test_a_statement_for_another_iban_is_refused(office, iban):
    assert await refusal(office.prepare(ALICE, iban=iban)) == "INVALID_ARGUMENT statement.iban"


async def test_an_account_that_the_request_does_not_name_is_listed_and_not_credited(office):
    await office.call("ImportStatement", statement=office.whole(ALICE), actor="dave")
    assert (office.bank.gains(), [found.state for found in await office.unmatched()]) == ([0, 0], [State.MATCHED])


async def test_a_reference_that_two_accounts_share_credits_neither(office, monkeypatch):
    monkeypatch.setattr(
        "nodes.gateway.services.bank_statements.outcomes.reference_of", lambda _: reference_of("alice@HDFC")
    )
    monkeypatch.setattr("nodes.gateway.services.bank_statements.outcomes._HOLDERS_PAGE", 1)
    assert await office.upload(ALICE) == [State.UNMATCHED]


async def test_an_amount_that_no_deposit_can_have_does_not_block_the_others(office):
    states = await office.upload(transfer(amount_minor=0), transfer(amount_minor=10**15), BOB)
    assert states == [State.UNMATCHED, State.UNMATCHED, State.CREDITED]


async def test_a_transfer_is_assigned_once_and_only_at_its_own_bank(office):
    await office.upload(STRANGER)
    [found] = await office.unmatched()
    assert await refusal(office.resolve(found, "bob@ICICI")) == "INVALID_ARGUMENT account"
    for _ in range(2):
        assert (await office.resolve(found, "Bob@hdfc")).state == State.CREDITED
    for other in ("alice@HDFC", ""):
        assert await refusal(office.resolve(found, other)) == "FAILED_PRECONDITION"
    assert await office.upload(STRANGER) == [State.CREDITED]
    assert (office.bank.gains(), await office.unmatched()) == ([0, 7], [])


async def test_a_declined_transfer_is_listed_with_its_payer_and_can_be_assigned(office):
    await office.change_alice(TRANSACTION_KIND_FREEZE)
    await office.upload(ALICE)
    await office.change_alice(TRANSACTION_KIND_UNFREEZE)
    [found] = await office.unmatched()
    assert (found.reason, found.entry.counterparty) == (Reason.PAYEE_CANNOT_RECEIVE, "Erika Muster")
    await office.resolve(found, "alice@HDFC")
    assert (office.bank.gains(), await office.unmatched()) == ([20, 0], [])


async def test_an_upload_has_no_news_while_the_cause_of_a_decline_lasts(office):
    await office.change_alice(TRANSACTION_KIND_FREEZE)
    await office.upload(ALICE)
    preview = await office.call("PreviewStatement", statement=office.whole(ALICE))
    assert (preview.has_news, group_transfers(preview.transfers).due) == (False, [])


async def test_finishing_an_import_completes_its_interruption_and_does_not_retry_its_decline(desk):
    await desk.gateway.engine.query(give_iban)
    statement = statement_of(BOB | {"account": "bob@HDFC"})
    proposal = await desk.propose("ImportStatement", statement=statement)
    with mock.patch.object(BankStatementService, "_record_outcomes", side_effect=Unavailable("a crash")):
        assert (await desk.accept(proposal, VoteKind.NO, Reason.PAYEE_CANNOT_RECEIVE)).can_finish
    assert (await desk.accept(proposal)).state == proposal_pb2.PROPOSAL_STATE_DONE
    assert not await desk.transactions()


async def test_an_upload_does_not_override_an_assignment_that_the_bank_has_declined(office):
    await office.call("ImportStatement", statement=office.whole(BOB), actor="dave")
    await office.change_alice(TRANSACTION_KIND_FREEZE)
    await office.resolve((await office.unmatched())[0], "alice@HDFC")
    await office.change_alice(TRANSACTION_KIND_UNFREEZE)
    assert (await office.upload(BOB), office.bank.gains()) == ([State.DECLINED], [0, 0])


async def test_a_return_is_listed_with_its_member_and_a_returned_payout_is_not_credited(office):
    await office.upload(ALICE)
    returns = transfer(day=6, is_credit=False, is_return=True), transfer("bob", day=7, is_return=True)
    assert await office.upload(*returns) == [State.REVERSAL] * 2
    assert [found.entry.account for found in await office.unmatched()] == ["alice@HDFC", "bob@HDFC"]
    assert office.bank.gains() == [20, 0]


@pytest.mark.parametrize("fields", [{"bank_reference": "B1"}, {}])
async def test_a_credit_does_not_become_the_return_that_otherwise_equals_it(office, fields):
    entries = transfer("nobody", **fields), transfer("nobody", is_return=True, **fields)
    assert await office.upload(*entries) == [State.UNMATCHED, State.REVERSAL]
    assert await office.upload(*reversed(entries)) == [State.REVERSAL, State.UNMATCHED]
    assert await office.upload(*entries) == [State.UNMATCHED, State.REVERSAL]


@pytest.fixture
def shortened(monkeypatch):
    """Give Alice a reference with a leading zero, and provide her transfer without that zero."""
    reference = next(found for number in count() if (found := reference_of(f"m{number}@HDFC"))[4] == "0")
    references = {"alice@HDFC": reference}
    monkeypatch.setattr("nodes.gateway.services.bank_statements.outcomes.reference_of", references.get)
    return transfer(text=f"{reference[:4]} {reference[5:]} 2027")


async def test_a_reference_without_its_leading_zero_is_credited_unless_it_is_returned(office, shortened):
    returned = shortened | {"amount_minor": 5}
    undoing = returned | {
        "is_credit": False,
        "is_return": True,
        "counterparty": "",
        "text": f"R {returned['text']}",
    }
    for _ in range(2):
        assert await office.upload(shortened, returned, undoing) == [State.CREDITED, State.REVERSED, State.DEBIT]
    assert office.bank.gains() == [20, 0]


async def test_a_dismissed_transfer_is_not_credited_by_an_import_that_was_prepared_earlier(office):
    request = await office.prepare(ALICE)
    await office.call("ImportStatement", statement=office.whole(ALICE), actor="dave")
    [found] = await office.unmatched()
    await office.resolve(found)
    await office.call("ImportStatement", request)
    assert await refusal(office.resolve(found, "alice@HDFC")) == "FAILED_PRECONDITION"
    assert (office.bank.gains(), await office.unmatched()) == ([0, 0], [])


async def test_a_reversal_holds_its_credit_and_is_listed_only_if_that_credit_is_in_a_wallet(office):
    assert await office.upload(ALICE, REVERSAL, BOB) == [State.REVERSED, State.DEBIT, State.CREDITED]
    assert await office.upload(transfer("bob", 30, 7, is_credit=False, is_reversal=True)) == [State.REVERSAL]
    credit, reversal = await office.unmatched()
    assert await refusal(office.resolve(reversal, "bob@HDFC")) == "FAILED_PRECONDITION"
    await office.resolve(reversal)
    assert (office.bank.gains(), await office.unmatched()) == ([0, 0], [credit])


@pytest.mark.parametrize("is_dismissed", [False, True])
@pytest.mark.parametrize("fields", [{}, {"text": ""}])
async def test_money_that_staff_sent_back_does_not_hold_the_next_transfer(office, is_dismissed, fields):
    [declined] = await decline(office, ALICE)
    if is_dismissed:
        await office.resolve(declined, disposition=Disposition.SENT_BACK)
    sent_back = transfer(day=7, is_credit=False, is_return=True, **fields)
    request = await office.request_for(
        statement_of(sent_back, transfer(day=7), opening_minor=20, opening_date="2027-01-05")
    )
    await office.call("ImportStatement", request)
    assert office.bank.gains() == [20, 0]
    listed = [State.REVERSAL] * bool(fields) if is_dismissed else [State.REVERSED]
    assert [found.state for found in await office.unmatched()] == listed


@pytest.mark.parametrize(("is_dismissed", "reversal_date"), [(False, "2027-01-06"), (True, "")])
async def test_a_pair_records_its_credit_and_until_when_that_was_waiting(office, is_dismissed, reversal_date):
    [declined] = await decline(office, ALICE)
    if is_dismissed:
        await office.resolve(declined, disposition=Disposition.SENT_BACK)
    await office.upload(REVERSAL)
    reversal, credit = sorted(await office.rows(), key=lambda row: row.is_credit)
    assert (reversal.credit_id, credit.reversal_date) == (credit.id, reversal_date)


async def test_a_reversal_holds_an_unmatched_credit_of_an_earlier_statement(office):
    await office.upload(STRANGER, ALICE)
    recall = statement_of(REVERSAL | {"text": STRANGER["text"], "amount_minor": 7}, opening_minor=27)
    assert not (await office.call("PreviewStatement", statement=recall)).missing
    await office.call("ImportStatement", statement=recall, actor="dave")
    assert [found.state for found in await office.unmatched()] == [State.REVERSED]


async def test_an_assignment_that_ignores_a_later_reversal_is_refused(office):
    await office.upload(STRANGER)
    [found] = await office.unmatched()
    request = pb.ResolveTransferRequest(
        id=found.id, account="bob@HDFC", reason="why", actor="dave", despite_reversal=True
    )
    assert await refusal(office.describe(request)) == "INVALID_ARGUMENT despite_reversal"
    await office.upload(REVERSAL | {"text": STRANGER["text"], "amount_minor": 7})
    assert await refusal(office.resolve(found, "bob@HDFC")) == "FAILED_PRECONDITION"
    assert (await office.call("ResolveTransfer", request)).transfer.state == State.CREDITED


async def test_a_later_statement_cannot_rename_the_payer_of_an_unmatched_transfer(office):
    await office.upload(STRANGER)
    await office.call("ImportStatement", statement=statement_of(STRANGER | {"counterparty": "Bob"}), actor="dave")
    assert [found.entry.counterparty for found in await office.unmatched()] == ["Erika Muster"]


async def test_an_operator_cannot_propose_an_ordinary_deposit_under_the_id_of_a_transfer(desk):
    deposit = {"kind": TRANSACTION_KIND_DEPOSIT, "account": "bob@HDFC", "amount_minor": 1, "currency": "INR"}
    payment_id = format_payment_id(Series.of_row_id("transfer 1").first_id)
    call = desk.call(desk.dave, "ChangeAccount", payment_id=payment_id, memo="why", **deposit)
    assert await refusal(call) == "INVALID_ARGUMENT payment_id"


async def test_the_real_statement_reveals_whom_a_forged_one_has_credited(office):
    forged, real = transfer("bob", bank_reference="1"), transfer(bank_reference="1")
    fingerprints = {fingerprint(pb.BankStatement(iban=IBAN, entries=[each])) for each in (forged, real)}
    await office.upload(forged)
    preview = await office.call("PreviewStatement", statement=statement_of(real))
    assert ([found.entry.account for found in preview.missing], len(fingerprints)) == (["bob@HDFC"], 2)
    assert (preview.refusal.code, preview.refusal.difference_minor) == (RefusalCode.DOES_NOT_CONTINUE, -20)
    request = await office.request_for(statement_of(real), correction={"difference_minor": -20, "reason": "why"})
    _, details = await office.describe(request)
    assert any("bob@HDFC" in detail[1] for detail in details if isinstance(detail, WarningDetail))
    await office.call("ImportStatement", request)
    assert [found.state for found in await office.unmatched()] == [State.LISTED]
    assert office.bank.gains() == [0, 20]


async def test_the_preview_foresees_the_declines_for_a_frozen_account_and_the_ceiling(office):
    await office.change_alice(TRANSACTION_KIND_FREEZE)
    office.bank.ceiling_room_minor = 50
    entries = ALICE, BOB, BOB, transfer("bob")
    preview = await office.call("PreviewStatement", statement=statement_of(*entries))
    reasons = [Reason.PAYEE_CANNOT_RECEIVE, 0, Reason.BALANCE_LIMIT_EXCEEDED, 0]
    assert [found.reason for found in preview.transfers] == reasons
    _, details = await office.describe(await office.prepare(*entries))
    assert "0.50" in dict(details)["Likely to be declined"]
    assert "0.50 in 2" in dict(details)["To be credited now"]


async def test_a_declined_step_names_its_listed_transfer(office):
    await office.change_alice(TRANSACTION_KIND_FREEZE)
    request = await office.prepare(ALICE, BOB)
    await office.call("ImportStatement", request)
    steps, [listed] = (
        await IMPORT_STATEMENT.list_steps(request, office.gateway.engine, 0),
        await office.unmatched(),
    )
    assert [step.transfer_id for step in steps] == [listed.id, ""]


async def test_an_interrupted_import_is_listed_and_an_overlapping_one_completes_it(office):
    gateway, office.bank.is_silent = office.gateway, True
    upload = asyncio.create_task(office.upload(ALICE, BOB))
    while len(gateway.engine.coordinator.in_flight) < 2:
        await settle(gateway.engine)
    await cancel_all(upload)
    await gateway.start()
    office.open()
    assert [found.state for found in await office.unmatched()] == [State.MATCHED] * 2
    office.bank._held.clear()
    for bank in office.banks.values():
        await bank.connect(gateway)
    office.bank.respond()
    await office.upload(ALICE, BOB, transfer(day=6))
    assert (office.bank.gains(), await office.unmatched()) == ([40, 30], [])


async def test_a_deposit_whose_record_was_not_closed_is_not_listed_and_the_next_import_closes_it(
    office, monkeypatch
):
    await office.upload(STRANGER)
    with monkeypatch.context() as patch:
        patch.setattr("nodes.gateway.services.bank_statements.service.read_outcomes", None)
        with pytest.raises(TypeError):
            await office.resolve((await office.unmatched())[0], "bob@HDFC")
    assert (office.bank.gains(), await office.unmatched()) == ([0, 7], [])
    await office.upload(transfer(day=9))
    assert not any(row.is_open or row.text for row in await office.rows())


async def test_transfers_wait_in_the_list_while_the_bank_is_down(office):
    request, engine = await office.prepare(ALICE), office.gateway.engine
    engine.bank_disconnected("HDFC")
    with pytest.raises(Unavailable):
        await office.call("ImportStatement", request)
    assert [found.state for found in await office.unmatched()] == [State.MATCHED]


async def test_payers_are_stored_only_while_their_transfers_are_unmatched_and_are_never_logged(office):
    await office.upload(ALICE, STRANGER)
    assert sorted(row.counterparty for row in await office.rows()) == ["", "Erika Muster"]
    await office.resolve((await office.unmatched())[0], "bob@HDFC")
    kept = repr([await office.rows(), office.gateway.audit.mock_calls])
    assert "Erika" not in kept
    assert "lunch" not in kept


async def test_the_unmatched_list_has_pages_and_begins_with_the_oldest(office):
    await office.upload(*(transfer("nobody", day, day) for day in (3, 1, 2)))
    first = await office.call("ListUnmatchedTransfers", page_size=2)
    last = await office.call("ListUnmatchedTransfers", page_size=2, page_token=first.next_page_token)
    assert [found.entry.amount_minor for found in (*first.transfers, *last.transfers)] == [1, 2, 3]
    assert not last.next_page_token


async def test_the_approver_sees_the_figures_of_the_real_bank(office):
    entries = transfer("bob"), STRANGER, transfer(day=7, is_credit=False, text="fee")
    request = await office.request_for(statement_of(*entries, opening_minor=12338))
    request.earlier_cash_minor = 555
    title, details = await office.describe(request)
    shown = dict(details)
    for label, figure in {
        "Bank account": IBAN,
        "Booking dates": "2027-01-05 to 2027-01-07",
        "Closing balance": "123.45",
        "Money in": "0.27",
        "To be credited now": "0.20",
        "The account starts with": "123.38",
        "Cash paid in before the first statement": "5.55",
    }.items():
        assert figure in shown[label]
    assert "Erika" not in repr([title, details])


async def test_the_steps_show_what_is_left(office):
    async def states():
        steps = await IMPORT_STATEMENT.list_steps(request, office.gateway.engine, 0)
        return [proposal_pb2.StepState.Name(step.state).removeprefix("STEP_STATE_") for step in steps]

    await office.change_alice(TRANSACTION_KIND_FREEZE)
    request = await office.prepare(ALICE, BOB, STRANGER, transfer(is_credit=False, text="fee"))
    assert await states() == ["LEFT", "LEFT", "LEFT", "SKIPPED"]
    await office.call("ImportStatement", request)
    assert await states() == ["DECLINED", "DONE", "DONE", "SKIPPED"]


async def test_one_operator_alone_can_neither_record_nor_resolve_a_transfer(desk):
    async def unmatched():
        return (await desk.call(desk.dave, "ListUnmatchedTransfers")).transfers

    await desk.gateway.engine.query(give_iban)
    proposal = await desk.propose("ImportStatement", statement=statement_of(STRANGER))
    assert not await unmatched()
    await desk.accept(proposal)
    [found] = await unmatched()
    assign = {"id": found.id, "account": "bob@HDFC", "reason": "why"}
    declined = await desk.accept(
        await desk.propose("ResolveTransfer", **assign), VoteKind.NO, Reason.ACCOUNT_CLOSED
    )
    assert declined.state == proposal_pb2.PROPOSAL_STATE_REFUSED
    dismissal = await desk.propose("ResolveTransfer", id=found.id, reason="sent back")
    assignment = await desk.propose("ResolveTransfer", **assign)
    assert {"bob@HDFC", "why"} <= {detail.text for detail in assignment.details}
    assert (len(await unmatched()), await desk.transactions()) == (1, [])
    await desk.accept(assignment)
    assert (await desk.accept(dismissal)).state == proposal_pb2.PROPOSAL_STATE_CANCELLED
    assert [(found.payee, found.amount_minor) for found in await desk.transactions()] == [("bob", 7)]
    assert "Erika" not in repr(desk.gateway.audit.mock_calls)


async def test_a_proposal_cannot_name_an_account_for_a_transfer_that_it_shows_as_held(office):
    request = await office.prepare(ALICE, REVERSAL)
    request.statement.entries[0].account = "alice@HDFC"
    refused = await refusal(office.describe(request))
    assert refused == "INVALID_ARGUMENT statement.entries[0].account"


# -- the account ----------------------------------------------------------------

TUESDAY = statement_of(transfer("bob", 300, 6), opening_minor=20)
WEDNESDAY = statement_of(transfer(day=7), opening_minor=320)
GAP = {"difference_minor": 300, "reason": "Tuesday is lost"}


async def test_a_skipped_day_moves_no_money_until_it_is_corrected_and_a_later_download_fills_it(office):
    await office.upload(ALICE)
    found = (await office.call("PreviewStatement", statement=WEDNESDAY)).refusal
    assert (found.code, found.difference_minor, found.is_correctable) == (RefusalCode.DOES_NOT_CONTINUE, 300, True)
    assert all(fact in found.message for fact in ("3.00", "2027-01-05", "statement.xml"))
    for fields in {}, {"correction": GAP | {"difference_minor": 299}}:
        request = await office.request_for(WEDNESDAY, **fields)
        assert await refusal(office.call("ImportStatement", request)) == "FAILED_PRECONDITION"
    assert (office.bank.gains(), await office.account()) == ([20, 0], ("2027-01-05", 20))

    request = await office.request_for(WEDNESDAY, correction=GAP)
    _, (warning, *_) = await office.describe(request)
    assert isinstance(warning, WarningDetail)
    assert all(fact in warning[1] for fact in ("3.00", GAP["reason"]))
    for each in request, request, await office.request_for(WEDNESDAY):
        await office.call("ImportStatement", each)
        assert (office.bank.gains(), await office.account()) == ([20, 0], ("2027-01-07", 340))
    for each in await office.request_for(TUESDAY), request:
        await office.call("ImportStatement", each)
        assert (office.bank.gains(), await office.account()) == ([20, 300], ("2027-01-07", 340))
    [held] = (await office.call("ListUnmatchedTransfers")).transfers  # It equals Monday's, which may have moved.
    assert (held.entry.amount_minor, held.state) == (20, State.POSSIBLE_DUPLICATE)
    [correction] = await office.gateway.engine.read(
        lambda state: state.store.tables.real_accounts.corrections(IBAN)
    )
    assert (correction.actor, correction.is_filled) == ("dave", True)


async def test_the_approver_sees_what_remains_of_a_correction(office):
    await office.upload(ALICE)
    await office.call("ImportStatement", await office.request_for(WEDNESDAY, correction=GAP))
    _, details = await office.describe(
        await office.request_for(statement_of(transfer("bob", 77, 6), opening_minor=20))
    )
    assert any("2.23" in detail[1] for detail in details)


async def test_an_upload_with_very_many_statements_of_one_day_is_refused(office):
    statement = pb.BankStatement(**statement_of(ALICE))
    for _ in range(100):
        statement.MergeFrom(pb.BankStatement(**statement_of(ALICE)))
    assert (
        await refusal(office.call("PreviewStatement", statement=statement)) == "INVALID_ARGUMENT statement.parts"
    )


async def test_a_correction_does_not_run_once_another_import_has_changed_the_difference(office):
    await office.upload(ALICE)
    request = await office.request_for(WEDNESDAY, correction=GAP)
    await office.call("ImportStatement", await office.request_for(TUESDAY))
    assert await refusal(office.call("ImportStatement", request)) == "FAILED_PRECONDITION"
    assert await office.account() == ("2027-01-06", 320)


async def test_an_import_is_refused_if_another_has_started_the_account_after_its_credits(office):
    request = await office.request_for(TUESDAY)
    await office.call("ImportStatement", await office.request_for(WEDNESDAY))
    assert await refusal(office.call("ImportStatement", request)) == "FAILED_PRECONDITION"


async def test_a_statement_without_entries_is_news_once(office):
    statement, found = statement_of(opening_minor=5, closing_date="2027-01-03"), []
    for _ in range(2):
        preview = await office.call("PreviewStatement", statement=statement)
        found.append((preview.has_news, preview.starts_account))
        await office.call("ImportStatement", statement=statement, actor="dave")
    assert (found, await office.account()) == ([(True, True), (False, False)], ("2027-01-03", 5))


async def test_the_earlier_cash_stays_until_a_later_import_replaces_it(office):
    found = []
    for fields in {"earlier_cash_minor": 7}, {}, {"earlier_cash_minor": 0}:
        await office.call("ImportStatement", statement=TUESDAY, actor="dave", **fields)
        found.append(await office.gateway.engine.read(lambda state: state.store.tables.real_accounts.load(IBAN)))
    assert [account.earlier_cash_minor for account in found] == [7, 7, 0]


@pytest.mark.parametrize(
    ("statement", "field"),
    [
        (statement_of(ALICE) | {"parts": []}, "statement.parts"),
        (statement_of(ALICE, entry_count=2), "statement.parts"),
        (statement_of(ALICE, opening_date="yesterday"), "statement.parts[0].opening_date"),
        (statement_of(), "statement.parts[0].closing_date"),
        (statement_of(ALICE, currency=""), "statement.parts[0].currency"),
        (statement_of(ALICE, opening_minor=-(2**63)), "statement"),
    ],
)
async def test_a_statement_with_bad_parts_is_refused(office, statement, field):
    call = office.call("ImportStatement", statement=statement, actor="dave")
    assert await refusal(call) == f"INVALID_ARGUMENT {field}"


async def test_the_disposition_of_a_dismissed_credit_can_be_corrected_and_a_debit_has_none(office):
    await office.upload(STRANGER, transfer(is_credit=False, text="fee"))
    [found], [debit] = await office.unmatched(), [row for row in await office.rows() if not row.is_credit]
    await office.resolve(found, disposition=Disposition.OWN_MONEY)
    request = pb.ResolveTransferRequest(
        id=found.id, reason="why", actor="dave", disposition=Disposition.CASH_PAID_IN
    )
    await office.describe(request)
    await office.call("ResolveTransfer", request)
    assert await refusal(office.describe(request)) == "FAILED_PRECONDITION"
    assert (await office.resolve(found)).disposition == Disposition.CASH_PAID_IN
    assert await refusal(office.resolve(found, disposition=9)) == "INVALID_ARGUMENT disposition"
    assert await refusal(office.resolve(debit)) == "FAILED_PRECONDITION"


async def test_a_daily_import_reads_no_earlier_day(office):
    await office.upload(ALICE)
    with mock.patch.object(BankTransferReader, "read_account", autospec=True, return_value=[]) as read:
        await office.call("ImportStatement", await office.request_for(TUESDAY))
    assert {call.args[2] for call in read.mock_calls} == {("2027-01-06", "")}


# -- after an upgrade from release 3.1 --------------------------------------------


async def import_as_text_keyed(office, *entries, credited, is_lost=False):
    """Record the entries as release 3.1 did, and deposit the first few to Alice."""
    parsed = [StatementEntry(**entry, reference=find_references(entry["text"]).pop()) for entry in entries]
    accounts = {reference_of(account): account for account in ("alice@HDFC", "bob@HDFC")}
    rows = derive_text_keyed_records(parsed, IBAN, "HDFC", "INR")
    rows = [replace(row, account=accounts[row.reference]) for row in rows]
    set_caller(OPERATOR)
    await office.service._deposit([(row, "alice@HDFC") for row in rows[:credited]], "dave")
    rows[:credited] = [row.close() for row in rows[:credited]]
    await office.store(
        save_truncations([Truncation(*[1] * len(Truncation.__struct_fields__))])
        if is_lost
        else save_bank_transfers(rows)
    )


async def test_the_statements_of_an_earlier_release_credit_nothing_twice(office):
    await import_as_text_keyed(office, transfer(day=3), ALICE, credited=2)
    statement = statement_of(ALICE | {"text": "reworded"}, BOB, transfer("bob", 5, 6), opening_minor=20)
    for each in statement, statement_of(transfer(day=3)), statement:
        await office.call("ImportStatement", await office.request_for(each))
    assert (office.bank.gains(), await office.account()) == ([40, 5], ("2027-01-06", 75))
    assert [found.state for found in await office.unmatched()] == [State.POSSIBLE_DUPLICATE]
    assert all(row.credited_sequence for row in await office.rows() if not row.is_open)


async def test_a_deposit_of_an_earlier_release_is_not_repeated_after_a_recovery_has_lost_its_record(office):
    await import_as_text_keyed(office, ALICE, credited=1, is_lost=True)
    assert await office.upload(ALICE, transfer("bob", 5, 6)) == [State.CREDITED] * 2
    assert (office.bank.gains(), await office.account()) == ([20, 5], ("2027-01-06", 25))


@pytest.mark.parametrize("is_begun", [False, True])
async def test_a_proposal_of_an_earlier_release_can_be_finished(office, is_begun):
    if is_begun:
        await import_as_text_keyed(office, ALICE, BOB, credited=1)
    entries = [ALICE | {"account": "alice@HDFC"}, BOB | {"account": "bob@HDFC"}]
    request = pb.ImportStatementRequest(statement={"iban": IBAN, "entries": entries}, actor="dave")
    assert len(await IMPORT_STATEMENT.list_steps(request, office.gateway.engine, 0)) == 2
    token = current_approval.set(Approval(0, is_finishing=is_begun))
    for _ in range(2):
        await office.call("ImportStatement", request)
    current_approval.reset(token)
    assert (office.bank.gains(), await office.account()) == ([20, 30], ("", 0))
    await office.upload(ALICE, BOB)
    assert (office.bank.gains(), await office.account()) == ([20, 30], ("2027-01-05", 50))


async def test_a_credit_from_a_gap_is_held_if_staff_have_already_dismissed_its_reversal_of_that_day(office):
    await office.upload(ALICE)
    reversal = transfer("bob", 300, day=6, is_credit=False, is_reversal=True)
    after_gap = statement_of(reversal, opening_minor=320)
    await office.call("ImportStatement", await office.request_for(after_gap, correction=GAP))
    [unpaired] = await office.unmatched()
    await office.resolve(unpaired, keep_payouts=True)
    both_days = statement_of(ALICE, transfer("bob", 300, day=6), reversal)
    await office.call("ImportStatement", await office.request_for(both_days))
    assert office.bank.gains() == [20, 0]
    assert [found.state for found in await office.unmatched()] == [State.REVERSED]
