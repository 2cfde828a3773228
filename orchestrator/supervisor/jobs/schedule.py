"""Scheduled jobs. A job is an ordinary `cluster` command, which the supervisor runs at low priority.

- A job is due when its schedule says so, and whenever the clock has been set back to before its last run.
- A run that fails or is killed is repeated after a growing delay, and the runs of one job never overlap.
- The `JobRecord` of a daily or monthly job survives a restart, so a missed or interrupted run is made up.

Schedules follow the wall clock, so they include any time during which the machine is suspended.
"""

import asyncio
import json
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from nodes.common.files import atomic_write
from nodes.common.polling import until_tick_s
from nodes.control.codes import EventCode
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import AUDIT_FAILED, OK
from orchestrator.supervisor.events import RecordEvent
from orchestrator.supervisor.process import run_command

_CLOCK_CHECK_INTERVAL_S = 4.0
_START_DELAY_MAX_S = 300.0
_START_CHECK_INTERVAL_S = 0.5
_RETRY_DELAY_S = 30.0
_RETRY_DELAY_MAX_S = 3600.0
_DURATION_MAX_S = 12 * 3600.0
_NICENESS = 10
_KILLED = -signal.SIGKILL, -signal.SIGTERM


@dataclass(frozen=True, slots=True)
class Job:
    """A command and its schedule, which is either ``at`` or ``interval_s``."""

    name: str
    """The `EventCode` under which the command's output is recorded."""
    command: list[str]
    """The command line, which must accept ``--lifeline-fd``."""
    interval_s: float = 0.0
    """The time between two runs, and between the supervisor's start and the first run."""
    at: str = ""
    """The time of the daily run in ``time_zone``, such as ``03:00``. A job that has never run is due at once."""
    time_zone: str = "UTC"
    days: int = 1
    """The number of days between two runs of a job with ``at``. The delays after a failure grow in proportion."""
    after: str = ""
    """The name of another job. While that job is due, this one waits."""
    start_options: list[str] = field(default_factory=list)
    """If there are any, the command also runs with these options as soon as the cluster has started."""

    def is_due(self, done_s: float, now_s: float) -> bool:
        """Return whether the job must run, if its last completed run began at ``done_s``. Both are Unix times."""
        if not self.at:
            return not 0 <= now_s - done_s < self.interval_s
        hour, minute = map(int, self.at.split(":"))
        today = datetime.fromtimestamp(now_s, ZoneInfo(self.time_zone))
        today = today.replace(hour=hour, minute=minute, second=0, microsecond=0, fold=0)
        scheduled = today if today.timestamp() <= now_s else today - timedelta(days=1)
        scheduled -= timedelta(days=self.days - 1)
        return not scheduled.timestamp() <= done_s <= now_s


@dataclass(frozen=True, slots=True)
class JobRecord:
    """What the supervisor remembers of a job's runs. The times are Unix times, and 0 means never."""

    done_s: float = 0.0
    """When the last completed run began."""
    ended_s: float = 0.0
    error: str = ""
    """What went wrong in the run that ended at ``ended_s``, or an empty string."""


class JobRunner:
    """Runs one job on its schedule. The command exits when ``lifeline_fd`` is closed."""

    def __init__(self, job: Job, folder: ClusterFolder, record_event: RecordEvent, lifeline_fd: int) -> None:
        self._job = job
        self._path = folder.job_record(job.name)
        self._record_event = record_event
        self._lifeline_fd = lifeline_fd
        self.record = JobRecord() if job.at else JobRecord(done_s=time.time())
        if job.at:
            with suppress(OSError, ValueError, TypeError):  # Without its record, the job is due.
                self.record = JobRecord(**json.loads(self._path.read_bytes()))

    def is_due(self) -> bool:
        """Return whether the job must run. It stays due until a run has completed."""
        return self._job.is_due(self.record.done_s, time.time())

    async def run(
        self,
        is_cluster_ready: Callable[[], bool],
        runners: Mapping[str, JobRunner] = {},
        may_run: Callable[[str], bool] = lambda _: True,
    ) -> None:
        """Run the job whenever it is due, until the task is cancelled. ``runners`` maps the names of all jobs.

        A daily job first waits for the cluster to start, but not for long, because a node may stay down. A job
        that is due also waits until ``may_run`` returns True for its name.
        """
        deadline_s = time.monotonic() + _START_DELAY_MAX_S
        while self._job.at and not is_cluster_ready() and time.monotonic() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(until_tick_s(_CLOCK_CHECK_INTERVAL_S))
        while self._job.start_options and not self.is_due():
            if is_cluster_ready():
                await self._run_once(*self._job.start_options)
                break
            await asyncio.sleep(_START_CHECK_INTERVAL_S)
        delay_s, first = _RETRY_DELAY_S, runners.get(self._job.after)
        while True:
            is_waiting = (first and first.is_due()) or not may_run(self._job.name)
            if self.is_due() and not is_waiting and not await self._run_once():
                await asyncio.sleep(delay_s * self._job.days)
                delay_s = min(2 * delay_s, _RETRY_DELAY_MAX_S, self._job.interval_s or _RETRY_DELAY_MAX_S)
            else:
                delay_s = _RETRY_DELAY_S
                await asyncio.sleep(until_tick_s(_CLOCK_CHECK_INTERVAL_S))

    async def _run_once(self, *options: str) -> bool:
        """Run the command, and return whether it has completed."""
        job, began_s = self._job, time.time()
        command = [*job.command, *options, "--lifeline-fd", str(self._lifeline_fd)]
        try:
            async with asyncio.timeout(_DURATION_MAX_S):
                code, lines = await run_command(command, self._lifeline_fd, niceness=_NICENESS)
        except TimeoutError:
            code, lines = -1, ["error: the command did not finish, and was killed"]
        if code in _KILLED or (code != OK and not lines):
            lines.append("error: the command was killed" if code < 0 else f"error: exit code {code}")
        # A repetition would not cure an audit's finding, and could hide it.
        is_done = code in (OK, AUDIT_FAILED)
        self.record = replace(self.record, ended_s=time.time(), error="" if code == OK else _find_cause(lines))
        if is_done:
            self.record = replace(self.record, done_s=began_s)
        if job.at:
            with suppress(OSError):  # At worst, the next supervisor repeats the run.
                atomic_write(self._path, json.dumps(asdict(self.record)).encode())
        for line in lines:
            self._record_event("", EventCode(job.name), line)
        return is_done


def _find_cause(lines: list[str]) -> str:
    causes = [line.partition(": ")[2] for line in lines if line.startswith(("error: ", "warning: "))]
    return "; ".join(causes) or lines[-1]
