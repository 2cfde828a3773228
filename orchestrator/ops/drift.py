"""Configuration drift: differences between cluster.yaml and the running cluster, each as ``problem: remedy``."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from interbank.names import is_bank_name
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.supervisor.control import Nodes, SupervisorNotRunning, fetch_supervisor
from orchestrator.supervisor.planner import addable_banks, cluster_settings

ORPHAN_ADVICE = "add the bank again, or move the file away if the bank has no payments"
_RESTART = "`cluster down`, then `cluster up` applies cluster.yaml"
_ADD = "`cluster up` starts it while the others keep running"


def check_drift(config: ClusterConfig, nodes: Nodes) -> list[str]:
    """Return the differences in nodes and settings, and the ledgers of banks that were removed."""
    running = {node["name"] for node in nodes}
    orphans = [path for path in orphaned_files(config) if path.suffix == ".db" and path.stem not in running]
    return [
        *check_running_config(config, nodes),
        *(f"{path} matches no bank in cluster.yaml: {ORPHAN_ADVICE}" for path in orphans),
    ]


def check_running_config(config: ClusterConfig, nodes: Nodes) -> Iterator[str]:
    """Yield the differences in nodes and settings."""
    running = {node["name"]: node for node in nodes}
    for name, address in config.addresses.items():
        node = running.pop(name, None)
        if node is None:
            remedy = _ADD if name in addable_banks(config, nodes) else _RESTART
            yield f"{name} is in cluster.yaml, but not in the running cluster: {remedy}"
            continue
        if node["address"] != address:
            yield f"{name} runs at {node['address']}, but cluster.yaml has {address}: {_RESTART}"
        if (is_remote := node["state"] == "REMOTE") != (name in config.remote_banks):
            yield f"{name} runs {'elsewhere' if is_remote else 'here'}, unlike in cluster.yaml: {_RESTART}"
    for name in running:
        yield f"{name} is running, but is not in cluster.yaml: {_RESTART}"
    with suppress(SupervisorNotRunning):
        at_start = fetch_supervisor(config.folder.control_socket)["settings"]
        if changed := [
            key for key, value in cluster_settings(config).items() if at_start.get(key, value) != value
        ]:
            yield f"{', '.join(changed)} changed in cluster.yaml since the cluster was started: {_RESTART}"


def orphaned_files(config: ClusterConfig) -> list[Path]:
    """Return the ledgers and certificates of banks that are not in cluster.yaml."""
    root = config.folder.root
    files = [*sorted(root.glob("state/*.db")), *sorted(root.glob("certs/bank/*.crt"))]
    return [path for path in files if is_bank_name(path.stem) and path.stem not in config.banks]
