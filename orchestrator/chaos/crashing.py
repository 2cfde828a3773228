"""Makes one process of a running test cluster crash at a given point, and observes how it recovers."""

import difflib
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from nodes.common.failpoints import Trigger, arm_failpoint, disarm_failpoint, fired_at_s
from orchestrator.chaos.crash_registry import POINTS, Point
from orchestrator.config.cluster_yaml import ClusterConfig, require_test_profile
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.control import (
    Node,
    Nodes,
    SupervisorNotRunning,
    fetch_nodes,
    fetch_supervisor,
    wait_for_nodes,
)

_PROGRAMS = {"client": "shell", "supervisor": "supervisor", "up": "up", "down": "down"}
"""The program to crash for points of these processes; all other points belong to nodes."""
_BACK_WITHIN_S = 10.0
_ENDS_WITHIN_S = 3.0
"""A process that has not ended this long after `raise` keeps running."""
_POLL_S = 0.01


@dataclass(frozen=True, slots=True)
class Crash:
    """An order to carry out ``action`` when ``process`` reaches ``point`` for the ``hit``-th time."""

    process: str
    point: Point
    action: str = "kill"
    hit: int = 1
    sleep_s: float = 2.0

    def order(self, within_s: float) -> Trigger:
        """Write it as an order that lapses after ``within_s``."""
        return Trigger(
            number=str(uuid4()),
            point=self.point.name,
            action=self.action,
            hit=self.hit,
            until_s=time.time() + within_s,
            sleep_s=self.sleep_s,
        )


@dataclass(frozen=True, slots=True)
class Aftermath:
    """The result of a crash. ``recovered_after_s`` is None if the process does not serve or is not a node."""

    is_hit: bool
    said: str
    recovered_after_s: float | None = None
    is_well: bool = False


def find_point(name: str) -> Point:
    """Return the point with that name; raises `CommandError`, suggesting similar names."""
    for point in POINTS:
        if point.name == name:
            return point
    near = difflib.get_close_matches(name, [point.name for point in POINTS], cutoff=0.5)
    said = f"; did you mean {' or '.join(near)}" if near else ""
    raise CommandError(f"there is no crash point {name[:60]!r}{said}; `cluster chaos points` lists all")


def processes_of(point: Point, config: ClusterConfig) -> tuple[str, ...]:
    """Return the processes that can reach a point, as `cluster chaos crash` names them."""
    banks = tuple(config.banks)
    nodes = {
        "gateway": ("gateway",),
        "bank": banks,
        "node": ("gateway", *banks),
        "store": ("gateway", *banks, "shell"),
    }
    return nodes.get(point.process) or (_PROGRAMS[point.process],)


class Crashing:
    """Crashes processes of a cluster, which must have the profile test."""

    def __init__(self, config: ClusterConfig) -> None:
        require_test_profile(config, "crash points")
        self._config = config

    def demand(self, crash: Crash) -> None:
        """Raise `CommandError` unless the process can reach that point and the action is possible there."""
        processes = processes_of(crash.point, self._config)
        if crash.process not in processes:
            raise CommandError(
                f"{crash.process} never reaches {crash.point.name}; these do: {', '.join(processes)}"
            )
        if crash.action not in crash.point.actions:
            possible = ", ".join(crash.point.actions)
            raise CommandError(f"{crash.action} is not possible at {crash.point.name}; possible: {possible}")
        if self._is_running_as_another_profile():
            raise CommandError(
                "the cluster was started without `profile: test` and has no crash points; "
                "run `cluster down`, then `cluster up`"
            )

    def run(self, crash: Crash, *, within_s: float) -> Aftermath:
        """Order a crash that `demand` accepts; return after it has happened and the node is back."""
        starts = self._find_node(crash.process)["starts"] if self._is_node(crash.process) else 0
        with self.ordered(crash, within_s) as path:
            ends_s = time.monotonic() + within_s
            while (at_s := fired_at_s(path)) is None:
                if time.monotonic() > ends_s:
                    said = f"{crash.process} did not reach {crash.point.name} within {within_s:g} s"
                    return Aftermath(False, f"{said}; that happens when {crash.point.provoked_by}")
                time.sleep(_POLL_S)
        return self._see_back(crash, starts, at_s, max(_BACK_WITHIN_S, within_s))

    @contextmanager
    def ordered(self, crash: Crash, within_s: float) -> Iterator[Path]:
        """Keep the order in place while the context lasts."""
        path = self._config.folder.failpoint_file(crash.process)
        arm_failpoint(path, crash.order(within_s))
        try:
            yield path
        finally:
            disarm_failpoint(path)

    def _see_back(self, crash: Crash, starts: int, at_s: float, within_s: float) -> Aftermath:
        came = f"{crash.process} reached {crash.point.name} ({crash.point.description})"
        if not self._is_node(crash.process):
            after = "; `cluster up` starts it and its nodes again" if crash.process == "supervisor" else ""
            return Aftermath(True, f"{came}: {crash.action}{after}", is_well=True)
        if crash.action == "sleep":
            time.sleep(crash.sleep_s)
        elif not self._is_replaced(crash, starts, within_s):
            if crash.action == "raise":
                return Aftermath(True, f"{came}: raise ended a call, and the process continues", is_well=True)
            return Aftermath(True, f"{came}: {crash.action}; it was not started again within {within_s:g} s")
        if not self._is_in_time(crash.process, lambda node: bool(node["is_ready"]), within_s):
            reason = self._find_node(crash.process)["reason"]
            return Aftermath(True, f"{came}: {crash.action}; it does not serve within {within_s:g} s: {reason}")
        after_s = time.time() - at_s
        return Aftermath(
            True, f"{came}: {crash.action}; it serves again after {after_s:.2f} s", after_s, is_well=True
        )

    def _is_replaced(self, crash: Crash, starts: int, within_s: float) -> bool:
        """Return whether the node is started again in time, unlike after an error that ends only a call."""
        limit_s = _ENDS_WITHIN_S if crash.action == "raise" else within_s
        return self._is_in_time(crash.process, lambda node: bool(node["starts"] > starts), limit_s)

    def _is_in_time(self, name: str, is_so: Callable[[Node], bool], within_s: float) -> bool:
        def is_settled(nodes: Nodes) -> bool:
            return any(node["name"] == name and is_so(node) for node in nodes)

        return is_settled(wait_for_nodes(self._config.folder.control_socket, is_settled, timeout_s=within_s))

    def _is_node(self, process: str) -> bool:
        return process == "gateway" or process in self._config.banks

    def _find_node(self, name: str) -> Node:
        nodes = fetch_nodes(self._config.folder.control_socket)
        found = next((node for node in nodes if node["name"] == name), None)
        if found is None:
            raise CommandError(
                f"{name} is in cluster.yaml, but not in the running cluster; run `cluster down`, then `up`"
            )
        return found

    def _is_running_as_another_profile(self) -> bool:
        try:
            return not fetch_supervisor(self._config.folder.control_socket)["is_test"]
        except SupervisorNotRunning:
            return False
