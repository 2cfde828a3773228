"""Recovers the databases of the gateway and the banks. `_Attempt.run` lists the stages.

The gateway's database is replaced first, and already contains a checkpoint of each new ledger. If the program is
killed before it has replaced a ledger, that ledger therefore fails the handshake, and the next recovery finds it
stale. Until the gateway starts, its database also remembers the recovery (`nodes.recovery.result`), so that a
repeated command can print the same report, or replace the recovery if better files have turned up.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from interbank import ClientError, FailedPrecondition
from interbank.money import format_money
from nodes.audit.checkpoint import AuditCheckpoint
from nodes.audit.checks import AuditReport, audit
from nodes.audit.reconcile import summarize_findings
from nodes.audit.remote import NodeClient, download_ledger
from nodes.bank.roll_forward import RolledLedger, roll_forward
from nodes.bank_history.dropped import DroppedPosting, dropped_path, postings_of_decision, write_dropped
from nodes.bank_history.reader import BankHistory
from nodes.core.history.hash_chain import ChainHead, ChainPage
from nodes.core.history.records import RECORDS_LOST, LogPosition
from nodes.core.history.replay import RecoveryError
from nodes.core.history.witness import GONE_BACK, REMEDY, Choice
from nodes.core.ledger import LedgerChanges
from nodes.core.models import IdempotencyKey, Kind
from nodes.core.process_names import GATEWAY
from nodes.core.users.registry_log import RegistryChange
from nodes.gateway.banks.head_proofs import HeadProofs
from nodes.gateway.banks.readmission import order_rebuild, record_ledger
from nodes.gateway.logs.commit_log import CommitLog
from nodes.recovery.access import list_operators
from nodes.recovery.copies import (
    OWN,
    AlteredDatabase,
    Copy,
    UnusableBackup,
    name_copy,
    read_checkpoint,
    stage_copy,
    stage_move,
)
from nodes.recovery.gateway import (
    GatewayRecovery,
    Start,
    Witnesses,
    choose_start,
    complete_history,
    measure_reach,
    replay_history,
)
from nodes.recovery.gone_back import read_stop
from nodes.recovery.manifest import Backup, BackupError
from nodes.recovery.point_in_time.history import choose_backup, copy_until, find_end, is_logged
from nodes.recovery.point_in_time.step_back import find_step_back, step_back
from nodes.recovery.replay import Heads
from nodes.recovery.rescue import Rescue
from nodes.recovery.result import RecoveryResult, Unstarted, find_unstarted, remember
from nodes.recovery.survey import (
    ForeignLedger,
    Ledger,
    State,
    Step,
    abandoned,
    find_later_at_bank,
    find_loss,
    find_proven_loss,
    find_rewritten,
    find_stale_ledgers,
    find_superseded,
    have_gone_back,
    read_ledger,
    survey_gateway,
)
from nodes.recovery.unimported_endpoints import recover_unimported_endpoints
from nodes.storage import SqliteDatabase
from nodes.storage.commit_log import LogFault, find_timeline
from nodes.storage.copy import pages
from nodes.storage.errors import CorruptDatabase, NotInChain
from nodes.storage.interface import Database, GatewayStore

_CHECKS_OF_ONE_NODE = "file", "chain", "double entry"
"""The checks of an audit that compare a database only with itself, and so prove which database was altered."""
_ADVICE = (
    "Nothing was changed. If you know which database is wrong, move it away and repeat this command, which then"
    " rebuilds it from the other records"
)
_SET_ASIDE = Step(State.AHEAD, "it belongs to the local history, which is set aside")
_REHEARSAL_ADVICE = "The real databases were not read. Replace the backup with `cluster backup --from-scratch`"


class RecoveryOrder(GatewayRecovery, frozen=True, kw_only=True):
    """Everything that a recovery needs apart from the databases."""

    reports: Path
    """The directory for the list of dropped postings."""
    backups: Sequence[Backup] = ()
    """The backups to try, newest first."""
    backup_traces: Sequence[Path] = ()
    """The files and directories that show that the cluster has written a backup."""
    to_us: int | None = None
    """The Unix time to go back to, or `END_OF_BACKUP`."""
    remote_banks: Mapping[str, Callable[[], AbstractContextManager[NodeClient]]] = {}
    """A function that connects to each bank that runs on another host."""
    moves: Mapping[str, Database] = {}
    """The new database of each node that is moving to another store."""
    own_ledgers: Mapping[str, bool] = {}
    """Whether each bank has its own ledger. For the other banks, this is inferred from the records."""
    ceilings: Mapping[str, int] = {}
    """The ceiling of each bank that has one, in minor units."""
    is_configuration_restored: bool = False
    """Whether the configuration files come from a backup, which the operator must confirm."""
    losses: Sequence[str] = ()
    """The `RecoveryResult.losses` that the caller has found outside the databases."""
    dry_run: bool = False
    is_rehearsal: bool = False
    """Whether the databases are temporary, so that the commit logs must not learn of the recovery."""
    announce: Callable[[str], None] = lambda _: None
    """Receives each line of the plan before the work that the line describes."""
    check_settings: Callable[[RegistryChange, RegistryChange], None] = lambda *_: None
    """Receives the recovered settings of cluster.yaml and the last applied ones, and may raise an error.

    The two differ only after going back in time.
    """
    confirm: Callable[[RecoveryResult], None] = lambda _: None
    """Receives the audited result before anything is replaced, and raises an error to stop the recovery."""


async def recover_databases(
    databases: Mapping[str, Database], order: RecoveryOrder, known_losses: Mapping[str, Step] = {}
) -> RecoveryResult:
    """Replace those of the nodes' ``databases`` that are missing, stale, damaged or among the ``known_losses``.

    Raises `RecoveryError` or `BackupError` if that is impossible, `DatabaseError` if a database cannot be used,
    `LogDamaged` if the commit log changes meanwhile, and OSError.
    """
    for node, target in order.moves.items():
        target.check(node)
    for node, database in databases.items():  # Opening a database upgrades it, so refuse any old one first.
        with suppress(CorruptDatabase):
            database.check(node)
    lost = {node: step for node, database in databases.items() if (step := await find_loss(node, database))}
    lost |= known_losses
    if GATEWAY not in lost:
        async with await databases[GATEWAY].open_gateway() as store:
            if (stop := await read_stop(store)) and not order.choice:
                raise RecoveryError(f"nothing was changed, because {GONE_BACK}: {REMEDY}")
        order = replace(order, stop=stop or order.stop)
    backups = list(order.backups)
    unstarted = None if GATEWAY in lost else await find_unstarted(databases[GATEWAY])
    if undone := await _find_step_back({node: databases[node] for node in databases.keys() - lost}, order.heads):
        lost = dict.fromkeys(databases, Step(State.STALE, "it was taken back in time, which is being undone"))
    while True:  # Each failed attempt rules out one copy.
        with ExitStack() as staging:
            attempt = _Attempt(databases, lost, replace(order, backups=backups), staging, (undone, unstarted))
            try:
                return await attempt.run()
            except AlteredDatabase as error:
                if error.node in lost:
                    raise
                lost[error.node] = Step(State.DAMAGED, str(error))
            except ForeignLedger as error:
                if error.node not in order.remote_banks:  # A member bank must not be able to block a recovery.
                    raise
                lost[error.node] = Step(State.DAMAGED, "it belongs to another history")
            except (BackupError, UnusableBackup) as error:
                backups = [backup for backup in backups if backup is not attempt.backup]
                # A plain recovery may do without a backup, but a step back and a rehearsal are pointless then.
                if (
                    isinstance(error, BackupError)
                    and not backups
                    and (order.is_rehearsal or order.to_us is not None)
                ):
                    raise
                order.announce(f"skipping a backup: {error}")


async def _find_step_back(readable: Mapping[str, Database], heads: Heads) -> LogPosition | None:
    if GATEWAY not in readable or not (position := await find_step_back(readable[GATEWAY])):
        return None
    # If anything else has seen that timeline, the database is merely an old copy from before the start.
    seen = [(await read_ledger(bank, readable[bank])).timeline for bank in readable.keys() - {GATEWAY}]
    return position if max([heads.timeline, *seen]) < position.timeline else None


class _Attempt:
    """A recovery with one ``backup`` or none, and without the databases in ``lost``."""

    def __init__(
        self,
        databases: Mapping[str, Database],
        lost: Mapping[str, Step],
        order: RecoveryOrder,
        staging: ExitStack,
        earlier: tuple[LogPosition | None, Unstarted | None],
    ) -> None:
        self._databases = databases
        self._targets = {**databases, **order.moves}
        self._lost = lost
        self._order = order
        self._advice = _REHEARSAL_ADVICE if order.is_rehearsal else _ADVICE
        self._undone, self._unstarted = earlier
        self._reach = LogPosition()
        self._staging = staging
        self.backup = next(iter(order.backups), None)
        self._banks = sorted({*databases, *order.remote_banks} - {GATEWAY})
        self._ledgers: dict[str, Ledger] = {}
        """The readable ledgers that contain nothing which the recovery drops."""
        self._staged: dict[str, Database] = {}
        self._dropped: list[Callable[[], Iterable[DroppedPosting]]] = []
        self._steps = {node: lost.get(node) or Step(State.CURRENT) for node in (GATEWAY, *self._banks)}
        self._result = RecoveryResult(databases=self._steps, choice=order.choice, losses=list(order.losses))

    async def run(self) -> RecoveryResult:
        order, result = self._order, self._result
        await self._replace_unstarted()
        await self._survey()
        if self._steps[GATEWAY].state is not State.CURRENT:
            await self._roll_gateway()
        elif order.to_us is None:
            await self._keep(GATEWAY)
        if order.to_us is not None:
            async with await self._newest(GATEWAY).open_gateway() as gateway:
                latest = await gateway.registry.newest_banks()
            await self._go_back(order.to_us)
        async with await self._newest(GATEWAY).open_gateway() as gateway:
            settings = await gateway.registry.newest_banks()
            if settings and (applied := settings if order.to_us is None else latest):
                order.check_settings(settings, applied)
                await self._require_members(gateway, settings)
            if order.heads.admits_unauthenticated or result.losses:
                result.operators = await list_operators(gateway, order.declared)
            for bank, copies in (await self._plan_banks(gateway)).items():
                await self._roll_bank(gateway, bank, copies)
        self._audit()
        result.backup = str(self.backup.path) if self.backup else None
        if result.step_back:
            self._require_room()
        await self._add_balances()
        if self._staged or result.remote_rebuilds or result.losses or order.is_configuration_restored:
            order.confirm(self._report())
            if not order.dry_run:
                await self._record()
                self._swap([GATEWAY])
                if not order.is_rehearsal:
                    await self._append_to_logs()
                self._swap(self._banks)
        return self._report()

    def _report(self) -> RecoveryResult:
        is_resumed = self._unstarted and not (self._result.gateway or self._result.step_back)
        return self._unstarted.merge(self._result) if self._unstarted and is_resumed else self._result

    # -- the survey -------------------------------------------------------------

    async def _replace_unstarted(self) -> None:
        """Give up a recovery that no log has recorded yet, if the backup and the log now reach further."""
        earlier, heads = self._unstarted, self._order.heads
        if not (earlier and earlier.result.gateway) or heads.timeline >= earlier.position.timeline:
            return
        if earlier.result.choice or self._order.choice:  # The longer history is not always the chosen one.
            return
        start, history = await choose_start(None, self.backup, heads), earlier.result.gateway
        if measure_reach(start.position) > measure_reach(earlier.reach):
            # Unless the log is complete, only a rebuilt ledger may still contain a payment that was rescued.
            is_complete = heads.are_in_place and not start.find_loss(heads)
            rebuilt = earlier.result.banks if is_complete or not (history.committed or history.unknown) else {}
            stale = Step(State.STALE, "its recovery is replaced by one that reaches further")
            self._lost = {**dict.fromkeys((GATEWAY, *rebuilt), stale), **self._lost}
            self._steps |= self._lost
            self._undone = earlier.position
        elif heads.newest_entry > max(earlier.logged_entry, earlier.reach.head.number):
            raise RecoveryError(
                "nothing was changed. Since the last recovery, a commit log has turned up that reaches further,"
                f" but it cannot be used yet. {start.find_loss(heads)} Pass a backup with --backup, or move that"
                " log away to keep the shorter history"
            )

    async def _survey(self) -> None:
        for bank in self._banks:
            if bank not in self._lost and (database := self._databases.get(bank) or await self._download(bank)):
                self._ledgers[bank] = await read_ledger(bank, database)
        own, choice = self._databases[GATEWAY], self._order.choice
        if GATEWAY in self._lost:
            if choice is Choice.REPOSITORY:
                self._give_up(dict.fromkeys(self._ledgers.keys() & self._databases.keys(), _SET_ASIDE))
            return
        async with await own.open_gateway() as store:
            self._give_up(await find_superseded(store, self._ledgers))
            if choice:
                self._undone = await store.tables.position()
            # A ledger that knows more than the restored gateway has not gone back with it, and is a witness.
            for bank, ledger in self._ledgers.items() if choice is Choice.REPOSITORY else ():
                if not await find_later_at_bank(store, bank, ledger):
                    self._give_up({bank: _SET_ASIDE})
        if choice:
            self._steps[GATEWAY] = Step(State.STALE, "the off-site repository has another history")
        else:
            self._steps[GATEWAY] = await survey_gateway(own, self._order.heads, self.backup, self._ledgers)

    async def _download(self, bank: str) -> Database | None:
        """Return a temporary copy of a remote bank's ledger, or None if the ledger cannot be read."""
        for copy in self._saved_copies(bank):
            await stage_copy(copy, bank, database := self._temporary(), self._order.time_zone)
            try:
                with self._order.remote_banks[bank]() as client:
                    await download_ledger(client, bank, database)
            except NotInChain:
                continue
            except ClientError as error:
                self._steps[bank] = Step(State.UNREACHABLE, str(error))
                if isinstance(error, FailedPrecondition):  # This is only a warning, because any bank can claim it.
                    self._result.losses.append(f"{bank} reports that a gateway is still serving: stop it first.")
                return None
            if not await find_loss(bank, database):
                return database
        raise AlteredDatabase(bank, "its records do not match its hash chain")

    # -- the gateway ------------------------------------------------------------

    async def _roll_gateway(self) -> None:
        order, backup = self._order, self.backup
        own = None if GATEWAY in self._lost else self._databases[GATEWAY]
        local = own if order.choice is Choice.REPOSITORY else None
        start = await choose_start(None if local else own, backup, order.heads)
        if not (start.position.head.number or self._ledgers):
            raise RecoveryError(
                f"there is nothing to recover from. {start.find_loss(order.heads)} Pass a backup with --backup"
            )
        self._plan(GATEWAY, start.copy)
        self._reach = start.position
        for log in start.logs:
            order.announce(log.describe())
        staged = self._staged[GATEWAY] = self._stage(GATEWAY) if order.to_us is None else self._temporary()
        await stage_copy(start.copy, GATEWAY, staged, order.time_zone)
        async with await staged.open_gateway() as store:
            with store.bulk_load():
                await replay_history(store, start, own, order)
                if order.choice is Choice.REPOSITORY and await read_stop(store):
                    raise RecoveryError(
                        "nothing was changed, because this commit log is the restored one: put the repository's"
                        " copy in its place, and repeat this job"
                    )
                if backup and not await store.tables.has_entry(backup.manifest.heads[GATEWAY]):
                    raise abandoned(backup)
                if not (backup or await store.registry.newest_banks()):
                    self._require_no_backup(start)
                ledgers, rescue = await self._choose_witnesses(store, start.position), Rescue(store, self._staging)
                gone_back = await have_gone_back(store, order.heads, start.position, ledgers)
                witnesses = Witnesses(
                    ledgers, self._banks, self._audited(), self._build_trial, self._undone, gone_back, local
                )
                result, tail = await complete_history(store, start, witnesses, rescue, order)
                await recover_unimported_endpoints(store, backup)
        self._result.gateway = result
        self._dropped += rescue.dropped_postings, lambda: tail.postings
        self._result.dropped.add(tail.postings, are_grouped=True)
        self._result.dropped.add(rescue.dropped_postings(), are_grouped=False)
        self._give_up({bank: Step(State.AHEAD, "it has posted dropped transactions") for bank in result.dropped})
        self._result.losses += result.losses

    def _require_no_backup(self, start: Start) -> None:
        """Refuse a history without users while a backup may contain them. Only a backup lets a log be pruned."""
        pruned = [log.folder for log in start.logs if log.fault is LogFault.GAP and not log.continues]
        if traces := [*self._order.backup_traces, *pruned]:
            raise RecoveryError(
                "nothing was changed, because no user would survive this recovery, although the cluster has"
                " written backups: mount their disk, or pass their directory with --backup. Only if all backups"
                " are lost for good, move these traces of them away, and repeat this command:"
                f" {', '.join(map(str, traces))}"
            )

    async def _choose_witnesses(self, store: GatewayStore, position: LogPosition) -> dict[str, Ledger]:
        self._give_up(await find_superseded(store, self._ledgers))
        # A ledger with proof of a later history is a witness, even if it was rebuilt in that history.
        unproven = {
            bank: ledger
            for bank, ledger in self._ledgers.items()
            if not await find_proven_loss(store, self._order.heads, position, {bank: ledger})
        }
        self._steps |= await find_stale_ledgers(store, unproven, self.backup)
        witnesses = self._current_ledgers()
        self._steps |= await find_rewritten(store, witnesses)  # The record of such a rebuild is lost.
        return witnesses

    async def _build_trial(self, gateway: GatewayStore) -> dict[str, tuple[Database, bool]]:
        """Implement `rescue.BuildTrial`. A bank whose ledger cannot be rebuilt is left out."""
        ledgers = {}
        for bank in self._banks:
            for copy in self._saved_copies(bank):
                await stage_copy(copy, bank, database := self._temporary(), self._order.time_zone)
                with suppress(RecoveryError):
                    ledgers[bank] = database, (await self._roll(gateway, bank, database)).has_own_ledger
                    break
        return ledgers

    async def _go_back(self, to_us: int) -> None:
        order, source = self._order, self._newest(GATEWAY)
        async with await source.open_gateway() as latest:
            logged = (await choose_start(None, self.backup, order.heads)).position.head
            if not await is_logged(latest, logged):
                self._result.losses.append("The commit log lacks records, which an undo would therefore lose.")
            backup = self.backup = await choose_backup(latest, order.backups, to_us)
            end = await find_end(latest, backup, to_us)
            self._give_up({node: Step(State.AHEAD, "it goes back in time") for node in self._steps})
            self._plan(GATEWAY, backup)
            staged = self._staged[GATEWAY] = self._stage(GATEWAY)
            await stage_copy(backup, GATEWAY, staged, order.time_zone)
            async with await staged.open_gateway() as store:
                with store.bulk_load():
                    await copy_until(store, latest, end, order)
                self._result.step_back = await step_back(store, latest, self._banks, backup, to_us, order)
                repeated = await store.read_decisions(end.last_sequence, (await store.chain_head()).last_sequence)
        if (history := self._result.gateway) and (history.losses or not order.heads.are_in_place):
            self._result.step_back.known_until_us = history.ends_at_us
            self._result.step_back.unsigned = history.unsigned
        self._result.gateway = None
        self._dropped.append(partial(_read_postings, source, end, {found.transaction.key for found in repeated}))
        self._result.dropped.add(self._dropped[-1](), are_grouped=True)

    def _require_room(self) -> None:
        # A ceiling that was lowered later stays lowered, although the money that was paid out since comes back.
        for bank, rolled in self._result.banks.items():
            if rolled.owed_minor > (ceiling_minor := self._order.ceilings.get(bank, rolled.owed_minor)):
                owed, ceiling = (
                    format_money(minor, rolled.currency) for minor in (rolled.owed_minor, ceiling_minor)
                )
                raise RecoveryError(
                    f"nothing was changed, because {bank} owed its customers {owed} at that time, which exceeds"
                    f" its ceiling of {ceiling}: choose another time, or raise the ceiling in cluster.yaml"
                )

    # -- the banks --------------------------------------------------------------

    async def _require_members(self, gateway: GatewayStore, settings: RegistryChange) -> None:
        for bank in sorted({member.name for member in settings.banks or ()}.difference(self._banks)):
            if await gateway.newest_committed(bank):
                raise RecoveryError(
                    f"nothing was changed, because the history contains transactions of {bank}, which cluster.yaml"
                    " does not list: add that bank, and repeat this command"
                )

    async def _plan_banks(self, gateway: GatewayStore) -> dict[str, list[Copy]]:
        """Return the copies from which each local ledger that must be rebuilt can start, the best first."""
        # A ledger that agrees with the commit log can still lack a decision that was inferred from another ledger.
        self._steps |= await find_stale_ledgers(gateway, self._current_ledgers(), self.backup)
        in_doubt = {found.key for found in await gateway.contradictions() if found.recorded == RECORDS_LOST}
        plans, history = {}, self._result.gateway
        for bank in self._banks:
            state, own, copies = self._steps[bank].state, self._ledgers.get(bank), self._saved_copies(bank)
            if (state in (State.UNREACHABLE, State.DAMAGED) and history and history.is_new_timeline) or (
                state is State.DAMAGED and bank in self._order.remote_banks
            ):
                self._result.losses.append(
                    f"The ledger of {bank} was not used, and may contain or disprove later payments."
                )
            # After a loss, an unread ledger may contain a dropped payment that its handshake would not reveal.
            if state is State.CURRENT or (state is State.UNREACHABLE and not (history and history.losses)):
                await self._keep(bank)
            elif bank in self._order.remote_banks:
                self._result.remote_rebuilds.append(bank)
                self._announce(bank)
            elif state is State.MISSING and not (copies[0] or await _has_joined(gateway, bank)):
                self._steps[bank] = Step(state, "the gateway has no record of this bank")
                self._announce(bank)
            else:
                if own and own.head.number:  # No decision can bring back a hold whose outcome is unknown.
                    copies.insert(0 if any(hold.key in in_doubt for hold in own.holds) else -1, own.database)
                plans[bank] = copies
                self._plan(bank, copies[0])
        return plans

    async def _roll_bank(self, gateway: GatewayStore, bank: str, copies: Sequence[Copy]) -> None:
        has_own_ledger = self._order.own_ledgers.get(bank)
        with ExitStack() as stack:
            staged = stack.enter_context(self._targets[bank].staging())
            await stage_copy(copies[0], bank, staged, self._order.time_zone)
            try:
                self._result.banks[bank] = await self._roll(gateway, bank, staged)
            except RecoveryError as error:
                if self._result.gateway and not await gateway.registry.newest_banks():
                    raise RecoveryError(
                        f"nothing was changed, because no surviving file lists the accounts of {bank}: put back"
                        " the commit log or the banks' ledgers, or pass a backup with --backup"
                    ) from error
                # The node's own ledger may be the only evidence that the gateway's records are wrong.
                # Likewise, only the backup may show that cluster.yaml names the wrong kind of ledger.
                saved = copies[0].manifest.contents if isinstance(copies[0], Backup) else None
                if not saved or has_own_ledger not in (None, bank in saved.own_ledgers):
                    raise RecoveryError(f"{bank}'s ledger cannot be rebuilt: {error}. {self._advice}") from error
                self._order.announce(f"skipping the backup of {bank}: {error}")
            else:
                self._staged[bank] = staged
                self._staging.push(stack.pop_all())
                return
        self._plan(bank, copies[1])
        await self._roll_bank(gateway, bank, copies[1:])

    async def _roll(self, gateway: GatewayStore, bank: str, copy: Database) -> RolledLedger:
        history = BankHistory(gateway, bank, self._audited())
        async with await copy.open_bank(bank) as store:
            return await roll_forward(store, history, self._order.own_ledgers.get(bank))

    async def _add_balances(self) -> None:
        """Look up what a payout's account contains without it, which is less if it included dropped payments."""
        for bank in self._result.banks:
            payouts = [payout for payout in self._result.dropped.payouts if payout.payee.endswith(f"@{bank}")]
            if not payouts:
                continue
            async with await self._staged[bank].open_bank(bank) as ledger:
                for page in pages(payouts):
                    for account in await ledger.load_accounts({payout.payee.partition("@")[0] for payout in page}):
                        self._result.dropped.balances[f"{account.name}@{bank}"] = account.posted

    # -- the audit and the swap -------------------------------------------------

    def _audit(self) -> None:
        """Audit the records after the backup, or all records if that would not prove enough.

        If the survey has found nothing, the operator may know of an altered record, which only a full audit finds.
        """
        order, is_own_used = self._order, any(step.source == OWN for step in self._steps.values())
        is_full = order.is_rehearsal or order.heads.admits_unauthenticated or is_own_used or not self._staged
        banks = sorted({*self._staged, *self._current_ledgers()} - {GATEWAY})
        try:
            report = self._run_audit(banks, None if is_full else read_checkpoint(self.backup, banks))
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
        for finding in findings:
            for bank in order.remote_banks.keys() & {finding.node, finding.witness}:
                raise AlteredDatabase(bank, str(finding))
        if findings:
            raise RecoveryError(
                f"the databases contradict each other: {summarize_findings(findings)}. {self._advice}"
            )
        self._result.decisions, self._result.is_full_audit = report.decisions, not report.is_incremental

    def _run_audit(self, banks: Sequence[str], since: AuditCheckpoint | None) -> AuditReport:
        after = since.heads if since else {}
        with ExitStack() as stack:
            gateway = stack.enter_context(self._newest(GATEWAY).read_gateway(after.get(GATEWAY)))
            ledgers = [stack.enter_context(self._newest(bank).read_bank(bank, after.get(bank))) for bank in banks]
            absent = dict.fromkeys(self._order.remote_banks.keys() - banks, "its ledger is on another host")
            return audit(replace(gateway, absent=absent), ledgers, since=since)

    async def _record(self) -> None:
        order, result = self._order, self._result
        path = dropped_path(order.reports)
        # Staff must not compensate anybody for a payment that has returned.
        if self._undone and (earlier := self._unstarted) and (earlier.result.step_back or not result.losses):
            for file in order.reports.glob("dropped-*.csv"):
                if file.name == Path(earlier.result.dropped_file or "").name:
                    file.unlink()
        if write_dropped(path, chain.from_iterable(read() for read in self._dropped)):
            result.dropped_file = str(path)
            order.announce(f"wrote {path}")
        async with await self._newest(GATEWAY).open_gateway() as gateway:
            for bank, rolled in result.banks.items():
                await record_ledger(gateway, bank, rolled.head, order.actor, order.reason)
            for bank in result.remote_rebuilds:
                await order_rebuild(gateway, bank, order.actor, order.reason)
            if result.gateway or result.step_back:
                await remember(gateway, result, self._reach, order.heads.newest_entry)
            if (history := self._report().gateway) and history.committed:
                # No log has the rescued payments yet, so the new ledgers must be able to rescue them again.
                proof = (await HeadProofs.load(order.heads.key, gateway)).issue(await gateway.chain_head())
                for bank in result.banks:
                    async with await self._staged[bank].open_bank(bank) as ledger:
                        await ledger.commit(LedgerChanges(proof=proof), ChainPage())

    def _swap(self, nodes: Sequence[str]) -> None:
        for node in nodes:
            if node in self._staged:
                self._steps[node].previous = self._targets[node].replace_with(self._staged[node])

    async def _append_to_logs(self) -> None:
        """Log the recovery now, because the databases may be lost again before the gateway starts.

        A new timeline is left to the gateway, and until then the old log still allows the same recovery.
        """
        heads = self._order.heads
        async with await self._targets[GATEWAY].open_gateway() as store:
            position = await store.tables.position()
            if not (heads.are_in_place and heads.are_authenticated):
                return
            for location in heads.locations:
                if find_timeline(location.folder, heads.key) == position.timeline:
                    with closing(CommitLog(location, heads.key)) as log:
                        await log.require_current(store)
                        await log.lead(store)

    # -- bookkeeping ------------------------------------------------------------

    async def _keep(self, node: str) -> None:
        """Leave a database as it is, unless it moves to another store."""
        if target := self._order.moves.get(node):
            self._steps[node] = Step(State.CURRENT, f"it moves to {target}", OWN)
            self._staged[node] = self._stage(node)
            await stage_move(self._databases[node], node, self._staged[node], self._order.time_zone)
        self._announce(node)

    def _give_up(self, steps: Mapping[str, Step]) -> None:
        self._steps |= steps
        self._ledgers = {bank: ledger for bank, ledger in self._ledgers.items() if bank not in steps}

    def _stage(self, node: str) -> Database:
        return self._staging.enter_context(self._targets[node].staging())

    def _temporary(self) -> Database:
        return SqliteDatabase(Path(self._staging.enter_context(TemporaryDirectory(prefix="cluster-")), "copy.db"))

    def _saved_copies(self, bank: str) -> list[Copy]:
        return [self.backup, None] if self.backup and self.backup.has_database(bank) else [None]

    def _audited(self) -> AuditCheckpoint | None:
        return read_checkpoint(self.backup, self._banks)

    def _current_ledgers(self) -> dict[str, Ledger]:
        return {bank: ledger for bank, ledger in self._ledgers.items() if self._steps[bank].state is State.CURRENT}

    def _newest(self, node: str) -> Database:
        return self._staged.get(node) or self._databases.get(node) or self._ledgers[node].database

    def _plan(self, node: str, copy: Copy) -> None:
        found = self._steps[node]
        self._steps[node] = Step(found.state, found.detail, name_copy(copy))
        self._announce(node)

    def _announce(self, node: str) -> None:
        self._order.announce(self._steps[node].describe(node))


def _read_postings(gateway: Database, after: ChainHead, kept: set[IdempotencyKey]) -> Iterator[DroppedPosting]:
    with gateway.read_gateway(after) as records:
        for decision in chain.from_iterable(records.decisions()):
            # The gateway tells the banks again of each revocation that is kept.
            if decision.transaction.key not in kept and decision.transaction.kind is not Kind.TERMINATION:
                yield from postings_of_decision(decision)


async def _has_joined(gateway: GatewayStore, bank: str) -> bool:
    settings = await gateway.registry.newest_banks()
    is_admitted = settings and any(admitted.name == bank for admitted in settings.banks or ())
    return bool(is_admitted or await gateway.newest_checkpoint(bank) or await gateway.newest_committed(bank))
