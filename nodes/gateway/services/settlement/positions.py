"""The banks' positions and open debts. They come from running totals, so no history makes them slower."""

from collections.abc import Iterator
from itertools import islice

from interbank.v1 import settlement_pb2 as pb
from interbank.v1.operator_pb2 import BankPosition
from nodes.common.clock import clock
from nodes.core.coordinator import Coordinator
from nodes.core.settlement import Windows
from nodes.gateway.services.settlement.codec import debt_to_proto
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from nodes.wire.codec import timestamp_to_proto

_DEBTS_LISTED = 100


def read_position(coordinator: Coordinator, bank: str) -> BankPosition:
    """Return what a bank owes and is owed, and the use of its cap."""
    windows, limiter = coordinator.windows, coordinator.limiter
    open_minor = windows.open_position_minor(bank, coordinator.totals)
    debts_minor = sum(debt.amount_minor for debt in windows.open_debts() if debt.debtor == bank)
    claims_minor = sum(debt.amount_minor for debt in windows.open_debts() if debt.creditor == bank)
    return BankPosition(
        net_minor=str(open_minor + claims_minor - debts_minor),
        open_window=next(reversed(windows.closed), 0) + 1,
        open_window_minor=str(open_minor),
        debts_minor=str(debts_minor),
        claims_minor=str(claims_minor),
        cap_minor=str(limiter.caps.get(bank, "")),
        cap_used_minor=str(limiter.net_debit_minor(bank)),
    )


def read_positions(coordinator: Coordinator) -> pb.GetPositionsResponse:
    """Return the positions of all banks, and the oldest open debts."""
    windows = coordinator.windows
    response = pb.GetPositionsResponse(
        positions={bank: read_position(coordinator, bank) for bank in coordinator.connected},
        open_debt_count=sum(map(len, windows.unpaid.values())),
    )
    for debt in islice(windows.open_debts(), _DEBTS_LISTED):
        response.open_debts.add(
            window=debt.window,
            debt=debt_to_proto(debt),
            closed_at=timestamp_to_proto(windows.closed[debt.window].closed_at_us),
            is_overdue=windows.is_overdue(debt.window, clock.now_us()),
        )
    return response


def warn_of_overdue_debts(windows: Windows) -> Iterator[NodeWarning]:
    """Yield a warning for each bank that has had an open debt for a week.

    The console that faces the internet can read the gateway's status, so the warnings contain no amounts.
    """
    if not clock.is_trusted:
        return
    now_us, oldest = clock.now_us(), dict[str, int]()
    for debt in windows.open_debts():
        # A bank is not late with a debt that nobody can confirm yet.
        if windows.is_overdue(debt.window, now_us) and windows.due_window(debt) == debt.window:
            oldest.setdefault(debt.debtor, debt.window)
    for bank, number in sorted(oldest.items()):
        text = (
            f"a debt of {bank} from window {number} has been open for a week: once it is paid, confirm it under"
            " Settlement in the console"
        )
        yield NodeWarning(WarningCode.DEBT_OVERDUE, text, bank)
