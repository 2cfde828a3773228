"""The rules for starting, stopping and restarting a node. They use no clock, no randomness and no process.

For each event (row) and state (column), the table shows the next state and the action on the process. A dot means
that nothing changes.

    =============  ========  ===========  ===========  ============  ==========  ========
    event          STOPPED   STARTING     RUNNING      BACKOFF       STOPPING    FATAL
    =============  ========  ===========  ===========  ============  ==========  ========
    Start          STARTING  .            .            STARTING      start after STARTING
                   SPAWN                               SPAWN         the exit    SPAWN
    Stop           .         STOPPING     STOPPING     STOPPED       stay down   STOPPED
                             TERMINATE    TERMINATE
    CheckPassed    .         RUNNING      RUNNING      .             .           .
    CheckFailed    .         KILL after   KILL when    .             .           .
                             the timeout  hung
    Exited         .         BACKOFF or   BACKOFF or   .             STOPPED, or .
                             FATAL        FATAL                      STARTING
                                                                     SPAWN
    TimerExpired   .         .            .            STARTING      KILL after  .
                                                       SPAWN         the grace
    =============  ========  ===========  ===========  ============  ==========  ========

Invariants:

- `Stop` disables restarts before any signal is sent, so nothing respawns between SIGTERM and SIGKILL.
- Only a failed health check counts against a node, so a dead health checker cannot make a node look hung.
- An unresponsive node that uses the CPU is busy, not hung, and gets a longer timeout. Killing it would delay
  every client, and would let anyone who can overload a node also kill it.
- The less CPU time a busy node gets while it starts, the longer it may take, because a restart would only repeat
  its work.
- Exit codes 65 and 78 are fatal at once: the database or the configuration is wrong, and a restart will not help.
- External causes never count towards the start limit: exit code 75 (a full disk, a port in use, a certificate
  that is not valid now), a spawn that fails, and a SIGKILL from elsewhere, usually the OOM killer. The node is
  restarted with exponential backoff until the cause is gone.

Sources: supervisord.org/subprocess.html (the states), systemd.service(5) (the start limit), and "Timeouts,
retries and backoff with jitter" in aws.amazon.com/builders-library.
"""

import os
import signal
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from typing import NamedTuple

from nodes.common.startup import STACK_SIGNAL
from nodes.control.codes import ReasonCode

_BUSY_FACTOR = 12
"""A busy node may stay unresponsive this many times longer than an idle one."""
_CPU_SHARE_MIN = 0.1
"""This minimum limits a start to one hour, so that an endless loop is stopped even on a slow machine."""


class ProcessState(StrEnum):
    """The state of a node's process, named as in supervisord."""

    STOPPED = "STOPPED"
    STARTING = "STARTING"
    RUNNING = "RUNNING"
    BACKOFF = "BACKOFF"
    STOPPING = "STOPPING"
    FATAL = "FATAL"


_UP = (ProcessState.STARTING, ProcessState.RUNNING)


class Reason(NamedTuple):
    """Why a process is not serving: a code for programs, and a text for people."""

    code: ReasonCode
    text: str


_NO_REASON = Reason(ReasonCode.NONE, "")
_EXIT_REASONS = {
    os.EX_OK: ReasonCode.EXITED,
    os.EX_CONFIG: ReasonCode.CONFIG_ERROR,
    os.EX_DATAERR: ReasonCode.RECOVERY_NEEDED,
    os.EX_TEMPFAIL: ReasonCode.TEMPORARY_FAILURE,
    -signal.SIGKILL: ReasonCode.KILLED,
    -STACK_SIGNAL: ReasonCode.KILLED,
    -signal.SIGTERM: ReasonCode.KILLED,
}
"""The reason for each exit code that does not mean a crash."""


class ProcessAction(Enum):
    """What to do to the process now."""

    NOTHING = "nothing"
    SPAWN = "spawn"
    TERMINATE = "terminate"
    KILL = "kill"


@dataclass(frozen=True, slots=True)
class Start:
    """An operator starts the node, which resets its failure count."""


@dataclass(frozen=True, slots=True)
class Stop:
    """An operator stops the node."""


@dataclass(frozen=True, slots=True)
class CheckPassed:
    """The process responded to a health check. It is live, though not necessarily ready."""


@dataclass(frozen=True, slots=True)
class CheckFailed:
    """The process did not answer a health check for ``waited_s`` seconds. ``is_busy`` means that it uses CPU."""

    waited_s: float = 0.0
    is_busy: bool = False
    cpu_share: float = 1.0
    """The average share of one core that the process has used since it started."""


@dataclass(frozen=True, slots=True)
class Exited:
    """The process is gone. ``code`` is negative for a signal, and None if the spawn failed."""

    code: int | None
    message: str = ""
    is_chaos: bool = False


