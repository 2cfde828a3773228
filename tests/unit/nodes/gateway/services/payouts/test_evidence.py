"""What the statements show stops a payment that cannot be undone, and staff can resolve each kind of it."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock
from uuid import uuid4

import pytest
from lxml import html
from msgspec.structs import replace

from interbank.v1 import payout_pb2 as pb
from nodes.core.closed_loop.payouts import Payout, PayoutState, end_to_end_id, message_id_of
from nodes.core.closed_loop.real_account import Correction
from nodes.core.funding.payout_ids import new_payout_id
from nodes.core.models import Kind
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, Unavailable
from nodes.storage.gateway_tables import save_bank_transfers, save_payouts
from nodes.web.base.pages import load_templates
from nodes.web.staff.money.payout_evidence import show_evidence
from nodes.web.staff.money.payouts import show_run
from nodes.web.staff.money.unmatched import show_transfer
from nodes.web.staff.oversight.proposals import show_proposal
from tests.support.every_kind import new_id
from tests.support.gateway.bank_statements import IBAN
from tests.support.gateway.desk import DEPOSIT
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.funding import OPENING_MINOR
from tests.support.gateway.treasury import CANCELLED, DONE, IBANS, REFUSED, STOPPED, WHY, reason_of
from tests.support.gateway.treasury import treasury as treasury
from tests.support.timing import until

LOST_RUN, LOST_PAYOUT = message_id_of("a" * 24), end_to_end_id("b" * 24)


# -- what stops a run -----------------------------------------------------------


async def recall_top_up(treasury):
    await treasury.upload(top_up := treasury.credit(200))
    await treasury.upload(treasury.recall(top_up))


async def pay_lost_run(treasury):
    await treasury.upload(treasury.debit(150, file_ids=LOST_RUN))


async def pay_lost_payout(treasury):
    await treasury.upload(treasury.debit(150, f"Payout {LOST_PAYOUT}"))


async def pay_another_amount(treasury):
    await treasury.upload(treasury.debit(11, end_to_end_id((await treasury.withdraw(10)).id)))


async def pay_twice(treasury):
    await treasury.upload(*[treasury.debit(10, end_to_end_id((await treasury.withdraw(10)).id))] * 2)


async def divert(treasury):
    name = end_to_end_id((await treasury.withdraw(10)).id)
    await treasury.upload(treasury.debit(10, name, counterparty_iban=IBANS["bob"]))


async def quote_and_recall(treasury):
    # The recall of a transfer that quotes an open payout must not pass for that payout's debit.
    await treasury.upload(treasury.debit(10, end_to_end_id((await treasury.withdraw(10)).id), is_reversal=True))


DEBITS = [pay_lost_run, pay_lost_payout, pay_another_amount, pay_twice, divert]


@pytest.mark.parametrize("arrive", [recall_top_up, quote_and_recall, *DEBITS])
async def test_an_open_entry_stops_the_plan_the_proposal_and_the_start_until_it_is_resolved(treasury, arrive):
    waiting = await treasury.desk.propose("StartPayoutRun", run_id=await treasury.plan())
    run_id = await treasury.plan()
    await arrive(treasury)
    before = treasury.bank.gains()
    assert await reason_of(treasury.plan()) == STOPPED
    assert await reason_of(treasury.desk.call(treasury.desk.dave, "StartPayoutRun", run_id=run_id)) == STOPPED
    assert await reason_of(treasury.start(run_id)) == STOPPED
    assert (await treasury.accept(waiting)).state in (REFUSED, CANCELLED)
    assert treasury.bank.gains() == before

    [listed] = (await treasury.evidence()).entries
    if arrive in DEBITS:
        with pytest.raises(FailedPrecondition):
            await treasury.call("ResolveTransfer", id=listed.id, **WHY)
        with pytest.raises(FailedPrecondition):
            await treasury.call("ResolveTransfers", transfers=[{"id": listed.id}], **WHY)
        with pytest.raises(FailedPrecondition):
            await treasury.desk.call(treasury.desk.dave, "ResolveTransfer", id=listed.id, reason="why")
        assert not (await treasury.desk.call(treasury.desk.olga, "ListProposals")).proposals[1:]
        await treasury.explain(loss_minor=listed.entry.amount_minor)
    else:
        await treasury.call("ResolveTransfer", id=listed.id, **WHY)
    await treasury.upload()
    assert (await treasury.start(await treasury.plan())).state == pb.PAYOUT_RUN_STATE_SEALED


async def test_a_started_run_is_finished_or_abandoned_but_its_file_waits(treasury):
    run_ids = [await treasury.plan(excluded_accounts=[f"{user}@HDFC"]) for user in IBANS]
    runs = await treasury.engine.query(lambda state: state.store.tables.payouts.unsealed_runs())
    await treasury.commit(save_payouts(runs=[replace(run, started_at_us=1) for run in runs]))
    await recall_top_up(treasury)
    assert (await treasury.accept(await treasury.desk.propose("StartPayoutRun", run_id=run_ids[0]))).state == DONE
    await treasury.call("AbandonPayoutRun", run_id=run_ids[1], actor="root")
    assert treasury.bank.gains() == [200, -OPENING_MINOR]
    assert await reason_of(treasury.call("DownloadPayoutFile", run_id=run_ids[0], actor="root")) == STOPPED
    await treasury.call("ResolveTransfer", id=(await treasury.evidence()).entries[0].id, keep_payouts=True, **WHY)
    await treasury.call("DownloadPayoutFile", run_id=run_ids[0], actor="root")


async def test_a_strangers_credits_and_a_returned_payout_stop_nothing(treasury):
    await treasury.send_and_return(10)
    await treasury.upload(*(treasury.credit(1, text=text) for text in (LOST_RUN, LOST_PAYOUT, "hello")))
    assert (await treasury.start(await treasury.plan())).state == pb.PAYOUT_RUN_STATE_SEALED


async def test_one_proposal_resolves_everything_that_a_stranger_has_sent_and_recalled(treasury):
    sent = [treasury.credit(1, text=end_to_end_id(f"{number:024x}")) for number in range(150)]
    unmarked = [entry | {"is_credit": False} for entry in sent[100:]]
    await treasury.upload(*sent, *map(treasury.recall, sent[:100]), *unmarked)
    assert len((await treasury.evidence()).entries) == 150
    assert (await treasury.accept(await treasury.explain(method=treasury.desk.propose))).state == DONE
    assert (await treasury.start(await treasury.plan())).state == pb.PAYOUT_RUN_STATE_SEALED


async def test_a_recalled_top_up_is_not_paid_by_hand_either(treasury):
    claim = await treasury.withdraw(OPENING_MINOR, run_id="")
    await recall_top_up(treasury)
    assert await reason_of(treasury.resolve("PAID_BY_HAND", claim)) == STOPPED
    assert await treasury.state(claim) is PayoutState.OWED


async def test_a_recalled_top_up_is_not_paid_out_in_cash(treasury):
    cash = DEPOSIT | {
        "account": "alice@HDFC",
        "kind": Kind.WITHDRAWAL,
        "amount_minor": 5,
        "is_cash": True,
        "actor": "root",
    }
    await treasury.call("ChangeAccount", **cash)
    await recall_top_up(treasury)
    assert (await treasury.call("ChangeAccount", **cash)).replayed
    assert await reason_of(treasury.call("ChangeAccount", **cash | {"payment_id": str(uuid4())})) == STOPPED
    await treasury.move("alice", Kind.WITHDRAWAL, 200)
    assert treasury.bank.gains() == [-5, 0]


@pytest.mark.parametrize(("credited", "recalled"), [("alice", ""), ("nobody", ""), ("nobody", "nobody")])
async def test_a_recall_stops_the_cash_of_whoever_was_credited_whatever_its_text(treasury, credited, recalled):
    await treasury.upload(top_up := treasury.credit(200, credited, days_ago=1, bank_reference="R1"))
    for listed in (await treasury.call("ListUnmatchedTransfers")).transfers:
        await treasury.call("ResolveTransfer", id=listed.id, account="alice@HDFC", **WHY)
    await treasury.upload(treasury.recall(top_up) | ({} if recalled else {"text": "Recall"}))
    cash = DEPOSIT | {"kind": Kind.WITHDRAWAL, "amount_minor": 5, "is_cash": True, "actor": "root"}
    assert await reason_of(treasury.call("ChangeAccount", **cash | {"account": "alice@HDFC"})) == STOPPED
    await treasury.call("ChangeAccount", **cash | {"account": "bob@HDFC"})
    assert treasury.bank.gains() == [200, -5]


async def test_a_recall_stops_the_cash_although_older_entries_fill_the_list(treasury, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.payout_evidence.stops.ENTRIES_MAX", 1)
    older, newer = (treasury.credit(200, user, days_ago=2, bank_reference=user) for user in ("bob", "alice"))
    await treasury.upload(older, newer)
    await treasury.upload(treasury.recall(older) | {"booking_date": older["booking_date"]}, treasury.recall(newer))
    for account in "bob@HDFC", "alice@HDFC":
        cash = DEPOSIT | {"account": account, "kind": Kind.WITHDRAWAL, "amount_minor": 5, "is_cash": True}
        assert await reason_of(treasury.call("ChangeAccount", **cash, actor="root")) == STOPPED


async def test_a_recall_that_names_nobody_stops_all_cash_until_it_is_resolved(treasury):
    await treasury.upload(treasury.credit(200, days_ago=1))
    await treasury.upload(treasury.debit(190, "Recall, less our fee", is_reversal=True))
    cash = DEPOSIT | {"account": "alice@HDFC", "kind": Kind.WITHDRAWAL, "amount_minor": 5, "is_cash": True}
    assert await reason_of(treasury.call("ChangeAccount", **cash, actor="root")) == STOPPED
    await treasury.move("alice", Kind.WITHDRAWAL, 190)
    await treasury.call("ResolveTransfer", id=(await treasury.evidence()).entries[0].id, **WHY)
    await treasury.call("ChangeAccount", **cash, actor="root")
    assert treasury.bank.gains() == [5, 0]


# -- the debits of a lost run ---------------------------------------------------


@pytest.mark.parametrize(
    "fields", [{"file_ids": f"{LOST_RUN} {LOST_RUN}"}, {"text": f"{LOST_RUN[:9]} {LOST_RUN[9:]}"}]
)
async def test_the_parts_of_a_lost_run_are_withdrawn_once_and_not_paid_again(treasury, fields):
    await treasury.upload(treasury.debit(150) | fields)
    proposal = await treasury.explain(alice=100, bob=40, loss_minor=10, method=treasury.desk.propose)
    assert [(step.account, step.amount_minor) for step in (await treasury.open(proposal)).steps] == [
        ("alice@HDFC", 100),
        ("bob@HDFC", 40),
        ("", -150),
    ]
    assert (await treasury.accept(proposal)).state == DONE
    await treasury.call("ResolveDebits", **treasury.request)
    await treasury.upload()
    assert (treasury.bank.gains(), [*(await treasury.evidence()).entries]) == ([-100, -40], [])


@pytest.mark.parametrize(
    "fields",
    [{}, {"alice": 100}, {"alice": 100, "loss_minor": 51}, {"alice": 151}, {"alice": 151, "loss_minor": -1}],
)
async def test_a_debit_stays_open_unless_its_parts_and_the_loss_add_up(treasury, fields):
    await pay_lost_run(treasury)
    with pytest.raises(InvalidArgument):
        await treasury.explain(**fields)
    assert (treasury.bank.gains(), len((await treasury.evidence()).entries)) == ([0, 0], 1)


async def test_nothing_is_withdrawn_unless_every_wallet_covers_its_part(treasury):
    await treasury.upload(treasury.debit(OPENING_MINOR + 6, file_ids=LOST_RUN))
    with pytest.raises(FailedPrecondition):
        await treasury.explain(alice=5, bob=OPENING_MINOR + 1)
    assert treasury.bank.gains() == [0, 0]
    await treasury.explain(alice=5, bob=OPENING_MINOR, loss_minor=1)
    assert treasury.bank.gains() == [-5, -OPENING_MINOR]


async def test_a_debit_to_a_known_iban_is_withdrawn_only_from_that_account(treasury):
    await treasury.upload(treasury.debit(150, LOST_PAYOUT, counterparty_iban=IBANS["bob"]))
    await treasury.upload()
    assert (await treasury.evidence()).entries[0].entry.account == "bob@HDFC"
    with pytest.raises(FailedPrecondition):
        await treasury.explain(alice=150)
    await treasury.explain(bob=150)
    assert treasury.bank.gains() == [0, -150]


async def test_an_interrupted_request_keeps_the_runs_stopped_and_is_not_carried_out_twice(treasury):
    await pay_lost_run(treasury)
    treasury.bank.is_silent = True
    task = asyncio.create_task(treasury.explain(alice=150))
    await until(lambda: treasury.engine.coordinator.in_flight)
    task.cancel()
    request = treasury.request
    treasury.bank.respond()
    assert await reason_of(treasury.plan()) == STOPPED
    with pytest.raises(FailedPrecondition):
        await treasury.explain(alice=140, loss_minor=10)
    await treasury.call("ResolveDebits", **request)
    assert (treasury.bank.gains(), [*(await treasury.evidence()).entries]) == ([-150, 0], [])


async def test_the_part_of_one_debit_does_not_explain_another(treasury):
    await pay_lost_run(treasury)
    [part] = (await treasury.explain(alice=150)).payouts
    await pay_lost_payout(treasury)
    assert not (await treasury.evidence()).payouts
    with pytest.raises(FailedPrecondition):
        await treasury.explain(payout_ids=[part.id])


async def test_a_lost_runs_rescued_withdrawal_is_not_made_again(treasury):
    rescued = await treasury.withdraw(150, run_id="", is_in_doubt=True)
    await pay_lost_run(treasury)
    assert [payout.id for payout in (await treasury.evidence()).payouts] == [rescued.id]
    with pytest.raises(FailedPrecondition):
        await treasury.explain(alice=150)
    await treasury.explain(payout_ids=[rescued.id])
    assert (treasury.bank.gains(), await treasury.state(rescued)) == ([-150, 0], PayoutState.SENT)


# -- a repayment that a recovery has lost ---------------------------------------

REPAYMENTS = {
    "by a lost run": lambda _: {"text": LOST_PAYOUT, "counterparty_iban": IBANS["alice"]},
    "by a lost run's sum": lambda _: {"file_ids": LOST_RUN, "amount_minor": 130},
    "by hand": lambda _: {"text": "Your balance"},
    "by hand with its reference": lambda payout: {"text": end_to_end_id(payout.id)},
}


@pytest.mark.parametrize("repayment", REPAYMENTS)
@pytest.mark.parametrize(("resolution", "is_in_doubt"), [("PUT_BACK", False), ("BANK_DID_NOT_PAY", True)])
async def test_a_returned_payout_that_was_repaid_is_not_put_back(treasury, repayment, resolution, is_in_doubt):
    payout = await treasury.send_and_return(90, is_in_doubt=is_in_doubt)
    waiting = await treasury.resolve(resolution, payout, method=treasury.desk.propose)
    await treasury.upload(treasury.debit(90) | REPAYMENTS[repayment](payout))
    assert await reason_of(treasury.resolve(resolution, payout)) == "MAYBE_PAID"
    assert (await treasury.accept(waiting)).state in (REFUSED, CANCELLED)
    if entries := (await treasury.evidence()).entries:
        await treasury.explain(payout_ids=[payout.id], loss_minor=entries[0].entry.amount_minor - 90)
    else:
        await treasury.resolve("PAID_BY_HAND", payout)
    assert (treasury.bank.gains(), await treasury.state(payout)) == ([-90, 0], PayoutState.PAID_BY_HAND)
    assert not (await treasury.call("ListUnmatchedTransfers")).transfers


async def test_a_repayment_is_no_loss_while_its_payout_is_owed(treasury):
    await treasury.withdraw(90, run_id="")
    await treasury.upload(treasury.debit(90, LOST_PAYOUT, counterparty_iban=IBANS["alice"]))
    with pytest.raises(FailedPrecondition):
        await treasury.explain(loss_minor=90)


async def test_a_lost_run_that_was_written_off_still_stops_a_put_back(treasury):
    payout = await treasury.send_and_return(90, is_in_doubt=True)
    await pay_lost_run(treasury)
    await treasury.explain(loss_minor=150)
    assert await reason_of(treasury.resolve("BANK_DID_NOT_PAY", payout)) == "MAYBE_PAID"


async def test_a_dismissal_that_3_2_has_proposed_can_be_accepted(treasury, monkeypatch):
    await pay_twice(treasury)
    [listed] = (await treasury.evidence()).entries
    with monkeypatch.context() as patch:
        patch.setattr("nodes.gateway.services.bank_statements.resolutions.is_unexplained_payment", lambda _: False)
        proposal = await treasury.desk.propose("ResolveTransfer", id=listed.id, reason="why")
    assert ((await treasury.accept(proposal)).state, [*(await treasury.evidence()).entries]) == (DONE, [])


async def test_a_returned_payout_in_doubt_keeps_its_account_out_of_runs_until_it_is_put_back(treasury):
    payout = replace(await treasury.doubt(50), sent_date=treasury.day(2), returned_date=treasury.day(1))
    await treasury.commit(save_payouts([payout]))

    async def list_left_out():
        return [it.account for it in (await treasury.call("PreviewPayoutRun", bank="HDFC")).payouts if it.left_out]

    await treasury.resolve("BANK_PAID", payout)
    assert await list_left_out() == ["alice@HDFC"]
    await treasury.resolve("PUT_BACK", payout)
    assert (await list_left_out(), treasury.bank.gains()) == ([], [0, 0])


async def test_staff_can_state_that_an_equal_debit_is_unrelated(treasury):
    payout = await treasury.send_and_return(90)
    await treasury.upload(treasury.debit(90, "Rent"), treasury.debit(91, "Power"))
    with pytest.raises(FailedPrecondition) as raised:
        await treasury.resolve("PUT_BACK", payout)
    [(_, debit_id)] = raised.value.violations
    proposal = await treasury.resolve(
        "PUT_BACK", payout, unrelated_debit_ids=[debit_id], method=treasury.desk.propose
    )
    assert sum(detail.is_warning for detail in proposal.details) == 1
    assert ((await treasury.accept(proposal)).state, treasury.bank.gains()) == (DONE, [0, 0])


# -- the first run after a recovery ---------------------------------------------


async def test_the_first_run_needs_the_statements_and_a_confirmation_of_the_debits(treasury):
    await treasury.lose_records()
    assert await reason_of(treasury.plan()) == STOPPED
    await treasury.upload(treasury.debit(7, days_ago=4), treasury.debit(8, days_ago=3), days_ago=2)
    assert await reason_of(treasury.plan()) == STOPPED
    await treasury.upload()
    run_id, review = await treasury.plan(excluded_accounts=["bob@HDFC"]), (await treasury.evidence()).recovery
    assert ([debit.entry.amount_minor for debit in review.debits], review.is_covered) == ([8], True)
    assert await reason_of(treasury.start(run_id)) == "RECOVERY_UNCONFIRMED"

    outdated = await treasury.desk.propose("StartPayoutRun", run_id=run_id)
    await treasury.upload(treasury.debit(9))
    assert await reason_of(treasury.start(run_id, recovery_confirmation=review.confirmation))
    assert (await treasury.accept(outdated)).state in (REFUSED, CANCELLED)
    assert treasury.bank.gains() == [0, 0]

    proposal = await treasury.desk.propose("StartPayoutRun", run_id=run_id)
    assert all(amount in str(proposal.details) for amount in ("0.08", "0.09"))
    assert (await treasury.accept(proposal)).state == DONE
    assert not (await treasury.evidence()).HasField("recovery")
    await treasury.start(await treasury.plan())
    assert treasury.bank.gains() == [-OPENING_MINOR] * 2


async def test_a_bank_without_an_iban_needs_only_the_confirmation(treasury):
    await treasury.lose_records()
    review = (await treasury.call("GetPayoutEvidence", bank="ICICI")).recovery
    assert (review.missing_through, review.is_covered, bool(review.confirmation)) == ("", False, True)


async def test_nothing_is_a_loss_before_the_statements_reach_the_recovery(treasury):
    payout = await treasury.doubt(OPENING_MINOR + 50)
    await treasury.lose_records()
    with pytest.raises(FailedPrecondition):
        await treasury.resolve("BANK_PAID", payout, loss_minor=50)
    await treasury.upload()
    assert (await treasury.resolve("BANK_PAID", payout, loss_minor=50)).payouts[0].shortfall_minor == 50


# -- a resolution's proposal ----------------------------------------------------


async def test_the_proposal_lists_the_declined_transfers_and_credits_no_other(treasury):
    payout = await treasury.doubt(5)
    await treasury.upload(treasury.credit(40))
    outdated = await treasury.resolve("BANK_DID_NOT_PAY", payout, method=treasury.desk.propose)
    await treasury.upload(treasury.credit(2))
    assert ((await treasury.accept(outdated)).state, treasury.bank.gains()) == (CANCELLED, [0, 0])
    proposal = await treasury.resolve("BANK_DID_NOT_PAY", payout, method=treasury.desk.propose)
    assert sorted(step.amount_minor for step in (await treasury.open(proposal)).steps) == [2, 5, 40]
    assert ((await treasury.accept(proposal)).state, treasury.bank.gains()) == (DONE, [42, 0])


@pytest.mark.parametrize("kind", [Kind.WITHDRAWAL, Kind.DEPOSIT])
async def test_a_proposal_is_cancelled_if_its_loss_changes(treasury, kind):
    payout = Payout(new_payout_id(new_id()), "", "alice", "HDFC", OPENING_MINOR + 50, 1, is_in_doubt=True)
    await treasury.commit(save_payouts([payout]))
    proposal = await treasury.resolve("BANK_PAID", payout, loss_minor=50, method=treasury.desk.propose)
    await treasury.move("alice", kind, 10)
    assert ((await treasury.accept(proposal)).state, await treasury.state(payout)) == (
        CANCELLED,
        PayoutState.IN_DOUBT,
    )


async def test_a_proposal_of_3_2_that_accepts_a_loss_shows_it_and_can_be_accepted(treasury):
    payout = await treasury.doubt(OPENING_MINOR + 50)
    proposal = await treasury.resolve("BANK_PAID", payout, loss_minor=50, method=treasury.desk.propose)
    held = treasury.desk.proposals._store.held[proposal.id]
    held.request.loss_minor, held.request.accept_loss, held.premises = 0, True, None
    assert (await treasury.open(proposal)).details == proposal.details
    assert ((await treasury.accept(proposal)).state, treasury.bank.gains()) == (DONE, [-OPENING_MINOR, 0])


async def test_an_interrupted_proposal_with_a_loss_is_finished(treasury, monkeypatch):
    payout = await treasury.doubt(OPENING_MINOR + 50)
    proposal = await treasury.resolve("BANK_PAID", payout, loss_minor=50, method=treasury.desk.propose)
    with monkeypatch.context() as patch:
        patch.setattr(
            "nodes.gateway.services.payouts.resolutions._Page._finish", AsyncMock(side_effect=Unavailable("crash"))
        )
        assert (await treasury.accept(proposal)).can_finish
    assert ((await treasury.accept(proposal)).state, treasury.bank.gains()) == (DONE, [-OPENING_MINOR, 0])
    assert await treasury.state(payout) is PayoutState.SENT


# -- the pages of a run and of its proposal -------------------------------------

PACKAGES = "nodes.web.staff", "nodes.web.staff.money", "nodes.web.staff.oversight", "nodes.web.base"


@pytest.fixture
def visit(desk, monkeypatch):
    """Return a function that renders a page for olga, and returns its main part."""

    async def call(console, request, timeout_s=None):
        return await desk.call(desk.olga, type(request).__name__.removesuffix("Request"), request)

    async def pages(console, request, timeout_s=None):
        yield await call(console, request)

    async def visit(handler, subject_id):
        response = await handler(request, console, session, subject_id)
        return html.fromstring(response.body.decode()).cssselect("main")[0]

    monkeypatch.setattr("nodes.web.staff.money.payouts._name_periods", AsyncMock(return_value={}))
    session = SimpleNamespace(
        user="olga", role="operator", csrf_token="", is_cashier=False, call=call, pages=pages
    )
    console = MagicMock(config=MagicMock(banks=["HDFC"], currency="INR", time_zone="UTC"))
    request = MagicMock(headers={}, url=SimpleNamespace(path="/"))
    request.app.state.console, request.app.state.templates = console, load_templates(*PACKAGES)
    request.state.session = session
    return visit


@pytest.mark.slow
async def test_a_run_is_neither_offered_nor_accepted_while_a_recall_stops_it(treasury, visit):
    async def find(handler, subject_id, action):
        page = await visit(handler, subject_id)
        return bool(page.cssselect(".stopped a")), bool(page.cssselect(f"form[action$='/{action}']"))

    async def find_in_both():
        return {await find(show_proposal, proposal.id, "accept"), await find(show_run, run_id, "start")}

    proposal = await treasury.desk.propose("StartPayoutRun", run_id=await treasury.plan())
    run_id = (await treasury.call("PlanPayoutRun", bank="HDFC", actor="root")).run.id
    assert await find_in_both() == {(False, True)}
    await recall_top_up(treasury)
    assert await find_in_both() == {(True, False)}
    await treasury.call("ResolveTransfer", id=(await treasury.evidence()).entries[0].id, **WHY)
    assert await find_in_both() == {(False, True)}


async def test_the_pages_lead_from_stale_statements_to_a_form_that_hides_the_balance(treasury, visit):
    proposal = await treasury.desk.propose("StartPayoutRun", run_id=await treasury.plan())
    await treasury.forget_check()
    assert (await visit(show_evidence, "HDFC")).cssselect("#statements [name=is_checked]")
    await treasury.upload(treasury.credit(23, days_ago=5), days_ago=5)
    page = await visit(show_proposal, proposal.id)
    assert page.cssselect(".outdated a[href$='#statements']")
    assert not page.cssselect("form[action$='/accept']")
    [form] = (await visit(show_evidence, "HDFC")).cssselect("#statements form")
    assert (form.fields["day"], form.fields["balance"]) == (treasury.day(1), None)
    assert "000.23" not in html.tostring(form, encoding="unicode")
    await treasury.confirm(closing_balance_minor=10**6 + 23)
    page = await visit(show_proposal, proposal.id)
    assert "dave" in page.cssselect(".confirmed")[0].text_content()
    assert page.cssselect("form[action$='/accept']")


async def test_the_pages_offer_the_answers_to_a_correction_and_to_an_unmarked_recall(treasury, visit):
    await treasury.upload(top_up := treasury.credit(200))
    await treasury.upload(top_up | {"is_credit": False})
    correction = Correction("c" * 32, IBAN, treasury.day(1), -200, "<b>", "dave", since_date=treasury.day(3))
    await treasury.commit(save_bank_transfers((), (), [correction]))
    page = await visit(show_evidence, "HDFC")
    [form] = page.cssselect("#corrections form")
    assert (form.fields["correction"], form.cssselect("b")) == (correction.id, [])
    entry_id = page.cssselect("#reversals tbody a")[0].get("href").rpartition("/")[2]
    page = await visit(show_transfer, entry_id)
    [form] = page.forms
    assert form.fields["take_back_account"] == "alice@HDFC"
    assert form.cssselect("details[open] [name=keep_payouts]")


@pytest.mark.slow
async def test_an_abandoned_runs_proposal_asks_for_the_download_until_it_is_made(treasury, visit, monkeypatch):
    proposal = await treasury.desk.propose("StartPayoutRun", run_id=(run_id := await treasury.plan()))
    with monkeypatch.context() as patch:
        patch.setattr("nodes.gateway.services.payouts.runs._seal", AsyncMock(side_effect=Unavailable("crash")))
        assert (await treasury.accept(proposal)).can_finish
    assert not (await visit(show_proposal, proposal.id)).cssselect("#not-downloaded")
    await treasury.desk.call(treasury.desk.olga, "RejectProposal", id=proposal.id)
    assert (await visit(show_proposal, proposal.id)).cssselect("#not-downloaded")
    await treasury.call("DownloadPayoutFile", run_id=run_id, actor="root")
    assert not (await visit(show_proposal, proposal.id)).cssselect("#not-downloaded")
