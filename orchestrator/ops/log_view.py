"""Formats events and log lines for a terminal: local time, node, event, then the other fields as key=value."""

import json
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any

import click

from interbank.sanitize import escape_unprintable
from orchestrator.ops.log_lines import LogLine

_COLOURS = ("cyan", "green", "magenta", "blue", "yellow", "bright_cyan", "bright_magenta")
_EVENT_COLOURS = {
    "ready": "green", "backoff": "yellow", "exited": "yellow", "not-ready": "yellow", "killed": "red",
    "fatal": "red", "chaos": "magenta",
}  # fmt: skip
_LEVEL_COLOURS = {"warning": "yellow", "error": "red", "critical": "red"}
_SHOWN_APART = ("ts", "time", "node", "event", "level")
_NODE_WIDTH = 10


def choose_event_view(output: str) -> Callable[[Mapping[str, Any]], None]:
    """Return the function that prints one event of the supervisor."""
    return _print_json if output == "json" else show_event


def _print_json(entry: Mapping[str, Any]) -> None:
    click.echo(json.dumps(entry, ensure_ascii=False))


def show_event(entry: Mapping[str, Any]) -> None:
    """Print one event of the supervisor for people."""
    event = str(entry.get("event", ""))
    what = click.style(f"{event:<18}", fg=_EVENT_COLOURS.get(event))
    node = str(entry.get("node") or "supervisor")
    text = escape_unprintable(str(entry.get("text", "")))
    click.echo(f"{_local_time(entry.get('time'))} {_paint_node(node)} {what} {text}".rstrip())


def show_line(line: LogLine) -> None:
    """Print one line of a node's log."""
    fields = line.fields
    colour = _LEVEL_COLOURS.get(str(fields.get("level", "")).lower())
    what = click.style(escape_unprintable(str(fields.get("event", ""))), fg=colour)
    rest = " ".join(
        f"{escape_unprintable(key)}={_plain(value)}" for key, value in fields.items() if key not in _SHOWN_APART
    )
    click.echo(f"{_local_time(line.time)} {_paint_node(line.node)} {what} {click.style(rest, dim=True)}".rstrip())


def _local_time(text: object) -> str:
    try:
        moment = datetime.fromisoformat(str(text)).astimezone()
    except ValueError:
        return "---------- --:--:--.---"
    return moment.replace(tzinfo=None).isoformat(" ", "milliseconds")


def _paint_node(node: str) -> str:
    colour = _COLOURS[sum(node.encode()) % len(_COLOURS)]
    return click.style(f"{node:<{_NODE_WIDTH}}", fg=colour)


def _plain(value: object) -> str:
    text = escape_unprintable(str(value))
    return repr(text) if " " in text else text
