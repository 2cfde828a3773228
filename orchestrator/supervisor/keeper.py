"""Keeps one node alive: applies the decisions of the policy to a real process.

The keeper feeds the policy with events (commands, answers, exits, time), carries out its actions, and writes
every change of state to the journal. It trusts an answer only from the very process that it started. Each
start has a fresh instance id, which the answer must repeat, so neither an old process nor a stranger on the
same port can pass for the node.
"""

import asyncio
import errno
import random
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

from nodes.common.failpoints import failpoint
from orchestrator.output.formats import format_time
from orchestrator.supervisor.events import Report
from orchestrator.supervisor.health import Health, read_health
from orchestrator.supervisor.plan import Launch
from orchestrator.supervisor.processes import Process, Usage, spawn, trim_output
from orchestrator.supervisor.restart_policy import (
    Action,
    Answered,
    Ended,
    Event,
    Life,
    Limits,
    Moment,
    Paused,
    Resumed,
    Start,
    State,
    Stop,
    TimePassed,
    Unanswered,
    next_at_s,
    step,
)
from orchestrator.supervisor.watcher import Watcher

_LAST_LINES = 10
_AT_WORK = 0.05
"""The share of one CPU above which a process counts as busy. A hung one uses about 0.01, however often called."""

_WANTING = (
    *(errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE),
    *(errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS),
)


