"""A run pays exactly what was approved, once, however it is interrupted, repeated or raced."""

import asyncio
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import count
from uuid import uuid4

import pytest
from msgspec.structs import replace

from interbank.v1 import payout_pb2 as pb
from interbank.v1 import proposal_pb2
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED, ListPaymentsRequest
from nodes.common.clock import clock
from nodes.core.closed_loop.payout_plans import PLAN_LIFETIME_US
from nodes.core.closed_loop.payouts import DestinationSource, Payout, PayoutDestination, PayoutResolution
from nodes.core.closed_loop.real_account import RealAccount
from nodes.core.funding.batches import Row, payout_row_id
from nodes.core.funding.payout_ids import first_payment_id, new_payout_id
from nodes.core.models import BY_GATEWAY, BY_OPERATOR, Kind
from nodes.core.validation import format_payment_id
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payments.history import list_payments
from nodes.gateway.services.payments.payout_labels import label_payouts
from nodes.gateway.services.payouts import runs
from nodes.gateway.services.payouts.pain import digest_file, write_file
from nodes.gateway.services.proposals.service import AwaitingApproval
from nodes.gateway.services.proposals.store import LIFETIME_S
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition, NotFound, Unavailable
from nodes.storage.gateway_tables import save_bank_transfers, save_payouts
from tests.support.gateway.bank_statements import IBAN, give_iban, vouch_for_account
from tests.support.gateway.calling import refusal
from tests.support.gateway.desk import DEPOSIT
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR, settle
from tests.support.gateway.funding import OPENING_MINOR, LedgerConnection

IBANS = {"alice": "DE02120300000000202051", "bob": "DE02500105170137075030"}
THIEF = "DE02100500000054540402"
BOTH_PAID = [-OPENING_MINOR, -OPENING_MINOR]


class Office:
    """Alice and bob have `OPENING_MINOR` each at HDFC."""

    def __init__(self, desk, bank):
        self.desk, self.bank = desk, bank

    @property
    def engine(self):
        return self.desk.gateway.engine

    async def save(self, *payouts, **others):
        await self.engine.query(lambda state: state.store.commit(save_payouts(payouts, **others)))

    async def read(self, method, *arguments):
        return await self.engine.query(lambda state: getattr(state.store.tables.payouts, method)(*arguments))

    async def ask(self, *users, **changes):
        for user in users:
            now_us, source = clock.now_us(), DestinationSource.MEMBER
            usual = PayoutDestination(
                user, IBANS[user], f"{user} Roe", source, now_us, user, "HDFC", False, now_us
            )
            await self.save(destinations=[replace(usual, **changes)])

    async def change(self, user, kind, amount_minor=0):
        fields = {
            "payment_id": str(uuid4()),
            "account": f"{user}@HDFC",
            "kind": kind,
            "amount_minor": amount_minor,
        }
        changed = await self.desk.call(OPERATOR, "ChangeAccount", **DEPOSIT | fields, actor="root")
        assert changed.payment.outcome == OUTCOME_COMMITTED

    async def open_stall(self, *windows):
        """Make alice a stall that is owed her opening balance, and close some windows."""
        await self.desk.gateway.change("alice", merchant={"name": "Stall"})
        for number in windows:
            await self.change("bob", Kind.DEPOSIT, 1)
            await self.desk.call(OPERATOR, "CloseWindow", number=number, actor="root")

    async def preview(self, **fields):
        return (await self.desk.call(self.desk.dave, "PreviewPayoutRun", bank="HDFC", **fields)).payouts

    async def plan(self, **fields):
        await self.engine.query(vouch_for_account)
        return (await self.desk.call(self.desk.dave, "PlanPayoutRun", bank="HDFC", **fields)).run.id

    async def start(self, run_id):
        return (await self.desk.call(OPERATOR, "StartPayoutRun", run_id=run_id, actor="root")).run

    async def outcomes(self, run_id):
        """Return why each user is left out, or else the state of her payout."""
        payouts = (await self.desk.call(self.desk.olga, "ListPayouts", run_id=run_id)).payouts
        return {it.account.partition("@")[0]: outcome_of(it) for it in payouts}

    async def accept(self, proposal):
        await self.desk.call(self.desk.olga, "AcceptProposal", id=proposal.id)
        await asyncio.gather(*self.desk.proposals._runs)
        return await self.get(proposal)

    async def get(self, proposal):
        return (await self.desk.call(self.desk.olga, "GetProposal", id=proposal.id)).proposal


