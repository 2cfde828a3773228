"""Detects configuration drift: differences between cluster.yaml and the running cluster.

Each difference is reported as a message of the form ``problem: remedy``.
"""

from collections.abc import Iterator
from contextlib import suppress

from interbank.deadlines import deadlines
from nodes.control.client import Nodes, SupervisorNotRunning, fetch_supervisor
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.registry.settings import declare_settings, list_changed_elsewhere
from orchestrator.config.passkey_hosts import check_passkey_hosts
from orchestrator.config.topology import ClusterConfig
from orchestrator.supervisor.lifecycle.planner import addable_banks, cluster_settings

_RESTART = "run `cluster down` and then `cluster up` to apply cluster.yaml"
_ADD = "run `cluster up` to start it while the other nodes keep running"


def check_drift(config: ClusterConfig, nodes: Nodes) -> Iterator[str]:
    """Yield a message for each node or setting that differs. Most checks require a running supervisor."""
    yield from check_passkey_hosts(config)
    if not config.deployment:
        yield from check_restart_needed(config, nodes)


def check_applied_settings(config: ClusterConfig) -> Iterator[NodeWarning]:
    """Yield a warning for each change that `cluster apply` would make to the settings of the running gateway.

    Raises `CommandError` and `interbank.ClientError`.
    """
    with connect_gateway(config) as gateway:
        response = gateway.call(declare_settings(config, "supervisor"), deadlines.slow_call_s)
        outdated = list_changed_elsewhere(config, gateway) if response.changes else set()
    incident = "follow `docs/how-to/incident-response.md#the-operators-key`"
    for change in response.changes:
        remedy = f"run `cluster apply --add-only` if you have edited that file, and otherwise {incident}"
        if change.name in outdated:
            remedy = "run `cluster status` in the cluster's own directory, and repeat `cluster export operator`"
        text = (
            f"its settings differ from cluster.yaml for {change.name} (an apply would log {change.description!r}):"
            f" {remedy}"
        )
        yield NodeWarning(WarningCode.SETTINGS_DIFFER, text, change.name)
    for name in sorted(config.banks.keys() & response.retired_banks):
        text = (
            f"it has retired {name}, which cluster.yaml still declares: run `cluster retire {name}` if that was"
            f" intended, and otherwise {incident}"
        )
        yield NodeWarning(WarningCode.SETTINGS_DIFFER, text, name)


def check_restart_needed(config: ClusterConfig, nodes: Nodes) -> Iterator[str]:
    """Yield a message for each difference between cluster.yaml and what the supervisor has started."""
    running = {node.name: node for node in nodes}
    members = {member.name: member for member in config.members}
    for name, address in (
        {name: each.address for name, each in members.items()} | config.listen_addresses
    ).items():
        node = running.pop(name, None)
        if node is None:
            remedy = _ADD if name in members and members[name].node in addable_banks(config, nodes) else _RESTART
            yield f"{name} is in cluster.yaml, but not in the running cluster: {remedy}"
            continue
        if (actual := node.listen or node.address) != address:
            yield f"{name} runs at {actual}, but its address in cluster.yaml is {address}: {_RESTART}"
        if (is_remote := node.state == "REMOTE") == (name in config.listen_addresses):
            yield (
                f"{name} runs {'elsewhere' if is_remote else 'here'}, which does not match cluster.yaml:"
                f" {_RESTART}"
            )
    for ledger in config.example_ledgers.values():
        running.pop(ledger.name, None)  # If it is missing, the bank is too, or its settings have changed.
    for name in running:
        yield f"{name} is running, but is not in cluster.yaml: {_RESTART}"
    yield from check_changed_settings(config)


def check_changed_settings(config: ClusterConfig) -> Iterator[str]:
    """Yield a message if a running supervisor was started with other settings, which only a restart applies."""
    with suppress(SupervisorNotRunning):
        at_start = fetch_supervisor(config.folder.control_socket)["settings"]
        if changed := [
            key for key, value in cluster_settings(config).items() if at_start.get(key, value) != value
        ]:
            yield f"{', '.join(changed)} changed in cluster.yaml since the cluster was started: {_RESTART}"
