"""Returns a stopped cluster to a backup on purpose, which discards every later payment.

A restore keeps the current configuration and certificates. It also reapplies the changes made to users since the
backup, so that a key that was revoked or a user who was disabled does not regain access (see
`orchestrator.recovery.access`). Payments that are waiting in the outbox are kept too.

Everything is prepared in a staging directory. The cluster changes only after the operator has confirmed the
`RestorePlan`, and the replaced databases are kept.
"""

import asyncio
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from zoneinfo import ZoneInfo

from msgspec import Struct
from msgspec.structs import replace

from interbank import Outbox, OutboxError, OutboxItem
from nodes.bank.roll_forward import RolledLedger, roll_forward
from nodes.common.clock import clock
from nodes.common.errors import ConfigError
from nodes.common.location import Location
from nodes.common.platform import fsync_directory
from nodes.core.hash_chain import ChainHead, ChainPage
from nodes.core.ledger import LedgerChanges
from nodes.core.models import Kind
from nodes.core.outbox import detach
from nodes.core.records import GatewayRecords, LogPosition
from nodes.core.registry import DeclaredUser, check_users
from nodes.core.replay import RecoveryError
from nodes.recovery.bank_history import BankHistory
from nodes.storage import database_at
from nodes.storage.commit_log import HeadFile, LogDamaged
from nodes.storage.copy import copy_node, read_node
from nodes.storage.errors import DatabaseError, DatabaseInUse, NotInChain
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import with_serial
from nodes.storage.interface import Database, GatewayStore
from nodes.storage.webhooks import copy_webhooks
from orchestrator.config.cluster_yaml import SUPERVISED, ClusterConfig, load_config
from orchestrator.config.lock import cluster_lock, is_held
from orchestrator.config.paths import API, ClusterFolder
from orchestrator.config.users import read_users
from orchestrator.ops.audit import Contents
from orchestrator.output.errors import CommandError, sigterm_as_ctrl_c
from orchestrator.output.formats import pluralize
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.recovery.access import (
    AccessChoice,
    LaterChanges,
    UncertainAccess,
    carry_over,
    keep_retired,
    list_operators,
    prepare_new_timeline,
    review_uncertain_access,
)
from orchestrator.recovery.backup import (
    BEFORE_RESTORE,
    audit_copy,
    create_ledger,
    require_clean,
    require_supported_schemas,
)
from orchestrator.recovery.configuration import Filled, fill_directory
from orchestrator.recovery.copies import read_checkpoint
from orchestrator.recovery.gateway import record_ledger
from orchestrator.recovery.keys import find_keys, review_revocations
from orchestrator.recovery.manifest import OUTBOX, Backup, open_backup
from orchestrator.recovery.replay import (
    Heads,
    describe_position,
    examine_earlier_logs,
    examine_logs,
    next_timeline,
)
from orchestrator.supervisor import postgres
from orchestrator.supervisor.preflight import refuse_foreign_commit_logs


class RestorePlan(NamedTuple):
    """What the operator must know before a restore changes anything."""

    payments: int
    """The number of committed payments, captures, charges and refunds that are known to follow the backup."""
    is_complete: bool
    """Whether the whole history since the backup is known. Otherwise, ``payments`` is a lower bound."""
    operators: Sequence[str] | None = None
    """The operators of the restored cluster, if they may come from unauthenticated files."""
    returning_banks: Sequence[str] = ()
    """The banks that were retired after the backup, but that cluster.yaml lists as members."""

    def describe(self) -> str:
        """Return the plan as a few lines of text."""
        count = pluralize(self.payments, "payment")
        if not self.is_complete:
            count = f"at least {count}" if self.payments else "an unknown number of payments"
        text = (
            f"This restore discards {count} and any other transactions made after the backup.\n"
            "To keep them, run `cluster recover` instead."
        )
        for bank in self.returning_banks:
            text += (
                f"\n{bank} was retired after the backup, and returns with it: run `cluster retire {bank}` again."
            )
        if self.operators is not None:
            text += (
                "\nThe backup has passed a full audit, but unauthenticated files may be forged. Check that you"
                f" know all of these operators: {', '.join(self.operators) or 'none'}."
            )
        return text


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

    backup: Backup
    contents: Contents
    plan: RestorePlan
    access: RestoredAccess
    configuration: Filled
    previous_files: Path
    previous_databases: dict[str, str]
    """Where the replaced contents of PostgreSQL databases are kept, by node."""


