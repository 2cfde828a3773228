"""Restores lost data, either from a backup or from the other nodes.

`restore_backup` replaces all databases with a backup. `recover_node` rebuilds one node's database from the other
nodes. Both require a stopped cluster, and both keep a copy of the data that they replace.

A restore keeps the current configuration and certificates. It also reapplies the changes made to users since the
backup, so that a key that was revoked or a user who was disabled does not regain access (see
`orchestrator.recovery.access`). Payments that are waiting in the outbox are kept too. The configuration and
certificates are taken from the backup only if the cluster in the target directory has never been started.
"""

import asyncio
import json
import os
import re
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from msgspec import Struct, msgpack

from interbank import Outbox, OutboxError, OutboxItem
from nodes.common.errors import ConfigError
from nodes.common.location import Location, PostgresLocation
from nodes.common.platform import fsync_directory
from nodes.common.progress import Progress
from nodes.core.hash_chain import ChainHead, ChainPage
from nodes.core.ledger import LedgerChanges
from nodes.core.models import Kind
from nodes.core.outbox import detach
from nodes.core.records import GatewayRecords, LogPosition
from nodes.core.registry import DeclaredUser, check_users
from nodes.storage import STORE_FAILURES, database_at
from nodes.storage.commit_log import LogDamaged
from nodes.storage.copy import copy_node, read_node
from nodes.storage.errors import DatabaseError, DatabaseInUse, NotInChain
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import with_serial
from nodes.storage.increment import read_bank_increments, read_gateway_increments
from nodes.storage.interface import Database, GatewayStore
from nodes.storage.webhooks import copy_webhooks
from orchestrator.config.cluster_yaml import SUPERVISED, ClusterConfig, load_config
from orchestrator.config.files import atomic_write
from orchestrator.config.lock import cluster_lock, is_held
from orchestrator.config.paths import API, MANIFEST, ClusterFolder
from orchestrator.config.users import read_users
from orchestrator.ops.audit import Contents, bank_databases
from orchestrator.output.errors import CommandError, sigterm_as_ctrl_c
from orchestrator.pki.hmac_keys import read_hmac_key
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.recovery.access import (
    AccessChoice,
    LaterChanges,
    UncertainAccess,
    carry_over,
    prepare_new_timeline,
    review_uncertain_access,
)
from orchestrator.recovery.backup import (
    audit_copy,
    copy_configuration,
    copy_file,
    relative_users_path,
    require_clean,
    require_supported_schemas,
)
from orchestrator.recovery.manifest import Backup, find_chain, verify_file, verify_keys
from orchestrator.recovery.replay import (
    Heads,
    describe_position,
    examine_earlier_logs,
    examine_logs,
    next_timeline,
)
from orchestrator.recovery.rules import RecoveryError
from orchestrator.supervisor import postgres
from orchestrator.supervisor.process import module_command

_STDERR = 2
_WITH_CONFIGURATION = b"with the configuration\n"
"""Written to `ClusterFolder.restoring`, to tell a repeated restore that it must restore the configuration too."""


class RestoredAccess(Struct):
    """The changes made since the backup that a restore has reapplied, and those that it could not reapply."""

    changed: int
    """The number of users whose later changes were reapplied."""
    endings: int
    """The number of reapplied mandate revocations, and of cancellations and expiries of payment requests."""
    reopened_accounts: list[str]
    """The accounts that were frozen or closed after the backup, and are open again."""
    without_password: list[str]
    uncertain: UncertainAccess | None


class RestoreResult(NamedTuple):
    """The result of a restore: the backup's contents, what was restored, and where the replaced data is kept."""

    contents: Contents
    chain: Sequence[Path]
    """The backups whose checksums were verified, oldest first. Empty if the backup was audited instead."""
    previous_files: Path
    includes_configuration: bool
    previous_databases: dict[str, str]
    """Where the replaced contents of PostgreSQL databases are kept, by node."""
    access: RestoredAccess
    unrestored_banks: Mapping[str, str]
    """The error for each bank whose records could not be stored. `recover_node` must rebuild these ledgers."""


class _RestoreOrder(NamedTuple):
    actor: str
    choice: AccessChoice | None
    declared: Sequence[DeclaredUser]
    """The users of the users.json that the next start applies."""
    is_file_old: bool
    """Whether that users.json comes from the backup."""


