"""Controls clusters from a program: a handle to an existing cluster, and temporary clusters.

A temporary cluster has its own directory and uses free ports. The process that creates it holds the only write end
of a pipe, called the lifeline. The supervisor stops all nodes when that pipe closes. The cluster therefore stops
when its creator exits, even after ``kill -9``, in which case only the directory is left behind.
"""

import json
import os
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from interbank import Client, ClientError
from interbank.api_key_format import as_api_key
from interbank.deadlines import scale_deadlines
from interbank.names import PeerKind
from interbank.retry import is_transient
from interbank.tls import Tls, TlsFiles, load_tls
from interbank.v1.operator_pb2 import GetStatusRequest, GetStatusResponse
from nodes.common.errors import CommandError
from nodes.common.waiting import TIMEOUT_S, Deadline, communicate, poll
from nodes.control.client import (
    Nodes,
    SupervisorNotRunning,
    SupervisorTimeout,
    all_ready,
    describe_unready,
    fetch_nodes,
    find_process,
    is_responding,
    require_nodes,
    send_command,
)
from nodes.control.node_status import NodeStatus
from nodes.core.process_names import GATEWAY
from nodes.security.passwords import hash_password
from orchestrator.admin.client import connect_member
from orchestrator.admin.monitoring.status import describe_nodes
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.field_types import SUPERVISED
from orchestrator.config.ledger import EXAMPLE
from orchestrator.config.links import CLIENT
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_users
from orchestrator.output.errors import sigterm_as_ctrl_c
from orchestrator.supervisor.lifecycle.down import stop_cluster
from orchestrator.supervisor.lifecycle.up import is_settled, join_or_start, prepare
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.process import Lifeline, module_command