@contextmanager
def stopped(folder: ClusterFolder, advice: str = "run `cluster down` first") -> Iterator[None]:
    """Require that the cluster is stopped, and prevent it from starting until the block exits.

    SIGTERM is treated like Ctrl-C, so the block can clean up before the lock is released.
    """
    with sigterm_as_ctrl_c(), cluster_lock(folder.state):
        if is_held(folder.supervisor_lock):
            raise CommandError(f"the cluster is up: {advice}")
        yield


def restore_backup(  # noqa: PLR0913 - one for each option
    folder: ClusterFolder,
    path: Path,
    actor: str,
    choice: AccessChoice | None = None,
    *,
    keys_file: Path | None = None,
    unauthenticated: bool = False,
    confirm: Callable[[RestorePlan], None] = lambda _: None,
) -> RestoreResult:
    """Replace the databases in ``folder`` with the backup at ``path``, unless ``confirm`` raises an exception.

    ``choice`` decides how to treat access that may have been revoked since the backup. It is required if part of
    the history since the backup is unknown. Raises `CommandError` or `DatabaseError`, or a configuration error if
    the backup contains an invalid cluster.yaml or users file.
    """
    keys = find_keys(folder, keys_file)
    backup = open_backup(path, keys.backup, keys.cluster_id, unauthenticated=unauthenticated)
    staging = ClusterFolder(folder.state / "restored", folder.config_name)

    def fill(into: ClusterFolder | None) -> Filled:
        return fill_directory(folder, backup, keys, unauthenticated=unauthenticated, into=into)

    with stopped(folder), ExitStack() as stack:
        require_supported_schemas(map(folder.database, (API, *backup.nodes)))
        shutil.rmtree(staging.root, ignore_errors=True)
        stack.callback(shutil.rmtree, staging.root, ignore_errors=True)
        staging.state.mkdir(mode=0o700, parents=True)
        is_new, staged = not folder.ca_certificate.exists(), fill(staging)
        _require_banks(staged.config, backup)
        refuse_foreign_commit_logs(staged.config, folder)
        replaced = folder.database(GATEWAY) if is_new else _reach_databases(load_config(folder.config), stack)
        contents = _stage_databases(backup, staging, needs_audit=unauthenticated)
        heads = Heads(staged.config.commit_logs(folder), keys.commit_log, unauthenticated=unauthenticated)
        notes = review_revocations(staged.config.folder, keys, heads, is_accepted=choice is not None)
        try:
            rolled, refused = asyncio.run(_roll_absent(backup, staging, staged.config))
            plan, access, position = asyncio.run(
                _restore_access(staging, replaced, heads, staged, actor, choice, rolled=rolled)
            )
        except (RecoveryError, LogDamaged) as error:
            raise CommandError(str(error)) from error
        if contents.absent:
            since = None if unauthenticated else read_checkpoint(backup, backup.nodes)
            report = audit_copy(staging, backup.nodes, since, refused)
            require_clean(report, f"{backup.path} was not restored, because a rebuilt ledger is inconsistent")
            contents = replace(Contents.of(report), decisions=contents.decisions)
        for bank, ledger in rolled.items():
            notes.append(
                f"The backup could not read {bank}, so its ledger was rebuilt from the gateway's decisions."
            )
            notes += [] if ledger.has_own_ledger else ledger.next_steps(bank)
        for bank, cause in refused.items():
            notes.append(f"{bank} keeps an older ledger, because its ledger cannot be rebuilt: {cause}.")
        confirm(plan)

        _merge_outbox(staging.outbox, folder.outbox)
        filled = fill(None)
        filled.notes.extend(notes)
        if is_new:
            stack.enter_context(postgres.running(filled.config))
        previous_databases = _replace_postgres_databases(staging, filled.config)
        previous_files = _replace_databases(staging, folder)
        _abandon_timeline(filled.config, position)
        folder.restoring.unlink()
    return RestoreResult(backup, contents, plan, access, filled, previous_files, previous_databases)


# -- staging --------------------------------------------------------------------


def _require_banks(config: ClusterConfig, backup: Backup) -> None:
    if missing := [node for node in backup.nodes if node not in (*config.nodes, *config.retired_banks)]:
        raise CommandError(
            f"the backup contains databases for {', '.join(missing)}, which {config.folder.config_name} does not"
            " list: add the missing banks to that file"
        )


