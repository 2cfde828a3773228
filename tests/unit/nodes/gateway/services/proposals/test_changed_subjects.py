"""Whatever happens to its subject while it waits, a proposal carries out what its page showed, or nothing.

Each row of `STORIES` proposes an action, and then changes the subject behind the approver's back. The acceptance
must leave the money, the users, the IBANs and the payouts as it has found them.
"""

import asyncio
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest
from google.protobuf.json_format import ParseDict
from google.protobuf.message_factory import GetMessageClass
from msgspec.structs import replace

from interbank.names import format_transaction_id, payment_id_from_key
from interbank.v1 import bank_pb2, bank_statement_pb2
from interbank.v1 import proposal_pb2 as pb
from nodes.bank.batch import open_accounts
from nodes.bank_statements.transfers import DISPOSITIONS, request_import
from nodes.common.clock import clock
from nodes.common.tasks import cancel_all
from nodes.core.closed_loop.payouts import DestinationSource, PayoutDestination
from nodes.core.closed_loop.real_account import RealAccount
from nodes.core.consent import fingerprint
from nodes.core.follow_ons import refund_of
from nodes.core.models import Consent, Kind, Transaction
from nodes.core.roles import Role
from nodes.core.totals import Flow
from nodes.gateway.services.proposals.gate import may_need_approval
from nodes.gateway.services.settlement.debts import Settler
from nodes.presentation.settlement import can_record_more
from nodes.rpc.errors import FailedPrecondition, InvalidArgument
from nodes.storage.gateway_tables import delete_payouts, save_bank_transfers, save_payouts
from tests.support.gateway.action_examples import load_examples
from tests.support.gateway.bank_statements import IBAN as REAL_IBAN
from tests.support.gateway.bank_statements import give_iban, statement_of, transfer
from tests.support.gateway.desk import AS_DAVE, DEPOSIT, METHODS, path_of
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.funding import OPENING_MINOR, LedgerConnection
from tests.support.gateway.recalls import accept_a_recall
from tests.support.timing import until

IBAN, OTHER_IBAN = "DE02120300000000202051", "NL91ABNA0417164300"
BY_ROOT = {"actor": "root", "reason": "why"}
STALL, CASHIER = {"name": "Stall"}, {"name": "Desk", "is_cashier": True, "float_minor": 2 * OPENING_MINOR}
BOB = {"name": "bob", "balances": [{"bank": "HDFC", "amount_minor": OPENING_MINOR}]}
DEBT = {"number": 1, "debtor": "ICICI", "creditor": "HDFC", "reference": "wire"}
KEYED = {"idempotency_key": "form", **AS_DAVE}


class Stage:
    """A `Desk` whose banks keep real ledgers. bob is a member of HDFC, who has asked for a payout to `IBAN`."""

    def __init__(self, desk, bank, monkeypatch, folder):
        self.desk, self.gateway, self.bank, self.monkeypatch = desk, desk.gateway, bank, monkeypatch
        self.propose, self.folder = desk.propose, folder

    async def run(self, method, request=None, /, **fields):
        """Make a change with the operator's certificate."""
        return await self.desk.call(OPERATOR, method, request, **fields)

    async def commit(self, changes):
        await self.gateway.engine.query(lambda state: state.store.commit(changes))

    async def move(self, kind, amount_minor=0):
        fields = {"payment_id": str(uuid4()), "kind": kind, "amount_minor": amount_minor, "actor": "root"}
        await self.run("ChangeAccount", **DEPOSIT | fields)

    async def enter_iban(self, iban):
        now_us = clock.now_us()
        own = PayoutDestination("bob", iban, "Bob", DestinationSource.MEMBER, now_us, "bob", "HDFC")
        await self.commit(save_payouts(destinations=[replace(own, requested_at_us=now_us)]))

    async def prepare(self, method):
        """Create what the action's example needs, and return the example's request."""
        example = load_examples()[method]
        return example.usual | await example.prepare(self.desk, self.monkeypatch)

    async def preview_import(self, *entries):
        await self.gateway.engine.query(give_iban)
        statement = bank_statement_pb2.BankStatement(**statement_of(*entries))
        preview = await self.run("PreviewStatement", statement=statement)
        request = request_import(statement, preview.transfers)
        request.actor = "root"
        return request

    async def accept(self, proposal):
        await self.desk.call(self.desk.olga, "AcceptProposal", id=proposal.id)
        await asyncio.gather(*self.desk.proposals._runs)
        return await self.open(proposal)

    async def open(self, proposal):
        return (await self.desk.call(self.desk.olga, "GetProposal", id=proposal.id)).proposal

    async def read_effects(self):
        async def read(state):
            payouts = state.store.tables.payouts
            resolved = [payout for payout in await payouts.of_users(["bob"]) if payout.resolution]
            signatures = await state.store.tables.signatures.of_bank("HDFC")
            return resolved, await payouts.load_destinations(["bob"]), await state.store.resolutions(), signatures

        return await self.desk.transactions(), await self.gateway.users(), await self.gateway.engine.query(read)


