"""The export for Docker Compose."""

import os
import re
import secrets
from pathlib import Path

from orchestrator.config.cluster_yaml import SUPERVISED, ClusterConfig, Member
from orchestrator.config.files import atomic_write
from orchestrator.deploy.checks import (
    NOT_LOOPBACK,
    reject_databases,
    reject_ledgers,
    select_for_firewall,
)
from orchestrator.deploy.containers import (
    CONTAINER,
    GRPC_PORT,
    IMAGE_USER,
    WEB_PORTS,
    containerize,
    prepare_containers,
    scrape,
)
from orchestrator.deploy.processes import (
    describe_process,
    render,
    replace_nodes,
    write_export,
)
from orchestrator.deploy.systemd import renewal_timer
from orchestrator.ops.firewall import FIREWALL_SCRIPT, firewall_script, list_callers
from orchestrator.proxy.addresses import split_address


def export_compose(config: ClusterConfig, target: Path, image: str) -> list[str]:
    """Write compose.yaml and each node's files, and return the remaining steps for the operator.

    Each port is published at the address on which the process would listen under the supervisor.
    """
    reject_databases(config, NOT_LOOPBACK)
    reject_ledgers(config, in_containers=True)
    # Containers call a bank over its own network, so only operators need its published port.
    firewalls = {
        f"{FIREWALL_SCRIPT}-{member.name.lower()}": firewall_script(config, member, callers=[])
        for member in select_for_firewall(config, [member for member in config.members if member.is_local])
    }
    ports = {each.name: [_publish(each)] for each in config.members + config.web_members if each.is_local}
    config = prepare_containers(config)
    databases = {name: f"{name.lower()}_db" for name, node in config.stores.items() if node.database == SUPERVISED}
    for name, host in databases.items():
        # Each has a server of its own, on a network that only its replicas join.
        url = f"postgresql://payments@{host}:5432/payments?sslmode=disable"
        password_file = config.folder.certs / "compose" / f"{name}.password"
        if not password_file.exists():
            atomic_write(password_file, secrets.token_urlsafe().encode())
        node = config.stores[name].model_copy(update={"database": url, "password_file": password_file})
        config = replace_nodes(config, {name: node})
    web_members = config.web_members
    config, members = containerize(config, {each.name: each.name.lower() for each in config.members + web_members})
    processes = [describe_process(config, member) for member in members + web_members]
    owner = (os.getuid(), os.getgid()) if os.getuid() else (IMAGE_USER, IMAGE_USER)
    files = {
        f"files/{process.member.node.lower()}/{name}": content
        for process in processes
        for name, content in process.files.items()
    }
    files["compose.yaml"] = render(
        "compose.yaml",
        project=config.name.replace(".", "-"),
        owner="{}:{}".format(*owner),
        processes=processes,
        ports=ports,
        databases=databases,
        networks=_assign_networks(config, members + web_members),
        image=image,
        **CONTAINER,
    )
    write_export(target, files | firewalls | scrape(config, members) | renewal_timer(config))
    for path in (target / "files").rglob("*"):
        os.chown(path, *owner, follow_symlinks=False)
    return [
        f"A bank's port is published beyond loopback: run {target / script} as root, now and after each boot."
        for script in firewalls
    ]


def _assign_networks(config: ClusterConfig, members: list[Member]) -> dict[str, list[str]]:
    """Return the Compose networks of each member, except a database's. A bank shares one only with its callers."""
    networks = {member.name: [] if member.node in config.banks else ["default"] for member in members}
    for bank in dict.fromkeys(member.node for member in members if member.node in config.banks):
        for name in {member.name for member in config.members_of(bank) + list_callers(config, bank)}:
            networks[name].append(f"{bank.lower()}_callers")
    return networks


def _publish(member: Member) -> dict[str, object]:
    host, port = split_address(member.config.listen_address)
    is_name = re.search("^[^:]*[a-zA-Z][^:]*$", host)  # Docker binds only IP addresses
    host_ip = "127.0.0.1" if host == "localhost" else "0.0.0.0" if is_name else host  # noqa: S104
    return {"host_ip": host_ip, "published": str(port), "target": WEB_PORTS.get(member.node, GRPC_PORT)}
