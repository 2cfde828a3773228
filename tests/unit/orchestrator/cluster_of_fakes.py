"""A supervisor with fake nodes in its own folder, for tests. Closing it ends all that it started."""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil

from orchestrator.config.ports import reserve_port
from orchestrator.supervisor.control import SupervisorNotRunning, ask, follow
from orchestrator.supervisor.lock import read_owner
from orchestrator.supervisor.plan import Launch, Plan, write_plan
from orchestrator.supervisor.restart_policy import Limits
from tests.support.watching import wait_until

HERE = Path(__file__).parent
DEADLINE_S = 15.0
LIMITS = Limits(hung_after_s=0.5, stop_grace_s=0.5)
_ENDING = """
import sys, time
from pathlib import Path
from orchestrator.supervisor.lock import hold
with hold(Path(sys.argv[1])):
    time.sleep(float(sys.argv[2]))
"""


class Cluster:
    """A supervisor and its nodes in ``folder``. A node's extra flags say how it behaves."""

    def __init__(self, folder: Path, nodes: dict[str, list[str]], limits: Limits = LIMITS) -> None:
        self.folder = folder
        self.socket = folder / "state" / "control.sock"
        self.launches = tuple(self._launch(name, flags) for name, flags in nodes.items())
        self.plan = Plan(
            launches=self.launches,
            limits=limits,
            prober=(sys.executable, str(HERE / "fake_prober.py"), "0.05"),
            prober_output=str(folder / "logs" / "prober.stderr"),
            lock=str(folder / "state" / "supervisor.lock"),
            socket=str(self.socket),
            journal=str(folder / "logs" / "supervisor.log"),
        )
        self.supervisors: list[subprocess.Popen[bytes]] = []
        (folder / "state").mkdir(mode=0o700)
        (folder / "logs").mkdir(mode=0o700)

    def _launch(self, name: str, flags: list[str]) -> Launch:
        address = f"localhost:{reserve_port()}"
        command = (sys.executable, "-S", str(HERE / "fake_node.py"), "--listen", address, *flags)
        role = "gateway" if name == "gateway" else "bank"
        return Launch(name, role, address, "", command, str(self.folder / "logs" / f"{name}.stderr"))

    def start(self) -> "subprocess.Popen[bytes]":
        """Start a supervisor, which may find the folder taken by another one."""
        supervisor = subprocess.Popen(
            [sys.executable, "-m", "orchestrator.supervisor.daemon"],
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        self.supervisors.append(supervisor)
        assert supervisor.stdin is not None
        supervisor.stdin.write(write_plan(self.plan))
        supervisor.stdin.close()
        return supervisor

    def up(self) -> dict[str, dict[str, Any]]:
        """Start a supervisor and return the nodes when all serve."""
        self.start()
        return self.wait(lambda nodes: all(node["is_ready"] for node in nodes.values()), "all serve")

    def nodes(self) -> dict[str, dict[str, Any]]:
        return by_name(ask(self.socket, {"do": "status"}))

    def wait(self, is_so: Callable[[dict[str, dict[str, Any]]], bool], what: str) -> dict[str, dict[str, Any]]:
        """Follow the supervisor until ``is_so`` is true of its nodes, and return them."""
        wait_until(self._is_reachable, "the supervisor answers")
        deadline_s = time.monotonic() + DEADLINE_S
        seen = {}
        for answer in follow(self.socket, {"do": "watch"}, within_s=DEADLINE_S):
            seen = by_name(answer)
            if is_so(seen):
                return seen
            assert time.monotonic() < deadline_s, f"not in time: {what}; {seen}"
        raise AssertionError(f"the supervisor went away before: {what}; {seen}")

    def events(self) -> list[tuple[str, str, str]]:
        """Return (node, event, text) for each entry in the journal's file."""
        lines = (self.folder / "logs" / "supervisor.log").read_text().splitlines()
        return [(entry["node"], entry["event"], entry["text"]) for entry in map(json.loads, lines)]

    def down(self) -> None:
        """Stop everything, and wait until the supervisor has ended."""
        for _ in follow(self.socket, {"do": "stop"}, within_s=DEADLINE_S):
            pass
        assert self.supervisors[-1].wait(DEADLINE_S) == 0

    def close(self) -> None:
        """End whatever is left."""
        owner = read_owner(Path(self.plan.lock))
        if owner is not None:
            psutil.Process(owner).kill()
        for supervisor in self.supervisors:
            if supervisor.poll() is None:
                supervisor.kill()
            supervisor.wait()
            assert supervisor.stderr is not None
            supervisor.stderr.close()

    def _is_reachable(self) -> bool:
        try:
            return bool(ask(self.socket, {"do": "status"}))
        except (SupervisorNotRunning, FileNotFoundError):
            return False

    def command_ending(self, within_s: float) -> list[str]:
        """Return the command of a process that holds the supervisor's lock for ``within_s`` and answers nobody."""
        return [sys.executable, "-c", _ENDING, self.plan.lock, str(within_s)]


def by_name(answer: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {node["name"]: node for node in answer["nodes"]}
