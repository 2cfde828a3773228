"""The service for settlement windows (`nodes.core.settlement`)."""

import asyncio
from collections import Counter, defaultdict
from functools import partial
from uuid import uuid4

from msgspec.structs import replace

from interbank.money import AMOUNT_MAX
from interbank.v1 import settlement_pb2 as pb
from interbank.v1 import settlement_pb2_grpc
from nodes.common.clock import clock
from nodes.core.process_names import GATEWAY
from nodes.core.settlement import Debt, Window, Windows
from nodes.gateway.batch import GatewayState, close_window, store_window
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.payments.lookup import find_window
from nodes.gateway.services.payments.submitter import Submitter, actor_of
from nodes.gateway.services.proposals.action import runs
from nodes.gateway.services.settlement import actions
from nodes.gateway.services.settlement.accounts import list_window_accounts
from nodes.gateway.services.settlement.balances import read_balances
from nodes.gateway.services.settlement.codec import validate_number_and_actor, validate_settlement
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import FailedPrecondition, RpcError, Unavailable

_PAGE_DEFAULT, _PAGE_MAX = 20, 1000


class SettlementService(settlement_pb2_grpc.SettlementServiceServicer):
    """Implements the SettlementService of settlement.proto."""

    def __init__(self, engine: PaymentEngine, audit: PaymentAuditLog, submitter: Submitter) -> None:
        self._engine = engine
        self._audit = audit
        self._submitter = submitter

    async def ListWindows(self, request: pb.ListWindowsRequest, context: Context) -> pb.ListWindowsResponse:
        """Return one page of windows, newest first."""

        async def page(state: GatewayState) -> list[Window]:
            windows = [*state.windows.closed.values(), await find_window(state, 0)]
            return [each for each in reversed(windows) if not request.before or each.number < request.before]

        windows = (await self._engine.query(page))[: min(request.page_size or _PAGE_DEFAULT, _PAGE_MAX)]
        return pb.ListWindowsResponse(windows=map(_summary, windows))

    async def GetWindow(self, request: pb.GetWindowRequest, context: Context) -> pb.GetWindowResponse:
        """Return a settlement window with each bank's position and the debts between the banks."""

        async def read(state: GatewayState) -> tuple[Window, pb.Window]:
            window = await find_window(state, request.number)
            return window, _report(window, state.windows)

        window, report = await self._engine.query(read)
        balances = await read_balances(self._engine, window) if request.include_balances else []
        return pb.GetWindowResponse(window=report, balances=balances)

    async def ListWindowAccounts(
        self, request: pb.ListWindowAccountsRequest, context: Context
    ) -> pb.ListWindowAccountsResponse:
        """Return one page of the accounts' balances, credits and debits in a settlement window."""
        return await list_window_accounts(self._engine, request)

    @runs(actions.CLOSE_WINDOW)
    async def CloseWindow(self, request: pb.CloseWindowRequest, context: Context) -> pb.CloseWindowResponse:
        """Close a settlement window if it is still open."""
        caller = current_caller()
        request.actor = actor_of(caller, request.actor)
        validate_number_and_actor(request)

        async def close(state: GatewayState) -> tuple[pb.Window, bool]:
            if (window := await find_window(state, request.number)).closed_at_us:
                return _report(window, state.windows), True
            if state.coordinator.may_lack_records:  # This window may have been closed, with another report.
                raise Unavailable("the gateway's records may be incomplete; see `cluster status`", retry_after_s=1)
            if GATEWAY in state.coordinator.wrong_clocks:
                raise Unavailable("the gateway's clock is not trusted; see `cluster status`", retry_after_s=1)
            log = partial(self._audit.record_closing, caller)
            return _report(await close_window(state, request.actor, clock.now_us(), log), state.windows), False

        window, replayed = await self._engine.query(close)
        return pb.CloseWindowResponse(window=window, replayed=replayed)

    @runs(actions.SETTLE_WINDOW)
    async def SettleWindow(self, request: pb.SettleWindowRequest, context: Context) -> pb.SettleWindowResponse:
        """Clear the window's remaining debts at the banks, and record the window as settled if none remains.

        Only the decision log determines which debts remain. Calls can therefore overlap or be interrupted safely,
        and a bank cannot keep a claim by falsely voting that the debt is already settled.
        """
        request.actor = actor_of(current_caller(), request.actor)
        validate_settlement(request)
        caller, actor, reference = current_caller(), request.actor, request.reference

        async def settle(state: GatewayState) -> tuple[pb.Window, bool, dict[Debt, str]]:
            if (window := await find_window(state, request.number)).settled_at_us:
                return _report(window, state.windows), True, {}
            if debts := _remaining_debts(state.windows, window):
                return _report(window, state.windows), False, debts
            now_us = clock.now_us()
            self._audit.record(caller, "settle_window", window=window.number, actor=actor, reference=reference)
            window = replace(window, settled_at_us=now_us, settled_by=actor, reference=reference)
            return _report(await store_window(state, window, now_us), state.windows), False, {}

        window, replayed, debts = await self._engine.query(settle)
        due = [debt for debt, obstacle in debts.items() if not obstacle]
        errors = await asyncio.gather(*(self._cancel(debt, request) for debt in due))
        error_of = debts | dict(zip(due, errors, strict=True))
        if due:
            window, replayed, debts = await self._engine.query(settle)
        remaining = [_debt(each, error_of[each]) for each in debts]
        return pb.SettleWindowResponse(window=window, replayed=replayed, remaining=remaining)

    async def _cancel(self, debt: Debt, request: pb.SettleWindowRequest) -> str:
        """Submit the settlement of one debt, and return the reason if it failed.

        Each submission uses a new payment ID, because a decline is final for its ID.
        """
        if debt.amount_minor > AMOUNT_MAX:
            return "the debt exceeds the maximum amount of a transaction"
        try:
            decided = await self._submitter.submit(
                debt.settlement(uuid4().bytes, request.actor, request.reference)
            )
        except RpcError as error:
            return error.brief_message
        return decided.decision.reason.name.lower().replace("_", " ")


