"""The report of a run: a self-contained HTML page, and the same data as JSON."""

import json
from collections.abc import Sequence
from html import escape
from pathlib import Path
from typing import Any

from orchestrator.chaos.bench.measuring import Result
from orchestrator.chaos.bench.orders import SLOTS_PER_S
from orchestrator.chaos.bench.view import list_others, make_document, make_rows
from orchestrator.config.files import atomic_write
from orchestrator.output.pages import draw_bars, draw_curves, write_legend, write_page, write_table

PAGE, DOCUMENT = "bench.html", "bench.json"
_ROLES = {"gateway": "gateway", "bank": "banks", "generator": "callers"}


def write_report(folder: Path, results: Sequence[Result], machine: dict[str, Any]) -> Path:
    """Write the page and the JSON file; return the page's path."""
    folder.mkdir(parents=True, exist_ok=True)
    document = json.dumps(make_document(results, machine), indent=1)
    atomic_write(folder / DOCUMENT, document.encode() + b"\n", mode=0o644)
    atomic_write(folder / PAGE, make_page(results, machine).encode(), mode=0o644)
    return folder / PAGE


def make_page(results: Sequence[Result], machine: dict[str, Any]) -> str:
    """Return the page as HTML."""
    by_title = {result.load.title: result for result in results}
    rates = {title: [("", result.payments_per_s)] for title, result in by_title.items()}
    costs = {
        title: [(name, result.cpu_us_per_payment(role)) for role, name in _ROLES.items()]
        for title, result in by_title.items()
    }
    shares = {
        title: [(ms, share * 100) for ms, share in result.tally.latencies.curve()]
        for title, result in by_title.items()
    }
    body = [
        "<h1>cluster bench</h1>",
        f"<p>{escape(_describe_machine(machine))}</p>",
        write_table(make_rows(results), "figures"),
        *(f'<p class="red">{escape(line)}</p>' for line in list_others(results)),
        "<h2>Payments a second</h2>",
        draw_bars(rates, "payments/s"),
        "<h2>Processor time per payment, µs</h2>",
        write_legend(_ROLES.values()),
        draw_bars(costs, "µs"),
        "<h2>Share of payments within each latency, %</h2>",
        write_legend(by_title),
        draw_curves(shares, "ms", is_x_logarithmic=True),
    ]
    for title, result in by_title.items():
        points = [(slot / SLOTS_PER_S, count * SLOTS_PER_S) for slot, count in enumerate(result.payments_by_slot)]
        body.append(f"<h2>Payments a second over time: {escape(title)}</h2>")
        body.append(draw_curves({title: points}, "s", is_x_logarithmic=False))
    return write_page("cluster bench", body)


def _describe_machine(machine: dict[str, Any]) -> str:
    return (
        f"{machine['cores']} cores, {machine['memory_bytes'] / 2**30:.0f} GB, {machine['system']},"
        f" Python {machine['python']}; {machine['file_system']}, fsync of {machine['fsync_ms']:.2f} ms;"
        f" measured at {machine['at']}. Callers share the machine with the nodes."
    )
