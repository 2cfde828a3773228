"""Formats the reconciliation of a bank's real money as text."""

from collections.abc import Iterable, Iterator, Sequence

from interbank.money import format_money
from interbank.v1 import reconciliation_pb2 as pb
from nodes.presentation import signatures
from nodes.presentation.reconciliation import Report, describe_item
from orchestrator.output.console import render_table, stream_table


def describe_report(report: Report, drawers: Sequence[pb.ReconciliationItem], *, wide: bool = False) -> list[str]:
    """Return the lines of the report, with the cash to count. ``wide`` adds the explanation of each line."""
    figures, rows = report.figures, list[list[str]]()

    def add(label: str, amount_minor: int | None = None, name: str = "", hint: str = "") -> None:
        amount = "" if amount_minor is None else format_money(amount_minor, figures.currency)
        rows.append([label, amount, name, *([hint] if wide else [])])

    for part in report.parts:
        add(part.title)
        for line in part.lines:
            add(f"  {line.label}", line.amount_minor, line.name, line.hint)
        add(f"  {part.total_label}", part.total_minor)
        if part.section == "held":
            add(report.surplus_label, figures.surplus_minor)
    if not figures.window:
        add("Cash to count")
        add("  Office", report.amounts_minor["cash_in_office"])
        for drawer in drawers:
            add(f"  {drawer.name or 'Drawer'}", drawer.amount_minor, drawer.account)
    title = f"Reconciliation of {figures.bank}: {report.period}, up to {figures.last_date}"
    conclusion = [report.verdict, report.check if report.agrees else "", report.cash_warning, report.cash_advice]
    heading = [title, *_describe_state(figures), report.coverage]
    return [*heading, "", *render_table(rows), "", *filter(None, conclusion)]


def _describe_state(figures: pb.GetReconciliationResponse) -> list[str]:
    if figures.HasField("signature"):
        return [signatures.describe_signature(figures.signature)]
    if obstacles := signatures.list_obstacles(figures):
        return ["Not signed. This is still missing:", *(f"  {obstacle.text}" for obstacle in obstacles)]
    return ["Not signed."] if figures.window else []


def describe_changes(report: Report) -> list[str]:
    """Return the lines that compare a signed report with the present records, unless the two agree."""
    if report.figures.is_comparison_unavailable:
        return [signatures.NOT_COMPARED]
    rows, currency = [["LINE", "SIGNED", "NOW"]], report.figures.currency
    for change in (changes := signatures.list_changes(report)):
        rows.append(
            [
                change.label,
                *(format_money(minor, currency) for minor in (change.signed_minor, change.present_minor)),
            ]
        )
    return [signatures.CHANGED, *render_table(rows)] if changes else []


def describe_items(pages: Iterable[pb.ListReconciliationItemsResponse], *, wide: bool = False) -> Iterator[str]:
    """Yield a table of a line's items. ``wide`` adds the ID of each transaction or transfer."""

    def rows() -> Iterator[Sequence[str]]:
        yield "DATE", "ITEM", "AMOUNT", "ACCOUNT", "NAME", "BY", *(["ID"] if wide else []), "TEXT"
        for page in pages:
            for item in page.items:
                amount = format_money(item.amount_minor, page.currency)
                ids = [item.transaction_id or item.transfer_id] if wide else []
                yield item.date, describe_item(item), amount, item.account, item.name, item.actor, *ids, item.note

    return stream_table(rows())
