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
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import pytest

import interbank

if TYPE_CHECKING:
    from interbank import Checkout, Client, TransactionResult

_OPTION, _VARIABLE = "--interbank-cluster", "INTERBANK_CLUSTER"
_WEB_OPTION = "--interbank-web"
_RESTART_S = 30
_COMMAND_TIMEOUT_S = 300
"""The first command in a checkout installs the server's requirements."""


class ClusterError(Exception):
    """The `cluster` command is missing, or has failed."""


class Cluster:
    """The banks and users of `cluster init` in ``folder``, on free ports and with ``profile: test``.

    ``command`` is the path of the `cluster` command. Edit cluster.yaml and users.json if need be, then call `up`.
    The cluster stops at the end of a ``with`` block, or when this process ends, even by ``kill -9``. All methods
    raise `ClusterError`.

    With ``web``, it also has the console with its approval page, and the HTTP API, whose webhooks reach loopback.
    """

    address: str
    """The gateway's ``host:port``, set by `up`. Network faults of ``client`` affect only this address."""
    api_url: str
    """Such as ``https://localhost:5443``, set by `up`, and empty without ``web``. Trust ``certs/ca/ca.crt``."""

    def __init__(
        self, folder: str | os.PathLike[str], command: str | os.PathLike[str] | None = None, *, web: bool = False
    ) -> None:
        self.folder = Path(folder).absolute()
        self.certs = self.folder / "certs"
        """The ``certs`` of `interbank.Client`, with a certificate for the name ``shell``."""
        self._command = _find_command(command)
        self._clients = ExitStack()
        self._is_disturbed = False
        self.folder.mkdir(parents=True, exist_ok=True)
        self.run("init", "--free-ports", *([] if web else ["--no-web"]))
        config = self.folder / "cluster.yaml"
        settings = config.read_text(encoding="utf-8").replace("  # webhooks: {", "  webhooks: {")
        config.write_text(f"{settings}\nprofile: test\n", encoding="utf-8")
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
        self.api_url = next((node["url"] for node in status["nodes"] if node["node"] == "api"), "")

    def client(self, user: str = "alice", password: str | None = None) -> "Client":
        """Return a client that is logged in, and is closed after the test. Alice's password is ``alice123``."""
        client = self._clients.enter_context(interbank.Client(self.address, certs=self.certs, name="shell"))
        client.login(user, f"{user}123" if password is None else password)
        return client

    def set_merchant(self, user: str, name: str, *origins: str) -> None:
        """Make a customer a merchant, or change one. ``origins`` replace those to which its payers may return."""
        self.run("user", "set", user, f"--merchant={name}", *(f"--origin={origin}" for origin in origins))

    def set_ledger(self, bank: str, ledger: str | Mapping[str, object]) -> None:
        """Give a bank its own ledger, before the first `up`. See `write_ledger`."""
        write_ledger(self.folder, bank, ledger)

    def checkout(self, link: str) -> "Checkout":
        """Return what a customer sees at a request's link, with the ``return_url`` that the browser would open."""
        with interbank.Client(self.address, certs=self.certs, name="shell") as client:
            return client.checkout(link)

    def approve(self, link: str, account: str = "alice@ICICI", password: str | None = None) -> "TransactionResult":
        """Approve a request as the owner of ``account``, with any mandate that it asks for, as on its page.

        The result is committed or declined, and has the ``mandate_id``. Raises `interbank.ClientError`.
        """
        from tenacity import Retrying  # noqa: PLC0415 - slow to import

        from interbank.retry import policy  # noqa: PLC0415

        # A payment waits for a gateway that a test has just killed, but a login does not.
        waiting = Retrying(**policy(_RESTART_S, interbank.Unavailable))
        customer = waiting(self.client, account.partition("@")[0].lower(), password)
        with customer:
            return customer.approve(link, account, grants_mandate=customer.checkout(link).mandate is not None)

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


def write_ledger(folder: Path, bank: str, ledger: str | Mapping[str, object]) -> None:
    """Write ``ledger``, which is ``example`` or a block, for a bank into a new folder of `cluster init`.

    Except for the example, the bank's balances in users.json become 0: link and fund the accounts in the ledger.
    A connector's module may be put into the folder. Raises `ClusterError` if there is no such bank.
    """
    config, users = folder / "cluster.yaml", folder / "users.json"
    before, heading, after = config.read_text(encoding="utf-8").partition(f"\n  {bank}:\n")
    if not heading:
        raise ClusterError(f"{config} has no bank {bank}")
    config.write_text(f"{before}{heading}    ledger: {json.dumps(ledger, default=str)}\n{after}", encoding="utf-8")
    if ledger != "example":
        content = json.loads(users.read_bytes())
        for user in content["users"]:
            if bank in user.get("accounts", ()):
                user["accounts"][bank] = "0"
        users.write_text(json.dumps(content, indent=2), encoding="utf-8")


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
    """Add the options of the fixture."""
    text = f"the `cluster` command for the fixture interbank_cluster (default: ${_VARIABLE}, or on the PATH)"
    parser.addoption(_OPTION, metavar="PATH", help=text)
    text = "give interbank_cluster the HTTP API, webhooks and the approval page"
    parser.addoption(_WEB_OPTION, action="store_true", help=text)


@pytest.fixture(scope="session")
def interbank_session_cluster(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """Start the one cluster of this test process. Fixtures of a wider scope than a test use it."""
    with ExitStack() as stack:
        try:
            command, web = pytestconfig.getoption(_OPTION), pytestconfig.getoption(_WEB_OPTION)
            cluster = Cluster(tmp_path_factory.mktemp("cluster"), command, web=web)
            stack.enter_context(cluster).up()
        except ClusterError as error:
            raise pytest.fail.Exception(str(error), pytrace=False) from None
        yield cluster


@pytest.fixture
def interbank_cluster(interbank_session_cluster: Cluster) -> Iterator[Cluster]:
    """Provide a running `interbank.testing.Cluster`, and end its faults after the test. Balances carry over."""
    yield interbank_session_cluster
    interbank_session_cluster.reset()
