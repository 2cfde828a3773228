"""Takes a backup: a cluster directory with a consistent copy of the databases, configuration and keys.

A backup reads the records in the same way as an audit, either from a snapshot of the running nodes or from the
databases of stopped nodes. A full backup writes the records into new SQLite files, even if the nodes use
PostgreSQL. An incremental backup writes only the records added since the previous backup (see
`nodes.storage.increment`), and never modifies the previous backup.

Every backup is written under a temporary name. It is renamed only after it has passed an audit and its manifest
(see `orchestrator.recovery.manifest`) has been written.
"""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import nullcontext, suppress
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from zoneinfo import ZoneInfo

import msgspec
from msgspec.structs import replace

from interbank import ClientError, Unavailable
from nodes.audit.checkpoint import AuditCheckpoint
from nodes.audit.checks import AuditReport, audit
from nodes.audit.reconcile import summarize_findings
from nodes.common.location import Location
from nodes.common.platform import fsync, fsync_directory
from nodes.common.progress import Progress
from nodes.core.records import BankRecords, GatewayRecords
from nodes.storage import database_at
from nodes.storage.copy import copy_node
from nodes.storage.errors import DatabaseError, SchemaVersionError
from nodes.storage.increment import read_bank_increments, read_gateway_increments, write_increment
from nodes.storage.interface import Database
from nodes.storage.webhooks import DumpPage, copy_webhooks, load_webhooks
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.config.files import atomic_write
from orchestrator.config.lock import cluster_read_lock
from orchestrator.config.paths import API, README, ClusterFolder
from orchestrator.ops.admin_client import connect_gateway, load_operator_tls
from orchestrator.ops.api_client import request_api
from orchestrator.ops.audit import (
    CheckpointMismatch,
    audit_files,
    bank_databases,
    open_outbox,
    read_receipts,
    read_running,
    read_stopped,
)
from orchestrator.ops.doctor import DISK_FULL
from orchestrator.output.errors import CommandError, errors_with_path, sigterm_as_ctrl_c
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.recovery.manifest import Backup, write_manifest
from orchestrator.supervisor import postgres
from orchestrator.supervisor.control import is_responding

_INCONSISTENT = "no backup was made, because the databases are inconsistent"
_ATTEMPTS = 3
_PAGE_TIMEOUT_S = 30.0
_CHUNK_BYTES = 1024 * 1024
_RECORD_BYTES = 200
"""A generous estimate of a compressed decision or journal entry, with its share of the hash chain."""


def take_backup(config: ClusterConfig, target: Path, previous: Backup | None = None) -> AuditReport:
    """Create a backup in the directory ``target`` atomically, and return the audit report of its contents.

    If ``previous`` is given, the new backup is an incremental backup based on it. Raises `CommandError`,
    `nodes.storage.errors.DatabaseError`, or `interbank.ClientError` if a node is unavailable.
    """
    _require_unused(target)
    since = previous.read_checkpoint() if previous else None
    with suppress(OSError):
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not (target.parent.is_dir() and os.access(target.parent, os.W_OK)):
        raise CommandError(
            f"cannot write a backup into {target.parent}: choose a directory that this user can write to"
        )
    # The name is random, so that neither a concurrent backup nor another user's symlink can interfere.
    with (
        sigterm_as_ctrl_c(),
        TemporaryDirectory(suffix=".part", prefix=f".{target.name}.", dir=target.parent) as temporary,
    ):
        staging = ClusterFolder(Path(temporary, target.name), config.folder.config_name)
        # A bank that reconnects during the snapshot of a running cluster can cause a spurious finding.
        for _ in range(_ATTEMPTS):
            shutil.rmtree(staging.root, ignore_errors=True)
            try:
                report = _copy_cluster(config, staging, since, target.parent) or audit_copy(staging, config)
            except CheckpointMismatch as error:
                raise CommandError(
                    "no backup was made, because the history of this cluster does not match the previous backup"
                    f" {previous and previous.path}: {error}. To continue, take a full backup by omitting --since"
                ) from error
            if not (report.findings and _is_running(config)):
                break
        require_clean(report, _INCONSISTENT)
        write_manifest(staging, report, previous, target)
        _fsync_tree(staging.root)
        staging.root.replace(target)
        fsync_directory(target.parent)
    return report


