"""The wait that commands, harnesses and tests share. It gives up on work that is stuck, but not on slow work.

A fixed timeout cannot tell the two apart, so a `Deadline` follows three rules:

1. Progress starts the timeout again. The caller defines progress as a step towards its own goal, such as a backlog
   that shrinks. CPU use is not progress, because idle nodes, load generators and crash loops all use the CPU.
2. Time that a process spends waiting for a free CPU does not count. Only Linux reports that time.
3. No wait lasts longer than ten times its timeout.
"""

import math
import subprocess
import time
from collections.abc import Callable
from typing import AnyStr

from nodes.common.platform import run_queue_delays_s

TIMEOUT_S = 60.0
"""The default timeout. Pass another only if the duration is itself a promise, or depends on the amount of data."""
CHECK_INTERVAL_S = 1.0
"""How often a deadline looks for progress and overload. A blocking call should check its deadline this often."""
_MAX_EXTENSION = 10
_MIN_PAUSE_S, _MAX_PAUSE_S = 0.01, 0.25


class Deadline:
    """Expires after ``timeout_s`` seconds without progress, by default `TIMEOUT_S`.

    ``has_progressed`` returns whether there has been progress since its last call. ``pid`` is the process that
    does the work. Without it, the deadline allows for whichever process the machine delays the most.
    """

    def __init__(
        self,
        timeout_s: float | None = None,
        has_progressed: Callable[[], bool] = lambda: False,
        pid: int | None = None,
    ) -> None:
        self._timeout_s = TIMEOUT_S if timeout_s is None else timeout_s
        self._has_progressed, self._pid = has_progressed, pid
        self._started_s = self._checked_s = time.monotonic()
        self._expires_s = self._started_s + self._timeout_s
        self._delays_s: dict[int, float] = {}

    def has_expired(self) -> bool:
        """Return whether to give up."""
        now_s = time.monotonic()
        if now_s - self._checked_s >= CHECK_INTERVAL_S:
            self._checked_s = now_s
            self._expires_s += self._measure_delay_s()
            if self._has_progressed():
                self._expires_s = now_s + self._timeout_s
        return now_s >= min(self._expires_s, self._started_s + _MAX_EXTENSION * self._timeout_s)

    @property
    def pause_s(self) -> float:
        """The seconds to sleep before the next probe. Probes back off, because they slow the work down."""
        return backoff_s(self._started_s)

    def _measure_delay_s(self) -> float:
        before, self._delays_s = self._delays_s, run_queue_delays_s(self._pid)
        return max([0.0, *(delay_s - before.get(pid, delay_s) for pid, delay_s in self._delays_s.items())])


def backoff_s(started_s: float, min_s: float = _MIN_PAUSE_S, max_s: float = _MAX_PAUSE_S) -> float:
    """Return the seconds between two probes: a tenth of the monotonic time since ``started_s``, within limits."""
    return min(max(min_s, (time.monotonic() - started_s) / 10), max_s)


def poll[T](probe: Callable[[], T], until: Callable[[T], object] = bool, *, deadline: Deadline | None = None) -> T:
    """Call ``probe`` until its result satisfies ``until`` or the deadline expires, and return the last result."""
    deadline = deadline or Deadline()
    while True:
        # In this order, a process that is descheduled after a probe does not give up on an outdated result.
        is_last, result = deadline.has_expired(), probe()
        if until(result) or is_last:
            return result
        time.sleep(deadline.pause_s)


def while_shrinking(backlog: Callable[[], float]) -> Deadline:
    """Return a deadline for which progress means that ``backlog`` returns less than it ever has."""
    smallest = math.inf

    def has_shrunk() -> bool:
        nonlocal smallest
        before, smallest = smallest, min(smallest, backlog())
        return smallest < before

    return Deadline(has_progressed=has_shrunk)


def communicate[AnyStr: (bytes, str)](
    process: subprocess.Popen[AnyStr], timeout_s: float | None = None
) -> tuple[AnyStr, AnyStr]:
    """Wait until a process exits, and return its standard output and standard error, as `Popen.communicate` does.

    Raises `subprocess.TimeoutExpired` when a `Deadline` of ``timeout_s`` expires, and leaves the process running.
    """
    deadline = Deadline(timeout_s)
    while True:
        try:
            return process.communicate(timeout=CHECK_INTERVAL_S)
        except subprocess.TimeoutExpired:
            if deadline.has_expired():
                raise