def outcome_of(payout):
    if payout.left_out:
        return pb.PayoutLeftOut.Name(payout.left_out).removeprefix("PAYOUT_LEFT_OUT_")
    return pb.PayoutState.Name(payout.state).removeprefix("PAYOUT_STATE_")


@pytest.fixture
async def office(desk, tmp_path):
    await desk.gateway.change("alice", accounts=[{"bank": "HDFC"}])
    banks = [LedgerConnection(name, tmp_path) for name in ("HDFC", "ICICI")]
    for bank in banks:
        await bank.connect(desk.gateway)
    yield Office(desk, banks[0])
    for bank in banks:
        await bank.state.store.close()


async def test_the_approver_reads_every_iban_with_the_unusual_first_and_the_audit_log_none(desk, office):
    await desk.gateway.change("bob", display_name="Bob Quillfeather")
    await office.ask("alice", "bob")
    proposal = await desk.propose("StartPayoutRun", run_id=await office.plan())
    first, second = (await office.get(proposal)).steps
    assert (first.name, first.amount_minor, second.account) == ("Bob Quillfeather", OPENING_MINOR, "alice@HDFC")
    assert (first.note.startswith(IBANS["bob"]), "bob Roe" in first.note, IBANS["alice"] in second.note) == (
        True,
    ) * 3
    assert (sum(detail.is_warning for detail in proposal.details), office.bank.gains()) == (1, [0, 0])
    done = await office.accept(proposal)
    assert (done.state, office.bank.gains()) == (proposal_pb2.PROPOSAL_STATE_DONE, BOTH_PAID)
    assert {step.state for step in done.steps} == {proposal_pb2.STEP_STATE_DONE}
    logged = str(desk.gateway.audit.mock_calls)
    assert not [text for text in ("Quillfeather", "Roe", *IBANS.values()) if text in logged]


@pytest.mark.parametrize(("surplus_minor", "label", "warnings"), [(700, "Surplus", 0), (-700, "Shortfall", 1)])
async def test_the_approver_reads_the_surplus_and_a_shortfall_only_warns(
    desk, office, surplus_minor, label, warnings
):
    held_minor = 2 * OPENING_MINOR + surplus_minor
    await office.engine.query(give_iban)
    await office.engine.query(desk.gateway.access.put_into_force)
    account = RealAccount(IBAN, "HDFC", "2020-01-01", held_minor, "2020-01-01", held_minor)
    await office.engine.query(lambda state: state.store.commit(save_bank_transfers((), [account])))
    await office.ask("bob")
    proposal = await desk.propose("StartPayoutRun", run_id=await office.plan())
    assert "₹7.00" in {detail.label: detail.text for detail in proposal.details}[label]
    assert sum(detail.is_warning for detail in proposal.details) == warnings
    assert (await office.accept(proposal)).state == proposal_pb2.PROPOSAL_STATE_DONE


async def test_a_plan_cannot_be_started_once_the_real_account_has_changed(office):
    await office.ask("bob")
    run_id = await office.plan()
    await office.engine.query(give_iban)
    assert (await refusal(office.start(run_id)), office.bank.gains()) == ("FAILED_PRECONDITION", [0, 0])


async def test_a_run_pays_the_planned_amount_once_and_uses_up_the_request(office):
    await office.ask("alice")
    run_id = await office.plan()
    await office.change("alice", Kind.DEPOSIT, 5)
    assert await office.start(run_id) == await office.start(run_id)
    assert (office.bank.gains(), list(await office.preview())) == ([5 - OPENING_MINOR, 0], [])