@dataclass(frozen=True, slots=True)
class Paused:
    """A chaos command sent SIGSTOP. If ``is_held``, the node does not count as hung until it is resumed."""

    is_held: bool


@dataclass(frozen=True, slots=True)
class Resumed:
    """A chaos command sent SIGCONT."""


@dataclass(frozen=True, slots=True)
class TimerExpired:
    """`NodeState.deadline_s` has passed."""


type PolicyEvent = Start | Stop | CheckPassed | CheckFailed | Exited | Paused | Resumed | TimerExpired


@dataclass(frozen=True, slots=True)
class RestartPolicy:
    """The parameters of the rules, from ``restart`` and ``liveness`` in cluster.yaml."""

    backoff_s: float = 0.1
    max_backoff_s: float = 5.0
    start_limit: int = 5
    start_limit_window_s: float = 10.0
    hung_after_s: float = 5.0
    start_timeout_s: float = 30.0
    stop_grace_s: float = 4.0

    def delay_s(self, failures: int, jitter: float) -> float:
        """Return the backoff in seconds after a number of consecutive ``failures``.

        ``jitter`` is a number from 0 to 1, which selects a delay between half of the full backoff and the full
        backoff.
        """
        ceiling_s = min(self.max_backoff_s, self.backoff_s * 2.0 ** min(failures - 1, 30))
        return ceiling_s * (0.5 + 0.5 * jitter)


@dataclass(frozen=True, slots=True)
class NodeState:
    """Everything that the rules remember about one node. Times are on a monotonic clock."""

    state: ProcessState = ProcessState.STOPPED
    reason: Reason = _NO_REASON
    should_run: bool = False
    is_held: bool = False
    restarts: int = 0
    failures: int = 0
    """The number of consecutive exits without a stable run between them."""
    starts_s: tuple[float, ...] = ()
    """The times of the latest starts that count towards the start limit."""
    running_since_s: float = 0.0
    unresponsive_since_s: float | None = None
    kill_reason: Reason = _NO_REASON
    """The reason why these rules killed the process. Its code is empty if they did not."""
    next_start_s: float | None = None
    kill_at_s: float | None = None

    @property
    def deadline_s(self) -> float | None:
        """When to send `TimerExpired`, unless another event comes first."""
        return self.next_start_s if self.next_start_s is not None else self.kill_at_s


type Transition = tuple[NodeState, ProcessAction]


def step(node: NodeState, event: PolicyEvent, policy: RestartPolicy, now_s: float, jitter: float) -> Transition:
    """Return the state after ``event``, and the action to take now. ``jitter`` is a random number from 0 to 1.

    The caller must perform the action, and send `Exited` when the spawn fails or the process is gone.
    """
    action = ProcessAction.NOTHING
    match event:
        case Start():
            node, action = _start(node, policy, now_s)
        case Stop():
            node, action = _stop(node, policy, now_s)
        case CheckPassed():
            node = _check_passed(node, now_s)
        case CheckFailed():
            node, action = _check_failed(node, event, policy, now_s)
        case Exited():
            node, action = _exited(node, event, policy, now_s, jitter)
        case Paused(is_held):
            node = replace(node, is_held=is_held)
        case Resumed():
            node = replace(node, is_held=False, unresponsive_since_s=None)
        case TimerExpired():
            node, action = _timer_expired(node, policy, now_s)
    return node, action


def _start(node: NodeState, policy: RestartPolicy, now_s: float) -> Transition:
    if node.state in _UP:
        return node, ProcessAction.NOTHING
    if node.state is ProcessState.STOPPING:
        return replace(node, should_run=True), ProcessAction.NOTHING
    return _spawn(replace(node, should_run=True, failures=0, starts_s=()), policy, now_s)


def _stop(node: NodeState, policy: RestartPolicy, now_s: float) -> Transition:
    node = replace(node, should_run=False, next_start_s=None)
    if node.state in _UP:
        node = replace(node, state=ProcessState.STOPPING, reason=_NO_REASON, kill_at_s=now_s + policy.stop_grace_s)
        return node, ProcessAction.TERMINATE
    if node.state is ProcessState.STOPPING:
        return node, ProcessAction.NOTHING
    return replace(node, state=ProcessState.STOPPED, reason=_NO_REASON), ProcessAction.NOTHING


def _check_passed(node: NodeState, now_s: float) -> NodeState:
    if node.state is ProcessState.STARTING:
        node = replace(node, state=ProcessState.RUNNING, reason=_NO_REASON, running_since_s=now_s)
    return node if node.unresponsive_since_s is None else replace(node, unresponsive_since_s=None)


