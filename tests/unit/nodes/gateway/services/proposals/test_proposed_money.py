"""The approver reads what the proposer read, and nothing that one operator does later moves more than that."""

import asyncio
from uuid import uuid4

import pytest
from msgspec import msgpack

from interbank.v1 import bank_statement_pb2, funding_pb2
from interbank.v1 import proposal_pb2 as pb
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED
from nodes.bank_statements.transfers import request_import
from nodes.common.clock import clock
from nodes.core.funding.batches import Row, payout_row_id
from nodes.core.models import Kind, Reason, VoteKind
from nodes.core.validation import format_payment_id
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payments.attempts import Series
from nodes.gateway.services.proposals import store as proposal_store
from nodes.presentation import cautions
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, Unavailable
from tests.support.gateway.bank_statements import give_iban, statement_of, transfer
from tests.support.gateway.calling import refusal
from tests.support.gateway.desk import AS_DAVE, DEPOSIT
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.funding import OPENING_MINOR, LedgerConnection, rescue_funding

LEFT, DONE, DECLINED = pb.STEP_STATE_LEFT, pb.STEP_STATE_DONE, pb.STEP_STATE_DECLINED
ALICE, BOB, AWAY = "alice@HDFC", "bob@HDFC", "bob@ICICI"


class Office:
    """Dave proposes, and olga accepts. Alice has a stall at HDFC, and bob has accounts at HDFC and ICICI."""

    def __init__(self, desk, banks):
        self.desk, self.banks, self.hdfc, self.icici = desk, banks, *banks

    async def change(self, account, kind, amount_minor=0):
        fields = {"payment_id": str(uuid4()), "account": account, "kind": kind, "amount_minor": amount_minor}
        changed = await self.desk.call(OPERATOR, "ChangeAccount", **DEPOSIT | fields, actor="root")
        assert changed.payment.outcome == OUTCOME_COMMITTED

    async def close_window(self, number):
        await self.desk.call(OPERATOR, "CloseWindow", number=number, actor="root")

    async def accept(self, proposal):
        await self.desk.call(self.desk.olga, "AcceptProposal", id=proposal.id)
        await asyncio.gather(*self.desk.proposals._runs)
        return await self.get(proposal)

    async def get(self, proposal):
        return (await self.desk.call(self.desk.olga, "GetProposal", id=proposal.id)).proposal

    async def interrupt(self, proposal):
        """Accept a proposal while ICICI is down."""
        self.desk.gateway.engine.coordinator.connected["ICICI"] = False
        interrupted = await self.accept(proposal)
        self.desk.gateway.engine.coordinator.connected["ICICI"] = True
        assert interrupted.can_finish
        return interrupted

    async def restart(self):
        await self.desk.restart()
        for bank in self.banks:
            await bank.connect(self.desk.gateway)


@pytest.fixture
async def office(desk, tmp_path):
    await desk.gateway.change("alice", accounts=[{"bank": "HDFC"}], merchant={"name": "Stall"})
    await desk.gateway.change("bob", accounts=[{"bank": "ICICI"}])
    banks = [LedgerConnection(name, tmp_path) for name in ("HDFC", "ICICI")]
    banks[0].reported_opening_minor = 0  # A payout then owes only what a test has deposited.
    for bank in banks:
        await bank.connect(desk.gateway)
    yield Office(desk, banks)
    for bank in banks:
        await bank.state.store.close()


def listing(*rows, kind=Kind.DEPOSIT, key="may", has_ids=False):
    """Return the request for rows that are pairs of an account and an amount."""
    request = funding_pb2.RunBatchRequest(batch={"kind": kind, "key": key}, actor="root")
    for line, (account, amount_minor) in enumerate(rows, 1):
        row_id = f"row-{line}" * has_ids
        request.batch.rows.add(line=line, account=account, amount_minor=amount_minor, reason="why", row_id=row_id)
    return request