@pytest.fixture
async def stage(desk, tmp_path, monkeypatch):
    bank = LedgerConnection("HDFC", tmp_path)
    await bank.connect(desk.gateway)
    stage = Stage(desk, bank, monkeypatch, tmp_path)
    await stage.enter_iban(IBAN)
    yield stage
    await bank.state.store.close()


# -- changes --------------------------------------------------------------------
# These use paths that are no operator's action on the same subject, which would cancel the proposal anyway.


async def become_stall(stage):
    await stage.gateway.change("bob", merchant=STALL)


async def become_cashier(stage):
    await stage.gateway.change("bob", merchant=CASHIER)


async def become_member(stage):
    await stage.gateway.change("bob", remove_merchant=True)


async def become_auditor(stage):
    await stage.gateway.change("bob", role=Role.AUDITOR)


async def change_iban(stage):
    await stage.enter_iban(OTHER_IBAN)


async def change_iban_and_back(stage):
    await stage.enter_iban(OTHER_IBAN)
    await stage.enter_iban(IBAN)


async def remove_iban(stage):
    await stage.commit(delete_payouts(destinations=["bob"]))


async def change_balance(stage):
    await stage.move(Kind.DEPOSIT, 1)


async def get_an_address(stage):
    await stage.run("ImportUsers", members=[{"name": "bob", "bank": "HDFC", "contact": "b@x.org"}], **BY_ROOT)


async def rename(stage):
    await stage.gateway.change("bob", display_name="Another Bob")


async def turn_mail_on(stage):
    stage.gateway.registry.has_mail = True


async def add_namesake(stage):
    await stage.gateway.add("nina", accounts=[{"bank": "HDFC", "opening_minor": 1}])


async def link_account(stage):
    stage.gateway.engine.banks.connections["ICICI"].balances = [{"available_minor": 5, "currency": "INR"}]


async def secure(stage):
    await stage.run("SecureUser", name="bob", **BY_ROOT)


async def resize_float(stage):
    await stage.gateway.change("bob", merchant=CASHIER | {"float_minor": 7})


async def close_window(stage):
    await stage.run("CloseWindow", number=1, actor="root")


async def owe_two_debts(stage):
    """ICICI and SBI owe HDFC money for window 1. Only ICICI is connected."""
    await LedgerConnection("ICICI", stage.folder).connect(stage.gateway)
    flows = stage.gateway.engine.coordinator.totals.flows
    flows.update(ICICI={"HDFC": Flow("INR", 1, 5)}, SBI={"HDFC": Flow("INR", 1, 7)})
    await close_window(stage)


async def confirm_as_creditor(stage):
    gateway = stage.gateway
    settler = Settler(gateway.engine, gateway.audit, gateway.submitter, OPERATOR, actor="HDFC", reference="own")
    await settler.settle_debt(1, "ICICI", "HDFC")


async def settle_window(stage):
    await stage.run("SettleWindow", number=1, reference="another", actor="root")


async def add_a_late_debit(stage):
    await stage.gateway.engine.query(give_iban)
    today = datetime.now(UTC).date()
    account = RealAccount(REAL_IBAN, "HDFC", "2020-01-01", -5, str(today + timedelta(days=1)), -5)
    await stage.commit(save_bank_transfers([], [account]))


async def sign_the_same(stage):
    await stage.run("SignReconciliation", **stage.fields, actor="root")


async def refund_a_part(stage):
    refund = refund_of(stage.paid, uuid4().bytes, 2, "")
    await stage.gateway.engine.pay(refund, Consent("token", fingerprint(refund), clock.now_us()))