async def test_the_sealed_digest_is_that_of_the_file_which_the_records_give(office):
    await office.ask("alice", "bob")
    run = await office.read("load_run", await office.plan())
    await office.save(runs=[replace(run, pain_version="09", currency="EUR")])
    await office.ask("bob", iban=THIEF)
    digests = []

    def write(sealed, payouts):
        digests.append(digest_file(content := write_file(replace(sealed, debtor_iban=IBANS["bob"]), payouts)))
        return content

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runs, "write_file", write)
        await office.start(run.id)
    sealed = await office.read("load_run", run.id)
    content = write(sealed, await office.read("of_run", run.id))
    assert (digests, content.count(b"<CdtTrfTxInf>")) == ([sealed.file_digest] * 2, 1)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda office: office.ask("bob", iban=THIEF), "DESTINATION_CHANGED"),
        (lambda office: office.ask("bob", holder="Mallory"), "DESTINATION_CHANGED"),
        (lambda office: office.ask("bob", requested_at_us=0), "REQUEST_ENDED"),
        (lambda office: office.ask("bob", source=DestinationSource.STAFF), "REQUEST_ENDED"),
        (lambda office: office.desk.gateway.change("bob", is_disabled=True), "INACTIVE"),
        (lambda office: office.change("bob", Kind.FREEZE), "DECLINED"),
    ],
)
async def test_what_changes_while_the_proposal_waits_is_not_paid(desk, office, change, reason):
    await office.ask("alice", "bob")
    proposal = await desk.propose("StartPayoutRun", run_id=(run_id := await office.plan()))
    await change(office)
    assert (await office.accept(proposal)).state == proposal_pb2.PROPOSAL_STATE_DONE
    assert await office.outcomes(run_id) == {"alice": "OPEN", "bob": reason}
    assert office.bank.gains() == [-OPENING_MINOR, 0]


async def test_a_request_from_before_the_user_was_secured_is_not_planned(desk, office):
    await office.ask("bob")
    await desk.call(OPERATOR, "SecureUser", name="bob", actor="root", reason="why", idempotency_key="1")
    with pytest.raises(FailedPrecondition):
        await office.plan()


async def test_the_preview_explains_each_account_that_is_left_out_and_marks_a_shared_iban(office):
    await office.ask("alice", "bob", iban=THIEF)
    paid, excluded = await office.preview(excluded_accounts=["alice@HDFC"])
    assert (list(paid.notes), outcome_of(excluded)) == ([pb.PAYOUT_NOTE_SHARED_IBAN], "EXCLUDED")
    await office.change("alice", Kind.FREEZE)
    await office.change("bob", Kind.WITHDRAWAL, OPENING_MINOR)
    assert [*map(outcome_of, await office.preview())] == ["INACTIVE", "NOTHING_OWED"]


async def test_a_crash_between_any_two_commits_loses_no_payout_and_repeats_none(desk, office, monkeypatch):
    monkeypatch.setattr(runs, "PAGE", 1)
    for crash_at in count():
        await office.ask("alice", "bob")
        run_id, rival, query, calls = await office.plan(), await office.plan(), office.engine.query, count()

        def crash(function, query=query, calls=calls, crash_at=crash_at):
            if next(calls) >= crash_at:
                raise Unavailable("a crash")
            return query(function)

        with monkeypatch.context() as patch:
            patch.setattr(office.engine, "query", crash)
            [result] = await asyncio.gather(office.start(run_id), return_exceptions=True)
        await desk.restart()
        await office.bank.connect(desk.gateway)
        for user in IBANS:  # A second withdrawal could now succeed.
            await office.change(user, Kind.DEPOSIT, OPENING_MINOR)
        outcomes = Counter()
        for each in rival, run_id:
            with suppress(NotFound):  # The rival voids a plan whose start the crash has prevented.
                assert (await office.start(each)).state == pb.PAYOUT_RUN_STATE_SEALED
                outcomes.update((await office.outcomes(each)).items())
        assert (outcomes["alice", "OPEN"], outcomes["bob", "OPEN"], office.bank.gains()) == (1, 1, [0, 0])
        if not isinstance(result, Unavailable):
            break
    assert crash_at > 5


