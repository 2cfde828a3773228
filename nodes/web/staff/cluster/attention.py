"""Finds the office's waiting work for the Overview. No call reads the history of payments.

The gateway checks the reconciliation and the overdue payouts by itself, and reports them as warnings.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable
from typing import NamedTuple

from interbank import ClientError, PermissionDenied, Unauthenticated
from interbank.v1 import bank_statement_pb2, payment_recall_pb2, payout_pb2, settlement_pb2
from nodes.presentation import payouts
from nodes.telemetry.warning_codes import WarningCode
from nodes.web.base.sessions import Session
from nodes.web.staff.state import StaffConsole

SCREENS: dict[str, str] = {
    WarningCode.SHORTFALL: "/reconciliation",
    WarningCode.MONTH_UNSIGNED: "/reconciliation",
    WarningCode.DEBT_OVERDUE: "/settlement#debts",
    WarningCode.BANK_STATEMENT_OVERDUE: "/top-ups",
    WarningCode.MAIL_REJECTED: "/users#rejected",
    WarningCode.PAYOUT_MISMATCH: "/payouts",
    WarningCode.PAYOUT_OVERDUE: "/payouts",
    WarningCode.PAYOUT_UNRESOLVED: "/payouts",
}
"""The screen on which staff deal with a warning. The other warnings are for the administrator."""

_TIMEOUT_S = 3.0
"""A bank that hangs must not hold up the rest of the Overview."""
_TRANSFERS_MAX = 50
_NEEDS_IBAN = payout_pb2.PAYOUT_LEFT_OUT_NO_IBAN, payout_pb2.PAYOUT_LEFT_OUT_OUTSIDE_EEA


class Task(NamedTuple):
    """A sentence about waiting work, and the path of the screen for it."""

    text: str
    path: str


async def find_tasks(console: StaffConsole, session: Session) -> list[Task]:
    """Return the debts, transfers, recalls and payouts that wait. A check that fails is itself a task."""
    found = await asyncio.gather(
        _or_unknown(_find_debts(console, session), "The debts between the banks", "/settlement"),
        _or_unknown(_find_transfers(console, session), "The unmatched transfers", "/top-ups"),
        _or_unknown(_find_recalls(console, session), "The recalls between banks", "/recalls"),
        _or_unknown(_find_runs(console, session), "The payout runs", "/payouts"),
        *(
            _or_unknown(_find_requests(console, session, bank), "The members' requests for payouts", "/payouts")
            for bank in console.config.banks
        ),
    )
    return [*dict.fromkeys(task for tasks in found for task in tasks)]


async def _or_unknown(check: Awaitable[list[Task]], subject: str, path: str) -> list[Task]:
    try:
        return await check
    except Unauthenticated, PermissionDenied:
        raise
    except ClientError:
        return [Task(f"{subject} cannot be checked at the moment", path)]


async def _find_debts(console: StaffConsole, session: Session) -> list[Task]:
    if len(console.config.banks) < 2:
        return []
    listed = await session.call(console, settlement_pb2.GetPositionsRequest(), _TIMEOUT_S)
    if not (count := listed.open_debt_count):
        return []
    oldest = listed.open_debts[0].window
    if count == sum(debt.window == oldest for debt in listed.open_debts):
        debts = "1 open debt" if count == 1 else f"{count:,} open debts"
        return [Task(f"Window {oldest} is closed and has {debts}", f"/settlement/{oldest}")]
    return [
        Task(f"{count:,} debts of closed windows are open, the oldest in window {oldest}", "/settlement#debts")
    ]


async def _find_transfers(console: StaffConsole, session: Session) -> list[Task]:
    query = bank_statement_pb2.ListUnmatchedTransfersRequest(page_size=_TRANSFERS_MAX)
    listed = await session.call(console, query, _TIMEOUT_S)
    count = len(listed.transfers)
    text = f"{'More than ' if listed.next_page_token else ''}{count} bank transfers are unmatched"
    return [Task("1 bank transfer is unmatched" if count == 1 else text, "/top-ups#unmatched")] if count else []


async def _find_recalls(console: StaffConsole, session: Session) -> list[Task]:
    query, states = payment_recall_pb2.ListPaymentRecallsRequest(waiting_only=True), Counter[int]()
    async for listed in session.pages(console, query, _TIMEOUT_S):
        states.update(recall.state for recall in listed.recalls)
    tasks = []
    for state, awaited in (
        (payment_recall_pb2.PAYMENT_RECALL_STATE_ACCEPTED, "an operator's confirmation"),
        (payment_recall_pb2.PAYMENT_RECALL_STATE_OPEN, "a bank's answer"),
    ):
        if count := states[state]:
            recalls = "1 recall is" if count == 1 else f"{count:,} recalls are"
            tasks.append(Task(f"{recalls} waiting for {awaited}", "/recalls?waiting=true"))
    return tasks


async def _find_runs(console: StaffConsole, session: Session) -> list[Task]:
    query = payout_pb2.ListPayoutRunsRequest()
    listed = await session.call(console, query, _TIMEOUT_S)
    tasks = []
    for run in listed.runs:
        if run.state == payout_pb2.PAYOUT_RUN_STATE_STARTED:
            tasks.append(Task("A payout run is not finished", f"/payouts/{run.id}"))
        elif run.state == payout_pb2.PAYOUT_RUN_STATE_SEALED and not run.downloads and payouts.count_open(run):
            tasks.append(Task("Nobody has downloaded the file of a payout run", f"/payouts/{run.id}"))
    return tasks


async def _find_requests(console: StaffConsole, session: Session, bank: str) -> list[Task]:
    if any(node.node == bank and "own_ledger" in node.counters for node in console.monitor.nodes):
        return []  # Such a bank pays its customers by itself.
    query = payout_pb2.PreviewPayoutRunRequest(bank=bank)
    preview = await session.call(console, query, _TIMEOUT_S)
    count, _ = payouts.sum_paid(preview.run)
    tasks, path = [], f"/payouts/new?bank={bank}"
    if count:
        tasks.append(Task(f"{_count_members(count)} waiting for a payout", path))
    if stuck := sum(payout.left_out in _NEEDS_IBAN for payout in preview.payouts):
        is_cut_short = len(preview.payouts) < sum(total.count for total in preview.run.totals)
        text = f"{'At least ' if is_cut_short else ''}{_count_members(stuck)} owed money, without a usable IBAN"
        tasks.append(Task(text, f"{path}#left-out"))
    return tasks


def _count_members(count: int) -> str:
    return "1 member is" if count == 1 else f"{count:,} members are"