async def reject_recall(stage):
    await stage.run("RejectPaymentRecall", recall_id=stage.recall_id, **BY_ROOT)


async def revoke_key(stage):
    await stage.run("RevokeUserApiKey", **stage.fields, actor="root")


async def revoke_mandate(stage):
    await stage.run("RevokeUserMandate", **stage.fields, actor="root")


async def end_doubt(stage):
    async def find_nothing(_):
        return bank_pb2.GetTransactionsResponse()

    stage.bank.get_transactions = find_nothing


async def import_the_same(stage):
    await stage.run("ImportStatement", await stage.preview_import(transfer("bob")))


async def dismiss_transfer(stage):
    await stage.run("ResolveTransfer", id=stage.transfer_id, **BY_ROOT)


async def write_off_debit(stage):
    await stage.run("ResolveDebits", entry_ids=["1" * 32], loss_minor=20, **BY_ROOT)


async def confirm_correction(stage):
    await stage.run("ConfirmCorrection", id="1" * 32, **BY_ROOT)


async def spend_everything(stage):
    await stage.move(Kind.WITHDRAWAL, OPENING_MINOR)


async def pay_by_hand(stage):
    await stage.run("ResolvePayouts", **stage.fields, resolution="PAYOUT_RESOLUTION_PAID_BY_HAND", **BY_ROOT)


async def download_file(stage):
    await stage.run("DownloadPayoutFile", **stage.fields, actor="root")


async def finish_run(stage):
    await stage.run("StartPayoutRun", **stage.fields, actor="root")


# -- proposals ------------------------------------------------------------------


def of(method, *steps, **fields):
    """Return the story's beginning, which takes some steps, and then proposes an action."""

    async def propose(stage):
        for step in steps:
            await step(stage)
        return await stage.propose(method, **fields)

    return propose


def of_example(method):
    async def propose(stage):
        stage.fields = await stage.prepare(method)
        await stage.bank.connect(stage.gateway)
        request = ParseDict(stage.fields, GetMessageClass(METHODS[method].input_type)())
        return await stage.propose(method, request)

    return propose


async def keep_own_ledger(stage):
    connection = stage.gateway.engine.banks.connections["ICICI"]
    connection.has_own_ledger, connection.balances = True, []


async def propose_import(stage):
    return await stage.propose("ImportStatement", await stage.preview_import(transfer("bob")))


async def list_transfer(stage, entry):
    await stage.run("ImportStatement", await stage.preview_import(entry))
    [listed] = (await stage.run("ListUnmatchedTransfers")).transfers
    stage.transfer_id = listed.id


async def propose_assignment(stage):
    await list_transfer(stage, transfer(text="no reference"))
    return await stage.propose("ResolveTransfer", id=stage.transfer_id, account="bob@HDFC", reason="why")


async def propose_assignments(stage):
    await stage.move(Kind.FREEZE)
    await list_transfer(stage, transfer("bob"))
    await stage.move(Kind.UNFREEZE)
    chosen = [{"id": stage.transfer_id, "account": "bob@HDFC"}]
    return await stage.propose("ResolveTransfers", transfers=chosen, reason="why")


async def propose_recall(stage):
    stage.paid, stage.recall_id = await accept_a_recall(stage.gateway)
    return await stage.propose("ConfirmPaymentRecall", recall_id=stage.recall_id, amount_minor=2, reason="why")


async def propose_reversal(stage):
    await stage.gateway.change("alice", accounts=[{"bank": "HDFC"}])
    stage.gateway.engine.coordinator.opening.clear()
    paid = Transaction(uuid4().bytes, "alice", "HDFC", "bob", "HDFC", 5, "INR", "")
    await stage.gateway.engine.pay(paid, Consent("token", fingerprint(paid), clock.now_us()))
    stage.paid, fields = paid, {"original_id": format_transaction_id(*paid.key), "amount_minor": 2, "memo": "why"}
    return await stage.propose("ReversePayment", **fields, payment_id=str(uuid4()))


async def propose_put_back(stage):
    run = (await stage.run("PlanPayoutRun", bank="HDFC", actor="root")).run
    stage.fields = {"run_id": run.id}
    await finish_run(stage)
    return await stage.propose(
        "ResolvePayouts", **stage.fields, resolution="PAYOUT_RESOLUTION_PUT_BACK", reason="why"
    )


