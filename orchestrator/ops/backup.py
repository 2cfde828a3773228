"""Takes a backup: a cluster folder with a consistent copy of the databases, configuration and keys.

In a running cluster, every node pauses its WAL checkpoints at a consistent snapshot. Its database file then stays
unchanged while it is copied, and new commits go to the WAL. The files of a stopped cluster are consistent as they
are. Every backup is audited before it gets its name.
"""

import os
import shutil
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from interbank import ClientError, Outbox
from nodes.audit.checks import AuditReport
from nodes.audit.reconcile import summarize_findings
from nodes.common.platform import fsync
from nodes.storage.sqlite.database import fsync_directory
from nodes.storage.sqlite.reader import copy_stopped_database, writable_copy
from nodes.storage.sqlite.swap import clear_bank_addresses
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.config.files import atomic_write
from orchestrator.config.paths import README, ClusterFolder
from orchestrator.ops.admin_client import AdminClient, connect_bank, connect_gateway
from orchestrator.ops.audit import audit_files, read_receipts
from orchestrator.ops.doctor import DISK_FULL
from orchestrator.output.errors import CommandError, errors_with_path, sigterm_as_ctrl_c
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.supervisor.control import is_responding
from orchestrator.supervisor.lock import cluster_read_lock

_ATTEMPTS = 3
_CHUNK_BYTES = 1024 * 1024


def take_backup(config: ClusterConfig, target: Path) -> AuditReport:
    """Create the folder ``target`` atomically, and return the audit report of its contents.

    Raises `CommandError`, `nodes.storage.sqlite.database.DatabaseError`, and `interbank.ClientError` while a node
    is unavailable.
    """
    _require_unused(target)
    if config.remote_banks:
        raise CommandError(
            f"the databases of {', '.join(config.remote_banks)} are on another host, but a backup needs them:"
            " stop all nodes, then copy the cluster's folder here and the bank's folder there"
        )
    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    _require_disk_space(config.folder, target.parent)
    # The name is random, so that neither a concurrent backup nor another user's symlink can interfere.
    with (
        sigterm_as_ctrl_c(),
        TemporaryDirectory(suffix=".part", prefix=f".{target.name}.", dir=target.parent) as temporary,
    ):
        staging = ClusterFolder(Path(temporary, target.name), config.folder.config_name)
        report = _copy_and_audit(config, staging)
        require_clean(report, "no backup was made, because the copied databases are inconsistent")
        _fsync_tree(staging.root)
        staging.root.replace(target)
        fsync_directory(target.parent)
    return report


def _require_unused(target: Path) -> None:
    if target.exists() and (not target.is_dir() or any(target.iterdir())):
        raise CommandError(f"{target} already exists and is not empty: choose another folder")
    if target.is_mount():  # A rename cannot replace a mount point.
        raise CommandError(
            f"a disk is mounted at {target}: choose a new folder on it, such as {target / 'backup'}"
        )


def _require_disk_space(folder: ClusterFolder, parent: Path) -> None:
    """Refuse to fill a disk, because the nodes may be writing to the same one."""
    needed = DISK_FULL
    for path in (*folder.state.glob("*.db"), *folder.state.glob("*.db-wal")):
        with suppress(FileNotFoundError):  # The outbox has a WAL only while a shell writes to it.
            needed += path.stat().st_size
    free = shutil.disk_usage(parent).free
    if free < needed:
        raise CommandError(
            f"there is not enough space for a backup in {parent}, which has {free / 1024**2:,.0f} MiB free:"
            " delete old backups, or choose a folder on another disk"
        )