def payout(*accounts):
    """Return the request with which release 3.2 paid 5.00 to each account for the first window."""
    rows = [Row(account, 500, "Payout for window 1", payout_row_id(1, account))._asdict() for account in accounts]
    batch = {"kind": Kind.WITHDRAWAL, "key": "payout-window-1", "rows": rows}
    return funding_pb2.RunBatchRequest(batch=batch, actor="root")


def warnings_of(proposal):
    return [detail.text for detail in proposal.details if detail.is_warning]


def states_of(proposal):
    return [step.state for step in proposal.steps]


# -- derived IDs ----------------------------------------------------------------


@pytest.mark.parametrize("row_id", [f"payout/1/{ALICE}", f"PAYOUT / 1 /{ALICE}", f"\uff50ayout/9/{BOB}"])
@pytest.mark.parametrize("kind", [Kind.DEPOSIT, Kind.WITHDRAWAL])
async def test_a_list_cannot_use_the_row_id_of_a_payout(desk, office, row_id, kind):
    request = listing((ALICE, 5), kind=kind)
    request.batch.rows[0].row_id, request.batch.rows[0].reason = row_id, "Payout for window 1"
    assert (await desk.call(desk.dave, "PreviewBatch", batch=request.batch)).results[0].error
    for caller in desk.dave, OPERATOR:
        assert await refusal(desk.call(caller, "RunBatch", request)) == "INVALID_ARGUMENT batch.rows[0]"


@pytest.mark.parametrize("row_id", ["transfer 1", "float desk", f"close {BOB}", f"offboard 1 {BOB}"])
async def test_a_list_cannot_reach_the_row_ids_of_transfers_and_tasks(desk, office, row_id):
    request = listing((BOB, 5))
    request.batch.rows[0].row_id = row_id
    await desk.call(OPERATOR, "RunBatch", request)
    [deposit] = await desk.transactions()
    assert not deposit.payment_id.startswith(Series.of_row_id(row_id).prefix)


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("ChangeAccount", DEPOSIT),
        ("ChangeAccount", DEPOSIT | {"kind": Kind.FREEZE, "amount_minor": 0}),
        ("ReversePayment", {"original_id": str(uuid4()), "memo": "why"}),
    ],
)
async def test_a_single_change_cannot_use_a_derived_id(desk, method, fields):
    fields = fields | {"payment_id": format_payment_id(Series.of_row_id("payout/1/bob@hdfc").first_id)}
    assert await refusal(desk.call(desk.dave, method, **fields)) == "INVALID_ARGUMENT payment_id"


# -- payouts --------------------------------------------------------------------


@pytest.mark.parametrize("request_", [payout(ALICE), listing((ALICE, 5), key="payout-window-1")])
async def test_a_batch_cannot_pay_out_a_window(desk, office, request_):
    await office.change(ALICE, Kind.DEPOSIT, 500)
    await office.close_window(1)
    for caller in desk.dave, OPERATOR:
        with pytest.raises(InvalidArgument, match="StartPayoutRun"):
            await desk.call(caller, "RunBatch", request_)
        with pytest.raises(InvalidArgument, match="StartPayoutRun"):
            await desk.call(caller, "PreviewBatch", batch=request_.batch)
    assert (await desk.states(), office.hdfc.gains()) == ([], [500, 0])


@pytest.mark.parametrize("has_begun", [False, True])
async def test_a_stored_proposal_of_a_payout_batch_ends_and_shows_what_it_has_paid(desk, office, has_begun):
    proposal = await desk.propose("RunBatch", listing((AWAY, 500), kind=Kind.WITHDRAWAL))
    if has_begun:
        await office.interrupt(proposal)
        set_caller(desk.dave)
        paid = Row(ALICE, 500, "Payout for window 1", payout_row_id(1, ALICE))
        await Funder(desk.gateway.engine, desk.gateway.submitter, "INR").order(Kind.WITHDRAWAL, [paid], "dave")
    await desk.replace_request(proposal, lambda _: payout(ALICE, AWAY))
    await office.restart()
    ended = await office.accept(proposal)
    assert ended.state == (pb.PROPOSAL_STATE_UNCONFIRMED if has_begun else pb.PROPOSAL_STATE_CANCELLED)
    assert (ended.can_finish, "StartPayoutRun" in ended.explanation) == (False, True)
    assert states_of(ended) == [DONE if has_begun else LEFT, LEFT]
    assert [bank.gains() for bank in office.banks] == [[-500 * has_begun, 0], [0, 0]]


