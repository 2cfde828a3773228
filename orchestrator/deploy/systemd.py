"""The export for systemd, under which the nodes keep their addresses from cluster.yaml."""

import json
import os
import re
import shlex
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.common.process import EXIT_CONFIG, EXIT_RECOVER, EXIT_TEMPFAIL
from nodes.core.process_names import GATEWAY
from orchestrator.config.schema import ReplicaConfig
from orchestrator.config.topology import ClusterConfig
from orchestrator.deploy.checks import NOT_SUPERVISED, reject_databases, reject_ledgers, select_for_firewall
from orchestrator.deploy.firewall import FIREWALL_SCRIPT, firewall_script, list_callers
from orchestrator.deploy.operator_files import FIRST_START_ARGUMENTS, backup_arguments
from orchestrator.deploy.processes import (
    BACKUPS_PATH,
    Files,
    Process,
    describe_process,
    monitoring_files,
    prepare_sources,
    relocate,
    render,
    write_export,
)
from orchestrator.deploy.recovery import recovery_arguments
from orchestrator.pki.hmac_keys import require_hmac_key
from orchestrator.supervisor.jobs.definitions import renewal_command, shipment_command
from orchestrator.supervisor.process import module_command

_USER_NAME_MAX = 31
_RESERVED_NAMES = ("backup", "first-start", "install", "renewal", "ship")


def export_systemd(config: ClusterConfig, target: Path, python: str) -> None:
    """Write a directory for each process, and the units that run commands in the cluster directory."""
    reject_databases(config, NOT_SUPERVISED)
    reject_ledgers(config, in_containers=False)
    for member in config.members:
        if member.name.lower() in _RESERVED_NAMES:
            raise CommandError(
                f"the export needs the name {member.name} for its own files: rename the bank in"
                f" {config.folder.config}"
            )
    firewalls = {
        member.name: firewall_script(config, member, list_callers(config, member.node))
        for member in select_for_firewall(config, config.members)
    }
    prepare_sources(config)
    require_hmac_key(config.folder, config.folder.backup_key)
    config = relocate(config, lambda member: ReplicaConfig.model_construct(**dict(member.config)))
    files: Files = {}
    targets = []
    for member in config.members + config.web_members:
        process = describe_process(config, member, member.name.lower())
        if member.name in firewalls:
            process.files[FIREWALL_SCRIPT] = firewalls[member.name]
        directory = _process_directory(config, process, python, target)
        files |= {f"{process.name}/{name}": content for name, content in directory.items()}
        if monitoring := member.config.monitoring:
            host = member.config.address.rpartition(":")[0]
            targets.append(re.sub(r"^(0\.0\.0\.0|\[::\])", host, monitoring))
    write_export(target, files | monitoring_files(config, targets) | _operator_units(config))


def _process_directory(config: ClusterConfig, process: Process, python: str, target: Path) -> Files:
    """Return a process's unit, the unit that recovers its database, its files, and a script that installs them."""
    node, unit = process.member.node, f"interbank-{process.name}.service"
    backup_key = process.files_path / config.folder.backup_key.name
    writable = filter(None, [process.data_path, process.commit_log_path])
    context = {
        "config": config,
        "process": process,
        "unit": unit,
        "user": f"interbank-{process.name}"[:_USER_NAME_MAX],
        "state_directories": [path.relative_to("/var/lib") for path in writable],
        "firewall": FIREWALL_SCRIPT in process.files and process.files_path / FIREWALL_SCRIPT,
        "backup_key": node == GATEWAY and backup_key,
    }
    files = {f"files/{name}": content for name, content in process.files.items()}
    files["install"] = render("install", python=shlex.quote(python), **context)
    files[unit] = render(
        "node.service",
        command=command_line(python, *process.arguments),
        EXIT_CONFIG=EXIT_CONFIG,
        EXIT_RECOVER=EXIT_RECOVER,
        EXIT_TEMPFAIL=EXIT_TEMPFAIL,
        **context,
    )
    if node in config.nodes:
        arguments = recovery_arguments(config, node, process.arguments, BACKUPS_PATH, backup_key)
        files[f"interbank-recover@{process.name}.service"] = render(
            "recover.service",
            command=command_line(python, *arguments),
            BACKUPS_PATH=BACKUPS_PATH,
            **_hide_secrets(config, python, target),
            **context,
        )
    if context["backup_key"]:
        files[backup_key.name] = config.folder.backup_key.read_bytes()
    if context["firewall"]:
        files["nftables.conf"] = render("nftables.conf")
    return files


def _hide_secrets(config: ClusterConfig, python: str, target: Path) -> dict[str, str]:
    """Return the directories that a recovery unit sees as empty, and the paths that it cannot open.

    The cluster directory may be on the same host. It may also be the checkout, so only its secrets are hidden.
    """
    folder = config.folder
    state = "/var/lib/interbank" if Path(python).is_relative_to("/var/lib") else "/var/lib"
    paths = folder.certs, folder.state, config.users, target.absolute()
    secrets = [path for path in paths if not Path(python).is_relative_to(path)]
    hidden = (json.dumps(f"-{path}".replace("%", "%%"), ensure_ascii=False) for path in secrets)
    return {"emptied": f"/etc:ro {state}:ro", "hidden": " ".join(hidden)}


def _operator_units(config: ClusterConfig) -> Files:
    """Return the units that run in the cluster directory, so that no node's host needs the operator's key."""
    files = renewal_timer(config)
    for name, purpose, arguments in (
        ("backup", "Back up", backup_arguments(config)),
        ("first-start", "Load the first users and banks of", FIRST_START_ARGUMENTS),
    ):
        files[f"interbank-{name}.service"] = render(
            "command.service",
            config=config,
            purpose=purpose,
            command=command_line(*module_command("orchestrator"), *arguments, "--file", str(config.folder.config)),
            user=os.getuid(),
            BACKUPS_PATH=BACKUPS_PATH,
        )
    files["interbank-backup.timer"] = render("backup.timer", config=config)
    if config.offsite:
        files["interbank-ship.service"] = render(
            "command.service",
            config=config,
            purpose="Ship the backups and the commit log of",
            command=command_line(*shipment_command(config.folder)),
            user=os.getuid(),
            BACKUPS_PATH=BACKUPS_PATH,
            reads_commit_log=True,
        )
        files["interbank-ship.timer"] = render("ship.timer", config=config)
    files["install"] = render("install-timers", config=config)
    return files


def renewal_timer(config: ClusterConfig) -> Files:
    """Return the units that run `cluster certs renew` in the cluster's folder, where the CA's key is."""
    command = command_line(*renewal_command(config.folder))
    return {
        f"interbank-renewal.{kind}": render(f"renewal.{kind}", config=config, command=command, user=os.getuid())
        for kind in ("service", "timer")
    }


def command_line(*arguments: str) -> str:
    """Return a command as the value of a setting such as ExecStart."""
    return " ".join(map(_quote_for_systemd, arguments))


def _quote_for_systemd(argument: str) -> str:
    escaped = argument.replace("%", "%%").replace("$", "$$")
    return json.dumps(escaped, ensure_ascii=False) if re.search(r"""[\s"'\\;]|^$""", escaped) else escaped
