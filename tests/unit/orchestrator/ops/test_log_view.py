"""Log lines on a terminal: text from callers cannot control it."""

import json
import time

import pytest

from orchestrator.ops.log_lines import LogLine
from orchestrator.ops.log_view import show_event, show_line

WIPE = "\x1b]0;owned\x07\x1b[2J"


@pytest.mark.parametrize("text", [json.dumps({"event": "request", "user": WIPE, WIPE: 1}), f"{WIPE} printed"])
def test_a_log_line_sends_no_control_characters(text, capsys, monkeypatch):
    monkeypatch.setenv("NO_COLOR", "1")
    show_line(LogLine("2026-03-01T12:00:00.000Z", "gateway", text))
    shown = capsys.readouterr().out.rstrip("\n")
    assert shown.isprintable()
    assert "owned" in shown


def test_an_event_sends_no_control_characters(capsys):
    show_event({"time": "2026-03-01T12:00:00.000Z", "node": "HDFC", "event": "not-ready", "text": WIPE})
    assert capsys.readouterr().out.rstrip("\n").isprintable()


def test_lines_of_different_days_are_told_apart(capsys, monkeypatch):
    monkeypatch.setenv("TZ", "Asia/Kolkata")
    time.tzset()
    show_event({"time": "2026-03-01T18:30:00.250Z", "node": "HDFC", "event": "ready", "text": "serving"})
    show_line(LogLine("2026-03-01T18:29:59.999Z", "gateway", "stopped"))
    monkeypatch.undo()
    time.tzset()
    assert [line[:23] for line in capsys.readouterr().out.splitlines()] == [
        "2026-03-02 00:00:00.250",
        "2026-03-01 23:59:59.999",
    ]
