"""Logs of several nodes are read as one, from the files as the nodes leave them."""

import json
import os
import re
from zoneinfo import ZoneInfo

import pytest

from nodes.common.local_time import set_zone
from nodes.telemetry.log_reader import LogFilter, LogFollower, LogLine, read_last
from orchestrator.admin.monitoring.logs import event_printer, print_log_line


def write(path, *seconds, **fields):
    with path.open("a") as file:
        for second in seconds:
            line = {"time": f"2026-03-01T12:00:{second:02}.000Z", "event": f"{path.name} {second}", **fields}
            file.write(json.dumps(line) + "\n")


def events(lines):
    return [line.fields["event"] for line in lines]


def last(logs, where=None, count=50):
    return events(list(read_last(logs, ["gateway", "HDFC"], where or LogFilter(), count)))


def test_lines_of_all_nodes_are_merged_by_time(tmp_path):
    write(tmp_path / "gateway.log", 1, 4)
    write(tmp_path / "HDFC.log", 2, 3)
    assert last(tmp_path) == ["gateway.log 1", "HDFC.log 2", "HDFC.log 3", "gateway.log 4"]


def test_the_count_applies_to_all_nodes_together(tmp_path):
    write(tmp_path / "gateway.log", 1, 2, 3)
    write(tmp_path / "HDFC.log", 4)
    assert last(tmp_path, count=2) == ["gateway.log 3", "HDFC.log 4"]
    assert last(tmp_path, count=0) == []


def test_rotated_files_are_read_oldest_first(tmp_path):
    write(tmp_path / "HDFC.log.2", 1)
    write(tmp_path / "HDFC.log.1", 2)
    write(tmp_path / "HDFC.log", 3)
    assert last(tmp_path, count=2) == ["HDFC.log.1 2", "HDFC.log 3"]


def test_a_long_log_is_read_from_its_end(tmp_path, monkeypatch):
    monkeypatch.setattr("nodes.telemetry.log_reader._BLOCK_BYTES", 100)
    (tmp_path / "HDFC.log.1").mkdir()  # reading it would fail
    write(tmp_path / "HDFC.log", *range(60))
    assert last(tmp_path, count=50) == [f"HDFC.log {second}" for second in range(10, 60)]
    assert last(tmp_path, LogFilter(since="2026-03-01T12:00:58.000Z")) == ["HDFC.log 58", "HDFC.log 59"]
    for second in (0, 17, 30, 59):
        assert last(tmp_path, LogFilter(payment_id=f'HDFC.log {second}"'), count=1) == [f"HDFC.log {second}"]


def test_a_line_written_between_the_last_ones_and_following_is_shown_once(tmp_path):
    write(tmp_path / "HDFC.log", 1)
    follower = LogFollower(tmp_path, ["HDFC"])
    write(tmp_path / "HDFC.log", 2)
    assert events(read_last(tmp_path, ["HDFC"], LogFilter(), 50, follower.ends)) == ["HDFC.log 1"]
    assert events(follower.read_new(LogFilter())) == ["HDFC.log 2"]


def test_lines_of_the_audit_log_have_their_own_times(tmp_path):
    lines = [f'{{"at":"2026-03-01T12:00:0{second}.000000Z","action":"login"}}\n' for second in (1, 2)]
    (tmp_path / "audit.log").write_text("".join(lines))
    since = LogFilter(since="2026-03-01T12:00:01.500Z")
    assert [line.time for line in read_last(tmp_path, ["audit"], since, 50)] == ["2026-03-01T12:00:02.000000Z"]


def test_filters_are_combined(tmp_path):
    write(tmp_path / "gateway.log", 1, 2, payment_id="p1")
    write(tmp_path / "HDFC.log", 3, payment_id="p2")
    assert last(tmp_path, LogFilter(payment_id="p1")) == ["gateway.log 1", "gateway.log 2"]
    assert last(tmp_path, LogFilter(since="2026-03-01T12:00:02.000Z", payment_id="p1")) == ["gateway.log 2"]
    assert last(tmp_path, LogFilter(pattern=re.compile("HDFC.*3"))) == ["HDFC.log 3"]


def test_printed_output_is_dated_by_its_file(tmp_path):
    write(tmp_path / "gateway.log", 1)
    (tmp_path / "HDFC.stderr").write_text("Traceback\n")
    assert last(tmp_path) == ["gateway.log 1", "Traceback"]


def test_old_printed_output_does_not_displace_newer_lines(tmp_path):
    (tmp_path / "HDFC.stderr").write_text("one\ntwo\n")
    os.utime(tmp_path / "HDFC.stderr", (0, 0))
    write(tmp_path / "HDFC.log", 1, 2)
    assert last(tmp_path, count=2) == ["HDFC.log 1", "HDFC.log 2"]


def test_a_torn_line_is_shown_as_it_is(tmp_path):
    (tmp_path / "HDFC.log").write_bytes(b'{"time": "2026-03-01T12:00:01.000Z", "ev\xff')
    assert last(tmp_path) == ['{"time": "2026-03-01T12:00:01.000Z", "ev\N{REPLACEMENT CHARACTER}']


