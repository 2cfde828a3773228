"""Recovers the shell's outbox, which the commit log does not cover.

It comes from a backup. A payment that was waiting in the outbox may have been cancelled since, so only the
finished payments come back.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from interbank import Outbox, OutboxError, OutboxState
from nodes.core.validation import parse_payment_id
from nodes.recovery.copies import extracted, name_copy
from nodes.recovery.manifest import OUTBOX, Backup, BackupError
from nodes.recovery.roll_forward import RecoveryOrder
from nodes.recovery.survey import State, Step
from nodes.storage import SqliteDatabase
from nodes.storage.copy import pages
from nodes.storage.interface import Database


def recover_outbox(path: Path, backups: Sequence[Backup], order: RecoveryOrder) -> Step:
    """Replace the shell's outbox if it is lost or unreadable, and a backup contains one."""
    step, database = Step(State.MISSING), SqliteDatabase(path)
    if path.exists():
        try:
            Outbox(path).all_items()
            return Step(State.CURRENT)
        except OutboxError as error:
            step = Step(State.DAMAGED, str(error))
    with _newest_copy(OUTBOX, backups, order) as (backup, saved), database.staging() as staged:
        if saved:
            step.source, outbox = name_copy(backup), Outbox(saved.path)
            waiting = {
                (item.user, item.request.payment_id) for item in outbox.all_items() if not item.state.is_final
            }
            order.announce(step.describe(OUTBOX))
            outbox.copy_to(staged.path, without=waiting)
            step.previous = None if order.dry_run else database.replace_with(staged)
    return step


async def forget_dropped(path: Path, gateway: Database) -> None:
    """Remove the outcomes that the gateway no longer has from the shell's outbox, or every audit would fail."""
    database = SqliteDatabase(path)
    try:
        items = Outbox(path).all_items()
    except OutboxError:
        return
    decided = {
        (parse_payment_id(payment.payment_id), item.user): (item.user, item.request.payment_id)
        for item in items
        if item.state in (OutboxState.COMMITTED, OutboxState.DECLINED)
        for payment in item.payments
    }
    if not decided:
        return
    dropped: list[tuple[str, str]] = []
    async with await gateway.open_gateway() as store:
        for keys in pages(list(decided)):
            unknown = set(keys).difference(await store.load_decisions(keys))
            dropped += [decided[key] for key in unknown]
    if dropped:
        with database.staging() as staged:
            Outbox(path).copy_to(staged.path, without=dropped)
            database.replace_with(staged)


@contextmanager
def _newest_copy(
    name: str, backups: Sequence[Backup], order: RecoveryOrder
) -> Iterator[tuple[Backup | None, SqliteDatabase | None]]:
    """Yield the newest backup whose database ``name`` is intact, and a temporary copy of that database."""
    with ExitStack() as stack:
        for backup in (backup for backup in backups if backup.has_database(name)):
            try:
                saved = stack.enter_context(extracted(backup, name))
            except BackupError as error:
                if order.is_rehearsal:
                    raise
                order.announce(f"skipping a backup: {error}")
            else:
                yield backup, saved
                return
        yield None, None
