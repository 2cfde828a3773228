"""Commit delay: a short wait before a batch starts, so that more payments share the batch's group commit.

Unary Pay calls arrive one at a time, and a batch of three payments costs as much as a batch of twenty. When many
such clients are active, the engine therefore waits until they have all called again, or until no more calls
arrive. Votes from many banks are collected in the same way, because a payment needs two votes and the first few
votes decide few payments. There is no delay when there are few clients, or when the clients use PayMany.

The delay is measured in idle time. Time that the gateway spends accepting more calls is not wasted, so it does not
count, and a saturated gateway forms large batches. A longer delay measured on the wall clock would reinforce
itself under moderate load: it would keep more calls in flight, and those calls would lengthen the next delay.

Calls that involve distant banks stay in flight for a long time, so several calls are in flight even under a light
load. With such banks, a small number of concurrent calls (*siblings*) causes a delay only if calls also arrive
frequently.

gRPC hands over one call at a time, so a saturated gateway sees only a few calls in flight, however many wait
inside gRPC. If calls keep overlapping, one batch in each window of time therefore waits until no more arrive. This
*probe* reveals the number of clients, and costs a few clients at most 2 % of their time.

A follower and the HTTP API wait in the same way before they forward a batch, so the leader does not need to wait
again.

Source: PostgreSQL's commit_delay and commit_siblings.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sized

_SIBLINGS_MIN = 6
"""With fewer concurrent calls, or fewer banks about to vote, waiting gains nothing."""
_MANY_CALLS = 24
_MANY_CALLS_WITHIN_S = 0.15
"""The load is light if fewer than `_MANY_CALLS` are in flight, and fewer have started within this time."""
_IDLE_MIN_S, _IDLE_PER_SIBLING_S = 0.002, 0.0001
_DELAY_MAX_S = 0.04
_QUIET_S = 0.002
"""The wait ends when nothing has arrived for this long. The event loop's timers may fire up to 1 ms early."""
_WINDOW_S = 0.125
_OVERLAPS_MIN = 16
"""If this many more calls than are known have overlapped in a row, others may be waiting inside gRPC."""
_PROBE_INTERVAL_S = 0.8 * _WINDOW_S


class CommitDelay:
    """Decides how long the events in ``queue`` wait before they are processed as a batch.

    ``count_awaited_banks`` returns the number of banks whose votes are expected soon.
    """

    def __init__(
        self,
        queue: Sized,
        count_awaited_banks: Callable[[], int] = lambda: 0,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.thread_time,
        has_distant_banks: Callable[[], bool] = lambda: False,
    ) -> None:
        self._queue = queue
        self._count_awaited_banks = count_awaited_banks
        self._has_distant_banks = has_distant_banks
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._calls = 0
        """Unary Pay calls in flight."""
        self._start_times_s: deque[float] = deque(maxlen=_MANY_CALLS)
        self._peak = _SustainedPeak()
        self._overlaps = 0
        self._next_probe_s = 0.0
        self._expected_calls = 0
        """The number of calls that ends the current wait, or 0 if no number does."""
        self._wakeup: asyncio.Future[None] | None = None

    def call_started(self) -> None:
        """Count a unary Pay call whose payment has been queued."""
        self._overlaps = self._overlaps + 1 if self._calls else 0
        self._calls += 1
        self._start_times_s.append(self._clock())
        self._peak.record(self._calls)
        if self._calls == self._expected_calls:
            self._wake()

    def call_ended(self) -> None:
        """Count the end of a unary Pay call."""
        self._calls -= 1

    async def wait(self) -> None:
        """Wait until the queued events should be processed, which takes at most about 40 ms."""
        started_s = self._clock()
        # Busy clients call again as soon as they have their answers, so the recent peak predicts their number.
        regulars = self._peak.value(started_s)
        banks = self._count_awaited_banks()
        siblings = max(regulars, self._calls, banks)
        is_probe = self._overlaps >= siblings + _OVERLAPS_MIN and started_s >= self._next_probe_s
        if siblings < _SIBLINGS_MIN and not is_probe:
            return
        if banks < _SIBLINGS_MIN and self._is_load_light(siblings, started_s) and self._has_distant_banks():
            return
        cpu_started_s, queued = self._cpu_clock(), 0
        idle_max_s = _IDLE_MIN_S + _IDLE_PER_SIBLING_S * siblings
        if is_probe:
            self._next_probe_s = started_s + _PROBE_INTERVAL_S
        self._expected_calls = regulars if banks < _SIBLINGS_MIN and not is_probe else 0
        while queued < len(self._queue) and not 0 < self._expected_calls <= self._calls:
            waited_s, busy_s = self._clock() - started_s, self._cpu_clock() - cpu_started_s
            if waited_s >= _DELAY_MAX_S or waited_s - busy_s >= idle_max_s:
                break
            queued = len(self._queue)
            await self._sleep()
        self._expected_calls = 0

    def _is_load_light(self, calls: int, now_s: float) -> bool:
        return calls < _MANY_CALLS and now_s - self._start_times_s[0] > _MANY_CALLS_WITHIN_S

    async def _sleep(self) -> None:
        """Return after `_QUIET_S`, or as soon as the last expected call arrives."""
        loop = asyncio.get_running_loop()
        self._wakeup = loop.create_future()
        timer = loop.call_later(_QUIET_S, self._wake)
        try:
            await self._wakeup
        finally:
            timer.cancel()

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)


class _SustainedPeak:
    """The highest value that was reached in both of the last two windows.

    An occasional payer raises the peak of one window only. If it counted, every batch in the next window
    would wait for a call that does not come.
    """

    def __init__(self) -> None:
        self._current = self._last = self._before_last = 0
        self._window_ends_s = 0.0

    def record(self, value: int) -> None:
        self._current = max(self._current, value)

    def value(self, now_s: float) -> int:
        if now_s >= self._window_ends_s:
            was_idle = now_s >= self._window_ends_s + _WINDOW_S
            self._before_last, self._last = self._last, 0 if was_idle else self._current
            self._current, self._window_ends_s = 0, now_s + _WINDOW_S
        return min(self._last, self._before_last)
