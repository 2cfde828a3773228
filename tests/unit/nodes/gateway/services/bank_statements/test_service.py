"""Every credit on an imported statement ends in exactly one deposit, or in the unmatched list."""

import asyncio
from itertools import count
from unittest import mock

import pytest

from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1 import proposal_pb2
from interbank.v1.account_pb2 import ChangeAccountRequest
from interbank.v1.payment_pb2 import TRANSACTION_KIND_DEPOSIT, TRANSACTION_KIND_FREEZE, TRANSACTION_KIND_UNFREEZE
from nodes.bank_statements.transfers import fingerprint, group_transfers, request_import
from nodes.common.tasks import cancel_all
from nodes.core.closed_loop.bank_transfers import State
from nodes.core.closed_loop.top_up import reference_of
from nodes.core.models import Reason, VoteKind
from nodes.core.validation import format_payment_id
from nodes.gateway.services.accounts.service import AccountService
from nodes.gateway.services.bank_statements.actions import IMPORT_STATEMENT, RESOLVE_TRANSFER
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.attempts import Series
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.proposals.action import Scope
from nodes.rpc.context import set_caller
from nodes.rpc.errors import Unavailable
from tests.support.gateway.bank_statements import IBAN, give_iban, transfer
from tests.support.gateway.calling import refusal
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR, settle
from tests.support.gateway.funding import start_with_banks

pytestmark = pytest.mark.slow

ALICE, BOB, STRANGER = transfer(), transfer("bob", 30), transfer("nobody", 7)
REVERSAL = transfer(day=6, is_credit=False, is_reversal=True)


class Office:
    def __init__(self, gateway, banks):
        self.gateway, self.banks, self.bank = gateway, banks, banks["HDFC"]
        self.numbers = count(1)
        self.open()

    def open(self):
        engine = self.gateway.engine
        self.service = BankStatementService(
            engine, self.gateway.audit, Funder(engine, self.gateway.submitter, "INR")
        )

    async def call(self, method, request=None, **fields):
        set_caller(OPERATOR)
        return await getattr(self.service, method)(request or getattr(pb, f"{method}Request")(**fields), None)

    async def prepare(self, *entries, **fields):
        """Return the request that imports the entries as the preview shows them."""
        statement = {"iban": IBAN, "entries": entries, **fields}
        preview = await self.call("PreviewStatement", statement=statement)
        request = request_import(pb.BankStatement(**statement), preview.transfers)
        request.actor = "dave"
        return request

    async def describe(self, request):
        """Return the title and the details that an approver would read."""
        action = IMPORT_STATEMENT if isinstance(request, pb.ImportStatementRequest) else RESOLVE_TRANSFER
        return (await action.describe(request, Scope(self.gateway.engine, self.gateway.access, None)))[:2]

    async def upload(self, *entries):
        response = await self.call("ImportStatement", await self.prepare(*entries))
        return [found.state for found in response.transfers]

    async def unmatched(self):
        return list((await self.call("ListUnmatchedTransfers")).transfers)

    async def resolve(self, found, account=""):
        return (
            await self.call("ResolveTransfer", id=found.id, account=account, reason="why", actor="dave")
        ).transfer

    async def change_alice(self, kind):
        fields = {
            "payment_id": f"{next(self.numbers):08}-0000-4000-8000-000000000000",
            "memo": "why",
            "actor": "dave",
        }
        request = ChangeAccountRequest(kind=kind, account="alice@HDFC", currency="INR", **fields)
        await AccountService(self.gateway.engine, self.gateway.submitter).ChangeAccount(request, None)

    async def rows(self):
        return await self.gateway.engine.query(
            lambda state: state.store.tables.bank_transfers.read_rows(0, 10_000)
        )


@pytest.fixture
async def office(administered, tmp_path):
    banks = await start_with_banks(administered, tmp_path)
    await administered.engine.query(give_iban)
    return Office(administered, banks)


def test_the_states_match_the_proto():
    assert {f"BANK_TRANSFER_STATE_{state.name}": state for state in State} == dict(
        pb.BankTransferState.items()[1:]
    )


async def test_overlapping_statements_credit_each_transfer_once_even_at_the_same_time(office):
    later = transfer(day=6)
    await asyncio.gather(office.upload(ALICE, ALICE, STRANGER), office.upload(ALICE, ALICE, STRANGER, BOB, later))
    assert await office.upload(later) == [State.CREDITED]
    assert office.bank.gains() == [60, 30]
    assert [found.entry.amount_minor for found in await office.unmatched()] == [7]


async def test_only_booked_credits_in_the_currency_are_credited(office):
    ignored = transfer(is_credit=False), transfer(is_booked=False), transfer(currency="EUR")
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
        (transfer(is_credit=False, account="alice@HDFC"), "account"),
        (transfer(booking_date="20270105"), "booking_date"),
        (transfer(booking_date=""), "booking_date"),
        (transfer(amount_minor=-1), "amount_minor"),
        (transfer(currency="inr"), "currency"),
    ],
)
async def test_a_statement_with_a_bad_entry_changes_nothing(office, entry, field):
    statement = {"iban": IBAN, "entries": [BOB | {"account": "bob@HDFC"}, entry]}
    refused = await refusal(office.call("ImportStatement", statement=statement, actor="dave"))
    assert refused == f"INVALID_ARGUMENT statement.entries[1].{field}"
    assert (office.bank.gains(), await office.rows()) == ([0, 0], [])