async def propose_run(stage):
    stage.monkeypatch.setattr(
        "nodes.gateway.services.payouts.run_action._describe_books", AsyncMock(return_value=[])
    )
    run = (await stage.desk.call(stage.desk.dave, "PlanPayoutRun", bank="HDFC")).run
    return await stage.propose("StartPayoutRun", run_id=run.id)


NINA = {"name": "nina", "role": Role.CUSTOMER, "invite": True, "contact": "nina@x.org", **KEYED}
WITHDRAWALS = {
    "kind": Kind.WITHDRAWAL,
    "key": "may",
    "rows": [{"account": "bob@HDFC", "amount_minor": 5, "reason": "why"}],
}
FLOAT = {"account": "bob@HDFC", "reason": "why"}
OF_A_LEAVER = (
    *(change_iban, change_iban_and_back, remove_iban, change_balance, get_an_address),
    *(become_stall, become_cashier, become_auditor),
)

STORIES = [
    ("AbandonPayoutRun", of_example("AbandonPayoutRun"), [finish_run]),
    ("AddUser", of("AddUser", **NINA), [add_namesake, turn_mail_on]),
    ("AddUser", of("AddUser", keep_own_ledger, **NINA, accounts=[{"bank": "ICICI"}]), [link_account]),
    ("ChangeAccount", of("ChangeAccount", **DEPOSIT), [become_cashier]),
    ("ChangeAccount", of("ChangeAccount", become_cashier, **DEPOSIT), [become_member]),
    ("ChangeAccount", of("ChangeAccount", **DEPOSIT | {"kind": Kind.UNFREEZE, "amount_minor": 0}), [secure]),
    (
        "ChangeUser",
        of("ChangeUser", name="bob", invite=True, **KEYED),
        [get_an_address, turn_mail_on, become_stall],
    ),
    ("CloseWindow", of("CloseWindow", number=1), [close_window]),
    (
        "HandInCash",
        of("HandInCash", become_cashier, change_balance, **FLOAT, amount_minor=5),
        [become_member, change_balance],
    ),
    (
        "HandInCash",
        of("HandInCash", become_cashier, change_balance, **FLOAT, write_off_minor=OPENING_MINOR - 1),
        [become_member, change_balance, resize_float],
    ),
    ("ImportStatement", propose_import, [import_the_same]),
    (
        "ImportUsers",
        of("ImportUsers", members=[{"name": "nina", "bank": "HDFC", "contact": "nina@x.org"}], **AS_DAVE),
        [add_namesake, turn_mail_on],
    ),
    ("MarkCash", of_example("MarkCash"), []),  # Its subjects are decisions, which never change.
    ("OffboardUser", of("OffboardUser", **BOB, **KEYED), OF_A_LEAVER),
    ("OffboardUser", of("OffboardUser", remove_iban, **BOB, **KEYED), [change_iban]),
    ("OffboardUser", of("OffboardUser", become_cashier, **BOB, **KEYED), [become_member, become_stall]),
    ("OffboardUser", of("OffboardUser", **BOB, iban=IBAN, holder="Bob", **KEYED), [change_iban]),
    ("OffboardUsers", of("OffboardUsers", leavers=[BOB], **KEYED), OF_A_LEAVER),
    (
        "ResizeFloat",
        of(
            "ResizeFloat",
            become_cashier,
            **FLOAT,
            payment_id=str(uuid4()),
            previous_minor=2 * OPENING_MINOR,
            float_minor=3000,
        ),
        [become_member, resize_float],
    ),
    ("ConfirmCorrection", of_example("ConfirmCorrection"), [confirm_correction]),
    ("ConfirmPaymentRecall", propose_recall, [refund_a_part, reject_recall]),
    ("ResolveDebits", of_example("ResolveDebits"), [write_off_debit, spend_everything]),
    ("ResolveInDoubt", of_example("ResolveInDoubt"), [end_doubt]),
    ("ResolvePayouts", propose_put_back, [pay_by_hand, download_file]),
    ("ResolveTransfer", propose_assignment, [dismiss_transfer]),
    ("ResolveTransfers", propose_assignments, [dismiss_transfer]),
    ("ReversePayment", propose_reversal, [refund_a_part]),
    ("RevokeUserApiKey", of_example("RevokeUserApiKey"), [revoke_key]),
    ("RevokeUserMandate", of_example("RevokeUserMandate"), [revoke_mandate]),
    ("RunBatch", of("RunBatch", batch=WITHDRAWALS), [become_cashier]),
    ("SecureUser", of("SecureUser", name="bob", invite=True, **KEYED), [rename, become_stall]),
    ("SetPayoutDestination", of("SetPayoutDestination", user="bob", **AS_DAVE), [change_iban]),
    (
        "SetPayoutDestination",
        of("SetPayoutDestination", become_stall, user="bob", iban=OTHER_IBAN, holder="Bob", **AS_DAVE),
        [become_cashier],
    ),
    ("SettleDebt", of("SettleDebt", owe_two_debts, **DEBT), [confirm_as_creditor, settle_window]),
    ("SettleWindow", of("SettleWindow", close_window, number=1, reference="wire"), [settle_window]),
    ("SignReconciliation", of_example("SignReconciliation"), [add_a_late_debit, sign_the_same]),
    ("StartPayoutRun", propose_run, [change_iban, remove_iban, become_stall]),
]
"""The action, the story that proposes it, and the changes that are tried one at a time."""