@contextmanager
def stopped(folder: ClusterFolder) -> Iterator[None]:
    """Require that the cluster is stopped, and prevent it from starting until the block exits.

    SIGTERM is treated like Ctrl-C, so the block can clean up before the lock is released.
    """
    with sigterm_as_ctrl_c(), cluster_lock(folder.state):
        if is_held(folder.supervisor_lock):
            raise CommandError("the cluster is up: run `cluster down` first")
        yield


def restore_backup(
    folder: ClusterFolder, path: Path, actor: str, choice: AccessChoice | None = None
) -> RestoreResult:
    """Replace the databases in ``folder`` with the full or incremental backup at ``path``.

    ``choice`` decides how to treat access that may have been revoked since the backup. It is required if part of
    the history since the backup is unknown. Raises `CommandError` or `DatabaseError`, or a configuration error if
    the backup contains an invalid cluster.yaml or users file.
    """
    backup = ClusterFolder(path.resolve(), folder.config_name)
    chain = find_chain(backup.root) if (backup.root / MANIFEST).exists() else []
    if not (backup.config.is_file() and (chain or backup.database(GATEWAY).is_file())):
        raise CommandError(
            f"{path} is not a backup of a cluster: {backup.config_name}, {MANIFEST} or state/gateway.db is"
            " missing; if this directory contains several backups, specify one of them"
        )
    config = load_config(backup.config)
    with stopped(folder), ExitStack() as server:
        for each in (ClusterFolder(chain[0].path) if chain else backup, folder):
            require_supported_schemas(map(each.database, (GATEWAY, API, *config.banks)))
        is_new = not folder.has_certificates
        includes_configuration = is_new or (
            folder.restoring.exists() and folder.restoring.read_bytes() == _WITH_CONFIGURATION
        )
        gateway: Location | None = folder.database(GATEWAY)
        if not is_new:
            current = load_config(folder.config)
            _require_banks(current, config)
            if current.deployment and any(node.database == SUPERVISED for node in current.stores.values()):
                raise CommandError(
                    "in a deployment, `database: supervised` runs in a container that a restore cannot reach:"
                    f" set `database` in {folder.config} to the URL of a PostgreSQL server, then restore and"
                    " export again"
                )
            server.enter_context(postgres.running(current))
            require_supported_schemas(
                current.database(name) for name, node in current.stores.items() if node.database
            )
            # A file here is from before the export, and so older than the backup.
            gateway = None if current.deployment and not current.gateway.database else current.database(GATEWAY)
        staging = ClusterFolder(folder.state / "restored", folder.config_name)
        try:
            _clear(staging)
            if is_new:
                config = _stage_configuration(config, staging, chain[-1] if chain else None)
                _require_empty_servers(config, folder, backup)
            unrestored = _stage_chain(chain, staging, config) if chain else {}
            contents = chain[-1].manifest.contents if chain else _stage_unverified(backup, staging, config)
            asyncio.run(_prepare_databases(staging, config.banks))
            settings = config if is_new else current
            heads, declared = (
                Heads(settings.commit_logs(folder), read_hmac_key(folder, folder.commit_log_key)),
                _read_declared(settings),
            )
            order = _RestoreOrder(actor, choice, declared, includes_configuration)
            try:
                access = asyncio.run(_restore_access(staging, gateway, heads, order))
            except (RecoveryError, LogDamaged) as error:
                raise CommandError(str(error)) from error
            _merge_outbox(staging.outbox, folder.outbox)
            previous = folder.state / f"before-restore-{time.time_ns()}"
            previous.mkdir(mode=0o700)
            if is_new:
                atomic_write(folder.restoring, _WITH_CONFIGURATION)
                _replace_configuration(config, folder, previous)
                current = load_config(folder.config)
                server.enter_context(postgres.running(current))
            previous_databases = _replace_postgres_databases(staging, current)
            _replace_databases(staging, folder, previous)
            folder.restoring.unlink()
        finally:
            shutil.rmtree(staging.root, ignore_errors=True)
    verified = [link.path for link in chain]
    return RestoreResult(
        contents, verified, previous, includes_configuration, previous_databases, access, unrestored
    )


