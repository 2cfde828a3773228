"""The cash desk: the screen from which a cashier starts top-ups, with the cash that should be in her drawer.

A top-up is an ordinary transfer from the cashier's float, which the approval page confirms (`approval`). A
payout of cash is a sale to her float, for which the sale screen has other words (`merchant.sale`). The
gateway calculates the drawer, so the office and each of the cashier's devices show the same figure.
"""

from collections.abc import Sequence
from contextlib import suppress
from urllib.parse import urlencode

from fastapi import APIRouter, Request, Response

from interbank import NotFound, OutcomeUnknown, ResourceExhausted, Unavailable
from interbank.v1 import cash_pb2 as pb
from interbank.v1 import checkout_pb2, payment_pb2
from nodes.web.base.i18n import _
from nodes.web.base.links import read_account
from nodes.web.base.pages import page, redirect
from nodes.web.base.problems import FormError, localize
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole

router = APIRouter(prefix="/account/desk", dependencies=[requires_role_for(checkout_pb2.ApproveRequest)])


@router.get("")
async def show(request: Request, console: CurrentConsole, session: CurrentSession, payee: str = "") -> Response:
    """Show the cash desk, or lead to the top-up of ``payee`` if that is the account of a member."""
    problem = None
    if payee:
        try:
            return redirect(f"/send?{urlencode({'payee': await _find_member(console, session, payee)})}")
        except (FormError, Unavailable, OutcomeUnknown, ResourceExhausted) as error:
            problem = localize(error)
    drawers = await _read_drawers(console, session)
    status = problem.status if problem else 200
    return page(request, "desk.html.j2", status, drawers=drawers, payee=payee, problem=problem)


async def _find_member(console: Console, session: Session, text: str) -> str:
    """Return the account that the cashier has typed. Raises `FormError` unless it belongs to another member."""
    found = payment_pb2.LookUpPayeeResponse()
    if account := read_account(text, console.config):
        if account[0] == session.user:
            raise FormError(_("This is your own account. Enter the account of a member"), "payee")
        with suppress(NotFound):
            found = await session.call(console, payment_pb2.LookUpPayeeRequest(account="@".join(account)))
    if found.kind == payment_pb2.PAYEE_KIND_MERCHANT:
        raise FormError(_("This account belongs to a stall or a cashier, and not to a member"), "payee")
    if found.kind != payment_pb2.PAYEE_KIND_PERSON:
        message = _(
            "There is no such member. Enter the account that is shown with the code, not a name or a number"
        )
        raise FormError(message, "payee")
    return found.account


@router.get("/drawer")
async def show_drawer(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Return the drawer's fragment. The screen polls it, because a camera opens each top-up in another tab."""
    return page(request, "desk_drawer.html.j2", drawers=await _read_drawers(console, session))


async def _read_drawers(console: Console, session: Session) -> Sequence[pb.Drawer]:
    """Return the drawer of each of the cashier's accounts, or none if the gateway or a bank cannot be asked."""
    with suppress(Unavailable, OutcomeUnknown, ResourceExhausted):
        listed = await session.call(console, pb.ListDrawersRequest())
        if not listed.unavailable_banks:
            return [*listed.drawers]
    return []
