"""The recalls between banks, and the forms with which an operator confirms or rejects an acceptance."""

from typing import Annotated

from fastapi import APIRouter, Form, Request, Response
from pydantic import BaseModel, Field

from interbank.deadlines import deadlines
from interbank.money import AMOUNT_MAX
from interbank.v1 import payment_recall_pb2 as pb
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page, page
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import CurrentConsole
from nodes.web.staff.members.users import find_user

router = APIRouter(prefix="/recalls", dependencies=[requires_role_for(pb.ListPaymentRecallsRequest)])
_ANSWER = "recalls_answer.html.j2"


@router.get("")
async def list_recalls(
    request: Request, console: CurrentConsole, session: CurrentSession, waiting: bool = False, after: str = ""
) -> Response:
    """Show a page of the recalls. ``after`` is a page token."""
    async for listed in session.pages(
        console, pb.ListPaymentRecallsRequest(waiting_only=waiting, page_token=after)
    ):
        if listed.recalls:
            break
    return page(request, "recalls.html.j2", listed=listed, waiting=waiting)


@router.get("/{recall_id}")
async def show_recall(
    request: Request, console: CurrentConsole, session: CurrentSession, recall_id: str
) -> Response:
    """Show a recall. An accepted one has the operator's forms."""
    [recall] = (await session.call(console, pb.ListPaymentRecallsRequest(recall_id=recall_id))).recalls
    return page(
        request,
        "recalls_details.html.j2",
        recall=recall,
        payer=await find_user(console, session, recall.payer_account.partition("@")[0]),
        payee=await find_user(console, session, recall.payee_account.partition("@")[0]),
    )


class _Decision(BaseModel):
    """The fields of both forms. The gateway identifies the operator from the session token."""

    amount_minor: int = Field(0, ge=0, le=AMOUNT_MAX)
    reason: str = ""


@router.post("/{recall_id}/confirm", dependencies=[requires_role_for(pb.ConfirmPaymentRecallRequest)])
async def confirm_recall(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    recall_id: str,
    form: Annotated[_Decision, Form()],
) -> Response:
    """Run the reversal of an accepted recall. It is safe to repeat."""
    order = pb.ConfirmPaymentRecallRequest(recall_id=recall_id, amount_minor=form.amount_minor, reason=form.reason)
    with errors_in_form(request, _ANSWER):
        recall = (await session.call(console, order, deadlines.attempt_s)).recall
    if recall.decline:
        return page(request, _ANSWER, 402, decline=recall.decline)
    return load_page(f"{router.prefix}/{recall.id}")


@router.post("/{recall_id}/reject", dependencies=[requires_role_for(pb.RejectPaymentRecallRequest)])
async def reject_recall(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    recall_id: str,
    form: Annotated[_Decision, Form()],
) -> Response:
    """End an accepted recall without returning any money. It is safe to repeat."""
    with errors_in_form(request, _ANSWER):
        rejected = await session.call(
            console, pb.RejectPaymentRecallRequest(recall_id=recall_id, reason=form.reason)
        )
    return load_page(f"{router.prefix}/{rejected.recall.id}")
