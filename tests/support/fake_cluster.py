"""A real daemon with fake nodes. Closing the cluster ends every process that it started."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psutil

from nodes.common.lock import owner_pid
from nodes.control.client import fetch_nodes, is_responding, require_nodes, send_command
from nodes.control.node_status import NodeSpec, NodeStatus
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.supervisor.lifecycle.down import stop_cluster
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.restart_policy import RestartPolicy
from tests.support.logs import read_lines
from tests.support.timing import wait_until

HERE = Path(__file__).parent
TIMEOUT_S = 60.0
POLICY = RestartPolicy(backoff_s=0.01, stop_grace_s=0.5)


class FakeCluster:
    """A cluster in ``root``. ``flags`` maps each node to its options of `fake_node`; None makes it remote."""

    def __init__(self, root: Path, flags: dict[str, list[str] | None], policy: RestartPolicy = POLICY) -> None:
        self.folder = ClusterFolder(root)
        self.socket = self.folder.control_socket
        self.specs = {name: _node_spec(name, node_flags) for name, node_flags in flags.items()}
        health_check = [sys.executable, "-S", str(HERE / "fake_health_check.py")]
        self.plan = Plan(str(root), list(self.specs.values()), policy, health_check, [])
        self.daemons: list[subprocess.Popen[bytes]] = []

    def write_config(self, *extra_banks: str) -> None:
        """Write a cluster.yaml that matches the plan, and an empty users.json."""
        addresses = {name: spec.address for name, spec in self.specs.items()}
        addresses |= {name: f"localhost:{reserve_port()}" for name in extra_banks}
        sections = {name: {"address": address} for name, address in addresses.items()}
        self.folder.config.write_text(json.dumps({"gateway": sections.pop("gateway"), "banks": sections}))
        (self.folder.root / "users.json").write_text('{"users": []}')

    def start(self) -> subprocess.Popen[bytes]:
        """Start a daemon without waiting for it."""
        command = [sys.executable, "-m", "orchestrator.supervisor.daemon"]
        daemon = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True)
        self.daemons.append(daemon)
        with daemon.stdin as stdin:
            stdin.write(self.plan.to_json())
        return daemon

    def up(self) -> dict[str, NodeStatus]:
        """Start a daemon, and return the nodes when all local ones are ready."""
        self.start()
        return self.wait(lambda nodes: all(n.is_ready or n.state == "REMOTE" for n in nodes.values()))

    def down(self) -> None:
        assert stop_cluster(self.folder)
        assert self.daemons[-1].wait(TIMEOUT_S) == 0

    def send(self, do: str, **fields: object) -> dict:
        return send_command(self.socket, {"do": do, **fields}, timeout_s=TIMEOUT_S)

    def nodes(self) -> dict[str, NodeStatus]:
        return _by_name(fetch_nodes(self.socket))

    def pids(self) -> dict[str, int | None]:
        return {name: node.pid for name, node in self.nodes().items()}

    def wait(self, condition: Callable[[dict[str, NodeStatus]], object]) -> dict[str, NodeStatus]:
        """Return the nodes by name once ``condition`` holds for them."""
        wait_until(lambda: is_responding(self.socket), "the daemon responds")
        return _by_name(require_nodes(self.socket, lambda nodes: condition(_by_name(nodes))))

    def events(self, name: str | None = None) -> list[tuple[str, str, str]]:
        """Return (node, event, text) for every line of the event log, or only for the events called ``name``."""
        entries = read_lines(self.folder.logs / "supervisor.log")
        return [(each["node"], each["event"], each["text"]) for each in entries if name in (None, each["event"])]

    def daemon(self) -> psutil.Process:
        return psutil.Process(owner_pid(self.folder.supervisor_lock))

    def close(self) -> None:
        if owner_pid(self.folder.supervisor_lock) not in (None, os.getpid()):
            self.daemon().kill()
        for daemon in self.daemons:
            daemon.kill()
            daemon.wait()
            daemon.stderr.close()


def _node_spec(name: str, flags: list[str] | None) -> NodeSpec:
    address = f"localhost:{reserve_port()}"
    command = (
        [] if flags is None else [sys.executable, "-S", str(HERE / "fake_node.py"), "--listen", address, *flags]
    )
    return NodeSpec(name, "gateway" if name == "gateway" else "bank", address, command, listen=address)


def _by_name(nodes) -> dict[str, NodeStatus]:
    return {node.name: node for node in nodes}
