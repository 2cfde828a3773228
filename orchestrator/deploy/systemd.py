"""The export for systemd, under which the nodes keep their addresses from cluster.yaml."""

import json
import os
import re
from pathlib import Path

from nodes.common.process import EXIT_CONFIG, EXIT_RECOVER, EXIT_TEMPFAIL
from orchestrator.config.cluster_yaml import ClusterConfig, ReplicaConfig
from orchestrator.deploy.checks import (
    NOT_SUPERVISED,
    reject_databases,
    reject_ledgers,
    select_for_firewall,
)
from orchestrator.deploy.processes import (
    Files,
    describe_process,
    monitoring_files,
    prepare_sources,
    relocate,
    render,
    write_export,
)
from orchestrator.ops.firewall import FIREWALL_SCRIPT, firewall_script, list_callers
from orchestrator.supervisor.planner import renewal_command

_USER_NAME_MAX = 31


def export_systemd(config: ClusterConfig, target: Path, python: str) -> None:
    """Write a directory for each process, with its unit, its files and a script that installs them."""
    reject_databases(config, NOT_SUPERVISED)
    reject_ledgers(config, in_containers=False)
    firewalls = {
        member.name: firewall_script(config, member, list_callers(config, member.node))
        for member in select_for_firewall(config, config.members)
    }
    prepare_sources(config)
    config = relocate(config, lambda member: ReplicaConfig.model_construct(**dict(member.config)))
    files: Files = {}
    targets = []
    for member in config.members + config.web_members:
        process = describe_process(config, member, member.name.lower())
        if member.name in firewalls:
            process.files[FIREWALL_SCRIPT] = firewalls[member.name]
        context = {
            "firewall": member.name in firewalls and process.files_path / FIREWALL_SCRIPT,
            "config": config,
            "process": process,
            "unit": f"interbank-{process.name}.service",
            "user": f"interbank-{process.name}"[:_USER_NAME_MAX],
            "command": " ".join(map(_quote_for_systemd, [python, *process.arguments])),
            "is_port_privileged": process.port < 1024,
        }
        files[f"{process.name}/{context['unit']}"] = render(
            "node.service",
            EXIT_CONFIG=EXIT_CONFIG,
            EXIT_RECOVER=EXIT_RECOVER,
            EXIT_TEMPFAIL=EXIT_TEMPFAIL,
            **context,
        )
        files[f"{process.name}/install"] = render("install", **context)
        files |= {f"{process.name}/files/{name}": content for name, content in process.files.items()}
        if monitoring := member.config.monitoring:
            host = member.config.address.rpartition(":")[0]
            targets.append(re.sub(r"^(0\.0\.0\.0|\[::\])", host, monitoring))
    write_export(target, files | monitoring_files(config, targets) | renewal_timer(config))


def renewal_timer(config: ClusterConfig) -> Files:
    """Return the units that run `cluster certs renew` in the cluster's folder, where the CA's key is."""
    command = " ".join(map(_quote_for_systemd, renewal_command(config.folder)))
    return {
        f"interbank-renewal.{kind}": render(f"renewal.{kind}", config=config, command=command, user=os.getuid())
        for kind in ("service", "timer")
    }


def _quote_for_systemd(argument: str) -> str:
    escaped = argument.replace("%", "%%").replace("$", "$$")
    return json.dumps(escaped, ensure_ascii=False) if re.search(r"""[\s"'\\;]|^$""", escaped) else escaped
