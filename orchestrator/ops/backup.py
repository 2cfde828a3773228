"""Takes a backup: a consistent snapshot of all files, in a folder that could itself be a cluster's.

In a running cluster the gateway takes a cut (`nodes.gateway.snapshots`). At the cut each node stops changing its
file and writes only to its log until the file is copied. So no bank's file has anything, posted or heard,
that the gateway's lacks, and vice versa. The files of a stopped cluster are consistent anyway.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import apsw

from interbank import ClientError, Outbox
from nodes.audit.checks import AuditReport
from nodes.storage.sqlite.database import fsync_directory
from nodes.storage.sqlite.reader import copy_stopped_database, make_writable
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.config.files import atomic_write
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.admin_client import connect_bank, connect_gateway
from orchestrator.ops.audit import audit_files, read_receipts
from orchestrator.ops.doctor import DISK_FULL
from orchestrator.output.errors import CommandError, errors_with_path, sigterm_as_ctrl_c
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.supervisor.control import is_responding
from orchestrator.supervisor.lock import cluster_read_lock

_TRIES = 3
_SHOWN = 5
_CHUNK_BYTES = 1024 * 1024


def take_backup(config: ClusterConfig, into: Path) -> AuditReport:
    """Create the folder ``into``, complete and audited, or nothing at all; return the audit report.

    Raises `CommandError`, `interbank.ClientError` while a node is unavailable, and
    `nodes.storage.sqlite.database.DatabaseError`.
    """
    _require_free(into)
    if config.remote_banks:
        raise CommandError(
            f"the books of {', '.join(config.remote_banks)} are on another host, and a backup needs all books:"
            " stop all nodes, then copy the cluster's folder here and the bank's folder there"
        )
    into.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    _require_room(config.folder, into.parent)
    # Under a unique name: another backup to the same place could clear a fixed one, and another user redirect it.
    with (
        sigterm_as_ctrl_c(),
        TemporaryDirectory(suffix=".part", prefix=f".{into.name}.", dir=into.parent) as beside,
    ):
        made = ClusterFolder(Path(beside, into.name), config.folder.config_name)
        report = _take(config, made)
        require_agreement(report, "no backup was made, since the copied files do not agree")
        _sync_folders(made.root)
        _require_free(into)
        made.root.replace(into)
        fsync_directory(into.parent)
    return report


def _require_free(into: Path) -> None:
    if into.exists() and (not into.is_dir() or any(into.iterdir())):
        raise CommandError(f"{into} already exists and is not empty: choose another folder")
    if into.is_mount():  # which nothing can replace
        raise CommandError(f"a disk is mounted at {into}: choose a new folder on it, such as {into / 'backup'}")


def _require_room(folder: ClusterFolder, parent: Path) -> None:
    """Refuse to fill a disk that nodes may write to: all payments would fail until the copy is gone."""
    needed = DISK_FULL
    for path in (*folder.state.glob("*.db"), *folder.state.glob("*.db-wal")):
        with suppress(FileNotFoundError):  # the outbox has a log only while a shell writes
            needed += path.stat().st_size
    free = shutil.disk_usage(parent).free
    if free < needed:
        raise CommandError(
            f"there is no room for a backup in {parent}, which has {free / 1024**2:,.0f} MiB free:"
            " delete old backups, or name a folder on another disk"
        )


def _take(config: ClusterConfig, made: ClusterFolder) -> AuditReport:
    """Copy everything and audit the copy; retry if it is inconsistent because a node restarted meanwhile."""
    folder = config.folder
    for _ in range(_TRIES):
        shutil.rmtree(made.root, ignore_errors=True)
        made.root.mkdir(mode=0o700)
        made.state.mkdir(mode=0o700)
        with cluster_read_lock(folder.state):
            is_up = is_responding(folder.control_socket)
            if folder.outbox.exists():
                # Copy the outbox first, so that every outcome in it is on record by the time of the cut.
                with make_writable(folder.outbox) as outbox:
                    Outbox(outbox).copy_to(made.outbox)
            copy = _copy_running if is_up else _copy_stopped
            copy(config, made)
            copy_settings(config, made)
        _forget_addresses(made.database(GATEWAY))
        report = audit_copy(made, config)
        if not (is_up and report.findings):
            break
    return report


def audit_copy(made: ClusterFolder, config: ClusterConfig) -> AuditReport:
    """Audit copied books, with the outbox beside them if there is one."""
    books = {name: made.database(name) for name in config.banks}
    return audit_files(made, books, read_receipts(made.outbox))


def _copy_stopped(config: ClusterConfig, made: ClusterFolder) -> None:
    for node in config.addresses:
        copy_stopped_database(config.folder.database(node), made.database(node))


def _copy_running(config: ClusterConfig, made: ClusterFolder) -> None:
    with ExitStack() as lines:
        gateway = lines.enter_context(connect_gateway(config))
        banks = [lines.enter_context(connect_bank(config, bank)) for bank in config.banks]
        for line in (gateway, *banks):
            lines.callback(_thaw, line.resume_checkpoints)
        cut = {bank.bank for bank in gateway.take_snapshot(pause_checkpoints=True).banks}
        if cut != config.banks.keys():
            raise CommandError(
                f"cluster.yaml has {', '.join(sorted(config.banks))}, but {', '.join(sorted(cut))} run:"
                " `cluster up` waits for banks that are starting, and says what else to do"
            )
        for node in config.addresses:
            copy_file(config.folder.database(node), made.database(node))


def _thaw(thaw_file: Callable[[], None]) -> None:
    # A node that does not answer has ended and thaws when it starts, or thaws by itself once its log is long.
    with suppress(ClientError):
        thaw_file()


def copy_settings(config: ClusterConfig, to: ClusterFolder) -> None:
    """Copy the files that people wrote, then the certificates with their keys; ``to`` has none yet."""
    source = config.folder
    atomic_write(to.config, source.config.read_bytes())
    users = find_users(config)
    if users:
        atomic_write(to.root / users, config.users.read_bytes())
    if source.has_certificates:
        beside = to.certs.with_name(".certs.part")
        shutil.rmtree(beside, ignore_errors=True)
        shutil.copytree(source.certs, beside, copy_function=lambda key, copy: copy_file(Path(key), Path(copy)))
        _sync_folders(beside)
        beside.replace(to.certs)


def find_users(config: ClusterConfig) -> Path | None:
    """Return the path of the users file within the cluster's folder; None if it is outside and so not saved."""
    users = Path(os.path.normpath(config.users))
    return users.relative_to(config.folder.root) if users.is_relative_to(config.folder.root) else None


def copy_file(source: Path, copy: Path) -> None:
    """Copy a file durably, readable only by its owner; ``copy`` must not exist."""
    descriptor = os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with errors_with_path(copy), os.fdopen(descriptor, "wb") as to, source.open("rb") as file:
        shutil.copyfileobj(file, to, _CHUNK_BYTES)
        to.flush()
        os.fsync(to.fileno())


def _sync_folders(root: Path) -> None:
    for path in (root, *root.rglob("*")):
        if path.is_dir():
            fsync_directory(path)


def require_agreement(report: AuditReport, said: str) -> None:
    """Raise `CommandError`, with ``said`` and the differences, if the copied files do not agree."""
    if report.findings:
        found = "; ".join(map(str, report.findings[:_SHOWN]))
        raise CommandError(f"{said}: {found}")


def _forget_addresses(gateway: Path) -> None:
    """Remove the addresses of the banks, which every bank reports again when it starts.

    A copy that is tried elsewhere would otherwise call the original banks.
    """
    connection = apsw.Connection(str(gateway))
    connection.execute("DELETE FROM bank")
    connection.close()
