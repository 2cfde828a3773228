"""When a problem becomes an alert, and when that alert ends."""

import json

import pytest

from nodes.health.status import Problem
from nodes.telemetry.warning_codes import WarningCode
from orchestrator.supervisor.alert_rules import (
    Line,
    Notices,
    describe,
    describe_subject,
    find_news,
    review,
    review_proposals,
    shorten_outbox,
)

PROBLEM = Problem("HDFC", "disk_nearly_full")


def announce(timeline, step_s=20.0):
    """Return the messages, as + or - and a step's number. A step is x (present), . (absent) or ? (silent)."""
    histories, told, messages = {}, [], []
    for step, mark in enumerate(timeline, 1):
        present, silent = [PROBLEM] * (mark == "x"), ["HDFC"] * (mark == "?")
        histories = review(histories, present, silent, elapsed_s=step_s, after_s=60)
        begun, ended = find_news(histories, told, is_failing=False)
        told = [problem for problem in told + begun if problem not in ended]
        messages += [f"+{step}"] * len(begun) + [f"-{step}"] * len(ended)
    return messages


@pytest.mark.parametrize(
    ("timeline", "messages"),
    [
        pytest.param("xx" + "." * 200, [], id="a brief problem causes nothing"),
        pytest.param("x" * 200, ["+3"], id="a lasting problem is announced once"),
        pytest.param("xxx" + "." * 200, ["+3", "-18"], id="it ends after five quiet minutes"),
        pytest.param("x.." * 100, ["+7"], id="a flapping problem is one alert"),
        pytest.param(("x" + "." * 90) * 5, [], id="rare blips do not add up"),
        pytest.param("xxx" + "?" * 200, ["+3"], id="a node's silence ends no alert"),
        pytest.param(("xxx" + "." * 30) * 2, ["+3", "-18", "+36", "-66"], id="a second alert ends later"),
        pytest.param(("xxx" + "." * 4397) * 2, ["+3", "-18", "+4403", "-4418"], id="a quiet day resets that"),
    ],
)
def test_a_problem_is_announced_when_it_has_lasted_and_when_it_is_over(timeline, messages):
    assert announce(timeline) == messages


@pytest.mark.parametrize("gap_minutes", [1, 5, 6, 11, 21, 41, 81, 161, 321])
def test_no_rhythm_of_flapping_sends_many_messages_in_a_day(gap_minutes):
    assert 0 < len(announce((("x" + "." * gap_minutes) * 1440)[:1440], step_s=60)) <= 16


@pytest.mark.parametrize("code", WarningCode)
def test_every_warning_can_be_announced(code):
    assert f"[{code}]" in describe(Problem("gateway", code), has_ended=False)


@pytest.mark.parametrize(
    ("newest", "announced"),
    [
        ("1111111111", ".!........"),
        ("1000000000", ".........."),  # A colleague accepts it at once.
        ("11223344444444", ".!.........!.."),
        ("2211111111111111", ".!.............."),  # An older proposal remains.
        ("11??1111111111", ".!............"),  # The gateway restarts.
        ("99000000000011", ".!...........!"),  # The clock is set back.
    ],
)
def test_each_new_proposal_is_announced_once_and_with_pauses(newest, announced):
    notices, found = Notices(), ""
    for digit in newest:
        newest_us = None if digit == "?" else int(digit)
        notices, is_due = review_proposals(notices, newest_us, elapsed_s=30, after_s=60)
        found += "!" if is_due else "."
    assert found == announced


def test_the_subject_counts_only_the_problems_that_are_still_present():
    problems = [Problem("gateway", f"code_{number}") for number in range(9)]
    histories = review({}, problems, (), elapsed_s=60, after_s=60)
    histories = review(histories, problems[:2], (), elapsed_s=4, after_s=60)
    assert describe_subject(histories, problems).split()[0] == "2"


def test_a_full_outbox_keeps_the_beginning_of_an_alert_that_continues():
    lasting, flapping = Problem("gateway", "lasting"), Problem("gateway", "flapping")
    lines = [Line("any text", lasting), *(Line("any text", None if n % 2 else flapping) for n in range(200))]
    assert shorten_outbox(lines, [lasting]) == [lines[0], *lines[-50:]]


def test_a_saved_line_keeps_its_meaning_even_if_release_3_1_saved_only_its_text():
    problem, at = Problem("gateway", "lasting"), "2026-03-02 10:00 UTC"
    lines = [
        Line(f"{at} PROBLEM gateway: lasting [lasting].", problem),
        Line(f"{at} RESOLVED gateway: lasting [lasting]."),
        Line(
            f"{at} WAITING A change needs a second operator. Open Proposals in the staff console.", is_notice=True
        ),
    ]
    assert [Line.load(line.text, [problem]) for line in lines] == lines
    reworded = [line._replace(text="any text") for line in lines]
    assert [Line.load(saved, []) for saved in json.loads(json.dumps(reworded))] == reworded