def _copy_and_audit(config: ClusterConfig, staging: ClusterFolder) -> AuditReport:
    """Retry an inconsistent copy of a running cluster: a node that restarts resumes its checkpoints."""
    folder = config.folder
    for _ in range(_ATTEMPTS):
        shutil.rmtree(staging.root, ignore_errors=True)
        staging.root.mkdir(mode=0o700)
        staging.state.mkdir(mode=0o700)
        with cluster_read_lock(folder.state):
            is_running = is_responding(folder.control_socket)
            if folder.outbox.exists():
                # The outbox is copied first, so that the snapshot contains every outcome in it.
                with writable_copy(folder.outbox) as outbox:
                    Outbox(outbox).copy_to(staging.outbox)
            if is_running:
                _copy_running(config, staging)
            else:
                for node in config.addresses:
                    copy_stopped_database(node, folder.database(node), staging.database(node))
            copy_configuration(config, staging)
        clear_bank_addresses(staging.database(GATEWAY))
        report = audit_copy(staging, config)
        if not (is_running and report.findings):
            break
    return report


def _copy_running(config: ClusterConfig, staging: ClusterFolder) -> None:
    with ExitStack() as stack:
        gateway = stack.enter_context(connect_gateway(config))
        banks = [stack.enter_context(connect_bank(config, bank)) for bank in config.banks]
        for node in (gateway, *banks):
            stack.callback(_resume_checkpoints, node)
        running = {bank.bank for bank in gateway.take_snapshot(pause_checkpoints=True).banks}
        if running != config.banks.keys():
            raise CommandError(
                f"cluster.yaml has the banks {', '.join(sorted(config.banks))}, but the running ones are"
                f" {', '.join(sorted(running))}: run `cluster up` first"
            )
        for name in config.addresses:
            copy_file(config.folder.database(name), staging.database(name))


def _resume_checkpoints(node: AdminClient) -> None:
    # A node that misses this call resumes by itself, when it restarts or its WAL grows too long.
    with suppress(ClientError):
        node.resume_checkpoints()


# -- shared with restore --------------------------------------------------------


def audit_copy(copy: ClusterFolder, config: ClusterConfig) -> AuditReport:
    """Audit the databases in ``copy``, and its outbox if it has one."""
    return audit_files(copy, {name: copy.database(name) for name in config.banks}, read_receipts(copy.outbox))


def require_clean(report: AuditReport, message: str) -> None:
    """Raise `CommandError` with ``message`` and the first findings, if the report has any."""
    if report.findings:
        raise CommandError(f"{message}: {summarize_findings(report.findings)}")


def copy_configuration(config: ClusterConfig, target: ClusterFolder) -> None:
    """Copy cluster.yaml, the users file and, last, the certificates and keys. ``target`` must have no keys yet."""
    source = config.folder
    atomic_write(target.config, source.config.read_bytes())
    if users := relative_users_path(config):
        atomic_write(target.root / users, config.users.read_bytes())
    if source.has_certificates:
        _copy_certificates(source.certs, target.certs.resolve())


def _copy_certificates(source: Path, target: Path) -> None:
    """Fill ``target`` atomically. It may exist with a README, as in a checkout, and keeps that."""
    partial = target.with_name(".certs.part")
    shutil.rmtree(partial, ignore_errors=True)
    shutil.copytree(
        source,
        partial,
        ignore=shutil.ignore_patterns(README),
        copy_function=lambda file, copy: copy_file(Path(file), Path(copy)),
    )
    _fsync_tree(partial)
    with suppress(FileNotFoundError):
        (target / README).rename(partial / README)
    partial.replace(target)


def relative_users_path(config: ClusterConfig) -> Path | None:
    """Return the path of the users file within the cluster's folder. None if it is outside, and not backed up."""
    users = Path(os.path.normpath(config.users))
    return users.relative_to(config.folder.root) if users.is_relative_to(config.folder.root) else None


def copy_file(source: Path, target: Path) -> None:
    """Copy a file durably to ``target``, which must not exist. Only its owner can read the copy."""
    descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with errors_with_path(target), os.fdopen(descriptor, "wb") as copy, source.open("rb") as file:
        shutil.copyfileobj(file, copy, _CHUNK_BYTES)
        copy.flush()
        fsync(copy.fileno())


def _fsync_tree(root: Path) -> None:
    for path in (root, *root.rglob("*")):
        if path.is_dir():
            fsync_directory(path)