def test_every_action_has_a_story():
    assert {method for method, _, _ in STORIES} == {name for name in METHODS if may_need_approval(path_of(name))}


@pytest.mark.parametrize(
    ("propose", "change"),
    [
        pytest.param(propose, change, id=f"{method}-{change.__name__}")
        for method, propose, changes in STORIES
        for change in changes
    ],
)
async def test_a_proposal_whose_subject_has_changed_has_no_effect(stage, propose, change):
    proposal = await propose(stage)
    await change(stage)
    before = await stage.read_effects()
    assert (await stage.accept(proposal)).state != pb.PROPOSAL_STATE_WAITING
    assert await stage.read_effects() == before


@pytest.mark.parametrize(
    "propose", [pytest.param(it, id=method) for method, it, _ in STORIES if method != "ResolveInDoubt"]
)
async def test_without_a_change_the_same_proposal_takes_effect(stage, propose):
    accepted = await stage.accept(await propose(stage))
    assert (accepted.state, accepted.explanation) == (pb.PROPOSAL_STATE_DONE, "")


async def test_a_corrected_answer_shows_the_answer_that_it_replaces_and_is_no_duplicate_of_it(stage):
    await list_transfer(stage, transfer(text="no reference"))
    own, cash = (
        bank_statement_pb2.TRANSFER_DISPOSITION_OWN_MONEY,
        bank_statement_pb2.TRANSFER_DISPOSITION_CASH_PAID_IN,
    )
    await stage.accept(await stage.propose("ResolveTransfer", id=stage.transfer_id, disposition=own, reason="a"))
    correction = await stage.propose("ResolveTransfer", id=stage.transfer_id, disposition=cash, reason="b")
    assert not correction.duplicate_proposal_ids
    assert DISPOSITIONS[own] in str(correction.details)
    assert (await stage.accept(correction)).state == pb.PROPOSAL_STATE_DONE


async def test_the_page_of_an_outdated_proposal_is_cancelled_even_after_a_restart(stage):
    proposal = await stage.propose("OffboardUser", **BOB, **KEYED)
    await stage.desk.restart()
    await change_iban(stage)
    assert (await stage.open(proposal)).state == pb.PROPOSAL_STATE_CANCELLED


async def test_a_proposal_to_settle_a_window_drops_a_debt_that_its_creditor_has_confirmed(stage):
    await owe_two_debts(stage)
    proposal = await stage.propose("SettleWindow", number=1, reference="wire")
    await confirm_as_creditor(stage)
    left = await stage.open(proposal)
    assert left.state == pb.PROPOSAL_STATE_WAITING
    assert ["ICICI" in str(it.details) for it in (proposal, left)] == [True, False]


async def test_settling_one_debt_leaves_the_proposal_for_another_waiting(stage):
    await owe_two_debts(stage)
    other = await stage.propose("SettleDebt", **DEBT | {"debtor": "SBI"})
    await stage.accept(await stage.propose("SettleDebt", **DEBT))
    assert (await stage.open(other)).state == pb.PROPOSAL_STATE_WAITING
    assert (await stage.desk.call(stage.desk.dave, "SettleDebt", **DEBT)).replayed


