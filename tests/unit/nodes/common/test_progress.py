"""Tests what a long command prints about its progress."""

import errno
import io
import sys
import time

import pytest

from nodes.common import progress as module
from nodes.common.progress import Progress, show_waiting
from tests.support.timing import wait_until


def work(total: int, times_s: list[float]) -> None:
    """Finish one unit of work at each of the times."""
    with Progress("copying", total, iter([0.0, *times_s]).__next__) as progress:
        for _ in progress.track(["x"] * len(times_s)):
            pass


def test_quick_work_prints_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    work(3, [0.5, 1, 1.5])
    assert capsys.readouterr() == ("", "")


def test_a_log_gets_a_line_with_the_remaining_time_every_ten_seconds(capsys: pytest.CaptureFixture[str]) -> None:
    work(100, [1, 4, 7, 226])
    assert capsys.readouterr() == (
        "",
        "copying: 2 %, about 4 min 54 s left\ncopying: 4 %, about 2 h 0 min left\n",
    )


@pytest.mark.parametrize("total", [0, 1])
def test_work_of_unknown_or_underestimated_size_shows_the_elapsed_time(
    total: int, capsys: pytest.CaptureFixture[str]
) -> None:
    work(total, [1, 5])
    assert capsys.readouterr().err == "copying: 5 s so far\n"


def test_a_wait_is_reported_without_any_update_except_while_a_stage_within_it_runs(capsys, monkeypatch):
    for name in ("_FIRST_ESTIMATE_S", "_LOG_INTERVAL_S", "_TERMINAL_INTERVAL_S"):
        monkeypatch.setattr(module, name, 0.001)
    with show_waiting("checking"):
        wait_until(lambda: "checking: " in capsys.readouterr().err, "shown")
        with Progress("copying"):
            capsys.readouterr()
            time.sleep(0.05)
            assert capsys.readouterr().err.count("checking: ") <= 1  # A tick may have been under way.
        wait_until(lambda: "checking: " in capsys.readouterr().err, "shown again")
    capsys.readouterr()
    time.sleep(0.02)
    assert capsys.readouterr() == ("", "")


def test_a_short_stage_is_reported_if_the_stage_around_it_is_long(capsys):
    with Progress("auditing", now_s=lambda: -5.0):
        work(2, [1])
    assert capsys.readouterr().err == "copying: 1 s so far\n"


def test_a_slow_start_does_not_distort_the_estimate(capsys: pytest.CaptureFixture[str]) -> None:
    work(4, [100, 110])
    assert capsys.readouterr().err == "copying: 1 min 40 s so far\ncopying: 50 %, about 20 s left\n"


def test_the_latest_message_is_shown_once_the_delay_has_passed(capsys):
    with Progress(now_s=iter([0, 0.99, 2, 3]).__next__) as progress:
        progress.update("starting")
        shown = []
        wait_until(lambda: shown.append(capsys.readouterr().err) or "".join(shown) == "starting\n", "shown")
        progress.update("starting")
        progress.update("measuring\x1b[2J")
    assert capsys.readouterr().err == "measuring\\x1b[2J\n"


def test_a_short_wait_shows_no_message(capsys):
    with Progress(now_s=iter([0, -30]).__next__) as progress:
        progress.update("starting")
    assert capsys.readouterr().err == ""


@pytest.fixture
def open_terminal(monkeypatch):
    def open_terminal():
        terminal = io.StringIO()
        terminal.isatty = lambda: True
        monkeypatch.setattr(sys, "stderr", terminal)
        monkeypatch.setenv("TERM", "xterm")
        monkeypatch.setenv("NO_COLOR", "1")
        return terminal

    return open_terminal


def test_a_terminal_gets_a_bar_with_the_count_and_the_literal_message(open_terminal):
    terminal = open_terminal()
    with Progress(total=4, now_s=iter([0, 2]).__next__) as progress:
        progress.update("[bold]HDFC :smile:", 3)
    assert "3/4 [bold]HDFC :smile:" in terminal.getvalue()


def test_a_terminal_is_left_without_the_line(open_terminal):
    terminal = open_terminal()
    work(4, [1, 3])
    assert "copying: 50 %, about 4 s left" in terminal.getvalue()
    assert terminal.getvalue().endswith("\x1b[2K")


@pytest.mark.parametrize("is_terminal", [True, False])
def test_a_closed_terminal_or_pipe_does_not_abort_the_work(open_terminal, is_terminal):
    def write(_):
        raise OSError(errno.EIO if is_terminal else errno.EPIPE, "closed")

    stream = open_terminal()
    stream.write, stream.isatty = write, lambda: is_terminal
    with Progress("copying", 3, iter([0, 10, 20, 30]).__next__) as progress:
        assert list(progress.track("abc")) == ["a", "b", "c"]
