"""The clock of this process.

Any action that has a lasting effect must read the time from `clock`, never from the `time` module.
`nodes.core.clocks` defines the rules for detecting a wrong clock, and `nodes.rpc.clock_service` exchanges clock
readings with other processes.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from interbank.deadlines import deadlines
from nodes.common.polling import until_tick_s
from nodes.core.clocks import MAX_OFFSET_DEFAULT_S, ClockCheck, Reading, Verdict, describe_offset

_TRUSTED = Verdict(is_confirmed=True)
COMPARISON_INTERVAL_S = 1.0
_RETRY_INTERVAL_S = 0.25
_WITNESSES_SHOWN = 5
ADVANCE_FILE_NAME = "advance"
"""The file, next to the clock faults of a test cluster, with the seconds by which all its nodes have advanced."""
OFFSET_CACHED_US = 20_000
"""How long a process can take to notice a change to a clock fault or to the advance."""


def _read_wall_us() -> int:
    return time.time_ns() // 1000


def _read_monotonic_us() -> int:
    return time.monotonic_ns() // 1000


class Clock:
    """A wall clock that is checked against the monotonic clock and against the clocks of other processes.

    Until `start` is called, the wall clock is trusted without any check. Command-line programs use it this way.
    """

    def __init__(
        self, wall_us: Callable[[], int] = _read_wall_us, monotonic_us: Callable[[], int] = _read_monotonic_us
    ) -> None:
        self.wall_us = wall_us
        self.monotonic_us = monotonic_us
        self.evidence = ClockCheck(MAX_OFFSET_DEFAULT_S * 1_000_000)
        """The evidence about whether the wall clock is correct. Call `judge` after changing it."""
        self._advance: _OffsetFile | None = None
        self._is_started = False
        self._verdict = _TRUSTED

    def start(self, max_offset_s: float, fault_file: Path | None = None) -> None:
        """Start checking the wall clock, which is then not trusted until a peer confirms it.

        In a test cluster, ``fault_file`` can contain a number of seconds to add to the wall clock. The file
        `ADVANCE_FILE_NAME` next to it moves only `now_us`, so an advance is never mistaken for a wrong clock.
        """
        self.evidence, self._is_started = ClockCheck(int(max_offset_s * 1_000_000)), True
        if fault_file:
            fault, self._advance = _OffsetFile(fault_file), _OffsetFile(fault_file.with_name(ADVANCE_FILE_NAME))
            self.wall_us = lambda: _read_wall_us() + fault.read_us()
        self.judge()

    def read(self) -> Reading:
        """Return the unadjusted wall clock, even if it is wrong, together with the monotonic clock."""
        return Reading(self.wall_us(), self.monotonic_us())

    def now_us(self) -> int:
        """Return the Unix time to act on, in microseconds. A wall clock that is known to be wrong is ignored."""
        real_us = self.evidence.time_us(self.wall_us(), self.monotonic_us())
        return real_us + self._advance.read_us() if self._advance else real_us

    def now_s(self) -> float:
        """Like `now_us`, in seconds."""
        return self.now_us() / 1_000_000

    def real_s(self) -> float:
        """Like `now_s`, but without a test cluster's advance.

        Use it for times that the outside world also judges: certificates, signatures and webhook deliveries.
        """
        return self.evidence.time_us(self.wall_us(), self.monotonic_us()) / 1_000_000

    @property
    def can_advance(self) -> bool:
        """Whether `now_us` may leap forwards at any moment, which happens only in a test cluster."""
        return self._advance is not None

    def judge(self) -> Verdict:
        """Evaluate all the evidence again, and return the verdict."""
        if self._is_started:
            self._verdict = self.evidence.judge(self.read())
        return self._verdict

    def verdict(self) -> Verdict:
        """Like `judge`, but cheap enough to run for every call and batch. It detects a clock jump at once."""
        if self._verdict.is_trusted and not self.evidence.jump_us(self.wall_us(), self.monotonic_us()):
            return self._verdict
        return self.judge()

    @property
    def is_trusted(self) -> bool:
        """Whether the latest verdict trusts the clock enough to delete old data. Any thread may read this."""
        return self._verdict.is_trusted

    def admit_prepare(self, accepted_at_us: int) -> bool:
        """Return whether a bank may vote on a transaction that the gateway accepted at this time."""
        if self._advance and self._advance.read_us():
            return True  # The transaction may be older than the last advance. The gateway still compares clocks.
        transit_max_us = int(deadlines.attempt_s * 1_000_000)
        return not self._is_started or self.evidence.admit_prepare(accepted_at_us, self.read(), transit_max_us)

    def describe_problem(self) -> str:
        """Describe how this process's clock is wrong, as in ``40 days ahead of HDFC, SBI``.

        Returns an empty string if the clock is not known to be wrong.
        """
        verdict = self.verdict()
        if not verdict.offset_us:
            return ""
        offset, witnesses = describe_offset(verdict.offset_us), verdict.witnesses
        if not witnesses:
            return f"{offset} after a jump"
        names = ", ".join(witnesses) if len(witnesses) <= _WITNESSES_SHOWN else f"{len(witnesses)} banks"
        return f"{offset} of {names}" if verdict.offset_us > 0 else f"{offset} {names}"

    async def wait_until_known(self) -> None:
        """Wait until the wall clock has been either confirmed by a peer or found to be wrong."""
        while not ((verdict := self.verdict()).is_confirmed or verdict.offset_us):  # noqa: ASYNC110 - at the start
            await asyncio.sleep(_RETRY_INTERVAL_S)

    async def wait_for_next_comparison(self, interval_s: float = COMPARISON_INTERVAL_S) -> None:
        """Wait until it is time to ask a peer for its clock again.

        The wait is shorter while this process's clock is not trusted.
        """
        for _ in range(max(1, round(until_tick_s(interval_s) / _RETRY_INTERVAL_S))):
            await asyncio.sleep(until_tick_s(_RETRY_INTERVAL_S))
            if not self.verdict().is_trusted:
                return


class _OffsetFile:
    """A file with a number of seconds, which `cluster chaos clock` or a sandbox sets. A missing file means 0."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._shift_us = self._valid_until_us = 0

    def read_us(self) -> int:
        if (monotonic_us := _read_monotonic_us()) >= self._valid_until_us:
            shift_s = 0.0
            with suppress(FileNotFoundError):
                shift_s = float(self._path.read_text())
            self._shift_us, self._valid_until_us = int(shift_s * 1_000_000), monotonic_us + OFFSET_CACHED_US
        return self._shift_us


clock = Clock()
