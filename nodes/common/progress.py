"""Shows on stderr what a long-running command is doing. Nothing is printed for work that finishes quickly.

On a terminal, the rich library redraws a single line, and it is imported only in that case. If stderr is a file or
a pipe, each new message is a line of plain text. Text is never interpreted as markup or as escape sequences.
"""

import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import contextmanager, suppress
from typing import Self

lazy import rich.progress
lazy from rich.console import Console

from interbank.sanitize import escape_unprintable

_MESSAGE_DELAY_S = 1.0
_FIRST_ESTIMATE_S = 2.0
_TERMINAL_INTERVAL_S = 0.25
_LOG_INTERVAL_S = 10.0
"""The time between two estimates, which keeps the log of a nightly job readable."""
_stages: list[Progress] = []
"""The stages that have been entered, outermost first."""


class Progress:
    """A context manager that reports the progress of one stage of a command.

    Either give it a ``label`` and call `advance`, which estimates the remaining time, or word each message
    yourself and call `update`. ``total`` is the amount of work in any unit. It may be an estimate, and is 0 if
    the amount is unknown.
    """

    def __init__(self, label: str = "", total: int = 0, now_s: Callable[[], float] = time.monotonic) -> None:
        self._label, self._total, self._now_s = label, total, now_s
        self._done = 0
        self._started_s = now_s()
        self._first: tuple[float, int] | None = None
        """The time and the amount of the first finished work. A slow start must not distort the estimate."""
        self._due_s = self._started_s + _FIRST_ESTIMATE_S
        self._message = self._printed = ""
        self._display: rich.progress.Progress | None = None
        self._timer: threading.Timer | None = None
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        outer = _stages[-1:]
        _stages.append(self)
        for stage in outer:
            stage.clear()  # A terminal has one line for progress.
            # Otherwise, many short stages would add up to a long silence.
            self._due_s = min(self._due_s, _stages[0]._started_s + _FIRST_ESTIMATE_S)
        return self

    def __exit__(self, *_: object) -> None:
        if self._timer:
            self._timer.cancel()
        self.clear()
        _stages.remove(self)

    def clear(self) -> None:
        """Remove the message until the next update."""
        with self._lock, suppress(OSError):
            self._message = ""
            if self._display:
                self._display.stop()
                self._display = None

    def update(self, message: str, done: int | None = None) -> None:
        """Replace the message, and set the amount of work that is ``done``."""
        self._message = message
        if done is not None:
            self._done = done
        delay_s = self._started_s + _MESSAGE_DELAY_S - self._now_s()
        if delay_s <= 0:
            self._draw()
        elif self._timer is None:
            # The next update may be far off, so a timer shows the current message when the delay ends.
            self._timer = threading.Timer(delay_s, self._draw)
            self._timer.daemon = True
            self._timer.start()

    def advance(self, amount: int = 0) -> None:
        """Add finished work, in the unit of ``total``. Call it for each page rather than for each record."""
        self._done += amount
        now_s = self._now_s()
        if self._done and not self._first:
            self._first = now_s, self._done
        if now_s < self._due_s:
            return
        self._due_s = now_s + (_TERMINAL_INTERVAL_S if sys.stderr.isatty() else _LOG_INTERVAL_S)
        self._message = self._describe(now_s)
        self._printed = ""  # An estimate that has not changed still shows that the job is alive.
        self._draw()

    def advance_to(self, done: int) -> None:
        """Like `advance`, for a caller who knows the whole amount that is ``done``."""
        self.advance(done - self._done)

    def track[Page: Sized](self, pages: Iterable[Page]) -> Iterator[Page]:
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

    def _draw(self) -> None:
        with self._lock, suppress(OSError):  # A closed terminal must not abort a backup.
            message = escape_unprintable(self._message)
            if not message:
                return
            if sys.stderr.isatty():
                display = self._display = self._display or self._start_display()
                display.update(display.task_ids[0], description=message, completed=self._done, refresh=True)
            elif message != self._printed:
                self._printed = message
                sys.stderr.write(f"{message}\n")
                sys.stderr.flush()

    def _start_display(self) -> rich.progress.Progress:
        columns: list[rich.progress.ProgressColumn] = []
        if self._total:
            columns.append(rich.progress.BarColumn(20))
        if self._total and not self._label:  # An estimate has a percentage instead, because its unit is arbitrary.
            columns.append(rich.progress.MofNCompleteColumn())
        display = rich.progress.Progress(
            *columns,
            rich.progress.TextColumn("{task.description}", markup=False),
            console=Console(stderr=True),
            auto_refresh=False,
            transient=True,
            redirect_stdout=False,
            redirect_stderr=False,
        )
        display.add_task("", total=self._total or None)
        display.start()
        return display


@contextmanager
def show_waiting(label: str) -> Iterator[None]:
    """Report how long a stage has lasted whose amount of work is unknown. A stage within it speaks instead."""
    has_ended = threading.Event()

    def tick() -> None:
        while not has_ended.wait(_TERMINAL_INTERVAL_S):
            if _stages[-1] is progress:
                progress.advance()

    with Progress(label) as progress:
        (thread := threading.Thread(target=tick, daemon=True)).start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()


def _format_time(duration_s: float) -> str:
    minutes, seconds = divmod(max(round(duration_s), 1), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {seconds} s" if minutes else f"{seconds} s"