FULL_SCAN_TIMEOUT_S = 3600.0
"""For `ClusterHandle.run`, if the command reads the whole history of a long run, as an audit does."""
_COMMAND_TIMEOUT_S = 3 * TIMEOUT_S
"""Longer than a command's own waits, so that the command can report what it was waiting for."""
_MAX_RESTARTS = 2
"""A node that restarts more often during one wait is in a crash loop."""


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """The banks and customers of a temporary cluster. Each customer has an account at every bank."""

    banks: Sequence[str]
    opening_balances: Mapping[str, str]
    """The opening balance of each customer's accounts in INR, as written in users.json: ``1,000.00``."""
    settings: str = ""
    """Additional lines of cluster.yaml. ``profile: test`` enables failpoints and network faults."""
    name: str = "test.local"
    replicas: int = 0
    """The number of replicas of each node, on a supervised PostgreSQL server. 0 means one process on SQLite."""
    lease_duration: str = "1500ms"
    payment_timeout: str = "2s"
    limits: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The payment limits by customer, as written in users.json. Customers without limits are omitted."""
    merchants: Sequence[str] = ()
    """The customers who are merchants, and may therefore create payment requests."""
    ledgers: Mapping[str, str | Mapping[str, object]] = field(default_factory=dict)
    """The ``ledger`` setting of each bank with its own ledger. Only ``example`` receives the opening balances."""


class ClusterHandle:
    """Starts, stops, controls and calls the cluster in ``folder``.

    ``password`` is the password of the users who make payments. If ``lifeline_fd``, the read end of a pipe, is
    given, a supervisor started through this handle exits when the pipe closes.
    """

    def __init__(self, folder: ClusterFolder, password: str = "", lifeline_fd: int | None = None) -> None:
        self.folder = folder
        self.password = password
        self.lifeline_fd = lifeline_fd
        self.command = module_command("orchestrator")
        """The command line that `spawn` and `run` use for `cluster`."""

    @cached_property
    def config(self) -> ClusterConfig:
        """The contents of cluster.yaml, read on first use. This process then adopts the cluster's deadlines."""
        config = load_config(self.folder.config)
        scale_deadlines(config.gateway.payment_timeout)
        return config

    # -- lifecycle ------------------------------------------------------------------

    def up(self, before_start: Callable[[], None] = lambda: None) -> None:
        """Start or join the cluster and wait until all nodes serve. Raises `CommandError`.

        ``before_start`` is called after the nodes' files have been prepared, before any node starts.
        """

        def make_plan() -> Plan:
            plan = prepare(self.config)
            before_start()
            return plan

        socket = self.folder.control_socket
        join_or_start(self.folder, make_plan, timeout_s=TIMEOUT_S, lifeline_fd=self.lifeline_fd)
        require_nodes(socket, lambda nodes: all_ready(nodes) and is_settled(nodes))

    def down(self) -> None:
        """Stop the cluster if it is running."""
        stop_cluster(self.folder)

    def restore_service(self) -> None:
        """Make all nodes serve again, running `cluster up` or `restart` if necessary. Raises `CommandError`."""
        socket, env = self.folder.control_socket, {"CLUSTER_FILE": str(self.folder.config)}
        if not is_responding(socket):
            done = self.run("up", check=False, env=env)  # it also exits with an error for a mere warning
            if done.returncode and not is_responding(socket):
                raise CommandError(f"`cluster up` failed: {done.stderr.strip()}")

        def is_ready_or_fatal(nodes: Nodes) -> bool:
            return all_ready(nodes) or any(node.state == "FATAL" for node in nodes)

        for node in self._wait_for_nodes(is_ready_or_fatal):
            if node.state == "FATAL":
                self.run("restart", node.name, check=False, env=env)
        self._wait_for_nodes(all_ready)

    def nodes(self) -> dict[str, NodeStatus]:
        """Return the status of every node by name, whether or not the cluster is running."""
        return {node.name: node for node in describe_nodes(self.folder)}

    def leader(self, node: str) -> str:
        """Return the name of a node's leading replica, or of its only process. Raises `CommandError`."""
        return find_process(self.folder.control_socket, node)

    def leader_status(self, node: str) -> GetStatusResponse:
        """Return the status of a node's leader, the only replica that has the node's counters.

        Raises `CommandError` or `ClientError`.
        """
        name = self.leader(node) if self.config.nodes[node].replicas else node
        [member] = (member for member in self.config.members if member.name == name)
        with connect_member(self.config, member) as client:
            return client.call(GetStatusRequest())

    def control(self, action: str, node: str, **options: object) -> None:
        """Ask the supervisor to ``kill``, ``restart``, ``pause`` or ``resume`` a process or a node's leader."""
        send_command(self.folder.control_socket, {"do": action, "node": self.leader(node), **options})

    # -- waiting --------------------------------------------------------------------

    def deadline(self) -> Deadline:
        """Return a deadline for which a starting node counts as progress, unless the node is in a crash loop.

        The supervisor watches the CPU use of a starting node, and ends a start that has stalled.
        """
        first_starts: dict[str, int] = {}

        def is_starting(node: NodeStatus) -> bool:
            restarts = node.starts - first_starts.setdefault(node.name, node.starts)
            return node.state == "STARTING" and restarts <= _MAX_RESTARTS

        def has_progressed() -> bool:
            with suppress(SupervisorNotRunning, SupervisorTimeout):
                return any(map(is_starting, fetch_nodes(self.folder.control_socket)))
            return False

        return Deadline(has_progressed=has_progressed)

    def poll[T](self, probe: Callable[[], T], until: Callable[[T], object] = bool) -> T:
        """Call ``probe`` until its result satisfies ``until`` or a `deadline` expires; return the last result."""
        return poll(probe, until, deadline=self.deadline())

    def retry[T](self, call: Callable[[], T]) -> T:
        """Repeat an idempotent call after each transient `ClientError`, until a `deadline` expires."""
        deadline = self.deadline()
        while True:
            try:
                return call()
            except ClientError as error:
                if not is_transient(error) or deadline.has_expired():
                    raise
                time.sleep(getattr(error, "retry_after_s", None) or deadline.pause_s)

    def _wait_for_nodes(self, condition: Callable[[Nodes], bool]) -> Nodes:
        if not condition(nodes := self.poll(lambda: fetch_nodes(self.folder.control_socket), condition)):
            raise CommandError(f"these nodes are not serving, and make no progress: {describe_unready(nodes)}")
        return nodes

    # -- the `cluster` command ------------------------------------------------------

    def spawn(self, *args: str, env: Mapping[str, str] | None = None, **options: Any) -> subprocess.Popen[str]:
        """Start a `cluster` command in the cluster's directory, passing ``options`` to `subprocess.Popen`.

        The command's environment contains the password in CLUSTER_PASSWORD, and the variables in ``env``.
        """
        environment = {name: value for name, value in os.environ.items() if not name.startswith("CLUSTER_")}
        if self.password:
            environment["CLUSTER_PASSWORD"] = self.password
        fds = [self.lifeline_fd] if args[:1] == ("up",) and self.lifeline_fd is not None else []
        command = [*self.command, *args, *(f"--lifeline-fd={fd}" for fd in fds)]
        options = {"cwd": self.folder.root, "text": True, **options}
        return subprocess.Popen(command, env={**environment, **(env or {})}, pass_fds=fds, **options)

    def run(
        self,
        *args: str,
        check: bool = True,
        stdin: str = "",
        timeout_s: float = _COMMAND_TIMEOUT_S,
        env: Mapping[str, str] | None = None,
    ) -> subprocess.CompletedProcess[str]:
        """Run a `cluster` command to completion and capture its output.

        Raises `CommandError` if the command outlasts a `Deadline` of ``timeout_s``, or if ``check`` is true and
        the exit code is not 0.
        """
        pipe = subprocess.PIPE
        # The input is a file because `communicate` does not continue to write to a pipe after a timeout.
        with tempfile.TemporaryFile("w+") as source:
            source.write(stdin)
            source.seek(0)
            with self.spawn(*args, env=env, stdin=source, stdout=pipe, stderr=pipe) as process:
                try:
                    stdout, stderr = communicate(process, timeout_s)
                except subprocess.TimeoutExpired as error:
                    raise CommandError(f"`cluster {args[0]}` did not exit within {timeout_s:g} s") from error
                finally:
                    process.kill()
        if check and process.returncode:
            last_lines = " / ".join((stdout + stderr).strip().splitlines()[-3:])
            raise CommandError(f"`cluster {args[0]}` exited with code {process.returncode}: {last_lines}")
        return subprocess.CompletedProcess(process.args, process.returncode, stdout, stderr)

    # -- clients --------------------------------------------------------------------

    @property
    def address(self) -> str:
        """The gateway's address for clients. With ``profile: test`` it leads through the fault proxy."""
        return self.config.address_for(CLIENT, GATEWAY)

    @property
    def tls_files(self) -> TlsFiles:
        """The CA certificate, a client's certificate and key, and the revocation list. `up` creates them."""
        folder = self.folder
        return TlsFiles(folder.ca_certificate, folder.certificate("shell"), folder.key("shell"), folder.revoked)

    def load_tls(self) -> Tls:
        """Load `tls_files`, for programs that create their own clients."""
        return load_tls(self.tls_files, kind=PeerKind.CLIENT, name="shell")

    def connect(self, user: str | None = None, *, retry: bool = False, renew: bool = False) -> Client:
        """Return a client, logged in as ``user`` if one is given. Raises `ClientError`."""
        with ExitStack() as on_error:
            client = on_error.enter_context(Client(self.address, self.load_tls(), retry=retry))
            if user is not None:
                self.log_in(client, user, renew=renew)
            on_error.pop_all()
        return client

    def log_in(self, client: Client, user: str, *, renew: bool = True) -> None:
        """Log in with ``password``, which may be an API key that can pay. Raises `ClientError`, `CommandError`."""
        try:
            api_key = as_api_key(user, self.password)
        except ValueError as error:
            raise CommandError(str(error)) from None
        if api_key is None:
            client.login(user, self.password, renew=renew)
        else:
            client.use_api_key(api_key)
            client.daily_limit_left_minor()  # fails now if the key has ended or may not pay

    def require_payer(self, user: str) -> list[str]:
        """Return the banks between which ``user`` can pay in the running cluster.

        Raises `CommandError` unless all nodes serve and the user has two accounts.
        """
        if unavailable := [name for name, node in self.nodes().items() if not all_ready([node])]:
            raise CommandError(f"some nodes ({', '.join(unavailable)}) are not serving: run `cluster up` first")
        banks = [bank for each in read_users(self.config) if each.name == user for bank in each.accounts]
        if len(banks) < 2:
            raise CommandError(f"{user} needs accounts at two banks to pay between them; see {self.config.users}")
        return banks


