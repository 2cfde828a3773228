"""When a node is started, stopped and restarted: pure rules, with no clock, randomness or process.

The life of one node as a state table: an event (left) in a state (top) gives the next state and the action on
the process, if any. A dot means no change.

    =============  ========  ===========  ===========  ============  ==========  ========
    what happens   STOPPED   STARTING     RUNNING      BACKOFF,      STOPPING    FATAL
                                                       EXITED
    =============  ========  ===========  ===========  ============  ==========  ========
    Start          STARTING  .            .            STARTING      start when  STARTING
                   SPAWN                               SPAWN         it ended    SPAWN
    Stop           .         STOPPING     STOPPING     STOPPED       stay down   STOPPED
                             TERMINATE    TERMINATE                  when ended
    Answered       .         RUNNING      RUNNING      .             .           .
    Unanswered     .         KILL when    KILL when    .             .           .
                             never up     hung
    Ended          .         BACKOFF,     BACKOFF,     .             STOPPED or  .
                             EXITED or    EXITED or                  STARTING
                             FATAL        FATAL                      SPAWN
    TimePassed     .         .            .            STARTING      KILL after  .
                                                       SPAWN when    the grace
                                                       due
    =============  ========  ===========  ===========  ============  ==========  ========

Invariants:

- A stop command forbids the next start before any signal is sent, so nothing respawns between TERM and KILL.
- Only an unanswered question counts against a node, so a dead prober cannot make a node look hung. The
  silence of a held node does not count.
- A node that is silent but uses the CPU is busy rather than hung, and gets more time. Killing it would make
  every client wait longer, and would let anyone who can flood a node also kill it.
- Exit code 78 is final: the configuration is wrong, and a restart will not help.
- Exit code 75 is never final: a disk is full or failing, a port or file is taken, or a certificate is not
  valid now. None of that is the node's fault, so it is restarted, with growing back-off, until the cause is
  fixed. The same holds if the host lacks the memory, processes, disk space or working disk to start it, and if
  somebody else kills it with signal 9, which is mostly the kernel, for lack of memory.
- EXITED is the BACKOFF of a node that exited with code 0 without being told to stop.

Source: supervisord.org/subprocess.html (the states), systemd.service(5) (the start
limit), aws.amazon.com/builders-library "Timeouts, retries and backoff with jitter".
"""

import signal
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from typing import TypeAlias

EXIT_MISCONFIGURED = 78
"""The exit code of a node that cannot use its configuration (EX_CONFIG of sysexits.h)."""
EXIT_TEMPFAIL = 75
"""The exit code of a node that is blocked by something outside it (EX_TEMPFAIL)."""


class State(StrEnum):
    """The state of a node; the names are those of Supervisor (supervisord.org)."""

    STOPPED = "STOPPED"
    STARTING = "STARTING"
    RUNNING = "RUNNING"
    BACKOFF = "BACKOFF"
    STOPPING = "STOPPING"
    EXITED = "EXITED"
    FATAL = "FATAL"


class Action(Enum):
    """What to do to the process now."""

    NOTHING = "nothing"
    SPAWN = "spawn"
    TERMINATE = "terminate"
    KILL = "kill"


@dataclass(frozen=True, slots=True)
class Start:
    """An operator wants the node up; earlier failures are forgotten."""


@dataclass(frozen=True, slots=True)
class Stop:
    """An operator wants the node down."""


@dataclass(frozen=True, slots=True)
class Answered:
    """The process that was started has answered, whether or not it is ready for payments."""


@dataclass(frozen=True, slots=True)
class Unanswered:
    """The process has left a question unanswered for ``waited_s``; ``is_at_work`` if it is busy."""

    waited_s: float = 0.0
    is_at_work: bool = False


@dataclass(frozen=True, slots=True)
class Ended:
    """The process is gone. ``code`` is negative for a signal, and None if the process could not be started.

    ``is_for_want`` if the host lacked the memory, processes, disk space or working disk to start it.
    """

    code: int | None
    last_words: str = ""
    is_chaos: bool = False
    is_for_want: bool = False


@dataclass(frozen=True, slots=True)
class Paused:
    """Chaos has frozen the process: until it is resumed if ``is_held``, else until it counts as hung."""

    is_held: bool


@dataclass(frozen=True, slots=True)
class Resumed:
    """Chaos has thawed the process."""