def _remaining_debts(windows: Windows, window: Window) -> dict[Debt, str]:
    """Map each unpaid debt of an unsettled window to the reason why it must wait, or to an empty string.

    Raises `FailedPrecondition` if the window is open.
    """
    if not window.closed_at_us:
        raise FailedPrecondition(f"window {window.number} is open; close it first")
    due = {debt: windows.due_window(debt) for debt in windows.unpaid[window.number].values()}
    return {
        debt: "" if number == window.number else f"these two banks must settle window {number} first"
        for debt, number in due.items()
    }


def _summary(window: Window) -> pb.Window:
    closed = pb.WINDOW_STATE_SETTLED if window.settled_at_us else pb.WINDOW_STATE_CLOSED
    message = pb.Window(
        number=window.number,
        state=closed if window.closed_at_us else pb.WINDOW_STATE_OPEN,
        after_sequence=window.after,
        until_sequence=window.until,
        closed_by=window.closed_by,
        settled_by=window.settled_by,
        reference=window.reference,
        is_recovered=window.is_recovered,
        needs_settlement=bool(window.closed_at_us and not window.settled_at_us and any(window.debts())),
        transfers=sum(flow.count for flows in window.flows.values() for flow in flows.values()),
    )
    for name in ("opened_at", "closed_at", "settled_at"):
        if at_us := getattr(window, f"{name}_us"):
            getattr(message, name).FromMicroseconds(at_us)
    return message


def _report(window: Window, windows: Windows) -> pb.Window:
    sums = defaultdict[tuple[str, str], Counter[str]](Counter)
    for payer_bank, flows in window.flows.items():
        for payee_bank, flow in flows.items():
            for bank, side in (
                [(payer_bank, "within")] if payer_bank == payee_bank else [(payer_bank, "out"), (payee_bank, "in")]
            ):
                sums[bank, flow.currency].update({f"{side}_count": flow.count, side: flow.gross_minor})
    message = _summary(window)
    for (bank, currency), each in sorted(sums.items()):
        position = message.banks.add(bank=bank, currency=currency, net_minor=str(each["in"] - each["out"]))
        for side in ("out", "in", "within"):
            setattr(position, f"{side}_count", each[f"{side}_count"])
            setattr(position, f"{side}_minor", str(each[side]))
    message.debts.extend(map(_debt, window.debts()))
    message.settled_debts.extend(map(_debt, windows.settled_debts(window)))
    return message


def _debt(debt: Debt, error: str = "") -> pb.Debt:
    amount = str(debt.amount_minor)
    return pb.Debt(
        debtor=debt.debtor, creditor=debt.creditor, amount_minor=amount, currency=debt.currency, error=error
    )
