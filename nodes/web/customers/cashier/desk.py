"""The cash desk: the screen from which a cashier starts top-ups, with the cash that should be in her drawer.

A top-up is an ordinary transfer from the cashier's float, which the approval page confirms (`approval`). The
drawer therefore holds what the float has paid out, less what the float has received, since the cash was last
handed in. A cookie records that time, as a till's cookie records the start of its shift.
"""

from contextlib import suppress
from datetime import datetime, time
from typing import Any
from zoneinfo import ZoneInfo

from fastapi import APIRouter, Request, Response
from google.protobuf.timestamp_pb2 import Timestamp

from interbank import OutcomeUnknown, ResourceExhausted, Unavailable
from interbank.v1 import feed_pb2 as pb
from nodes.common.clock import clock
from nodes.web.base import cookie_jar
from nodes.web.base.pages import load_page, page
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole

router = APIRouter(prefix="/account/desk", dependencies=[requires_role_for("CheckoutService/Approve")])


@router.get("")
async def show(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show the cash desk. The first visit stores the day's start, so that midnight does not reset the drawer."""
    since_us = _counted_since_us(request, console, session)
    response = page(request, "desk.html.j2", **await _read_drawer(console, session, since_us))
    return _count_from(request, response, session, since_us)


@router.get("/drawer")
async def show_drawer(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Return the drawer's fragment. The screen polls it, because a camera opens each top-up in another tab."""
    since_us = _counted_since_us(request, console, session)
    return page(request, "desk_drawer.html.j2", **await _read_drawer(console, session, since_us))


@router.post("/hand-in")
async def hand_in(request: Request, session: CurrentSession) -> Response:
    """Count the drawer from now on."""
    return _count_from(request, load_page(router.prefix), session, clock.now_us())


def is_desk(request: Request, session: Session) -> bool:
    """Return whether the user is a cashier who has opened the cash desk in this browser."""
    return session.is_cashier and bool(cookie_jar.get_cookie(request, _cookie_name(session)))


async def _read_drawer(console: Console, session: Session, since_us: int) -> dict[str, Any]:
    """Return the context of the drawer's fragment. ``cash_minor`` is None if the gateway cannot be asked."""
    (since := Timestamp()).FromMicroseconds(since_us)
    cash_minor = None
    with suppress(Unavailable, OutcomeUnknown, ResourceExhausted):
        query = pb.GetDailySalesRequest(start_time=since)
        totals = await session.call(console, lambda gateway: gateway.feed.GetDailySales, query)
        taken_minor = int(totals.paid_out.amount_minor) - int(totals.returned.amount_minor)
        cash_minor = taken_minor - int(totals.sales.amount_minor) + int(totals.refunds.amount_minor)
    return {"since": since, "cash_minor": cash_minor}


def _counted_since_us(request: Request, console: Console, session: Session) -> int:
    stored = cookie_jar.get_cookie(request, _cookie_name(session))
    if stored.isdecimal():
        return int(stored[:16])
    now = datetime.fromtimestamp(clock.now_s(), ZoneInfo(console.config.time_zone))
    return int(datetime.combine(now, time(), now.tzinfo).timestamp()) * 1_000_000


def _count_from(request: Request, response: Response, session: Session, since_us: int) -> Response:
    cookie_jar.start_flow(request, response, _cookie_name(session), str(since_us), cookie_jar.LIFETIME_S_MAX)
    return response


def _cookie_name(session: Session) -> str:
    return cookie_jar.flow_cookie_name("desk", session.user)