async def test_a_withdrawal_that_outlives_its_call_is_not_left_out(office):
    await office.ask("bob")
    run_id, office.bank.is_silent = await office.plan(), True
    task = await office.desk.begin(office.start(run_id))
    task.cancel()
    await asyncio.wait([task])
    await office.ask("bob", requested_at_us=0)
    repeat = asyncio.create_task(office.start(run_id))
    for _ in range(20):
        await settle(office.engine)
    office.bank.respond()
    await repeat
    assert (await office.outcomes(run_id), office.bank.gains()) == ({"bob": "OPEN"}, [0, -OPENING_MINOR])


async def test_starting_a_run_voids_the_earlier_plan_for_the_same_accounts(office):
    await office.ask("bob")
    earlier, later = await office.plan(), await office.plan()
    await office.start(later)
    with pytest.raises(NotFound):
        await office.start(earlier)


async def test_two_concurrent_runs_answer_each_request_once(office):
    await office.ask("alice", "bob")
    run_ids = await office.plan(), await office.plan()
    for user in IBANS:
        await office.change(user, Kind.DEPOSIT, OPENING_MINOR)
    await asyncio.gather(*map(office.start, run_ids))
    assert (office.bank.gains(), {*(await office.outcomes(run_ids[1])).values()}) == ([0, 0], {"REQUEST_ENDED"})


@pytest.fixture
async def interrupted(desk, office, monkeypatch):
    """Return a proposal whose run has withdrawn one of two payouts when its bank went down."""
    order_payouts = Funder.order_payouts

    async def order_and_disconnect(*arguments):
        decisions = await order_payouts(*arguments)
        office.engine.coordinator.connected["HDFC"] = False
        return decisions

    await office.ask("alice", "bob")
    proposal = await desk.propose("StartPayoutRun", run_id=await office.plan())
    with monkeypatch.context() as patch:
        patch.setattr(runs, "PAGE", 1)
        patch.setattr(Funder, "order_payouts", order_and_disconnect)
        assert (await office.accept(proposal)).can_finish
    return proposal


async def assert_half_paid(office, run_id):
    assert sorted((await office.outcomes(run_id)).values()) == ["ABANDONED", "OPEN"]
    assert (await office.read("load_run", run_id)).sealed_at_us
    office.engine.coordinator.connected["HDFC"] = True
    await office.desk.call(office.desk.dave, "StartPayoutRun", run_id=run_id)
    assert sorted(office.bank.gains()) == [-OPENING_MINOR, 0]
    await office.start(await office.plan())
    assert office.bank.gains() == BOTH_PAID


async def test_abandoning_the_rest_seals_the_run_and_leaves_the_others_to_the_next_one(desk, office, interrupted):
    assert not (await desk.call(desk.olga, "RejectProposal", id=interrupted.id)).proposal.can_finish
    await assert_half_paid(office, interrupted.payout_run_id)


async def test_the_proposer_cannot_finish_an_interrupted_run_alone(desk, office, interrupted):
    office.engine.coordinator.connected["HDFC"] = True
    await desk.propose("StartPayoutRun", run_id=interrupted.payout_run_id)
    assert sorted(office.bank.gains()) == [-OPENING_MINOR, 0]


async def propose_as_olga_and_accept(desk, method, run_id):
    with pytest.raises(AwaitingApproval) as raised:
        await desk.call(desk.olga, method, run_id=run_id)
    await desk.call(desk.dave, "AcceptProposal", id=raised.value.details[0].id)
    await asyncio.gather(*desk.proposals._runs)


async def test_any_operator_can_propose_to_finish_a_run_whose_proposal_has_expired(desk, office, interrupted):
    desk.clock.now_s += 2 * LIFETIME_S
    assert not (await office.get(interrupted)).can_finish
    office.engine.coordinator.connected["HDFC"] = True
    await propose_as_olga_and_accept(desk, "StartPayoutRun", interrupted.payout_run_id)
    assert (await office.read("load_run", interrupted.payout_run_id)).sealed_at_us
    assert office.bank.gains() == BOTH_PAID


