"""Builds the gateway's database as it was at an earlier time, for `cluster recover --to`.

The result is a backup from before that time, plus the chained records up to that time from the *latest* database.
Money goes back, but withdrawn access must not return with it:

    - A user whose access was withdrawn later is locked, and loses the credentials that were withdrawn.
    - Later revocations of mandates, and cancellations of payment requests, are recorded again.
    - The settings from cluster.yaml, including the retired banks, and the webhook endpoints stay as they are.

The commit log is not changed, so until the gateway starts, a plain recovery brings the later history back.

Source: PostgreSQL manual, Continuous Archiving and Point-in-Time Recovery.
"""

import asyncio
import time
from collections.abc import Sequence
from datetime import UTC, datetime

from msgspec import Struct
from msgspec.structs import replace

from nodes.common.local_time import format_with_offset
from nodes.common.progress import Progress
from nodes.core.hash_chain import ChainHead, HashChain
from nodes.core.kinds import CUSTOMER_TRANSFERS, FOLLOWUPS, GATEWAY_ONLY, MANDATE_ENDINGS, STATUS_CHANGES
from nodes.core.models import BY_OPERATOR, Decision, IdempotencyKey, Kind
from nodes.core.process_names import GATEWAY
from nodes.core.records import RECORDS_PAGE, LogPosition
from nodes.core.registry import (
    RegistryChange,
    User,
    describe_change,
    digest_password,
    lock,
    stamp,
)
from nodes.core.replay import RecoveryError
from nodes.gateway.batch import begin_epoch
from nodes.gateway.services.retirement import find_obligations
from nodes.recovery.access import end_sessions, page_users
from nodes.recovery.gateway import (
    WENT_BACK_NOTE,
    GatewayRecovery,
    read_action_times,
    read_time,
    record_gateway,
)
from nodes.recovery.manifest import Backup
from nodes.recovery.replay import next_timeline, raise_epoch
from nodes.recovery.truncation import record_truncation
from nodes.storage.copy import current_totals
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import with_serial
from nodes.storage.interface import Database, GatewayStore
from nodes.storage.registry_change import store_registry_change
from nodes.storage.registry_tables import DISPLAY_NAME, RegistryWrites

END_OF_BACKUP = -1
"""The target of a step back to the last record of the newest backup, in place of a time."""

_ENDINGS = (GATEWAY_ONLY & FOLLOWUPS) | MANDATE_ENDINGS
_USER_TABLES = "password", DISPLAY_NAME, "registered_file", "webhook_endpoint"
"""The unchained tables that cannot be derived from the hash chain. Each of their rows belongs to a user."""


class StepBack(Struct, kw_only=True):
    """What a step back in time does."""

    ends_at_us: int
    """The Unix time of the last record that is kept."""
    payments: int = 0
    """The number of discarded payments, captures, charges and refunds."""
    endings: int = 0
    """The number of later revocations, cancellations and expiries that are recorded again."""
    locked: dict[str, str] = {}
    """Maps each user who is locked to the later change that had withdrawn their access."""
    removed: list[str] = []
    """The users who were added later, other than through users.json, and no longer exist."""


