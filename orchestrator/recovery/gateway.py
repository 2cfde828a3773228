"""Rolls a copy of the gateway's database forward from its commit log and, if the log ends early, from the ledgers.

`choose_start` picks the copy that reaches furthest together with a log, `replay_history` replays that log, and
`complete_history` records the recovery. It is *exact* if the head files confirm the log's end, and no bank
shows any later history. If it is not exact, three more things happen:

    - The missing payments and settlements are inferred from the banks' ledgers (`orchestrator.recovery.rules`).
    - The operator decides what to do about access that may have been revoked (`orchestrator.recovery.access`).
    - All sessions are deleted, and a new timeline begins.

A commit log never overrules a bank's ledger. If the log's end is confirmed and no bank proves otherwise, the
operator must either remove or vouch for a ledger that claims a later history.
"""

import pickle
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from datetime import UTC, tzinfo
from itertools import chain
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import replace

from nodes.audit.checkpoint import AuditCheckpoint
from nodes.audit.checks import check_journal
from nodes.audit.reconcile import summarize_findings
from nodes.common.progress import Progress
from nodes.core.hash_chain import ChainHead, HashChain, PeerCheckpoint
from nodes.core.ledger import Entry, Hold
from nodes.core.models import Decision, Outcome
from nodes.core.records import (
    GATEWAY,
    RECORDS_LOST,
    BankRecords,
    LogPosition,
    Recovery,
    encode_checkpoints,
)
from nodes.core.registry import DeclaredUser
from nodes.core.replay import RecoveryError
from nodes.core.settlement import Window, Windows
from nodes.core.validation import ProtocolError, format_payment_id
from nodes.gateway.banks.handshake import check_gateway_checkpoint
from nodes.gateway.batch import cancelled_debts
from nodes.storage import Grouping
from nodes.storage.commit_log import Fault
from nodes.storage.copy import current_totals, pages
from nodes.storage.errors import NotInChain
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import with_serial
from nodes.storage.interface import Database, GatewayStore
from nodes.storage.registry_tables import USERS_NOTE, RegistryWrites
from nodes.wire.validation import validate_ledger_records
from orchestrator.recovery.access import (
    AccessChoice,
    UncertainAccess,
    outdate_users_file,
    prepare_new_timeline,
    review_uncertain_access,
    was_users_file_applied_after,
)
from orchestrator.recovery.copies import AlteredDatabase, Copy
from orchestrator.recovery.manifest import Backup
from orchestrator.recovery.replay import (
    Heads,
    TrustedLog,
    describe_position,
    next_timeline,
    raise_epoch,
    replay_log,
)
from orchestrator.recovery.rules import (
    RebuiltRecords,
    rebuild_decisions,
    recover_windows,
    settle_again,
    trace_journals,
)
from orchestrator.recovery.survey import Ledger, abandoned, examine_authentic_logs, find_proven_loss


class GatewayRecovery(Struct, frozen=True, kw_only=True):
    """The parameters of an operator's request to recover the gateway."""

    actor: str
    reason: str
    heads: Heads
    choice: AccessChoice | None = None
    declared: Sequence[DeclaredUser] = ()
    """The users that are declared in users.json."""
    is_users_file_old: bool = False
    """Whether users.json comes from a backup, so that applying it must not undo later changes."""
    users_edited_at_us: int = 0
    """The modification time of users.json, or 0. A file that predates the last apply contains no new edits."""
    remote_banks: Sequence[str] = ()
    """The banks whose databases are files on other hosts, and cannot be read."""
    ledgers_advice: str = (
        "stop each of these banks, copy its state/NAME.db (and the -wal file, if it exists) to this host, and pass"
        " --bank NAME FILE"
    )
    waives_ledgers: bool = False
    """Whether the operator gives up any payments that only the ``remote_banks`` have recorded."""
    time_zone: tzinfo = UTC
    dry_run: bool = False
    """Whether to report the result without changing anything. A dry run does not require ``choice``."""


class GatewayRecoveryResult(Struct, kw_only=True):
    """The result of recovering the gateway. The recovery was exact if ``uncertain`` is None."""

    commit_log: str | None
    """The directory of the commit log that was replayed, or None if no log was replayed."""
    replayed: int
    """The number of decisions that came from the commit log and from the old copy of the database."""
    committed: int = 0
    declined: int = 0
    """``committed`` and ``declined`` count the decisions that were inferred from the banks' ledgers."""
    unknown: list[str] = []
    """One line of text for each hold whose outcome is unknown, and so requires a heuristic decision."""
    epoch: int = 0
    windows: dict[int, bool] = {}
    """Maps the number of each settlement window that replaces lost windows to whether it is settled."""
    uncertain: UncertainAccess | None = None
    without_password: list[str] = []
    unconfirmed_end: str = ""
    """Where the log ends, if no file on another disk rules out that the log's disk had stopped responding."""


