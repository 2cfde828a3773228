"""Shows the progress of a long-running command on stderr, with an estimate of the remaining time.

On a terminal, a single line is updated in place. If stderr is a file or a pipe, a new line is written every few
seconds, so that the log of a nightly job stays readable. Nothing is printed for work that finishes quickly.
"""

import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import suppress
from typing import Self, TypeVar

Page = TypeVar("Page", bound=Sized)

_DELAY_S = 2.0
_TERMINAL_INTERVAL_S = 0.25
_LOG_INTERVAL_S = 10.0
_ERASE_LINE = "\r\x1b[K"


class Progress:
    """Reports the progress of one stage of a command.

    Use it as a context manager, as in ``with Progress("auditing", count) as progress``. ``total`` is the amount of
    work in any unit, and may be an estimate. Pass 0 if the amount is unknown, in which case only the elapsed time
    is shown.
    """

    def __init__(self, label: str, total: int = 0, now_s: Callable[[], float] = time.monotonic) -> None:
        self._label, self._total, self._now_s = label, total, now_s
        self._done = 0
        self._started_s = now_s()
        self._first: tuple[float, int] | None = None
        """The time and the amount of the first finished work. A slow start must not distort the estimate."""
        self._due_s = self._started_s + _DELAY_S
        self._is_on_screen = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_on_screen:
            _write(_ERASE_LINE)

    def advance(self, amount: int = 0) -> None:
        """Add finished work, in the unit of ``total``. Call it for each page rather than for each record."""
        self._done += amount
        now_s = self._now_s()
        if self._done and not self._first:
            self._first = now_s, self._done
        if now_s < self._due_s:
            return
        line = self._describe(now_s)
        self._is_on_screen = sys.stderr.isatty()
        self._due_s = now_s + (_TERMINAL_INTERVAL_S if self._is_on_screen else _LOG_INTERVAL_S)
        _write(_ERASE_LINE + line if self._is_on_screen else f"{line}\n")

    def track(self, pages: Iterable[Page]) -> Iterator[Page]:
        """Yield ``pages``, and advance by the length of each page once the caller has processed it."""
        for page in pages:
            yield page
            self.advance(len(page))

    def _describe(self, now_s: float) -> str:
        first_s, first_done = self._first or (now_s, 0)
        if not first_done < self._done <= self._total:
            return f"{self._label}: {_format_time(now_s - self._started_s)} so far"
        remaining_s = (now_s - first_s) * (self._total - self._done) / (self._done - first_done)
        return f"{self._label}: {100 * self._done // self._total} %, about {_format_time(remaining_s)} left"


def _format_time(duration_s: float) -> str:
    minutes, seconds = divmod(max(round(duration_s), 1), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {seconds} s" if minutes else f"{seconds} s"


def _write(text: str) -> None:
    with suppress(OSError):  # A closed terminal must not abort a backup.
        sys.stderr.write(text)
        sys.stderr.flush()