def announce_backup(config: ClusterConfig) -> None:
    """Notify a running gateway that a backup has completed, so that monitoring can track the backup's age."""
    if _is_running(config):
        # The backup is good even if the gateway has just gone down.
        with suppress(ClientError), connect_gateway(config) as gateway:
            gateway.record_backup()


def require_supported_schemas(locations: Iterable[Location]) -> None:
    """Raise `SchemaVersionError` if a database belongs to an unsupported release. This changes nothing."""
    for location in locations:
        try:
            database_at(location).check_schema()
        except SchemaVersionError:
            raise
        except DatabaseError:
            pass  # A missing or damaged database is what a restore replaces, and fails the audit of a backup.


def _is_running(config: ClusterConfig) -> bool:
    return bool(config.deployment) or is_responding(config.folder.control_socket)


def _require_unused(target: Path) -> None:
    if target.exists() and (not target.is_dir() or any(target.iterdir())):
        raise CommandError(f"{target} already exists and is not empty: choose another directory")
    if target.is_mount():  # A rename cannot replace a mount point.
        raise CommandError(
            f"a backup cannot replace the mount point {target}: choose a new directory inside it, such as"
            f" {target / 'backup'}"
        )


def _measure_databases(folder: ClusterFolder) -> int:
    size_bytes = 0
    for path in (*folder.state.glob("*.db"), *folder.state.glob("*.db-wal")):
        with suppress(FileNotFoundError):  # The outbox has a WAL only while a shell writes to it.
            size_bytes += path.stat().st_size
    return size_bytes


def _require_disk_space(parent: Path, size_bytes: int) -> None:
    """Refuse to fill a disk, because the nodes may be writing to the same one."""
    free = shutil.disk_usage(parent).free
    if free < DISK_FULL + size_bytes:
        raise CommandError(
            f"there is not enough space for a backup in {parent}, which has {free / 1024**2:,.0f} MiB free:"
            " delete old backups, or choose a directory on another disk"
        )


def _copy_cluster(
    config: ClusterConfig, staging: ClusterFolder, since: AuditCheckpoint | None, parent: Path
) -> AuditReport | None:
    """Fill ``staging``. Also audit an incremental backup, because that needs the cluster's older records."""
    folder, report = config.folder, None
    _require_disk_space(parent, 0 if since else _measure_databases(folder))
    staging.root.mkdir(mode=0o700)
    staging.state.mkdir(mode=0o700)
    with cluster_read_lock(folder.state), nullcontext() if config.deployment else postgres.running(config):
        if not _is_running(config):  # Opening the outbox would migrate it, even if the backup is then refused.
            require_supported_schemas([config.database(GATEWAY)])
        if folder.outbox.exists():
            # The outbox is copied first, so that the snapshot contains every outcome in it.
            with open_outbox(folder.outbox) as outbox:
                outbox.copy_to(staging.outbox)
        # The webhooks are also copied first, so that the snapshot contains the event at every delivery cursor.
        _copy_webhooks(config, database_at(staging.database(API)))
        if _is_running(config):
            source = read_running(config, since, include_passwords=True)
        elif config.remote_banks:
            raise CommandError(
                f"the databases of {', '.join(config.remote_banks)} are on another host, so a backup needs a"
                " running cluster: run `cluster up` first"
            )
        else:
            source = read_stopped(config.database(GATEWAY), bank_databases(config, {}), since)
        with source as (gateway, banks):
            if (running := sorted(bank.name for bank in banks)) != sorted(config.banks):
                raise CommandError(
                    f"cluster.yaml lists the banks {', '.join(sorted(config.banks))}, but the running banks are"
                    f" {', '.join(running)}: run `cluster up` first"
                )
            if since:
                _require_disk_space(parent, (gateway.count + sum(bank.count for bank in banks)) * _RECORD_BYTES)
            _copy_records(gateway, banks, staging, ZoneInfo(config.time_zone), since)
            if since:
                report = _audit_increments(staging, gateway, since)
        if config.deployment and config.deployment.is_operator_copy:
            atomic_write(staging.config, folder.config.read_bytes())
        else:
            copy_configuration(config, staging)
    return report


