"""Starts, keeps and removes a sandbox.

One process serves the sandbox proxy and holds the supervisor's lifeline pipe open. It removes the sandbox when its
lifetime expires or its owner process exits, so a test that is killed leaves nothing behind.
"""

import asyncio
import json
import os
import shutil
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict, dataclass
from ipaddress import ip_address
from pathlib import Path

import psutil
lazy import httpx

from interbank.names import split_address
from nodes.common.errors import CommandError, ConfigError
from nodes.common.files import atomic_write
from nodes.common.waiting import TIMEOUT_S
from nodes.control.client import require_nodes
from nodes.core.process_names import GATEWAY
from orchestrator.config.paths import SANDBOX_MARKER, ClusterFolder, init_folder
from orchestrator.config.ports import assign_free_ports, reserve_port
from orchestrator.output.errors import sigterm_as_ctrl_c
from orchestrator.supervisor.lifecycle.down import stop_cluster
from orchestrator.supervisor.process import Lifeline, child_environment, module_command
lazy from interbank.money import AMOUNT_MAX
lazy from nodes.http_server.problems import Problem
lazy from nodes.telemetry.logs import open_event_log
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.lab.harness.cluster import ClusterHandle
lazy from orchestrator.lab.sandbox import customers
lazy from orchestrator.lab.sandbox.customers import Customers
lazy from orchestrator.lab.sandbox.files import MERCHANT, MERCHANT_PASSWORD, adapt_files
lazy from orchestrator.lab.sandbox.proxy import create_app
lazy from orchestrator.lab.sandbox.server import create_tls_context, serve
lazy from orchestrator.lab.sandbox.state import Sandbox
lazy from orchestrator.supervisor.lifecycle.up import join_or_start, prepare

_DISPOSABLE = ".disposable-sandbox"
"""A directory is deleted only if this marker file contains the directory's own path, which protects copies."""
_DETAILS = ".sandbox.json"

Details = dict[str, str]
"""The addresses and credentials that `cluster sandbox up` prints."""


@dataclass(frozen=True, kw_only=True)
class SandboxOptions:
    """The options of `cluster sandbox up`. Without ``lifetime_s``, the sandbox does not expire."""

    origins: Sequence[str] = ()
    lifetime_s: float | None = None
    owner_pid: int | None = None
    listen: str | None = None
    is_plain_http: bool = False
    directory: str | None = None


def start_sandbox(options: SandboxOptions) -> Details:
    """Start a sandbox in a detached process, and wait until it is ready. Raises `CommandError`."""
    with _choose_folder(options) as folder:
        # That process also writes the files, so that only one of the two imports the configuration's schema.
        process = subprocess.Popen(
            [*module_command("orchestrator.lab.sandbox"), str(folder.root), json.dumps(asdict(options))],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=2,  # The stand-in for a closed stream would not be inherited by default.
            start_new_session=True,
            env=child_environment(),
        )
        assert process.stdout
        try:
            with process.stdout:
                report: Details = json.loads(process.stdout.readline() or "{}")
        except BaseException:
            process.terminate()
            process.wait()
            raise
        if "api_url" not in report:
            process.wait()
            raise CommandError(report.get("error", "the sandbox did not start: its process was stopped"))
        return report


def run_sandbox(options: SandboxOptions, on_ready: Callable[[Details], None]) -> None:
    """Run a sandbox in this process until it ends. Raises `CommandError`, `ConfigError` or `ClientError`."""
    with _choose_folder(options) as folder, _prepare(folder, options) as listener:
        _keep(folder, listener, options, on_ready)


