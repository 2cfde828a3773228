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
    work(100, [3, 6, 9, 300])
    assert capsys.readouterr() == (
        "",
        "copying: 1 %, about 4 min 57 s left\ncopying: 4 %, about 2 h 0 min left\n",
    )


@pytest.mark.parametrize("total", [0, 1])
def test_work_of_unknown_or_underestimated_size_shows_the_elapsed_time(
    total: int, capsys: pytest.CaptureFixture[str]
) -> None:
    work(total, [1, 5])
    assert capsys.readouterr().err == "copying: 5 s so far\n"


def test_a_terminal_is_left_without_the_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    work(2, [4])
    assert capsys.readouterr().err == "\r\x1b[Kcopying: 50 %, about 4 s left\r\x1b[K"
