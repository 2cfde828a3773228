"""The operator's actions that start, finish and abandon a payout run (`nodes.gateway.services.proposals.action`).

The audit log records a proposal's details, so only its steps contain names and IBANs.
"""

from collections.abc import Sequence
from functools import partial

from interbank.money import format_money
from interbank.v1 import payout_pb2 as pb
from interbank.v1 import proposal_pb2
from nodes.core.closed_loop.payout_plans import review_order
from nodes.core.closed_loop.payouts import LeftOut, Note, Payout, PayoutRun, PayoutState, state_of
from nodes.core.funding.batches import describe_largest, shorten
from nodes.gateway.access import Access
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.payments.payout_labels import find_month
from nodes.gateway.services.payout_evidence.coverage import describe_coverage
from nodes.gateway.services.payout_evidence.stops import describe_review, read_review, require_plannable
from nodes.gateway.services.payouts.records import read_payouts, require_run
from nodes.gateway.services.payouts.runs import abandon_run, check_plan, require_started
from nodes.gateway.services.proposals.action import (
    DONE,
    Action,
    Description,
    Detail,
    Outcome,
    Scope,
    warn,
)
from nodes.gateway.services.proposals.premises import Premises
from nodes.gateway.services.reconciliation.books import Books, find_cut
from nodes.presentation.payouts import LEFT_OUT_TEXTS, NOTE_TEXTS
from nodes.rpc.errors import FailedPrecondition, NotFound

_Request = pb.StartPayoutRunRequest | pb.AbandonPayoutRunRequest


async def _describe(request: pb.StartPayoutRunRequest, scope: Scope) -> Description:
    engine = scope.engine
    run = await engine.query(partial(check_plan, request.run_id))
    # The notes say which IBANs the planner has set, and an approver must not take them for the proposer's.
    if request.actor != run.planned_by and not run.started_at_us:
        raise FailedPrecondition(f"{run.planned_by} has planned this run: plan one yourself, and propose that")
    payouts = review_order(await read_payouts(engine, run.id))
    payouts = [payout for payout in payouts if not payout.left_out] or payouts
    total = format_money(sum(payout.amount_minor for payout in payouts), run.currency)
    accounts, noun = {payout.account for payout in payouts}, "stalls" if run.window else "members"
    payees = f"{len(accounts):,} {noun}" if len(accounts) > 1 else payouts[0].account
    title = f"{'Finish paying out' if run.started_at_us else 'Pay out'} {total} to {payees}"
    source = f"One file for the account {run.debtor_iban}" if run.pain_version else "By hand, from a spreadsheet"
    details = [
        ("Run", run.id),
        ("Total", total),
        ("Largest sum", describe_largest(((it.account, it.amount_minor) for it in payouts), run.currency)),
        ("Transfers", source),
        (
            "Effect",
            "Each amount below is withdrawn once, and is then paid to the IBAN beside it. A payout is left out if"
            " its IBAN has changed, its request has ended or its money is no longer there.",
        ),
    ]
    if run.execution_date:
        details.append(("Execution date", f"{run.execution_date}, or the day of the withdrawals if that is later"))
    if run.started_at_us:  # The books need the bank, which may still be down.
        details += [("Planned by", run.planned_by), *_describe_progress(run, payouts)]
    else:
        if coverage := await engine.query(partial(require_plannable, run.bank, run.planned_at_us)):
            details.append(describe_coverage(coverage))
        review = await engine.query(partial(read_review, run.bank))
        confirmation = review.confirmation if review else ""
        is_current = request.recovery_confirmation in ("", confirmation)
        check_field("recovery_confirmation", is_current, "is outdated: load the run's page again")
        request.recovery_confirmation = confirmation
        if review:
            details += describe_review(review)
        details += await _describe_books(engine, run)
    for note in Note:
        if noted := [payout.account for payout in payouts if payout.notes & note]:
            text = f"{NOTE_TEXTS[note]}: {shorten(noted)}"
            details += [("Note", text)] if note is Note.TRANSLITERATED else warn(text)
    if run.window:
        month = await engine.query(partial(find_month, run.window))
        title += f" for {month:%B %Y}" if month else f" for window {run.window}"
    return Description(title, details)


async def _describe_abandoning(request: pb.AbandonPayoutRunRequest, scope: Scope) -> Description:
    run = await scope.engine.query(partial(require_started, request.run_id))
    details = [
        ("Run", run.id),
        ("Planned by", run.planned_by),
        *_describe_progress(run, await read_payouts(scope.engine, run.id)),
        (
            "Effect",
            "No further withdrawal is ordered. The run pays only the money that has left its accounts, including"
            " any withdrawal that was in progress at the interruption. The others wait for the next run.",
        ),
    ]
    return Description(f"Abandon the rest of a payout run for {'stalls' if run.window else 'members'}", details)


def _describe_progress(run: PayoutRun, payouts: Sequence[Payout]) -> list[Detail]:
    withdrawn_minor = sum(payout.amount_minor for payout in payouts if payout.withdrawal_id)
    left_minor = sum(payout.amount_minor for payout in payouts if state_of(payout) is PayoutState.PLANNED)
    return [
        ("Already withdrawn", format_money(withdrawn_minor, run.currency)),
        ("Left", format_money(left_minor, run.currency)),
    ]


