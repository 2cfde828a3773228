"""The Settlement screen: positions, net debit caps, open debts, and the windows to close and to settle."""

from typing import Annotated, Any
from zoneinfo import ZoneInfo

from fastapi import APIRouter, Form, Path, Query, Request, Response

from interbank import ClientError, DeadlineExceeded, Unavailable
from interbank.csv_writer import Dialect
from interbank.deadlines import deadlines
from interbank.feed import STATEMENT_TIMEOUT_S
from interbank.names import is_bank_name
from interbank.v1 import operator_pb2
from interbank.v1 import settlement_pb2 as pb
from nodes.http_server.gateway import Proposed
from nodes.http_server.statements import RowPages, download_csv
from nodes.presentation.settlement import (
    ACCOUNT_COLUMNS,
    WINDOW_COLUMNS,
    Settlement,
    accounts_to_rows,
    can_record_more,
    describe_debt,
    report_to_json,
    summary_to_json,
    summary_to_row,
)
from nodes.web.base.pages import live, load_page, page, render, toast
from nodes.web.base.periods import name_window
from nodes.web.base.problems import FormError
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.staff.state import CurrentStaffConsole, StaffConsole
from nodes.wire.codec import positions_from_proto

_INTERVAL_S = 2.0
_EXPORT_PAGE_SIZE = 500

Number = Annotated[int, Path(ge=1, lt=2**63)]
Before = Annotated[int, Query(ge=0, lt=2**63)]

router = APIRouter(prefix="/settlement")


@router.get("")
async def settlement(
    request: Request, console: CurrentStaffConsole, session: CurrentSession, before: Before = 0
) -> Response:
    """Show the net debit caps, the open debts, and the settlement windows with numbers below ``before``.

    The positions may have to wait for a slow bank, so they are sent later through the live stream.
    """
    return page(request, "settlement.html.j2", **await _read_summary(console, session, before))


@router.get("/live")
async def settlement_live(
    request: Request, console: CurrentStaffConsole, session: CurrentSession, before: Before = 0
) -> Response:
    """Stream updates to the Settlement screen, including the banks' positions."""

    async def fragment() -> str:
        context = await _read_positions(console, session) | await _read_summary(console, session, before)
        return render(request, "settlement_summary.html.j2", **context)

    return await live(request, fragment, _INTERVAL_S)


async def _read_summary(console: StaffConsole, session: Session, before: int) -> dict[str, Any]:
    listed = await session.call(console, pb.ListWindowsRequest(before=before))
    return {
        "before": before,
        "standing": await session.call(console, pb.GetPositionsRequest()),
        "windows": [
            summary_to_json(each) | {"name": name_window(console.config, each)} for each in listed.windows
        ],
    }


async def _read_positions(console: StaffConsole, session: Session) -> dict[str, Any]:
    try:
        query = operator_pb2.CreateSnapshotRequest(allow_absent=True)
        snapshot = await session.call(console, query, deadlines.positions_s)
    except ClientError as error:
        return {"error": error.message}
    positions = positions_from_proto(snapshot.banks)
    return {
        "positions": Settlement("", snapshot.head.last_sequence, positions).to_json(),
        "absent": sorted(snapshot.absent_banks),
    }


@router.get("/export")
async def export_windows(
    console: CurrentStaffConsole, session: CurrentSession, dialect: Dialect = "standard"
) -> Response:
    """Download the list of all windows, newest first."""

    async def pages() -> RowPages:
        query, zone = pb.ListWindowsRequest(page_size=_EXPORT_PAGE_SIZE), ZoneInfo(console.config.time_zone)
        async for listed in session.pages(console, query):
            yield (summary_to_row(each, zone) for each in listed.windows)

    return await download_csv("windows", WINDOW_COLUMNS, pages(), dialect)


async def _read_stalls(
    console: StaffConsole, session: Session, number: int, timeout_s: float
) -> list[pb.WindowAccount]:
    """Return a window's figures for the merchants who are not cashiers, by name. Raises `ClientError`."""
    query = pb.ListWindowAccountsRequest(number=number, merchants_only=True)
    pages = session.pages(console, query, timeout_s)
    stalls = [row async for listed in pages for row in listed.accounts if row.merchant_name and not row.is_cashier]
    return sorted(stalls, key=lambda stall: stall.merchant_name.casefold())


