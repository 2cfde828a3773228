"""The nemesis: generates a schedule of faults from a seed, and injects each fault at its scheduled time.

    ================  =====================================================================
    kill              Sends SIGKILL to a node.
    kill-all          Sends SIGKILL to all nodes at once.
    restart           Shuts a node down cleanly and restarts it.
    pause             Suspends a node temporarily with SIGSTOP.
    cut, partition    Blocks one direction (cut) or both directions of a network link.
    delay, drop       Adds latency or packet loss to one direction of a link.
    reset             Resets connections in the middle of a message.
    disk-full         Makes a node's next file write fail, as on a full disk (Linux only).
    kill-client       Sends SIGKILL to a client that pays from its outbox.
    kill-supervisor   Sends SIGKILL to the supervisor, which stops all nodes, then runs `up`.
    ================  =====================================================================

If the cluster has replicas, the name of a node refers to its current leader. The target can also be a specific
replica, or the database server.

A schedule is plain data, so a report can store it to be replayed later. A fault with a duration is tied to the
control connection, so it ends even if this process is killed. If a fault cannot be injected at its scheduled time,
for example because the supervisor is down, it is recorded with its error and is not counted.
"""

import json
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from random import Random
from typing import Self

import psutil

from nodes.common.errors import CommandError
from nodes.common.platform import IS_LINUX, limit_file_size
from nodes.common.waiting import poll
from nodes.control.client import (
    RESPONSE_TIMEOUT_S,
    SupervisorNotRunning,
    SupervisorTimeout,
    all_ready,
    fetch_supervisor,
    stream_command,
)
from nodes.core.process_names import GATEWAY, POSTGRES, WEB
from orchestrator.config.links import CLIENT
from orchestrator.lab.harness.cluster import ClusterHandle

NODE_KINDS = ("kill", "restart", "pause", "disk-full")
LINK_KINDS = ("cut", "partition", "delay", "drop", "reset")
KINDS = (*NODE_KINDS, *LINK_KINDS, "kill-all", "kill-client", "kill-supervisor")
UNSUPPORTED_KINDS = () if IS_LINUX else ("disk-full",)

_QUIET_S = 1.5
"""The time without faults at both ends of a run, as a baseline for the charts."""
_DURATIONS_S = {
    **dict.fromkeys(LINK_KINDS, (0.5, 4.0)),
    "reset": (0.1, 1.0),
    "pause": (0.2, 4.0),
    "disk-full": (0.5, 2.0),
}
_LINK_PARAMETERS = {"delay": {"delay_s": 0.2, "jitter_s": 0.1}, "drop": {"loss": 0.3}}
_FULL_DISK_BYTES = 4096
"""Writes beyond this file size fail, which simulates a full disk without root."""


@dataclass(frozen=True, slots=True)
class FaultStep:
    """One fault in a schedule, which is injected at ``at_s`` and lasts for ``lasts_s`` seconds.

    ``target`` is a node, a network link written as ``A->B``, or empty. ``lasts_s`` is 0 for an instantaneous
    fault.
    """

    at_s: float
    kind: str
    target: str = ""
    lasts_s: float = 0.0

    def __str__(self) -> str:
        duration = f"for {self.lasts_s:.1f} s" if self.lasts_s else ""
        return " ".join(filter(None, (self.kind, self.target, duration)))

    @property
    def label(self) -> str:
        """The name of the target in a report."""
        return self.target or ("clients" if self.kind == "kill-client" else "all nodes")


