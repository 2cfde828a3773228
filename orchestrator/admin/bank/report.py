"""A bank's report of a settlement window, and the check that its items add up to it."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC
from typing import Any

from interbank.money import format_amount
from interbank.v1.member_bank_pb2 import CounterpartyTotals, GetBankReportResponse
from nodes.common.local_time import format_local
from nodes.presentation.cautions import REBILLED
from orchestrator.admin.bank.items import Item
from orchestrator.output.console import render_table
from orchestrator.output.formats import pluralize

_FIGURES = "out_count", "out_minor", "in_count", "in_minor", "net_minor"


class ItemCheck:
    """Adds up the items that pass through `count`, in order to compare them with the report of ``bank``."""

    def __init__(self, report: GetBankReportResponse, bank: str) -> None:
        self._missing_minor = Counter({(bank, "within"): int(report.within_minor)})
        for totals in report.counterparties:
            self._missing_minor[totals.other_bank, "out"] = int(totals.out_minor)
            self._missing_minor[totals.other_bank, "in"] = int(totals.in_minor)

    def count(self, items: Iterable[Item]) -> Iterator[Item]:
        """Yield the items unchanged."""
        for item in items:
            self._missing_minor[item.other_bank, item.direction] -= item.amount_minor
            yield item

    def list_differing_banks(self) -> list[str]:
        """Return the banks for which the counted items do not add up to the report's totals."""
        return sorted({bank for (bank, _), minor in self._missing_minor.items() if minor})


def report_to_json(report: GetBankReportResponse, bank: str, currency: str) -> dict[str, Any]:
    """Return the document that docs/reference/bank-commands.md describes."""
    return {
        "bank": bank,
        "currency": currency,
        "window": report.window,
        "opened_at": report.opened_at.ToJsonString() if report.HasField("opened_at") else None,
        "closed_at": report.closed_at.ToJsonString() if report.HasField("closed_at") else None,
        "is_recovered": report.is_recovered,
        **_add_up(report.counterparties),
        "within_count": report.within_count,
        "within_minor": int(report.within_minor),
        "counterparties": [
            {
                "other_bank": totals.other_bank,
                **_add_up([totals]),
                "is_settled": totals.is_settled,
                "reference": totals.reference,
                "obstacle": totals.obstacle,
                "is_rebilled": totals.is_rebilled,
            }
            for totals in report.counterparties
        ],
    }


def describe_report(report: GetBankReportResponse, bank: str, currency: str) -> Iterator[str]:
    """Yield the lines of the report for a person."""

    def row(title: str, figures: dict[str, int], state: str) -> list[str]:
        cells = [
            format_amount(value, currency) if name.endswith("_minor") else f"{value:,}"
            for name, value in figures.items()
        ]
        return [title, *cells, state]

    is_closed = report.HasField("closed_at")
    state = f"closed at {format_local(report.closed_at.ToDatetime(UTC))}" if is_closed else "still open"
    yield f"Window {report.window} of {bank}, {state}. Amounts are in {currency}."
    if report.is_recovered:
        yield "It replaces windows that the gateway has lost, and contains only the amounts that they settled."
    yield ""
    rows = [["OTHER BANK", "SENT", "AMOUNT", "RECEIVED", "AMOUNT", "NET", "SETTLEMENT"]]
    for totals in report.counterparties:
        settlement = _describe_settlement(totals, bank) if is_closed else ""
        rows.append(row(totals.other_bank, _add_up([totals]), settlement))
    rows.append(row("Total", _add_up(report.counterparties), ""))
    yield from render_table(rows)
    yield ""
    for totals in report.counterparties:
        if totals.is_rebilled:
            yield f"The totals with {totals.other_bank} {REBILLED}."
    within = format_amount(int(report.within_minor), currency)
    yield f"Within {bank}: {within} in {pluralize(report.within_count, 'transfer')}."


def _add_up(counterparties: Sequence[CounterpartyTotals]) -> dict[str, int]:
    return {name: sum(int(getattr(totals, name)) for totals in counterparties) for name in _FIGURES}


def _describe_settlement(totals: CounterpartyTotals, bank: str) -> str:
    if not int(totals.net_minor):
        return "nothing to settle"
    if totals.is_settled:
        return f"settled: {totals.reference}" if totals.reference else "settled"
    if totals.obstacle:
        return totals.obstacle
    if int(totals.net_minor) < 0:
        return f"{bank} must pay {totals.other_bank}"
    return f"{totals.other_bank} must pay {bank}"
