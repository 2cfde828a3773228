"""A whole cluster, driven only by the `cluster` command, with its own ports and folder."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any, Self

from orchestrator.config.folder import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.ops.cluster_state import describe_nodes
from tests.support.running_nodes import ROOT

DEADLINE_S = 60.0


def environment(password: str = "", **more: str) -> dict[str, str]:
    """Return the environment for a command, without variables of any other cluster."""
    own = {name: value for name, value in os.environ.items() if not name.startswith("CLUSTER_")}
    own |= {"CLUSTER_PASSWORD": password} if password else {}
    return {**own, "PYTHONPATH": f"{ROOT}:{ROOT / 'nodes/client'}", "TZ": "UTC", **more}


def begin(folder: Path, *words: str, password: str = "", **options: Any) -> "subprocess.Popen[str]":
    """Start a `cluster` command in a folder."""
    command = [sys.executable, "-m", "orchestrator", *words]
    return subprocess.Popen(command, **{"cwd": folder, "env": environment(password), "text": True, **options})


def call(
    folder: Path, *words: str, password: str = "", stdin: str = "", within_s: float = DEADLINE_S, **more: str
) -> "subprocess.CompletedProcess[str]":
    """Run a `cluster` command in a folder to completion. ``more`` is added to its environment."""
    return subprocess.run(
        [sys.executable, "-m", "orchestrator", *words],
        cwd=folder,
        env=environment(password, **more),
        input=stdin,
        capture_output=True,
        text=True,
        timeout=within_s,
        check=False,
    )


class RunningCluster:
    """A folder made by `cluster init`, in which `run` runs commands. ``is_test`` gives it the profile test.

    As a context manager, it stops the cluster at the end.
    """

    def __init__(self, folder: Path, *, is_test: bool = False) -> None:
        self.folder = folder
        self.run("init", str(folder))
        self.ports = {known: str(reserve_port()) for known in ("50052", "60051", "60052", "60053")}
        config = folder / "cluster.yaml"
        text = re.sub(r"(?<=localhost:)\d+", lambda found: self.ports[found[0]], config.read_text())
        config.write_text(text.replace("# profile: standard", "profile: test") if is_test else text)
        self.gateway_port = int(self.ports["50052"])

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.run("down", expect=None)

    def run(self, *words: str, expect: int | None = 0, **options: Any) -> "subprocess.CompletedProcess[str]":
        """Run a command to completion, with the options of `call`. ``expect`` is the exit code, None for any."""
        done = call(self.folder, *words, **options)
        assert expect in (None, done.returncode), f"{words}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done

    def begin(self, *words: str, **options: Any) -> "subprocess.Popen[str]":
        """Start a command, with the options of `subprocess.Popen`."""
        return begin(self.folder, *words, **options)

    def shell(self, user: str, *lines: str, expect: int | None = 0) -> str:
        """Run lines in the shell as a user; return the output."""
        options = [word for line in lines for word in ("-e", line)]
        return self.run("shell", "-u", user, *options, password=f"{user}123", expect=expect).stdout

    def shell_json(self, user: str, line: str) -> dict[str, Any]:
        """Run one line in the shell as a user; return its JSON output."""
        done = self.run("shell", "-u", user, "-o", "json", "-e", line, password=f"{user}123")
        answer: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
        return answer

    def nodes(self) -> dict[str, dict[str, Any]]:
        """Return the status of every node by name."""
        return {node["name"]: node for node in describe_nodes(ClusterFolder(self.folder))}
