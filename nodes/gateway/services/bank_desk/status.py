"""A bank's position as the gateway sees it. It comes from running totals, so no history makes it slower."""

from interbank.money import format_amount
from interbank.v1 import member_bank_pb2 as pb
from interbank.v1.operator_pb2 import BankPosition
from nodes.common.clock import clock
from nodes.core.coordinator import Coordinator
from nodes.core.limits import CAP_WARNING
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.telemetry.warning_codes import WarningCode
from nodes.wire.codec import timestamp_to_proto

_CLAIM_OVERDUE_US = 7 * 86_400 * 1_000_000


async def read_status(engine: PaymentEngine, access: Access, bank: str) -> pb.GetBankStatusResponse:
    """Return the status of ``bank``."""

    async def read(state: GatewayState) -> pb.GetBankStatusResponse:
        coordinator = state.coordinator
        status = pb.GetBankStatusResponse(
            bank=bank,
            currency=access.currency,
            is_connected=coordinator.connected.get(bank, False),
            time_zone=str(coordinator.time_zone),
        )
        _add_debts(status, coordinator)
        _add_position(status, coordinator)
        _add_warnings(status, coordinator)
        return status

    return await engine.query(read)


def _add_debts(status: pb.GetBankStatusResponse, coordinator: Coordinator) -> None:
    windows = coordinator.windows
    for number, debts in sorted(windows.unpaid.items()):
        for debt in debts.values():
            if debt.debtor == status.bank:
                listed = status.debts.add(other_bank=debt.creditor)
            elif debt.creditor == status.bank:
                listed = status.claims.add(other_bank=debt.debtor)
            else:
                continue
            listed.window, listed.amount_minor = number, str(debt.amount_minor)
            listed.closed_at.CopyFrom(timestamp_to_proto(windows.closed[number].closed_at_us))


def _add_position(status: pb.GetBankStatusResponse, coordinator: Coordinator) -> None:
    bank, windows, limiter = status.bank, coordinator.windows, coordinator.limiter
    open_minor = windows.open_position_minor(bank, coordinator.totals)
    debts_minor = sum(int(debt.amount_minor) for debt in status.debts)
    claims_minor = sum(int(claim.amount_minor) for claim in status.claims)
    position = BankPosition(
        net_minor=str(open_minor + claims_minor - debts_minor),
        open_window=next(reversed(windows.closed), 0) + 1,
        open_window_minor=str(open_minor),
        debts_minor=str(debts_minor),
        claims_minor=str(claims_minor),
        cap_minor=str(limiter.caps.get(bank, "")),
        cap_used_minor=str(limiter.net_debit_minor(bank)),
    )
    status.position.CopyFrom(position)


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
            " are declined: pay the bank's debts, or ask the operator to close the window or to raise the cap",
        )
    for debt in status.debts:
        warn(
            WarningCode.DEBT_OPEN,
            f"{bank} owes {debt.other_bank} {money(debt.amount_minor)} for window {debt.window}: pay the debt,"
            f" which stays open until {debt.other_bank} or the operator confirms the payment",
            debt.other_bank,
        )
    for claim in status.claims:
        if clock.now_us() - claim.closed_at.ToMicroseconds() >= _CLAIM_OVERDUE_US:
            warn(
                WarningCode.CLAIM_OVERDUE,
                f"{claim.other_bank} has owed {money(claim.amount_minor)} for window {claim.window} for more than"
                " a week: confirm the payment if it has arrived, and otherwise tell the operator",
                claim.other_bank,
            )