class Start(Struct):
    """A copy of the database, the log that continues it, and the ``position`` that they reach together."""

    copy: Copy
    copied: LogPosition
    position: LogPosition
    log: TrustedLog | None
    logs: Sequence[TrustedLog]

    def explain_doubt(self, heads: Heads) -> str:
        """Return why the history may have continued after ``position``, or an empty string."""
        if self.log:
            return self.log.explain_doubt(heads)
        return heads.explain_doubt(self.position, heads.entries) or "no commit log continues this history"

    def describe(self, heads: Heads) -> str:
        """Describe how far the known history reaches."""
        lines = [log.describe() for log in self.logs] or [heads.describe_missing_logs()]
        if self.copy:
            name = f"backup {self.copy.path}" if isinstance(self.copy, Backup) else "existing database"
            lines.append(f"The {name} ends at {describe_position(self.copied.head)}.")
        return "\n".join(lines)


async def choose_start(own: Database | None, backup: Backup | None, heads: Heads) -> Start:
    """Return the copy that reaches furthest. The node's ``own`` copy is not authenticated, so it loses a tie.

    Raises `UnusableBackup`, and `RecoveryError` if the commit log cannot be authenticated.
    """
    starts = []
    if backup:
        saved = LogPosition(backup.manifest.timeline, 0, backup.manifest.heads[GATEWAY])
        starts.append(_examine(backup, saved, heads))
        if _is_abandoned(starts[0], heads):
            raise abandoned(backup)
    else:
        starts.append(_examine(None, LogPosition(), heads))
    if own and starts[0].explain_doubt(heads):
        async with await own.open_gateway() as store:
            start = _examine(own, await store.tables.position(), heads)
        if not _is_abandoned(start, heads):
            starts.append(start)
    return max(starts, key=lambda start: (start.position.head.number, start.position.serial))


def _examine(copy: Copy, copied: LogPosition, heads: Heads) -> Start:
    logs = examine_authentic_logs(heads, copied)
    log = logs[0] if logs and logs[0].continues and not copied.is_after(logs[0].end) else None
    return Start(copy, copied, log.end if log else copied, log, logs)


def _is_abandoned(start: Start, heads: Heads) -> bool:
    """Return whether the gateway's history has left a copy behind."""
    timeline = max([heads.timeline, *(log.end.timeline for log in start.logs)])
    has_diverged = any(log.fault is Fault.DIVERGED and log.end.timeline == timeline for log in start.logs)
    is_ahead = bool(heads.entries) and all(entry.number < start.copied.head.number for entry in heads.entries)
    is_older = (
        start.copy.manifest.predates(timeline)
        if isinstance(start.copy, Backup)
        else timeline > start.copied.timeline
    )
    return not start.log and is_older and (has_diverged or is_ahead)


async def replay_history(store: GatewayStore, start: Start, own: Database | None, order: GatewayRecovery) -> None:
    """Replay the log into ``store``, which contains the copy. ``own`` is the readable database to be replaced."""
    if start.log:
        await replay_log(start.log, store, order.time_zone)
    await raise_epoch(store, order.heads.epoch)
    if own:
        async with await own.open_gateway() as old:
            for bank, address in (await old.banks()).items():
                await store.save_bank(bank, address)


