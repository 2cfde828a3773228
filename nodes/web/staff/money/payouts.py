"""The Payouts screen, on which operators plan payout runs, download their files and resolve their payouts.

The gateway decides who is paid and what may be done (`nodes.gateway.services.payouts`). The forms work without
JavaScript, and the form that downloads a file must, because htmx cannot save a response.
"""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Annotated, NamedTuple
from zoneinfo import ZoneInfo

from fastapi import APIRouter, Form, Path, Query, Request, Response

from interbank import ClientError, FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated
from interbank.csv_writer import Dialect
from interbank.deadlines import deadlines
from interbank.v1 import payout_pb2 as pb
from interbank.v1 import proposal_pb2, settlement_pb2
from nodes.common.clock import clock
from nodes.core.closed_loop.payouts import due_at_us
from nodes.core.closed_loop.reconciliation import PAYOUT_OPEN_US_MAX
from nodes.http_server.gateway import PasskeyPrompt
from nodes.http_server.problems import to_problem
from nodes.http_server.statements import RowPages, download_csv
from nodes.presentation import payout_spreadsheet
from nodes.presentation import payouts as words
from nodes.presentation.payout_evidence import NO_ORDER_WAITS
from nodes.presentation.reconciliation import name_period
from nodes.web.base.amounts import read_amount
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page, page
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole

_PERIODS_MAX = 36
"""Older windows are paid out from their own pages."""
_UNSETTLED = pb.PAYOUT_STATE_IN_DOUBT, pb.PAYOUT_STATE_RETURNED, pb.PAYOUT_STATE_OPEN, pb.PAYOUT_STATE_OWED
"""The states that may need attention, the most urgent first."""

_RunId = Annotated[str, Path(pattern="^[A-Za-z0-9_-]{1,64}$")]
_Bank = Annotated[str, Query(pattern="^[A-Za-z0-9_-]*$")]
_Window = Annotated[int, Query(ge=0, lt=2**63)]

router = APIRouter()


class _Group(NamedTuple):
    """The payouts that are in one state."""

    state: int
    payouts: list[pb.Payout]


def _group(payouts: Iterable[pb.Payout]) -> list[_Group]:
    """Group payouts by state, the most urgent first. Within a group, the unusual payouts come first."""
    groups: dict[int, list[pb.Payout]] = {state: [] for state in _UNSETTLED}
    for payout in sorted(payouts, key=lambda payout: (not payout.notes, payout.name.casefold(), payout.account)):
        groups.setdefault(payout.state, []).append(payout)
    ordered = sorted(groups.items(), key=lambda group: group[0] == pb.PAYOUT_STATE_LEFT_OUT)
    return [_Group(state, members) for state, members in ordered if members]


def _needs_attention(execution_dates: Mapping[str, str], payout: pb.Payout) -> bool:
    due_us = due_at_us(payout.withdrawn_at.ToMicroseconds(), execution_dates.get(payout.run_id, ""))
    is_recent = clock.now_us() - due_us <= PAYOUT_OPEN_US_MAX
    return not (payout.state == pb.PAYOUT_STATE_OPEN and is_recent)


async def _list_payouts(console: Console, session: Session, query: pb.ListPayoutsRequest) -> list[pb.Payout]:
    payouts: list[pb.Payout] = []
    async for listed in session.pages(console, query, deadlines.slow_call_s):
        payouts += listed.payouts
    return payouts


async def _get_run(console: Console, session: Session, run_id: str) -> pb.PayoutRun:
    query = pb.GetPayoutRunRequest(run_id=run_id)
    return (await session.call(console, query)).run


async def _preview(console: Console, session: Session, bank: str, window: int) -> pb.PreviewPayoutRunResponse:
    query = pb.PreviewPayoutRunRequest(bank=bank, window=window)
    return await session.call(console, query, deadlines.slow_call_s)


async def read_evidence(
    console: Console, session: Session, bank: str, run_id: str = ""
) -> pb.GetPayoutEvidenceResponse:
    """Return what stops a run of a bank, by default a new one. Raises `ClientError`."""
    query = pb.GetPayoutEvidenceRequest(bank=bank, run_id=run_id)
    return await session.call(console, query, deadlines.slow_call_s)