async def test_any_operator_can_propose_to_abandon_a_run_which_ends_its_other_proposals(desk, office, interrupted):
    await propose_as_olga_and_accept(desk, "AbandonPayoutRun", interrupted.payout_run_id)
    assert not (await office.get(interrupted)).can_finish
    await assert_half_paid(office, interrupted.payout_run_id)


async def test_abandoning_waits_for_a_withdrawal_in_flight_and_keeps_its_payout(desk, office):
    await office.ask("bob")
    run_id, office.bank.is_silent = await office.plan(), True
    task = await desk.begin(office.start(run_id))
    task.cancel()
    await asyncio.wait([task])
    abandoning = asyncio.create_task(desk.call(OPERATOR, "AbandonPayoutRun", run_id=run_id, actor="root"))
    for _ in range(20):
        await settle(office.engine)
    assert not abandoning.done()
    office.bank.respond()
    assert (await abandoning).run.state == pb.PAYOUT_RUN_STATE_SEALED
    assert (await office.outcomes(run_id), office.bank.gains()) == ({"bob": "OPEN"}, [0, -OPENING_MINOR])


async def test_a_run_is_not_sealed_while_a_bank_contradicts_one_of_its_withdrawals(desk, office, interrupted):
    [left] = [it for it in await office.read("of_run", interrupted.payout_run_id) if not it.withdrawal_id]
    office.engine.coordinator.contradicted[first_payment_id(left.id), BY_OPERATOR] = "HDFC"
    with pytest.raises(Unavailable):
        await desk.call(desk.olga, "RejectProposal", id=interrupted.id)
    assert sorted((await office.outcomes(left.run_id)).values()) == ["OPEN", "PLANNED"]


async def test_neither_a_plan_nor_a_finished_run_can_be_abandoned(desk, office):
    await office.ask("bob")
    abandon = partial(
        desk.call, OPERATOR, "AbandonPayoutRun", run_id=(run_id := await office.plan()), actor="root"
    )
    assert await refusal(abandon()) == "FAILED_PRECONDITION"
    await office.start(run_id)
    assert await refusal(abandon()) == "FAILED_PRECONDITION"


async def test_a_proposal_is_cancelled_once_a_later_run_has_voided_its_plan(desk, office):
    await office.ask("bob")
    proposal = await desk.propose("StartPayoutRun", run_id=await office.plan())
    await office.start(await office.plan())
    assert (await office.accept(proposal)).state == proposal_pb2.PROPOSAL_STATE_CANCELLED


async def is_cancelled_too_late(desk, user):
    return (await desk.call(await desk.log_in(user), "CancelPayoutRequest")).is_too_late


async def test_a_member_learns_that_she_has_cancelled_too_late_at_every_stage_of_her_withdrawal(desk, office):
    await office.ask("bob")
    run_id, office.bank.is_silent = await office.plan(), True
    task = await desk.begin(office.start(run_id))
    assert await is_cancelled_too_late(desk, "bob")
    task.cancel()
    await asyncio.wait([task])
    assert await is_cancelled_too_late(desk, "bob")
    office.bank.respond()
    await settle(office.engine)
    assert (await office.outcomes(run_id), await is_cancelled_too_late(desk, "bob")) == ({"bob": "PLANNED"}, True)
    await office.start(run_id)
    assert (await office.outcomes(run_id), await is_cancelled_too_late(desk, "bob")) == ({"bob": "OPEN"}, True)


async def test_a_member_whom_an_interrupted_run_has_not_reached_can_still_cancel(desk, office, interrupted):
    outcomes = await office.outcomes(interrupted.payout_run_id)
    [waiting] = [user for user, outcome in outcomes.items() if outcome == "PLANNED"]
    assert [await is_cancelled_too_late(desk, waiting) for _ in range(2)] == [False, False]
    office.engine.coordinator.connected["HDFC"] = True
    await office.accept(interrupted)
    assert (await office.outcomes(interrupted.payout_run_id))[waiting] == "REQUEST_ENDED"


