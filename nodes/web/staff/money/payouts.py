"""The page on which an operator pays out the stalls for a closed window, and the spreadsheet of those payouts.

A payout is a withdrawal whose row ID names the window and the account, so it commits at most once, and the page
keeps no state. The gateway refuses more than a stall is owed (`nodes.gateway.services.bulk_funding.payouts`), and
the page offers no more than is available. Whatever remains is in the next closing balance.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated
from zoneinfo import ZoneInfo

from fastapi import APIRouter, Form, Request, Response

from interbank import ClientError, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unauthenticated
from interbank.csv_writer import Amount, Dialect, Row
from interbank.deadlines import deadlines
from interbank.feed import STATEMENT_TIMEOUT_S
from interbank.v1 import funding_pb2 as pb
from interbank.v1 import operator_pb2, proposal_pb2, settlement_pb2
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED, TRANSACTION_KIND_WITHDRAWAL, Payment
from nodes.core.closed_loop.batches import PAYOUT_REASON, payout_key, payout_row
from nodes.core.closed_loop.short_references import short_reference
from nodes.http_server.problems import to_problem
from nodes.http_server.statements import RowPages, download_csv
from nodes.presentation.settlement import summary_to_json
from nodes.web.base.pages import load_page, page
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.staff.money.settlement import Number, read_stalls
from nodes.web.staff.state import CurrentStaffConsole, StaffConsole

_COLUMNS = "name", "account", "amount", "currency", "reference", "window", "paid_out_at", "transaction_id"
_SEARCH_PAGE_SIZE = 500

router = APIRouter(prefix="/settlement/{number}/payouts")


@dataclass(frozen=True)
class Payout:
    """The state of one account's payout for a window. Amounts are in minor units."""

    result: pb.FundingResult
    """The preview of withdrawing the whole balance, or the payout if it has committed."""
    is_paid: bool
    name: str
    closing_minor: int
    withdrawals: list[Payment]
    """The account's committed withdrawals since the window was closed."""

    @property
    def account(self) -> str:
        """The account, written ``user@BANK``."""
        return self.result.row.account

    @property
    def is_inactive(self) -> bool:
        """Whether the payout is blocked because the account is frozen or closed."""
        return self.result.error_code == pb.FUNDING_ERROR_INACTIVE_ACCOUNT

    @property
    def withdrawn_minor(self) -> int:
        """The sum of the withdrawals since the window was closed."""
        return sum(withdrawal.amount_minor for withdrawal in self.withdrawals)

    @property
    def owed_minor(self) -> int:
        """The part of the closing balance that this window's payout still has to cover."""
        return 0 if self.is_paid else max(0, self.closing_minor - self.withdrawn_minor)

    @property
    def payable_minor(self) -> int:
        """The part of `owed_minor` that can be withdrawn now."""
        is_blocked = self.result.error or self.result.outcome == OUTCOME_COMMITTED
        return 0 if is_blocked else min(self.owed_minor, self.result.row.amount_minor)


def _to_batch(number: int, amounts_minor: Mapping[str, int]) -> pb.FundingBatch:
    """Return the withdrawals of an amount from each account."""
    batch = pb.FundingBatch(kind=TRANSACTION_KIND_WITHDRAWAL, key=payout_key(number))
    for line, (account, amount_minor) in enumerate(amounts_minor.items(), 1):
        batch.rows.add(**payout_row(number, account, amount_minor, line)._asdict())
    return batch


async def _read_window(console: StaffConsole, session: Session, number: int) -> settlement_pb2.Window:
    query = settlement_pb2.GetWindowRequest(number=number)
    window = (await session.call(console, lambda gateway: gateway.settlement.GetWindow, query)).window
    if window.state == settlement_pb2.WINDOW_STATE_OPEN:
        raise NotFound(f"window {number} has no payouts, because it is still open")
    return window


async def _read_withdrawals(console: StaffConsole, session: Session, after: int) -> dict[str, list[Payment]]:
    """Return the committed withdrawals after a sequence number, by account."""
    withdrawals = defaultdict[str, list[Payment]](list)
    query = operator_pb2.SearchPaymentsRequest(
        kind=TRANSACTION_KIND_WITHDRAWAL, outcome=OUTCOME_COMMITTED, page_size=_SEARCH_PAGE_SIZE
    )
    while True:
        found = await session.call(
            console, lambda gateway: gateway.operator.SearchPayments, query, deadlines.slow_call_s
        )
        for row in found.payments:
            if row.sequence > after:
                withdrawals[row.payment.payer_account].append(row.payment)
        if found.next_before <= after:
            return withdrawals
        query.before = found.next_before