# -- what the approver reads ----------------------------------------------------


@pytest.mark.parametrize("has_ids", [False, True])
async def test_the_approver_reads_the_largest_sum_that_is_left_for_one_account(desk, office, has_ids):
    await desk.call(OPERATOR, "RunBatch", listing((AWAY, 900), has_ids=has_ids))
    proposal = await desk.propose(
        "RunBatch", listing((AWAY, 900), (ALICE, 30), *[(BOB, 20)] * 21, has_ids=has_ids)
    )
    assert f"₹4.20 for {BOB}, in 21 rows" in [detail.text for detail in proposal.details]


async def test_the_approver_reads_every_warning_of_the_preview(desk, office):
    await desk.gateway.change("bob", merchant={"name": "Desk", "is_cashier": True})
    earlier = listing((ALICE, 3), (BOB, OPENING_MINOR + 1), (AWAY, 7), kind=Kind.WITHDRAWAL)
    await desk.call(OPERATOR, "RunBatch", earlier)
    await office.change(BOB, Kind.DEPOSIT, 100)
    file = listing((ALICE, 0), (BOB, OPENING_MINOR + 1), (BOB, 1), kind=Kind.WITHDRAWAL)
    preview = await desk.call(desk.dave, "PreviewBatch", batch=file.batch)
    file.batch.rows[0].CopyFrom(preview.results[0].row)
    file.whole_balance_accounts.append(ALICE)
    assert len(preview.warnings) == 5  # a remainder, a float, an earlier decline, a repeat and a removed row
    assert warnings_of(await desk.propose("RunBatch", file)) == preview.warnings


async def test_the_approver_reads_the_errors_that_would_have_stopped_the_console(desk, office):
    again = listing((BOB, 5), *((f"nobody{number}@HDFC", 1) for number in range(100)), key="june")
    preview = await desk.call(desk.dave, "PreviewBatch", batch=again.batch)
    warnings = warnings_of(await desk.propose("RunBatch", again))
    assert (warnings[0], len(warnings)) == (preview.results[1].error, 21)


async def test_the_gateway_refuses_a_list_that_has_lost_its_row_ids_even_while_it_waits(desk, office):
    without_ids = listing((ALICE, 3), (BOB, 5), key="june")
    proposal = await desk.propose("RunBatch", without_ids)
    await desk.call(OPERATOR, "RunBatch", listing((BOB, 5), has_ids=True))
    assert (await office.accept(proposal)).state == pb.PROPOSAL_STATE_REFUSED
    for caller in OPERATOR, desk.dave:
        with pytest.raises(FailedPrecondition) as raised:
            await desk.call(caller, "RunBatch", without_ids)
        assert not raised.value.details
    assert office.hdfc.gains() == [0, 5]


async def test_lost_row_ids_are_found_behind_newer_deposits_but_not_for_another_row(desk, office, monkeypatch):
    monkeypatch.setattr("nodes.storage.books.STEP_ROWS", 1)
    await desk.call(OPERATOR, "RunBatch", listing((BOB, 5), (ALICE, 3), has_ids=True))
    await desk.call(OPERATOR, "RunBatch", listing((ALICE, 5), (BOB, 3), (BOB, 7), key="june"))
    with pytest.raises(FailedPrecondition):
        await desk.call(OPERATOR, "RunBatch", listing((ALICE, 1), (BOB, 5), key="july"))
    assert office.hdfc.gains() == [8, 15]
    await desk.call(OPERATOR, "RunBatch", listing((BOB, 5), kind=Kind.WITHDRAWAL, key="july"))
    assert office.hdfc.gains() == [8, 10]


