"""Prints `status` as a table or as JSON; plain text formatting, for speed."""

import json
import shutil
from collections.abc import Mapping
from typing import Any

import click

from orchestrator.ops.status import days_left, hint, list_warnings, make_rows, summarise
from orchestrator.supervisor.control import Nodes

_ONLY_WIDE = ("address", "version")
_LEAST_NEEDED = ("role", "cert", "port", "rss", "cpu", "pid", "uptime", "restarts")
"""The columns that are left out on a narrow terminal, in this order."""
_INFO_WIDTH = 40
_STATE_COLOURS = {
    "RUNNING": "green", "SERVING": "green", "STARTING": "cyan", "STOPPING": "cyan", "NOT_SERVING": "yellow",
    "BACKOFF": "yellow", "EXITED": "yellow", "FATAL": "red", "DOWN": "red",
}  # fmt: skip
_GAP = "  "
_ANY_WIDTH = 10_000
"""The width of a pipe."""


def show_status(nodes: Nodes, output: str, code: int) -> None:
    """Print the nodes as ``table``, ``wide`` or ``json``, which includes the command's exit code."""
    if output == "json":
        click.echo(json.dumps(_make_document(nodes, code), indent=2))
        return
    for line in format_table(nodes, is_wide=output == "wide"):
        click.echo(line)


def format_table(nodes: Nodes, *, is_wide: bool = False) -> list[str]:
    """Return the coloured lines of the table, with the summary and the hint last."""
    rows = make_rows(nodes)
    names = [name for name in rows[0] if is_wide or name not in _ONLY_WIDE]
    widths = {name: max(len(name), *(len(row[name]) for row in rows)) for name in names}
    if not is_wide:
        names = _fit(names, widths)
    lines = [_GAP.join(f"{name.upper():<{widths[name]}}" for name in names).rstrip()]
    lines += [_GAP.join(_paint(row[name], widths[name]) for name in names).rstrip() for row in rows]
    lines += [click.style(f"! {warning}", fg="yellow") for warning in list_warnings(nodes)]
    return [*lines, _format_last_line(nodes, len(lines[0]))]


def _fit(names: list[str], widths: Mapping[str, int]) -> list[str]:
    """Leave out columns until a row with an ordinary INFO, which is the last, fits the terminal."""
    room = shutil.get_terminal_size((_ANY_WIDTH, 24)).columns - _INFO_WIDTH
    for name in _LEAST_NEEDED:
        if sum(widths[each] + len(_GAP) for each in names[:-1]) <= room:
            break
        names = [each for each in names if each != name]
    return names


def _paint(text: str, width: int) -> str:
    padded = f"{text:<{width}}"
    return click.style(padded, fg=_STATE_COLOURS[text]) if text in _STATE_COLOURS else padded


def _format_last_line(nodes: Nodes, width: int) -> str:
    summary, advice = summarise(nodes), f"hint: {hint(nodes)}"
    room = min(shutil.get_terminal_size((100, 24)).columns, max(width, 80))
    return summary + " " * max(4, room - len(summary) - len(advice)) + click.style(advice, dim=True)


def _make_document(nodes: Nodes, code: int) -> dict[str, Any]:
    described = [
        {**node, "health": row["health"], "certificate_days_left": days_left(node), "info": row["info"]}
        for row, node in zip(make_rows(nodes), nodes, strict=True)
    ]
    return {
        "exit_code": code,
        "summary": summarise(nodes),
        "warnings": list_warnings(nodes),
        "nodes": described,
    }
