"""Chooses the backup and the last record of a step back in time, and copies the history up to that record."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from nodes.common.local_time import format_with_offset
from nodes.common.progress import Progress
from nodes.core.history.hash_chain import ChainHead
from nodes.core.history.replay import RecoveryError
from nodes.core.process_names import GATEWAY
from nodes.recovery.gateway import GatewayRecovery, read_action_times, read_time
from nodes.recovery.manifest import Backup
from nodes.recovery.point_in_time.effects import StepBack
from nodes.storage.copy import current_totals
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import GatewayStore

END_OF_BACKUP = -1
"""The target of a step back to the last record of the newest backup, in place of a time."""


class NoEarlierBackup(RecoveryError):
    """None of the given backups is old enough for a step back."""


def format_time(at_us: int) -> str:
    """Return a Unix time in microseconds in the cluster's time zone, in a form that ``--to`` accepts."""
    return format_with_offset(datetime.fromtimestamp(at_us // 1_000_000, UTC))


async def choose_backup(latest: GatewayStore, backups: Sequence[Backup], to_us: int) -> Backup:
    """Return the first of ``backups`` that ``latest`` continues and that contains no record after ``to_us``.

    A backup that was written after ``to_us`` is the last choice, because its unchained tables may contain later
    changes. Raises `RecoveryError` if ``to_us`` is outside the kept history.
    """
    ends_at_us, oldest_us, usable = await read_time(latest, await latest.chain_head()), None, []
    if to_us > ends_at_us:
        raise RecoveryError(
            f"nothing was changed, because the history ends at {format_time(ends_at_us)}, and not after"
            f" {format_time(to_us)}: choose an earlier time, or omit --to to recover all of it"
        )
    for backup in backups:
        if await latest.tables.has_entry(head := backup.manifest.heads[GATEWAY]):
            oldest_us = await read_time(latest, head)
            if to_us == END_OF_BACKUP or oldest_us <= to_us:
                usable.append(backup)
    if usable:
        return next((backup for backup in usable if backup.manifest.created_at_us <= to_us), usable[0])
    choice = "omit --to to recover the whole history"
    if oldest_us is not None and oldest_us + 999_999 <= ends_at_us:
        choice = f"choose a time from {format_time(oldest_us + 999_999)} to {format_time(ends_at_us)}"
    raise NoEarlierBackup(
        "nothing was changed, because going back needs a backup of this history from before that time, and"
        f" none was found: pass the directory of such a backup with --backup, or {choice}. To get one from an"
        " off-site repository, see docs/how-to/recovery.md#go-back-beyond-the-local-backups"
    )


async def find_end(latest: GatewayStore, backup: Backup, to_us: int) -> ChainHead:
    """Return the chain entry before the first one after ``backup`` that has a record later than ``to_us``."""
    end, last = backup.manifest.heads[GATEWAY], (await latest.chain_head()).number
    times = await read_action_times(latest)
    while end.number < last and to_us != END_OF_BACKUP:
        page = await latest.tables.read_chained(end, last)
        later = next((decision for decision in page.decisions if decision.decided_at_us > to_us), None)
        for entry in page.chain.entries:
            if times.get(entry.number, 0) > to_us or (later and entry.last_sequence >= later.sequence):
                return end
            end = entry
    return end


async def copy_until(store: GatewayStore, latest: GatewayStore, end: ChainHead, order: GatewayRecovery) -> None:
    """Append the records of ``latest`` up to ``end`` to ``store``, which contains a backup."""
    head, totals = await store.chain_head(), await current_totals(store, order.time_zone)
    with Progress("copying the history", end.last_sequence - head.last_sequence) as progress:
        while head.number < end.number:
            page = await latest.tables.read_chained(head, end.number)
            await store.commit(page)
            totals.replay(page.decisions, order.time_zone)
            head = page.chain.entries[-1]
            progress.advance(len(page.decisions))
    await store.commit(GatewayChanges(totals=totals))


async def is_logged(latest: GatewayStore, logged: ChainHead) -> bool:
    """Return whether a log that ends at ``logged`` has all records, except those that a recovery would repeat."""
    head = await latest.chain_head()
    recoveries = [recovery.entry for recovery in await latest.recoveries() if recovery.entry > logged.number]
    unlogged = range(logged.number + 1, min(recoveries, default=head.number) + 1)
    actions = await read_action_times(latest)
    return head.last_sequence <= logged.last_sequence and not any(entry in unlogged for entry in actions)


class Histories(NamedTuple):
    """``store`` began as a backup that was written at ``saved_at_us``, and goes back to ``at_us``."""

    store: GatewayStore
    latest: GatewayStore
    at_us: int
    sequence: int
    """The last decision before ``at_us``."""
    saved_at_us: int
    order: GatewayRecovery
    result: StepBack