def _require_banks(current: ClusterConfig, saved: ClusterConfig) -> None:
    if missing := sorted(saved.banks.keys() - current.banks.keys()):
        raise CommandError(
            f"the backup contains databases for {', '.join(missing)}, which {current.folder.config} does not"
            " list: add the missing banks to that file"
        )


def _require_empty_servers(saved: ClusterConfig, folder: ClusterFolder, backup: ClusterFolder) -> None:
    """Prevent a restore in a new directory, such as a rehearsal, from overwriting the original's databases."""
    for node in (name for name, settings in saved.stores.items() if settings.database not in ("", SUPERVISED)):
        database = database_at(saved.database(node, folder))
        database.check(node)
        if database.exists():
            raise CommandError(
                f"{database} still contains the data of {node}, which may be newer than the backup: specify an"
                f" empty database in {backup.config}, or keep the existing database and copy all of the backup's"
                " files except state/ into this directory"
            )


def _clear(staging: ClusterFolder) -> None:
    shutil.rmtree(staging.root, ignore_errors=True)
    staging.state.mkdir(mode=0o700, parents=True)


def _stage_unverified(backup: ClusterFolder, staging: ClusterFolder, config: ClusterConfig) -> Contents:
    """Copy and audit a directory that has no manifest, such as the directory of a stopped cluster."""
    paths = [*backup.state.glob("*.db"), *backup.state.glob("*.db-wal")]
    with Progress("copying the backup", sum(path.stat().st_size for path in paths)) as progress:
        for path in paths:
            copy_file(path, staging.state / path.name, progress)
    report = audit_copy(staging, config)
    require_clean(report, f"{backup.root} was not restored, because its databases are inconsistent")
    return Contents.of(report)


def _stage_chain(chain: Sequence[Backup], staging: ClusterFolder, config: ClusterConfig) -> dict[str, str]:
    """Copy the databases of the full backup, and add the records of the incremental backups to them.

    Every file has passed an audit, so its checksum is enough. The copies are verified, not the originals.
    Returns `RestoreResult.unrestored_banks`.
    """
    full, last = chain[0], chain[-1]
    if last.manifest.heads.keys() != {GATEWAY, *config.banks}:
        banks = ", ".join(sorted(last.manifest.heads.keys() - {GATEWAY}))
        raise CommandError(
            f"the backup contains the banks {banks}, but {config.folder.config} lists different banks: correct"
            " that file"
        )
    copies = [(full, staging.database(node)) for node in full.manifest.heads]
    parts = [ClusterFolder(staging.root / f"increment-{number}") for number in range(1, len(chain))]
    for backup, part in zip(chain[1:], parts, strict=True):
        part.state.mkdir(mode=0o700, parents=True)
        copies += [(backup, part.increment(node)) for node in full.manifest.heads]
    # Every backup has the whole stores of the API and of the shell, so only those of the last one are needed.
    copies += [
        (last, path) for path in (staging.database(API), staging.outbox) if path.name in last.manifest.files
    ]
    _copy_verified(copies)
    unrestored = {}
    for node, start in full.manifest.heads.items() if parts else ():
        read = read_gateway_increments if node == GATEWAY else read_bank_increments
        records = read([part.increment(node) for part in parts], start)
        try:
            asyncio.run(copy_node(records, database_at(staging.database(node)), ZoneInfo(config.time_zone)))
        except (OSError, DatabaseError, *STORE_FAILURES):
            raise
        except Exception as error:
            if node == GATEWAY:
                raise CommandError(
                    f"the gateway's records cannot be stored: {error}; restore an earlier backup"
                ) from error
            # A dishonest bank can report a record that passes an incremental audit, but violates a constraint
            # together with an older one. That must not make the backups of all other nodes useless.
            unrestored[node] = str(error)
            staging.database(node).unlink()
    return unrestored


def _copy_verified(copies: Sequence[tuple[Backup, Path]]) -> None:
    """Create each file from the one with the same name in a backup."""
    sources = [ClusterFolder(backup.path).state / copy.name for backup, copy in copies]
    for source, (backup, _) in zip(sources, copies, strict=True):
        if not (source.is_file() and source.name in backup.manifest.files):
            raise CommandError(f"{source} is missing: restore another copy of this backup, or an earlier backup")
    with Progress("checking and copying the backup", sum(path.stat().st_size for path in sources)) as progress:
        for source, (backup, copy) in zip(sources, copies, strict=True):
            verify_file(backup, source.name, copy_file(source, copy, progress))


