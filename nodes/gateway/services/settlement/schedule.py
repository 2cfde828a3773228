"""Closes settlement windows at fixed times of day, or at the end of each month.

The next closing time is computed from the start of the open window, which is stored in the database. A restart or
a failover therefore never closes a window twice, and any number of missed closing times result in a single
closing. If a window appears to have started in the future, because the clock has since been corrected, it is
treated as having started when the gateway noticed this. A month that has been closed is not closed again after a
move to a time zone further west, in which it ends later.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Sequence
from datetime import datetime, timedelta, tzinfo
from functools import partial
from typing import Literal

from nodes.common.clock import clock
from nodes.core.models import BY_GATEWAY
from nodes.core.process_names import GATEWAY
from nodes.gateway.batch import CLOCK_SKEW_MAX_US, GatewayState, close_window
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.payments.periods import read_last_day
from nodes.telemetry.audit_log import NodeItself

DAY_S = 86_400
_SLEEP_MAX_S = 30.0
"""Bounds the delay after the clock has been set forward."""
_TEST_SLEEP_MAX_S = 0.5
"""The same bound in a test cluster, where a test waits for the window after it has advanced the time."""


def parse_times(text: str) -> list[int]:
    """Parse times of day, such as ``09:00,17:00``, into seconds since midnight. Raises ValueError."""
    return [(datetime.strptime(each, "%H:%M") - datetime(1900, 1, 1)).seconds for each in text.split(",")]


def parse_interval(text: str) -> int | Literal["month"]:
    """Parse ``month``, or a number of seconds that is at most a day. Raises ValueError."""
    if text == "month":
        return "month"
    if not (text.isdecimal() and 1 <= int(text) <= DAY_S):
        raise ValueError(f"{text!r} is neither `month` nor a number of seconds from 1 to {DAY_S}")
    return int(text)


class Schedule:
    """The local times at which windows close. A schedule is false if it contains none.

    ``close_at`` contains seconds since midnight. ``close_every`` is an interval in seconds that is counted from
    midnight, or ``month`` for the midnight at which each month begins.
    """

    def __init__(self, close_at: Sequence[int] = (), close_every: int | Literal["month"] | None = None) -> None:
        self._is_monthly = close_every == "month"
        self._times_s = sorted(
            {*close_at, *(range(0, DAY_S, close_every) if isinstance(close_every, int) else ())}
        )

    def __bool__(self) -> bool:
        return self._is_monthly or bool(self._times_s)

    @property
    def has_only_months(self) -> bool:
        """Whether windows close at the end of each month, and at no other time."""
        return self._is_monthly and not self._times_s

    def next_close_us(self, after_us: int, time_zone: tzinfo) -> int:
        """Return the first closing time after ``after_us``. Raises ValueError if the schedule is empty."""
        daily = [_next_time_of_day_us(after_us, self._times_s, time_zone)] if self._times_s else []
        monthly = [_next_month_us(after_us, time_zone)] if self._is_monthly else []
        return min(daily + monthly)


def _next_month_us(after_us: int, time_zone: tzinfo) -> int:
    """Return the first instant of the next local month, even if daylight saving skips or repeats its midnight."""
    after = datetime.fromtimestamp(after_us // 1_000_000, time_zone)
    years, month = divmod(after.month, 12)
    return int(datetime(after.year + years, month + 1, 1, tzinfo=time_zone).timestamp()) * 1_000_000


def _next_time_of_day_us(after_us: int, times_s: Sequence[int], time_zone: tzinfo) -> int:
    """Return the first time after ``after_us`` at which the local time is one of ``times_s``.

    ``times_s`` contains seconds since midnight, in ascending order. If a daylight saving change repeats a time,
    that time counts only once. If the change skips a time, that time is postponed by the length of the gap.
    """
    after = datetime.fromtimestamp(after_us // 1_000_000, time_zone)
    midnight = after.replace(hour=0, minute=0, second=0)
    days, index = divmod(bisect_right(times_s, (after - midnight).seconds), len(times_s))
    return int((midnight + timedelta(days, times_s[index])).replace(fold=after.fold).timestamp()) * 1_000_000


async def _is_month_closed(state: GatewayState, at_us: int) -> bool:
    """Return whether the schedule has already closed the local month of ``at_us``, in a zone further east."""
    last = next(reversed(state.windows.closed.values()), None)
    if last is None or last.closed_by != BY_GATEWAY:
        return False
    zone = state.coordinator.time_zone
    day = datetime.fromtimestamp(at_us // 1_000_000, zone).date()
    return await read_last_day(state.store, last, zone) == day and (day + timedelta(days=1)).day == 1


async def close_windows(engine: PaymentEngine, audit: PaymentAuditLog, schedule: Schedule) -> None:
    """Close the open window whenever a closing time has passed since it was opened, until cancelled."""
    await clock.wait_until_known()
    started_at_us = clock.now_us()
    corrected_at_us: dict[int, int] = {}  # by the number of the window

    async def close_if_due(state: GatewayState) -> float:
        if state.coordinator.may_lack_records:  # The window may have been closed, with another report.
            return 1.0
        if not state.chain.head.number:  # A database that stands in for a lost one must stay blank.
            return 1.0
        if GATEWAY in state.coordinator.wrong_clocks:
            return 1.0
        window = state.windows.current(state.coordinator.totals)
        began_at_us = corrected_at_us.get(window.number, window.opened_at_us)
        if not began_at_us:
            began_at_us = min(
                [started_at_us, *(each.decided_at_us for each in await state.store.read_decisions(0, 1))]
            )
        now_us = clock.now_us()
        if began_at_us > now_us + CLOCK_SKEW_MAX_US:
            began_at_us = corrected_at_us[window.number] = now_us
        if schedule.has_only_months and await _is_month_closed(state, began_at_us):
            began_at_us = _next_month_us(began_at_us, state.coordinator.time_zone)
        if (wait_us := schedule.next_close_us(began_at_us, state.coordinator.time_zone) - now_us) <= 0:
            await close_window(state, BY_GATEWAY, now_us, partial(audit.record_closing, NodeItself()))
        return wait_us / 1_000_000

    while schedule:
        wait_s = await engine.query(close_if_due)
        await asyncio.sleep(min(wait_s, _TEST_SLEEP_MAX_S if clock.can_advance else _SLEEP_MAX_S))
