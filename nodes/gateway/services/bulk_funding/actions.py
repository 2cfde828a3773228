"""The operator's action that runs a batch (`nodes.gateway.services.proposals.action`)."""

from interbank.names import split_account
from interbank.sanitize import quote
from interbank.v1 import proposal_pb2
from interbank.v1.funding_pb2 import RunBatchRequest, RunBatchResponse
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED, OUTCOME_DECLINED
from nodes.core.funding.batches import (
    PASSING_REASONS,
    Progress,
    describe_largest,
    is_final_decline,
    limit,
    shorten,
)
from nodes.core.models import Kind, Reason
from nodes.gateway.access import Access
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.bulk_funding.codec import (
    explain_payout_key,
    parse_proposed,
    parse_run,
    parse_whole_balances,
)
from nodes.gateway.services.bulk_funding.preview import (
    find_floats,
    match_batch,
    preview_batch,
    refuse_contradictions,
    refuse_lost_row_ids,
)
from nodes.gateway.services.proposals.action import DONE, Action, Description, Outcome, Scope, warn
from nodes.gateway.services.proposals.premises import Premises
from nodes.presentation.declines import explain_decline
from nodes.rpc.errors import Unavailable


async def _describe(request: RunBatchRequest, scope: Scope) -> Description:
    batch = parse_run(request, scope.access.currency)
    await match_batch(scope.engine, batch)
    refuse_contradictions(batch)
    await refuse_lost_row_ids(scope.engine, batch)
    return await _describe_rest(request, scope, needs_banks=True)


async def _describe_rest(request: RunBatchRequest, scope: Scope, *, needs_banks: bool = False) -> Description:
    """Describe the rows that would move money now, because another list may have completed the others."""
    engine, currency = scope.engine, scope.access.currency
    batch = parse_run(request, currency)
    await match_batch(engine, batch)
    rows, left = [it.row for it in batch.rows], [it.row for it in batch.rows if it.is_left]
    total, owners = batch.money(sum(row.amount_minor for row in left)), {row.account for row in left}
    accounts = next(iter(owners)) if len(owners) == 1 else f"{len(owners):,} accounts"
    details = [
        ("Deposits" if batch.kind is Kind.DEPOSIT else "Withdrawals", f"{len(left):,}"),
        ("Total", total),
        ("Largest sum", describe_largest(((row.account, row.amount_minor) for row in left), currency)),
    ]
    if cash_minor := sum(row.amount_minor for row in left if row.is_cash):
        details.append(("Paid in cash", batch.money(cash_minor)))
    if done_minor := sum(progress.row.amount_minor for progress in batch.rows if progress.is_done):
        details.append(("Completed earlier", f"{batch.money(done_minor)}, which is not moved again"))
    if whole_balances := parse_whole_balances(request):
        details.append(("Whole balances", f"{len(whole_balances):,}. Money that arrives later is not withdrawn."))
    for account in sorted(whole_balances):
        batch.mark_whole_balance(account)
    try:
        await preview_batch(engine, batch)
    except Unavailable as error:
        if needs_banks:
            raise
        batch.warnings.append(f"the accounts cannot be checked again, because {error.brief_message}")
    # The remaining errors are rows that their banks will decline, unless something changes until then.
    warnings = limit([progress.error for progress in batch.rows if progress.error]) + batch.list_warnings()
    if batch.rows_are_new:
        warnings.append("the proposer has confirmed that the rows are new, even if equal ones have been completed")
    reasons = list(dict.fromkeys(row.reason for row in rows))
    title = f"Deposit {total} into" if batch.kind is Kind.DEPOSIT else f"Withdraw {total} from"
    title += f" {accounts}" + (f": {reasons[0]}" if len(reasons) == 1 else "")
    extent = "whichever batches contain it" if batch.row_ids else "however often this batch is repeated"
    effect = f"Each row moves its money once, {extent}."
    if batch.kind is Kind.WITHDRAWAL:
        effect += " This is an uploaded list and not a window's payout, so nobody has checked what is owed."
    name = quote(request.name or request.batch.key)
    details += [("List", name), ("Effect", effect), ("Reason", shorten(reasons))]
    return Description(title if left else f"Nothing is left of the list {name}", details + warn(*warnings))


async def _read_premises(request: RunBatchRequest, engine: PaymentEngine, access: Access) -> Premises:
    """Return the cashiers in a list, because their balances are floats, and their rows count as hand-ins."""
    batch = parse_run(request, access.currency)
    return {"the set of cashiers in the list": sorted(await find_floats(engine, batch.by_account))}


async def _list_steps(
    request: RunBatchRequest, engine: PaymentEngine, proposed_after: int
) -> list[proposal_pb2.ProposalStep]:
    """Return one step for each row of a proposed batch, in the same order. See `is_final_decline`."""
    batch = parse_proposed(request.batch)
    await match_batch(engine, batch)
    names = await read_owner_names(engine, batch.by_account)

    def to_step(progress: Progress) -> proposal_pb2.ProposalStep:
        row, state, note = progress.row, proposal_pb2.STEP_STATE_LEFT, progress.error or progress.row.reason
        if progress.is_done:
            state = proposal_pb2.STEP_STATE_DONE
        elif progress.decision and not progress.error:
            why = explain_decline(progress.decision.reason)
            if is_final_decline(progress.decision, proposed_after):
                state, note = proposal_pb2.STEP_STATE_DECLINED, why[0].upper() + why[1:]
            else:
                note += f" · Last attempt: {why}"
        return proposal_pb2.ProposalStep(
            action=batch.kind.name.capitalize(),
            account=row.account,
            name=names.get(row.account, ""),
            amount_minor=row.amount_minor,
            note=note,
            state=state,
        )

    return [to_step(progress) for progress in batch.rows]


def _judge(response: RunBatchResponse) -> Outcome:
    # A declined row has ended, so only interrupted rows leave something to finish.
    results = response.results
    committed = sum(result.outcome == OUTCOME_COMMITTED for result in results)
    declined = sum(it.outcome == OUTCOME_DECLINED and Reason(it.reason) not in PASSING_REASONS for it in results)
    if left := len(results) - committed - declined:
        return proposal_pb2.PROPOSAL_STATE_UNCONFIRMED, f"{left:,} of the {len(results):,} rows were not completed"
    return DONE if committed else (proposal_pb2.PROPOSAL_STATE_REFUSED, "every row was declined")


def _summarize(request: RunBatchRequest) -> object:
    """Leave out the key and the order of the rows, which differ if a list is uploaded again."""
    batch = request.batch
    accounts, reasons = {split_account(row.account) for row in batch.rows}, {row.reason for row in batch.rows}
    total_minor = sum(row.amount_minor for row in batch.rows)
    return batch.kind, total_minor, len(accounts) if len(accounts) > 1 else accounts, len(reasons) > 1 or reasons


RUN_BATCH = Action(
    RunBatchRequest,
    subject=lambda _: "",
    describe=_describe,
    restate=_describe_rest,
    premises=_read_premises,
    effect=_summarize,
    judge=_judge,
    list_steps=_list_steps,
    explain_removed=lambda request: explain_payout_key(request.batch.key),
)