@dataclass(frozen=True, slots=True)
class Schedule:
    """The faults of a run. If ``awaits_recovery`` is true, each step first waits until all nodes are serving."""

    seed: int
    for_s: float
    banks: tuple[str, ...]
    steps: tuple[FaultStep, ...]
    awaits_recovery: bool = False
    is_replicated: bool = False
    """Whether the schedule is for a cluster with two replicas of each node and a supervised PostgreSQL server."""

    @classmethod
    def draw(
        cls,
        seed: int,
        for_s: float,
        banks: Sequence[str],
        kinds: Sequence[str],
        every_s: float,
        *,
        is_replicated: bool = False,
    ) -> Self:
        """Generate a random schedule with a fault about every ``every_s`` seconds.

        Each of the ``kinds`` occurs once before any kind is repeated.
        """
        random = Random(f"{seed}/{for_s}/{','.join(banks)}/{','.join(kinds)}/{every_s}")
        steps: list[FaultStep] = []
        deck: list[str] = []
        at_s = _QUIET_S
        while at_s <= for_s - _QUIET_S:
            deck = deck or random.sample(kinds, len(kinds))
            kind = deck.pop()
            lasts_s = min(random.uniform(*_DURATIONS_S.get(kind, (0.0, 0.0))), for_s - at_s)
            target = random.choice(_targets(kind, banks, is_replicated=is_replicated))
            steps.append(FaultStep(round(at_s, 2), kind, target, round(lasts_s, 2)))
            at_s += every_s * random.uniform(0.5, 1.5)
        return cls(seed, for_s, tuple(banks), tuple(steps), is_replicated=is_replicated)

    def to_json(self) -> str:
        """Return the schedule as readable JSON."""
        return json.dumps(asdict(self), indent=1)

    @classmethod
    def from_json(cls, text: str | bytes) -> Self:
        """Parse a schedule from `to_json`, or one written by hand. Raises `CommandError`."""
        try:
            fields = json.loads(text)
            steps = tuple(sorted((FaultStep(**step) for step in fields["steps"]), key=lambda step: step.at_s))
            banks, is_replicated = tuple(fields["banks"]), bool(fields.get("is_replicated"))
            for step in steps:
                _validate_step(step, banks, is_replicated=is_replicated)
            awaits_recovery = bool(fields.get("awaits_recovery"))
            return cls(int(fields["seed"]), float(fields["for_s"]), banks, steps, awaits_recovery, is_replicated)
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise CommandError(f"this is not a valid fault schedule: {error}") from error


def validate_kind(kind: str) -> None:
    """Raise `CommandError` unless the kind of fault exists, and can be injected on this system."""
    if kind not in KINDS:
        raise CommandError(f"there is no kind of fault {kind!r}; known kinds: {', '.join(KINDS)}")
    if kind in UNSUPPORTED_KINDS:
        raise CommandError(f"the fault {kind} needs Linux: omit it, or run this command in a Linux container")


def _targets(kind: str, banks: Sequence[str], *, is_replicated: bool) -> list[str]:
    if kind in LINK_KINDS:
        pairs = [(CLIENT, GATEWAY), *((GATEWAY, bank) for bank in banks)]
        return [*(f"{a}->{b}" for a, b in pairs), *(f"{b}->{a}" for a, b in pairs)]
    nodes = [GATEWAY, *banks]
    if is_replicated and kind in NODE_KINDS:
        if kind == "disk-full":
            raise CommandError("the fault disk-full needs nodes on SQLite: omit it")
        # Repetitions are weights: the leaders and the database matter most.
        return [*nodes * 3, *[POSTGRES] * 4, *(f"{node}-{number}" for node in nodes for number in (1, 2))]
    return nodes if kind in NODE_KINDS else [""]


def _validate_step(step: FaultStep, banks: Sequence[str], *, is_replicated: bool) -> None:
    validate_kind(step.kind)
    if step.target not in (targets := _targets(step.kind, banks, is_replicated=is_replicated)):
        raise CommandError(f"step {step}: the target must be one of {[*dict.fromkeys(targets)]}")
    if not (step.at_s >= 0 and step.lasts_s >= 0):
        raise CommandError(f"step {step}: times must not be negative")


@dataclass(slots=True)
class FaultEvent:
    """The record of an executed step, with times on the history's clock.

    If the fault could not be injected, ``error`` contains the reason.
    """

    step: FaultStep
    started_s: float
    ended_s: float
    error: str = ""
    killed_s: float | None = None
    """The time by which the killed nodes had certainly exited, so that they served no later payment."""


