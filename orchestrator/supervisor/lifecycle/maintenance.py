"""Stops one bank of a running cluster while a command works on that bank's database.

The command holds a lock for the bank, not for the cluster, so that the operator can meanwhile revoke a certificate
or recover another bank. If the command is killed, the bank stays stopped until the command is repeated.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict

from nodes.common.errors import CommandError
from nodes.common.lock import file_lock
from nodes.control.client import Nodes, fetch_nodes, fetch_supervisor, require_nodes, send_command
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.safeguards import refuse_test_settings
from orchestrator.config.topology import ClusterConfig
from orchestrator.output.errors import sigterm_as_ctrl_c
from orchestrator.supervisor.fingerprint import PROGRAM_CHANGED, has_program_changed
from orchestrator.supervisor.lifecycle.planner import make_plan


class KeepStopped(CommandError):
    """An error after which `bank_stopped` does not start the bank."""


@contextmanager
def bank_stopped(config: ClusterConfig, bank: str, *, kill: bool = False) -> Iterator[None]:
    """Stop all processes of a local bank, with SIGKILL if ``kill`` is True, and start them again after the block.

    If the block succeeds, the bank starts with the settings that cluster.yaml then contains, and otherwise with
    its former settings. Raises `CommandError` and `SupervisorNotRunning`.
    """
    folder, socket, section = config.folder, config.folder.control_socket, f"banks.{bank}"
    refuse_test_settings(config)
    names = _require_stoppable(config, bank)
    settings, specs, may_start = fetch_supervisor(socket)["settings"], {}, True
    with sigterm_as_ctrl_c(), file_lock(folder.maintenance_lock(bank), timeout_s=1):
        try:
            for name in names:
                send_command(socket, {"do": "halt", "node": name, "kill": kill})
            require_nodes(socket, lambda nodes: not any(node.pid for node in nodes if node.name in names))
            yield
            plan = make_plan(load_config(folder.config))
            settings, specs = plan.settings, {spec.name: asdict(spec) for spec in plan.nodes}
        except KeepStopped:
            may_start = False
            raise
        finally:
            # A bank that has moved to PostgreSQL would create an empty SQLite file with its former settings.
            has_moved = folder.database_marker(bank).exists() and not folder.database(bank).exists()
            if may_start and (settings[section]["database"] or not has_moved):
                for name in names:
                    changes = {"spec": specs.get(name), "settings": {section: settings[section]}}
                    send_command(socket, {"do": "start", "node": name, **changes})


def wait_for_bank(config: ClusterConfig, bank: str, *, until_ready: bool = True) -> None:
    """Wait until a bank's local processes serve, or else only until they respond. Raises `CommandError`."""

    def has_started(nodes: Nodes) -> bool:
        own = [node for node in nodes if node.node == bank and node.state != "REMOTE"]
        if failed := next((node for node in own if node.state == "FATAL"), None):
            raise CommandError(f"{failed.name} could not be started: {failed.reason}")
        return all(node.is_ready if until_ready else node.is_responding for node in own)

    require_nodes(config.folder.control_socket, has_started)


def _require_stoppable(config: ClusterConfig, bank: str) -> list[str]:
    """Return the names of the bank's local processes."""
    socket = config.folder.control_socket
    running = [node for node in fetch_nodes(socket) if node.node == bank]
    if has_program_changed(socket):
        raise CommandError(PROGRAM_CHANGED)
    declared = {(member.name, member.address, member.is_local) for member in config.members_of(bank)}
    if declared != {(node.name, node.address, node.state != "REMOTE") for node in running}:
        raise CommandError(
            f"the processes of {bank} in cluster.yaml differ from those in the running cluster: undo that edit, or"
            " apply it as `cluster status` advises"
        )
    if remote := [node.name for node in running if node.state == "REMOTE" and node.is_responding]:
        raise CommandError(f"{bank} also runs on other hosts: stop {', '.join(remote)}, and repeat this command")
    return [node.name for node in running if node.state != "REMOTE"]
