"""The Proposals screen, on which an operator accepts or rejects the changes that other operators propose.

If a proposal creates a transaction, the link to the proposal includes the transaction ID. The page can therefore
still show whether the money has moved after the proposal has been forgotten, or dropped by a recovery.
"""

from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Annotated, NamedTuple
from urllib.parse import urlencode

from fastapi import APIRouter, Path, Query, Request, Response

from interbank import NotFound, OutcomeUnknown, PaymentView, Unavailable
from interbank.deadlines import deadlines
from interbank.v1 import operator_pb2, payout_pb2
from interbank.v1 import proposal_pb2 as pb
from nodes.http_server.gateway import Proposed
from nodes.presentation.payouts import count_open
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page, page, receipt
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.staff.members.users import find_user
from nodes.web.staff.money.payouts import read_evidence

_Id = Annotated[str, Path(pattern="^[0-9a-f]{1,32}$")]
_Transaction = Annotated[str, Query(pattern="^(txn_[A-Za-z0-9_-]+)?$", max_length=200)]

router = APIRouter(prefix="/proposals")


def _link(proposal_id: str, transaction_id: str, action: str = "") -> str:
    query = f"?{urlencode({'transaction': transaction_id})}" if transaction_id else ""
    return f"/proposals/{proposal_id}{action}{query}"


async def respond_with_proposal(request: Request, proposed: Exception) -> Response:
    """Replace an operator's form with a notice that its change is waiting for a second operator."""
    assert isinstance(proposed, Proposed)
    form = await request.form()
    return receipt(request, "proposals_waiting.html.j2", proposal=proposed.proposal, form=form, link=_link)


def _is_open(proposal: pb.Proposal) -> bool:
    return proposal.state == pb.PROPOSAL_STATE_WAITING or proposal.can_finish


class StepGroup(NamedTuple):
    """The steps of a proposal that have the same action and the same state."""

    steps: list[pb.ProposalStep]
    total_minor: int


def group_steps(steps: Sequence[pb.ProposalStep], *, is_ranked: bool = False) -> list[StepGroup]:
    """Group steps so that the exceptions come first: the declined steps, and then the smallest groups.

    With ``is_ranked``, the gateway has already put the exceptions first, so the size of a group is ignored.
    """
    groups: dict[tuple[str, int], list[pb.ProposalStep]] = {}
    for step in steps:
        groups.setdefault((step.action, step.state), []).append(step)
    ordered = [*groups.values()] if is_ranked else sorted(groups.values(), key=len)
    ordered.sort(key=lambda group: group[0].state != pb.STEP_STATE_DECLINED)
    return [StepGroup(group, sum(step.amount_minor for step in group)) for group in ordered]


async def _list(console: Console, session: Session) -> tuple[pb.ListProposalsResponse, int | None]:
    """Return the proposals, and a value for ``waiting_proposals`` that is newer than the console's."""
    listed = await session.call(console, pb.ListProposalsRequest())
    waiting = sum(map(_is_open, listed.proposals))
    return listed, waiting if listed.second_approver else None


async def _read_run(console: Console, session: Session, proposal: pb.Proposal) -> dict[str, object]:
    """Return what a proposal's page says about its payout run, which can change after the proposal was made."""
    states = pb.PROPOSAL_STATE_WAITING, pb.PROPOSAL_STATE_UNCONFIRMED
    if not (proposal.payout_run_id and proposal.state in states):
        return {}
    try:
        run = (await session.call(console, payout_pb2.GetPayoutRunRequest(run_id=proposal.payout_run_id))).run
    except NotFound:  # A plan that is not started is deleted.
        return {}
    if run.state == payout_pb2.PAYOUT_RUN_STATE_PLANNED:
        return {"run": run, "found": await read_evidence(console, session, run.bank, run.id)}
    is_sealed = run.state == payout_pb2.PAYOUT_RUN_STATE_SEALED
    return {"awaits_download": is_sealed and count_open(run) > 0 and not (run.downloads or run.is_executed)}


@router.get("")
async def list_proposals(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show the waiting proposals, and the proposals that have ended within the last day."""
    listed, waiting = await _list(console, session)
    proposals = sorted(listed.proposals, key=lambda proposal: not _is_open(proposal))
    return page(request, "proposals.html.j2", listed=proposals, waiting_proposals=waiting, link=_link)


@router.get("/about", dependencies=[requires_role_for(pb.ListProposalsRequest)])
async def list_open_proposals(
    request: Request, console: CurrentConsole, session: CurrentSession, subject: Annotated[list[str], Query()]
) -> Response:
    """Return the notices with which a subject's page shows its open proposals. That page works without them."""
    proposals: Sequence[pb.Proposal] = ()
    with suppress(Unavailable, OutcomeUnknown):
        proposals = (await session.call(console, pb.ListProposalsRequest(subject_ids=subject))).proposals
    return page(request, "proposals_about.html.j2", proposals=[*filter(_is_open, proposals)], link=_link)


@router.get("/{proposal_id}")
async def show_proposal(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    proposal_id: _Id,
    transaction: _Transaction = "",
) -> Response:
    """Show the details and the result of a proposal, or whatever is still known if the proposal was dropped."""
    proposal, wanted = None, pb.GetProposalRequest(id=proposal_id)
    with suppress(NotFound):
        found = await session.call(console, wanted, deadlines.bulk_call_s)
        proposal = found.proposal
    _, waiting = await _list(console, session)
    transaction, payment = proposal.transaction_id if proposal else transaction, None
    if transaction and (proposal is None or proposal.state == pb.PROPOSAL_STATE_UNCONFIRMED):
        with suppress(NotFound):
            query = operator_pb2.TracePaymentRequest(payment_id=transaction)
            traced = await session.call(console, query, deadlines.attempt_s)
            payment = PaymentView.from_proto(traced.traces[0].payment)
    context: dict[str, object] = {"proposal": proposal, "transaction": transaction, "payment": payment}
    context |= {"waiting_proposals": waiting, "found": None, "awaits_download": False}
    if proposal:
        context |= await _read_run(console, session, proposal)
    # Replacing a lost phone locks the member out before any decision.
    name = proposal and (proposal.locked_user or proposal.invited_user)
    invited = await find_user(console, session, name) if name else None
    groups = group_steps(proposal.steps, is_ranked=bool(proposal.payout_run_id)) if proposal else []
    status = 200 if proposal else 404
    return page(
        request, "proposals_details.html.j2", status, **context, invited=invited, groups=groups, link=_link
    )


@router.post("/{proposal_id}/accept")
async def accept(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    proposal_id: _Id,
    transaction: _Transaction = "",
) -> Response:
    """Accept a waiting proposal, or finish an interrupted one. It is safe to repeat."""
    order, timeout_s = pb.AcceptProposalRequest(id=proposal_id), deadlines.bulk_call_s
    call = session.call(console, order, timeout_s)
    return await _show_result(request, call, _link(proposal_id, transaction))


@router.post("/{proposal_id}/reject")
async def reject(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    proposal_id: _Id,
    transaction: _Transaction = "",
) -> Response:
    """Reject or withdraw a waiting proposal, or abandon an interrupted one. It is safe to repeat."""
    order = pb.RejectProposalRequest(id=proposal_id)
    call = session.call(console, order, deadlines.slow_call_s)
    return await _show_result(request, call, _link(proposal_id, transaction))


async def _show_result(request: Request, call: Awaitable[object], link: str) -> Response:
    """Load the proposal's page, which explains every result, unless the gateway has not answered."""
    with errors_in_form(request, "proposals_answer.html.j2", link=link), suppress(NotFound):
        await call
    return load_page(link)
