"""One campaign from its schedule to its verdict: load, break, heal, wait, stop, judge."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from orchestrator.chaos.run import callers, history
from orchestrator.chaos.run.couriers import Couriers
from orchestrator.chaos.run.figures import Figures, compute
from orchestrator.chaos.run.history import COMMITTED, Attempt
from orchestrator.chaos.run.judge import Check, Evidence, judge
from orchestrator.chaos.run.nemesis import Deed, Nemesis
from orchestrator.chaos.run.schedule import Schedule
from orchestrator.chaos.run.stage import Stage
from orchestrator.ops.logs import LogFilter, parse_since, read_last
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.control import (
    Nodes,
    SupervisorNotRunning,
    SupervisorTimeout,
    all_ready,
    fetch_nodes,
    send_command,
    wait_for_nodes,
)

_ENDS_WITHIN_S = 60.0
_SETTLED_WITHIN_S = 10.0
"""How long a payment may stay in doubt once all nodes are up and all links are healed."""

_PAYS_WITHIN_S = 30.0
_POLL_S = 0.1
_EVENTS_MAX = 1_000_000

Say = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a campaign."""

    schedule: Schedule
    deeds: list[Deed]
    checks: list[Check]
    figures: Figures
    history: Path
    config: Path
    """The cluster.yaml of the cluster."""

    @property
    def is_passed(self) -> bool:
        """Whether every check passed."""
        return all(check.is_passed for check in self.checks)


class Campaign:
    """One campaign on a stage; ``folder`` gets its history, and ``say`` a line for each event."""

    def __init__(self, schedule: Schedule, stage: Stage, folder: Path, say: Say) -> None:
        self._schedule = schedule
        self._say = say
        self._stage = stage
        self._cluster = stage.cluster
        self._couriers = Couriers(stage.cluster, list(stage.couriers))
        self._is_over = threading.Event()
        self._unfinished: list[str] = []
        self._history = folder / "history.jsonl"
        self._recorder = history.Recorder(self._history)
        self._since = LogFilter(since=parse_since("0s"))

    def run(self) -> Result:
        """Run the whole campaign; always stop the cluster at the end. Raises `CommandError`."""
        try:
            self._cluster.up()
            began_s = time.monotonic()
            nemesis, lasted_s = self._load_and_break(lambda: time.monotonic() - began_s)
        finally:
            self._is_over.set()
            self._couriers.kill()
            self._cluster.down()
            self._recorder.close()
        self._say("stopped; checking the files")
        checks = judge(self._collect_evidence(nemesis.deeds))
        figures = compute(self._recorder.lines, nemesis.deeds, lasted_s)
        config = self._cluster.folder.config
        return Result(self._schedule, nemesis.deeds, checks, figures, self._history, config)

    def _load_and_break(self, now_s: Callable[[], float]) -> tuple[Nemesis, float]:
        nemesis = Nemesis(self._schedule, self._cluster, self._couriers, now_s)
        around = callers.Surroundings(
            self._cluster.connect,
            self._cluster.password,
            self._stage.banks,
            now_s,
            self._is_over,
            self._recorder,
        )
        paying = [
            threading.Thread(target=self._let_pay, args=(caller,), name=caller.name, daemon=True)
            for caller in callers.make_callers(self._schedule.seed, around, self._stage.user)
        ]
        self._couriers.start()
        for thread in paying:
            thread.start()
        try:
            nemesis.run(self._say)
        finally:
            nemesis.heal()
        lasted_s = now_s()
        self._say(f"{lasted_s:5.1f} s  healed; waiting for every payment to end")
        self._finish(paying)
        return nemesis, lasted_s

    def _let_pay(self, caller: callers.Caller) -> None:
        """Run a caller to its end; if it fails, its checks are incomplete and the campaign is unfinished."""
        try:
            caller.run()
        except Exception as error:
            self._unfinished.append(f"{caller.name} failed: {type(error).__name__}: {error}")

    def _finish(self, paying: list[threading.Thread]) -> None:
        self._bring_back()
        self._wait_until_paid()
        self._is_over.set()
        self._couriers.tell_to_finish()
        ends_s = time.monotonic() + _ENDS_WITHIN_S
        for thread in paying:
            thread.join(max(0.0, ends_s - time.monotonic()))
            if thread.is_alive():
                self._unfinished.append(f"{thread.name} still waits for an outcome after {_ENDS_WITHIN_S:g} s")
        for user in self._couriers.finish(ends_s):
            self._unfinished.append(f"{user} could not deliver everything in its outbox")
        for user in self._couriers.broken_off:
            self._unfinished.append(f"the courier of {user} ended unexpectedly; see logs/{user}.stderr")
        self._wait_until_settled()

    def _bring_back(self) -> None:
        """Make every node serve: start the supervisor if it is gone, and restart nodes that it has given up."""
        with suppress(SupervisorNotRunning, SupervisorTimeout):
            for node in fetch_nodes(self._cluster.folder.control_socket):
                if node["state"] == "FATAL":
                    send_command(self._cluster.folder.control_socket, {"do": "restart", "node": node["name"]})
        try:
            self._cluster.up()
        except CommandError as error:
            self._unfinished.append(f"after all faults had ended: {error}")

    def _wait_until_paid(self) -> None:
        """Let the callers pay until new payments commit at every bank, since they also end if one never votes."""
        lines = self._recorder.lines
        known = len(lines)
        old = {line.request.payment_id for line in lines[:known] if isinstance(line, Attempt)}
        missing = set(self._stage.banks)
        ends_s = time.monotonic() + _PAYS_WITHIN_S
        while missing:
            if time.monotonic() > ends_s:
                said = f"no payment with {', '.join(sorted(missing))} was committed"
                self._unfinished.append(f"{said} within {_PAYS_WITHIN_S:g} s after all faults had ended")
                return
            time.sleep(_POLL_S)
            for line in lines[known:]:
                if isinstance(line, Attempt) and line.outcome == COMMITTED and line.request.payment_id not in old:
                    missing.difference_update(line.banks)

    def _wait_until_settled(self) -> None:
        def is_settled(nodes: Nodes) -> bool:
            return all_ready(nodes) and not any(node["counters"].get("in_doubt") for node in nodes)

        try:
            nodes = wait_for_nodes(self._cluster.folder.control_socket, is_settled, timeout_s=_SETTLED_WITHIN_S)
        except (SupervisorNotRunning, SupervisorTimeout) as error:
            self._unfinished.append(f"after all faults had ended: {error}")
            return
        if not is_settled(nodes):
            doubts = ", ".join(f"{node['name']}: {node['counters'].get('in_doubt')}" for node in nodes)
            self._unfinished.append(f"still in doubt {_SETTLED_WITHIN_S:g} s after all faults had ended: {doubts}")

    def _collect_evidence(self, deeds: list[Deed]) -> Evidence:
        folder = self._cluster.folder
        steps = self._schedule.steps
        return Evidence(
            gateway=folder.database("gateway"),
            banks={bank: folder.database(bank) for bank in self._schedule.banks},
            lines=[*self._recorder.lines, *self._couriers.attempts()],
            unfinished=self._unfinished,
            faults=len(steps),
            undone=[
                *(f"{deed.step}: {deed.failure}" for deed in deeds if deed.failure),
                *(f"{step}: was never started" for step in steps[len(deeds) :]),
            ],
            is_all=not self._stage.user,
            poor=self._stage.user or callers.HOT,
            events=[line.fields for line in read_last(folder.logs, ["supervisor"], self._since, _EVENTS_MAX)],
        )
