"""Exports the keys and the start script of a remote bank or replica into a directory for its host.

The directory has the same layout as a cluster's directory, so a remote bank runs with the same options as a local
bank. The bank keeps its database and logs there, and a later export does not touch them. An export for an operator
has the same layout.
"""

import json
import os
import shlex
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.core.process_names import GATEWAY
from nodes.security.signing_keys import retired_keys_path
from orchestrator.config.paths import ClusterFolder, Deployment, has_content, require_certificates
from orchestrator.config.topology import ClusterConfig, Member
from orchestrator.deploy.firewall import FIREWALL_SCRIPT, firewall_script, list_callers, needs_firewall
from orchestrator.pki.authority import load_authority, load_trusted, require_signing_key
from orchestrator.pki.certificates import diagnose_leaf, list_leaves
from orchestrator.pki.hmac_keys import require_backup_key, require_hmac_key
from orchestrator.pki.issued_keys import copy_record
from orchestrator.pki.x509 import certificate_pem, load_pair
from orchestrator.supervisor.lifecycle.planner import node_command


def export_bank(config: ClusterConfig, name: str, target: Path) -> Path:
    """Write the files of the remote bank or replica ``name`` into ``target``, and return its start script.

    Raises `CommandError`.
    """
    source, export = config.folder, ClusterFolder(target)
    remote = {member.name: member for member in config.remote_members}
    if name not in remote:
        raise CommandError(
            f"{source.config} has no bank or replica {name[:40]!r} with `runs: elsewhere`; the names with that"
            f" setting are: {', '.join(remote) or 'none'}"
        )
    node = remote[name].node
    require_certificates(source)
    own = [*source.credentials(node, is_replica=remote[name].is_replica), source.revoked]
    copies = {path: target / path.relative_to(source.root) for path in own}
    if node == GATEWAY:
        if (retired := retired_keys_path(source.token_key)).exists():
            copies[retired] = retired_keys_path(export.token_key)
        copies[source.token_key] = export.token_key
        require_hmac_key(source, source.commit_log_key)
        copies[source.commit_log_key] = export.commit_log_key
    for path in copies:
        if not path.exists():
            raise CommandError(f"{path} is missing: run `cluster up` to create it")
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    require_private(target)
    for directory in (export.certs, export.state, export.logs, export.audit_log(name).parent):
        directory.mkdir(mode=0o700, exist_ok=True)
    if source.key(node) not in copies and source.certificate(node) in copies:
        _remove_replaced_key(export, node, source.certificate(node))
    atomic_write(export.ca_certificate, _trust_bundle(config))
    for path, copy in copies.items():
        atomic_write(copy, path.read_bytes())
    if needs_firewall(config, remote[name]):
        rules = firewall_script(config, remote[name], list_callers(config, node))
        atomic_write(target / FIREWALL_SCRIPT, rules, mode=0o700)
    script = target / "start"
    atomic_write(script, _start_script(config, remote[name]).encode(), mode=0o700)
    return script


def _remove_replaced_key(export: ClusterFolder, node: str, certificate: Path) -> None:
    """Delete a key left by an earlier export, which would otherwise overwrite the key created on the host."""
    if load_pair(export.certificate(node), export.key(node)) and not load_pair(certificate, export.key(node)):
        export.key(node).unlink()


def export_operator(config: ClusterConfig, target: Path, *, with_ca_key: bool = False) -> None:
    """Write the addresses, the operator's credentials and the backup key to ``target``. Raises `CommandError`."""
    source, export = config.folder, ClusterFolder(target)
    require_certificates(source)
    earlier = export.read_deployment()
    if has_content(target) and not (earlier and earlier.is_operator_copy):
        raise CommandError(
            f"{target} is not empty and does not contain an earlier export for the operator: choose another"
            " directory"
        )
    paths = [source.ca_certificate, source.revoked, source.key("operator"), source.certificate("operator")]
    require_backup_key(source)
    paths += filter(Path.exists, [source.backup_key, source.fingerprint(source.backup_key), source.cluster_id])
    if with_ca_key:
        require_signing_key(source, "--with-ca-key")
        paths.append(source.ca_key)
    files = {target / path.relative_to(source.root): path.read_bytes() for path in paths}
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    require_private(target)
    deployment = config.deployment or Deployment("supervisor")
    mark_deployed(export, deployment._replace(is_operator_copy=True, export=""))
    export.certs.mkdir(mode=0o700, exist_ok=True)
    for path, content in {**files, export.config: source.config.read_bytes()}.items():
        atomic_write(path, content)
    if config.is_exported:  # A deployment may get its first settings from this directory.
        export.exported_config.unlink(missing_ok=True)
    else:
        atomic_write(export.exported_config, export.config.read_bytes())
    if with_ca_key:
        copy_record(source, export)


def mark_deployed(folder: ClusterFolder, deployment: Deployment) -> None:
    """Mark ``folder`` as deployed, so that commands query the nodes directly instead of a supervisor."""
    atomic_write(folder.deployment_marker, json.dumps(deployment._asdict()).encode())


def require_private(directory: Path) -> None:
    """Raise `CommandError` if other users could replace the key, trust bundle or script in ``directory``."""
    status = directory.stat()
    if status.st_uid not in (0, os.getuid()) or status.st_mode & 0o022:
        raise CommandError(
            f"{directory} is writable by other users: run `chmod 700` on it, or choose a directory that you own"
        )


def _trust_bundle(config: ClusterConfig) -> bytes:
    """Return the CAs to trust. An old one is included only while a local node or a remote replica may need it."""
    authority = load_authority(config.folder)
    local = [leaf for leaf in list_leaves(config) if not leaf.remote]
    if (
        authority is None
        or config.folder.next_authority.exists()
        or any(member.is_replica for member in config.remote_members)
        or any(diagnose_leaf(leaf, authority.certificate) for leaf in local)
    ):
        return certificate_pem(*load_trusted(config.folder))
    return certificate_pem(authority.certificate)


def _start_script(config: ClusterConfig, member: Member) -> str:
    _, *arguments = node_command(config, ClusterFolder(Path()), member)
    # The operator of a bank that runs on its own host must approve corrections to the bank's own ledger.
    arguments += [] if member.node == GATEWAY else ["--approvals=state"]
    return f"""#!/bin/sh
# Runs {member.name} of the cluster {config.name} until it receives SIGTERM.
# Set PYTHON to an interpreter in which this project is installed, such as .venv/bin/python in a checkout where
# ./cluster has been run once. Any arguments are passed to the node, such as --ledger for a bank that
# keeps its own ledger. If a bank has lost its database, run `./start --recover [--backup FILE]` once, and do
# what its last line says. Paths are relative to this directory.
cd "$(dirname "$0")" && umask 077 && exec "${{PYTHON:-python3}}" {shlex.join(arguments)} "$@"
"""
