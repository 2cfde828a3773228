"""A pytest plugin that gives a test a temporary cluster, and its faults.

    def test_a_payment_survives_a_crash(interbank_cluster):
        client = interbank_cluster.client("alice")
        interbank_cluster.kill("HDFC")
        assert client.pay("alice@ICICI", "bob@HDFC", "499.00", "INR").outcome == "committed"

Everything goes through the server's `cluster` command, which may be installed in another environment. pytest
imports this module wherever the library is installed, so it loads nothing slow and starts nothing by itself.
"""

import json
import os
import shutil
import subprocess
import sysconfig
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import pytest

import interbank

if TYPE_CHECKING:
    from interbank import Client

_OPTION, _VARIABLE = "--interbank-cluster", "INTERBANK_CLUSTER"
_COMMAND_TIMEOUT_S = 300
"""The first command in a checkout installs the server's requirements."""


class ClusterError(Exception):
    """The `cluster` command is missing, or has failed."""


class Cluster:
    """The banks and users of `cluster init` in ``folder``, on free ports and with ``profile: test``.

    ``command`` is the path of the `cluster` command. Edit cluster.yaml and users.json if need be, then call `up`.
    The cluster stops at the end of a ``with`` block, or when this process ends, even by ``kill -9``. All methods
    raise `ClusterError`.
    """

    address: str
    """The gateway's ``host:port``, set by `up`. Network faults of ``client`` affect only this address."""

    def __init__(self, folder: str | os.PathLike[str], command: str | os.PathLike[str] | None = None) -> None:
        self.folder = Path(folder).absolute()
        self.certs = self.folder / "certs"
        """The ``certs`` of `interbank.Client`, with a certificate for the name ``shell``."""
        self._command = _find_command(command)
        self._clients = ExitStack()
        self._is_disturbed = False
        self.folder.mkdir(parents=True, exist_ok=True)
        self.run("init", "--free-ports", "--no-web")
        with (self.folder / "cluster.yaml").open("a", encoding="utf-8") as config:
            config.write("\nprofile: test\n")
        # The supervisor stops all nodes when the only write end of this pipe is closed.
        self._lifeline = os.pipe()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._clients.close()
            self.run("down")
        finally:
            for fd in self._lifeline:
                os.close(fd)

    def up(self) -> None:
        """Start the cluster if it is down, and wait until all nodes serve."""
        done = self.run("up", "--wait=120s", "--output=json", check=False)
        status = json.loads(done.stdout or "{}")
        # The exit code also reports warnings, which a test may have caused on purpose.
        if "nodes" not in status or not all(node["is_ready"] for node in status["nodes"]):
            raise _failure(done.args, done.returncode, done.stderr)
        self.address = status["client_address"]

    def client(self, user: str = "alice", password: str | None = None) -> "Client":
        """Return a client that is logged in, and is closed after the test. Alice's password is ``alice123``."""
        client = self._clients.enter_context(interbank.Client(self.address, certs=self.certs, name="shell"))
        client.login(user, f"{user}123" if password is None else password)
        return client

    def kill(self, node: str) -> None:
        """Kill ``gateway`` or a bank with SIGKILL. The supervisor restarts it within about a second."""
        self.run("chaos", "kill", node)

    @contextmanager
    def pause(self, node: str) -> Iterator[None]:
        """Keep ``gateway`` or a bank from running during a ``with`` block."""
        self.run("chaos", "pause", node, "--hold")
        try:
            yield
        finally:
            self.run("chaos", "resume", node)

    def cut(self, direction: str) -> AbstractContextManager[None]:
        """Block one direction, such as ``gateway->client`` or ``HDFC->gateway``, during a ``with`` block."""
        return self.fault("cut", direction)

    def delay(self, direction: str, seconds: float) -> AbstractContextManager[None]:
        """Delay everything in one direction during a ``with`` block."""
        return self.fault("delay", direction, f"--by={round(seconds * 1000)}ms")

    @contextmanager
    def fault(self, kind: str, direction: str, *options: str) -> Iterator[None]:
        """Apply any network fault of `cluster chaos` during a ``with`` block."""
        with self._spawn("chaos", kind, direction, "--for=1h", "--output=json", *options) as process:
            try:
                assert process.stdout is not None
                injected = json.loads(process.stdout.readline() or "{}")
                if "fault" not in injected:
                    stderr = process.communicate()[1]
                    raise _failure(process.args, process.returncode, stderr)
                try:
                    yield
                finally:
                    self.run("chaos", "heal", injected["fault"]["id"], check=False)  # it may be healed already
            finally:
                process.kill()

    def run(self, *args: str, check: bool = True, stdin: str = "") -> "subprocess.CompletedProcess[str]":
        """Run any `cluster` command and capture its output. With ``check``, its exit code must be 0."""
        with self._spawn(*args) as process:
            try:
                stdout, stderr = process.communicate(stdin, _COMMAND_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                raise ClusterError(f"`cluster {args[0]}` did not exit within {_COMMAND_TIMEOUT_S} s") from None
            finally:
                process.kill()
        if check and process.returncode:
            raise _failure(process.args, process.returncode, stdout + stderr)
        return subprocess.CompletedProcess(process.args, process.returncode, stdout, stderr)

    def reset(self) -> None:
        """Close the clients, end all faults, and wait until all nodes serve. The ledgers stay as they are."""
        self._clients.close()
        if self._is_disturbed:
            self.run("chaos", "heal", "--all", check=False)  # the cluster may be down
            self.up()
        self._is_disturbed = False

    def _spawn(self, *args: str) -> "subprocess.Popen[str]":
        self._is_disturbed = True
        # PYTHONPATH is the tested project's, whose packages may have the names of the server's.
        env = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONHOME")}
        env |= {"CLUSTER_FILE": str(self.folder / "cluster.yaml"), "PYTHONIOENCODING": "utf-8"}
        fds = self._lifeline[:1] if args[:1] == ("up",) else ()
        command, pipe = [str(self._command), *args, *(f"--lifeline-fd={fd}" for fd in fds)], subprocess.PIPE
        return subprocess.Popen(  # noqa: S603 - the command that the user has named
            command, cwd=self.folder, env=env, pass_fds=fds, stdin=pipe, stdout=pipe, stderr=pipe, encoding="utf-8"
        )


def _find_command(given: str | os.PathLike[str] | None) -> Path:
    name = os.fspath(given or os.environ.get(_VARIABLE) or "cluster")
    # The environment of this Python comes first, because it need not be activated.
    path = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])
    if found := shutil.which(Path(name).expanduser() if name.startswith("~") else name, path=path):
        return Path(found).absolute()
    raise ClusterError(
        f"the command {name!r} was not found, or is not executable: put the server's `cluster` on the PATH, or "
        f"give its path with {_OPTION}=CHECKOUT/cluster or in {_VARIABLE}"
    )


def _failure(command: Any, code: int, output: str) -> ClusterError:
    return ClusterError(f"`{' '.join(map(str, command))}` exited with code {code}:\n{output.strip()}")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that names the `cluster` command."""
    text = f"the `cluster` command for the fixture interbank_cluster (default: ${_VARIABLE}, or on the PATH)"
    parser.addoption(_OPTION, metavar="PATH", help=text)


@pytest.fixture(scope="session")
def interbank_session_cluster(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """Start the one cluster of this test process. Fixtures of a wider scope than a test use it."""
    with ExitStack() as stack:
        try:
            cluster = Cluster(tmp_path_factory.mktemp("cluster"), pytestconfig.getoption(_OPTION))
            stack.enter_context(cluster).up()
        except ClusterError as error:
            raise pytest.fail.Exception(str(error), pytrace=False) from None
        yield cluster


@pytest.fixture
def interbank_cluster(interbank_session_cluster: Cluster) -> Iterator[Cluster]:
    """Provide a running `interbank.testing.Cluster`, and end its faults after the test. Balances carry over."""
    yield interbank_session_cluster
    interbank_session_cluster.reset()
