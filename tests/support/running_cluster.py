"""The demo cluster of `cluster init` on free ports, driven by the `cluster` command through the harness."""

import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any, Self

from interbank import Client
from interbank.testing import write_ledger
from nodes.common.errors import CommandError
from orchestrator.config.paths import ClusterFolder, init_folder
from orchestrator.config.ports import reserve_port
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.supervisor.postmaster import find_programs
from orchestrator.supervisor.process import Lifeline
from tests.support import fork_server
from tests.support.timing import PAYMENT_TIMEOUT_S
from tests.support.tools import skip_for_lack_of

ROOT = Path(__file__).parents[2]
DEADLINE_S = 180.0
"""Only ends a test that hangs. Beside other tests on a slow machine, eleven nodes need a minute to start."""
PYTHON_PATH = f"{ROOT}:{ROOT / 'client'}"
_VARIABLES = {"PYTHONPATH": PYTHON_PATH, "TZ": "UTC"}
_LIFELINE = Lifeline()
"""Closes when the test process exits, however it exits, and so stops every cluster that a test has left."""


def environment(password: str = "", **variables: str) -> dict[str, str]:
    """Return the environment for a program other than `cluster`, without the variables of any cluster."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("CLUSTER_")}
    return {**inherited, **({"CLUSTER_PASSWORD": password} if password else {}), **_VARIABLES, **variables}


def begin(folder: Path, *args: str, password: str = "", **options: Any) -> subprocess.Popen[str]:
    """Start a `cluster` command in a folder, with the options of `subprocess.Popen`."""
    return _handle(folder, password).spawn(*args, **{"env": _VARIABLES, **options})


def call(
    folder: Path, *args: str, password: str = "", stdin: str = "", **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a `cluster` command in a folder to completion, with additional environment ``variables``."""
    handle = _handle(folder, password)
    handle.command = forked_command()
    return handle.run(*args, check=False, stdin=stdin, env={**_VARIABLES, **variables})


def forked_command() -> list[str]:
    """Return a command line that runs `cluster` in the fork server, which saves most of its CPU time."""
    return fork_server.cluster_command(PYTHON_PATH)


def _handle(folder: Path, password: str = "") -> ClusterHandle:
    return ClusterHandle(ClusterFolder(folder), password, _LIFELINE.read_fd)


def require_postgres() -> None:
    """Skip the test unless the supervisor can run a PostgreSQL server."""
    try:
        find_programs()
    except CommandError:
        skip_for_lack_of("PostgreSQL's initdb and postgres")


def remove_sbi(folder: Path) -> None:
    """Take the third bank out of a new cluster's files. Each process that is not started saves half a second."""
    config, users = folder / "cluster.yaml", json.loads((folder / "users.json").read_text())
    config.write_text(re.sub(r"(?m)^  SBI:\n(    .*\n)+", "", config.read_text()))
    for user in users["users"]:
        user.get("accounts", {}).pop("SBI", None)
    (folder / "users.json").write_text(json.dumps(users, indent=2))


def with_setting(text: str, section: str, setting: str) -> str:
    """Return the text of a new cluster.yaml with one more line, such as ``listen: 0.0.0.0``, in a section."""
    assert f"\n{section}:\n" in text
    return text.replace(f"\n{section}:\n", f"\n{section}:\n  {setting}\n")


def with_payment_timeout(text: str, timeout_s: float) -> str:
    """Return the text of a new cluster.yaml with this payment timeout."""
    return with_setting(text, "gateway", f"payment_timeout: {timeout_s}s")


