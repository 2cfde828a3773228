"""The cash desk: the screen from which a cashier starts top-ups, with the cash that should be in her drawer.

A top-up is an ordinary transfer from the cashier's float, which the approval page confirms (`approval`). The
gateway calculates the drawer, so the office and each of the cashier's devices show the same figure.
"""

from collections.abc import Sequence
from contextlib import suppress

from fastapi import APIRouter, Request, Response

from interbank import OutcomeUnknown, ResourceExhausted, Unavailable
from interbank.v1 import cash_pb2 as pb
from interbank.v1 import checkout_pb2
from nodes.web.base.pages import page
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole

router = APIRouter(prefix="/account/desk", dependencies=[requires_role_for(checkout_pb2.ApproveRequest)])


@router.get("")
async def show(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show the cash desk."""
    return page(request, "desk.html.j2", drawers=await _read_drawers(console, session))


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