async def test_the_approver_sees_a_changed_iban_although_its_request_was_cancelled(desk, office):
    bob = await desk.log_in("bob")
    ask = partial(desk.call, bob, "RequestPayout", holder="Bob", password="bob123")
    await ask(iban=IBANS["bob"])
    await office.start(await office.plan())
    await office.change("bob", Kind.DEPOSIT, 5)
    await ask(iban=THIEF)
    await desk.call(bob, "CancelPayoutRequest")
    await ask(iban=THIEF)
    assert [list(payout.notes) for payout in await office.preview()] == [[pb.PAYOUT_NOTE_CHANGED_IBAN]]


async def test_an_old_or_incomplete_plan_cannot_be_started(office):
    await office.ask("bob")
    run = await office.read("load_run", await office.plan())
    await office.save(runs=[replace(run, planned_at_us=run.planned_at_us - PLAN_LIFETIME_US - 1)])
    assert await refusal(office.start(run.id)) == "FAILED_PRECONDITION"
    await office.save(runs=[replace(run, payout_count=0)])
    assert await refusal(office.start(run.id)) == "NOT_FOUND"


async def pay_as_batch(desk, amount_minor):
    """Withdraw alice's takings of the first window as a batch of release 3.1 or 3.2 did."""
    row = Row("alice@HDFC", amount_minor, "Payout for window 1", payout_row_id(1, "alice@HDFC"))
    set_caller(desk.dave)
    await Funder(desk.gateway.engine, desk.gateway.submitter, "INR").order(Kind.WITHDRAWAL, [row], "dave")


@pytest.mark.parametrize("has_batch_paid", [False, True])
async def test_two_windows_and_a_stored_batch_pay_the_same_takings_once(desk, office, has_batch_paid):
    await office.open_stall(1, 2)
    await office.change("alice", Kind.DEPOSIT, 5 * OPENING_MINOR)
    run_ids = await office.plan(window=1), await office.plan(window=2)
    if has_batch_paid:
        await pay_as_batch(desk, OPENING_MINOR)
    await asyncio.gather(*map(office.start, run_ids), return_exceptions=True)
    outcomes = [(await office.outcomes(run_id))["alice"] for run_id in run_ids]
    outcomes.append("OPEN" if has_batch_paid else "OWED_LESS")
    assert (sorted(outcomes), office.bank.gains()[0]) == (["OPEN", "OWED_LESS", "OWED_LESS"], 4 * OPENING_MINOR)


@pytest.mark.parametrize("is_batch", [False, True], ids=["a run", "a batch of release 3.1"])
async def test_a_history_marks_a_payout_and_its_month_by_the_id_and_not_by_the_memo(desk, office, is_batch):
    async def read_labels():
        payments = (await list_payments(office.engine, ListPaymentsRequest(), "alice")).payments
        await label_payouts(office.engine, payments)
        return [(it.is_payout, it.payout_month) for it in payments if it.kind == Kind.WITHDRAWAL]

    await office.open_stall(1, 2)
    row = Row("alice@HDFC", 1, "Payout for window 1", "other")._asdict()
    imitation = {"kind": Kind.WITHDRAWAL, "key": "other", "rows": [row]}
    await desk.call(OPERATOR, "RunBatch", batch=imitation, actor="root")
    if is_batch:
        await pay_as_batch(desk, 1)
    else:
        await office.start(await office.plan(window=1))

    async def close_at(month, day, state):
        at_us = int(datetime(2027, month, day, 12, tzinfo=UTC).timestamp()) * 1_000_000
        state.windows.closed[1] = replace(state.windows.closed[1], closed_at_us=at_us, closed_by=BY_GATEWAY)

    for day, month in ((1, 20), ""), ((2, 1), "2027-01"):
        await office.engine.query(partial(close_at, *day))
        assert await read_labels() == [(True, month), (False, "")]


