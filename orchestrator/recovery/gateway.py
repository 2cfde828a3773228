"""Rebuilds the gateway's database from its commit log and, if the log ends early, from the banks' ledgers.

The new database starts from whichever source reaches furthest: a commit log, an old copy of the database, or an
old copy followed by the log that continues it. The recovery is *exact* if neither the head files nor the banks
show any later history. If it is not exact, three more things happen:

    - The missing payments and settlements are inferred from the banks' ledgers (`orchestrator.recovery.rules`).
    - The operator decides what to do about access that may have been revoked (`orchestrator.recovery.access`).
    - All sessions are deleted, and a new timeline begins.

A commit log never overrules a bank's ledger. Nothing is changed until the new database is complete and has passed
an audit. An old copy of the database is kept under another name, and no commit log is modified.
"""

import pickle
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, nullcontext
from datetime import UTC, tzinfo
from itertools import chain
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import replace

from nodes.audit.checks import audit, check_journal
from nodes.audit.reconcile import summarize_findings
from nodes.common.progress import Progress
from nodes.core.hash_chain import ChainHead, HashChain, PeerCheckpoint
from nodes.core.ledger import Entry, Hold
from nodes.core.models import Decision, Outcome
from nodes.core.records import (
    GATEWAY,
    RECORDS_LOST,
    BankRecords,
    GatewayRecords,
    LogPosition,
    Recovery,
    encode_checkpoints,
)
from nodes.core.registry import DeclaredUser
from nodes.core.settlement import Window, Windows
from nodes.core.validation import ProtocolError, format_payment_id
from nodes.gateway.banks.handshake import check_gateway_checkpoint
from nodes.gateway.batch import cancelled_debts
from nodes.storage import Grouping
from nodes.storage.copy import copy_gateway, pages
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import with_serial
from nodes.storage.interface import Database, GatewayStore
from nodes.wire.validation import validate_ledger_records
from orchestrator.recovery.access import (
    AccessChoice,
    UncertainAccess,
    prepare_new_timeline,
    review_uncertain_access,
)
from orchestrator.recovery.replay import (
    Heads,
    TrustedLog,
    describe_position,
    examine_logs,
    next_timeline,
    raise_epoch,
    replay_log,
)
from orchestrator.recovery.rules import (
    RebuiltRecords,
    RecoveryError,
    rebuild_decisions,
    recover_windows,
    settle_again,
    trace_journals,
)


class GatewayRecovery(Struct, frozen=True, kw_only=True):
    """The parameters of an operator's request to recover the gateway."""

    actor: str
    reason: str
    heads: Heads
    choice: AccessChoice | None = None
    declared: Sequence[DeclaredUser] = ()
    """The users that are declared in users.json."""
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
    previous_file: str | None = None
    windows: dict[int, bool] = {}
    """Maps the number of each settlement window that replaces lost windows to whether it is settled."""
    uncertain: UncertainAccess | None = None
    without_password: list[str] = []


class _Start(Struct):
    """The history from which the new database starts, and the results of examining the commit logs."""

    position: LogPosition
    known: set[ChainHead]
    """The chain entries that are recorded in the head files and are also part of this history."""
    copy: GatewayRecords | None
    log: TrustedLog | None
    logs: Sequence[TrustedLog]

    def explain(self, heads: Heads, doubt: str) -> str:
        """Describe how far the known history reaches, and why the real history may have continued."""
        lines = [log.describe() for log in self.logs] or [heads.describe_missing_logs()]
        if self.copy and self.copy.position.head.number:
            lines.append(f"The existing database ends at {describe_position(self.copy.position.head)}.")
        return "\n".join([*lines, f"There may be later changes that are not known, because {doubt}."])


