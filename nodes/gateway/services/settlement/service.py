"""The service for settlement windows (`nodes.core.settlement`)."""

from collections import Counter, defaultdict
from functools import partial

from interbank.v1 import settlement_pb2 as pb
from interbank.v1 import settlement_pb2_grpc
from nodes.common.clock import clock
from nodes.core.process_names import GATEWAY
from nodes.core.settlement import Window
from nodes.gateway.batch import GatewayState, close_window
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.payments.lookup import find_window
from nodes.gateway.services.payments.periods import read_last_day
from nodes.gateway.services.payments.submitter import Submitter, actor_of
from nodes.gateway.services.proposals.action import runs
from nodes.gateway.services.settlement import actions
from nodes.gateway.services.settlement.accounts import list_window_accounts
from nodes.gateway.services.settlement.balances import read_balances
from nodes.gateway.services.settlement.codec import (
    debt_to_proto,
    settlement_to_proto,
    validate_number_and_actor,
    validate_settlement,
)
from nodes.gateway.services.settlement.debts import Settler, list_obstacles, read_settlements, with_settlement
from nodes.gateway.services.settlement.positions import read_positions
from nodes.gateway.services.settlement.rebilling import find_rebilled
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import Unavailable

_PAGE_DEFAULT, _PAGE_MAX = 20, 1000


class SettlementService(settlement_pb2_grpc.SettlementServiceServicer):
    """Implements the SettlementService of settlement.proto."""

    def __init__(self, engine: PaymentEngine, audit: PaymentAuditLog, submitter: Submitter) -> None:
        self._engine = engine
        self._audit = audit
        self._submitter = submitter

    async def ListWindows(self, request: pb.ListWindowsRequest, context: Context) -> pb.ListWindowsResponse:
        """Return one page of windows, newest first."""

        async def page(state: GatewayState) -> list[pb.Window]:
            windows = [*state.windows.closed.values(), await find_window(state, 0)]
            older = [each for each in reversed(windows) if not request.before or each.number < request.before]
            size = min(request.page_size or _PAGE_DEFAULT, _PAGE_MAX)
            return [await _summary(state, await with_settlement(state, window)) for window in older[:size]]

        return pb.ListWindowsResponse(windows=await self._engine.query(page))

    async def GetWindow(self, request: pb.GetWindowRequest, context: Context) -> pb.GetWindowResponse:
        """Return a settlement window with each bank's position and the debts between the banks."""

        async def read(state: GatewayState) -> tuple[Window, pb.Window]:
            window = await find_window(state, request.number)
            return window, await _report(state, window.number)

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
            if (await find_window(state, request.number)).closed_at_us:
                return await _report(state, request.number), True
            if state.coordinator.may_lack_records:  # This window may have been closed, with another report.
                raise Unavailable("the gateway's records may be incomplete; see `cluster status`", retry_after_s=1)
            if GATEWAY in state.coordinator.wrong_clocks:
                raise Unavailable("the gateway's clock is not trusted; see `cluster status`", retry_after_s=1)
            log = partial(self._audit.record_closing, caller)
            await close_window(state, request.actor, clock.now_us(), log)
            return await _report(state, request.number), False

        window, replayed = await self._engine.query(close)
        return pb.CloseWindowResponse(window=window, replayed=replayed)

    @runs(actions.SETTLE_WINDOW)
    async def SettleWindow(self, request: pb.SettleWindowRequest, context: Context) -> pb.SettleWindowResponse:
        """Clear the window's open debts at the banks, and report those that remain."""
        reasons, replayed = await self._settler(request).settle_window(request.number)
        window = await self._engine.query(partial(_report, number=request.number))
        remaining = [debt_to_proto(debt, reason) for debt, reason in reasons.items()]
        return pb.SettleWindowResponse(window=window, replayed=replayed, remaining=remaining)

    @runs(actions.SETTLE_DEBT)
    async def SettleDebt(self, request: pb.SettleDebtRequest, context: Context) -> pb.SettleDebtResponse:
        """Clear one debt at its two banks."""
        _, replayed = await self._settler(request).settle_debt(request.number, request.debtor, request.creditor)
        window = await self._engine.query(partial(_report, number=request.number))
        return pb.SettleDebtResponse(window=window, replayed=replayed)

    async def GetPositions(self, request: pb.GetPositionsRequest, context: Context) -> pb.GetPositionsResponse:
        """Return each bank's position, and the open debts."""

        async def read(state: GatewayState) -> pb.GetPositionsResponse:
            return read_positions(state.coordinator)

        return await self._engine.query(read)

    def _settler(self, request: pb.SettleWindowRequest | pb.SettleDebtRequest) -> Settler:
        """Validate an operator's request, and return the settler that acts in that operator's name."""
        caller = current_caller()
        request.actor = actor_of(caller, request.actor)
        validate_settlement(request)
        return Settler(
            self._engine, self._audit, self._submitter, caller, actor=request.actor, reference=request.reference
        )


async def _summary(state: GatewayState, window: Window) -> pb.Window:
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
    if window.closed_at_us:
        message.last_date = (await read_last_day(state.store, window, state.coordinator.time_zone)).isoformat()
    return message


async def _report(state: GatewayState, number: int) -> pb.Window:
    window = await with_settlement(state, await find_window(state, number))
    sums = defaultdict[tuple[str, str], Counter[str]](Counter)
    for payer_bank, flows in window.flows.items():
        for payee_bank, flow in flows.items():
            for bank, side in (
                [(payer_bank, "within")] if payer_bank == payee_bank else [(payer_bank, "out"), (payee_bank, "in")]
            ):
                sums[bank, flow.currency].update({f"{side}_count": flow.count, side: flow.gross_minor})
    message = await _summary(state, window)
    for (bank, currency), each in sorted(sums.items()):
        position = message.banks.add(bank=bank, currency=currency, net_minor=str(each["in"] - each["out"]))
        for side in ("out", "in", "within"):
            setattr(position, f"{side}_count", each[f"{side}_count"])
            setattr(position, f"{side}_minor", str(each[side]))
    settled = state.windows.settled_debts(window)
    message.debts.extend(map(debt_to_proto, window.debts()))
    rebilled = await find_rebilled(state, window)
    message.rebilled_debts.extend(debt_to_proto(debt) for debt in window.debts() if debt.banks in rebilled)
    obstacles = list_obstacles(state.windows, window.number).items()
    message.blocked_debts.extend(debt_to_proto(debt, obstacle) for debt, obstacle in obstacles if obstacle)
    message.settled_debts.extend(map(debt_to_proto, settled))
    for debt, decision in (await read_settlements(state, settled)).items():
        message.settlements.append(settlement_to_proto(debt, decision))
    return message
