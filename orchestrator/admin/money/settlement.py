"""Reads and formats what the banks owe each other: their current positions, and settlement windows."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

from google.protobuf.timestamp_pb2 import Timestamp

from interbank.deadlines import deadlines
from interbank.money import format_amount
from interbank.sanitize import escape_unprintable
from interbank.v1 import settlement_pb2 as pb
from interbank.v1.operator_pb2 import CreateSnapshotRequest
from nodes.common.local_time import format_with_offset
from nodes.core.settlement import check_positions
from nodes.presentation.cautions import REBILLED
from nodes.presentation.settlement import Settlement, describe_debt, describe_state
from nodes.wire.codec import positions_from_proto
from orchestrator.admin.client import AdminClient, connect_gateway
from orchestrator.config.topology import ClusterConfig
from orchestrator.output.console import render_table
from orchestrator.output.formats import pluralize

_BILATERAL_COLUMNS_MAX = 10
_ATTEMPTS = 3
"""A reconnect during a snapshot can cause a spurious imbalance, so only one that persists is reported."""


def list_windows(gateway: AdminClient) -> Iterator[pb.Window]:
    """Yield all settlement windows, newest first, without their reports."""
    for page in gateway.pages(pb.ListWindowsRequest(page_size=100)):
        yield from page.windows


def current_settlement(config: ClusterConfig) -> Settlement:
    """Return the positions of a running cluster. Raises `interbank.ClientError` without the gateway."""
    with connect_gateway(config) as gateway:
        for _ in range(_ATTEMPTS):
            snapshot = gateway.call(CreateSnapshotRequest(allow_absent=True), deadlines.slow_call_s)
            positions = positions_from_proto(snapshot.banks)
            if not check_positions(positions, snapshot.absent_banks):
                break
    at = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    return Settlement(at, snapshot.head.last_sequence, positions, sorted(snapshot.absent_banks))


def describe_positions(settlement: Settlement, *, wide: bool = False) -> list[str]:
    """Return a table for each currency, and a line with the time.

    With more than ten banks, the bilateral positions are shown only if ``wide``.
    """
    lines: list[str] = []
    for currency in sorted({currency for currencies in settlement.positions.values() for currency in currencies}):
        banks = sorted(bank for bank, currencies in settlement.positions.items() if currency in currencies)
        others = sorted([*banks, *settlement.absent]) if wide or len(banks) <= _BILATERAL_COLUMNS_MAX else []
        rows = [["BANK", *(f"WITH {bank}" for bank in others), "NET", "CURRENCY"]]
        total_minor = 0
        for bank in banks:
            due_to = settlement.positions[bank][currency].due_to
            net_minor = -sum(due_to.values())
            total_minor += net_minor
            owed = ["-" if other == bank else _signed(-due_to.get(other, 0), currency) for other in others]
            rows.append([bank, *owed, _signed(net_minor, currency), currency])
        rows.append(["sum", *("" for _ in others), _signed(total_minor, currency), currency])
        lines += render_table(rows)
    at = format_with_offset(datetime.fromisoformat(settlement.at))
    return [*lines, f"at {at}, {pluralize(settlement.decisions, 'decision')}"]


# -- windows --------------------------------------------------------------------


def describe_windows(windows: Sequence[pb.Window]) -> list[str]:
    """Return a table with a row for each window."""
    rows = [("WINDOW", "STATE", "FROM", "TO", "TRANSFERS", "REFERENCE")]
    rows += [
        (str(each.number), describe_state(each), *_period(each), f"{each.transfers:,}", each.reference)
        for each in windows
    ]
    return render_table(rows)


def describe_report(window: pb.Window) -> list[str]:
    """Return a window's history, a table of its banks, and the transfers that settle it."""
    (start, end), transfers = _period(window), pluralize(window.transfers, "transfer")
    lines = [f"Window {window.number}, {describe_state(window)}: {transfers} from {start} to {end}"]
    if window.is_recovered:
        lines.append(
            "This window replaces windows that were lost with the gateway's database. It contains only the"
            " amounts that were settled for them. Their other debts are part of the next window."
        )
    if window.HasField("settled_at"):
        lines.append(_describe_confirmation(window))
    rows = [("BANK", "SENT", "GROSS OUT", "RECEIVED", "GROSS IN", "WITHIN", "NET", "CURRENCY")]
    for each in window.banks:
        out, in_, within = (
            format_amount(int(minor), each.currency)
            for minor in (each.out_minor, each.in_minor, each.within_minor)
        )
        net = _signed(int(each.net_minor), each.currency)
        rows.append((each.bank, f"{each.out_count:,}", out, f"{each.in_count:,}", in_, within, net, each.currency))
    lines += render_table(rows) if window.banks else []
    if not window.debts:
        return [*lines, "No bank owes anything to another bank for this window."]
    settlements = {(settlement.debtor, settlement.creditor): settlement for settlement in window.settlements}
    for debt in window.debts:
        lines.append(describe_debt(debt, "paid" if debt in window.settled_debts else "pays"))
        if debt in window.rebilled_debts:
            lines.append(f"  This debt {REBILLED}.")
        if settlement := settlements.get((debt.debtor, debt.creditor)):
            lines.append(f"  {_describe_confirmation(settlement)}")
    return lines


def _describe_confirmation(settled: pb.Window | pb.DebtSettlement) -> str:
    """Say when, by whom and with which reference something was settled. A recovery may have lost the last two."""
    text = f"Settled at {_local(settled.settled_at)}"
    if settled.settled_by:
        text += f" by {settled.settled_by}"
    if settled.reference:
        text += f", reference {escape_unprintable(settled.reference)}"
    return text


def describe_balances(balances: Sequence[pb.WindowBalance]) -> list[str]:
    """Return a table of the banks' deposits, withdrawals and closing balances."""
    rows = [["BANK", "DEPOSITS", "WITHDRAWALS", "CLOSING BALANCE", "CURRENCY"]]
    for row in balances:
        amounts = row.deposits_minor, row.withdrawals_minor, row.closing_minor
        cells = [format_amount(int(minor), row.currency) if minor else "unknown" for minor in amounts]
        rows.append([row.bank, *cells, row.currency])
    return render_table(rows) if balances else []


def _period(window: pb.Window) -> tuple[str, str]:
    return _local(window.opened_at) or "the start", _local(window.closed_at) or "now"


def _local(at: Timestamp) -> str:
    return format_with_offset(at.ToDatetime(UTC)) if at.seconds else ""


def _signed(amount_minor: int, currency: str) -> str:
    return ("+" if amount_minor > 0 else "") + format_amount(amount_minor, currency)
