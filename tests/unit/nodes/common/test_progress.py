"""Tests what a long command prints about its progress."""

import sys

import pytest

from nodes.common.progress import Progress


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


def test_a_slow_start_does_not_distort_the_estimate(capsys: pytest.CaptureFixture[str]) -> None:
    work(4, [100, 110])
    assert capsys.readouterr().err == "copying: 1 min 40 s so far\ncopying: 50 %, about 20 s left\n"


def test_a_terminal_is_left_without_the_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    work(4, [1, 3])
    assert capsys.readouterr().err == "\r\x1b[Kcopying: 50 %, about 4 s left\r\x1b[K"
