"""The state of a cluster's nodes, whether or not a supervisor runs."""

from typing import TYPE_CHECKING

from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.control import Nodes, SupervisorNotRunning, fetch_nodes
from orchestrator.supervisor.node import Health

if TYPE_CHECKING:
    from orchestrator.config.cluster_yaml import ClusterConfig


def describe_nodes(folder: ClusterFolder) -> Nodes:
    """Return every node as the supervisor describes it; as stopped if there is no supervisor."""
    try:
        return fetch_nodes(folder.control_socket)
    except SupervisorNotRunning:
        return _describe_stopped(folder)


def find_payers_banks(config: "ClusterConfig", user: str) -> list[str]:
    """Return the banks between which ``user`` can pay in the running cluster; raises `CommandError`."""
    from orchestrator.config.users import read_users

    away = [node["name"] for node in describe_nodes(config.folder) if not node["is_ready"]]
    if away:
        raise CommandError(f"{', '.join(away)} not serving: run `cluster up` first")
    banks = [bank for each in read_users(config) if each.name == user for bank in each.accounts]
    if len(banks) < 2:
        raise CommandError(f"{user} needs accounts at two banks, to pay from one to the other; see {config.users}")
    return banks


def _describe_stopped(folder: ClusterFolder) -> Nodes:
    # Imported only here, since these take longer to load than all the rest of `status`.
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.supervisor.planner import make_plan

    return [
        {**Health().describe(launch), "state": "STOPPED"}
        if launch.command
        else {**Health(reason="not asked while the cluster is down").describe(launch), "state": "REMOTE"}
        for launch in make_plan(load_config(folder.config)).nodes
    ]