def allowance(key, *row_ids, reason="why", rows_are_new=False):
    request = listing(*[(BOB, 5)] * len(row_ids), key=key)
    request.batch.rows_are_new = rows_are_new
    for row, row_id in zip(request.batch.rows, row_ids, strict=True):
        row.row_id, row.reason = row_id, reason
    return request


@pytest.mark.parametrize(
    ("key", "row_ids", "reason", "is_doubted"),
    [
        ("january", ["Jan 27"], "why", True),
        ("january", ["46388"], "another", True),
        ("february", ["Jan 27"], "why", True),
        ("february", ["01.01.2027"], "why", True),
        ("february", ["2027-02"], "why", False),
        ("february", ["Feb 27"], "another", False),
        ("january", ["2027-01", "2027-02"], "why", False),
    ],
)
async def test_a_row_whose_id_may_have_changed_needs_a_confirmation(
    desk, office, key, row_ids, reason, is_doubted
):
    await desk.call(OPERATOR, "RunBatch", allowance("january", "2027-01"))
    again = allowance(key, *row_ids, reason=reason)
    preview = await desk.call(desk.dave, "PreviewBatch", batch=again.batch)
    assert preview.results[-1].error_code == funding_pb2.FUNDING_ERROR_POSSIBLE_REPEAT * is_doubted
    if is_doubted:
        with pytest.raises(FailedPrecondition):
            await desk.call(OPERATOR, "RunBatch", again)
        assert office.hdfc.gains() == [0, 5]
    again.batch.rows_are_new = is_doubted
    await office.accept(await desk.propose("RunBatch", again))
    assert office.hdfc.gains() == [0, 10]


@pytest.mark.parametrize(
    ("days", "reason", "is_doubted"), [(4, "why", True), (6, "why", False), (0, "new", False)]
)
async def test_a_recent_list_whose_ids_are_all_new_needs_a_confirmation(
    desk, office, monkeypatch, days, reason, is_doubted
):
    await desk.call(OPERATOR, "RunBatch", allowance("first", "A1", "A2"))
    clock_type, again = type(desk.gateway.engine.clock), allowance("second", "B1", "B2", reason=reason)
    now_us = clock_type.now_us
    monkeypatch.setattr(clock_type, "now_us", lambda clock: now_us(clock) + days * 86_400 * 10**6)
    preview = await desk.call(OPERATOR, "PreviewBatch", batch=again.batch)
    assert preview.results[0].error_code == funding_pb2.FUNDING_ERROR_POSSIBLE_REPEAT * is_doubted
    if is_doubted:
        with pytest.raises(FailedPrecondition):
            await desk.call(OPERATOR, "RunBatch", again)
    again.batch.rows_are_new = is_doubted
    await desk.call(OPERATOR, "RunBatch", again)
    assert office.hdfc.gains() == [0, 20]


@pytest.mark.parametrize("row_id", ["Jan 27", ""])
async def test_a_row_whose_id_has_changed_is_doubted_after_a_recovery_has_lost_its_reason(desk, office, row_id):
    await rescue_funding(desk.gateway, 5, Series.of_row_id("2027-01").next_id())
    with pytest.raises(FailedPrecondition):
        await desk.call(OPERATOR, "RunBatch", allowance("january", row_id))
    await desk.call(OPERATOR, "RunBatch", allowance("january", row_id, rows_are_new=True))
    assert office.hdfc.gains() == [0, 10]


@pytest.mark.parametrize("is_rescued", [False, True])
async def test_a_row_of_an_unknown_batch_is_doubted_only_until_an_equal_one_has_followed(desk, office, is_rescued):
    funder = Funder(desk.gateway.engine, desk.gateway.submitter, "INR")
    set_caller(OPERATOR)
    if is_rescued:
        await rescue_funding(desk.gateway, 5, Series.of_row_id("2027-01").next_id())
    await funder.order(Kind.DEPOSIT, [Row(BOB, 5, "why", "2027-01")], "root")
    with pytest.raises(FailedPrecondition):
        await desk.call(OPERATOR, "RunBatch", allowance("february", "2027-02"))
    await desk.call(OPERATOR, "RunBatch", allowance("february", "2027-02", rows_are_new=True))
    await desk.call(OPERATOR, "RunBatch", allowance("march", "2027-03"))
    assert office.hdfc.gains() == [0, 15]