def _reach_databases(config: ClusterConfig, stack: ExitStack) -> Location | None:
    """Start the supervised server, if any. Return the gateway's current database, unless it is out of reach."""
    if config.deployment and any(node.database == SUPERVISED for node in config.stores.values()):
        raise CommandError(
            "in a deployment, `database: supervised` runs in a container that a restore cannot reach: set"
            f" `database` in {config.folder.config} to the URL of a PostgreSQL server, then restore and export"
            " again"
        )
    stack.enter_context(postgres.running(config))
    require_supported_schemas(config.database(name) for name, node in config.stores.items() if node.database)
    # A file here is from before the export, and so older than the backup.
    return None if config.deployment and not config.gateway.database else config.database(GATEWAY)


def _stage_databases(backup: Backup, staging: ClusterFolder, *, needs_audit: bool) -> Contents:
    backup.copy_databases(filter(backup.has_database, (*backup.nodes, API, OUTBOX)), staging)
    require_supported_schemas(map(staging.database, (API, *backup.nodes)))
    if not needs_audit:
        return backup.manifest.contents
    report = audit_copy(staging, backup.nodes, None, backup.manifest.contents.absent)
    require_clean(report, f"{backup.path} was not restored, because its databases are inconsistent")
    asyncio.run(_prepare_databases(staging, set(backup.nodes) - {GATEWAY}))
    return Contents.of(report)


async def _roll_absent(
    backup: Backup, staging: ClusterFolder, config: ClusterConfig
) -> tuple[dict[str, RolledLedger], dict[str, str]]:
    """Roll forward the ledgers that the backup could not read, except those of banks that had never connected.

    Also returns the cause for each ledger that cannot be rebuilt. A bank can bring that about by voting for an
    overdraft, so it must not stop the restore. The bank keeps its older copy, which the handshake refuses.
    """
    rolled, refused = {}, {}
    for bank in sorted(backup.manifest.contents.absent.keys() & config.banks.keys()):
        try:
            async with (
                await database_at(staging.database(GATEWAY)).open_gateway() as gateway,
                await database_at(staging.database(bank)).open_bank(bank) as ledger,
            ):
                if await gateway.newest_checkpoint(bank) or await gateway.newest_committed(bank):
                    history = BankHistory(gateway, bank, backup.read_checkpoint())
                    rolled[bank] = await roll_forward(ledger, history, True if config.banks[bank].ledger else None)
        except RecoveryError as error:
            refused[bank] = str(error)
            staging.database(bank).unlink()
            backup.copy_databases([bank], staging)
    return rolled, refused


async def _prepare_databases(staging: ClusterFolder, banks: Iterable[str]) -> None:
    """Stop the banks with their own ledgers, and leave each database in one file.

    A backup needs none of this, but a copy of the folder of killed nodes does.
    """
    if staging.database(API).exists():
        webhooks = database_at(staging.database(API))
        webhooks.check_pages()
        with webhooks.staging() as scratch:  # No audit covers this store, but a copy reads every row.
            await copy_webhooks(webhooks, scratch)
    for bank in banks:
        async with await database_at(staging.database(bank)).open_bank(bank) as ledger:
            if stored := await ledger.outbox():
                await ledger.commit(LedgerChanges(outbox=detach(stored)), ChainPage())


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


# -- the history after the backup -----------------------------------------------


def read_declared(config: ClusterConfig) -> tuple[DeclaredUser, ...]:
    """Return the users of users.json. A file that is missing or invalid cannot be applied, so it declares none."""
    with suppress(ConfigError):
        return read_users(config)
    return ()


async def _restore_access(  # noqa: PLR0913 - the parts of one restore
    staging: ClusterFolder,
    replaced: Location | None,
    heads: Heads,
    staged: Filled,
    actor: str,
    choice: AccessChoice | None,
    *,
    rolled: Mapping[str, RolledLedger],
) -> tuple[RestorePlan, RestoredAccess, LogPosition]:
    """Reapply the revocations made since the backup, and start a new timeline at the returned position."""
    declared = read_declared(staged.config)
    async with await database_at(staging.database(GATEWAY)).open_gateway() as store:
        backup = await store.tables.position()
        later = LaterChanges(store, backup.head.last_sequence)
        position, payments, cause = await _read_later_changes(store, later, replaced, heads)
        plan, uncertain = RestorePlan(payments, is_complete=not cause), None
        changed = await carry_over(store, later, actor, declared if staged.is_users_file_old else None)
        await keep_retired(store, staged.config.retired_banks, actor)
        retired = later.settings.retired if later.settings else ()
        plan = plan._replace(returning_banks=[bank for bank in retired if bank in staged.config.banks])
        if cause:
            cause = cause if choice else f"{plan.describe()}\n{cause}"
            uncertain = await review_uncertain_access(store, cause, choice, actor, declared)
        if heads.admits_unauthenticated:
            plan = plan._replace(operators=await list_operators(store, declared))
        for bank, ledger in rolled.items():
            await record_ledger(store, bank, ledger.head, actor, "the bank was absent from the restored backup")
        without_password = await prepare_new_timeline(store, actor)
        await store.commit(with_serial(GatewayChanges(), next_timeline(heads, backup, position), 0))
        start = await store.tables.position()
    reopened = sorted(account for account, kind in later.statuses.items() if kind is not Kind.UNFREEZE)
    return plan, RestoredAccess(changed, later.endings, reopened, without_password, uncertain), start


