"""The Payouts screen, on which a member asks for her balance, and she or a stall sees what has been sent."""

from contextlib import suppress
from datetime import date, datetime, time
from typing import Annotated
from zoneinfo import ZoneInfo

from fastapi import APIRouter, Form, Request, Response

from interbank import InvalidArgument, OutcomeUnknown, ResourceExhausted, Unavailable
from interbank.v1 import payment_pb2
from interbank.v1 import payout_pb2 as pb
from nodes.web.base.formats import format_time
from nodes.web.base.i18n import N_, _
from nodes.web.base.pages import load_page, page
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole

_Field = Annotated[str, Form()]
_STATES = {
    pb.PAYOUT_STATE_OWED: N_("Waiting to be sent"),
    pb.PAYOUT_STATE_OPEN: N_("On its way"),
    pb.PAYOUT_STATE_SENT: N_("Sent"),
    pb.PAYOUT_STATE_RETURNED: N_("Came back. The staff will return the money to you"),
    pb.PAYOUT_STATE_PUT_BACK: N_("Did not arrive. The money is in your wallet again"),
    pb.PAYOUT_STATE_PAID_BY_HAND: N_("Paid to you by the staff"),
}
_OTHER_STATE = N_("The staff are checking this payout")

router = APIRouter(prefix="/account/payout", dependencies=[requires_role_for(pb.RequestPayoutRequest)])


async def _read_status(console: Console, session: Session) -> pb.GetPayoutStatusResponse:
    query = pb.GetPayoutStatusRequest()
    return await session.call(console, query)


async def find_status(console: Console, session: Session) -> pb.GetPayoutStatusResponse:
    """Return a customer's destination and payouts for the home page, or nothing if the gateway is too busy."""
    with suppress(Unavailable, OutcomeUnknown, ResourceExhausted):
        return await _read_status(console, session)
    return pb.GetPayoutStatusResponse()


@router.get("")
async def show_payouts(
    request: Request, console: CurrentConsole, session: CurrentSession, too_late: bool = False
) -> Response:
    """Show the open request or the form for one, and the latest payouts. ``too_late`` follows a cancellation."""
    status = await _read_status(console, session)
    query = payment_pb2.GetBalanceRequest(include_top_up_instructions=True, include_display_name=True)
    funds = await session.call(console, query)
    # Only an account whose money the operator holds in a real account has an IBAN for top-ups.
    offered = {each.account for each in funds.top_up_instructions if each.iban}
    zone = ZoneInfo(console.config.time_zone)
    return page(
        request,
        "payout.html.j2",
        payout_status=status,
        is_too_late=too_late,
        payouts=[(payout, _describe_state(payout, zone)) for payout in status.payouts],
        balances=[balance for balance in funds.balances if balance.account in offered],
        funds=funds,
    )


def _describe_state(payout: pb.Payout, zone: ZoneInfo) -> str:
    if payout.state == pb.PAYOUT_STATE_SENT and payout.sent_date:
        day = datetime.combine(date.fromisoformat(payout.sent_date), time(), zone)
        return _("Sent on %(date)s") % {"date": format_time(day, "%-d %b %Y")}
    return _(_STATES.get(payout.state, _OTHER_STATE))


@router.post("")
async def request_payout(  # noqa: PLR0913
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    *,
    iban: _Field = "",
    holder: _Field = "",
    bank: _Field = "",
    password: _Field = "",
) -> Response:
    """Ask for the member's balance. The gateway requires her password or her passkey."""
    order = pb.RequestPayoutRequest(iban=iban, holder=holder, bank=bank, password=password)
    try:
        await session.call(console, order)
    except InvalidArgument as error:
        return page(request, "payout_answer.html.j2", 400, problem=error)
    return load_page(router.prefix)


@router.post("/cancel")
async def cancel_request(console: CurrentConsole, session: CurrentSession) -> Response:
    """Withdraw the member's open request."""
    order = pb.CancelPayoutRequestRequest()
    result = await session.call(console, order)
    return load_page(f"{router.prefix}?too_late=true" if result.is_too_late else router.prefix)