async def recover_gateway(
    database: Database, banks: Mapping[str, Database], order: GatewayRecovery
) -> GatewayRecoveryResult:
    """Replace ``database`` with a database rebuilt from the commit logs and the databases of all ``banks``.

    Raises `RecoveryError` if the database cannot be rebuilt, `nodes.storage.errors.DatabaseError` if a database
    cannot be used, and OSError if a file cannot be accessed.
    """
    with database.staging() as staged, ExitStack() as reading:
        ledgers = [reading.enter_context(banks[name].read_bank(name)) for name in sorted(banks)]
        _validate_ledgers(ledgers)
        async with await staged.open_gateway() as store:
            if database.exists():
                await _copy_addresses(database, store)
            with store.bulk_load(), closing(Grouping()) as tail:
                with database.read_gateway() if database.exists() else nullcontext(None) as old:
                    start = _choose_start(old, order.heads)
                    if start.copy:
                        await copy_gateway(start.copy, store, order.time_zone)
                if start.log:
                    await replay_log(start.log, store, order.time_zone)
                rebuilt = await _infer_tail(store, ledgers, tail)
                result = await _finish(store, start, rebuilt, ledgers, order)
        _audit_result(staged, ledgers, start)
        result.previous_file = None if order.dry_run else database.replace_with(staged)
    return result


def _choose_start(old: GatewayRecords | None, heads: Heads) -> _Start:
    if old and old.file_errors:
        raise RecoveryError(f"the gateway's database is damaged: {old.file_errors[0]}; move it away and retry")
    position = old.position if old and old.position.head.number else LogPosition()
    for copy in dict.fromkeys([position, LogPosition()]):
        logs = examine_logs(heads, copy)
        for log in logs:
            if log.length and log.end.is_after(position) and log.end.head.number >= position.head.number:
                return _Start(log.end, log.known, old if copy.head.number else None, log, logs)
    known = heads.entries.intersection(old.chain.entries()) if old else set()
    return _Start(position, known, old, None, logs)


async def _infer_tail(store: GatewayStore, ledgers: Sequence[BankRecords], tail: Grouping) -> RebuiltRecords:
    """Infer the decisions that the banks imply and ``store`` lacks, and sort them in ``tail``."""

    def sort(decisions: Iterable[Decision]) -> Iterable[Decision]:
        for page in pages(decisions):
            tail.add([(b"", decision.sequence, pickle.dumps(decision)) for decision in page])
        return _unpickle(tail)

    with closing(Grouping()) as missing:
        count = 0
        with Progress("comparing with the banks' ledgers", sum(ledger.count for ledger in ledgers)) as progress:
            for traces in progress.track(pages(trace_journals(ledgers))):
                known = await store.load_decisions({trace.key for trace in traces})
                unknown = [trace for trace in traces if trace.key not in known]
                missing.add(
                    [(msgpack.encode(trace.key), trace.position, pickle.dumps(trace)) for trace in unknown]
                )
                count += len(unknown)
        last_sequence = (await store.chain_head()).last_sequence
        with Progress("inferring the missing transactions", count) as progress:
            by_key = chain.from_iterable(progress.track(pages(_unpickle(missing))))
            return rebuild_decisions(by_key, last_sequence, ledgers, sort)


def _unpickle(grouping: Grouping) -> Iterator[Any]:
    # This process wrote the values, and no other process can open their file.
    return (pickle.loads(value) for _, values in grouping.groups() for value in values)  # noqa: S301