def _check_failed(node: NodeState, event: CheckFailed, policy: RestartPolicy, now_s: float) -> Transition:
    if node.state not in _UP or node.is_held:
        return node, ProcessAction.NOTHING
    is_running = node.state is ProcessState.RUNNING
    timeout_s = policy.hung_after_s if is_running else max(policy.start_timeout_s, policy.hung_after_s)
    if event.is_busy:
        timeout_s *= _BUSY_FACTOR
        if not is_running:
            timeout_s /= min(1.0, max(event.cpu_share, _CPU_SHARE_MIN))
    since_s = node.unresponsive_since_s
    if since_s is None:
        # One failed check is never enough: the health checker itself may have stalled.
        since_s = now_s - min(event.waited_s, timeout_s / 2)
    node = replace(node, unresponsive_since_s=since_s)
    if now_s - since_s < timeout_s:
        return node, ProcessAction.NOTHING
    code, cause = (ReasonCode.HUNG, "hung") if is_running else (ReasonCode.START_TIMED_OUT, "start timed out")
    return replace(node, kill_reason=Reason(code, f"{cause}: no response for {timeout_s:g} s")), ProcessAction.KILL


def _exited(node: NodeState, event: Exited, policy: RestartPolicy, now_s: float, jitter: float) -> Transition:
    if node.state not in (*_UP, ProcessState.STOPPING):
        return node, ProcessAction.NOTHING
    was_stable = node.state is ProcessState.RUNNING and now_s - node.running_since_s >= policy.start_limit_window_s
    was_killed = event.code == -signal.SIGKILL and not node.kill_reason.code
    is_external = event.is_chaos or was_killed or event.code in (None, os.EX_TEMPFAIL)
    node = replace(
        node,
        is_held=False,
        unresponsive_since_s=None,
        kill_at_s=None,
        starts_s=node.starts_s[:-1] if is_external else node.starts_s,
        failures=1 if was_stable or event.is_chaos else node.failures + 1,
        reason=node.kill_reason if node.kill_reason.code else describe_exit(event),
        kill_reason=_NO_REASON,
    )
    if node.state is not ProcessState.STOPPING:
        return _schedule_restart(node, event, policy, now_s, jitter), ProcessAction.NOTHING
    if node.should_run:
        return _spawn(replace(node, failures=0, starts_s=(), reason=_NO_REASON), policy, now_s)
    return replace(node, state=ProcessState.STOPPED, reason=_NO_REASON), ProcessAction.NOTHING


def _schedule_restart(
    node: NodeState, event: Exited, policy: RestartPolicy, now_s: float, jitter: float
) -> NodeState:
    if event.code in (os.EX_CONFIG, os.EX_DATAERR):
        return replace(node, state=ProcessState.FATAL, should_run=False)
    starts = sum(now_s - start_s < policy.start_limit_window_s for start_s in node.starts_s)
    if starts >= policy.start_limit:
        text = f"gave up after {starts} starts in {policy.start_limit_window_s:g} s: {node.reason.text}"
        reason = Reason(ReasonCode.START_LIMIT_REACHED, text)
        return replace(node, state=ProcessState.FATAL, should_run=False, reason=reason)
    return replace(node, state=ProcessState.BACKOFF, next_start_s=now_s + policy.delay_s(node.failures, jitter))


def describe_exit(event: Exited) -> Reason:
    """Return the reason for an exit, as far as the exit itself shows it."""
    if event.is_chaos:
        return Reason(ReasonCode.KILLED_BY_CHAOS, "killed by chaos")
    if event.code is None:
        return Reason(ReasonCode.SPAWN_FAILED, f"cannot be started: {event.message}")
    cause = f"killed by signal {-event.code}" if event.code < 0 else f"exit code {event.code}"
    code = _EXIT_REASONS.get(event.code, ReasonCode.CRASHED)
    return Reason(code, f"{cause}: {event.message}" if event.message else cause)


def _timer_expired(node: NodeState, policy: RestartPolicy, now_s: float) -> Transition:
    if node.next_start_s is not None and now_s >= node.next_start_s:
        return _spawn(replace(node, restarts=node.restarts + 1), policy, now_s)
    if node.kill_at_s is not None and now_s >= node.kill_at_s:
        # A process that waits for a hung disk survives SIGKILL, so repeat it after another grace period.
        return replace(node, kill_at_s=now_s + policy.stop_grace_s), ProcessAction.KILL
    return node, ProcessAction.NOTHING


def _spawn(node: NodeState, policy: RestartPolicy, now_s: float) -> Transition:
    starts_s = (*node.starts_s, now_s)[-policy.start_limit :]
    node = replace(
        node, state=ProcessState.STARTING, starts_s=starts_s, next_start_s=None, unresponsive_since_s=None
    )
    return node, ProcessAction.SPAWN