class Keeper:
    """Keeps one node in the state that the policy asks for; every method must be called on the event loop."""

    def __init__(
        self,
        launch: Launch,
        limits: Limits,
        *,
        lifeline_fd: int,
        watcher: Watcher,
        report: Report,
    ) -> None:
        self.launch = launch
        self.life = Life()
        self._limits = limits
        self._lifeline_fd = lifeline_fd
        self._watcher = watcher
        self._report = report
        self._process: Process | None = None
        self._instance = ""
        self._started_s = 0.0
        self._starts = 0
        self._health = Health()
        self._paused = ""
        self._is_killed_by_chaos = False
        self._timer: asyncio.TimerHandle | None = None
        self._usage = Usage()
        self._last_lines: list[str] = []
        self._last_code: int | None = None
        self._silent_from: tuple[float, float] | None = None
        """When the process fell silent, and how much CPU time it had used by then; both in seconds."""

    @property
    def is_down(self) -> bool:
        """Whether the node has no process."""
        return self._process is None

    @property
    def is_serving(self) -> bool:
        """Whether the node is ready for payments."""
        return self.life.state is State.RUNNING and self._health.is_ready

    @property
    def is_paused(self) -> bool:
        """Whether chaos has frozen the process."""
        return bool(self._paused)

    def start(self) -> None:
        """Ask for the node to be up."""
        self._tell(Start())

    def stop(self) -> None:
        """Ask for the node to be down and to stay down."""
        self._tell(Stop())

    def restart(self) -> None:
        """Stop the node if it is up, then start it again."""
        self._tell(Stop())
        self._tell(Start())

    def kill(self) -> None:
        """Kill the process as a chaos fault; the policy restarts the node."""
        process = self._require_process()
        self._is_killed_by_chaos = True
        self._report(self.launch.name, "chaos", f"kill: signal 9 to process {process.pid}")
        process.kill()

    def pause(self, is_held: bool) -> None:
        """Freeze the process; with ``is_held`` it does not count as hung."""
        process = self._require_process()
        self._paused = "paused and held" if is_held else "paused"
        self._report(self.launch.name, "chaos", f"{self._paused}: process {process.pid} frozen")
        process.pause()
        self._tell(Paused(is_held))

    def resume(self) -> bool:
        """Thaw the process if chaos has frozen it; return whether it had."""
        if self._process is None or not self._paused:
            return False
        self._paused = ""
        self._report(self.launch.name, "chaos", f"resumed: process {self._process.pid} thawed")
        self._process.resume()
        self._tell(Resumed())
        return True

    def hear(self, answer: dict[str, Any]) -> None:
        """Handle a result from the prober."""
        if self._process is None or answer.get("asked_for", self._instance) != self._instance:
            return
        if "error" in answer:
            self.lose_sight(f"no answer: {answer['error']}")
            self._tell(Unanswered(answer["waited_s"], self._is_at_work(self._process)))
        elif answer["instance"] != self._instance:
            reason = f"another process answers at {self.launch.address}"
            self._health = Health(reason=reason)
            self._tell(Unanswered())
        else:
            self._hear_itself(answer)

    def lose_sight(self, why: str) -> None:
        """Record that the node does not answer or cannot be asked; its last report no longer counts."""
        if self.is_serving:
            self._report(self.launch.name, "not-ready", f"not serving: {why}")
        self._health = Health(reason=why, counters=self._health.counters)

    def look(self) -> None:
        """Measure the resource usage and limit the size of the output file; call it every few seconds."""
        self._usage = self._process.usage() if self._process else Usage()
        with suppress(OSError):
            trim_output(Path(self.launch.output))

    def describe(self) -> dict[str, Any]:
        """Return everything that `status` shows, as JSON."""
        process = self._process
        next_s = self.life.next_start_s
        return {
            **self._health.describe(self.launch),
            "state": self.life.state.value,
            "is_ready": self.is_serving,
            "reason": self._reason(),
            "pid": process.pid if process else None,
            "create_time_s": process.create_time_s if process else None,
            "started_at": _find_moment(self._started_s) if process else None,
            "starts": self._starts,
            "restarts": self.life.restarts,
            "next_start_in_s": None if next_s is None else max(0.0, next_s - _now_s()),
            "cpu_percent": self._usage.cpu_percent,
            "rss_bytes": self._usage.rss_bytes,
            "counters": self._health.counters if process else {},
            "last_code": self._last_code,
            "last_lines": self._last_lines if self.life.state in (State.FATAL, State.BACKOFF) else [],
        }

    def _is_at_work(self, process: Process) -> bool:
        """Return whether a process that does not answer has been busy since it fell silent."""
        now_s, worked_s = _now_s(), process.worked_s()
        since_s, before_s = self._silent_from = self._silent_from or (now_s, worked_s)
        return worked_s - before_s > _AT_WORK * (now_s - since_s)

    def _hear_itself(self, answer: dict[str, Any]) -> None:
        self._silent_from = None
        was_ready = self.is_serving
        self._health = read_health(answer)
        self._tell(Answered())
        if self.is_serving != was_ready:
            self.look()
            text = "serving" if self.is_serving else f"not serving: {self._health.reason}"
            self._report(self.launch.name, "ready" if self.is_serving else "not-ready", text)

    def _reason(self) -> str:
        if self._paused:
            return f"{self._paused} by chaos"
        if self.life.state is State.RUNNING:
            return self._health.reason
        if self.life.state is State.STARTING:
            return self.life.reason or self._health.reason
        return self.life.reason

    def _require_process(self) -> Process:
        if self._process is None:
            raise LookupError(f"{self.launch.name} is not running (it is {self.life.state})")
        return self._process

    def _tell(self, event: Event) -> None:
        before = self.life
        moment = Moment(_now_s(), random.random())  # noqa: S311 - jitter
        self.life, action = step(self.life, event, moment, self._limits)
        self._report_change(before)
        self._perform(action)
        self._set_timer()

    def _perform(self, action: Action) -> None:
        if action is Action.SPAWN:
            self._spawn()
        elif self._process is not None and action is Action.TERMINATE:
            self._process.terminate()
            failpoint("supervisor.stop.term-sent")
        elif self._process is not None and action is Action.KILL:
            self._report(self.launch.name, "kill", self.life.verdict or "did not exit in time")
            self._process.kill()

    def _spawn(self) -> None:
        self._instance = str(uuid4())
        self._silent_from = None
        self._starts += 1
        self._health = Health()
        launch = self.launch
        try:
            failpoint("supervisor.spawn.before-exec")
            command = launch.command_for(self._instance, self._lifeline_fd)
            process = spawn(command, output=Path(launch.output), lifeline_fd=self._lifeline_fd)
        except OSError as error:
            said = f"{error.strerror}: {error.filename or launch.command[0]}"
            self._tell(Ended(None, said, is_for_want=error.errno in _WANTING))
            return
        self._process = process
        self._started_s = _since_boot_s()
        failpoint("supervisor.spawn.before-watch")
        process.watch(self._end)
        self._watcher.watch(launch, self._instance)
        self._report(launch.name, "started", f"process {process.pid}")
        failpoint("supervisor.spawn.started")

    def _end(self, code: int) -> None:
        assert self._process is not None
        self._watcher.forget(self.launch.name)
        self._last_lines = self._process.last_lines(_LAST_LINES)
        self._last_code = code
        self._process = None
        self._health = Health()
        self._paused = ""
        is_chaos, self._is_killed_by_chaos = self._is_killed_by_chaos, False
        self._report(self.launch.name, "ended", f"signal {-code}" if code < 0 else f"exit code {code}")
        self._tell(Ended(code, self._last_lines[-1].strip() if self._last_lines and code > 0 else "", is_chaos))

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        at_s = next_at_s(self.life)
        self._timer = None
        if at_s is not None:
            failpoint("supervisor.backoff.waiting")
            self._timer = asyncio.get_running_loop().call_at(at_s, self._tell, TimePassed())

    def _report_change(self, before: Life) -> None:
        # A start is reported through its outcome: "started", or a back-off.
        if self.life.state in (before.state, State.STARTING):
            return
        text = "answers" if self.life.state is State.RUNNING else self.life.reason
        if self.life.next_start_s is not None:
            text += f"; next start in {self.life.next_start_s - _now_s():.1f} s"
        self._report(self.launch.name, self.life.state.value.lower(), text)


def _now_s() -> float:
    return asyncio.get_running_loop().time()


def _since_boot_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _find_moment(since_boot_s: float) -> str:
    """Return a time since boot by the current wall clock; a time saved then could now lie in the future."""
    return format_time(time.time() - _since_boot_s() + since_boot_s)
