"""Gets lost data back: `restore_backup` replaces all databases, and `recover_node` rebuilds one from the others.

Both need a stopped cluster, and keep the data that they replace.

A restore keeps the current configuration and certificates, and repeats the later changes of users, so that it does
not readmit a key that was revoked or a user who was disabled after the backup. It also keeps the payments that are
waiting in the outbox. Only a folder that has never been started gets everything from the backup.
"""

import asyncio
import json
import os
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from interbank import Outbox, OutboxError, OutboxItem
from nodes.audit.checks import AuditReport
from nodes.common.location import Location, PostgresLocation
from nodes.common.platform import fsync_directory
from nodes.core.hash_chain import ChainPage
from nodes.core.ledger import LedgerChanges
from nodes.core.outbox import detach
from nodes.core.records import RegistryRecords
from nodes.core.registry import check_users
from nodes.recovery.access import RestoredAccess, restore_access
from nodes.recovery.checkout import restore_checkout
from nodes.recovery.logs import GatewayLogs
from nodes.storage import database_at
from nodes.storage.copy import copy_node, read_node
from nodes.storage.interface import Database, DatabaseError, DatabaseInUse, SchemaVersionError, SessionChanges
from nodes.storage.webhooks import copy_webhooks
from orchestrator.config.cluster_yaml import SUPERVISED, ClusterConfig, load_config
from orchestrator.config.lock import cluster_lock, is_held
from orchestrator.config.paths import API, ClusterFolder
from orchestrator.config.users import read_users
from orchestrator.ops.audit import bank_databases
from orchestrator.ops.backup import audit_copy, copy_configuration, copy_file, relative_users_path, require_clean
from orchestrator.output.errors import CommandError, sigterm_as_ctrl_c
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.supervisor import postgres
from orchestrator.supervisor.process import module_command


class RestoreResult(NamedTuple):
    """The audit report of the backup, the folder with the replaced files, and what was restored."""

    report: AuditReport
    previous_files: Path
    includes_configuration: bool
    previous_databases: dict[str, str]
    """Where the replaced contents of PostgreSQL databases are kept, by node."""
    access: RestoredAccess


@contextmanager
def stopped(folder: ClusterFolder) -> Iterator[None]:
    """Require a stopped cluster, and keep it stopped. SIGTERM unwinds the block before the lock is released."""
    with sigterm_as_ctrl_c(), cluster_lock(folder.state):
        if is_held(folder.supervisor_lock):
            raise CommandError("the cluster is up: run `cluster down` first")
        yield


def restore_backup(folder: ClusterFolder, path: Path, actor: str) -> RestoreResult:
    """Replace the databases in ``folder`` with those of the backup at ``path``.

    Raises `CommandError`, `DatabaseError`, and the errors of an invalid cluster.yaml or users file in the backup.
    """
    backup = ClusterFolder(path.resolve(), folder.config_name)
    if not (backup.config.is_file() and backup.database(GATEWAY).is_file()):
        raise CommandError(
            f"{path} is not a backup of a cluster: {backup.config_name} or state/gateway.db is missing"
        )
    config = load_config(backup.config)
    with stopped(folder), ExitStack() as server:
        for each in (backup, folder):
            _require_current_schema(each, config.banks)
        is_new = not folder.has_certificates
        gateway: Location | None = folder.database(GATEWAY)
        if not is_new:
            current = load_config(folder.config)
            _require_banks(current, config)
            if current.deployment and any(node.database == SUPERVISED for node in current.stores.values()):
                raise CommandError(
                    "`database: supervised` is a container of the deployment, which a restore cannot reach: write"
                    f" the URL of a PostgreSQL server into {folder.config}, then restore and export again"
                )
            server.enter_context(postgres.running(current))
            # A file here is from before the export, and so older than the backup.
            gateway = None if current.deployment and not current.gateway.database else current.database(GATEWAY)
        staging = ClusterFolder(folder.state / "restored", folder.config_name)
        try:
            _copy_databases(backup, staging)
            if is_new:
                config = _stage_configuration(config, staging)
                _require_empty_servers(config, folder, backup)
            report = audit_copy(staging, config)
            require_clean(report, f"{path} was not restored, because its databases are inconsistent")
            asyncio.run(_prepare_databases(staging, config.banks))
            access = asyncio.run(_restore_access(staging, gateway, folder, actor, is_new=is_new))
            _merge_outbox(staging.outbox, folder.outbox)
            previous = folder.state / f"before-restore-{time.time_ns()}"
            previous.mkdir(mode=0o700)
            if is_new:
                _block_start(folder)
                _replace_configuration(config, folder, previous)
                current = load_config(folder.config)
                server.enter_context(postgres.running(current))
            previous_databases = _replace_postgres_databases(staging, current)
            _replace_databases(staging, folder, previous)
            folder.restoring.unlink()
        finally:
            shutil.rmtree(staging.root, ignore_errors=True)
    return RestoreResult(report, previous, is_new, previous_databases, access)