def test_a_line_that_follows_a_torn_one_keeps_its_time(tmp_path):
    """A node that was killed while it wrote goes on in the same line."""
    (tmp_path / "HDFC.log").write_text('{"time": "2026-03-01T1')
    write(tmp_path / "HDFC.log", 2)
    [line] = read_last(tmp_path, ["HDFC"], LogFilter(), 50)
    assert line.time == "2026-03-01T12:00:02.000Z"


def test_a_follower_returns_only_new_and_complete_lines(tmp_path):
    write(tmp_path / "HDFC.log", 1)
    follower = LogFollower(tmp_path, ["HDFC"])
    assert follower.read_new(LogFilter()) == []
    with (tmp_path / "HDFC.log").open("a") as file:
        file.write('{"event": "half')
    assert follower.read_new(LogFilter()) == []
    with (tmp_path / "HDFC.log").open("a") as file:
        file.write(' and whole"}\n')
    assert events(list(follower.read_new(LogFilter()))) == ["half and whole"]
    assert follower.read_new(LogFilter()) == []


def test_a_follower_picks_up_a_log_that_is_created_later(tmp_path):
    follower = LogFollower(tmp_path, ["HDFC"])
    write(tmp_path / "HDFC.log", 1)
    assert events(list(follower.read_new(LogFilter()))) == ["HDFC.log 1"]


def test_a_follower_survives_rotation_and_truncation(tmp_path):
    write(tmp_path / "HDFC.log", 1, 2)
    follower = LogFollower(tmp_path, ["HDFC"])
    with (tmp_path / "HDFC.log").open("a") as file:
        file.write('{"event": "the last before it"}\n')
    (tmp_path / "HDFC.log").rename(tmp_path / "HDFC.log.1")
    write(tmp_path / "HDFC.log", 3)
    assert sorted(events(list(follower.read_new(LogFilter())))) == ["HDFC.log 3", "the last before it"]
    (tmp_path / "HDFC.log").write_text("")
    assert follower.read_new(LogFilter()) == []
    write(tmp_path / "HDFC.log", 4)
    assert events(list(follower.read_new(LogFilter()))) == ["HDFC.log 4"]


ESCAPES = "\x1b]0;owned\x07\x1b[2J"


@pytest.mark.parametrize(
    "text", [json.dumps({"event": "request", "user": ESCAPES, ESCAPES: 1}), f"{ESCAPES} printed"]
)
def test_a_log_line_sends_no_control_characters(text, capsys, monkeypatch):
    monkeypatch.setenv("NO_COLOR", "1")
    print_log_line(LogLine("2026-03-01T12:00:00.000Z", "gateway", text), "table")
    shown = capsys.readouterr().out.rstrip("\n")
    assert shown.isprintable()
    assert "owned" in shown


def test_an_event_sends_no_control_characters(capsys):
    event_printer("table")(
        {"time": "2026-03-01T12:00:00.000Z", "node": "HDFC", "event": "not-ready", "text": ESCAPES}
    )
    assert capsys.readouterr().out.rstrip("\n").isprintable()


def test_lines_show_the_local_date_and_time(capsys):
    set_zone(ZoneInfo("Asia/Kolkata"))
    event_printer("table")(
        {"time": "2026-03-01T18:30:00.250Z", "node": "HDFC", "event": "ready", "text": "serving"}
    )
    print_log_line(LogLine("2026-03-01T18:29:59.999Z", "gateway", "stopped"), "table")
    assert [line[:23] for line in capsys.readouterr().out.splitlines()] == [
        "2026-03-02 00:00:00.250",
        "2026-03-01 23:59:59.999",
    ]


def test_nested_fields_are_shown_as_json(capsys):
    text = json.dumps({"event": "call", "method": "Pay", "error": "no bank", "request": {"amount_minor": 5}})
    print_log_line(LogLine("2026-03-01T12:00:00.000Z", "gateway", text), "table")
    assert capsys.readouterr().out.endswith('call method=Pay error="no bank" request={"amount_minor":5}\n')


def test_a_line_as_json_has_no_control_characters_and_cannot_claim_another_node(capsys):
    fields = {"node": "gateway", "event": f"{ESCAPES}\x9d52\x9c\x7f"}
    print_log_line(LogLine("", "console-2", json.dumps(fields)), "json")
    shown = capsys.readouterr().out.rstrip("\n")
    assert shown.isprintable()
    assert json.loads(shown) == fields | {"time": "", "node": "console-2"}
    assert LogLine("", "supervisor", json.dumps(fields)).fields == fields


@pytest.mark.parametrize(
    ("time", "text"), [("", "[" * 200_000), ("9999-12-31T23:59:59-23:00", "[")], ids=["deep", "late"]
)
def test_a_line_that_is_nested_too_deeply_or_dated_too_late_is_still_shown(capsys, time, text):
    print_log_line(LogLine(time, "console-2", text), "table")
    assert text in capsys.readouterr().out