async def _read_payouts(console: StaffConsole, session: Session, window: settlement_pb2.Window) -> list[Payout]:
    """Return the payout of each stall, by name. Raises `ClientError`, also if a stall's bank is unavailable."""
    stalls = await read_stalls(console, session, window.number, STATEMENT_TIMEOUT_S)
    withdrawals = await _read_withdrawals(console, session, window.until_sequence)
    # The cluster cannot withdraw from a bank that has left, or that keeps its own ledger.
    owed = {stall.account: stall for stall in stalls if not (stall.is_bank_retired or stall.has_own_ledger)}
    # A list of release 3.1.0 may have used a payout's row ID, and only the stored reason tells the two apart.
    reason = PAYOUT_REASON.format(window.number)
    paid = {it.transaction_id: owner for owner, found in withdrawals.items() for it in found if it.memo == reason}
    # A payout must stay in the spreadsheet even if its owner is no longer a stall.
    if not (whole_balances := dict.fromkeys([*owed, *paid.values()], 0)):
        return []
    query = pb.PreviewBatchRequest(batch=_to_batch(window.number, whole_balances))
    preview = await session.call(
        console, lambda gateway: gateway.funding.PreviewBatch, query, deadlines.slow_call_s
    )
    payouts = []
    for result in preview.results:
        stall = owed.get(result.row.account)
        name, closing_minor = (stall.merchant_name, int(stall.closing_minor)) if stall else (result.name, 0)
        is_paid = not result.error and paid.get(result.transaction_id) == result.row.account
        payouts.append(Payout(result, is_paid, name, closing_minor, withdrawals.get(result.row.account, [])))
    return [payout for payout in payouts if payout.is_paid or payout.account in owed]


async def _find_unfinished(console: StaffConsole, session: Session, number: int) -> proposal_pb2.Proposal | None:
    """Return a proposal that may still pay out takings that a payout for this window would also count."""
    query = proposal_pb2.ListProposalsRequest()
    listed = await session.call(console, lambda gateway: gateway.proposals.ListProposals, query)
    for proposal in listed.proposals:
        if proposal.payout_window and proposal.state in (
            proposal_pb2.PROPOSAL_STATE_WAITING,
            proposal_pb2.PROPOSAL_STATE_RUNNING,
        ):
            return proposal
        # An interrupted payout for this window has the same row IDs, so it is safe to propose the rest again.
        if proposal.payout_window not in (0, number) and proposal.can_finish:
            return proposal
    return None


@router.get("")
async def show_payouts(
    request: Request, console: CurrentStaffConsole, session: CurrentSession, number: Number
) -> Response:
    """Show what each stall is owed for a closed window, or what it has been paid."""
    window = await _read_window(console, session, number)
    unfinished = await _find_unfinished(console, session, number)
    payouts = await _read_payouts(console, session, window)
    context = {"window": summary_to_json(window), "payouts": payouts, "unfinished": unfinished}
    return page(request, "payouts.html.j2", 200, **context)


@router.post("", dependencies=[requires_role_for("FundingService/RunBatch")])
async def pay_out(
    request: Request,
    console: CurrentStaffConsole,
    session: CurrentSession,
    number: Number,
    stall: Annotated[list[str], Form(default_factory=list)],
) -> Response:
    """Pay out the ticked stalls, or propose to. Each ``stall`` is ``ACCOUNT=MINOR``. It is safe to repeat."""
    try:
        window = await _read_window(console, session, number)
        # The proposals are read first, so that one which ends meanwhile is found among the withdrawals.
        if await _find_unfinished(console, session, number):
            raise FailedPrecondition("another payout has been proposed and is not finished; reload this page")
        if amounts_minor := _check_amounts(stall, await _read_payouts(console, session, window)):
            order = pb.RunBatchRequest(batch=_to_batch(number, amounts_minor))
            await session.call(console, lambda gateway: gateway.funding.RunBatch, order, deadlines.slow_call_s)
    except (Unauthenticated, PermissionDenied):
        raise
    except ClientError as error:
        problem = to_problem(error)
        return page(request, "payouts_answer.html.j2", problem.status, problem=problem)
    return load_page(f"/settlement/{number}/payouts")


def _check_amounts(ticked: list[str], payouts: Iterable[Payout]) -> dict[str, int]:
    """Return the amounts that the operator saw, without the stalls that are paid. Raises `ClientError`."""
    if not ticked:
        raise InvalidArgument("tick at least one stall")
    by_account, amounts_minor = {payout.account: payout for payout in payouts}, {}
    for account, _, minor in (value.partition("=") for value in ticked):
        payout = by_account.get(account)
        if payout and payout.is_paid:
            continue
        if not (payout and re.fullmatch("[1-9][0-9]{0,18}", minor) and int(minor) <= payout.payable_minor):
            raise FailedPrecondition(
                f"the amount for {account} has changed, so nothing was paid; reload this page"
            )
        amounts_minor[account] = int(minor)
    return amounts_minor


@router.get("/export")
async def export_payouts(
    console: CurrentStaffConsole, session: CurrentSession, number: Number, dialect: Dialect = "standard"
) -> Response:
    """Download a window's committed payouts, from which the accountant transfers the real money."""

    def to_row(payout: Payout) -> Row:
        result, currency, zone = payout.result, console.config.currency, ZoneInfo(console.config.time_zone)
        times = (it.decided_at for it in payout.withdrawals if it.transaction_id == result.transaction_id)
        reference = f"{PAYOUT_REASON.format(number)} Ref {short_reference(result.transaction_id)}"
        cells = payout.name, payout.account, Amount(result.row.amount_minor, currency), currency, reference
        return *cells, number, next((at.ToDatetime(zone) for at in times), None), result.transaction_id

    async def pages() -> RowPages:
        payouts = await _read_payouts(console, session, await _read_window(console, session, number))
        yield (to_row(payout) for payout in payouts if payout.is_paid)

    return await download_csv(f"payouts-window-{number}", _COLUMNS, pages(), dialect)
