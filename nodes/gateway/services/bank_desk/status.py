"""A bank's position as the gateway sees it. It comes from running totals, so no history makes it slower."""

from interbank.money import format_amount
from interbank.v1 import member_bank_pb2 as pb
from nodes.common.clock import clock
from nodes.core.coordinator import Coordinator
from nodes.core.limits import CAP_WARNING
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payment_recalls.reminders import add_recalls
from nodes.gateway.services.settlement.debts import find_obstacle
from nodes.gateway.services.settlement.positions import read_position
from nodes.gateway.services.settlement.rebilling import find_rebilled
from nodes.presentation.cautions import REBILLED
from nodes.telemetry.warning_codes import WarningCode
from nodes.wire.codec import timestamp_to_proto


async def read_status(engine: PaymentEngine, access: Access, bank: str) -> pb.GetBankStatusResponse:
    """Return the status of ``bank``."""

    async def read(state: GatewayState) -> pb.GetBankStatusResponse:
        coordinator = state.coordinator
        status = pb.GetBankStatusResponse(
            bank=bank,
            currency=access.currency,
            is_connected=coordinator.connected.get(bank, False),
            time_zone=str(coordinator.time_zone),
            position=read_position(coordinator, bank),
        )
        await _add_debts(status, state)
        _add_warnings(status, coordinator)
        return status

    status = await engine.query(read)
    await add_recalls(engine, status)
    return status


async def _add_debts(status: pb.GetBankStatusResponse, state: GatewayState) -> None:
    windows = state.windows
    for number, debts in sorted(windows.unpaid.items()):
        is_listed = any(status.bank in banks for banks in debts)
        rebilled = await find_rebilled(state, windows.closed[number]) if is_listed else set()
        for debt in debts.values():
            if debt.debtor == status.bank:
                listed = status.debts.add(other_bank=debt.creditor)
            elif debt.creditor == status.bank:
                listed = status.claims.add(other_bank=debt.debtor)
            else:
                continue
            listed.window, listed.amount_minor = number, str(debt.amount_minor)
            listed.obstacle, listed.is_rebilled = find_obstacle(windows, debt), debt.banks in rebilled
            listed.closed_at.CopyFrom(timestamp_to_proto(windows.closed[number].closed_at_us))


def _add_warnings(status: pb.GetBankStatusResponse, coordinator: Coordinator) -> None:
    def warn(code: WarningCode, text: str, subject: str = "") -> None:
        status.warnings.add(code=code, text=text, subject=subject)

    def money(minor: int | str) -> str:
        return f"{format_amount(int(minor), status.currency)} {status.currency}"

    bank, position = status.bank, status.position
    if not status.is_connected:
        warn(WarningCode.BANK_DISCONNECTED, f"the gateway has no connection to {bank}, so its payments fail")
    if bank in coordinator.wrong_clocks:
        warn(WarningCode.BANK_CLOCK_WRONG, f"the gateway refuses payments with {bank}: check the bank's clock")
    if position.cap_minor and int(position.cap_used_minor) >= int(position.cap_minor) * CAP_WARNING:
        left_minor = max(0, int(position.cap_minor) - int(position.cap_used_minor))
        warn(
            WarningCode.CAP_NEARLY_REACHED,
            f"{bank} has {money(left_minor)} left of its cap, and payments to other banks that exceed this amount"
            " are declined: pay the bank's debts once their window has closed, or ask for a higher cap",
        )
    for debt in status.debts:
        other = debt.other_bank
        owes = f"{bank} owes {other} {money(debt.amount_minor)} for window {debt.window}"
        if debt.obstacle:
            warn(WarningCode.DEBT_BLOCKED, f"{owes}, which nobody can confirm yet: {debt.obstacle}", other)
        else:
            step = "pay what is left of" if debt.is_rebilled else "pay"
            text = f"{owes}: {step} the debt, which stays open until {other} or the operator confirms the payment"
            warn(WarningCode.DEBT_OPEN, text, other)
    for debt in (*status.debts, *status.claims):
        if debt.is_rebilled:
            text = f"the debt between {bank} and {debt.other_bank} for window {debt.window} {REBILLED}"
            warn(WarningCode.DEBT_REBILLED, text, debt.other_bank)
    for claim in status.claims:
        if not claim.obstacle and coordinator.windows.is_overdue(claim.window, clock.now_us()):
            warn(
                WarningCode.CLAIM_OVERDUE,
                f"{claim.other_bank} has owed {money(claim.amount_minor)} for window {claim.window} for more than"
                " a week: confirm the payment if it has arrived, and otherwise tell the operator",
                claim.other_bank,
            )