class TempCluster(ClusterHandle):
    """A cluster in a new directory under ``parent``, with one random password for all users. `up` starts it.

    Use it as a context manager. On exit, it stops the cluster and removes the directory. Inside the block, SIGTERM
    is treated like Ctrl-C. If the block raises an exception, the directory is kept, and its path is added to the
    exception as a note.
    """

    lifeline_fd: int

    def __init__(self, spec: ClusterSpec, parent: Path | None = None) -> None:
        password = secrets.token_hex(16)
        root = Path(tempfile.mkdtemp(prefix=f"cluster-{spec.name}-", dir=parent)).absolute()
        folder = ClusterFolder(root)
        folder.config.write_text(_format_config(spec))
        (root / "users.json").write_text(_format_users(spec, password))
        lifeline = Lifeline()
        super().__init__(folder, password, lifeline.read_fd)
        self._is_kept = False
        self._cleanup = ExitStack()
        self._cleanup.callback(lifeline.close)

    def __enter__(self) -> Self:
        self._cleanup.enter_context(sigterm_as_ctrl_c())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, Exception):
            self.keep()
            error.add_note(f"the cluster's directory is kept: {self.folder.root}")
        with self._cleanup:
            self.down()
        if not self._is_kept:
            shutil.rmtree(self.folder.root)

    def keep(self) -> None:
        """Keep the directory, with its databases and logs, after the cluster has stopped."""
        self._is_kept = True


