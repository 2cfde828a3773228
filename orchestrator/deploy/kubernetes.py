"""The export for Kubernetes."""

from base64 import b64encode
from pathlib import Path

import yaml

from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.config.paths import CONSOLE
from orchestrator.deploy.checks import NOT_LOOPBACK, NOT_SUPERVISED, reject_databases, reject_ledgers
from orchestrator.deploy.containers import CONTAINER, containerize, move_web, prepare_containers, scrape
from orchestrator.deploy.processes import (
    describe_process,
    render,
    renewal_folder,
    write_export,
)
from orchestrator.ops.firewall import list_callers
from orchestrator.output.errors import CommandError


def export_kubernetes(config: ClusterConfig, target: Path, image: str, namespace: str) -> None:
    """Write a namespace, and for each node a Secret, a StatefulSet and its headless Service.

    Each bank also gets a NetworkPolicy.
    """
    reject_databases(config, NOT_SUPERVISED | NOT_LOOPBACK)
    reject_ledgers(config, in_containers=True)
    if (console := config.console) and len({each.audience or console.audience for each in console.replicas}) > 1:
        raise CommandError(
            "the pods of the console share their arguments and their Service, and so cannot have different"
            f" audiences: set only console.audience in {config.folder.config}"
        )
    config = prepare_containers(config)
    # The name of a Service must start with a letter, which that of a bank need not.
    services = {
        node: f"bank-{node.lower()}" if node in config.banks else node for node in config.nodes | config.web
    }
    web = {name: [each for each in config.web_members if each.node == name] for name in config.web}
    pods = {
        member.name: f"{service}-{ordinal}.{service}.{namespace}.svc"
        for node, service in services.items()
        for ordinal, member in enumerate(web.get(node) or config.members_of(node))
    }
    config, members = containerize(config, pods)
    sets, keys = [], []
    for node in [*dict.fromkeys(member.node for member in members), *web]:
        name, replicas = services[node], web.get(node) or config.members_of(node)
        process, first = describe_process(config, replicas[0]), replicas[0].config.address
        own = first.replace(f"{name}-0", "$(POD_NAME)", 1)
        arguments = [own if each == first else each.replace("$", "$$") for each in process.arguments]
        callers = sorted(
            {services[caller.node] for caller in list_callers(config, node)} if node in config.banks else ()
        )
        sets.append(
            {
                "name": name,
                "replicas": len(replicas),
                "process": process,
                "arguments": arguments,
                "callers": callers,
            }
        )
        data = {file: b64encode(content).decode() for file, content in process.files.items()}
        metadata = {"name": name, "namespace": namespace}
        keys.append({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data})
    renewal = renewal_folder(move_web(config, CONSOLE, pods))
    labelled = {"name": namespace, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
    files = {
        "namespace.yaml": yaml.safe_dump({"apiVersion": "v1", "kind": "Namespace", "metadata": labelled}).encode(),
        "secrets.yaml": yaml.safe_dump_all(keys).encode(),
        "nodes.yaml": render("nodes.yaml", namespace=namespace, sets=sets, image=image, **CONTAINER),
        "renewal.yaml": render("renewal.yaml", namespace=namespace, files=renewal, image=image, **CONTAINER),
    }
    write_export(target, files | scrape(config, members))
