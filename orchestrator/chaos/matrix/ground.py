"""The scratch cluster that is crashed, driven by the `cluster` command like any other."""

import subprocess
from collections.abc import Callable
from typing import Any

from interbank import Client
from interbank.money import parse_amount
from orchestrator.chaos.harness.scratch import ScratchCluster, Shape
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.control import (
    Node,
    Nodes,
    all_ready,
    fetch_nodes,
    is_responding,
    require_nodes,
    send_command,
)
from orchestrator.supervisor.process import child_environment, module_command

BANKS = ("HDFC", "ICICI", "SBI")
PAYERS = ("ann", "ben", "cid", "dot")
POOR = "poor"
"""A user whose accounts are empty, so that every payment is declined."""
SHELL_USER = "eve"
_COMMAND_WITHIN_S = 90.0
_SERVES_WITHIN_S = 30.0
SHAPE = Shape(
    "matrix.local",
    BANKS,
    {**dict.fromkeys((*PAYERS, SHELL_USER), "1,000,000.00"), POOR: "0.00"},
    # Nodes crash here again and again, and must never be given up for it.
    "profile: test\nrestart: {give_up_after: 1000 starts in 1s}",
)
PAID_IN_MINOR = len(BANKS) * sum(parse_amount(opening, "INR") for opening in SHAPE.openings.values())


class Ground:
    """A scratch cluster of the shape `SHAPE`. Nothing runs before ``run("up")``."""

    def __init__(self, cluster: ScratchCluster) -> None:
        self.folder = cluster.folder
        self.config = cluster.config
        self.password = cluster.password
        self._cluster = cluster

    # -- commands ---------------------------------------------------------------

    def start(self, *words: str, **streams: Any) -> "subprocess.Popen[str]":
        """Start a `cluster` command, with the users' password in its environment."""
        environment = {**child_environment(), "CLUSTER_PASSWORD": self.password}
        for name in ("CLUSTER_FILE", "CLUSTER_HOME"):
            environment.pop(name, None)
        ropes = (self._cluster.lifeline_fd,) if words[0] == "up" else ()
        flags = [f"--lifeline-fd={rope}" for rope in ropes]
        command = [*module_command("orchestrator"), *words, *flags]
        return subprocess.Popen(
            command, cwd=self.folder.root, env=environment, text=True, pass_fds=ropes, **streams
        )

    def run(self, *words: str, may_fail: bool = False) -> str:
        """Run a `cluster` command and return its output.

        Raises `CommandError` if it fails, unless it ``may_fail``.
        """
        with self.start(
            *words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        ) as begun:
            try:
                said, _ = begun.communicate(timeout=_COMMAND_WITHIN_S)
            except subprocess.TimeoutExpired as error:
                begun.kill()
                raise CommandError(f"`cluster {words[0]}` did not end in {_COMMAND_WITHIN_S:g} s") from error
        if begun.returncode and not may_fail:
            last = " / ".join(said.strip().splitlines()[-3:])
            raise CommandError(f"`cluster {words[0]}` exits with {begun.returncode}: {last}")
        return said

    def order(self, do: str, node: str, **more: Any) -> None:
        """Send the supervisor a request about a node."""
        send_command(self.folder.control_socket, {"do": do, "node": node, **more})

    def nodes(self) -> dict[str, Node]:
        """Return the status of every node by name."""
        return {node["name"]: node for node in fetch_nodes(self.folder.control_socket)}

    def bring_back(self) -> None:
        """Make all nodes serve again, using an operator's commands for what nothing else would restart."""
        if not is_responding(self.folder.control_socket):
            self.run("up", may_fail=True)
        # Banks are never ready while the gateway is in the state FATAL.
        for node in self._wait(lambda nodes: all_ready(nodes) or any(node["state"] == "FATAL" for node in nodes)):
            if node["state"] == "FATAL":
                self.run("restart", node["name"])
        self._wait(all_ready)

    def _wait(self, is_settled: Callable[[Nodes], bool]) -> Nodes:
        return require_nodes(self.folder.control_socket, is_settled, timeout_s=_SERVES_WITHIN_S)

    # -- calls ------------------------------------------------------------------

    def connect(self, user: str) -> Client:
        """Return a client that is logged in; raises `interbank.ClientError`."""
        client = self._cluster.connect()
        client.log_in(user, self.password)
        return client