def _require_current_schema(folder: ClusterFolder, banks: Iterable[str]) -> None:
    for node in (GATEWAY, API, *banks):
        try:
            database_at(folder.database(node)).check_schema()
        except SchemaVersionError:
            raise
        except DatabaseError:
            pass  # A missing or damaged database is what a restore replaces, and fails the audit of a backup.


def _require_banks(current: ClusterConfig, saved: ClusterConfig) -> None:
    if missing := sorted(saved.banks.keys() - current.banks.keys()):
        raise CommandError(
            f"{current.folder.config} lacks {', '.join(missing)}, whose databases are in the backup:"
            " add them to it"
        )


def _require_empty_servers(saved: ClusterConfig, folder: ClusterFolder, backup: ClusterFolder) -> None:
    """Keep a restore in a new folder, such as a rehearsal, from undoing the payments of the original cluster."""
    for node in (name for name, settings in saved.stores.items() if settings.database not in ("", SUPERVISED)):
        database = database_at(saved.database(node, folder))
        database.check(node)
        if database.exists():
            raise CommandError(
                f"{database} still has the data of {node}, which may be newer than the backup: name an empty"
                f" database in {backup.config}, or keep this one and copy the backup's files except state/ here"
            )


def _copy_databases(backup: ClusterFolder, staging: ClusterFolder) -> None:
    shutil.rmtree(staging.root, ignore_errors=True)
    staging.state.mkdir(mode=0o700, parents=True)
    for path in (*backup.state.glob("*.db"), *backup.state.glob("*.db-wal")):
        copy_file(path, staging.state / path.name)


async def _prepare_databases(staging: ClusterFolder, banks: Iterable[str]) -> None:
    """End all sessions, stop the banks with their own ledgers, and leave each database in one file.

    A backup needs none of this, but a copy of the folder of killed nodes does.
    """
    if staging.database(API).exists():
        webhooks = database_at(staging.database(API))
        with webhooks.staging() as scratch:  # No audit covers this store, but a copy reads every row.
            await copy_webhooks(webhooks, scratch)
    for bank in banks:
        async with await database_at(staging.database(bank)).open_bank(bank) as ledger:
            if stored := await ledger.outbox():
                await ledger.commit(LedgerChanges(outbox=detach(stored)), ChainPage())
    async with await database_at(staging.database(GATEWAY)).open_gateway() as store:
        await store.commit_sessions(SessionChanges(ended=[session.token_id for session in await store.sessions()]))


async def _restore_access(
    staging: ClusterFolder, current: Location | None, folder: ClusterFolder, actor: str, *, is_new: bool
) -> RestoredAccess:
    """Repeat the later revocations, and the later changes of users, which an intact database also has."""
    replaced = RegistryRecords()
    if current is not None:
        with suppress(DatabaseError), database_at(current).read_gateway() as records:
            if not any(check_users(records.registry.changes, records.registry.users)):
                replaced = records.registry
    async with await database_at(staging.database(GATEWAY)).open_gateway() as store:
        last, (changes, _) = (await store.chain_head()).last_sequence, await store.registry.changes()
        decided_at_us = [each.decided_at_us for each in await store.read_decisions(last - 1, last)]
        copied_at_us = max([0, *decided_at_us, *(each.at_us for each in changes)])
        logs = GatewayLogs(_log_folders(folder))
        await restore_checkout(store, logs, with_requests=False)
        return await restore_access(store, logs, actor, copied_at_us, replaced, has_old_file=is_new)


def _log_folders(folder: ClusterFolder) -> list[Path]:
    """Return the folders with the logs of the gateway and of its replicas."""
    return [path for path in (folder.logs, *sorted(folder.logs.glob(f"{GATEWAY}-*"))) if path.is_dir()]


async def _open_and_close(database: Database, bank: str) -> None:
    await (await database.open_bank(bank)).close()


def _stage_configuration(config: ClusterConfig, staging: ClusterFolder) -> ClusterConfig:
    """Copy the backup's configuration, and validate the copy.

    The backup chooses the path of its users file. Unless that file is validated, it could overwrite a program.
    """
    copy_configuration(config, staging)
    staged = load_config(staging.config)
    if relative_users_path(staged):
        read_users(staged)
    return staged


def _replace_configuration(staged: ClusterConfig, folder: ClusterFolder, previous: Path) -> None:
    # Copies instead of hard links, because the state folder may be on another disk.
    copy_file(folder.config, previous / folder.config_name)
    users = relative_users_path(staged)
    if users and (folder.root / users).exists():
        copy_file(folder.root / users, previous / users.name)
    copy_configuration(staged, folder)


def _merge_outbox(staged: Path, current: Path) -> None:
    """Stage the current outbox without the payments that ended after the backup, which the ledgers will lack.

    The backup's own outbox is used only if the current one is lost: its waiting payments may have been canceled.
    """
    if not current.exists():
        return
    ended_before = _final_keys(Outbox(staged).all_items())
    try:
        ended_now = _final_keys(Outbox(current).all_items())
    except OutboxError:
        return
    staged.unlink(missing_ok=True)
    Outbox(current).copy_to(staged, without=ended_now - ended_before)