async def _list_proposals(console: Console, session: Session) -> proposal_pb2.ListProposalsResponse:
    query = proposal_pb2.ListProposalsRequest()
    return await session.call(console, query)


def _open_by_run(listed: proposal_pb2.ListProposalsResponse) -> dict[str, proposal_pb2.Proposal]:
    """Return the proposals that are waiting or running, or that can be finished, by the ID of their run."""
    states = proposal_pb2.PROPOSAL_STATE_WAITING, proposal_pb2.PROPOSAL_STATE_RUNNING
    return {
        proposal.payout_run_id: proposal
        for proposal in listed.proposals
        if proposal.payout_run_id and (proposal.state in states or proposal.can_finish)
    }


async def _name_periods(console: Console, session: Session) -> dict[int, str]:
    """Return the names of the latest closed windows by their numbers, newest first."""
    query, zone = settlement_pb2.ListWindowsRequest(page_size=_PERIODS_MAX), ZoneInfo(console.config.time_zone)
    listed = await session.call(console, query)
    return {window.number: name_period(window, zone) for window in listed.windows if window.HasField("closed_at")}


@router.get("/payouts")
async def show_payouts(
    request: Request, console: CurrentConsole, session: CurrentSession, after: str = ""
) -> Response:
    """Show what needs attention, who is waiting to be paid, and a page of the runs. ``after`` is a page token."""
    query = pb.ListPayoutRunsRequest(page_token=after)
    listed = await session.call(console, query)
    unsettled = await _list_payouts(console, session, pb.ListPayoutsRequest(states=_UNSETTLED))
    requests: dict[str, pb.PreviewPayoutRunResponse | None] = {}
    for bank in console.config.banks:
        try:
            requests[bank] = await _preview(console, session, bank, 0)
        except Unauthenticated, PermissionDenied:
            raise
        except ClientError:  # The other banks and the runs are still of use, and the preview's page says why.
            requests[bank] = None
    needs_attention = partial(_needs_attention, {run.id: run.execution_date for run in listed.runs})
    context: dict[str, object] = {"listed": listed, "groups": _group(filter(needs_attention, unsettled))}
    context |= {"requests": requests, "periods": await _name_periods(console, session)}
    context["evidence_by_bank"] = {
        bank: await read_evidence(console, session, bank) for bank in console.config.banks
    }
    proposals = _open_by_run(await _list_proposals(console, session))
    return page(request, "payouts.html.j2", 200, open_proposals=proposals, words=words, **context)


@router.get("/payouts/new")
async def show_preview(
    request: Request, console: CurrentConsole, session: CurrentSession, bank: _Bank = "", window: _Window = 0
) -> Response:
    """Show whom a run would pay, and whom it would leave out. The window 0 stands for the members."""
    bank = bank or next(iter(console.config.banks), "")
    context: dict[str, object] = {"bank": bank, "window": window, "words": words}
    context["periods"] = await _name_periods(console, session)
    try:
        preview = await _preview(console, session, bank, window)
    except Unauthenticated, PermissionDenied:
        raise
    except ClientError as error:
        problem = to_problem(error)
        return page(request, "payouts_preview.html.j2", problem.status, problem=problem, **context)
    proposals = await _list_proposals(console, session)
    context |= {"run": preview.run, "groups": _group(preview.payouts), "open_proposals": _open_by_run(proposals)}
    context |= {"found": await read_evidence(console, session, bank), "waiting": preview.waiting}
    return page(request, "payouts_preview.html.j2", 200, needs_approval=proposals.second_approver, **context)