def run_detached(root: str, options_json: str) -> None:
    """Run the sandbox of `start_sandbox`, and report to that function in one line of JSON."""

    def report(details: Details) -> None:
        os.write(1, json.dumps(details).encode() + b"\n")

    folder, options = ClusterFolder(Path(root)), SandboxOptions(**json.loads(options_json))
    with suppress(KeyboardInterrupt), sigterm_as_ctrl_c(), ExitStack() as stack:
        try:
            listener = stack.enter_context(_prepare(folder, options))
        except (CommandError, ConfigError, OSError) as error:
            report({"error": str(error)})
            return
        # A test that reads the command's output would wait for the inherited stream to close.
        with (folder.root / "sandbox.stderr").open("w") as log:
            os.dup2(log.fileno(), 2)
        try:
            _keep(folder, listener, options, report)
        except Exception as error:
            report({"error": f"the sandbox did not start: {error}"})
            raise


def read_details(folder: ClusterFolder) -> Details:
    """Return what `cluster sandbox up` printed. Raises `CommandError` if the cluster is not a sandbox."""
    _require_sandbox(folder)
    details: Details = json.loads((folder.root / _DETAILS).read_bytes())
    return details


def call_test_route(folder: ClusterFolder, path: str, **fields: object) -> dict[str, object]:
    """Post the fields that are not None to a route under /v1/test/, and return the response.

    A decline returns the declined transaction. Raises `CommandError` for any other error.
    """
    details = read_details(folder)
    try:
        response = httpx.post(
            f"{details['api_url']}/v1/test/{path}",
            json={name: value for name, value in fields.items() if value is not None},
            headers={"Authorization": f"Bearer {details['api_key']}"},
            verify=ssl.create_default_context(cafile=details["ca_file"]),
            trust_env=False,
            timeout=httpx.Timeout(None),
        )
    except httpx.TransportError as error:
        raise CommandError(f"the sandbox does not respond ({error}): run `cluster status`") from None
    document = response.json()
    if response.is_error and "payment" not in document:
        raise CommandError(document["detail"])
    return dict(document.get("payment", document))


def remove_sandbox(folder: ClusterFolder) -> bool:
    """Stop a sandbox, and return whether its directory was deleted. Raises `CommandError` for other clusters."""
    _require_sandbox(folder)
    is_temporary = folder.has_marker(_DISPOSABLE)
    _remove(folder)
    return is_temporary


def _require_sandbox(folder: ClusterFolder) -> None:
    if not (folder.has_marker(SANDBOX_MARKER) or folder.has_marker(_DISPOSABLE)):
        raise CommandError(
            f"the cluster in {folder.root} is not a sandbox: set --file or CLUSTER_FILE to the cluster_file path"
            " that `cluster sandbox up` printed"
        )


def _remove(folder: ClusterFolder) -> None:
    with suppress(FileNotFoundError):
        os.truncate(folder.root / SANDBOX_MARKER, 0)  # The proxy frees its port while the nodes stop.
    stop_cluster(folder)
    if folder.has_marker(_DISPOSABLE):
        shutil.rmtree(folder.root, ignore_errors=True)  # the proxy and `sandbox down` may both be at work


@contextmanager
def _choose_folder(options: SandboxOptions) -> Iterator[ClusterFolder]:
    """Provide the given directory, or a temporary one that is removed if the block fails."""
    if options.directory:  # If it is refused, it may contain a running cluster, so it is left alone.
        yield ClusterFolder(Path(options.directory).resolve())
        return
    folder = ClusterFolder(Path(tempfile.mkdtemp(prefix="cluster-sandbox-")).resolve())
    try:
        (folder.root / _DISPOSABLE).write_bytes(bytes(folder.root))
        yield folder
    except BaseException:
        _remove(folder)
        raise


@contextmanager
def _prepare(folder: ClusterFolder, options: SandboxOptions) -> Iterator[socket.socket]:
    """Bind the proxy's port and write the sandbox's files."""
    with _listen(options.listen or f"localhost:{reserve_port()}") as listener:
        if not options.directory:
            init_folder(folder.root)
            assign_free_ports(folder.config, always=True)
            folder.config.write_bytes(folder.config.read_bytes() + b"\nprofile: test\n")
        adapt_files(folder, options.origins, is_on_loopback=_is_on_loopback(listener))
        (folder.root / SANDBOX_MARKER).write_bytes(bytes(folder.root))
        yield listener