async def import_of(desk, *entries):
    await desk.gateway.engine.query(give_iban)
    statement = bank_statement_pb2.BankStatement(**statement_of(*entries))
    request = request_import(
        statement, (await desk.call(desk.dave, "PreviewStatement", statement=statement)).transfers
    )
    request.actor = "root"
    return request


async def test_the_approver_reads_the_largest_sum_of_a_statement_and_the_warning_about_a_transfer(desk, office):
    reversal = transfer("nobody", 7, is_credit=False, is_reversal=True)
    request = await import_of(desk, transfer("alice", 30), transfer("bob", 20), transfer("bob", 20), reversal)
    proposal = await office.accept(await desk.propose("ImportStatement", request))
    assert f"₹0.40 for {BOB}, in 2 rows" in [detail.text for detail in proposal.details]
    [listed] = (await desk.call(desk.dave, "ListUnmatchedTransfers")).transfers
    [warning] = warnings_of(await desk.propose("ResolveTransfer", id=listed.id, reason="why"))
    assert warning == cautions.warn_of_transfer(listed.state, is_credit=False)
    assert "shortfall" in warning  # The member may have spent the money.


# -- finishing ------------------------------------------------------------------


@pytest.mark.parametrize("has_ids", [False, True])
async def test_a_list_with_a_declined_row_has_ended_and_only_a_new_proposal_tries_it_again(desk, office, has_ids):
    request = listing((ALICE, 5), (BOB, 20), has_ids=has_ids)
    proposal = await desk.propose("RunBatch", request)
    await office.change(BOB, Kind.FREEZE)
    ended = await office.accept(proposal)
    assert (ended.state, ended.can_finish, states_of(ended)) == (pb.PROPOSAL_STATE_DONE, False, [DONE, DECLINED])
    await office.change(BOB, Kind.UNFREEZE)
    await office.accept(proposal)
    again = await office.get(await desk.propose("RunBatch", request))
    assert (office.hdfc.gains(), states_of(again), len(warnings_of(again))) == ([5, 0], [DONE, LEFT], 1)
    await office.accept(again)
    assert office.hdfc.gains() == [5, 20]


def store_as_release_3_1_0(desk, monkeypatch):
    class Codec:
        decode = msgpack.decode

        @staticmethod
        def encode(value):
            if isinstance(value, proposal_store._Stored):
                value = msgpack.decode(msgpack.encode(value))
                del value["proposed_after"]
            return msgpack.encode(value)

    monkeypatch.setattr(proposal_store, "msgpack", Codec)
    desk.clock.now_s = clock.now_s()


@pytest.mark.parametrize("is_from_3_1_0", [False, True])
@pytest.mark.parametrize("has_ids", [False, True])
async def test_finish_completes_an_interruption_and_repeats_no_decline(
    desk, office, monkeypatch, has_ids, is_from_3_1_0
):
    await office.change(AWAY, Kind.DEPOSIT, 7)  # last month's allowance
    if is_from_3_1_0:
        store_as_release_3_1_0(desk, monkeypatch)
    proposal = await desk.propose("RunBatch", listing((ALICE, 5), (BOB, 20), (AWAY, 7), has_ids=has_ids))
    await office.change(BOB, Kind.FREEZE)
    assert states_of(await office.interrupt(proposal)) == [DONE, DECLINED, LEFT]
    await office.change(BOB, Kind.UNFREEZE)
    await office.restart()
    finished = await office.accept(proposal)
    assert (finished.state, states_of(finished)) == (pb.PROPOSAL_STATE_DONE, [DONE, DECLINED, DONE])
    assert (office.hdfc.gains(), office.icici.gains()) == ([5, 0], [0, 14])


