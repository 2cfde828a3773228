"""Determines whether a process that does not respond is busy or hung.

The share of the CPU that the process uses is not enough to tell the two apart. The background threads of a hung
node use about 1 % of a core, and a slow machine may give a healthy node no more than that. However, the main
thread of a hung process sleeps, whereas the main thread of a slow process waits for the CPU or the disk. A frozen
process does not sleep either, but its CPU time does not increase.

If CPU time is very scarce, the main thread of a healthy process sleeps too, while gRPC's threads wait to bring it
the request. Their waits therefore count as work, but only while the main thread still wakes up for its timers.
"""

from collections import deque
from typing import NamedTuple

import psutil

from nodes.common.platform import SchedulerTimes, read_scheduler_times

_WINDOW_S = 30.0
_BUSY_CPU_SHARE = 0.05
"""A process that uses more than this share of one core counts as busy, even if its main thread sleeps."""


class CpuReading(NamedTuple):
    """The CPU time that a process has used, and whether its main thread sleeps at this moment."""

    cpu_s: float
    is_sleeping: bool
    scheduled: SchedulerTimes = SchedulerTimes()


def read_cpu(pid: int) -> CpuReading:
    """Return the CPU time and the state of a process. A process that has exited counts as sleeping."""
    try:
        process = psutil.Process(pid)
        times = process.cpu_times()
        is_sleeping = process.status() == psutil.STATUS_SLEEPING
        return CpuReading(times.user + times.system, is_sleeping, read_scheduler_times(pid))
    except psutil.Error:
        return CpuReading(0.0, is_sleeping=True)


class Activity:
    """The CPU readings of one process during the last 30 seconds."""

    def __init__(self) -> None:
        self._readings: deque[tuple[float, CpuReading]] = deque()
        self._first: tuple[float, CpuReading] | None = None

    def add(self, now_s: float, reading: CpuReading) -> None:
        """Add a reading that was taken at ``now_s``, in seconds on a monotonic clock."""
        self._first = self._first or (now_s, reading)
        self._readings.append((now_s, reading))
        while len(self._readings) > 1 and self._readings[1][0] <= now_s - _WINDOW_S:
            self._readings.popleft()

    @property
    def mean_cpu_share(self) -> float:
        """The share of one core that the process has used since the very first reading."""
        return self._share_since(*self._first) if self._first else 0.0

    def _share_since(self, start_s: float, first: CpuReading) -> float:
        end_s, last = self._readings[-1]
        return (last.cpu_s - first.cpu_s) / (end_s - start_s) if end_s > start_s else 0.0

    @property
    def is_busy(self) -> bool:
        """Whether the process uses a large share of the CPU, uses a little and rarely sleeps, or is starved."""
        if not self._readings:
            return False
        mostly_sleeps = sum(reading.is_sleeping for _, reading in self._readings) > len(self._readings) / 2
        return (
            self._share_since(*self._readings[0]) > (_BUSY_CPU_SHARE if mostly_sleeps else 0) or self._is_starved()
        )

    def _is_starved(self) -> bool:
        (start_s, first), (end_s, last) = self._readings[0], self._readings[-1]
        has_woken = last.scheduled.main_thread_s > first.scheduled.main_thread_s
        return has_woken and last.scheduled.waited_s - first.scheduled.waited_s > _BUSY_CPU_SHARE * (
            end_s - start_s
        )
