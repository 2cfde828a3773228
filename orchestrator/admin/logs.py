"""Prints the nodes' logs and the supervisor's events, and parses the times that select them."""

import json
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

import click

from interbank.sanitize import escape_unprintable
from nodes.telemetry.log_reader import LogLine, format_time
from orchestrator.output.local_time import from_local, to_local

_UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}

_PREFIX_FIELDS = ("ts", "time", "node", "event", "level")
_NODE_COLORS = ("cyan", "green", "magenta", "blue", "yellow", "bright_cyan", "bright_magenta")
_LEVEL_COLORS = {"warning": "yellow", "error": "red", "critical": "red"}
_EVENT_COLORS = {
    "ready": "green",
    "chaos": "magenta",
    **dict.fromkeys(("backoff", "not-ready"), "yellow"),
    **dict.fromkeys(("killed", "fatal"), "red"),
}


def parse_since(text: str, now: datetime | None = None) -> str:
    """Return the result of `parse_time` as a log time."""
    return format_time(parse_time(text, now).timestamp())


def parse_time(text: str, now: datetime | None = None) -> datetime:
    """Convert an age (``90s``, ``5m``, ``2h``, ``1d``) or an RFC 3339 time to a UTC time. Raises ValueError."""
    if match := re.fullmatch(r"(\d{1,9})([smhd])", text):
        age_s = int(match[1]) * _UNIT_SECONDS[match[2]]
        return datetime.fromtimestamp(max(0.0, (now or datetime.now(UTC)).timestamp() - age_s), UTC)
    try:
        at = datetime.fromisoformat(text)
        return (at if at.tzinfo else from_local(at)).astimezone(UTC)
    except (ValueError, OverflowError):
        raise ValueError(
            f"{text!r} is not a time; use an age such as 90s, 5m, 2h or 1d, or a timestamp such as"
            " 2026-01-31T10:00:00Z"
        ) from None


# Output


def print_log_line(line: LogLine, output: str) -> None:
    """Print a line as JSON, or as its local time, node and event followed by key=value pairs."""
    fields = line.fields
    if output == "json":
        click.echo(json.dumps({"time": line.time, "node": line.node, **fields}, ensure_ascii=False))
        return
    color = _LEVEL_COLORS.get(str(fields.get("level")))
    event = click.style(escape_unprintable(str(fields.get("event", ""))), fg=color)
    pairs = " ".join(f"{key}={_format_value(value)}" for key, value in fields.items() if key not in _PREFIX_FIELDS)
    click.echo(f"{_prefix(line.time, line.node)} {event} {click.style(escape_unprintable(pairs), dim=True)}")


def event_printer(output: str) -> Callable[[Mapping[str, Any]], None]:
    """Return a function that prints one event of the supervisor in the format ``output``."""

    def print_event(entry: Mapping[str, Any]) -> None:
        if output == "json":
            click.echo(json.dumps(entry, ensure_ascii=False))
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
        local_time = to_local(datetime.fromisoformat(time)).replace(tzinfo=None).isoformat(" ", "milliseconds")
    except ValueError:
        local_time = "---------- --:--:--.---"
    return f"{local_time} {click.style(node.ljust(10), fg=_NODE_COLORS[sum(node.encode()) % len(_NODE_COLORS)])}"


def _format_value(value: object) -> str:
    is_word = isinstance(value, str) and " " not in value
    return str(value) if is_word else json.dumps(value, ensure_ascii=False, separators=(",", ":"))
