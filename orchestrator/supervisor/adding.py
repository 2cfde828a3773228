"""Adds the banks that are new in cluster.yaml to a running cluster."""

from collections.abc import Sequence
from dataclasses import asdict

from orchestrator.config.config import ClusterConfig
from orchestrator.supervisor.control import Nodes, ask
from orchestrator.supervisor.planning import make_plan
from orchestrator.supervisor.preparing import name_banks
from orchestrator.supervisor.starting import require_ports


def find_new_banks(config: ClusterConfig, nodes: Nodes) -> list[str]:
    """Return the banks of cluster.yaml that the running cluster of ``nodes`` lacks and can add now.

    There are none if a running bank is missing from cluster.yaml: it was most likely renamed, and the
    new name would open the same accounts a second time. There are none in test clusters either, whose
    links are set up at the start.
    """
    running = {node["name"] for node in nodes}
    if config.is_test or not running <= config.addresses.keys():
        return []
    return [bank for bank in config.banks if bank not in running]


def add_banks(config: ClusterConfig, banks: Sequence[str]) -> None:
    """Have the supervisor run these banks too. Their accounts and certificates must exist.

    Raises `CommandError`.
    """
    launches = [launch for launch in make_plan(config).launches if launch.name in banks]
    require_ports(launches)
    name_banks(config)
    for launch in launches:
        ask(config.folder.control_socket, {"do": "add", "launch": asdict(launch)})
