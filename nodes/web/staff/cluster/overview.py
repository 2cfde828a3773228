"""The Overview screen, and the live view of the cluster that it shares with the Chaos screen."""

import asyncio
import re
import time
from datetime import UTC, datetime
from typing import Any, NamedTuple

from fastapi import APIRouter, Depends, Request, Response

from interbank import OutcomeUnknown, Unavailable
from interbank.v1.operator_pb2 import AuthorizeOverviewRequest, GetFiguresRequest, GetFiguresResponse
from interbank.v1.settlement_pb2 import GetPositionsRequest
from nodes.health.status import (
    count_in_doubt,
    describe_backup,
    describe_own_ledger,
    describe_shipment,
    find_warnings,
    is_in_doubt_too_long,
    leaders,
)
from nodes.web.base.pages import live, page, render
from nodes.web.base.sessions import CurrentSession
from nodes.web.staff.cluster import attention
from nodes.web.staff.demo_load import DemoPayment
from nodes.web.staff.monitor import ObservedFault
from nodes.web.staff.state import CurrentStaffConsole, StaffConsole

_REFRESH_INTERVAL_S = 0.3
"""A killed node restarts within a second, so the page must refresh faster than that to show the outage."""
_FIGURES_INTERVAL_S = 3.0
_TASKS_INTERVAL_S = 30.0
_CHART_MIN_S = 30
_AFFECTED_MAX = 6


class _Warning(NamedTuple):
    """A warning, its part before any command, and the path of the screen that deals with it, if there is one."""

    text: str
    problem: str
    path: str


async def _authorize(console: CurrentStaffConsole, session: CurrentSession) -> None:
    request, roles = AuthorizeOverviewRequest(), ("operator", "auditor")
    await session.authorize(console, request, in_outage=roles)


router = APIRouter(dependencies=[Depends(_authorize)])


@router.get("/overview")
async def overview(request: Request, console: CurrentStaffConsole) -> Response:
    """Show the state of the cluster. The figures follow in a stream, so that an outage cannot delay the page."""
    return show_cluster(request, console, "overview", figures=GetFiguresResponse(), missing="Loading")


@router.get("/overview/figures/live")
async def figures_stream(request: Request, console: CurrentStaffConsole, session: CurrentSession) -> Response:
    """Stream the sales, the top-ups, the money outstanding, the number of members and the banks' positions."""
    due_s = 0.0

    async def fragment() -> str:
        nonlocal due_s
        due_s = time.monotonic() + _FIGURES_INTERVAL_S
        try:
            figures = await session.call(console, GetFiguresRequest())
            positions = dict((await session.call(console, GetPositionsRequest())).positions)
            missing = "Still counting"
            if len(figures.days) <= 1:  # The gateway counts only while it is being asked.
                due_s = 0.0
        except Unavailable, OutcomeUnknown:
            figures, positions, missing = GetFiguresResponse(), {}, "The gateway does not respond"
        return render(request, "figures.html.j2", figures=figures, positions=positions, missing=missing)

    return await live(request, fragment, _REFRESH_INTERVAL_S, lambda: time.monotonic() >= due_s)


@router.get("/overview/live")
async def overview_stream(request: Request, console: CurrentStaffConsole, session: CurrentSession) -> Response:
    """Stream updates to the Overview screen, including the office's waiting work."""
    is_demo, due_s = console.config.demo, 0.0
    tasks: list[attention.Task] | None = None
    search: asyncio.Task[list[attention.Task]] | None = None

    async def fragment() -> str:
        nonlocal tasks, search, due_s
        if time.monotonic() >= due_s and (console.monitor.gateway or not is_demo):
            search = asyncio.create_task(attention.find_tasks(console, session))
            due_s = time.monotonic() + _TASKS_INTERVAL_S
        if search:  # The demo breaks its nodes on purpose, so its picture must not wait for one.
            await asyncio.wait([search], timeout=0 if is_demo else None)
            tasks = search.result() if search.done() else tasks
        return render(request, "cluster.html.j2", screen="overview", **_describe(console) | {"tasks": tasks})

    return await live(request, fragment, _REFRESH_INTERVAL_S if is_demo else 1.0)