async def complete_history(
    store: GatewayStore,
    start: Start,
    current: Mapping[str, Ledger],
    lost: Sequence[str],
    audited: AuditCheckpoint | None,
    order: GatewayRecovery,
) -> GatewayRecoveryResult:
    """Record the recovery in ``store``, and add what only the ``current`` ledgers know.

    ``lost`` lists the banks whose ledgers will be rolled forward, and ``audited`` is the checkpoint of a backup
    that ``store`` contains. Raises `RecoveryError`, which includes `ChoiceNeeded` and `AlteredDatabase`.
    """
    absent = [*lost, *order.remote_banks]
    with ExitStack() as stack:
        ledgers = [_read_verified(bank, ledger.database, audited, stack) for bank, ledger in current.items()]
        unknown = [await _without_known(store, ledger, stack) for ledger in ledgers]
        doubt = start.explain_doubt(order.heads)
        proven = await find_proven_loss(store, order.heads, start.position, current)
        if not (doubt or proven or order.heads.admits_unauthenticated):
            await _refuse_claims(store, unknown, current)
        rebuilt = await _infer_tail(store, unknown, absent, stack.enter_context(closing(Grouping())))
        seen = [checkpoint for ledger in ledgers if (checkpoint := _newest_checkpoint(ledger))]
        later_at_banks = await _find_later_at_banks(store, seen, rebuilt, (await store.tables.position()).epoch)

        # An honest bank whose checkpoint is not at hand has seen the known history at most.
        head, now_us = start.position.head, time.time_ns() // 1000
        others = {*current, *absent} - {checkpoint.node for checkpoint in seen} if head.number else ()
        superseded = encode_checkpoints(
            [*seen, *(PeerCheckpoint(bank, head.number, head.hash) for bank in others)]
        )
        entry = 1 + max([head.number, *(checkpoint.number for checkpoint in seen)])
        recovery = Recovery(entry, head.number, order.actor, order.reason, now_us, superseded)
        bank_heads = {bank: ledger.head for bank, ledger in current.items() if ledger.head.number}
        await record_recovery(store, recovery, bank_heads)
        return await _finish(store, start, rebuilt, doubt or later_at_banks or proven, order)


async def _without_known(store: GatewayStore, ledger: BankRecords, stack: ExitStack) -> BankRecords:
    """Return a ledger with only those entries and holds on which ``store`` has no decision."""
    kept, count = stack.enter_context(closing(Grouping())), 0
    with Progress(f"comparing with the ledger of {ledger.name}", ledger.count) as progress:
        for page in progress.track(ledger.entries()):
            entries = [entry for entry in page if entry.payment_id]
            _validate_records(ledger.name, entries)
            known = await store.load_decisions({entry.key for entry in entries})
            rows = [(b"", entry.sequence, pickle.dumps(entry)) for entry in entries if entry.key not in known]
            kept.add(rows)
            count += len(rows)
    _validate_records(ledger.name, ledger.holds)
    known = await store.load_decisions({hold.key for hold in ledger.holds})
    holds = [hold for hold in ledger.holds if hold.key not in known]
    return replace(ledger, entries=lambda: pages(_unpickle(kept)), holds=holds, count=count + len(holds))


async def _refuse_claims(
    store: GatewayStore, unknown: Sequence[BankRecords], current: Mapping[str, Ledger]
) -> None:
    """Raise `RecoveryError` if any result of `_without_known` implies that ``store`` is incomplete."""
    epoch, recoveries, claimants = (await store.tables.position()).epoch, await store.recoveries(), []
    for ledger in unknown:
        checkpoint, entries = _newest_checkpoint(ledger), chain.from_iterable(ledger.entries())
        if (
            any(entry.outcome is Outcome.COMMITTED or entry.epoch > epoch for entry in entries)
            or any(hold.epoch > epoch for hold in ledger.holds)
            or (checkpoint and await check_gateway_checkpoint(store, recoveries, ledger.name, checkpoint))
        ):
            claimants.append(f"{ledger.name} ({current[ledger.name].database})")
    if claimants:
        raise RecoveryError(
            "nothing was changed. The commit log is complete, but these ledgers claim a later history without"
            f" proof: {', '.join(claimants)}. Move them away and repeat this command, which then rebuilds them. If"
            " you trust them, for example because their banks run release 1.2, pass --unauthenticated instead"
        )


async def _infer_tail(
    store: GatewayStore, ledgers: Sequence[BankRecords], absent: Sequence[str], tail: Grouping
) -> RebuiltRecords:
    """Infer the decisions that the results of `_without_known` imply, and sort them in ``tail``."""

    def sort(decisions: Iterable[Decision]) -> Iterable[Decision]:
        for page in pages(decisions):
            tail.add([(b"", decision.sequence, pickle.dumps(decision)) for decision in page])
        return _unpickle(tail)

    count, last_sequence = sum(ledger.count for ledger in ledgers), (await store.chain_head()).last_sequence
    with closing(Grouping()) as missing, Progress("inferring the missing transactions", 2 * count) as progress:
        for traces in progress.track(pages(trace_journals(ledgers, absent))):
            missing.add([(msgpack.encode(trace.key), trace.position, pickle.dumps(trace)) for trace in traces])
        by_key = chain.from_iterable(progress.track(pages(_unpickle(missing))))
        return rebuild_decisions(by_key, last_sequence, ledgers, sort)