def _format_config(spec: ClusterSpec) -> str:
    def node(*settings: str) -> str:
        addresses = ", ".join(f"localhost:{reserve_port()}" for _ in range(spec.replicas or 1))
        keys = [f"replicas: [{addresses}]" if spec.replicas > 1 else f"address: {addresses}", *settings]
        keys += [f"database: {SUPERVISED}", f"lease_duration: {spec.lease_duration}"] if spec.replicas else []
        return f"{{{', '.join(keys)}}}"

    ledgers = {bank: [f"ledger: {json.dumps(ledger)}"] for bank, ledger in spec.ledgers.items()}
    lines = [
        f"name: {spec.name}",
        "gateway: " + node(f"payment_timeout: {spec.payment_timeout}"),
        "banks:",
        *(f"  {bank}: {node(*ledgers.get(bank, ()))}" for bank in spec.banks),
        *([f"postgres: {{address: localhost:{reserve_port()}}}"] if spec.replicas else []),
        spec.settings,
    ]
    return "\n".join(lines) + "\n"


def _format_users(spec: ClusterSpec, password: str) -> str:
    customer = {"role": "customer", "password_hash": hash_password(password)}
    unfunded = {bank: "0" for bank, ledger in spec.ledgers.items() if ledger != EXAMPLE}
    users = [
        {"name": user, **customer, "accounts": dict.fromkeys(spec.banks, balance) | unfunded}
        | ({"limits": spec.limits[user]} if user in spec.limits else {})
        | ({"merchant": {"name": user}} if user in spec.merchants else {})
        for user, balance in spec.opening_balances.items()
    ]
    return json.dumps({"users": users})
