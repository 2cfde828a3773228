"""Rebuilds the gateway's database from the banks' ledgers, and from its own logs for what no bank knows.

An old copy, if there is one, becomes the start of the new database, and is kept under another name. Its sessions
end, because some may have been revoked since. Nothing changes until the new database is complete and audited.
"""

import pickle
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import UTC, tzinfo
from heapq import merge
from itertools import chain, islice
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

from msgspec import Struct
from msgspec.structs import replace

from nodes.audit.checks import audit, check_journal
from nodes.audit.reconcile import summarize_findings
from nodes.core.hash_chain import ChainHead, HashChain, PeerCheckpoint
from nodes.core.ledger import Entry, Hold
from nodes.core.models import Outcome
from nodes.core.records import (
    GATEWAY,
    RECORDS_LOST,
    BankRecords,
    Chain,
    GatewayRecords,
    Recovery,
    encode_checkpoints,
)
from nodes.core.validation import ProtocolError, format_payment_id
from nodes.gateway.banks.handshake import check_gateway_checkpoint
from nodes.recovery.access import RestoredAccess, restore_access
from nodes.recovery.checkout import restore_checkout
from nodes.recovery.logs import GatewayLogs
from nodes.recovery.rules import RebuiltRecords, RecoveryError, Sort, rebuild_decisions
from nodes.recovery.windows import restore_windows
from nodes.storage.copy import copy_gateway, pages
from nodes.storage.interface import Database, GatewayChanges, GatewayStore
from nodes.wire.validation import validate_ledger_records

_NO_RECORDS = GatewayRecords(0, lambda: iter(()), (), (), Chain(lambda: iter(()), lambda: iter(())))
_SORT_RUN_LENGTH = 200_000
"""The number of items that a sort keeps in memory: about 100 MB."""
_SORT_PAGE_LENGTH = 1000


class GatewayRecoveryResult(Struct):
    """The number of rebuilt decisions by outcome, and a line for each hold whose outcome is ``unknown``.

    ``restored_windows`` are the settlement windows that were closed or settled again, and ``windows`` those that
    stand for lost ones, each with whether it is settled. ``lost_windows`` are in the audit log, but do not fit the
    ledgers. ``files`` counts the payment files that were registered again, and ``damaged_lines`` the lines of each
    log that were skipped.
    """

    committed: int
    declined: int
    unknown: list[str]
    epoch: int
    previous_file: str | None
    windows: dict[int, bool]
    restored_windows: dict[int, bool]
    lost_windows: list[int]
    files: int
    transaction_logs: list[str]
    audit_logs: list[str]
    damaged_lines: dict[str, int]
    access: RestoredAccess