class Nemesis:
    """Executes a schedule, each step in its own thread.

    ``kill_client`` is called with a number that selects the client process to kill.
    """

    def __init__(
        self, cluster: ClusterHandle, now_s: Callable[[], float], kill_client: Callable[[int], None]
    ) -> None:
        self._cluster = cluster
        self._now_s = now_s
        self._kill_client = kill_client
        self._healing = threading.Event()
        self._threads: list[threading.Thread] = []

    def run(self, schedule: Schedule, log: Callable[[str], None]) -> list[FaultEvent]:
        """Execute all steps. Returns, or raises, only after every fault has healed."""
        events = []
        try:
            for step in schedule.steps:
                self._sleep_until(step.at_s)
                if schedule.awaits_recovery:
                    self._await_recovery()
                events.append(event := FaultEvent(step, self._now_s(), self._now_s()))
                self._threads.append(thread := threading.Thread(target=self._execute, args=(event,)))
                thread.start()
                log(f"{event.started_s:5.1f} s  {step}")
            self._sleep_until(schedule.for_s)
        finally:
            self._healing.set()
            for thread in self._threads:
                thread.join()
        return events

    def _sleep_until(self, at_s: float) -> None:
        self._healing.wait(max(0.0, at_s - self._now_s()))

    def _await_recovery(self) -> None:
        """Wait for the earlier steps and for all nodes. The checker reports a node that never recovers."""
        for thread in self._threads:
            thread.join()
        with suppress(SupervisorTimeout):
            self._cluster.poll(lambda: all_ready(list(self._cluster.nodes().values())))

    def _execute(self, event: FaultEvent) -> None:
        try:
            self._inject(event)
        except Exception as error:  # Whatever went wrong, the fault was not injected and must not count.
            event.error = str(error) or type(error).__name__
        event.ended_s = self._now_s()

    def _inject(self, event: FaultEvent) -> None:
        step = event.step
        match step.kind:
            case "kill" | "kill-all":
                for node in [step.target] if step.target else self._running_nodes():
                    self._cluster.control("kill", node)
                # A replica that is chosen by its number may be a follower, whose loss needs no recovery.
                is_replica = any(
                    each.is_replica and each.name == step.target for each in self._cluster.config.members
                )
                event.killed_s = None if is_replica else self._now_s()
            case "kill-supervisor":
                self._kill_supervisor()
                event.killed_s = self._now_s()
                self._cluster.up()
            case "kill-client":
                self._kill_client(int(step.at_s * 100))
            case "restart":
                self._cluster.control("restart", step.target)
            case "pause":
                self._lease(do="pause", node=self._cluster.leader(step.target), for_s=step.lasts_s)
            case "disk-full":
                self._fill_disk(step)
            case kind:
                source, target = step.target.split("->")
                fault = {"kind": kind, "source": source, "target": target, **_LINK_PARAMETERS.get(kind, {})}
                self._lease(do="inject", fault={**fault, "owner": "chaos run"}, for_s=step.lasts_s)

    def _running_nodes(self) -> dict[str, int]:
        pids = {name: node.pid for name, node in self._cluster.nodes().items() if node.pid and name not in WEB}
        if not pids:
            raise CommandError("no node is running")
        return pids

    def _lease(self, **request: object) -> None:
        """Send a request whose effect lasts until it expires or this connection closes."""
        is_granted = False
        for _ in stream_command(self._cluster.folder.control_socket, request, timeout_s=RESPONSE_TIMEOUT_S):
            is_granted = True
            if self._healing.is_set():
                break
        if not is_granted:
            raise SupervisorNotRunning("the supervisor exited before it injected the fault")

    def _fill_disk(self, step: FaultStep) -> None:
        pid = self._running_nodes().get(step.target)
        if pid is None:
            raise CommandError(f"{step.target} is not running")
        limit_file_size(pid, _FULL_DISK_BYTES)
        self._healing.wait(step.lasts_s)
        with suppress(ProcessLookupError):  # as expected, the node has exited after a failed write
            limit_file_size(pid, None)
            raise CommandError(f"{step.target} wrote nothing during the fault")

    def _kill_supervisor(self) -> None:
        supervisor = psutil.Process(fetch_supervisor(self._cluster.folder.control_socket)["pid"])
        processes = [supervisor, *supervisor.children()]
        supervisor.kill()
        poll(lambda: all(map(_has_exited, processes)))


def _has_exited(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