def show_cluster(request: Request, console: StaffConsole, screen: str, **context: object) -> Response:
    """Respond with the cluster page for ``screen``, which is ``overview`` or ``chaos``."""
    return page(request, "overview.html.j2", 200, screen=screen, **context, **_describe(console))


async def stream_cluster(request: Request, console: StaffConsole, screen: str) -> Response:
    """Stream updates to the cluster page for ``screen``. The data comes from the monitor, not from the nodes."""

    async def fragment() -> str:
        return render(request, "cluster.html.j2", screen=screen, **_describe(console))

    return await live(request, fragment, _REFRESH_INTERVAL_S)


def _describe(console: StaffConsole) -> dict[str, Any]:
    monitor, now = console.monitor, time.time()
    samples, check = monitor.samples, monitor.balance_check
    end = samples[-1].at if samples else now
    times = [round(sample.at - end, 1) for sample in samples]
    start = min([*times, -_CHART_MIN_S]) - 1
    spans = ((each.started_at - end, (each.ended_at or now) - end, each.label) for each in monitor.faults)
    return {
        "now": now,
        "monitor": monitor,
        "load": console.load,
        "leaders": {node.node: node for node in leaders(monitor.nodes)},
        "latest_faults": {node: fault for fault in monitor.faults for node in fault.nodes},
        "in_doubt": count_in_doubt(monitor.nodes),
        "backup_age": describe_backup(monitor.nodes),
        "shipment_age": describe_shipment(monitor.nodes),
        "is_in_doubt_too_long": is_in_doubt_too_long(monitor.nodes),
        "warnings": _list_warnings(console),
        "tasks": None,
        "own_ledgers": {
            node.node: describe_own_ledger(node.counters["own_ledger"])
            for node in leaders(monitor.nodes)
            if "own_ledger" in node.counters
        },
        "ledgers": monitor.judge_ledgers(now),
        "checked_at": check and datetime.fromtimestamp(check.at, UTC),
        "times": [start, *times],
        "bands": [
            (round(left, 1), round(min(right, 0), 1), label) for left, right, label in spans if right > start
        ],
        "affected": _list_affected(console, now),
    }


def _list_warnings(console: StaffConsole) -> list[_Warning]:
    warnings = []
    for process, warning in find_warnings(console.monitor.nodes):
        path = attention.SCREENS.get(warning.code, "")
        text = warning.text if path and not console.config.demo else f"{process}: {warning.text}"
        warnings.append(_Warning(text, _without_commands(text), path))
    return warnings


def _without_commands(warning: str) -> str:
    """Return the part of a warning before the first clause that quotes a command."""
    return re.split(r"[:;.,] (?:(?![:;.,] )[^`])*`", warning, maxsplit=1)[0]


def _list_affected(console: StaffConsole, now: float) -> list[tuple[DemoPayment, ObservedFault]]:
    """Pair each delayed payment with the first fault that affected it.

    The result is ordered by fault, newest first, and then by payment, oldest first.
    """
    # A busy machine misses many health checks, which would displace a kill. A node that hangs is soon down.
    faults = [each for each in console.monitor.faults if not each.is_only_unresponsive][-_AFFECTED_MAX:]
    affected = []
    for payment in (*console.load.delayed, *console.load.waiting):
        for fault in faults:
            overlaps = payment.started_at < (fault.ended_at or now) and fault.started_at < (
                payment.ended_at or now
            )
            if overlaps and (fault.nodes & payment.banks or fault.nodes.isdisjoint(console.config.banks)):
                affected.append((payment, fault))
                break
    return sorted(affected, key=lambda pair: (-pair[1].started_at, pair[0].started_at))[:_AFFECTED_MAX]