async def _prepare_databases(staging: ClusterFolder, banks: Iterable[str]) -> None:
    """Stop the banks with their own ledgers, and leave each database in one file.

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


def _read_declared(config: ClusterConfig) -> tuple[DeclaredUser, ...]:
    """Return the users of users.json. A file that is missing or invalid cannot be applied, so it declares none."""
    with suppress(ConfigError):
        return read_users(config)
    return ()


async def _restore_access(
    staging: ClusterFolder, replaced: Location | None, heads: Heads, order: _RestoreOrder
) -> RestoredAccess:
    """Reapply the revocations made since the backup, and start a new timeline. Raises `RecoveryError`."""
    actor, choice, declared, is_file_old = order
    async with await database_at(staging.database(GATEWAY)).open_gateway() as store:
        backup, later = await store.tables.position(), LaterChanges(store)
        position, cause = await _read_later_changes(store, later, replaced, heads)
        changed = await carry_over(store, later, actor, declared if is_file_old else None)
        uncertain = await review_uncertain_access(store, cause, choice, actor, declared) if cause else None
        without_password = await prepare_new_timeline(store)
        await store.commit(with_serial(GatewayChanges(), next_timeline(heads, backup, position), 0))
    reopened = sorted(account for account, kind in later.statuses.items() if kind is not Kind.UNFREEZE)
    return RestoredAccess(changed, later.endings, reopened, without_password, uncertain)


async def _read_later_changes(
    store: GatewayStore, later: LaterChanges, replaced: Location | None, heads: Heads
) -> tuple[LogPosition, str]:
    """Read the replaced database and the commit logs into ``later``.

    Returns the position of that database, and why neither source is known to be complete, or an empty string.
    A source belongs to this cluster if it shares the first or the last entry of the backup's hash chain. It can be
    complete only if it has the last entry: an earlier restore may have dropped a mandate with its revocation.
    Such a source is read only from that entry on, because its earlier history is that of the backup.
    """
    backup = await store.chain_head()
    shared = {backup, await store.chain_entry(1) or backup}
    before = shared | {entry for entry in heads.entries if await store.tables.has_entry(entry)}

    def explain_doubt(end: LogPosition, known: set[ChainHead], *, is_database: bool = False) -> str:
        if backup not in known:
            return (
                "the known history does not include the backup, so the backup is either newer or from an"
                " abandoned timeline"
            )
        return heads.explain_doubt(end, known, is_database=is_database)

    position, doubt, notes = LogPosition(), "", [f"The backup ends at {describe_position(backup)}."]
    if replaced is not None:
        # A damaged row can hold values of any type. The database then does not count as a complete source.
        damage = suppress(DatabaseError, AttributeError, TypeError, ValueError)
        with damage, _read_after(database_at(replaced), backup) as records:
            if not any(check_users(records.registry.changes, records.registry.users)):
                is_intact = await later.read_database(records)
                known = (heads.entries | shared).intersection(records.chain.entries())
                known |= before if records.chain.start else set()
                if is_intact and known & shared:
                    position = records.position
                    if not (doubt := explain_doubt(position, known, is_database=True)):
                        return position, ""
                    notes.append(f"The current database ends at {describe_position(position.head)}.")
    logs = examine_logs(heads, LogPosition(head=backup))
    if not any(log.continues for log in logs):
        logs = examine_logs(heads)
    for log in logs:
        if log.continues:
            await later.read_log(log)
            if not (doubt := explain_doubt(log.end, log.known)) and not position.is_after(log.end):
                return position, ""
            notes.append(log.describe())
        elif log.problem:
            notes.append(f"The commit log in {log.folder} is not used: {log.problem}.")
        else:
            notes.append(f"The commit log in {log.folder} is not used: it shares no history with the backup.")
    notes += [] if logs else [heads.describe_missing_logs()]
    for log in examine_earlier_logs(heads, LogPosition(head=backup)):
        await later.read_log(log)
        notes.append(f"The changes from the abandoned timeline {log.end.timeline} are reapplied. {log.describe()}")
    return position, "\n".join(
        [
            *notes,
            "There may be later changes that are not known, because"
            f" {doubt or 'nothing shows where the history ends'}.",
        ]
    )


@contextmanager
def _read_after(gateway: Database, backup: ChainHead) -> Iterator[GatewayRecords]:
    """Read the records that follow the last entry of a backup, or all of them if the chain lacks that entry."""
    with ExitStack() as stack:
        try:
            records = stack.enter_context(gateway.read_gateway(backup))
        except NotInChain:
            records = stack.enter_context(gateway.read_gateway())
        yield records


async def _open_and_close(database: Database, bank: str) -> None:
    await (await database.open_bank(bank)).close()


def _stage_configuration(config: ClusterConfig, staging: ClusterFolder, verified: Backup | None) -> ClusterConfig:
    """Copy the backup's configuration, and validate the copy.

    The backup chooses the path of its users file. Unless that file is validated, it could overwrite a program.
    """
    copy_configuration(config, staging)
    if verified:
        verify_keys(verified, staging)
    staged = load_config(staging.config)
    if staged.second_approver is False:
        # Applying this line would turn off a second approver that has been required since. Without the line,
        # the restored database decides.
        text = re.sub(rb"(?m)^(?=[\"']?second_approver\b)", b"# ", staging.config.read_bytes())
        atomic_write(staging.config, text)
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
    choice: AccessChoice | None = None,
) -> dict[str, Any]:
    """Rebuild the database of ``node``, and return the JSON result that `orchestrator.recovery` prints.

    ``bank_files`` contains the paths of databases copied from remote banks. Recovery uses the nodes' own code, so
    it runs in a separate process, as a node does. Raises `CommandError` if the recovery fails.
    """
    folder = config.folder
    command = [
        *module_command("orchestrator.recovery"),
        node,
        f"--cluster-id={folder.read_cluster_id()}",
        f"--time-zone={config.time_zone}",
    ]
    command += [f"--by={actor}", f"--reason={reason}", *(["--dry-run"] if dry_run else [])]
    command += [] if own_ledger is None else ["--own-ledger" if own_ledger else "--built-in-ledger"]
    declared = b""
    with stopped(folder), postgres.running(config):
        if node == GATEWAY:
            banks = bank_databases(config, bank_files)
            for log in config.commit_logs():
                command += ["--commit-log", str(log.folder), str(log.logs)]
            command += [
                f"--key={folder.commit_log_key}",
                "--declared-users=-",
                *([f"--uncertain-access={choice}"] if choice else []),
            ]
            declared = msgpack.encode(_read_declared(config))
        else:
            # Recovering a bank needs no other bank's database, so those of remote banks may be missing.
            banks = {bank: bank_files.get(bank) or config.database(bank) for bank in config.banks}
        for name, location in {GATEWAY: config.database(GATEWAY), **banks}.items():
            command += ["--gateway"] if name == GATEWAY else ["--bank", name]
            command.append(location.url if isinstance(location, PostgresLocation) else str(location))
            if isinstance(location, PostgresLocation):
                command += ["--password-file", name, str(location.password_file)] if location.password_file else []
                command += ["--require-standby", name] if location.require_standby else []
        # This pipe is the lifeline: the recovery process exits when the write end closes, even if this command is
        # killed.
        read_end, write_end = os.pipe()
        with (
            os.fdopen(read_end, "rb") as lifeline,
            os.fdopen(write_end, "wb"),
            os.fdopen(os.dup(_STDERR), "wb") as progress,
            # The process reports errors on its own stderr, and progress on a duplicate of this command's stderr.
            Popen(  # noqa: S603 - our own program
                [*command, f"--lifeline-fd={lifeline.fileno()}", f"--progress-fd={progress.fileno()}"],
                stdin=PIPE,
                stdout=PIPE,
                stderr=PIPE,
                pass_fds=[lifeline.fileno(), progress.fileno()],
            ) as process,
        ):
            try:
                stdout, stderr = process.communicate(declared)
            finally:
                process.kill()  # If interrupted, it must release the databases before the cluster can start.
                process.wait()
    if process.returncode:
        raise CommandError(
            stderr.decode(errors="replace").strip().removeprefix("Error: ") or "the recovery exited unexpectedly"
        )
    result: dict[str, Any] = json.loads(stdout)
    return result
