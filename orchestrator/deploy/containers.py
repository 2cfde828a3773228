"""The addresses that the Compose and Kubernetes exports share.

In containers, the nodes reach each other by their service names, and a bank with ``runs: elsewhere`` is left out.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from interbank.names import split_address
from nodes.common.files import atomic_write
from nodes.core.process_names import API, CONSOLE, GATEWAY
from orchestrator.config.schema import ReplicaConfig
from orchestrator.config.topology import ClusterConfig, Member
from orchestrator.deploy.processes import Files, monitoring_files, prepare_sources, relocate, replace_nodes

GRPC_PORT = 50052
MONITORING_PORT = 9464
WEB_PORTS = {API: 5443, CONSOLE: 5080}
IMAGE_USER = 65532
"""As in the Dockerfile."""
CONTAINER = {"GRPC_PORT": GRPC_PORT, "MONITORING_PORT": MONITORING_PORT, "IMAGE_USER": IMAGE_USER}


def prepare_containers(config: ClusterConfig, service_names: Mapping[str, Sequence[str]] = {}) -> ClusterConfig:
    """Call `prepare_sources` with the API and the console on all interfaces, where the console needs TLS.

    ``service_names`` contains the host names to add to the certificates of the gateway, the API and the console.
    """
    config = _update_web(config, config.web_members, lambda each: {"listen": f"0.0.0.0:{WEB_PORTS[each.node]}"})
    names = {node: list(service_names.get(node, ())) for node in (GATEWAY, *config.web)}
    is_new = not config.folder.has_certificates
    if is_new:
        prepare_sources(config)
    atomic_write(config.folder.service_names, json.dumps(names).encode())
    prepare_sources(config, is_quiet=is_new)
    return config


def _update_web(
    config: ClusterConfig, members: list[Member], changes: Callable[[Member], dict[str, str]]
) -> ClusterConfig:
    """Return the cluster with other addresses for ``members``, which are all processes of the API or console."""
    sections = {}
    for name in {member.node for member in members}:
        section, updates = config.web[name], [changes(each) for each in members if each.node == name]
        servers = tuple(each.model_copy(update=new) for each, new in zip(section.servers, updates, strict=True))
        sections[name] = section.model_copy(update={"replicas": servers}) if section.replicas else servers[0]
    return replace_nodes(config, sections)


def move_web(config: ClusterConfig, name: str, hosts: dict[str, str]) -> ClusterConfig:
    """Return the cluster with each process of the API, or of the console, at the host name of its container."""
    members = [member for member in config.web_members if member.node == name]
    return _update_web(config, members, lambda member: {"address": f"{hosts[member.name]}:{WEB_PORTS[name]}"})


def containerize(config: ClusterConfig, hosts: dict[str, str]) -> tuple[ClusterConfig, list[Member]]:
    """Return the cluster with each member at its host name, and the members that get a container."""
    nodes = [node for node in config.nodes if node == GATEWAY or config.banks[node].runs == "here"]
    listen, monitoring = f"0.0.0.0:{GRPC_PORT}", f"0.0.0.0:{MONITORING_PORT}"
    place = partial(ReplicaConfig, listen=listen, monitoring=monitoring)
    inside = {each.name: f"{hosts[each.name]}:{GRPC_PORT}" for each in config.members if each.node in nodes}
    config = relocate(config, lambda member: place(address=inside.get(member.name, member.config.address)))
    config = move_web(config, API, hosts)  # The console calls it by these names.
    return config, [member for node in nodes for member in config.members_of(node)]


def scrape(config: ClusterConfig, members: list[Member]) -> Files:
    """Return the monitoring files for ``members``, which come from `containerize`."""
    hosts = (split_address(member.config.address)[0] for member in members)
    return monitoring_files(config, [f"{host}:{MONITORING_PORT}" for host in hosts])
