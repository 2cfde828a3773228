"""The operator's action that closes debits which match no payout (`nodes.gateway.services.proposals.action`)."""

from interbank.v1.payout_pb2 import ResolveDebitsRequest
from interbank.v1.proposal_pb2 import STEP_STATE_DONE, STEP_STATE_LEFT, ProposalStep
from nodes.bank_statements.transfers import describe_state
from nodes.core.closed_loop.bank_transfers import State
from nodes.core.closed_loop.payout_resolutions import is_paid, to_words
from nodes.core.closed_loop.payouts import Payout, state_of
from nodes.core.funding.batches import shorten
from nodes.gateway.access import Access
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.payout_evidence.stops import describe_entry
from nodes.gateway.services.payouts.debits import check_explanation, read_explanation
from nodes.gateway.services.proposals.action import Action, Description, Scope, warn
from nodes.gateway.services.proposals.premises import Premises
from nodes.rpc.errors import FailedPrecondition


async def _describe(request: ResolveDebitsRequest, scope: Scope) -> Description:
    found = await read_explanation(scope.engine, request)
    await check_explanation(scope.engine, found)
    if found.is_done:
        raise FailedPrecondition("these entries have already been resolved")

    def list_amounts(payouts: list[Payout]) -> str:
        return shorten([f"{found.money(it.amount_minor)} for {it.account}" for it in payouts]) or "None"

    details = [
        ("Entries", shorten([describe_entry(entry) for entry in found.entries])),
        ("Withdrawn", list_amounts(found.parts)),
        ("Payouts recorded as paid", list_amounts(found.named)),
        ("Loss", found.money(found.loss_minor)),
        (
            "Effect",
            "The entries are closed, and no longer stop the payouts. Look up at the real bank whom they paid.",
        ),
        ("Reason", request.reason),
    ]
    if found.loss_minor:
        details += warn(
            f"{found.money(found.loss_minor)} is accepted as a LOSS. If it has reached members or stalls who still"
            " have that money in their wallets, the next run pays them AGAIN."
        )
    if paid := [payout.account for payout in found.named if is_paid(payout)]:
        details += warn(
            f"The payouts of {shorten(paid)} are already paid. Check that no other debit has paid them."
        )
    count = len(found.entries)
    subject = (
        describe_entry(found.entries[0]) if count == 1 else f"{count:,} entries ({found.money(found.total_minor)})"
    )
    loss = f", with a loss of {found.money(found.loss_minor)}" if found.loss_minor else ""
    return Description(f"Resolve {subject}{loss}", details)


async def _read_premises(request: ResolveDebitsRequest, engine: PaymentEngine, _: Access) -> Premises:
    found = await read_explanation(engine, request)
    if len(found.new_parts) < len(found.parts) or any(is_paid(it) or it.pending_resolution for it in found.named):
        return {}  # The request may have begun. It checks again that its entries are open.
    premises: dict[str, object] = {f"the payout {it.id}": state_of(it) for it in found.named}
    if any(entry.is_open for entry in found.entries):
        premises["one of the entries"] = [(it.is_open, it.payout_state, it.account) for it in found.entries]
    return premises


async def _list_steps(request: ResolveDebitsRequest, engine: PaymentEngine, _: int) -> list[ProposalStep]:
    try:
        found = await read_explanation(engine, request)
    except FailedPrecondition:  # Another request has recorded other parts.
        return []
    steps = []
    for action, payouts in ("Withdrawal", found.parts), ("Record as paid", found.named):
        for payout in payouts:
            step = ProposalStep(action=action, account=payout.account, amount_minor=payout.amount_minor)
            step.state = STEP_STATE_DONE if is_paid(payout) else STEP_STATE_LEFT
            step.note = to_words(state_of(payout)).capitalize() if payouts is found.named else ""
            steps.append(step)
    for entry in found.entries:
        step = ProposalStep(action="Close the entry", account=entry.account, amount_minor=entry.signed_minor)
        step.state = STEP_STATE_LEFT if entry.is_open else STEP_STATE_DONE
        step.note = f"{entry.booking_date} · {describe_state(entry.payout_state or State.REVERSAL)}"
        steps.append(step)
    names = await read_owner_names(engine, {step.account for step in steps})
    for step in steps:
        step.name = names[step.account]
    return steps


RESOLVE_DEBITS = Action(
    ResolveDebitsRequest,
    subject=lambda _: "",
    describe=_describe,
    subject_ids=lambda request: request.entry_ids,
    effect=lambda request: sorted(request.entry_ids),
    premises=_read_premises,
    list_steps=_list_steps,
)
