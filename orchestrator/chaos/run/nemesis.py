"""Injects the faults of a schedule at their times and records what was done, from when to when.

A fault with a duration is held over the control connection, so it heals even if this process is
killed. A step that is not possible at its time, for example while the supervisor is down, is recorded
as failed and does not count.
"""

import resource
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psutil

from orchestrator.chaos.harness.driven import DrivenCluster
from orchestrator.chaos.run.couriers import Couriers
from orchestrator.chaos.run.schedule import LINK_KINDS, Schedule, Step
from orchestrator.supervisor.control import (
    SupervisorNotRunning,
    SupervisorTimeout,
    all_ready,
    fetch_nodes,
    fetch_supervisor,
    send_command,
    stream_command,
    wait_for_nodes,
)

_FILE_MAX_BYTES = 4096
"""Writes beyond this file size fail, which simulates a full disk without being root."""
_AMOUNTS: dict[str, dict[str, float]] = {"delay": {"delay_s": 0.2, "jitter_s": 0.1}, "drop": {"loss": 0.3}}
_HEALS_IN_S = 5.0
_SERVE_WITHIN_S = 20.0
_DIES_WITHIN_S = 2.0


@dataclass(slots=True)
class Deed:
    """A step as it was carried out; ``failure`` says why it was not. Times are those of the campaign.

    ``struck_s`` is when the victim of a kill was certainly dead, so no later payment
    was served by the old process.
    """

    step: Step
    began_s: float
    ended_s: float
    failure: str = ""
    struck_s: float = 0.0


class Nemesis:
    """Carries out the steps of a schedule; `deeds` lists those that have begun."""

    def __init__(
        self, schedule: Schedule, cluster: DrivenCluster, couriers: Couriers, now_s: Callable[[], float]
    ) -> None:
        self.deeds: list[Deed] = []
        self._schedule = schedule
        self._cluster = cluster
        self._socket = cluster.folder.control_socket
        self._couriers = couriers
        self._now_s = now_s
        self._is_over = threading.Event()
        self._running: list[threading.Thread] = []

    def run(self, say: Callable[[str], None]) -> None:
        """Carry out each step at its time; return when the campaign's time is over and all faults are healed."""
        for step in self._schedule.steps:
            if self._is_over.wait(max(0.0, step.at_s - self._now_s())):
                break
            if self._schedule.is_patient:
                self._wait_until_all_serve()
            self.begin(step)
            say(f"{self._now_s():5.1f} s  {step}")
        self._is_over.wait(max(0.0, self._schedule.for_s - self._now_s()))
        self.heal()

    def begin(self, step: Step) -> Deed:
        """Start a step in its own thread."""
        deed = Deed(step, self._now_s(), self._now_s() + step.lasts_s)
        self.deeds.append(deed)
        thread = threading.Thread(target=self._do, args=(deed,), name=str(step))
        self._running.append(thread)
        thread.start()
        return deed

    def heal(self) -> None:
        """End all lasting faults and wait until they have ended."""
        self._is_over.set()
        for thread in self._running:
            thread.join()

    def _wait_until_all_serve(self) -> None:
        """Wait for recovering nodes; those that do not come back in time are left for the judge to find."""
        for thread in self._running:
            thread.join()
        with suppress(SupervisorNotRunning, SupervisorTimeout):
            wait_for_nodes(self._socket, all_ready, timeout_s=_SERVE_WITHIN_S)

    def _do(self, deed: Deed) -> None:
        kind = deed.step.kind
        do = self._break_link if kind in LINK_KINDS else getattr(self, f"_{kind.replace('-', '_')}")
        try:
            do(deed)
        except Exception as error:  # Whatever went wrong, the step was not carried out and must not count.
            deed.failure = str(error) or type(error).__name__
        deed.ended_s = self._now_s()

    def _break_link(self, deed: Deed) -> None:
        step = deed.step
        source, target = step.target.split("->")
        fault = {"kind": step.kind, "source": source, "target": target, "owner": "a campaign"}
        self._hold({"do": "inject", **fault, "left_s": step.lasts_s, **_AMOUNTS.get(step.kind, {})}, step.lasts_s)

    def _hold(self, request: dict[str, Any], lasts_s: float) -> None:
        """Send a request whose effect ends when its time is over or this method stops listening."""
        has_begun = False
        for _ in stream_command(self._socket, request, timeout_s=lasts_s + _HEALS_IN_S):
            has_begun = True
            if self._is_over.is_set():
                break
        if not has_begun:
            raise SupervisorNotRunning(f"the supervisor ended before it began to {request['do']}")

    def _kill(self, deed: Deed) -> None:
        send_command(self._socket, {"do": "kill", "node": deed.step.target})
        deed.struck_s = self._now_s()

    def _kill_all(self, deed: Deed) -> None:
        running = [node["name"] for node in fetch_nodes(self._socket) if node["pid"] is not None]
        if not running:
            raise OSError("no node runs at the moment")
        for name in running:
            send_command(self._socket, {"do": "kill", "node": name})
        deed.struck_s = self._now_s()

    def _restart(self, deed: Deed) -> None:
        send_command(self._socket, {"do": "restart", "node": deed.step.target})

    def _pause(self, deed: Deed) -> None:
        lasts_s = deed.step.lasts_s
        self._hold({"do": "pause", "node": deed.step.target, "for_s": lasts_s}, lasts_s)

    def _disk_full(self, deed: Deed) -> None:
        step = deed.step
        pid = next(node["pid"] for node in fetch_nodes(self._socket) if node["name"] == step.target)
        if pid is None:
            raise OSError(f"{step.target} is down at the moment")
        process = psutil.Process(pid)
        process.rlimit(psutil.RLIMIT_FSIZE, (_FILE_MAX_BYTES, resource.RLIM_INFINITY))
        self._is_over.wait(step.lasts_s)
        with suppress(psutil.NoSuchProcess):
            process.rlimit(psutil.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
            raise OSError(f"{step.target} keeps running: it wrote nothing during the fault")

    def _kill_client(self, deed: Deed) -> None:
        self._couriers.kill_one(int(deed.step.at_s * 100))

    def _kill_supervisor(self, deed: Deed) -> None:
        supervisor = psutil.Process(fetch_supervisor(self._socket)["pid"])
        nodes = [psutil.Process(node["pid"]) for node in fetch_nodes(self._socket) if node["pid"] is not None]
        supervisor.kill()
        psutil.wait_procs([supervisor, *nodes], _DIES_WITHIN_S)
        deed.struck_s = self._now_s()
        self._cluster.up()