async def _describe_books(engine: PaymentEngine, run: PayoutRun) -> list[Detail]:
    books = await Books.open(engine, await engine.query(partial(find_cut, run.bank, 0)))
    sections = (await books.add_up(await books.read_unrecorded_balances({}), None)).sections()
    if not (account := books.real.account):
        text = "No statement has been imported, so nobody has checked that the real account holds this money"
        return warn(text) if run.debtor_iban else [("Reconciliation", text)]
    amount = format_money(abs(sections.surplus_minor), run.currency)
    text = f"{amount}, with the statements up to {account.imported_through}"
    if sections.surplus_minor >= 0:
        return [("Surplus", text)]
    return [("Shortfall", text), *warn(f"{run.bank} holds {amount} less real money than it owes")]


async def _list_steps(
    request: pb.StartPayoutRunRequest, engine: PaymentEngine, _: int
) -> Sequence[proposal_pb2.ProposalStep]:
    payouts = review_order(await read_payouts(engine, request.run_id))
    names = await read_owner_names(engine, {payout.account for payout in payouts})
    return [_to_step(payout, names[payout.account]) for payout in payouts]


async def _list_abandoned(
    request: pb.AbandonPayoutRunRequest, engine: PaymentEngine, _: int
) -> Sequence[proposal_pb2.ProposalStep]:
    payouts = [
        payout
        for payout in review_order(await read_payouts(engine, request.run_id))
        if state_of(payout) is PayoutState.PLANNED or payout.left_out is LeftOut.ABANDONED
    ]
    names = await read_owner_names(engine, {payout.account for payout in payouts})
    return [
        proposal_pb2.ProposalStep(
            action="Leave out",
            account=payout.account,
            name=names[payout.account],
            amount_minor=payout.amount_minor,
            state=proposal_pb2.STEP_STATE_DONE if payout.left_out else proposal_pb2.STEP_STATE_LEFT,
        )
        for payout in payouts
    ]


def _to_step(payout: Payout, name: str) -> proposal_pb2.ProposalStep:
    states = {
        PayoutState.PLANNED: proposal_pb2.STEP_STATE_LEFT,
        PayoutState.LEFT_OUT: proposal_pb2.STEP_STATE_DECLINED,
    }
    parts = [payout.iban or ("Erased" if payout.is_erased else "No IBAN"), payout.holder]
    parts += (
        [LEFT_OUT_TEXTS[payout.left_out]] if payout.left_out else [NOTE_TEXTS[it] for it in Note(payout.notes)]
    )
    return proposal_pb2.ProposalStep(
        action="Payout" if payout.notes in (0, Note.TRANSLITERATED) else "Unusual payout",
        account=payout.account,
        name=name,
        amount_minor=payout.amount_minor,
        note=" · ".join(filter(None, parts)),
        state=states.get(state_of(payout), proposal_pb2.STEP_STATE_DONE),
    )


async def _find_run(request: _Request, engine: PaymentEngine) -> PayoutRun | None:
    try:
        return await engine.query(partial(require_run, request.run_id))
    except NotFound:  # The description and the RPC report that.
        return None


async def _is_sealed(request: _Request, scope: Scope) -> bool:
    run = await _find_run(request, scope.engine)
    return bool(run and run.sealed_at_us)


async def _abandon_rest(request: pb.StartPayoutRunRequest, engine: PaymentEngine) -> None:
    run = await _find_run(request, engine)
    if run and run.started_at_us and not run.sealed_at_us:
        await abandon_run(engine, run.id)


async def _read_premises(request: pb.StartPayoutRunRequest, engine: PaymentEngine, access: Access) -> Premises:
    """One changed payout is only left out, or any member could hold up the others by cancelling her request."""
    run = await _find_run(request, engine)
    if run is None:
        return {"the plan of this run": False}
    if run.started_at_us:
        return {}
    bank = access.registry.banks.get(run.bank)
    return {"the plan of this run": True, f"the real account of {run.bank}": bank and bank.iban}


def _name_subject(request: _Request) -> str:
    return f"the payout run {request.run_id}"


def _judge(response: pb.StartPayoutRunResponse) -> Outcome:
    if all(total.state == pb.PAYOUT_STATE_LEFT_OUT for total in response.run.totals):
        return proposal_pb2.PROPOSAL_STATE_REFUSED, "every payout was left out"
    return DONE


START_PAYOUT_RUN = Action(
    pb.StartPayoutRunRequest,
    subject=_name_subject,
    describe=_describe,
    premises=_read_premises,
    is_repeat=_is_sealed,
    judge=_judge,
    abandon=_abandon_rest,
    list_steps=_list_steps,
    annotate=lambda request: proposal_pb2.Proposal(payout_run_id=request.run_id),
)
ABANDON_PAYOUT_RUN = Action(
    pb.AbandonPayoutRunRequest,
    subject=_name_subject,
    describe=_describe_abandoning,
    is_repeat=_is_sealed,
    list_steps=_list_abandoned,
    annotate=lambda request: proposal_pb2.Proposal(payout_run_id=request.run_id),
)
