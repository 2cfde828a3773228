"""The screen on which staff mark the deposits and withdrawals that a recovery has rescued as cash again."""

from typing import Annotated

from fastapi import APIRouter, Form, Request, Response
from pydantic import BaseModel

from interbank import InvalidArgument
from interbank.deadlines import deadlines
from interbank.v1 import cash_pb2 as pb
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page, page
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import CurrentConsole

router = APIRouter(prefix="/drawers/rescued", dependencies=[requires_role_for(pb.ListRescuedRequest)])


@router.get("")
async def list_rescued(
    request: Request, console: CurrentConsole, session: CurrentSession, after: str = ""
) -> Response:
    """Show a page of the rescued transactions. ``after`` is a page token."""
    async for listed in session.pages(console, pb.ListRescuedRequest(page_token=after), deadlines.slow_call_s):
        if listed.transactions:
            break
    return page(request, "drawers_rescued.html.j2", listed=listed, after=after)


class _Marks(BaseModel):
    id: list[str] = []
    is_cash: bool = True
    reason: str = ""
    after: int = 0


@router.post("", dependencies=[requires_role_for(pb.MarkCashRequest)])
async def mark_cash(
    request: Request, console: CurrentConsole, session: CurrentSession, marks: Annotated[_Marks, Form()]
) -> Response:
    """Set or remove the marks of the ticked transactions. It is safe to repeat."""
    with errors_in_form(request, "accounts_answer.html.j2", payment_id=""):
        if not marks.id:
            raise InvalidArgument("tick at least one transaction")
        change = pb.MarkCashRequest(transaction_ids=marks.id, is_cash=marks.is_cash, reason=marks.reason)
        await session.call(console, change, deadlines.slow_call_s)
    return load_page(f"{router.prefix}?after={marks.after}" if marks.after else router.prefix)