def _final_keys(items: Iterable[OutboxItem]) -> set[tuple[str, str]]:
    return {(item.user, item.request.payment_id) for item in items if item.state.is_final}


def _block_start(folder: ClusterFolder) -> None:
    """Make `up` refuse to start until a restore has completed."""
    folder.restoring.touch()
    fsync_directory(folder.state)


def _replace_postgres_databases(staging: ClusterFolder, config: ClusterConfig) -> dict[str, str]:
    """Move the staged files of nodes on PostgreSQL into their databases. None changes until all are loaded."""
    with ExitStack() as stack:
        loaded: dict[str, tuple[Database, Database]] = {}
        for node in (name for name, settings in config.stores.items() if settings.database):
            target, source = database_at(config.database(node)), database_at(staging.database(node))
            _require_replaceable(target, node)
            loaded[node] = target, stack.enter_context(target.staging())
            if node == API:  # If the backup has no such file, this creates an empty one.
                asyncio.run(copy_webhooks(source, loaded[node][1]))
            else:
                if not source.exists():  # The bank is newer than the backup, and starts with an empty ledger.
                    asyncio.run(_open_and_close(source, node))
                with read_node(source, node) as records:
                    asyncio.run(copy_node(records, loaded[node][1], ZoneInfo(config.time_zone)))
            staging.database(node).unlink()
        if loaded:
            _block_start(config.folder)
        return {node: kept for node, (target, staged) in loaded.items() if (kept := target.replace_with(staged))}


def _require_replaceable(database: Database, node: str) -> None:
    database.check(node)
    if node == API:
        database.require_free_lease()
        return
    try:
        with read_node(database, node):
            pass
    except DatabaseInUse:  # A replica on another host is running.
        raise
    except DatabaseError:
        pass  # An empty or damaged database is what a restore replaces.


def _replace_databases(staging: ClusterFolder, folder: ClusterFolder, previous: Path) -> None:
    """Replace each file atomically.

    An interruption loses no file. It leaves ``folder.restoring``, which blocks `up` until the restore is repeated.
    """
    new = {path.name: path for path in sorted(staging.state.glob("*.db"))}
    old = {path.name: path for path in (*folder.state.glob("*.db-wal"), *folder.state.glob("*.db"))}
    for name, path in old.items():
        os.link(path, previous / name)
    fsync_directory(previous)
    _block_start(folder)
    # The old WAL files go first, or SQLite would apply them to the new databases.
    for name in old.keys() - new.keys():
        old[name].unlink()
    for name, path in new.items():
        path.replace(folder.state / name)
    fsync_directory(folder.state)


def recover_node(  # noqa: PLR0913 - one for each option
    config: ClusterConfig,
    node: str,
    bank_files: Mapping[str, Path],
    *,
    actor: str,
    reason: str,
    dry_run: bool,
    own_ledger: bool | None = None,
) -> dict[str, Any]:
    """Rebuild the database of ``node``, and return the result that `nodes.recovery` prints for it.

    ``bank_files`` are databases copied from remote banks. The recovery runs the nodes' own code, so it runs in a
    process of its own, as a node does. Raises `CommandError`.
    """
    folder = config.folder
    command = [
        *module_command("nodes.recovery"),
        node,
        f"--cluster-id={folder.read_cluster_id()}",
        f"--scratch={folder.state}",
        f"--time-zone={config.time_zone}",
    ]
    command += [f"--by={actor}", f"--reason={reason}", *(["--dry-run"] if dry_run else [])]
    command += [] if own_ledger is None else ["--own-ledger" if own_ledger else "--built-in-ledger"]
    with stopped(folder), postgres.running(config):
        if node == GATEWAY:
            banks = bank_databases(config, bank_files)
            command += [f"--logs={path}" for path in _log_folders(folder)]
        else:
            # Recovering a bank needs no other bank's database, so those of remote banks may be missing.
            banks = {bank: bank_files.get(bank) or config.database(bank) for bank in config.banks}
        for name, location in {GATEWAY: config.database(GATEWAY), **banks}.items():
            command += ["--gateway"] if name == GATEWAY else ["--bank", name]
            command.append(location.url if isinstance(location, PostgresLocation) else str(location))
            if isinstance(location, PostgresLocation):
                command += ["--password-file", name, str(location.password_file)] if location.password_file else []
                command += ["--require-standby", name] if location.require_standby else []
        with Popen(command, stdout=PIPE, stderr=PIPE, text=True) as process:  # noqa: S603 - our own program
            try:
                stdout, stderr = process.communicate()
            finally:
                process.kill()  # If interrupted, it must release the databases before the cluster can start.
                process.wait()
    if process.returncode:
        raise CommandError(stderr.strip().partition("Error: ")[2] or "the recovery exited unexpectedly")
    result: dict[str, Any] = json.loads(stdout)
    return result