async def _finish(
    store: GatewayStore,
    start: _Start,
    rebuilt: RebuiltRecords,
    ledgers: Sequence[BankRecords],
    order: GatewayRecovery,
) -> GatewayRecoveryResult:
    """Record the recovery in ``store``, which has the known history, and add what only the banks know."""
    heads, position, now_us = order.heads, start.position, time.time_ns() // 1000
    checkpoints = [checkpoint for ledger in ledgers if (checkpoint := _newest_checkpoint(ledger))]
    copied_epoch = start.copy.epoch if start.copy else 0
    known_epoch = max(copied_epoch, heads.epoch if start.log else 0)
    later_at_banks = await _find_later_at_banks(store, checkpoints, rebuilt, known_epoch)
    if copied_epoch and not (start.log or later_at_banks or heads.find_later(position, start.known)):
        raise RecoveryError("the gateway's database is up to date with the banks: there is nothing to recover")
    doubt = heads.explain_doubt(position, start.known) or later_at_banks
    if not (doubt or start.log):
        doubt = "no history was found in a database or in a commit log"

    result = GatewayRecoveryResult(
        commit_log=str(start.log.folder) if start.log else None,
        replayed=position.head.last_sequence,
        epoch=await raise_epoch(store, max(known_epoch, rebuilt.epoch)),
    )
    entry = 1 + max([position.head.number, *(checkpoint.number for checkpoint in checkpoints)])
    recovery = Recovery(
        entry, position.head.number, order.actor, order.reason, now_us, encode_checkpoints(checkpoints)
    )
    bank_heads = {ledger.name: newest for ledger in ledgers if (newest := ledger.chain.newest())}
    hash_chain = await record_recovery(store, recovery, bank_heads)
    if doubt:
        await _add_tail(store, hash_chain, rebuilt, copied_epoch, order.time_zone)
        result.committed, result.declined = rebuilt.ended[Outcome.COMMITTED], rebuilt.ended[Outcome.DECLINED]
        result.windows = await _add_windows(store, rebuilt, order.actor, now_us)
        choice = order.choice or (AccessChoice.KEEP if order.dry_run else None)
        result.uncertain = await review_uncertain_access(
            store, start.explain(heads, doubt), choice, order.actor, order.declared
        )
        result.without_password = await prepare_new_timeline(store)

    # The gateway logs a decision before it tells anybody. So if even its unsynced commits have survived, an
    # attempt without a decision was never decided, and presumed abort ends it as after any crash.
    unknown = rebuilt.unknown if doubt or not heads.are_from_this_boot else ()
    result.unknown = [
        f"payment {format_payment_id(hold.payment_id)} of {hold.initiator}: {hold.received}" for hold in unknown
    ]
    timeline, serial = position.timeline, position.serial + 1
    if doubt or any(log.problem and not log.is_torn for log in start.logs):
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
    totals = await store.totals()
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


def _validate_ledgers(ledgers: Sequence[BankRecords]) -> None:
    """Verify and validate every bank's records before they are turned into decisions.

    A valid hash chain is not enough, because a compromised bank can compute the hash of any record.
    """
    if findings := [finding for ledger in ledgers for finding in check_journal(ledger)]:
        raise RecoveryError(f"the banks' ledgers are damaged: {summarize_findings(findings)}")
    with Progress("validating the banks' records", sum(ledger.count for ledger in ledgers)) as progress:
        for ledger in ledgers:
            _validate_records(ledger.name, ledger.holds)
            for page in progress.track(ledger.entries()):
                _validate_records(ledger.name, [entry for entry in page if entry.payment_id])


def _validate_records(bank: str, records: Sequence[Entry | Hold]) -> None:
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


async def _copy_addresses(old: Database, store: GatewayStore) -> None:
    """Copy the banks' addresses from the old database, which fails if the gateway would refuse to open it."""
    async with await old.open_gateway() as old_store:
        for bank, address in (await old_store.banks()).items():
            await store.save_bank(bank, address)


def _newest_checkpoint(ledger: BankRecords) -> PeerCheckpoint | None:
    """Return a bank's highest checkpoint of the gateway's chain, under the bank's name.

    It need not be the last one stored, because messages of an old stream can arrive late during a reconnect.
    """
    newest = max((each for _, each in ledger.chain.checkpoints() if each.node == GATEWAY), default=None)
    return replace(newest, node=ledger.name) if newest else None


def _audit_result(staged: Database, ledgers: Sequence[BankRecords], start: _Start) -> None:
    with staged.read_gateway() as records:
        findings = audit(records, ledgers).findings
    if findings:
        message = f"the databases contradict each other: {summarize_findings(findings)}"
        if start.log:
            message += (
                f"; the commit log in {start.log.folder} was replayed. If a bank's"
                " database is an old copy, replace it with the newest copy. Otherwise, the commit log belongs to"
                " a timeline that was abandoned by a restore, and you must move the log away"
            )
        elif findings[0].check == "checkpoint":
            message += (
                "; if that bank's ledger was recovered after this copy of the gateway's database was made, move"
                " the copy away and retry"
            )
        raise RecoveryError(message)
