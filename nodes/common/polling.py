"""The timing of the periodic tasks that run even while a process is idle."""

import time

_TIMER_SLACK_SHARE = 0.02
"""An event loop rounds its timers, so a task can wake just before its tick. That tick must not occur twice."""


def until_tick_s(interval_s: float) -> float:
    """Return the seconds until the monotonic clock next reaches a multiple of ``interval_s``.

    Periodic tasks that sleep for this long wake together, which is known as timer coalescing. Waking an idle
    process costs more CPU time than most of these tasks do.
    """
    slack_s = interval_s * _TIMER_SLACK_SHARE
    return interval_s + slack_s - (time.monotonic() + slack_s) % interval_s
