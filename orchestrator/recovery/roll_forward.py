"""Recovers the databases of the gateway and the banks. `_Attempt.run` lists the stages.

The gateway's database is replaced first, and already contains a checkpoint of each new ledger. If the program is
killed before it has replaced a ledger, that ledger therefore fails the handshake, and the next recovery finds it
stale. No other state is needed to repeat a recovery.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing

from msgspec import Struct
from msgspec.structs import replace

from nodes.audit.checkpoint import AuditCheckpoint
from nodes.audit.checks import AuditReport, audit
from nodes.audit.reconcile import summarize_findings
from nodes.bank.roll_forward import RolledLedger, roll_forward
from nodes.core.records import GATEWAY, RECORDS_LOST
from nodes.core.registry import RegistryChange
from nodes.core.replay import RecoveryError
from nodes.gateway.logs.commit_log import CommitLog
from nodes.recovery.bank_history import BankHistory
from nodes.storage.commit_log import find_timeline
from nodes.storage.errors import NotInChain
from nodes.storage.interface import Database, GatewayStore
from orchestrator.recovery.access import list_operators, outdate_users_file
from orchestrator.recovery.copies import (
    OWN,
    AlteredDatabase,
    Copy,
    UnusableBackup,
    name_copy,
    read_checkpoint,
    stage_copy,
)
from orchestrator.recovery.gateway import (
    GatewayRecovery,
    GatewayRecoveryResult,
    choose_start,
    complete_history,
    record_ledger,
    replay_history,
)
from orchestrator.recovery.manifest import Backup, BackupError
from orchestrator.recovery.survey import (
    Ledger,
    State,
    Step,
    abandoned,
    find_loss,
    find_stale_ledgers,
    read_ledger,
    survey_gateway,
)

_CHECKS_OF_ONE_NODE = "file", "chain", "double entry"
"""The checks of an audit that compare a database only with itself, and so prove which database was altered."""


class RecoveryOrder(GatewayRecovery, frozen=True, kw_only=True):
    """Everything that a recovery needs apart from the databases."""

    backups: Sequence[Backup] = ()
    """The backups to try, newest first."""
    needs_backup: bool = False
    """Whether it is an error if none of ``backups`` is usable."""
    own_ledgers: Mapping[str, bool] = {}
    """Whether each bank has its own ledger. For the other banks, this is inferred from the records."""
    needs_full_audit: bool = False
    is_rehearsal: bool = False
    """Whether the databases are temporary, so that the commit logs must not learn of the recovery."""
    announce: Callable[[str], None] = lambda _: None
    """Receives each line of the plan before the work that the line describes."""
    check_settings: Callable[[RegistryChange], None] = lambda _: None
    """Receives the recovered settings of cluster.yaml before anything is replaced, and may raise an error."""


class RecoveryResult(Struct, kw_only=True):
    """What a recovery has found and done. `cluster recover -o json` prints these fields."""

    databases: dict[str, Step]
    backup: str | None = None
    """The directory of the newest backup that is part of the recovered history."""
    gateway: GatewayRecoveryResult | None = None
    banks: dict[str, RolledLedger] = {}
    decisions: int = 0
    is_full_audit: bool = False
    operators: list[str] = []
    """The enabled operators, if files that are not authenticated were allowed."""
    disabled_webhooks: int = 0
    notes: list[str] = []
    duration_s: float = 0.0

    @property
    def recovered(self) -> list[str]:
        """The names of the databases that were replaced, or that would be replaced after a dry run."""
        return [name for name, step in self.databases.items() if step.source]

    @property
    def is_exact(self) -> bool:
        """Whether the recovered history is known to be complete."""
        return not (self.gateway and self.gateway.uncertain)


async def recover_databases(
    databases: Mapping[str, Database], order: RecoveryOrder, known_losses: Mapping[str, Step] = {}
) -> RecoveryResult:
    """Replace those of the nodes' ``databases`` that are missing, stale, damaged or among the ``known_losses``.

    Raises `RecoveryError` or `BackupError` if that is impossible, `DatabaseError` if a database cannot be used,
    `LogDamaged` if the commit log changes meanwhile, and OSError.
    """
    lost = {node: step for node, database in databases.items() if (step := await find_loss(node, database))}
    lost |= known_losses
    backups = list(order.backups)
    while True:  # Each failed attempt rules out one copy.
        try:
            with ExitStack() as staging:
                return await _Attempt(databases, lost, next(iter(backups), None), order, staging).run()
        except AlteredDatabase as error:
            if error.node in lost:
                raise
            lost[error.node] = Step(State.DAMAGED, str(error))
        except (BackupError, UnusableBackup) as error:
            del backups[0]
            if order.needs_backup and not backups:
                raise
            order.announce(f"skipping a backup: {error}")


class _Attempt:
    """A recovery with one backup or none, and without the databases in ``lost``."""

    def __init__(
        self,
        databases: Mapping[str, Database],
        lost: Mapping[str, Step],
        backup: Backup | None,
        order: RecoveryOrder,
        staging: ExitStack,
    ) -> None:
        self._databases = databases
        self._lost = lost
        self._backup = backup
        self._order = order
        self._staging = staging
        self._banks = sorted(databases.keys() - {GATEWAY})
        self._audited = read_checkpoint(backup, self._banks)
        self._ledgers: dict[str, Ledger] = {}
        self._staged: dict[str, Database] = {}
        self._steps = {node: lost.get(node) or Step(State.CURRENT) for node in (GATEWAY, *self._banks)}
        self._steps |= {bank: Step(State.REMOTE) for bank in order.remote_banks}
        self._result = RecoveryResult(databases=self._steps, backup=str(backup.path) if backup else None)

    async def run(self) -> RecoveryResult:
        await self._survey()
        if self._steps[GATEWAY].state is State.CURRENT:
            self._announce(GATEWAY)
        else:
            await self._roll_gateway()
        async with await self._newest(GATEWAY).open_gateway() as gateway:
            if settings := await gateway.registry.newest_banks():
                self._order.check_settings(settings)
            if self._order.heads.admits_unauthenticated:
                self._result.operators = await list_operators(gateway, self._order.declared)
            for bank, copies in (await self._plan_banks(gateway)).items():
                await self._roll_bank(gateway, bank, copies)
        self._audit()
        if (self._staged or self._order.is_users_file_old) and not self._order.dry_run:
            await self._record()
            self._swap([GATEWAY])
            if not self._order.is_rehearsal:
                await self._append_to_logs()
            self._swap(self._banks)
        return self._result

    async def _survey(self) -> None:
        for bank in self._banks:
            if bank not in self._lost:
                self._ledgers[bank] = await read_ledger(bank, self._databases[bank])
        if GATEWAY not in self._lost:
            own, heads = self._databases[GATEWAY], self._order.heads
            self._steps[GATEWAY] = await survey_gateway(own, heads, self._backup, self._ledgers)

    async def _roll_gateway(self) -> None:
        order, backup = self._order, self._backup
        own = None if GATEWAY in self._lost else self._databases[GATEWAY]
        start = await choose_start(own, backup, order.heads)
        if not (start.position.head.number or self._ledgers):
            raise RecoveryError(
                f"there is nothing to recover from. {start.describe(order.heads)} Pass a backup with --backup"
            )
        self._plan(GATEWAY, start.copy)
        staged = self._staged[GATEWAY] = self._staging.enter_context(self._databases[GATEWAY].staging())
        await stage_copy(start.copy, GATEWAY, staged, order.time_zone)
        async with await staged.open_gateway() as store:
            with store.bulk_load():
                await replay_history(store, start, own, order)
                if backup and not await store.tables.has_entry(backup.manifest.heads[GATEWAY]):
                    raise abandoned(backup)
                self._steps |= await find_stale_ledgers(store, self._ledgers, backup)
                current = self._current_ledgers()
                others = [bank for bank in self._banks if bank not in current]
                self._result.gateway = await complete_history(store, start, current, others, self._audited, order)

    async def _plan_banks(self, gateway: GatewayStore) -> dict[str, list[Copy]]:
        """Return the copies from which each lost or stale ledger can start, the best first."""
        # A ledger that agrees with the commit log can still lack a decision that was inferred from another ledger.
        self._steps |= await find_stale_ledgers(gateway, self._current_ledgers(), self._backup)
        in_doubt = {found.key for found in await gateway.contradictions() if found.recorded == RECORDS_LOST}
        plans = {}
        for bank in (*self._banks, *self._order.remote_banks):
            state, own = self._steps[bank].state, self._ledgers.get(bank)
            copies: list[Copy] = [self._backup] if self._backup and self._backup.has_database(bank) else []
            if state is State.MISSING and not (copies or await _has_joined(gateway, bank)):
                self._steps[bank] = Step(state, "the gateway has no record of this bank")
            elif state not in (State.CURRENT, State.REMOTE):
                if own and own.head.number:  # No decision can bring back a hold whose outcome is unknown.
                    is_needed = any(hold.key in in_doubt for hold in own.holds)
                    copies.insert(0 if is_needed else len(copies), own.database)
                plans[bank] = [*copies, None]
                self._plan(bank, plans[bank][0])
                continue
            self._announce(bank)
        return plans

    async def _roll_bank(self, gateway: GatewayStore, bank: str, copies: Sequence[Copy]) -> None:
        history, has_own_ledger = BankHistory(gateway, bank, self._audited), self._order.own_ledgers.get(bank)
        with ExitStack() as stack:
            staged = stack.enter_context(self._databases[bank].staging())
            await stage_copy(copies[0], bank, staged, self._order.time_zone)
            try:
                async with await staged.open_bank(bank) as store:
                    self._result.banks[bank] = await roll_forward(store, history, has_own_ledger)
            except RecoveryError as error:
                # The node's own ledger may be the only evidence that the gateway's records are wrong.
                # Likewise, only the backup may show that the operator has named the wrong kind of ledger.
                saved = copies[0].manifest.contents if isinstance(copies[0], Backup) else None
                if not saved or has_own_ledger not in (None, bank in saved.own_ledgers):
                    raise RecoveryError(f"{bank}'s ledger cannot be rebuilt: {error}{self._advise()}") from error
                self._order.announce(f"skipping the backup of {bank}: {error}")
            else:
                self._staged[bank] = staged
                self._staging.push(stack.pop_all())
                return
        self._plan(bank, copies[1])
        await self._roll_bank(gateway, bank, copies[1:])

    def _audit(self) -> None:
        """Audit the records after the backup, or all records if that would not prove enough.

        If the survey has found nothing, the operator may know of an altered record, which only a full audit finds.
        """
        is_own_used = any(step.source == OWN for step in self._steps.values())
        is_full = self._order.needs_full_audit or is_own_used or not self._staged
        banks = [bank for bank in self._banks if bank in self._staged or bank in self._ledgers]
        try:
            report = self._run_audit(banks, None if is_full else read_checkpoint(self._backup, banks))
        except NotInChain:  # A ledger was rebuilt from an older copy than the backup's.
            report = self._run_audit(banks, None)
        findings = [
            finding
            for finding in report.findings
            if not (finding.check == "checkpoint" and finding.node in self._result.banks)  # not yet superseded
        ]
        for finding in findings:
            if finding.check in _CHECKS_OF_ONE_NODE and self._steps[finding.node].source in (None, OWN):
                raise AlteredDatabase(finding.node, str(finding))
        if findings:
            raise RecoveryError(
                f"the databases contradict each other: {summarize_findings(findings)}{self._advise()}"
            )
        self._result.decisions, self._result.is_full_audit = report.decisions, not report.is_incremental

    def _run_audit(self, banks: Sequence[str], since: AuditCheckpoint | None) -> AuditReport:
        after = since.heads if since else {}
        with ExitStack() as stack:
            gateway = stack.enter_context(self._newest(GATEWAY).read_gateway(after.get(GATEWAY)))
            ledgers = [stack.enter_context(self._newest(bank).read_bank(bank, after.get(bank))) for bank in banks]
            absent = dict.fromkeys(self._order.remote_banks, "its database is on another host")
            return audit(replace(gateway, absent=absent), ledgers, since=since)

    def _advise(self) -> str:
        if self._result.is_exact:
            return (
                ". Nothing was changed. If you know which database is wrong, move it away and repeat this command,"
                " which then rebuilds it from the other records"
            )
        return (
            ". Nothing was changed. Put back a newer copy of the commit log or of a ledger. If there is none, move"
            " the banks' databases away and repeat this command, which loses the payments that only they recorded"
        )

    async def _record(self) -> None:
        order = self._order
        async with await self._newest(GATEWAY).open_gateway() as gateway:
            if order.is_users_file_old and GATEWAY not in self._staged:
                await outdate_users_file(gateway, order.declared, order.actor)
            for bank, rolled in self._result.banks.items():
                await record_ledger(gateway, bank, rolled.head, order.actor, order.reason)

    def _swap(self, nodes: Sequence[str]) -> None:
        for node in nodes:
            if node in self._staged:
                self._steps[node].previous = self._databases[node].replace_with(self._staged[node])

    async def _append_to_logs(self) -> None:
        """Log the recovery now, because the databases may be lost again before the gateway starts.

        A new timeline is left to the gateway, and until then the old log still allows the same recovery. A copied
        log is left alone too, because new head files would make it pass for the original.
        """
        heads = self._order.heads
        async with await self._databases[GATEWAY].open_gateway() as store:
            position = await store.tables.position()
            known = [entry for entry in heads.entries if await store.tables.has_entry(entry)]
            if heads.explain_doubt(position, known) or not heads.are_authenticated:
                return
            for location in heads.locations:
                if find_timeline(location.folder, heads.key) == position.timeline:
                    with closing(CommitLog(location, heads.key)) as log:
                        await log.require_current(store)
                        await log.lead(store)

    def _current_ledgers(self) -> dict[str, Ledger]:
        return {bank: ledger for bank, ledger in self._ledgers.items() if self._steps[bank].state is State.CURRENT}

    def _newest(self, node: str) -> Database:
        return self._staged.get(node) or self._databases[node]

    def _plan(self, node: str, copy: Copy) -> None:
        found = self._steps[node]
        self._steps[node] = Step(found.state, found.detail, name_copy(copy))
        self._announce(node)

    def _announce(self, node: str) -> None:
        self._order.announce(self._steps[node].describe(node))


async def _has_joined(gateway: GatewayStore, bank: str) -> bool:
    settings = await gateway.registry.newest_banks()
    is_admitted = settings and any(admitted.name == bank for admitted in settings.banks or ())
    return bool(is_admitted or await gateway.newest_checkpoint(bank) or await gateway.newest_committed(bank))