async def owe_for_two_windows(stage, **second):
    """ICICI owes HDFC money for the windows 1 and 2. ``second`` are other banks' flows in window 2."""
    await LedgerConnection("ICICI", stage.folder).connect(stage.gateway)
    for number, others in (1, {}), (2, second):
        stage.gateway.engine.coordinator.totals.flows.update(
            ICICI={"HDFC": Flow("INR", number, 5 * number)}, **others
        )
        await stage.run("CloseWindow", number=number, actor="root")


async def test_a_window_whose_debts_all_wait_for_earlier_ones_is_refused_at_once(stage):
    await owe_for_two_windows(stage)
    with pytest.raises(FailedPrecondition, match="window 1"):
        await stage.desk.call(stage.desk.dave, "SettleWindow", number=2, reference="wire")
    response = await stage.run("SettleWindow", number=2, reference="wire", actor="root")
    assert (len(response.window.blocked_debts), can_record_more(response)) == (1, False)


@pytest.mark.parametrize("is_unblocked", [False, True])
async def test_a_debt_that_the_approver_has_seen_as_blocked_stays_open(stage, is_unblocked):
    await LedgerConnection("SBI", stage.folder).connect(stage.gateway)
    await owe_for_two_windows(stage, SBI={"HDFC": Flow("INR", 1, 7)})
    proposal = await stage.propose("SettleWindow", number=2, reference="wire")
    assert ["SBI" in it.text for it in proposal.details if it.label == "Debt"] == [True]
    if is_unblocked:
        await confirm_as_creditor(stage)
    ended = await stage.accept(proposal)
    assert ended.state == (pb.PROPOSAL_STATE_CANCELLED if is_unblocked else pb.PROPOSAL_STATE_DONE)
    settled = (await stage.run("GetWindow", number=2)).window.settled_debts
    assert [debt.debtor for debt in settled] == ([] if is_unblocked else ["SBI"])


async def close_account(stage):
    [balance] = (await stage.bank.get_balances("bob")).balances
    await stage.move(Kind.WITHDRAWAL, balance.posted_minor)
    await stage.move(Kind.CLOSE)


@pytest.mark.parametrize("propose", [propose_reversal, propose_assignment, of("ChangeAccount", **DEPOSIT)])
async def test_nobody_is_asked_to_approve_moving_money_in_a_closed_account(stage, propose):
    async def close_and_call(method, **fields):
        await close_account(stage)
        await stage.desk.call(stage.desk.dave, method, **fields)

    stage.propose = close_and_call
    with pytest.raises(FailedPrecondition, match="bob@HDFC is closed"):
        await propose(stage)
    assert await stage.desk.states() == []


async def test_a_cashier_leaves_without_an_iban_and_without_the_promise_of_a_payout(stage):
    await become_cashier(stage)
    with pytest.raises(InvalidArgument, match="iban"):
        await stage.desk.call(stage.desk.dave, "OffboardUser", **BOB, iban=IBAN, holder="Bob", **KEYED)
    details = str((await stage.propose("OffboardUser", **BOB, **KEYED)).details)
    assert (IBAN in details, "payout" in details) == (False, False)


async def test_a_proposal_names_the_user_whom_it_has_already_locked_out(stage):
    proposal = await stage.propose("SecureUser", name="Bob", invite=True, **KEYED)
    assert (proposal.locked_user, (await stage.gateway.users())["bob"].is_disabled) == ("bob", True)


async def test_a_list_of_deposits_has_its_name_and_records_only_the_rows_that_it_has_moved(stage):
    rows = [{"account": f"{name}@HDFC", "amount_minor": 500, "reason": "why"} for name in ("bob", "alice")]
    await stage.gateway.change("alice", accounts=[{"bank": "HDFC"}])
    stage.gateway.engine.coordinator.opening.clear()
    batch = {"kind": Kind.DEPOSIT, "key": payment_id_from_key("May allowance")}
    proposals = [
        await stage.propose("RunBatch", batch=batch | {"rows": it}, name="May allowance")
        for it in (rows[:1], rows)
    ]
    assert ("10.00" in proposals[1].title, "May allowance" in str(proposals[1].details)) == (True, True)
    titles = [(await stage.accept(proposal)).title for proposal in proposals]
    assert titles == [f"Deposit ₹5.00 into {name}@HDFC: why" for name in ("bob", "alice")]
    assert stage.bank.gains() == [500, 500]


