"""The daemon's view of the nodes: a `ManagedNode` runs on this host, and a `RemoteNode` on another host.

A managed node passes commands, health checks, exits and timers to the restart policy, performs the resulting
actions, and records every change of state. Each start is given a new instance ID, which a health check must
return. That prevents an earlier process, or another program on the same port, from being mistaken for the node.

Call every method on the daemon's event loop.
"""

import asyncio
import random
import signal
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

from nodes.common.errors import CommandError
from nodes.common.failpoints import failpoint
from nodes.common.platform import identify_resolver_files, landlock_version, uptime_s
from nodes.common.polling import until_tick_s
from nodes.common.startup import STACK_SIGNAL
from nodes.control.client import Message
from nodes.control.codes import EventCode, ReasonCode
from nodes.control.node_status import Health, NodeSpec, NodeStatus
from nodes.health.public_probe import digest_instance
from nodes.telemetry.log_reader import format_time
from orchestrator.supervisor.activity import Activity
from orchestrator.supervisor.confinement import CredentialCopies, StatusPipe
from orchestrator.supervisor.events import RecordEvent
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.postmaster import read_state
from orchestrator.supervisor.process import ChildProcess, HelperProcess, Postmaster, ProcessUsage, trim_output
from orchestrator.supervisor.restart_policy import (
    CheckFailed,
    CheckPassed,
    Exited,
    NodeState,
    Paused,
    PolicyEvent,
    ProcessAction,
    ProcessState,
    Reason,
    Resumed,
    Start,
    Stop,
    TimerExpired,
    describe_exit,
    step,
)

_LAST_LINES = 10
_POSTGRES_CHECK_INTERVAL_S = 0.1
_WARM_UP_CPU_SHARE = 0.25
"""Far more than a node uses while it only waits for its database or its peers."""


class HealthMonitor:
    """Runs the health checker (`health_check`), and passes each of its results to ``on_result``."""

    def __init__(self, plan: Plan, on_result: Callable[[Message], None], record: RecordEvent) -> None:
        self.checker = HelperProcess("health-checker", plan.health_check_command, plan.folder.logs, self._targets)
        self._on_result = on_result
        self._record = record
        self._watched: dict[str, Message] = {}

    async def run(self) -> None:
        """Keep a health checker running until cancelled."""
        await self.checker.run(self._on_result, self._record)

    def watch(self, spec: NodeSpec, instance: str) -> None:
        """Start checking this instance of a node."""
        target = {"role": spec.role, "node": spec.node, "address": spec.address, "instance": instance}
        target |= {"url": spec.url} if spec.url else {}
        self._watched[spec.name] = {"node": spec.name, "target": target}
        self.checker.send(self._watched[spec.name])

    def unwatch(self, name: str) -> None:
        """Stop checking a node."""
        self._watched.pop(name, None)
        self.checker.send({"node": name, "target": None})

    def _targets(self) -> Iterable[Message]:
        failpoint("supervisor.health-check.spawned")
        return self._watched.values()


class RemoteNode:
    """A node on another host. The daemon only checks its health."""

    def __init__(self, spec: NodeSpec, monitor: HealthMonitor, record: RecordEvent) -> None:
        self.spec = spec
        self._monitor = monitor
        self._record = record
        self._health = Health(reason_code=ReasonCode.NOT_CHECKED, reason="not checked yet")

    def start(self) -> None:
        """Start checking the node's health."""
        self._monitor.watch(self.spec, instance="")

    def on_health_check(self, result: Message) -> None:
        """Handle a result of the health checker."""
        was_ready = self._health.is_ready
        self._health = Health.from_check(result)
        if self._health.is_ready != was_ready:
            _record_readiness(self._record, self.spec.name, self._health)

    def describe(self) -> NodeStatus:
        """Return the node's status, without the details that only the node's own host knows."""
        return self._health.describe(self.spec, "REMOTE")


