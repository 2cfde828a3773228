"""Gets lost data back: `restore_backup` replaces all databases, and `recover_node` rebuilds one from the others.

Both need a stopped cluster, and keep the files that they replace.

A restore keeps the current configuration, users, passwords and certificates, so that it does not readmit a key
that was revoked or a user who was disabled after the backup. It also keeps the payments that are waiting in the
outbox. Only a folder that has no certificates, and so has never been started, gets everything from the backup.
"""

import asyncio
import json
import os
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any, NamedTuple

from interbank import Outbox, OutboxError, OutboxItem
from nodes.audit.checks import AuditReport
from nodes.common.platform import fsync_directory
from nodes.storage import database_at
from nodes.storage.interface import DatabaseError, SchemaVersionError, SessionChanges
from orchestrator.config.cluster_yaml import ClusterConfig, load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.users import ensure_accounts, read_users
from orchestrator.ops.audit import bank_databases
from orchestrator.ops.backup import audit_copy, copy_configuration, copy_file, relative_users_path, require_clean
from orchestrator.output.errors import CommandError, sigterm_as_ctrl_c
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.supervisor.lock import cluster_lock, is_held
from orchestrator.supervisor.process import module_command


class RestoreResult(NamedTuple):
    """The audit report of the backup, the folder with the replaced files, and what was restored."""

    report: AuditReport
    previous_files: Path
    includes_configuration: bool


@contextmanager
def _stopped(folder: ClusterFolder) -> Iterator[None]:
    """Require a stopped cluster, and keep it stopped. SIGTERM unwinds the block before the lock is released."""
    with sigterm_as_ctrl_c(), cluster_lock(folder.state):
        if is_held(folder.supervisor_lock):
            raise CommandError("the cluster is up: run `cluster down` first")
        yield


def restore_backup(folder: ClusterFolder, path: Path) -> RestoreResult:
    """Replace the databases in ``folder`` with those of the backup at ``path``.

    Raises `CommandError`, `DatabaseError`, and the errors of an invalid cluster.yaml or users file in the backup.
    """
    backup = ClusterFolder(path.resolve(), folder.config_name)
    if not (backup.config.is_file() and backup.database(GATEWAY).is_file()):
        raise CommandError(
            f"{path} is not a backup of a cluster: {backup.config_name} or state/gateway.db is missing"
        )
    config = load_config(backup.config)
    with _stopped(folder):
        for each in (backup, folder):
            _require_current_schema(each, config.banks)
        is_new = not folder.has_certificates
        if not is_new:
            _require_banks(folder, config)
        staging = ClusterFolder(folder.state / "restored", folder.config_name)
        try:
            _copy_databases(backup, staging)
            if is_new:
                config = _stage_configuration(config, staging)
            report = audit_copy(staging, config)
            require_clean(report, f"{path} was not restored, because its databases are inconsistent")
            asyncio.run(_prepare_databases(staging, config.banks, current=folder))
            _merge_outbox(staging.outbox, folder.outbox)
            previous = folder.state / f"before-restore-{time.time_ns()}"
            previous.mkdir(mode=0o700)
            _replace_databases(staging, folder, previous)
            if is_new:
                _replace_configuration(config, folder, previous)
            folder.restoring.unlink()
        finally:
            shutil.rmtree(staging.root, ignore_errors=True)
    return RestoreResult(report, previous, is_new)


def _require_current_schema(folder: ClusterFolder, banks: Iterable[str]) -> None:
    for node in (GATEWAY, *banks):
        try:
            database_at(folder.database(node)).check_schema()
        except SchemaVersionError:
            raise
        except DatabaseError:
            pass  # A missing or damaged database is what a restore replaces, and fails the audit of a backup.


def _require_banks(folder: ClusterFolder, config: ClusterConfig) -> None:
    if missing := sorted(config.banks.keys() - load_config(folder.config).banks.keys()):
        raise CommandError(
            f"{folder.config} lacks {', '.join(missing)}, whose databases are in the backup: add them to it"
        )


def _copy_databases(backup: ClusterFolder, staging: ClusterFolder) -> None:
    shutil.rmtree(staging.root, ignore_errors=True)
    staging.state.mkdir(mode=0o700, parents=True)
    for path in (*backup.state.glob("*.db"), *backup.state.glob("*.db-wal")):
        copy_file(path, staging.state / path.name)


async def _prepare_databases(staging: ClusterFolder, banks: Iterable[str], current: ClusterFolder) -> None:
    """End all sessions, take over the current passwords if they are readable, and leave each database in one file.

    A backup has neither sessions nor WAL files, but a copy of the folder of killed nodes has both.
    """
    for bank in banks:
        await (await database_at(staging.database(bank)).open_bank(bank)).close()
    async with await database_at(staging.database(GATEWAY)).open_gateway() as store:
        changes = SessionChanges(ended=[session.token_id for session in await store.sessions()])
        with suppress(DatabaseError), database_at(current.database(GATEWAY)).read_gateway() as records:
            overrides = {**dict.fromkeys(await store.password_overrides()), **records.password_overrides}
            changes = SessionChanges(ended=changes.ended, overrides=overrides)
        await store.commit_sessions(changes)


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


def _replace_databases(staging: ClusterFolder, folder: ClusterFolder, previous: Path) -> None:
    """Replace each file atomically.

    An interruption loses no file. It leaves ``folder.restoring``, which blocks `up` until the restore is repeated.
    """
    new = {path.name: path for path in sorted(staging.state.glob("*.db"))}
    old = {path.name: path for path in (*folder.state.glob("*.db-wal"), *folder.state.glob("*.db"))}
    for name, path in old.items():
        os.link(path, previous / name)
    fsync_directory(previous)
    folder.restoring.touch()
    fsync_directory(folder.state)
    # The old WAL files go first, or SQLite would apply them to the new databases.
    for name in old.keys() - new.keys():
        old[name].unlink()
    for name, path in new.items():
        path.replace(folder.state / name)
    fsync_directory(folder.state)


def recover_node(
    config: ClusterConfig, node: str, bank_files: Mapping[str, Path], *, actor: str, reason: str, dry_run: bool
) -> dict[str, Any]:
    """Rebuild the database of ``node``, and return the result that `nodes.recovery` prints for it.

    ``bank_files`` are databases copied from remote banks. The recovery runs the nodes' own code, so it runs in a
    process of its own, as a node does. Raises `CommandError`.
    """
    folder = config.folder
    command = [*module_command("nodes.recovery"), node, f"--gateway={folder.database(GATEWAY)}"]
    command += [f"--by={actor}", f"--reason={reason}", *(["--dry-run"] if dry_run else [])]
    with _stopped(folder):
        if node == GATEWAY:
            banks = bank_databases(config, bank_files)
        else:
            # Recovering a bank needs no other bank's database, so those of remote banks may be missing.
            banks = {bank: folder.database(bank) for bank in config.banks} | dict(bank_files)
            ensure_accounts(config)
            command.append(f"--accounts={folder.accounts(node)}")
        for bank, path in banks.items():
            command += ["--bank", bank, str(path)]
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