@dataclass(frozen=True, slots=True)
class TimePassed:
    """A deadline has passed; `next_at_s` returns the next one."""


_BUSY_FACTOR = 12
"""How many times longer than an idle node a busy one may leave questions unanswered."""

Event: TypeAlias = Start | Stop | Answered | Unanswered | Ended | Paused | Resumed | TimePassed


@dataclass(frozen=True, slots=True)
class Limits:
    """The parameters of the policy, in seconds; from `restart` and `liveness` in cluster.yaml."""

    backoff_s: float = 0.1
    max_backoff_s: float = 5.0
    give_up_starts: int = 5
    give_up_window_s: float = 10.0
    hung_after_s: float = 5.0
    start_within_s: float = 30.0
    stop_grace_s: float = 4.0


@dataclass(frozen=True, slots=True)
class Moment:
    """The time of an event on a monotonic clock, and a random fraction from 0 to 1."""

    now_s: float
    fraction: float = 0.5


@dataclass(frozen=True, slots=True)
class Life:
    """Everything that the policy remembers about one node."""

    state: State = State.STOPPED
    reason: str = ""
    is_wanted: bool = False
    is_held: bool = False
    restarts: int = 0
    failures: int = 0
    """Consecutive exits without a quiet period between them; the back-off grows with it."""
    starts_s: tuple[float, ...] = ()
    """The times of the latest starts, within the give-up window."""
    running_since_s: float = 0.0
    silent_since_s: float | None = None
    verdict: str = ""
    """Why the policy itself had the process killed."""
    next_start_s: float | None = None
    kill_at_s: float | None = None


def step(  # noqa: PLR0911 - one return an event
    life: Life, event: Event, moment: Moment, limits: Limits
) -> tuple[Life, Action]:
    """Return the node's life after ``event``, and the action to take on its process now.

    Always carry the action out. Report the outcome as `Ended`: after SPAWN with code None if no process could
    be started, after TERMINATE and KILL once the process is gone.
    """
    match event:
        case Start():
            return _start(life, moment, limits)
        case Stop():
            return _stop(life, moment, limits)
        case Answered():
            return _answered(life, moment), Action.NOTHING
        case Unanswered():
            return _unanswered(life, event, moment, limits)
        case Ended():
            return _ended(life, event, moment, limits)
        case Paused(is_held):
            return replace(life, is_held=is_held), Action.NOTHING
        case Resumed():
            return replace(life, is_held=False, silent_since_s=None), Action.NOTHING
        case TimePassed():
            return _time_passed(life, moment, limits)


def next_at_s(life: Life) -> float | None:
    """Return when to send the next `TimePassed`, if nothing else happens before."""
    return life.next_start_s if life.next_start_s is not None else life.kill_at_s


def backoff_s(failures: int, fraction: float, limits: Limits) -> float:
    """Return the delay after this many consecutive exits: doubled each time, capped, half of it random."""
    ceiling = min(limits.max_backoff_s, limits.backoff_s * 2.0 ** min(failures - 1, 30))
    return ceiling * (0.5 + 0.5 * fraction)


def _start(life: Life, moment: Moment, limits: Limits) -> tuple[Life, Action]:
    if life.state in (State.STARTING, State.RUNNING):
        return life, Action.NOTHING
    if life.state is State.STOPPING:
        return replace(life, is_wanted=True), Action.NOTHING
    fresh = replace(life, is_wanted=True, failures=0, starts_s=())
    return _spawn(fresh, moment, limits)


def _stop(life: Life, moment: Moment, limits: Limits) -> tuple[Life, Action]:
    life = replace(life, is_wanted=False, next_start_s=None)
    if life.state in (State.STARTING, State.RUNNING):
        stopping = replace(life, state=State.STOPPING, reason="", kill_at_s=moment.now_s + limits.stop_grace_s)
        return stopping, Action.TERMINATE
    if life.state is State.STOPPING:
        return life, Action.NOTHING
    return replace(life, state=State.STOPPED, reason=""), Action.NOTHING


def _answered(life: Life, moment: Moment) -> Life:
    if life.state is State.STARTING:
        life = replace(life, state=State.RUNNING, reason="", running_since_s=moment.now_s)
    return replace(life, silent_since_s=None)


