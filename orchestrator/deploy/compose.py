"""The export for Docker Compose."""

import os
import re
import secrets
import shlex
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from interbank.names import split_address
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.core.process_names import API, CUSTOMER_CONSOLE, GATEWAY
from orchestrator.config.field_types import SUPERVISED
from orchestrator.config.topology import ClusterConfig, Member
from orchestrator.deploy.checks import (
    NOT_LOOPBACK,
    reject_databases,
    reject_ledgers,
    reject_offsite,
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
from orchestrator.deploy.firewall import FIREWALL_SCRIPT, firewall_script, list_callers
from orchestrator.deploy.operator_files import FIRST_START_ARGUMENTS, backup_arguments, operator_files
from orchestrator.deploy.processes import (
    BACKUPS_PATH,
    Process,
    describe_process,
    render,
    replace_nodes,
    write_export,
)
from orchestrator.deploy.recovery import recovery_arguments
from orchestrator.deploy.systemd import renewal_timer

_BACKUP_KEY = PurePosixPath("/etc/interbank-recovery/backup.key")
_INSTALL_FIREWALL = "install-firewall"


def export_compose(config: ClusterConfig, target: Path, image: str) -> list[str]:
    """Write compose.yaml and each node's files, and return the remaining steps for the operator.

    Each port is published at the address on which the process would listen under the supervisor.
    """
    reject_databases(config, NOT_LOOPBACK)
    reject_ledgers(config, in_containers=True)
    reject_offsite(config)
    _reject_taken_names(config)
    project = config.name.replace(".", "-")
    # Containers call a bank over its own network, so only operators need its published port.
    firewalls = {
        f"{FIREWALL_SCRIPT}-{member.name.lower()}": firewall_script(config, member, callers=[])
        for member in select_for_firewall(config, [member for member in config.members if member.is_local])
    }
    if firewalls:
        firewalls[_INSTALL_FIREWALL] = render(_INSTALL_FIREWALL, project=project, scripts=list(firewalls))
    ports = {each.name: [_publish(each)] for each in config.members + config.web_members if each.is_local}
    services = {member.name: member.name.lower() for member in config.members + config.web_members}
    names = {
        node: [services[member.name] for member in config.members + config.web_members if member.node == node]
        for node in config.stores.keys() & {GATEWAY, API}
    }
    config = prepare_containers(config, names)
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
    config, members = containerize(config, services)
    processes = [describe_process(config, member) for member in members + web_members]
    owner = (os.getuid(), os.getgid()) if os.getuid() else (IMAGE_USER, IMAGE_USER)
    files = {
        f"files/{process.member.certificate_name.lower()}/{name}": content
        for process in processes
        for name, content in process.files.items()
    }
    addresses = {process.member.name: f"{process.name}:{process.port}" for process in processes}
    files |= {f"files/operator/{name}": content for name, content in operator_files(config, addresses).items()}
    files[f"files/recovery/{_BACKUP_KEY.name}"] = config.folder.backup_key.read_bytes()
    files["compose.yaml"] = render(
        "compose.yaml",
        project=project,
        owner="{}:{}".format(*owner),
        processes=processes,
        volumes={process.name: _list_volumes(process) for process in processes},
        recoveries=list(_describe_recoveries(config, processes)),
        backups_path=BACKUPS_PATH,
        backup=shlex.join(backup_arguments(config)),
        first_start=shlex.join(FIRST_START_ARGUMENTS),
        ports=ports,
        databases=databases,
        networks=_assign_networks(config, members + web_members),
        image=image,
        **CONTAINER,
    )
    write_export(target, files | firewalls | scrape(config, members) | renewal_timer(config))
    for path in (target / "files").rglob("*"):
        os.chown(path, *owner, follow_symlinks=False)
    note = f"A bank's port is published beyond loopback: first run {target / _INSTALL_FIREWALL} as root."
    return [note] if firewalls else []


def _reject_taken_names(config: ClusterConfig) -> None:
    taken = {"backup", "cluster", "recovery", CUSTOMER_CONSOLE}
    taken |= {f"recover-{node.lower()}" for node in config.nodes}
    for name, bank in config.banks.items():
        if name.lower() in taken and bank.runs == "here":
            raise CommandError(
                f"the Compose export needs the name {name.lower()} for itself: in {config.folder.config}, give"
                f" the bank {name} another name, or `runs: elsewhere`"
            )


def _list_volumes(process: Process) -> list[str]:
    return [
        f"./files/{process.member.certificate_name.lower()}:{process.files_path}:ro",
        f"{process.name}-data:{process.data_path}",
        *([f"{process.name}-commit-log:{process.commit_log_path}"] if process.commit_log_path else []),
    ]


def _describe_recoveries(
    config: ClusterConfig, processes: list[Process]
) -> Iterator[tuple[Process, list[str], list[str]]]:
    """Yield the job that recovers each database, as the process that it stands in for, arguments and volumes."""
    for node in config.nodes:
        if not (replicas := [process for process in processes if process.member.node == node]):
            continue
        first, *others = replicas
        arguments = recovery_arguments(config, node, first.arguments, BACKUPS_PATH, _BACKUP_KEY)
        volumes = _list_volumes(first)
        if node == GATEWAY:
            volumes += [f"backups:{BACKUPS_PATH}:ro", f"./files/recovery:{_BACKUP_KEY.parent}:ro"]
            for replica in others:
                volumes.append(f"{replica.name}-commit-log:/mnt/{replica.name}")
                arguments += ["--replica-log", f"/mnt/{replica.name}"]
        yield first, arguments, volumes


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