async def recover_gateway(  # noqa: PLR0913
    database: Database,
    banks: Mapping[str, Database],
    actor: str,
    reason: str,
    *,
    sort: Sort,
    log_folders: Iterable[Path] = (),
    time_zone: tzinfo = UTC,
    dry_run: bool = False,
) -> GatewayRecoveryResult:
    """Replace ``database`` with one rebuilt from the databases of all ``banks``, and from the gateway's logs.

    ``sort`` gets an item for every record; `external_sort` bounds its memory. Raises `RecoveryError` and
    `nodes.storage.interface.DatabaseError`.
    """
    logs = GatewayLogs(log_folders)
    with database.staging() as staged, ExitStack() as reading:
        ledgers = [reading.enter_context(banks[name].read_bank(name)) for name in sorted(banks)]
        _validate_ledgers(ledgers)
        async with await staged.open_gateway() as store:
            if database.exists():
                await _copy_addresses(database, store)
            with database.read_gateway() if database.exists() else nullcontext(_NO_RECORDS) as old:
                rebuilt, is_stale = await _rebuild(
                    store, old, ledgers, logs, sort=sort, time_zone=time_zone, actor=actor, reason=reason
                )
                # One that was created after the loss knows nothing of earlier changes. No bank has served it.
                is_copy = any(each.is_committed for page in old.decisions() for each in page)
                copied_at_us = old.registry.changed_at_us if is_copy else 0
                registered = {(file.user, file.name) for file in old.files}
            files = [file for file in logs.files() if (file.user, file.name) not in registered]
            for page in pages(files):
                await store.commit(GatewayChanges(files=page))
            windows = await restore_windows(store, rebuilt, logs, actor, time.time_ns() // 1000)
            access = await restore_access(store, logs, actor, copied_at_us)
            checkout = await restore_checkout(store, logs, with_requests=True)
        if not (is_stale or files or checkout or windows.written or access.changed):
            raise RecoveryError("the gateway's database is up to date with the banks: there is nothing to recover")
        _audit_result(staged, ledgers)
        previous = None if dry_run else database.replace_with(staged)
    return GatewayRecoveryResult(
        committed=rebuilt.ended[Outcome.COMMITTED],
        declined=rebuilt.ended[Outcome.DECLINED],
        unknown=[
            f"payment {format_payment_id(each.payment_id)} of {each.initiator}: {each.received}"
            for each in rebuilt.unknown
        ],
        epoch=rebuilt.epoch,
        previous_file=previous,
        windows={window.number: bool(window.settled_at_us) for window in windows.written if window.is_recovered},
        restored_windows={
            each.number: bool(each.settled_at_us) for each in windows.written if not each.is_recovered
        },
        lost_windows=windows.lost,
        files=len(files),
        transaction_logs=list(map(str, logs.transaction_logs)),
        audit_logs=list(map(str, logs.audit_logs)),
        damaged_lines=dict(logs.damaged),
        access=access,
    )


async def record_recovery(store: GatewayStore, recovery: Recovery, heads: Mapping[str, ChainHead]) -> HashChain:
    """Commit a recovery with checkpoints of the banks' ``heads``, and return the end of the gateway's chain."""
    hash_chain = HashChain(await store.chain_head())
    for bank, head in heads.items():
        hash_chain.add_checkpoint(bank, head)
    hash_chain.skip_to(recovery.entry)
    hash_chain.append([], recovery.at_us, [recovery.action])
    await store.commit(GatewayChanges(recoveries=[recovery], chain=hash_chain.take_changes()))
    return hash_chain


def _validate_ledgers(ledgers: Sequence[BankRecords]) -> None:
    """Trust no ledger: a compromised bank can hash anything, and its records are about to become decisions."""
    if findings := [finding for ledger in ledgers for finding in check_journal(ledger)]:
        raise RecoveryError(f"the banks' ledgers are damaged: {summarize_findings(findings)}")
    for ledger in ledgers:
        entries = ([entry for entry in page if entry.payment_id] for page in ledger.entries())
        for records in chain[Sequence[Entry | Hold]]([ledger.holds], entries):
            try:
                validate_ledger_records(records)
            except ProtocolError as error:
                message = f"{ledger.name}'s ledger has a record that no bank writes ({error}): it was altered"
                raise RecoveryError(message) from error
            _require_plausible(ledger.name, "epoch", max((record.epoch for record in records), default=0))


def _require_plausible(bank: str, what: str, number: int) -> None:
    """Reject a counter of the gateway that exceeds the microseconds since 1970.

    A compromised bank could claim exactly a fixed limit, and the next recovery would blame the honest banks.
    """
    if number > time.time_ns() // 1000:
        raise RecoveryError(
            f"{bank}'s ledger refers to {what} {number} of the gateway, which is impossibly high: it was altered"
        )


async def _copy_addresses(old: Database, store: GatewayStore) -> None:
    """Take over the banks' addresses. Opening the old copy refuses it wherever the gateway itself would."""
    async with await old.open_gateway() as old_store:
        for bank, address in (await old_store.banks()).items():
            await store.save_bank(bank, address)


async def _rebuild(  # noqa: PLR0913
    store: GatewayStore,
    old: GatewayRecords,
    ledgers: Sequence[BankRecords],
    logs: GatewayLogs,
    *,
    sort: Sort,
    time_zone: tzinfo,
    actor: str,
    reason: str,
) -> tuple[RebuiltRecords, bool]:
    """Write the ``old`` records to ``store``, then the recovery, then the missing decisions.

    Returns those, and whether ``old`` was stale.
    """
    if old.file_errors:
        raise RecoveryError(f"the gateway's database is damaged: {old.file_errors[0]}; move it away and retry")
    head = old.chain.newest() or await store.chain_head()
    known = (decision.transaction.key for page in old.decisions() for decision in page)
    rebuilt = rebuild_decisions(known, head.last_sequence, ledgers, sort, logs.decisions())
    checkpoints = [checkpoint for ledger in ledgers if (checkpoint := _newest_checkpoint(ledger))]
    for checkpoint in checkpoints:
        _require_plausible(checkpoint.node, "chain entry", checkpoint.number)
    # Missing records caused the others. Each of those is now recovered, or listed in ``rebuilt.unknown``.
    kept = [
        each
        for each in old.contradictions
        if each.recorded != RECORDS_LOST and not old.epoch < each.epoch <= rebuilt.epoch
    ]
    await copy_gateway(replace(old, epoch=max(old.epoch, rebuilt.epoch), contradictions=kept), store, time_zone)
    is_stale = await _is_stale(store, old, checkpoints, rebuilt)
    entry, now_us = 1 + max([head.number, *(each.number for each in checkpoints)]), time.time_ns() // 1000
    recovery = Recovery(entry, head.number, actor, reason, now_us, encode_checkpoints(checkpoints))
    heads = {ledger.name: newest for ledger in ledgers if (newest := ledger.chain.newest())}
    hash_chain = await record_recovery(store, recovery, heads)
    totals = await store.totals()
    for decisions in pages(rebuilt.decisions):
        totals.replay(decisions, time_zone)
        hash_chain.append(decisions, now_us)
        await store.commit(GatewayChanges(decisions, chain=hash_chain.take_changes()))
    await store.commit(GatewayChanges(contradictions=rebuilt.unknown, totals=totals))
    return rebuilt, is_stale


def _newest_checkpoint(ledger: BankRecords) -> PeerCheckpoint | None:
    """Return a bank's highest checkpoint of the gateway's chain, under the bank's name.

    It need not be the last one stored, because messages of an old stream can arrive late during a reconnect.
    """
    newest = max((each for _, each in ledger.chain.checkpoints() if each.node == GATEWAY), default=None)
    return replace(newest, node=ledger.name) if newest else None


async def _is_stale(
    store: GatewayStore, old: GatewayRecords, checkpoints: Sequence[PeerCheckpoint], rebuilt: RebuiltRecords
) -> bool:
    """Return whether ``old``, copied to ``store``, lacks anything. If not, presumed abort answers every hold."""
    mismatches = [await check_gateway_checkpoint(store, old.recoveries, each.node, each) for each in checkpoints]
    return (
        old.epoch == 0  # The database was lost, even if no bank can tell because there were no payments.
        or rebuilt.epoch > old.epoch
        or rebuilt.ended[Outcome.COMMITTED] > 0
        or rebuilt.from_log > 0
        or any(mismatches)
    )


def _audit_result(staged: Database, ledgers: Sequence[BankRecords]) -> None:
    with staged.read_gateway() as records:
        findings = audit(records, ledgers).findings
    if findings:
        message = f"the databases contradict each other: {summarize_findings(findings)}"
        if findings[0].check == "checkpoint":
            message += "; if that ledger was recovered after this copy was made, move the copy away and retry"
        raise RecoveryError(message)


@contextmanager
def external_sort(folder: Path) -> Iterator[Sort]:
    """Yield a stable merge sort that keeps its sorted runs on disk. Its results are readable until the block ends.

    The files in ``folder`` have no names, so not even a crash leaves them behind.
    """
    with ExitStack() as files:

        def sort(items: Iterable[Any], *, key: Callable[[Any], Any]) -> Iterator[Any]:
            remaining, runs = iter(items), []
            while run := sorted(islice(remaining, _SORT_RUN_LENGTH), key=key):
                file = files.enter_context(TemporaryFile(dir=folder))
                for start in range(0, len(run), _SORT_PAGE_LENGTH):
                    pickle.dump(run[start : start + _SORT_PAGE_LENGTH], file)
                runs.append(_read_run(file))
            return merge(*runs, key=key)

        yield sort


def _read_run(file: IO[bytes]) -> Iterator[Any]:
    end = file.tell()
    file.seek(0)
    while file.tell() < end:
        yield from pickle.load(file)  # noqa: S301 - this process wrote it, and no other can open it