def _unanswered(life: Life, event: Unanswered, moment: Moment, limits: Limits) -> tuple[Life, Action]:
    if life.state not in (State.STARTING, State.RUNNING) or life.is_held:
        return life, Action.NOTHING
    is_up = life.state is State.RUNNING
    patience_s = limits.hung_after_s if is_up else max(limits.start_within_s, limits.hung_after_s)
    if event.is_at_work:
        patience_s *= _BUSY_FACTOR
    # A single unanswered question never condemns a node: the prober itself may have been stalled.
    waited_s = min(event.waited_s, patience_s / 2)
    since_s = moment.now_s - waited_s if life.silent_since_s is None else life.silent_since_s
    life = replace(life, silent_since_s=since_s)
    if moment.now_s - since_s < patience_s:
        return life, Action.NOTHING
    what = "hung" if is_up else "never came up"
    return replace(life, verdict=f"{what}: no answer for {patience_s:g} s"), Action.KILL


def _ended(life: Life, event: Ended, moment: Moment, limits: Limits) -> tuple[Life, Action]:
    if life.state not in (State.STARTING, State.RUNNING, State.STOPPING):
        return life, Action.NOTHING
    was_quiet = life.state is State.RUNNING and moment.now_s - life.running_since_s >= limits.give_up_window_s
    # An exit caused by chaos or by the node's surroundings does not count as a failed start.
    is_killed = event.code == -signal.SIGKILL and not life.verdict
    is_others_doing = event.is_chaos or event.is_for_want or is_killed or event.code == EXIT_TEMPFAIL
    starts_s = life.starts_s[:-1] if is_others_doing else life.starts_s
    gone = replace(
        life,
        is_held=False,
        silent_since_s=None,
        kill_at_s=None,
        starts_s=starts_s,
        failures=1 if was_quiet or event.is_chaos else life.failures + 1,
        reason=_describe_end(life, event),
        verdict="",
    )
    if life.state is State.STOPPING:
        return _ended_by_command(gone, moment, limits)
    return _ended_by_itself(gone, event, moment, limits), Action.NOTHING


def _ended_by_command(life: Life, moment: Moment, limits: Limits) -> tuple[Life, Action]:
    if life.is_wanted:
        return _spawn(replace(life, failures=0, starts_s=(), reason=""), moment, limits)
    return replace(life, state=State.STOPPED, reason=""), Action.NOTHING


def _ended_by_itself(life: Life, event: Ended, moment: Moment, limits: Limits) -> Life:
    if event.code == EXIT_MISCONFIGURED:
        return replace(life, state=State.FATAL, is_wanted=False)
    recent = [at_s for at_s in life.starts_s if moment.now_s - at_s < limits.give_up_window_s]
    if len(recent) >= limits.give_up_starts:
        gave_up = f"gave up after {len(recent)} starts in {limits.give_up_window_s:g} s: {life.reason}"
        return replace(life, state=State.FATAL, is_wanted=False, reason=gave_up)
    state = State.EXITED if event.code == 0 else State.BACKOFF
    delay_s = backoff_s(life.failures, moment.fraction, limits)
    return replace(life, state=state, next_start_s=moment.now_s + delay_s)


def _describe_end(life: Life, event: Ended) -> str:
    if life.verdict:
        return life.verdict
    if event.is_chaos:
        return "killed by chaos"
    if event.code is None:
        return f"cannot be started: {event.last_words}"
    how = f"killed by signal {-event.code}" if event.code < 0 else f"exit code {event.code}"
    return f"{how}: {event.last_words}" if event.last_words else how


def _time_passed(life: Life, moment: Moment, limits: Limits) -> tuple[Life, Action]:
    if life.next_start_s is not None and moment.now_s >= life.next_start_s:
        return _spawn(replace(life, restarts=life.restarts + 1), moment, limits)
    if life.kill_at_s is not None and moment.now_s >= life.kill_at_s:
        # Even KILL may not end it at once (a hanging disk), so try again after the same grace period.
        return replace(life, kill_at_s=moment.now_s + limits.stop_grace_s), Action.KILL
    return life, Action.NOTHING


def _spawn(life: Life, moment: Moment, limits: Limits) -> tuple[Life, Action]:
    starts_s = (*life.starts_s, moment.now_s)[-limits.give_up_starts :]
    starting = replace(life, state=State.STARTING, starts_s=starts_s, next_start_s=None, silent_since_s=None)
    return starting, Action.SPAWN