def _copy_webhooks(config: ClusterConfig, target: Database) -> None:
    if not config.deployment:
        # The API's database file may still exist after `api:` has been removed from cluster.yaml.
        source = database_at(config.database(API) if config.api else config.folder.database(API))
        if source.exists():
            asyncio.run(copy_webhooks(source, target))
    elif config.api:  # only a deployed API itself can reach its store
        try:
            asyncio.run(load_webhooks(_fetch_webhooks(config), target))
        except Unavailable as error:
            message = f"no backup was made, because the webhook endpoints cannot be read: {error.message}"
            raise CommandError(f"{message}; see `cluster status`") from error


async def _fetch_webhooks(config: ClusterConfig) -> AsyncIterator[DumpPage]:
    """Yield the pages of `nodes.http_api.backup`. Raises `Unavailable` unless all have arrived."""
    tls, decoder = load_operator_tls(config.folder), msgspec.json.Decoder(DumpPage | str | None)
    async with request_api(config, tls, "GET", "/operator/webhooks", _PAGE_TIMEOUT_S) as response:
        if not response.is_success:
            raise Unavailable(f"the HTTP API refused the operator's certificate (HTTP {response.status_code})")
        unparsed = b""
        async for chunk in response.aiter_bytes():  # aiter_lines would also split at U+2028 within a string
            *lines, unparsed = (unparsed + chunk).split(b"\n")
            for page in map(decoder.decode, lines):
                if page is None:
                    return
                if isinstance(page, str):
                    raise Unavailable(page)
                yield page
    raise Unavailable("the API's response is incomplete")


def _copy_records(
    gateway: GatewayRecords,
    banks: Sequence[BankRecords],
    staging: ClusterFolder,
    time_zone: ZoneInfo,
    since: AuditCheckpoint | None,
) -> None:
    nodes: dict[str, GatewayRecords | BankRecords] = {GATEWAY: gateway, **{bank.name: bank for bank in banks}}
    # A copy of a damaged file would look intact, but it might be missing records.
    if any(records.file_errors for records in nodes.values()):
        require_clean(audit(gateway, banks, since=since), _INCONSISTENT)
    for node, records in nodes.items():
        try:
            if since:
                write_increment(records, staging.increment(node))
            else:
                asyncio.run(copy_node(records, database_at(staging.database(node)), time_zone))
        except Exception as error:
            # A store rejects some tampered records, such as a second decision on a payment. An audit names them.
            require_clean(audit(gateway, banks, since=since), _INCONSISTENT)
            message = f"no backup was made, because the records of {node} cannot be written: {error}"
            raise CommandError(message) from error


def _audit_increments(staging: ClusterFolder, source: GatewayRecords, since: AuditCheckpoint) -> AuditReport:
    """Audit what was written. The originals of its follow-ups are looked up at the gateway."""
    gateway = read_gateway_increments([staging.increment(GATEWAY)], since.heads[GATEWAY])
    banks = [read_bank_increments([staging.increment(name)], since.heads[name]) for name in sorted(since.ledgers)]
    return audit(replace(gateway, find_earlier=source.find_earlier), banks, read_receipts(staging.outbox), since)


# -- shared with restore --------------------------------------------------------


def audit_copy(copy: ClusterFolder, config: ClusterConfig) -> AuditReport:
    """Audit the databases in ``copy``, and its outbox if it has one."""
    banks = {name: copy.database(name) for name in config.banks}
    return audit_files(copy.database(GATEWAY), banks, read_receipts(copy.outbox))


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
    """Return the path of the users file relative to the cluster's directory.

    Returns None if the file is outside that directory, in which case backups do not include it.
    """
    users = Path(os.path.normpath(config.users))
    return users.relative_to(config.folder.root) if users.is_relative_to(config.folder.root) else None


def copy_file(source: Path, target: Path, progress: Progress | None = None) -> str:
    """Copy a file durably to ``target``, which must not exist, and return the SHA-256 of the copied data.

    The copy is readable only by its owner. ``progress`` is advanced by the number of bytes copied.
    """
    digest = sha256()
    descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with errors_with_path(target), os.fdopen(descriptor, "wb") as copy, source.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            digest.update(chunk)
            copy.write(chunk)
            if progress:
                progress.advance(len(chunk))
        copy.flush()
        fsync(copy.fileno())
    return digest.hexdigest()


def _fsync_tree(root: Path) -> None:
    for path in (root, *root.rglob("*")):
        if path.is_dir():
            fsync_directory(path)