@router.get("/{number}/export")
async def export_window(
    console: CurrentStaffConsole, session: CurrentSession, number: Number, dialect: Dialect = "standard"
) -> Response:
    """Download each account's opening balance, credits, debits and closing balance in a window."""

    async def pages() -> RowPages:
        query = pb.ListWindowAccountsRequest(number=number)
        async for listed in session.pages(console, query, STATEMENT_TIMEOUT_S):
            yield accounts_to_rows(number, listed)

    found = await session.call(console, pb.GetWindowRequest(number=number))
    suffix = "-so-far" if found.window.state == pb.WINDOW_STATE_OPEN else ""
    return await download_csv(f"window-{number}{suffix}", ACCOUNT_COLUMNS, pages(), dialect)


@router.get("/{number}")
async def window(
    request: Request, console: CurrentStaffConsole, session: CurrentSession, number: Number
) -> Response:
    """Show a window's report."""
    found = await session.call(
        console,
        pb.GetWindowRequest(number=number, include_balances=True),
        deadlines.slow_call_s,
    )
    try:
        stalls = await _read_stalls(console, session, number, deadlines.slow_call_s)
    except Unavailable, DeadlineExceeded:  # The banks must be able to settle without the stalls' figures.
        stalls = None
    report = report_to_json(found.window, found.balances) | {"name": name_window(console.config, found.window)}
    blocked = {(debt.debtor, debt.creditor): debt.error for debt in found.window.blocked_debts}
    open_debts = (debt for debt in found.window.debts if debt not in found.window.settled_debts)
    due = [debt for debt in open_debts if (debt.debtor, debt.creditor) not in blocked]
    return page(request, "settlement_window.html.j2", window=report, stalls=stalls, blocked=blocked, due=due)


@router.post("/{number}/close")
async def close(console: CurrentStaffConsole, session: CurrentSession, number: Number) -> Response:
    """Close a settlement window.

    The URL includes its number, so a repeated request cannot close the next window.
    """
    order = pb.CloseWindowRequest(number=number)
    try:
        await session.call(console, order)
    except Proposed as proposed:  # The form is in a live region, whose next update would remove the usual notice.
        return load_page(f"/proposals/{proposed.proposal.id}")
    return load_page(f"/settlement/{number}")


@router.post("/{number}/settle", dependencies=[requires_role_for(pb.SettleWindowRequest)])
async def settle(
    request: Request,
    console: CurrentStaffConsole,
    session: CurrentSession,
    number: Number,
    reference: Annotated[str, Form()] = "",
) -> Response:
    """Confirm that a window's debts were paid. It is safe to repeat."""
    order = pb.SettleWindowRequest(number=number, reference=reference)
    response = await session.call(console, order, deadlines.settlement_s)
    if remaining := "; ".join(f"{describe_debt(each)}: {each.error}" for each in response.remaining):
        if not can_record_more(response):
            return toast(request, f"not settled yet. {remaining}", status=409)
        return toast(request, f"not settled yet; send the form again to record the rest. {remaining}", status=503)
    if response.replayed and response.window.reference != reference:
        raise _already_settled("window", response.window.settled_by, response.window.reference)
    return load_page(f"/settlement/{number}")


@router.post("/{number}/debts", dependencies=[requires_role_for(pb.SettleDebtRequest)])
async def settle_debt(
    console: CurrentStaffConsole,
    session: CurrentSession,
    number: Number,
    debt: Annotated[str, Form()] = "",
    reference: Annotated[str, Form()] = "",
) -> Response:
    """Confirm that one ``debt``, written as ``DEBTOR/CREDITOR``, was paid. It is safe to repeat."""
    debtor, _, creditor = debt.partition("/")
    if not (is_bank_name(debtor) and is_bank_name(creditor)):
        raise FormError("choose the debt that has been paid", "debt")
    order = pb.SettleDebtRequest(number=number, debtor=debtor, creditor=creditor, reference=reference)
    response = await session.call(console, order, deadlines.settlement_s)
    for earlier in response.window.settlements if response.replayed else ():
        if (earlier.debtor, earlier.creditor) == (debtor, creditor) and earlier.reference != reference:
            raise _already_settled("debt", earlier.settled_by, earlier.reference)
    return load_page(f"/settlement/{number}")


def _already_settled(noun: str, actor: str, reference: str) -> FormError:
    return FormError(
        f"this {noun} was already settled by {actor}, with the reference “{reference}”. Your reference was not"
        " recorded. Reload the page to see the window as it is now",
        "reference",
    )