def _unpickle(grouping: Grouping) -> Iterator[Any]:
    # This process wrote the values, and no other process can open their file.
    return (pickle.loads(value) for _, values in grouping.groups() for value in values)  # noqa: S301


async def _finish(
    store: GatewayStore, start: Start, rebuilt: RebuiltRecords, doubt: str, order: GatewayRecovery
) -> GatewayRecoveryResult:
    """Deal with the missing history if there is any ``doubt``, and set the position of the new database."""
    heads, position, now_us = order.heads, start.position, time.time_ns() // 1000
    if order.remote_banks and not order.waives_ledgers and (doubt or not heads.are_from_this_boot):
        raise RecoveryError(
            f"the commit log may lack decisions, because {doubt or 'the machine has restarted'}. The recovery"
            f" therefore needs the ledgers of {', '.join(order.remote_banks)}: {order.ledgers_advice}"
        )
    result = GatewayRecoveryResult(
        commit_log=str(start.log.folder) if start.log else None,
        replayed=position.head.last_sequence,
        epoch=await raise_epoch(store, rebuilt.epoch),
    )
    if start.log and not all(location.head_files[1].exists() for location in heads.locations):
        result.unconfirmed_end = describe_position(position.head, start.log.at_us)
    edited_at_us = order.users_edited_at_us
    if order.is_users_file_old or (edited_at_us and await was_users_file_applied_after(store, edited_at_us)):
        await outdate_users_file(store, order.declared, order.actor)
    if doubt:
        await _add_tail(store, HashChain(await store.chain_head()), rebuilt, start.copied.epoch, order.time_zone)
        result.committed, result.declined = rebuilt.ended[Outcome.COMMITTED], rebuilt.ended[Outcome.DECLINED]
        result.windows = await _add_windows(store, rebuilt, order.actor, now_us)
        choice = order.choice or (AccessChoice.KEEP if order.dry_run else None)
        cause = f"{start.describe(heads)}\nThere may be later changes that are not known, because {doubt}."
        result.uncertain = await review_uncertain_access(store, cause, choice, order.actor, order.declared)
        result.without_password = await prepare_new_timeline(store, order.actor)

    # The gateway logs a decision before it tells anybody. So if even its unsynced commits have survived, an
    # attempt without a decision was never decided, and presumed abort ends it as after any crash.
    unknown = rebuilt.unknown if doubt or not heads.are_from_this_boot else ()
    result.unknown = [
        f"payment {format_payment_id(hold.payment_id)} of {hold.initiator}: {hold.received}" for hold in unknown
    ]
    timeline, serial = position.timeline, position.serial + 1
    if start.copy:
        # A copy lacks the older sessions and notes. The skipped serial makes the log take a new snapshot of them.
        await store.commit(GatewayChanges(registry=RegistryWrites(notes={USERS_NOTE: ""})))
        serial += 1
    if doubt or any(log.fault is Fault.DAMAGED for log in start.logs):
        timeline, serial = next_timeline(heads, position), 0
    await store.commit(with_serial(GatewayChanges(contradictions=unknown), timeline, serial))
    return result


async def _find_later_at_banks(
    store: GatewayStore, checkpoints: Sequence[PeerCheckpoint], rebuilt: RebuiltRecords, epoch: int
) -> str:
    """Describe something that the banks have seen and ``store`` lacks, or return an empty string."""
    recoveries = await store.recoveries()
    for checkpoint in checkpoints:
        _require_plausible(checkpoint.node, "chain entry", checkpoint.number)
    if posted := rebuilt.ended[Outcome.COMMITTED]:
        return f"the banks have posted later transactions ({posted:,})"
    for checkpoint in checkpoints:
        if await check_gateway_checkpoint(store, recoveries, checkpoint.node, checkpoint):
            return (
                f"{checkpoint.node} has seen chain entry {checkpoint.number:,}, which is not part of the known"
                " history"
            )
    return "the banks have seen a later start of the gateway" if rebuilt.epoch > epoch else ""


