"""Finds differences between the running cluster and cluster.yaml, which may have changed since `up`."""

from collections.abc import Iterator
from pathlib import Path

from interbank.names import is_bank_name
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.supervisor.control import Nodes, SupervisorNotRunning, fetch_supervisor
from orchestrator.supervisor.planner import addable_banks, cluster_settings

_TAKEN = "`cluster down`, then `cluster up` applies cluster.yaml"
_STARTED = "`cluster up` starts it while the others keep running"


def find_drift(config: ClusterConfig, nodes: Nodes) -> list[str]:
    """Return a line for each difference between ``nodes``, as the supervisor lists them, and cluster.yaml."""
    running = {node["name"]: node["address"] for node in nodes}
    new = addable_banks(config, nodes)
    elsewhere = {node["name"] for node in nodes if node["state"] == "REMOTE"}
    return [
        *(
            f"{name} is in cluster.yaml, but not in the running cluster: {_STARTED if name in new else _TAKEN}"
            for name in config.addresses
            if name not in running
        ),
        *(
            f"{name} runs at {running[name]}, but cluster.yaml has {address}: {_TAKEN}"
            for name, address in config.addresses.items()
            if name in running and running[name] != address
        ),
        *(
            f"{name} runs {'elsewhere' if name in elsewhere else 'here'}, unlike in cluster.yaml: {_TAKEN}"
            for name in config.banks
            if name in running and (name in elsewhere) != (name in config.remote_banks)
        ),
        *(
            f"{name} is running, but is not in cluster.yaml: {_TAKEN}"
            for name in running
            if name not in config.addresses
        ),
    ]


def find_changes(config: ClusterConfig, nodes: Nodes) -> list[str]:
    """Return all differences that the functions below find."""
    return [
        *find_drift(config, nodes),
        *find_new_settings(config),
        *find_lost_books(config, nodes),
    ]


def find_new_settings(config: ClusterConfig) -> list[str]:
    """Return a line if cluster-wide settings in cluster.yaml have changed since the start."""
    try:
        started_with = fetch_supervisor(config.folder.control_socket).get("settings", {})
    except SupervisorNotRunning:
        return []
    new = [key for key, value in cluster_settings(config).items() if started_with.get(key, value) != value]
    return [f"{', '.join(new)} changed in cluster.yaml since the cluster was started: {_TAKEN}"] if new else []


def find_lost_books(config: ClusterConfig, nodes: Nodes) -> list[str]:
    """Return a line for each bank that has books but neither runs nor is in cluster.yaml."""
    running = {node["name"] for node in nodes}
    return [
        f"{path} matches no bank in cluster.yaml: add the bank again, or move the file away if it has never paid"
        for path in find_stray_files(config)
        if path.suffix == ".db" and path.stem not in running
    ]


def find_stray_files(config: ClusterConfig) -> Iterator[Path]:
    """Yield the books and certificates of banks that are not in cluster.yaml."""
    for pattern, suffix in (("state/*.db", ".db"), ("certs/bank/*.crt", ".crt")):
        for path in sorted(config.folder.root.glob(pattern)):
            name = path.name.removesuffix(suffix)
            if is_bank_name(name) and name not in config.banks:
                yield path