class RunningCluster:
    """A folder made by `cluster init`, in which `run` runs commands. ``is_test`` selects ``profile: test``.

    With ``is_web`` it has the checkout's cluster.yaml: the API at ``api_url``, the console at ``console_url``,
    ``demo: true`` and webhooks to loopback. Without ``has_sbi`` it has only HDFC and ICICI. As a context manager,
    it stops the cluster at the end.
    """

    def __init__(
        self,
        folder: Path,
        *,
        is_test: bool = False,
        is_web: bool = False,
        has_sbi: bool = True,
        payment_timeout_s: float = PAYMENT_TIMEOUT_S,
    ) -> None:
        self.folder = folder
        config, _ = init_folder(folder, has_web=False)
        defaults = ("50052", "60051", "60052", "60053", *(("5443", "5080", "8000") if is_web else ()))
        self.ports = {default: str(reserve_port()) for default in defaults}
        template = (ROOT / "cluster.yaml" if is_web else config).read_text()
        text = re.sub(r"(?<=localhost:)\d+", lambda port: self.ports.get(port[0], port[0]), template)
        text += "allow_demo_passwords: true\n"
        text = with_payment_timeout(text, payment_timeout_s)
        config.write_text(text.replace("# profile: standard", "profile: test") if is_test else text)
        if not has_sbi:
            remove_sbi(folder)
        self.gateway_port = int(self.ports["50052"])
        if is_web:
            self.api_url = f"https://localhost:{self.ports['5443']}"
            self.console_url = f"http://localhost:{self.ports['5080']}"

    def with_own_ports(self, text: str) -> str:
        """Replace an example's ports of the gateway, the API, the console and a receiver with free ones."""
        return re.sub(r"\b(50052|5443|5080|8000)\b", lambda port: self.ports.get(port[0], port[0]), text)

    def set_ledger(self, bank: str, ledger: str | dict[str, object]) -> None:
        """Give a bank its own ledger before the first start, as `interbank.testing.write_ledger` does."""
        if ledger == "example":
            require_postgres()
        write_ledger(self.folder, bank, ledger)

    def client(self, user: str, *, retry: bool = True) -> Client:
        """Return a client that is logged in with the user's demo password. Close it."""
        return _handle(self.folder, f"{user}123").connect(user, retry=retry)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        _handle(self.folder).down()

    def run(self, *args: str, expect: int | None = 0, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run a command to completion, with the options of `call`. ``expect`` is the exit code, None for any."""
        done = call(self.folder, *args, **options)
        assert expect in (None, done.returncode), f"{args}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done

    def begin(self, *args: str, **options: Any) -> subprocess.Popen[str]:
        """Start a command, with the options of `subprocess.Popen`."""
        return begin(self.folder, *args, **options)

    def shell(self, user: str, *lines: str, expect: int | None = 0) -> str:
        """Run lines in the shell as a user; return the output."""
        options = [arg for line in lines for arg in ("-e", line)]
        return self.run("shell", "-u", user, *options, password=f"{user}123", expect=expect).stdout

    def shell_json(self, user: str, line: str) -> dict[str, Any]:
        """Run one line in the shell as a user; return its JSON output."""
        done = self.run("shell", "-u", user, "-o", "json", "-e", line, password=f"{user}123")
        return json.loads(done.stdout.splitlines()[-1])

    def report(self, *args: str, expect: int | None = 0) -> dict[str, Any]:
        """Run a `cluster` command with ``-o json``, and return the document that it prints."""
        return json.loads(self.run(*args, "-o", "json", expect=expect).stdout)

    def warnings(self, expect: int | None = None) -> set[tuple[str, str]]:
        """Return the process name and the code of each warning of `cluster status`."""
        return {(found["name"], found["code"]) for found in self.report("status", expect=expect)["coded_warnings"]}

    def nodes(self) -> dict[str, Any]:
        """Return the status of every node by name."""
        return _handle(self.folder).nodes()


def run_lines(cluster, user, *lines):
    """Return the exit code, and the JSON result of each line."""
    options = "-u", user, "-o", "json", "--keep-going"
    done = cluster.run(
        "shell", *options, *(f"--execute={line}" for line in lines), password=f"{user}123", expect=None
    )
    return done.returncode, [json.loads(line) for line in done.stdout.splitlines()[1:]]