class ManagedNode:
    """A node whose process the daemon starts, stops and restarts."""

    def __init__(self, spec: NodeSpec, plan: Plan, monitor: HealthMonitor, record: RecordEvent) -> None:
        self.spec = spec
        self._plan = plan
        self._output = plan.folder.logs / f"{spec.name}.stderr"
        self._monitor = monitor
        self._record = record
        self._node = NodeState()
        self._timer: asyncio.TimerHandle | None = None
        self._starts = 0
        self._last_lines: list[str] = []
        # The rest describes the current process.
        self._process: ChildProcess | None = None
        self._copies = CredentialCopies({})
        self._resolver_files: dict[str, tuple[int, int]] = {}
        self._instance = ""
        self._started_s = 0.0
        self._health = Health()
        self._usage = ProcessUsage()
        self._pause_reason = ""
        self._is_killed_by_chaos = False
        self._activity = Activity()
        """The CPU readings since the process started or last responded."""
        self._warm_up: Activity | None = Activity()
        """The CPU readings until the process is first ready.

        On PostgreSQL, a gateway already responds while it is still building its indexes.
        """

    @property
    def is_down(self) -> bool:
        """Whether the node has no process."""
        return self._process is None

    @property
    def is_ready(self) -> bool:
        """Whether the node serves payments."""
        return self._node.state is ProcessState.RUNNING and self._health.is_ready

    @property
    def is_starting(self) -> bool:
        """Whether the node's process has started, but has not yet responded to a health check."""
        return self._node.state is ProcessState.STARTING

    @property
    def is_paused(self) -> bool:
        """Whether a chaos command has paused the process."""
        return bool(self._pause_reason)

    @property
    def status_pipe(self) -> StatusPipe | None:
        """The pipe from which the node's current process reads the cluster's status, if it has one."""
        return self._process.status_pipe if self._process else None

    def start(self) -> None:
        """Start the node. If it is stopping, start it as soon as it has exited."""
        self._apply(Start())

    def stop(self) -> None:
        """Stop the node, and disable restarts."""
        self._apply(Stop())

    def kill(self) -> None:
        """Send SIGKILL as an injected fault. Raises `CommandError` if the node has no process."""
        process = self._require_process()
        self._is_killed_by_chaos = True
        self._record(self.spec.name, EventCode.CHAOS, f"kill: signal 9 to process {process.pid}")
        process.send_signal(signal.SIGKILL)

    def pause(self, *, is_held: bool) -> None:
        """Pause the process with SIGSTOP. Raises `CommandError` if the node has no process.

        If ``is_held`` is True, the node does not count as hung while it is paused.
        """
        process = self._require_process()
        self._pause_reason = "paused and held" if is_held else "paused"
        self._record(self.spec.name, EventCode.PAUSED, f"process {process.pid}, {self._pause_reason} by chaos")
        process.send_signal(signal.SIGSTOP)
        self._apply(Paused(is_held))

    def resume(self) -> bool:
        """Undo `pause`, and return whether the node was paused."""
        if self._process is None or not self.is_paused:
            return False
        self._pause_reason = ""
        self._record(self.spec.name, EventCode.RESUMED, f"process {self._process.pid}")
        self._process.send_signal(signal.SIGCONT)
        self._apply(Resumed())
        return True

    def on_health_check(self, result: Message) -> None:
        """Handle a result of the health checker. Results for an earlier process are ignored."""
        if self._process is None or result["instance"] != self._instance:
            return
        if self._node.kill_reason.code:
            return  # a paused process is resumed to record its stack, and may respond just before it dies
        if result.get("is_certificate_error"):
            # Not a sign of a hang. The process loads a new certificate by itself, but could not start without one.
            self._mark_unreachable(
                ReasonCode.CERTIFICATE_ERROR, f"{result['error']}; check the clock, and run `cluster certs renew`"
            )
            self._activity = Activity()
            self._apply(CheckPassed())
        elif "error" in result or result.get("is_overdue"):
            if "error" in result:
                self._mark_unreachable(ReasonCode.NO_RESPONSE, f"no response: {result['error']}")
            self._observe(self._process)
            self._apply(CheckFailed(result["waited_s"], self._activity.is_busy, self._activity.mean_cpu_share))
        elif result["responder"] != self._instance:
            self._mark_unreachable(ReasonCode.WRONG_PROCESS, f"another process responds at {self.spec.address}")
            self._apply(CheckFailed())
        else:
            was_ready = self.is_ready
            self._activity = Activity()
            self._health = Health.from_check(result)
            self._apply(CheckPassed())
            if self.is_ready:
                self._warm_up = None
            if self.is_ready != was_ready:
                self.sample()
                _record_readiness(self._record, self.spec.name, self._health)

    def _mark_unreachable(self, code: ReasonCode, reason: str) -> None:
        was_ready = self.is_ready
        self._health = Health(reason_code=code, reason=reason, counters=self._health.counters)
        if was_ready:
            _record_readiness(self._record, self.spec.name, self._health)

    def update_credentials(self) -> None:
        """Pass rotated certificates and new revocations on to a confined process. Call this regularly."""
        with suppress(OSError):  # On a full disk, for example, the next call tries again.
            self._copies.update()

    def renew_confinement(self) -> None:
        """Restart a confined process that can no longer resolve names. Call this regularly.

        A process cannot extend its own rules, and a rule for all of /etc would show it other programs' keys.
        """
        if self._node.state is not ProcessState.RUNNING or not self.spec.copies:
            return
        replaced = dict(identify_resolver_files().items() - self._resolver_files.items())
        if replaced and landlock_version():
            text = f"restarting it, because it cannot read the new {' and '.join(sorted(replaced))}"
            self._record(self.spec.name, EventCode.CONFINEMENT_OUTDATED, text)
            self.stop()
            self.start()

    def sample(self) -> None:
        """Measure the resource usage and trim the output file. Call this every few seconds."""
        self._usage = self._process.usage() if self._process else ProcessUsage()
        if self._process and self.is_starting:
            self._observe(self._process)  # on a slow machine, the health checker is still starting too
        elif self._process and self._warm_up:
            self._warm_up.add(_now_s(), self._process.read_cpu())
        trim_output(self._output)

    def describe(self) -> NodeStatus:
        """Return the node's status."""
        process, node = self._process, self._node
        # From the boot clock: a wall-clock time that was saved at the start would be wrong after a clock change.
        started_at = format_time(time.time() - (uptime_s() - self._started_s))
        reason_code, reason = self._reason()
        return replace(
            self._health.describe(self.spec, node.state.value),
            is_ready=self.is_ready,
            # Not after a failure, or `up` would wait for a crash loop without end.
            is_progressing=not node.failures and self._is_busy_starting(),
            reason_code=reason_code,
            reason=reason,
            pid=process.pid if process else None,
            started_at=started_at if process else None,
            instance_digest=digest_instance(self._instance) if process else "",
            starts=self._starts,
            restarts=node.restarts,
            next_start_in_s=None if node.next_start_s is None else max(0.0, node.next_start_s - _now_s()),
            cpu_percent=self._usage.cpu_percent if process else None,
            rss_bytes=self._usage.rss_bytes if process else None,
            last_lines=self._last_lines if node.state in (ProcessState.FATAL, ProcessState.BACKOFF) else [],
        )

    def _reason(self) -> Reason:
        if self.is_paused:
            return Reason(ReasonCode.PAUSED, f"{self._pause_reason} by chaos")
        if self._node.state in (ProcessState.STARTING, ProcessState.RUNNING) and not self._node.reason.code:
            return Reason(self._health.reason_code, self._health.reason)
        return self._node.reason

    def _require_process(self) -> ChildProcess:
        if self._process is None:
            raise CommandError(f"{self.spec.name} is not running (it is {self._node.state})")
        return self._process

    def _is_busy_starting(self) -> bool:
        if self.is_starting:
            return self._activity.is_busy
        warm_up = self._warm_up
        return warm_up is not None and warm_up.is_busy and warm_up.mean_cpu_share > _WARM_UP_CPU_SHARE

    def _observe(self, process: ChildProcess) -> None:
        self._activity.add(_now_s(), process.read_cpu())

    def _apply(self, event: PolicyEvent) -> None:
        previous = self._node.state
        self._node, action = step(self._node, event, self._plan.policy, _now_s(), random.random())  # noqa: S311 - jitter
        # STARTING is recorded through its outcome: "started", or a backoff.
        if self._node.state not in (previous, ProcessState.STARTING):
            self._record_state()
        if action is ProcessAction.SPAWN:
            self._spawn()
        elif self._process and action is ProcessAction.TERMINATE:
            self._process.terminate()
            failpoint("supervisor.stop.term-sent")
        elif self._process and action is ProcessAction.KILL:
            code, text = self._node.kill_reason
            self._record(self.spec.name, EventCode.KILLED, text or "did not exit in time", code)
            self._process.abort()
        self._reset_timer()

    def _record_state(self) -> None:
        code, text = self._node.reason
        if self._node.next_start_s is not None:
            text += f"; next start in {self._node.next_start_s - _now_s():.1f} s"
        self._record(self.spec.name, EventCode[self._node.state], text, code)

    def _reset_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._node.deadline_s is not None:
            failpoint("supervisor.backoff.waiting")
            self._timer = asyncio.get_running_loop().call_at(self._node.deadline_s, self._apply, TimerExpired())

    def _spawn(self) -> None:
        self._instance = str(uuid4())
        self._starts += 1
        self._health = Health()
        command = [*self.spec.command, "--instance", self._instance]
        kind = Postmaster if self.spec.data else ChildProcess
        try:
            failpoint("supervisor.spawn.before-exec")
            self._copies = CredentialCopies(self.spec.copies)
            self._copies.update()
            self._resolver_files = identify_resolver_files()  # first, so that no later replacement is missed
            self._process = kind(
                command, output=self._output, variables=self.spec.variables, reads_status=self.spec.reads_status
            )
        except OSError as error:
            message = f"{error.strerror}: {error.filename or command[0]}"
            self._apply(Exited(None, message))
            return
        self._started_s = uptime_s()
        failpoint("supervisor.spawn.before-watch")
        self._process.watch(self._on_exit)
        self._start_checks(self._process)
        self._record(self.spec.name, EventCode.STARTED, f"process {self._process.pid}")
        failpoint("supervisor.spawn.started")

    def _start_checks(self, _: ChildProcess) -> None:
        self._monitor.watch(self.spec, self._instance)

    def _on_exit(self, code: int) -> None:
        self._monitor.unwatch(self.spec.name)
        process = self._require_process()
        self._last_lines = process.last_lines(_LAST_LINES)
        message = process.exit_reason or (f"see logs/{self._output.name}" if code > 0 else "")
        event = Exited(code, message, self._is_killed_by_chaos)
        self._process, self._activity, self._warm_up = None, Activity(), Activity()
        self._health = Health()
        self._pause_reason = ""
        self._is_killed_by_chaos = False
        text = f"signal {-code}" if code < 0 else f"exit code {code}"
        if code == -STACK_SIGNAL:
            text += f"; the stacks of its threads are in logs/{self._output.name}"
        self._record(self.spec.name, EventCode.TERMINATED, text, describe_exit(event).code)
        self._apply(event)


class PostgresNode(ManagedNode):
    """A supervised PostgreSQL server. It is restarted when it exits, but never killed for being slow."""

    def _start_checks(self, process: ChildProcess) -> None:
        if process is self._process:
            pid, state = read_state(Path(self.spec.data))
            is_ready = state == "ready"
            if pid == process.pid and not (is_ready and self.is_ready):
                health = {"is_ready": is_ready, "reason": "" if is_ready else state}
                self.on_health_check({"instance": self._instance, "responder": self._instance, "health": health})
            asyncio.get_running_loop().call_later(
                until_tick_s(_POSTGRES_CHECK_INTERVAL_S), self._start_checks, process
            )


def _record_readiness(record: RecordEvent, name: str, health: Health) -> None:
    if health.is_ready:
        record(name, EventCode.READY, "serving")
    else:
        record(name, EventCode.NOT_READY, f"not serving: {health.reason}", health.reason_code)


def _now_s() -> float:
    return asyncio.get_running_loop().time()
