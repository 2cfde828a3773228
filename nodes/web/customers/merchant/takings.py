"""The Takings screen, on which a merchant sees what each till took in a period, and finds a sale."""

from contextlib import suppress
from datetime import date, datetime, time, timedelta
from typing import Annotated
from zoneinfo import ZoneInfo

from fastapi import APIRouter, Query, Request, Response
from pydantic import BaseModel

from interbank import InvalidArgument, OutcomeUnknown, ResourceExhausted, Unavailable
from interbank.deadlines import deadlines
from interbank.models import Page
from interbank.v1.feed_pb2 import GetDailySalesRequest
from interbank.v1.payment_pb2 import ListPaymentsRequest
from nodes.common.clock import clock
from nodes.core.short_references import parse_short_reference
from nodes.web.base.i18n import _
from nodes.web.base.pages import page
from nodes.web.base.problems import FormError
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.customers.wallet.account import Day

_FIELD_FORMAT = "%Y-%m-%dT%H:%M"
"""The value of an ``<input type="datetime-local">``."""
_NO_ANSWER = Unavailable, OutcomeUnknown, ResourceExhausted

router = APIRouter(prefix="/account/takings", dependencies=[requires_role_for(GetDailySalesRequest)])


@router.get("")
async def takings(
    request: Request, console: CurrentConsole, session: CurrentSession, start: str = "", end: str = ""
) -> Response:
    """Show the takings from ``start`` until before ``end``, which are local times. The default is today."""
    days = _recent_days(console)
    start, end = (start, end) if start or end else days["today"]
    totals, status = None, 200
    problem: Exception | None = None
    try:
        query = _parse_period(start, end, ZoneInfo(console.config.time_zone))
        totals = await session.call(console, query, deadlines.slow_call_s)
    except InvalidArgument as error:
        problem, status = error, 400
    except _NO_ANSWER:
        problem, status = FormError(_("The takings are not available yet. Try again in a few seconds.")), 503
    return page(request, "takings.html.j2", status, days=days, period=(start, end), totals=totals, problem=problem)


@router.get("/today")
async def takings_today(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Return the figure on a merchant's home page. It is loaded separately, so that it cannot delay the page."""
    totals = None
    with suppress(*_NO_ANSWER):
        totals = await session.call(console, GetDailySalesRequest())
    return page(request, "account_sales.html.j2", totals=totals)


class _Search(BaseModel):
    """``day`` is in the cluster's time zone, and ``after`` continues an earlier search."""

    q: str = ""
    day: Day = None
    after: str = ""


@router.get("/search")
async def find_sale(
    request: Request, console: CurrentConsole, session: CurrentSession, search: Annotated[_Search, Query()]
) -> Response:
    """Show the newest sales with a reference or a payer's name."""
    text, day, after = search.q.strip(), search.day, search.after
    if not text:
        return page(request, "takings_search.html.j2", text="", day=day)
    query = ListPaymentsRequest(
        sale_search=text, page_token=after, include_merchant_names=True, include_person_names=True
    )
    if day:
        midnight = datetime.combine(day, time(), ZoneInfo(console.config.time_zone))
        query.filter.decided_from.FromDatetime(midnight)
        query.filter.decided_before.FromDatetime(midnight + timedelta(days=1))
    try:
        found = await session.call(console, query, deadlines.attempt_s)
    except InvalidArgument as error:
        return page(request, "takings_search.html.j2", 400, text=text, day=day, error=error)
    return page(
        request,
        "takings_search.html.j2",
        text=text,
        day=day,
        after=after,
        found=Page.from_proto(found),
        has_namesakes=bool(found.person_names) and not parse_short_reference(text),
        names={**found.merchant_names, **found.person_names},
        back_to=found.searched_back_to if found.HasField("searched_back_to") else None,
    )


def _recent_days(console: Console) -> dict[str, tuple[str, str]]:
    """Return the values of the form's two fields for today and for yesterday."""
    today = datetime.fromtimestamp(clock.now_s(), ZoneInfo(console.config.time_zone)).date()

    def midnight(days_ahead: int) -> str:
        return datetime.combine(today + timedelta(days=days_ahead), time()).strftime(_FIELD_FORMAT)

    return {"today": (midnight(0), midnight(1)), "yesterday": (midnight(-1), midnight(0))}


def _parse_period(start: str, end: str, zone: ZoneInfo) -> GetDailySalesRequest:
    """Return the query for the form's two fields. Raises `FormError`."""
    start_s, end_s = _parse_time("start", start, zone), _parse_time("end", end, zone)
    if end_s <= start_s:
        raise FormError(
            _("The end must be after the start. If you close after midnight, choose the next day"), "end"
        )
    query = GetDailySalesRequest()
    query.start_time.FromSeconds(start_s)
    query.end_time.FromSeconds(end_s)
    return query


def _parse_time(field: str, text: str, zone: ZoneInfo) -> int:
    """Return a local time in Unix seconds. If the clocks repeat that time, its first occurrence counts."""
    with suppress(ValueError):
        local = datetime.strptime(text, _FIELD_FORMAT).replace(tzinfo=zone)
        if date(1970, 1, 1) < local.date() < date(8999, 1, 1):
            return int(local.timestamp())
    raise FormError(_("Enter a valid date and time for both the start and the end"), field)
