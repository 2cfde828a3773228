"""The export for Kubernetes: a kustomization, and an example overlay for it."""

from base64 import b64encode
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import yaml

from nodes.core.process_names import CONSOLE, GATEWAY
from orchestrator.config.topology import ClusterConfig, Member
from orchestrator.deploy.checks import (
    NOT_LOOPBACK,
    NOT_SUPERVISED,
    reject_databases,
    reject_ledgers,
    reject_offsite,
)
from orchestrator.deploy.containers import (
    CONTAINER,
    GRPC_PORT,
    WEB_PORTS,
    containerize,
    prepare_containers,
    scrape,
)
from orchestrator.deploy.firewall import list_callers
from orchestrator.deploy.operator_files import FIRST_START_ARGUMENTS, backup_arguments, operator_files
from orchestrator.deploy.processes import BACKUPS_PATH, Files, Process, describe_process, render, write_export
from orchestrator.deploy.recovery import recovery_arguments

_BACKUP_KEY = PurePosixPath("/etc/interbank-backups/backup.key")


@dataclass(frozen=True, slots=True)
class StatefulSet:
    """The pods of one node, or of the consoles for one audience. They share their arguments and their Secret."""

    name: str
    pods: list[str]
    process: Process
    service: str
    """The Service to which clients connect. A bank has none."""
    arguments: list[str]
    recovery: list[str]
    """The arguments of the job that recovers the database. The API and the console have none."""
    callers: list[str]
    """For a bank, the StatefulSets that may connect to it."""
    lacks_password: bool
    """Whether the node uses PostgreSQL without a ``password_file``."""


def export_kubernetes(config: ClusterConfig, target: Path, image: str, namespace: str) -> None:
    """Write the manifests of the nodes, of the operator's pod, and of the jobs that back up, renew and recover."""
    reject_databases(config, NOT_SUPERVISED | NOT_LOOPBACK)
    reject_ledgers(config, in_containers=True)
    reject_offsite(config)
    hosts, addresses = {}, {}
    services: dict[str, list[str]] = {}
    for name, replicas in _group(config, config.members + config.web_members).items():
        for ordinal, member in enumerate(replicas):
            hosts[member.name] = f"{name}-{ordinal}.{namespace}.svc"
        if service := _service_name(config, replicas[0]):
            domains = "", f".{namespace}", f".{namespace}.svc", f".{namespace}.svc.cluster.local"
            services.setdefault(replicas[0].node, []).extend(service + domain for domain in domains)
    config = prepare_containers(config, services)
    inside, members = containerize(config, hosts)
    for member in members + config.web_members:
        addresses[member.name] = f"{hosts[member.name]}:{WEB_PORTS.get(member.node, GRPC_PORT)}"
    sets = [_describe(inside, *group) for group in _group(inside, members + config.web_members).items()]
    secrets = {group.name: group.process.files for group in sets} | {"operator": operator_files(config, addresses)}
    secrets["backup-key"] = {_BACKUP_KEY.name: config.folder.backup_key.read_bytes()}
    files = {
        f"{name}.yaml": render(
            f"kubernetes/{name}.yaml",
            config=config,
            base=target.resolve().name,
            namespace=namespace,
            sets=sets,
            image=image,
            BACKUP_KEY=_BACKUP_KEY,
            BACKUPS_PATH=BACKUPS_PATH,
            backup_arguments=backup_arguments(config),
            FIRST_START_ARGUMENTS=FIRST_START_ARGUMENTS,
            **CONTAINER,
        )
        for name in ("kustomization", "namespace", "nodes", "operator", "example/kustomization", "example/access")
    }
    files["secrets.yaml"] = yaml.safe_dump_all(_secret(*entry, namespace) for entry in secrets.items()).encode()
    write_export(target, files | scrape(inside, members))


def _set_name(config: ClusterConfig, member: Member) -> str:
    if member.node in config.banks:
        return f"bank-{member.node.lower()}"  # The name of a Service must start with a letter.
    if member.node == CONSOLE and (console := config.console):
        audiences = {replica.audience or console.audience for replica in console.replicas}
        if len(audiences) > 1 and console.audience_of(member.name) == "everyone":
            return "console-staff"
    return member.node


def _service_name(config: ClusterConfig, member: Member) -> str:
    if member.node in config.banks:
        return ""
    return "payments" if member.node == GATEWAY else _set_name(config, member)


def _group(config: ClusterConfig, members: list[Member]) -> dict[str, list[Member]]:
    groups: dict[str, list[Member]] = {}
    for member in members:
        groups.setdefault(_set_name(config, member), []).append(member)
    return groups


def _describe(config: ClusterConfig, name: str, replicas: list[Member]) -> StatefulSet:
    first = replicas[0]
    process, store = describe_process(config, first), config.stores.get(first.node)
    own_address = first.config.address.replace(f"{name}-0", "$(POD_NAME)", 1)

    def for_any_pod(arguments: list[str]) -> list[str]:
        return [own_address if word == first.config.address else word.replace("$", "$$") for word in arguments]

    is_node = first.node in config.nodes
    recovery = is_node and recovery_arguments(config, first.node, process.arguments, BACKUPS_PATH, _BACKUP_KEY)
    callers = list_callers(config, first.node) if first.node in config.banks else []
    return StatefulSet(
        name,
        pods=[f"{name}-{ordinal}" for ordinal in range(len(replicas))],
        process=process,
        service=_service_name(config, first),
        arguments=for_any_pod(process.arguments),
        recovery=for_any_pod(recovery or []),
        callers=list(_group(config, callers)),
        lacks_password=bool(store and store.database and not store.password_file),
    )


def _secret(name: str, files: Files, namespace: str) -> dict[str, object]:
    data = {file: b64encode(content).decode() for file, content in files.items()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": namespace}, "data": data}