async def _add_tail(
    store: GatewayStore, hash_chain: HashChain, rebuilt: RebuiltRecords, copied_epoch: int, time_zone: tzinfo
) -> None:
    """Append the decisions that the banks' ledgers imply."""
    totals = await current_totals(store, time_zone)
    with Progress("writing the missing transactions", rebuilt.ended.total()) as progress:
        for decisions in progress.track(pages(rebuilt.decisions)):
            totals.replay(decisions, time_zone)
            hash_chain.append(decisions, time.time_ns() // 1000)
            await store.commit(GatewayChanges(decisions, chain=hash_chain.take_changes()))
    # Missing records caused the other contradictions. Each is now recovered, or listed in ``rebuilt.unknown``.
    kept = [
        found
        for found in await store.contradictions()
        if found.recorded != RECORDS_LOST and not 0 < copied_epoch < found.epoch <= rebuilt.epoch
    ]
    await store.commit(GatewayChanges(rows=[RowChange("contradiction", is_cleared=True)]))
    await store.commit(GatewayChanges(contradictions=kept, totals=totals))


async def _add_windows(store: GatewayStore, rebuilt: RebuiltRecords, actor: str, now_us: int) -> dict[int, bool]:
    """Record the windows that the banks' ledgers show as settled, and return the replacements for lost ones."""
    windows = Windows(await store.windows())
    last = next(reversed(windows.closed.values()), Window(0, 0, 0, {}, 0))
    cancelled = set(await cancelled_debts(store, windows))
    records = settle_again(windows, cancelled, rebuilt.settlements, actor, now_us)
    records += recover_windows(last, rebuilt.settlements, actor, now_us)
    hash_chain, chained = HashChain(await store.chain_head()), []
    for window in records:
        hash_chain.append([], now_us, [window.action])
        chained.append(replace(window, entry=hash_chain.head.number))
    await store.commit(GatewayChanges(chain=hash_chain.take_changes(), windows=chained))
    return {window.number: bool(window.settled_at_us) for window in chained if window.is_recovered}


async def record_recovery(store: GatewayStore, recovery: Recovery, heads: Mapping[str, ChainHead]) -> HashChain:
    """Commit the record of a recovery, together with a checkpoint for each bank's chain head in ``heads``.

    Returns the gateway's hash chain, ready for further entries to be appended.
    """
    hash_chain = HashChain(await store.chain_head())
    for bank, head in heads.items():
        hash_chain.add_checkpoint(bank, head)
    hash_chain.skip_to(recovery.entry)
    hash_chain.append([], recovery.at_us, [recovery.action])
    await store.commit(GatewayChanges(recoveries=[recovery], chain=hash_chain.take_changes()))
    return hash_chain


async def record_ledger(store: GatewayStore, bank: str, head: ChainHead, actor: str, reason: str) -> None:
    """Record that a bank's ledger was rolled forward, and that its hash chain now ends in ``head``."""
    follows, now_us = (await store.chain_head()).number, time.time_ns() // 1000
    superseded = encode_checkpoints(filter(None, [await store.newest_checkpoint(bank)]))
    recovery = Recovery(follows + 1, follows, actor, reason, now_us, superseded, bank)
    await record_recovery(store, recovery, {bank: head})


def _read_verified(
    bank: str, database: Database, audited: AuditCheckpoint | None, stack: ExitStack
) -> BankRecords:
    """Read and verify a ledger from the checkpoint on, or wholly if the ledger does not contain the checkpoint."""
    try:
        ledger = stack.enter_context(database.read_bank(bank, audited.heads[bank] if audited else None))
    except NotInChain:
        return _read_verified(bank, database, None, stack)
    if findings := list(check_journal(ledger, audited.ledger(bank) if audited else None)):
        raise AlteredDatabase(bank, summarize_findings(findings))
    return ledger


def _validate_records(bank: str, records: Sequence[Entry | Hold]) -> None:
    """Reject impossible records. A valid hash chain is not enough, because a compromised bank can compute it."""
    try:
        validate_ledger_records(records)
    except ProtocolError as error:
        raise RecoveryError(
            f"{bank}'s ledger was altered: it contains a record that a bank would never write ({error})"
        ) from error
    _require_plausible(bank, "epoch", max((record.epoch for record in records), default=0))


def _require_plausible(bank: str, what: str, number: int) -> None:
    """Reject an epoch or a chain entry number that exceeds the number of microseconds since 1970.

    The limit grows with time. With a fixed limit, a compromised bank could claim a number exactly at the limit.
    The gateway would then exceed the limit, and the next recovery would blame the honest banks.
    """
    if number > time.time_ns() // 1000:
        raise RecoveryError(
            f"{bank}'s ledger was altered: it refers to {what} {number} of the gateway, which is impossibly high"
        )


def _newest_checkpoint(ledger: BankRecords) -> PeerCheckpoint | None:
    """Return a bank's highest checkpoint of the gateway's chain, under the bank's name.

    It need not be the last one stored, because messages of an old stream can arrive late during a reconnect.
    """
    newest = max((each for _, each in ledger.chain.checkpoints() if each.node == GATEWAY), default=None)
    return replace(newest, node=ledger.name) if newest else None