def format_time(at_us: int) -> str:
    """Return a Unix time in microseconds in the cluster's time zone, in a form that ``--to`` accepts."""
    return format_with_offset(datetime.fromtimestamp(at_us // 1_000_000, UTC))


async def choose_backup(latest: GatewayStore, backups: Sequence[Backup], to_us: int) -> Backup:
    """Return the first of ``backups`` that ``latest`` continues and that contains no record after ``to_us``.

    Raises `RecoveryError` if ``to_us`` is outside the kept history.
    """
    ends_at_us, oldest_us = await read_time(latest, await latest.chain_head()), None
    if to_us > ends_at_us:
        raise RecoveryError(
            f"nothing was changed, because the history ends at {format_time(ends_at_us)}, and not after"
            f" {format_time(to_us)}: choose an earlier time, or omit --to to recover all of it"
        )
    for backup in backups:
        if await latest.tables.has_entry(head := backup.manifest.heads[GATEWAY]):
            oldest_us = await read_time(latest, head)
            if to_us == END_OF_BACKUP or oldest_us <= to_us:
                return backup
    choice = "omit --to to recover the whole history"
    if oldest_us is not None:
        choice = f"choose a time from {format_time(oldest_us + 999_999)} to {format_time(ends_at_us)}"
    raise RecoveryError(
        "nothing was changed, because going back needs a backup of this history from before that time, and"
        f" none was found: pass the directory of such a backup with --backup, or {choice}"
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


async def step_back(
    store: GatewayStore, latest: GatewayStore, banks: Sequence[str], at_us: int, order: GatewayRecovery
) -> StepBack:
    """Turn ``store``, which ends at the time ``at_us``, into a new timeline. Raises `RecoveryError`."""
    end, position = await store.chain_head(), await latest.tables.position()
    result = StepBack(ends_at_us=await read_time(store, end))
    await raise_epoch(store, position.epoch)
    await record_gateway(store, order, dict.fromkeys(banks, position.head))
    frozen = await _repeat_endings(store, latest, end.last_sequence, result)
    await _lock_users(store, latest, frozen, order.actor, result)
    await _copy_user_tables(store, latest, at_us)
    await _keep_settings(store, latest, order.actor)
    await end_sessions(store, order.actor)
    await record_truncation(store, latest, order.ordered_at_us, result.ends_at_us)
    note = RegistryWrites(notes={WENT_BACK_NOTE: str((await store.tables.position()).epoch)})
    timeline = next_timeline(order.heads, position, goes_back=True)
    await store.commit(with_serial(GatewayChanges(registry=note), timeline, 0))
    return result


async def find_step_back(gateway: Database) -> LogPosition | None:
    """Return the position of a database that is the result of a step back, unless a gateway has started on it."""
    async with await gateway.open_gateway() as store:
        position = await store.tables.position()
        return position if await store.registry.note(WENT_BACK_NOTE) == str(position.epoch) else None


async def is_logged(latest: GatewayStore, logged: ChainHead) -> bool:
    """Return whether a log that ends at ``logged`` has all records, except those that a recovery would repeat."""
    head = await latest.chain_head()
    recoveries = [recovery.entry for recovery in await latest.recoveries() if recovery.entry > logged.number]
    unlogged = range(logged.number + 1, min(recoveries, default=head.number) + 1)
    actions = await read_action_times(latest)
    return head.last_sequence <= logged.last_sequence and not any(entry in unlogged for entry in actions)


async def _repeat_endings(store: GatewayStore, latest: GatewayStore, after: int, result: StepBack) -> set[str]:
    """Record the later endings again, and return the users with an account that was frozen or closed later."""
    last, statuses = (await latest.chain_head()).last_sequence, dict[tuple[str, str], Kind]()
    for start in range(after, last, RECORDS_PAGE):
        endings: dict[IdempotencyKey, Decision] = {}
        for decision in await latest.read_decisions(start, min(start + RECORDS_PAGE, last)):
            transaction = decision.transaction
            if not decision.is_committed:
                continue
            result.payments += transaction.kind in CUSTOMER_TRANSFERS
            if transaction.kind in STATUS_CHANGES:
                statuses[transaction.payer, transaction.payer_bank] = transaction.kind
            elif transaction.kind in _ENDINGS and transaction.reference:
                endings.setdefault(transaction.reference, decision)
        subjects = {key: ending.transaction.mandate or key for key, ending in endings.items()}
        known, ended = await store.load_decisions(set(subjects.values())), await store.load_followups(endings)
        if missing := [endings[key] for key in endings if subjects[key] in known and key not in ended]:
            await _append_endings(store, missing)
            result.endings += len(missing)
    return {user for (user, _), kind in statuses.items() if kind is not Kind.UNFREEZE}


async def _append_endings(store: GatewayStore, endings: Sequence[Decision]) -> None:
    """Record revocations, cancellations and expiries in a new epoch. No bank takes part in them."""
    hash_chain, epoch, decisions = HashChain(await store.chain_head()), await store.begin_epoch(), []
    for sequence, ending in enumerate(endings, hash_chain.head.last_sequence + 1):
        transaction = ending.transaction
        if transaction.kind not in GATEWAY_ONLY:  # This is a termination whose revocation a recovery has lost.
            transaction = replace(transaction, kind=Kind.REVOCATION, other_initiator=BY_OPERATOR, memo="")
        decisions.append(replace(ending, sequence=sequence, epoch=epoch, transaction=transaction))
    hash_chain.append(decisions, time.time_ns() // 1000)
    await store.commit(GatewayChanges(decisions, chain=hash_chain.take_changes()))


async def _lock_users(
    store: GatewayStore, latest: GatewayStore, frozen: set[str], actor: str, result: StepBack
) -> None:
    hash_chain, now_us = HashChain(await store.chain_head()), time.time_ns() // 1000
    async for users in page_users(latest):
        earlier, changed = await store.registry.load_users([user.name for user in users]), []
        for user in users:
            if then := earlier.get(user.name):
                if cause := _explain_withdrawal(then, user, is_frozen=user.name in frozen):
                    changed.append(stamp(then, _withdraw(then, user, now_us), actor, now_us))
                    result.locked[user.name] = cause
            elif user.declared:  # The next start would add this user again, with the first password.
                if user.name in frozen and user.is_enabled:  # The accounts are about to be opened afresh.
                    changed.append(stamp(user, lock(user, now_us), actor, now_us))
                    result.locked[user.name] = _explain_withdrawal(user, user, is_frozen=True)
                else:
                    changed.append(user)
            else:
                result.removed.append(user.name)
        if changed:
            change = RegistryChange(0, actor, "access was withdrawn in a discarded history", now_us)
            await store_registry_change(store, hash_chain, change, changed)


def _explain_withdrawal(then: User, now: User, *, is_frozen: bool) -> str:
    keys = {key for key in then.api_keys if not key.revoked_at_us}
    is_withdrawn = (
        then.credential_digest != now.credential_digest
        or (then.is_enabled and not now.is_enabled)
        or not (keys <= set(now.api_keys) and set(then.passkeys) <= set(now.passkeys))
        or (then.merchant and not (now.merchant and set(then.merchant.origins) <= set(now.merchant.origins)))
    )
    causes = [describe_change(then, now) or "credentials changed"] if is_withdrawn else []
    return ", ".join([*causes, *(["account frozen or closed"] if is_frozen else [])])


def _withdraw(then: User, now: User, now_us: int) -> User:
    """Lock a user, and keep only the credentials in both records, because a thief may have held any other."""
    return replace(
        lock(then, now_us) if then.is_enabled_or_locked else then,
        password_digest=then.password_digest if then.password_digest == now.password_digest else "",
        credential_digest=then.credential_digest if then.credential_digest == now.credential_digest else "",
        api_keys=tuple(key for key in then.api_keys if key in now.api_keys),
        passkeys=tuple(passkey for passkey in then.passkeys if passkey in now.passkeys),
        secured_at_us=now.secured_at_us,
        # Only the bank that has enrolled a user decides who logs in under that name.
        identity=now.identity if then.enrolled_by or then.identity == now.identity else None,
        is_unenrolled=now.is_unenrolled,
        declared=now.declared,  # A user who was removed from users.json stays removed.
    )


async def _copy_user_tables(store: GatewayStore, latest: GatewayStore, at_us: int) -> None:
    async for change in latest.tables.snapshot(_USER_TABLES):
        users = await store.registry.load_users({row.user for row in change.rows})
        rows = [row for row in change.rows if row.user in users or not row.user]  # such as the end of an import
        if change.table == "password":
            rows = [
                row
                for row in rows
                if digest_password(row.password.password_hash) == users[row.user].password_digest
            ]
        elif change.table == "registered_file":
            rows = [row for row in rows if row.registered_at_us <= at_us]
        await store.commit(GatewayChanges(rows=[replace(change, rows=rows)]))


async def _keep_settings(store: GatewayStore, latest: GatewayStore, actor: str) -> None:
    then, now = await store.registry.newest_banks(), await latest.registry.newest_banks()
    if now is None or now == then:
        return
    state = await begin_epoch(store, timeout_ms=0)
    for bank in set(now.retired).difference(then.retired if then else ()):
        if await find_obligations(lambda function: asyncio.ensure_future(function(state)), bank):
            raise RecoveryError(
                f"nothing was changed, because {bank} has since been retired, but had unsettled debts or open"
                " authorizations at that time: choose a time after its last settlement"
            )
    await store_registry_change(store, state.chain, replace(now, actor=actor, reason="recovered"))
