"""Sandboxes: disposable clusters for tests written in any language.

A sandbox keeps running after the command that started it has exited. When this module is run as a program, it acts
as the sandbox's *keeper*: a detached process that holds the supervisor's lifeline pipe open. The keeper removes
the sandbox when its lifetime expires or its owner process exits, so a test that is killed leaves nothing behind.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar
from uuid import uuid4

import psutil

from nodes.common.errors import CommandError
from nodes.control.client import require_nodes
from orchestrator.config.paths import ClusterFolder, init_folder
from orchestrator.output.errors import sigterm_as_ctrl_c
from orchestrator.supervisor.down import stop_cluster
from orchestrator.supervisor.process import child_environment, module_command

if TYPE_CHECKING:
    from interbank import Client, TransactionResult

_MARKER = ".disposable-sandbox"
"""A directory is deleted only if this marker file contains the directory's own path, which protects copies."""
_MERCHANT = "shop"
_SCOPES = "read", "requests", "refunds", "charge", "webhooks"
_POLL_INTERVAL_S = 0.25

_Result = TypeVar("_Result")


def start_sandbox(origins: Sequence[str], lifetime_s: float, owner_pid: int | None) -> dict[str, object]:
    """Start a sandbox, and return the addresses and credentials that a test needs to use it.

    ``origins`` are added to the origins to which the merchant's customers may be redirected after checkout. Raises
    `CommandError` or `ClientError`.
    """
    root = Path(tempfile.mkdtemp(prefix="cluster-sandbox-")).resolve()
    folder = ClusterFolder(root)
    try:
        _write_files(folder, origins)
        return _bring_up(folder, _start_keeper(root, lifetime_s, owner_pid))
    except BaseException:
        _remove(folder)
        raise


def approve_link(folder: ClusterFolder, link: str, account: str) -> "TransactionResult":
    """Approve a payment request, and any mandate that it asks for, as the demo user who owns ``account``.

    Raises `CommandError` and `ClientError`.
    """
    _require_sandbox(folder)

    def approve(customer: "Client") -> "TransactionResult":
        grants_mandate = customer.checkout(link).mandate is not None
        return customer.approve(link, account, grants_mandate=grants_mandate, idempotency_key=key)

    key = uuid4()
    return _act_as(account.partition("@")[0].lower(), folder, approve)


def remove_sandbox(folder: ClusterFolder) -> None:
    """Stop a sandbox and delete its directory. Raises `CommandError` if the cluster is not a sandbox."""
    _require_sandbox(folder)
    _remove(folder)


def _act_as(user: str, folder: ClusterFolder, act: Callable[["Client"], _Result]) -> _Result:
    """Log in as a demo user and act. Repeat both while the gateway restarts, or the machine is too busy for it."""
    from orchestrator.lab.harness.cluster import ClusterHandle

    cluster = ClusterHandle(folder, f"{user}123")

    def attempt() -> _Result:
        with cluster.connect(user, retry=True) as client:
            return act(client)

    return cluster.retry(attempt)


def _require_sandbox(folder: ClusterFolder) -> None:
    marker = folder.root / _MARKER
    if not (marker.is_file() and marker.read_bytes() == bytes(folder.root)):
        raise CommandError(
            f"the cluster in {folder.root} is not a sandbox: set --file or CLUSTER_FILE to the cluster_file path"
            " that `cluster sandbox up` printed"
        )


def _remove(folder: ClusterFolder) -> None:
    stop_cluster(folder)
    shutil.rmtree(folder.root, ignore_errors=True)  # the keeper and `sandbox down` may both be at work


def _write_files(folder: ClusterFolder, origins: Sequence[str]) -> None:
    from orchestrator.config.ports import assign_free_ports

    config, users = init_folder(folder.root)
    assign_free_ports(config, always=True)
    settings = config.read_text(encoding="utf-8").replace("  # webhooks: {", "  webhooks: {")
    config.write_text(f"{settings}\nprofile: test\n", encoding="utf-8")
    declared = json.loads(users.read_bytes())
    [merchant] = (user["merchant"] for user in declared["users"] if user["name"] == _MERCHANT)
    merchant["origins"] = list(dict.fromkeys([*merchant["origins"], *origins]))
    users.write_text(json.dumps(declared, indent=2), encoding="utf-8")
    (folder.root / _MARKER).write_bytes(bytes(folder.root))


def _start_keeper(root: Path, lifetime_s: float, owner_pid: int | None) -> int:
    """Start the keeper, and return the read end of the lifeline whose only write end the keeper holds."""
    read_fd, write_fd = os.pipe()
    command = [*module_command(__name__), str(root), str(lifetime_s), str(owner_pid or 0)]
    # The keeper inherits no standard stream, because a test that reads our output would wait for it to close.
    null = subprocess.DEVNULL
    subprocess.Popen(
        command,
        stdin=null,
        stdout=null,
        stderr=null,
        pass_fds=[write_fd],
        start_new_session=True,
        env=child_environment(),
    )
    os.close(write_fd)
    return read_fd


def _bring_up(folder: ClusterFolder, lifeline_fd: int) -> dict[str, object]:
    from orchestrator.lab.harness.cluster import ClusterHandle

    cluster = ClusterHandle(folder, lifeline_fd=lifeline_fd)
    cluster.up()  # this does not wait for the API and the console
    require_nodes(folder.control_socket, lambda nodes: all(node.is_ready for node in nodes))
    password = f"{_MERCHANT}123"
    key = _act_as(_MERCHANT, folder, lambda shop: shop.create_api_key("sandbox", _SCOPES, password=password))
    config = cluster.config
    assert config.api
    assert config.console
    return {
        "cluster_file": str(folder.config),
        "api_url": config.api.url,
        "console_url": config.console.url,
        "grpc_address": cluster.address,
        "ca_file": str(folder.ca_certificate),
        "client_certificate_file": str(cluster.tls_files.certificate),
        "client_key_file": str(cluster.tls_files.key),
        "currency": config.currency,
        "merchant": _MERCHANT,
        "api_key": key.secret,
    }


def _keep(root: Path, lifetime_s: float, owner_pid: int) -> None:
    deadline_s = time.monotonic() + lifetime_s
    with sigterm_as_ctrl_c(), suppress(KeyboardInterrupt, psutil.NoSuchProcess):
        owner = psutil.Process(owner_pid or None)  # without an owner, this is the keeper itself
        while time.monotonic() < deadline_s and owner.is_running() and owner.status() != psutil.STATUS_ZOMBIE:
            if not (root / _MARKER).exists():
                return
            time.sleep(_POLL_INTERVAL_S)
    _remove(ClusterFolder(root))


if __name__ == "__main__":
    _keep(Path(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]))