async def test_a_stall_is_never_paid_to_an_iban_that_staff_have_not_set(office):
    await office.ask("alice")
    await office.open_stall(1)
    assert [payout.iban for payout in await office.preview(window=1)] == [""]
    assert [*map(outcome_of, await office.preview())] == ["REQUEST_ENDED"]


async def test_a_payout_that_is_put_back_is_owed_to_its_stall_again(desk, office):
    await office.open_stall(1)
    await office.change("alice", Kind.DEPOSIT, 7)
    await office.start(run_id := await office.plan(window=1))
    assert [*map(outcome_of, await office.preview(window=1))] == ["NOTHING_OWED"]
    [payout] = await office.read("of_run", run_id)
    await Funder(office.engine, desk.gateway.submitter, "INR").order_payouts(Kind.DEPOSIT, [payout], "why", "root")
    await office.save(replace(payout, resolution=PayoutResolution.PUT_BACK))
    assert [(outcome_of(it), it.amount_minor) for it in await office.preview(window=1)] == [("PLANNED", 1000)]


async def test_an_owed_payout_enters_one_run_without_another_withdrawal(office):
    owed = Payout(new_payout_id(uuid4().bytes), "", "bob", "HDFC", 70, 1, withdrawal_id="w", withdrawn_sequence=1)
    await office.save(owed)
    assert [*map(outcome_of, await office.preview())] == ["NO_IBAN"]
    await office.ask("bob", source=DestinationSource.STAFF, requested_at_us=0)
    run_ids = await office.plan(), await office.plan()
    await asyncio.gather(*map(office.start, run_ids))
    assert [await office.outcomes(run_id) for run_id in run_ids] == [{"bob": "OPEN"}, {"bob": "IN_ANOTHER_RUN"}]
    [successor] = await office.read("of_run", run_ids[0])
    assert (successor.withdrawal_id, (await office.read("load", owed.id)).replaced_by) == ("w", successor.id)
    assert office.bank.gains() == [0, 0]


@pytest.mark.parametrize("kind", [Kind.WITHDRAWAL, Kind.DEPOSIT])
async def test_not_even_the_administrator_can_use_the_payment_id_of_a_payout(desk, kind):
    fields = DEPOSIT | {"payment_id": format_payment_id(first_payment_id(new_payout_id(uuid4().bytes), kind))}
    assert (
        await refusal(desk.call(OPERATOR, "ChangeAccount", **fields, actor="root"))
        == "INVALID_ARGUMENT payment_id"
    )


async def test_the_lists_reach_every_run_and_payout_in_pages(desk, office, monkeypatch):
    for name in "_ROWS_PER_READ", "_RUNS_PER_RESPONSE":
        monkeypatch.setattr(f"nodes.gateway.services.payouts.records.{name}", 1)

    async def list_all(method, field, **filters):
        found, token = [], ""
        while True:
            page = await desk.call(desk.olga, method, page_token=token, **filters)
            found += getattr(page, field)
            if not (token := page.next_page_token):
                return found

    await office.ask("alice", "bob")
    first, second = await office.plan(), await office.plan()
    await office.start(first)
    assert [run.id for run in await list_all("ListPayoutRuns", "runs")] == [second, first]
    is_open = {"states": [pb.PAYOUT_STATE_OPEN]}
    for filters, number in (
        ({"run_id": second}, 2),
        ({"user": "bob"}, 2),
        (is_open, 2),
        (is_open | {"user": "bob"}, 1),
    ):
        assert len(await list_all("ListPayouts", "payouts", **filters)) == number


async def test_an_account_with_a_payout_in_doubt_is_not_paid_even_if_it_is_not_frozen(office):
    await office.ask("alice", "bob")
    run_id = await office.plan()
    await office.save(Payout(new_payout_id(uuid4().bytes), "", "alice", "HDFC", 1, 1, is_in_doubt=True))
    await office.start(run_id)
    assert await office.outcomes(run_id) == {"alice": "IN_DOUBT", "bob": "OPEN"}
    assert [outcome_of(payout) for payout in await office.preview()] == ["IN_DOUBT"]
