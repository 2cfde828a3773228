"""Detects configuration drift: differences between cluster.yaml and the running cluster.

Each difference is reported as a message of the form ``problem: remedy``.
"""

from collections.abc import Iterator
from contextlib import suppress

from nodes.control.client import Nodes, SupervisorNotRunning, fetch_supervisor
from orchestrator.config.passkey_hosts import check_passkey_hosts
from orchestrator.config.topology import ClusterConfig
from orchestrator.supervisor.planner import addable_banks, cluster_settings

_RESTART = "run `cluster down` and then `cluster up` to apply cluster.yaml"
_ADD = "run `cluster up` to start it while the other nodes keep running"


def check_drift(config: ClusterConfig, nodes: Nodes) -> Iterator[str]:
    """Yield a message for each node or setting that differs. Most checks require a running supervisor."""
    yield from check_passkey_hosts(config)
    if config.deployment:
        return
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