@pytest.mark.parametrize("iban", ["", "NL91ABNA0417164300"])
async def test_a_statement_for_another_iban_is_refused(office, iban):
    assert await refusal(office.prepare(ALICE, iban=iban)) == "INVALID_ARGUMENT statement.iban"


async def test_an_account_that_the_request_does_not_name_is_listed_and_not_credited(office):
    await office.call("ImportStatement", statement={"iban": IBAN, "entries": [ALICE]}, actor="dave")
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


async def decline(office, *entries):
    """Upload Alice's transfers while her account is frozen, and return them."""
    await office.change_alice(TRANSACTION_KIND_FREEZE)
    await office.upload(*entries)
    await office.change_alice(TRANSACTION_KIND_UNFREEZE)
    return await office.unmatched()


async def test_a_new_upload_credits_a_declined_transfer_once_and_tells_the_approver(office):
    await decline(office, ALICE, BOB)
    request = await office.prepare(ALICE, BOB)
    title, details = await office.describe(request)
    assert all("0.20" in text for text in (title, dict(details)["Warning"]))
    steps = await IMPORT_STATEMENT.list_steps(
        request, office.gateway.engine, office.gateway.engine.coordinator.last_sequence
    )
    assert [step.state for step in steps] == [proposal_pb2.STEP_STATE_LEFT, proposal_pb2.STEP_STATE_DONE]
    await asyncio.gather(office.call("ImportStatement", request), office.upload(ALICE))
    assert (office.bank.gains(), await office.unmatched()) == ([20, 30], [])


async def test_an_upload_has_no_news_while_the_cause_of_a_decline_lasts(office):
    await office.change_alice(TRANSACTION_KIND_FREEZE)
    await office.upload(ALICE)
    preview = await office.call("PreviewStatement", statement={"iban": IBAN, "entries": [ALICE]})
    assert not group_transfers(preview.transfers).has_news


async def test_only_a_new_proposal_retries_the_decline_of_an_accepted_one(desk):
    await desk.gateway.engine.query(give_iban)
    statement = {"iban": IBAN, "entries": [BOB | {"account": "bob@HDFC"}]}
    first, rival = [
        await desk.propose("ImportStatement", statement=statement | {"iban": it}) for it in (IBAN, IBAN.lower())
    ]
    await desk.accept(first, VoteKind.NO, Reason.BALANCE_LIMIT_EXCEEDED)
    for earlier in (first, rival):
        await desk.accept(earlier)
    again = await desk.propose("ImportStatement", statement=statement)
    assert not await desk.transactions()
    await desk.accept(again)
    assert [(found.payee, found.amount_minor) for found in await desk.transactions()] == [("bob", 30)]


async def test_finishing_an_import_completes_its_interruption_and_does_not_retry_its_decline(desk):
    await desk.gateway.engine.query(give_iban)
    statement = {"iban": IBAN, "entries": [BOB | {"account": "bob@HDFC"}]}
    proposal = await desk.propose("ImportStatement", statement=statement)
    with mock.patch.object(BankStatementService, "_record_outcomes", side_effect=Unavailable("a crash")):
        assert (await desk.accept(proposal, VoteKind.NO, Reason.PAYEE_CANNOT_RECEIVE)).can_finish
    assert (await desk.accept(proposal)).state == proposal_pb2.PROPOSAL_STATE_DONE
    assert not await desk.transactions()


async def test_a_retry_skips_what_was_assigned_dismissed_or_returned_after_its_preview(office):
    entries = [transfer(amount_minor=day, day=day) for day in (1, 2, 3, 4)]
    assigned, dismissed, *_ = await decline(office, *entries)
    request = await office.prepare(*entries)
    await office.resolve(assigned, "bob@HDFC")
    await office.resolve(dismissed)
    await office.upload(transfer(amount_minor=3, day=9, is_credit=False, is_return=True))
    await office.call("ImportStatement", request)
    assert await office.upload(*entries) == [State.CREDITED, State.DISMISSED, State.REVERSED, State.CREDITED]
    assert office.bank.gains() == [4, 1]


async def test_an_upload_does_not_override_an_assignment_that_the_bank_has_declined(office):
    await office.call("ImportStatement", statement={"iban": IBAN, "entries": [BOB]}, actor="dave")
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
        assert await office.upload(shortened, returned, undoing) == [
            State.CREDITED,
            State.REVERSED,
            State.REVERSAL,
        ]
    assert office.bank.gains() == [20, 0]


async def test_recognizing_a_shortened_reference_changes_no_recorded_transfer(office, shortened, monkeypatch):
    entries = [shortened | {"booking_date": f"2027-01-0{day}"} for day in (1, 2, 3)]
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(
            "nodes.gateway.services.bank_statements.outcomes.guess_references", lambda _: set()
        )
        await office.upload(*entries)
    assigned, dismissed, _ = await office.unmatched()
    await office.resolve(assigned, "bob@HDFC")
    await office.resolve(dismissed)
    assert await office.upload(*entries) == [State.CREDITED, State.DISMISSED, State.UNMATCHED]
    assert office.bank.gains() == [0, 20]


