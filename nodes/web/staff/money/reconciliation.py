"""The Reconciliation screen: what a bank owes, what it holds and why they differ, and the items of each line."""

from collections.abc import AsyncIterator
from typing import Annotated, NamedTuple
from urllib.parse import urlencode
from zoneinfo import ZoneInfo

from fastapi import APIRouter, Depends, Form, Query, Request, Response

from interbank import DeadlineExceeded, FailedPrecondition, NotFound, Unavailable
from interbank.csv_writer import Dialect
from interbank.deadlines import deadlines
from interbank.v1 import reconciliation_pb2 as pb
from interbank.v1 import settlement_pb2
from nodes.http_server.problems import to_problem
from nodes.http_server.statements import RowPages, download_csv
from nodes.presentation import reconciliation as words
from nodes.presentation import signatures
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page, page
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole

_PERIODS_MAX = 36
"""Older windows are linked from their own pages."""
_ITEMS_MIN = 20
"""The gateway's pages may be short or empty, so the screen reads them until it has this many items."""

router = APIRouter(prefix="/reconciliation", dependencies=[requires_role_for(pb.GetReconciliationRequest)])


class _Choice(NamedTuple):
    """A bank, and the number of a closed window or 0 for the present."""

    bank: str
    window: int

    @property
    def query(self) -> str:
        return urlencode(self._asdict())

    def name_file(self, subject: str) -> str:
        return f"{subject}-{self.bank}-{f'window-{self.window}' if self.window else 'now'}"


async def _choose(
    console: CurrentConsole,
    bank: Annotated[str, Query(pattern="^[A-Za-z0-9_-]*$")] = "",
    window: Annotated[int, Query(ge=0, lt=2**63)] = 0,
) -> _Choice:
    return _Choice(bank=bank or next(iter(console.config.banks), ""), window=window)


_Chosen = Annotated[_Choice, Depends(_choose)]


async def _read_report(console: Console, session: Session, choice: _Choice) -> words.Report:
    query = pb.GetReconciliationRequest(bank=choice.bank, window=choice.window)
    figures = await session.call(console, query, deadlines.slow_call_s)
    window = None
    if choice.window:
        number = settlement_pb2.GetWindowRequest(number=choice.window)
        window = (await session.call(console, number)).window
    return words.Report(figures, words.name_period(window, ZoneInfo(console.config.time_zone), figures.last_date))


def _read_items(
    console: Console, session: Session, choice: _Choice, line: str, after: str = ""
) -> AsyncIterator[pb.ListReconciliationItemsResponse]:
    if line not in words.LINES:
        raise NotFound("a reconciliation has no such line")
    query = pb.ListReconciliationItemsRequest(
        bank=choice.bank, window=choice.window, line=words.line_code(line), page_token=after
    )
    return session.pages(console, query, deadlines.slow_call_s)


@router.get("")
async def show_reconciliation(
    request: Request, console: CurrentConsole, session: CurrentSession, choice: _Chosen
) -> Response:
    """Show the page that the treasurer signs. If it cannot be made, she can still choose another."""
    query, zone = settlement_pb2.ListWindowsRequest(page_size=_PERIODS_MAX), ZoneInfo(console.config.time_zone)
    listed = await session.call(console, query)
    closed = [window for window in listed.windows if window.HasField("closed_at") and not window.is_recovered]
    periods = {window.number if window else 0: words.name_period(window, zone) for window in (None, *closed)}
    context: dict[str, object] = {"choice": choice, "periods": periods, "banks": console.config.banks}
    try:
        report = await _read_report(console, session, choice)
        drawers = []
        if not choice.window:
            pages = _read_items(console, session, choice, "cash_in_drawers")
            drawers = [item async for found in pages for item in found.items]
    except (Unavailable, DeadlineExceeded, FailedPrecondition) as error:
        problem = to_problem(error)
        return page(request, "reconciliation.html.j2", problem.status, problem=problem, **context)
    periods[choice.window] = report.period
    banks = sorted({*console.config.banks, *report.figures.banks})
    context |= {"report": report, "drawers": drawers, "banks": banks, "signatures": signatures}
    return page(request, "reconciliation.html.j2", 200, **context)


@router.post("/sign", dependencies=[requires_role_for(pb.SignReconciliationRequest)])
async def sign(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    choice: _Chosen,
    *,
    fingerprint: Annotated[str, Form()],
    allow_unresolved: Annotated[bool, Form()] = False,
) -> Response:
    """Sign the figures that the page has shown. It is safe to repeat."""
    order = pb.SignReconciliationRequest(
        bank=choice.bank, window=choice.window, fingerprint=fingerprint, allow_unresolved=allow_unresolved
    )
    with errors_in_form(request, "reconciliation_answer.html.j2", choice=choice):
        response = await session.call(console, order, deadlines.slow_call_s)
    if response.replayed:
        signed = signatures.describe_signature(response.reconciliation.signature)
        return page(request, "reconciliation_answer.html.j2", 200, choice=choice, signed=signed)
    return load_page(f"/reconciliation?{choice.query}")


@router.get("/export")
async def export_lines(
    console: CurrentConsole, session: CurrentSession, choice: _Chosen, dialect: Dialect = "standard"
) -> Response:
    """Download the lines and the totals."""

    async def pages() -> RowPages:
        yield (await _read_report(console, session, choice)).to_rows()

    return await download_csv(choice.name_file("reconciliation"), words.LINE_COLUMNS, pages(), dialect)


@router.get("/{line}")
async def show_items(
    request: Request, console: CurrentConsole, session: CurrentSession, choice: _Chosen, line: str, after: str = ""
) -> Response:
    """Show a page of a line's items. ``after`` is a page token."""
    items: list[pb.ReconciliationItem] = []
    async for listed in _read_items(console, session, choice, line, after):
        items += listed.items
        if len(items) >= _ITEMS_MIN:
            break
    context = {"choice": choice, "line": line, "items": items, "next_page_token": listed.next_page_token}
    report = await _read_report(console, session, choice)
    changes = signatures.list_changes(report)
    return page(
        request, "reconciliation_items.html.j2", 200, report=report, words=words, changes=changes, **context
    )


@router.get("/{line}/export")
async def export_items(
    console: CurrentConsole, session: CurrentSession, choice: _Chosen, line: str, dialect: Dialect = "standard"
) -> Response:
    """Download all items of a line."""
    pages = (words.items_to_rows(listed) async for listed in _read_items(console, session, choice, line))
    return await download_csv(choice.name_file(line), words.ITEM_COLUMNS, pages, dialect)