@router.post("/payouts/new", dependencies=[requires_role_for(pb.PlanPayoutRunRequest)])
async def plan_run(  # noqa: PLR0913, PLR0917 - the fields of the form
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    excluded: Annotated[list[str], Form(default_factory=list)],
    execution_date: Annotated[str, Form()] = "",
    bank: _Bank = "",
    window: _Window = 0,
) -> Response:
    """Plan a run, and propose it.

    A plan can differ from its preview. Without a second approver, nobody else would read it, so the operator gets
    the run's page, and starts it there.
    """
    with errors_in_form(request, "payouts_answer.html.j2", bank=bank):
        order = pb.PlanPayoutRunRequest(
            bank=bank, window=window, excluded_accounts=excluded, execution_date=execution_date
        )
        planned = await session.call(console, order, deadlines.slow_call_s)
        if not (await _list_proposals(console, session)).second_approver:
            return load_page(f"/payouts/{planned.run.id}")
        try:
            return await _start(console, session, planned.run.id)
        except PasskeyPrompt as prompt:  # The passkey confirms this run's ID, so the repeat must not plan another.
            raise PasskeyPrompt(prompt.ceremony, prompt.options, f"/payouts/{planned.run.id}/start") from None


@router.post("/payouts/resolve", dependencies=[requires_role_for(pb.ResolvePayoutsRequest)])
async def resolve_payouts(  # noqa: PLR0913, PLR0917 - the fields of the form
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    payout: Annotated[list[str], Form(default_factory=list)],
    unrelated_debit: Annotated[list[str], Form(default_factory=list)],
    whole_run: Annotated[str, Form()] = "",
    resolution: Annotated[str, Form()] = "",
    loss: Annotated[str, Form()] = "",
    reason: Annotated[str, Form()] = "",
) -> Response:
    """Resolve the ticked payouts, or all of the run ``whole_run``. It is safe to repeat."""
    with errors_in_form(request, "payouts_answer.html.j2", unrelated_debits=unrelated_debit):
        name = f"PAYOUT_RESOLUTION_{resolution.removesuffix('_in_cash').upper()}"
        if not (payout or whole_run) or name not in pb.PayoutResolution.keys():  # noqa: SIM118 - not a dict
            raise InvalidArgument("tick at least one payout, and choose what has become of it")
        loss_minor = read_amount(loss, console.config.currency, "loss", may_be_zero=True) if loss else 0
        order = pb.ResolvePayoutsRequest(
            payout_ids=() if whole_run else payout,
            run_id=whole_run,
            resolution=pb.PayoutResolution.Value(name),
            loss_minor=loss_minor,
            unrelated_debit_ids=unrelated_debit,
            reason=reason,
        )
        order.is_cash = resolution.endswith("_in_cash")
        resolved = await session.call(console, order, deadlines.slow_call_s)
        run_ids = {payout.run_id for payout in resolved.payouts}
        return load_page(f"/payouts/{run_ids.pop()}".rstrip("/") if len(run_ids) == 1 else "/payouts")


async def _render_run(
    request: Request, console: Console, session: Session, run_id: str, status: int = 200, **context: object
) -> Response:
    run, proposals = await _get_run(console, session, run_id), await _list_proposals(console, session)
    payouts = await _list_payouts(console, session, pb.ListPayoutsRequest(run_id=run_id))
    context |= {"run": run, "groups": _group(payouts), "periods": await _name_periods(console, session)}
    context |= {"proposal": _open_by_run(proposals).get(run_id), "needs_approval": proposals.second_approver}
    is_waiting = run.state == pb.PAYOUT_RUN_STATE_PLANNED or (words.count_open(run) and not run.is_executed)
    context["found"] = (
        await read_evidence(console, session, run.bank, run.id) if is_waiting else pb.GetPayoutEvidenceResponse()
    )
    context["no_order_waits"] = NO_ORDER_WAITS
    context["upload_advice"] = words.advise_upload(run, clock.now_us(), ZoneInfo(console.config.time_zone))
    return page(request, "payouts_run.html.j2", status, words=words, **context)


@router.get("/payouts/{run_id}")
async def show_run(request: Request, console: CurrentConsole, session: CurrentSession, run_id: _RunId) -> Response:
    """Show a run with its file and all of its payouts."""
    return await _render_run(request, console, session, run_id)