async def test_a_dismissed_transfer_is_not_credited_by_an_import_that_was_prepared_earlier(office):
    request = await office.prepare(ALICE)
    await office.call("ImportStatement", statement={"iban": IBAN, "entries": [ALICE]}, actor="dave")
    [found] = await office.unmatched()
    await office.resolve(found)
    await office.call("ImportStatement", request)
    assert await refusal(office.resolve(found, "alice@HDFC")) == "FAILED_PRECONDITION"
    assert (office.bank.gains(), await office.unmatched()) == ([0, 0], [])


async def test_a_reversal_holds_its_credit_and_stays_listed_until_it_is_dismissed(office):
    assert await office.upload(ALICE, REVERSAL) == [State.REVERSED, State.REVERSAL]
    assert await office.upload(ALICE) == [State.REVERSED]
    credit, reversal = await office.unmatched()
    assert await refusal(office.resolve(reversal, "alice@HDFC")) == "FAILED_PRECONDITION"
    await office.resolve(reversal)
    assert (office.bank.gains(), await office.unmatched()) == ([0, 0], [credit])


async def test_a_reversal_holds_an_unmatched_credit_of_an_earlier_statement(office):
    await office.upload(STRANGER, ALICE)
    preview = await office.call("PreviewStatement", statement={"iban": IBAN, "entries": [REVERSAL]})
    assert not preview.missing
    await office.upload(REVERSAL | {"text": STRANGER["text"], "amount_minor": 7})
    assert [found.state for found in await office.unmatched()] == [State.REVERSED, State.REVERSAL]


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
    await office.upload(STRANGER | {"counterparty": "Bob"})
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
    preview = await office.call("PreviewStatement", statement={"iban": IBAN, "entries": [real]})
    assert ([found.entry.account for found in preview.missing], len(fingerprints)) == (["bob@HDFC"], 2)
    assert (await office.upload(real), office.bank.gains()) == ([State.POSSIBLE_DUPLICATE], [0, 20])


async def test_the_preview_foresees_the_declines_for_a_frozen_account_and_the_ceiling(office):
    await office.change_alice(TRANSACTION_KIND_FREEZE)
    office.bank.ceiling_room_minor = 50
    entries = ALICE, BOB, BOB, transfer("bob")
    preview = await office.call("PreviewStatement", statement={"iban": IBAN, "entries": entries})
    reasons = [Reason.PAYEE_CANNOT_RECEIVE, 0, Reason.BALANCE_LIMIT_EXCEEDED, 0]
    assert [found.reason for found in preview.transfers] == reasons
    _, details = await office.describe(await office.prepare(*entries))
    assert "0.50" in dict(details)["Likely to be declined"]


async def test_a_transfer_that_became_doubtful_after_its_preview_is_not_credited(office):
    request = await office.prepare(transfer(bank_reference="2"))
    await office.upload(transfer(bank_reference="1"))
    await office.call("ImportStatement", request)
    assert [found.state for found in await office.unmatched()] == [State.POSSIBLE_DUPLICATE]
    assert office.bank.gains() == [20, 0]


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


async def test_the_approver_sees_the_figures_of_the_real_bank_and_is_warned_of_a_replaced_transfer(office):
    await office.upload(ALICE)
    closing = {"closing_balance_minor": 12345, "closing_currency": "INR", "closing_date": "2027-01-07"}
    request = await office.prepare(transfer("bob"), STRANGER, transfer(day=7, is_credit=False), **closing)
    title, details = await office.describe(request)
    shown = dict(details)
    for label, figure in {
        "Bank account": IBAN,
        "Booking dates": "2027-01-05 to 2027-01-07",
        "Closing balance": "123.45",
        "Money in": "0.27",
        "To be credited now": "0.20",
        "Warning": "0.20",
    }.items():
        assert figure in shown[label]
    assert "Erika" not in repr([title, details])


async def test_the_steps_show_what_is_left(office):
    async def states():
        steps = await IMPORT_STATEMENT.list_steps(request, office.gateway.engine, 0)
        return [proposal_pb2.StepState.Name(step.state).removeprefix("STEP_STATE_") for step in steps]

    await office.change_alice(TRANSACTION_KIND_FREEZE)
    request = await office.prepare(ALICE, BOB, STRANGER, transfer(is_credit=False))
    assert await states() == ["LEFT", "LEFT", "LEFT", "SKIPPED"]
    await office.call("ImportStatement", request)
    assert await states() == ["DECLINED", "DONE", "DONE", "SKIPPED"]


async def test_one_operator_alone_can_neither_record_nor_resolve_a_transfer(desk):
    async def unmatched():
        return (await desk.call(desk.dave, "ListUnmatchedTransfers")).transfers

    await desk.gateway.engine.query(give_iban)
    proposal = await desk.propose("ImportStatement", statement={"iban": IBAN, "entries": [STRANGER]})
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