@pytest.mark.parametrize("has_ids", [False, True])
async def test_finish_completes_a_row_whose_bank_could_not_take_part(desk, office, has_ids):
    proposal = await desk.propose("RunBatch", listing((BOB, 20), has_ids=has_ids))
    office.hdfc.is_silent = True
    interrupted = await desk.accept(proposal, VoteKind.NO, Reason.BANK_UNAVAILABLE)
    office.hdfc.respond()
    assert (interrupted.can_finish, states_of(await office.get(proposal))) == (True, [LEFT])
    assert ((await office.accept(proposal)).state, office.hdfc.gains()) == (pb.PROPOSAL_STATE_DONE, [0, 20])


@pytest.mark.parametrize("has_ids", [False, True])
async def test_finish_leaves_out_a_row_that_has_been_deposited_by_hand(desk, office, has_ids):
    proposal = await desk.propose("RunBatch", listing((AWAY, 7), ("alice@ICICI", 7), has_ids=has_ids))
    await office.interrupt(proposal)
    await office.change(AWAY, Kind.DEPOSIT, 7)
    assert (states_of(await office.accept(proposal)), office.icici.gains()) == ([LEFT, DONE], [7, 7])


@pytest.mark.parametrize("has_ids", [False, True])
async def test_finish_leaves_out_a_row_that_another_list_with_row_ids_has_made_up(desk, office, has_ids):
    proposal = await desk.propose("RunBatch", listing((ALICE, 5), (AWAY, 7), has_ids=has_ids))
    await office.interrupt(proposal)
    rest = listing((AWAY, 7), key="rest", has_ids=True)
    rest.batch.rows[0].row_id = "another"
    await desk.call(OPERATOR, "RunBatch", rest)
    assert (states_of(await office.accept(proposal)), office.icici.gains()) == ([DONE, LEFT], [0, 7])


async def test_finish_does_not_mistake_a_completed_row_with_an_id_for_a_deposit_by_hand(desk, office):
    proposal = await desk.propose("RunBatch", listing((AWAY, 7), (AWAY, 7), has_ids=True))
    await office.interrupt(proposal)
    await desk.call(OPERATOR, "RunBatch", listing((AWAY, 7), has_ids=True))
    assert (states_of(await office.accept(proposal)), office.icici.gains()) == ([DONE, DONE], [0, 14])


async def test_the_approver_is_warned_before_a_float_becomes_a_members_money(desk):
    await desk.gateway.change("bob", merchant={"name": "Desk", "is_cashier": True})
    assert warnings_of(await desk.propose("ChangeUser", name="bob", remove_merchant=True, **AS_DAVE))


async def test_finish_does_not_mistake_the_lists_own_rows_for_deposits_by_hand(desk, office):
    proposal = await desk.propose("RunBatch", listing((AWAY, 7), (AWAY, 7)))
    await office.interrupt(proposal)
    await desk.call(OPERATOR, "RunBatch", listing((AWAY, 7)))
    assert (states_of(await office.accept(proposal)), office.icici.gains()) == ([DONE, DONE], [0, 14])


async def test_finish_leaves_out_a_single_deposit_that_has_been_made_by_hand(desk, office):
    proposal = await office.interrupt(await desk.propose("ChangeAccount", **DEPOSIT | {"account": AWAY}))
    await office.change(AWAY, Kind.DEPOSIT, DEPOSIT["amount_minor"])
    await office.accept(proposal)
    assert office.icici.gains() == [0, DEPOSIT["amount_minor"]]


async def test_finishing_an_import_does_not_repeat_a_transfer_that_the_ceiling_has_declined(
    desk, office, monkeypatch
):
    async def fail(*_):
        raise Unavailable("interrupted")

    proposal = await desk.propose("ImportStatement", await import_of(desk, transfer("bob", 20)))
    office.hdfc.state.participant.ceiling_minor = 0
    with monkeypatch.context() as patched:
        patched.setattr(BankStatementService, "_record_outcomes", fail)
        assert (await office.accept(proposal)).can_finish
    office.hdfc.state.participant.ceiling_minor = None
    finished = await office.accept(proposal)
    assert (finished.can_finish, states_of(finished), office.hdfc.gains()) == (False, [DECLINED], [0, 0])
