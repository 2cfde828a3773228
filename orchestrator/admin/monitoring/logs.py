"""Prints the nodes' logs and the supervisor's events."""

import json
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any

import click

from interbank.sanitize import escape_unprintable
from nodes.common.local_time import format_local
from nodes.telemetry.log_reader import LogLine

_PREFIX_FIELDS = ("ts", "time", "node", "event", "level")
_NODE_COLORS = ("cyan", "green", "magenta", "blue", "yellow", "bright_cyan", "bright_magenta")
_LEVEL_COLORS = {"warning": "yellow", "error": "red", "critical": "red"}
_EVENT_COLORS = {
    "ready": "green",
    "chaos": "magenta",
    **dict.fromkeys(("backoff", "not-ready"), "yellow"),
    **dict.fromkeys(("killed", "fatal"), "red"),
}


def print_log_line(line: LogLine, output: str) -> None:
    """Print a line as JSON, or as its local time, node and event followed by key=value pairs."""
    fields = line.fields
    if output == "json":
        click.echo(json.dumps({"time": line.time, "node": line.node, **fields}))
        return
    color = _LEVEL_COLORS.get(str(fields.get("level")))
    event = click.style(escape_unprintable(str(fields.get("event", ""))), fg=color)
    pairs = " ".join(f"{key}={_format_value(value)}" for key, value in fields.items() if key not in _PREFIX_FIELDS)
    click.echo(f"{_prefix(line.time, line.node)} {event} {click.style(escape_unprintable(pairs), dim=True)}")


def event_printer(output: str) -> Callable[[Mapping[str, Any]], None]:
    """Return a function that prints one event of the supervisor in the format ``output``."""

    def print_event(entry: Mapping[str, Any]) -> None:
        if output == "json":
            click.echo(json.dumps(entry))
            return
        name = escape_unprintable(str(entry.get("event", "")))
        prefix = _prefix(str(entry.get("time")), entry.get("node") or "supervisor")
        text = escape_unprintable(str(entry.get("text", "")))
        click.echo(
            f"{prefix} {click.style(name, fg=_EVENT_COLORS.get(name))}{' ' * (18 - len(name))} {text}".rstrip()
        )

    return print_event


def _prefix(time: str, node: str) -> str:
    try:
        local_time = format_local(datetime.fromisoformat(time), "milliseconds")
    except ValueError, OverflowError:
        local_time = "---------- --:--:--.---"
    return f"{local_time} {click.style(node.ljust(10), fg=_NODE_COLORS[sum(node.encode()) % len(_NODE_COLORS)])}"


def _format_value(value: object) -> str:
    is_word = isinstance(value, str) and " " not in value
    return str(value) if is_word else json.dumps(value, ensure_ascii=False, separators=(",", ":"))