@router.get("/payouts/{run_id}/progress")
async def show_progress(
    request: Request, console: CurrentConsole, session: CurrentSession, run_id: _RunId
) -> Response:
    """Show how far a run has come, or load its page again once it is sealed."""
    run = await _get_run(console, session, run_id)
    if run.state == pb.PAYOUT_RUN_STATE_SEALED:
        return load_page(f"/payouts/{run_id}")
    return page(request, "payouts_progress.html.j2", 200, run=run, words=words)


async def _start(console: Console, session: Session, run_id: str, confirmation: str = "") -> Response:
    order = pb.StartPayoutRunRequest(run_id=run_id, recovery_confirmation=confirmation)
    await session.call(console, order, deadlines.slow_call_s)
    return load_page(f"/payouts/{run_id}")


@router.post("/payouts/{run_id}/start", dependencies=[requires_role_for(pb.StartPayoutRunRequest)])
async def start_run(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    run_id: _RunId,
    confirmation: Annotated[str, Form()] = "",
) -> Response:
    """Start a planned run or finish an interrupted one, or propose to. It is safe to repeat."""
    with errors_in_form(request, "payouts_answer.html.j2"):
        return await _start(console, session, run_id, confirmation)


@router.post("/payouts/{run_id}/abandon", dependencies=[requires_role_for(pb.AbandonPayoutRunRequest)])
async def abandon_run(
    request: Request, console: CurrentConsole, session: CurrentSession, run_id: _RunId
) -> Response:
    """Seal an interrupted run with what it has withdrawn, or propose to. It is safe to repeat."""
    with errors_in_form(request, "payouts_answer.html.j2"):
        order = pb.AbandonPayoutRunRequest(run_id=run_id)
        await session.call(console, order, deadlines.slow_call_s)
        return load_page(f"/payouts/{run_id}")


@router.post("/payouts/{run_id}/file", dependencies=[requires_role_for(pb.DownloadPayoutFileRequest)])
async def download_file(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    run_id: _RunId,
    known_downloads: Annotated[int, Form(ge=0, lt=2**32)] = 0,
    dialect: Annotated[Dialect, Form()] = "standard",
) -> Response:
    """Download the file for the real bank, which is the spreadsheet if the run has no pain.001 file.

    A browser does not reload a page after a download, so the form says how many downloads the operator has seen.
    """
    try:
        order = pb.DownloadPayoutFileRequest(run_id=run_id, known_downloads=known_downloads)
        file = await session.call(console, order, deadlines.slow_call_s)
    except Unauthenticated, PermissionDenied:
        raise
    except ClientError as error:
        if error.reason in ("ALREADY_DOWNLOADED", "FILE_EXECUTED"):  # The run's page explains both.
            return await _render_run(request, console, session, run_id, 409)
        problem, is_waiting = to_problem(error), error.reason == "NOT_SHIPPED"
        return await _render_run(
            request, console, session, run_id, problem.status, problem=problem, is_waiting=is_waiting
        )
    if not file.content:
        return await export_run(console, session, run_id, dialect)
    headers = {"Content-Disposition": f'attachment; filename="{file.file_name}"'}
    return Response(file.content, headers=headers, media_type="application/xml")


@router.get("/payouts/{run_id}/export")
async def export_run(
    console: CurrentConsole, session: CurrentSession, run_id: _RunId, dialect: Dialect = "standard"
) -> Response:
    """Download the spreadsheet of a run. Transfers can be made from it, so a download must have been recorded."""
    query = pb.GetPayoutRunRequest(run_id=run_id, for_spreadsheet=True)
    if not (run := (await session.call(console, query)).run).downloads:
        raise FailedPrecondition(
            "this run has not been downloaded yet: an operator must do that on its page first"
        )

    async def pages() -> RowPages:
        payouts = await _list_payouts(console, session, pb.ListPayoutsRequest(run_id=run_id))
        yield payout_spreadsheet.to_rows(payouts, run.currency, ZoneInfo(console.config.time_zone))

    return await download_csv(f"payouts-{run_id}", payout_spreadsheet.COLUMNS, pages(), dialect)