async def test_a_list_of_leavers_does_not_count_a_member_whom_another_list_has_let_leave(stage):
    await stage.gateway.add("amy", accounts=[{"bank": "HDFC"}])
    await open_accounts(stage.bank.state, {"amy": OPENING_MINOR}, "INR", now_us=1)
    stage.bank.users = {"amy", "bob"}
    await stage.bank.connect(stage.gateway)
    first = await stage.propose("OffboardUsers", leavers=[BOB], **KEYED)
    both = [BOB, BOB | {"name": "amy"}]
    second = await stage.propose("OffboardUsers", leavers=both, **KEYED | {"idempotency_key": "other"})
    assert (await stage.accept(first)).title == (await stage.accept(second)).title != second.title


@pytest.mark.parametrize(
    ("propose", "subject"),
    [
        (propose_reversal, lambda stage: format_transaction_id(*stage.paid.key)),
        (propose_recall, lambda stage: stage.recall_id),
        (propose_assignment, lambda stage: stage.transfer_id),
        (of("ChangeAccount", **DEPOSIT | {"account": "Bob@hdfc"}), lambda _: "bob@HDFC"),
        (of("OffboardUsers", leavers=[BOB], **KEYED), lambda _: "bob"),
        (of("CloseWindow", number=1), lambda _: "window 1"),
    ],
)
async def test_a_proposal_is_listed_for_its_subject_and_for_no_other(stage, propose, subject):
    proposal = await propose(stage)
    for subjects, expected in (["eve", subject(stage)], [proposal.id]), (["eve"], []):
        listed = await stage.desk.call(stage.desk.olga, "ListProposals", subject_ids=subjects)
        assert [it.id for it in listed.proposals] == expected


async def test_sending_the_form_again_replaces_an_outdated_proposal(stage):
    outdated = await stage.propose("OffboardUser", **BOB, **KEYED)
    await change_iban(stage)
    again = await stage.propose("OffboardUser", **BOB, **KEYED)
    assert OTHER_IBAN in str(again.details)
    states = [(await stage.accept(proposal)).state for proposal in (outdated, again)]
    assert states == [pb.PROPOSAL_STATE_CANCELLED, pb.PROPOSAL_STATE_DONE]


@pytest.mark.parametrize("change", [become_stall, become_cashier, change_iban])
async def test_a_list_of_leavers_names_the_one_who_has_changed_and_lets_the_others_leave(stage, change):
    await stage.gateway.add("amy", accounts=[{"bank": "HDFC"}])
    await open_accounts(stage.bank.state, {"amy": OPENING_MINOR}, "INR", now_us=1)
    stage.bank.users = {"amy", "bob"}
    await stage.bank.connect(stage.gateway)
    proposal = await stage.propose("OffboardUsers", leavers=[BOB, BOB | {"name": "amy"}], **KEYED)
    await change(stage)
    assert [step.state for step in (await stage.open(proposal)).steps] == [
        pb.STEP_STATE_DECLINED,
        pb.STEP_STATE_LEFT,
    ]
    done = await stage.accept(proposal)
    assert [step.state for step in done.steps] == [pb.STEP_STATE_DECLINED, pb.STEP_STATE_DONE]
    assert ("bob" in done.explanation, stage.bank.gains()) == (True, [-OPENING_MINOR, 0])


@pytest.mark.parametrize("change", [None, change_iban, become_cashier])
@pytest.mark.parametrize(("method", "fields"), [("OffboardUser", BOB), ("OffboardUsers", {"leavers": [BOB]})])
async def test_a_proposal_of_3_2_gets_its_premises_when_the_gateway_starts(stage, method, fields, change):
    proposal, store = await stage.propose(method, **fields, **KEYED), stage.desk.proposals._store

    async def forget_premises(_):
        store.keep_premises(store.held[proposal.id], None)

    await store.query(forget_premises)
    await stage.desk.restart()
    await stage.bank.connect(stage.gateway)
    running, store = asyncio.create_task(stage.desk.proposals.run()), stage.desk.proposals._store
    await until(lambda: store.held and store.held[proposal.id].premises)
    await cancel_all(running)
    if change:
        await change(stage)
    await stage.accept(proposal)
    assert stage.bank.gains() == [0, 0 if change else -OPENING_MINOR]