async def _read_later_changes(
    store: GatewayStore, later: LaterChanges, replaced: Location | None, heads: Heads
) -> tuple[LogPosition, int, str]:
    """Read the replaced database and the commit logs into ``later``.

    Returns the position of that database, the number of later payments, and why neither source is known to be
    complete, or an empty string.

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
    payments = 0
    if replaced is not None:
        # A damaged row can hold values of any type. The database then does not count as a complete source.
        damage = suppress(DatabaseError, AttributeError, TypeError, ValueError)
        with damage, _read_after(database_at(replaced), backup) as records:
            if not any(check_users(records.registry.changes, records.registry.users)):
                is_intact = await later.read_database(records)
                known = (heads.entries | shared).intersection(records.chain.entries())
                known |= before if records.chain.start else set()
                if is_intact and known & shared:
                    position, payments = records.position, later.payments if backup in known else 0
                    if not (doubt := explain_doubt(position, known, is_database=True)):
                        return position, payments, ""
                    notes.append(f"The current database ends at {describe_position(position.head)}.")
    logs = examine_logs(heads, LogPosition(head=backup))
    if not any(log.continues for log in logs):
        logs = examine_logs(heads)
    for log in logs:
        if log.continues:
            await later.read_log(log)
            payments = max(payments, later.payments if backup in log.known else 0)
            if not (doubt := explain_doubt(log.end, log.known)) and not position.is_after(log.end):
                return position, payments, ""
        notes.append(log.describe())
    notes += [] if logs else [heads.describe_missing_logs()]
    for log in examine_earlier_logs(heads, LogPosition(head=backup)):
        await later.read_log(log)
        notes.append(f"The changes from the abandoned timeline {log.end.timeline} are reapplied. {log.describe()}")
    doubt = doubt or "nothing shows where the history ends"
    notes.append(f"There may be later changes that are not known, because {doubt}.")
    return position, payments, "\n".join(notes)


@contextmanager
def _read_after(gateway: Database, backup: ChainHead) -> Iterator[GatewayRecords]:
    """Read the records that follow the last entry of a backup, or all of them if the chain lacks that entry."""
    with ExitStack() as stack:
        try:
            records = stack.enter_context(gateway.read_gateway(backup))
        except NotInChain:
            records = stack.enter_context(gateway.read_gateway())
        yield records


# -- replacing the databases ----------------------------------------------------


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
                asyncio.run(create_ledger(source, node))  # The bank may be newer than the backup.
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


def _replace_databases(staging: ClusterFolder, folder: ClusterFolder) -> Path:
    """Replace each file atomically, and return the directory in which the old files are kept.

    An interruption loses no file. It leaves ``folder.restoring``, which blocks `up` until the restore is repeated.
    """
    previous = folder.state / f"{BEFORE_RESTORE}{clock.wall_us() * 1000}"
    previous.mkdir(mode=0o700)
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
    return previous


def _abandon_timeline(config: ClusterConfig, start: LogPosition) -> None:
    """Record the new timeline in the head files, so that a recovery cannot bring the discarded payments back.

    A gateway on another host is skipped: it would never update a head file here, which would then falsely confirm
    the end of its history.
    """
    key = find_keys(config.folder, None).commit_log
    for member, location in zip(config.members_of(GATEWAY), config.commit_logs(), strict=True):
        if key and member.is_local and not config.deployment:
            errors = []
            for path in location.head_files:
                try:
                    with closing(HeadFile(path, key)) as head:
                        head.open()
                        head.write(start, sync=True)
                except OSError as error:
                    errors.append(error)
            if len(errors) == len(location.head_files):  # Either file suffices.
                raise errors[0]