def _listen(address: str) -> socket.socket:
    host, port = split_address(address)
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        cause = str(error.strerror).partition(" (")[0].lower()
        raise CommandError(f"cannot listen on {address} ({cause}): pass another address to --listen") from None


def _is_on_loopback(listener: socket.socket) -> bool:
    return ip_address(listener.getsockname()[0]).is_loopback


def _keep(
    folder: ClusterFolder, listener: socket.socket, options: SandboxOptions, on_ready: Callable[[Details], None]
) -> None:
    with sigterm_as_ctrl_c(), closing(Lifeline()) as lifeline, asyncio.Runner() as runner:
        try:
            has_ended = _watch(folder, options)
            runner.run(_serve(_bring_up(folder, lifeline.read_fd), listener, options, on_ready, has_ended))
        finally:  # This comes before the runner waits for its threads, which may be waiting for the cluster.
            if folder.has_marker(SANDBOX_MARKER):
                _remove(folder)


def _watch(folder: ClusterFolder, options: SandboxOptions) -> Callable[[], bool]:
    """Return a function that tells whether the sandbox has expired, lost its owner, or been removed."""
    started_s, owner = time.monotonic(), psutil.Process(options.owner_pid)  # without an owner, this process

    def has_ended() -> bool:
        if options.lifetime_s is not None and time.monotonic() - started_s >= options.lifetime_s:
            return True
        with suppress(psutil.NoSuchProcess):
            if owner.is_running() and owner.status() != psutil.STATUS_ZOMBIE:
                return not folder.has_marker(SANDBOX_MARKER)
        return True

    return has_ended


def _bring_up(folder: ClusterFolder, lifeline_fd: int) -> Sandbox:
    """Start the cluster, and return once the gateway has issued the shop's key. Other nodes may take longer."""
    config = load_config(folder.config)
    join_or_start(folder, lambda: prepare(config), timeout_s=TIMEOUT_S, lifeline_fd=lifeline_fd)

    _ = create_app, serve  # What `_serve` needs is imported while the nodes start.
    customers.hash_predefined_passwords()
    cluster = ClusterHandle(folder, MERCHANT_PASSWORD, lifeline_fd)
    require_nodes(folder.control_socket, lambda nodes: any(n.is_ready for n in nodes if n.role == GATEWAY))
    return Sandbox(cluster, customers.create_api_key(cluster, MERCHANT, MERCHANT_PASSWORD, AMOUNT_MAX))


async def _serve(
    sandbox: Sandbox,
    listener: socket.socket,
    options: SandboxOptions,
    on_ready: Callable[[Details], None],
    has_ended: Callable[[], bool],
) -> None:
    folder, config, cluster = sandbox.folder, sandbox.config, sandbox.cluster
    ip, port = listener.getsockname()[:2]
    host = "localhost" if ip == "127.0.0.1" or ip_address(ip).is_unspecified else f"[{ip}]" if ":" in ip else ip
    tls = None if options.is_plain_http else create_tls_context(config, ip)
    customers = Customers(sandbox)
    app = create_app(sandbox, customers, is_on_loopback=_is_on_loopback(listener))
    try:
        await customers.add_predefined()
    except Problem as problem:
        raise CommandError(problem.detail) from None
    assert config.console
    details = {
        "cluster_file": str(folder.config),
        "api_url": f"{'https' if tls else 'http'}://{host}:{port}",
        "console_url": config.console.url,
        "grpc_address": cluster.address,
        "ca_file": str(folder.ca_certificate),
        "client_certificate_file": str(cluster.tls_files.certificate),
        "client_key_file": str(cluster.tls_files.key),
        "currency": config.currency,
        "merchant": MERCHANT,
        "api_key": sandbox.api_key,
    }
    atomic_write(folder.root / _DETAILS, json.dumps(details).encode())
    on_ready(details)  # The socket already queues connections.
    await serve(app, open_event_log(folder.logs / "sandbox.log", "sandbox"), listener, tls, has_ended)
