"""Builds the gateway's database as it was at an earlier time, for `cluster recover --to`.

The result is a backup from before that time, plus the chained records up to that time from the *latest* database.
Access then follows the rule in `nodes.core.history.step_back`, which this module applies to the users and the
settings, and to what no user's record contains: mandates, authorizations and freezes. `TABLE_RULES` says how each
table of the database goes back.

The commit log is not changed, so until the gateway starts, a plain recovery brings the later history back.

Source: PostgreSQL manual, Continuous Archiving and Point-in-Time Recovery.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime
from enum import Enum, auto
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from interbank.money import format_money
from interbank.v1.webhook_pb2 import Grant
from nodes.common.local_time import format_with_offset
from nodes.common.progress import Progress
from nodes.core.closed_loop.payout_resolutions import needs_freeze
from nodes.core.closed_loop.payouts import PayoutState, payout_id_of
from nodes.core.history.hash_chain import ChainHead, HashChain
from nodes.core.history.records import RECORDS_PAGE, LogPosition
from nodes.core.history.replay import RecoveryError
from nodes.core.history.step_back import Repair, list_repairs, reserve_name, take_settings_back, take_user_back
from nodes.core.kinds import CUSTOMER_TRANSFERS, FOLLOW_ONS, GATEWAY_ONLY, MANDATE_ENDINGS, STATUS_CHANGES
from nodes.core.models import BY_OPERATOR, Decision, IdempotencyKey, Kind, Outcome, Reason, new_gateway_id
from nodes.core.process_names import GATEWAY
from nodes.core.roles import Role
from nodes.core.settlement import Debt, Windows
from nodes.core.users.display_names import DisplayName
from nodes.core.users.registry import (
    DeclaredUser,
    RegistryChange,
    User,
    declaration_of,
    digest_password,
    lock,
    stamp,
)
from nodes.core.users.webhooks import Endpoint
from nodes.gateway.batch import begin_epoch, cancelled_debts
from nodes.gateway.services.bulk_funding.attempts import Series, load_series
from nodes.gateway.services.events.webhooks import explain_ended_grant
from nodes.gateway.services.member_banks.retirement import find_obligations
from nodes.gateway.services.payouts.freezes import find_status_change, status_change
from nodes.recovery.access import end_sessions, page_users
from nodes.recovery.bank_transfers import take_bank_transfers_back
from nodes.recovery.gateway import WENT_BACK_NOTE, GatewayRecovery, read_action_times, read_time, record_gateway
from nodes.recovery.manifest import Backup
from nodes.recovery.payment_recalls import take_recalls_back
from nodes.recovery.payouts import Doubt, list_doubts, take_payouts_back
from nodes.recovery.replay import next_timeline, raise_epoch
from nodes.recovery.signatures import take_signatures_back
from nodes.recovery.truncation import record_truncation
from nodes.storage.copy import current_totals
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import (
    ACCOUNT_CHECK,
    BANK_TRANSFER,
    CASH_MARK,
    CHAINED,
    CORRECTION,
    PROPOSAL,
    REAL_ACCOUNT,
    RECENT_COMMIT,
    SIGNATURE,
    TRUNCATION,
    WEBHOOK_ENDPOINT,
    save_rows,
    with_serial,
)
from nodes.storage.interface import Database, GatewayStore
from nodes.storage.payout_tables import PAYOUT, PAYOUT_DESTINATION, PAYOUT_RUN
from nodes.storage.recall_tables import PAYMENT_RECALL
from nodes.storage.registry_change import store_registry_change
from nodes.storage.registry_tables import DISPLAY_NAME, MAIL, PasswordRow, RegistryWrites

END_OF_BACKUP = -1
"""The target of a step back to the last record of the newest backup, in place of a time."""

_ENDINGS = (GATEWAY_ONLY & FOLLOW_ONS) | MANDATE_ENDINGS | {Kind.VOID}
"""The kinds that withdraw somebody's right to be paid. An authorization that has expired will expire again."""


class StepBack(Struct, kw_only=True):
    """What a step back in time does, apart from dropping postings."""

    ends_at_us: int
    """The Unix time of the last record that is kept."""
    payments: int = 0
    """The number of discarded payments, captures, charges and refunds."""
    endings: int = 0
    """The number of later revocations, cancellations, voids and freezes that are recorded again."""
    unsettled_windows: list[int] = []
    """The numbers of the settlement windows that stay closed, but lose a later settlement."""
    unsettled_debts: list[Debt] = []
    """The debts of the windows that stay closed, which were settled later and are open again."""
    reopened_debts: list[Debt] = []
    """The debts of the settlement windows that were closed later, which the banks may already have paid."""
    removed: list[str] = []
    """The users who were added later. Those in ``reserved`` remain without access, and the others are gone."""
    reserved: list[str] = []
    locked: dict[str, str] = {}
    """Maps each user who was enabled at one of the two times, and is now disabled or locked, to the cause."""
    repairs: dict[Repair, list[str]] = {}
    """The sorted users, accounts (``user@BANK``) or mandates (``payer to payee``) that need each repair."""
    reopened: dict[str, int] = {}
    """The opening balance, in minor units, of each account that the next start will ask a bank to open again."""
    currency: str = ""
    unretired: list[str] = []
    """The banks that were retired later, and that return because cluster.yaml lists them as members."""
    known_until_us: int | None = None
    """The Unix time at which the discarded history ends, if it may have lost later withdrawals."""
    has_other_settings: bool = False
    """Whether the settings from cluster.yaml differed between the two times."""
    transfers_known_until_us: int | None = None
    """The Unix time after which recorded bank transfers may be forgotten, or 0 if all of them may be."""
    first_forgotten_date: str = ""
    """The earliest booking date of those transfers, which is usually days before they were recorded."""
    undismissed: list[str] = []
    """The amount and the booking date of each bank transfer whose dismissal is undone."""
    lost_signatures: list[str] = []
    """The window, the bank and the signer of each reconciliation that was signed later."""
    unsigned: list[str] = []
    """With ``known_until_us``, the periods whose signatures may have been in the lost part of that history."""
    payouts_in_doubt: list[Doubt] = []
    undone_cash_marks: int = 0
    """The number of rescued transactions whose mark as cash was set or removed later."""
    undone_recalls: int = 0
    """The number of payment recalls that were requested, accepted or confirmed later."""
    dropped_payout_runs: list[str] = []
    """The runs that were started later, and that nobody has downloaded."""
    unfinished_payout_runs: list[str] = []

    def note(self, repair: Repair, name: str) -> None:
        """Add a user or an account to ``repairs``."""
        self.repairs.setdefault(repair, []).append(name)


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


async def step_back(
    store: GatewayStore,
    latest: GatewayStore,
    banks: Sequence[str],
    backup: Backup,
    to_us: int,
    order: GatewayRecovery,
) -> StepBack:
    """Turn ``store``, which continues ``backup`` up to ``to_us``, into a new timeline. Raises `RecoveryError`."""
    end, position = await store.chain_head(), await latest.tables.position()
    result = StepBack(ends_at_us=await read_time(store, end))
    windows = Windows(await store.windows())
    kept = set(await cancelled_debts(store, windows))
    result.unsettled_debts = [debt for debt in await cancelled_debts(latest, windows) if debt not in kept]
    for window in {window.number: window for window in await latest.windows()}.values():
        if window.number not in windows.closed:
            result.reopened_debts += window.debts()
        elif window.entry > end.number:
            result.unsettled_windows.append(window.number)
    await raise_epoch(store, position.epoch)
    await record_gateway(store, order, dict.fromkeys(banks, position.head))
    blocked = await _repeat_withdrawals(store, latest, end.last_sequence, result)
    await _take_users_back(store, latest, blocked, order, result)
    await _take_settings_back(store, latest, banks, order.actor, result)
    saved_at_us = backup.manifest.created_at_us
    at_us = saved_at_us if to_us == END_OF_BACKUP else to_us
    for table, rule in TABLE_RULES.items():
        if not isinstance(rule, Source):
            await rule(_Histories(store, latest, at_us, end.last_sequence, saved_at_us, order, result), table)
    await end_sessions(store, order.actor)
    result.repairs = {repair: sorted({*result.repairs[repair]}) for repair in Repair if repair in result.repairs}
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


# -- transactions that withdraw access -------------------------------------------


async def _repeat_withdrawals(store: GatewayStore, latest: GatewayStore, after: int, result: StepBack) -> set[str]:
    """Record the later endings and freezes again.

    Returns the owners of the frozen or closed accounts that did not exist yet, and so cannot be frozen.
    """
    last, statuses, opened = (await latest.chain_head()).last_sequence, dict[str, Decision](), set[str]()
    for start in range(after, last, RECORDS_PAGE):
        endings: dict[IdempotencyKey, Decision] = {}
        for decision in await latest.read_decisions(start, min(start + RECORDS_PAGE, last)):
            transaction = decision.transaction
            if not decision.is_committed:
                continue
            result.payments += transaction.kind in CUSTOMER_TRANSFERS
            if transaction.kind in STATUS_CHANGES:
                statuses[f"{transaction.payer}@{transaction.payer_bank}"] = decision
            elif transaction.kind is Kind.OPEN:
                opened.add(f"{transaction.payee}@{transaction.payee_bank}")
            elif transaction.kind in _ENDINGS and transaction.reference:
                endings.setdefault(transaction.reference, decision)
        subjects = {key: ending.transaction.mandate or key for key, ending in endings.items()}
        known, ended = await store.load_decisions(set(subjects.values())), await store.load_follow_ons(endings)
        await _append(
            store, [endings[key] for key in endings if subjects[key] in known and key not in ended], result
        )
    blocked = {
        account: found for account, found in statuses.items() if found.transaction.kind is not Kind.UNFREEZE
    }
    for account in statuses.keys() - opened:
        if account in blocked or await _is_frozen(store, *account.split("@")):
            is_closed = statuses[account].transaction.kind is Kind.CLOSE
            result.note(Repair.ACCOUNT_CLOSED if is_closed else Repair.ACCOUNT_FROZEN, account)
    await _append(store, [found for account, found in blocked.items() if account not in opened], result)
    return {blocked[account].transaction.payer for account in blocked.keys() & opened}


async def _is_frozen(store: GatewayStore, user: str, bank: str) -> bool:
    last = await find_status_change(store, user, bank, (await store.chain_head()).last_sequence + 1)
    return bool(last and last.kind is Kind.FREEZE)


async def _append(store: GatewayStore, withdrawals: Collection[Decision], result: StepBack) -> None:
    """Record decisions again, in a new epoch. The banks learn of them when their ledgers are rebuilt."""
    if not withdrawals:
        return
    hash_chain, epoch, decisions = HashChain(await store.chain_head()), await store.begin_epoch(), []
    in_order = sorted(withdrawals, key=lambda withdrawal: withdrawal.sequence)
    for sequence, withdrawal in enumerate(in_order, hash_chain.head.last_sequence + 1):
        transaction = withdrawal.transaction
        if transaction.kind is Kind.TERMINATION:  # A recovery has lost its revocation.
            transaction = replace(transaction, kind=Kind.REVOCATION, other_initiator=BY_OPERATOR, memo="")
        elif transaction.kind is Kind.CLOSE:  # Only an empty account can be closed, and its money may be back.
            payment_id = new_gateway_id(transaction.key, withdrawal.decided_at_us)
            transaction = replace(transaction, kind=Kind.FREEZE, payment_id=payment_id)
        if transaction.kind is Kind.REVOCATION:
            result.note(Repair.MANDATE, f"{transaction.payer} to {transaction.payee}")
        decisions.append(replace(withdrawal, sequence=sequence, epoch=epoch, transaction=transaction))
    hash_chain.append(decisions, time.time_ns() // 1000)
    await store.commit(GatewayChanges(decisions, chain=hash_chain.take_changes()))
    result.endings += len(decisions)


# -- users ----------------------------------------------------------------------


async def _take_users_back(
    store: GatewayStore, latest: GatewayStore, blocked: set[str], order: GatewayRecovery, result: StepBack
) -> None:
    hash_chain, now_us = HashChain(await store.chain_head()), time.time_ns() // 1000
    entries = {entry.name: entry for entry in order.declared}
    async for users in page_users(latest):
        earlier, changed = await store.registry.load_users([user.name for user in users]), []
        for now in users:
            entry = entries.get(now.name)
            if then := earlier.get(now.name):
                kept = take_user_back(then, now, now_us, order.default_limits)
                kept = await _remember_withdrawn_password(latest, kept, now, entry) if entry else kept
            else:
                result.removed.append(now.name)
                if not (entry or (now.declared and not order.has_current_users_file)):
                    continue
                result.reserved.append(now.name)
                kept = reserve_name(
                    now, declaration_of(entry) if entry else now.declared, now_us, order.default_limits
                )
            if now.name in blocked and kept.is_enabled:
                kept = lock(kept, now_us)
            if kept != then:
                changed.append(kept := stamp(then or kept, kept, order.actor, now_us))
            _note_user(then, now, kept, entry, result)
        if changed:
            change = RegistryChange(0, order.actor, "went back in time", now_us)
            await store_registry_change(store, hash_chain, change, changed)


async def _remember_withdrawn_password(latest: GatewayStore, kept: User, now: User, entry: DeclaredUser) -> User:
    """Keep `cluster apply` from writing a password of users.json again that was applied and replaced later."""
    digest = declaration_of(entry).password_digest
    if kept.declared and digest not in ("", kept.declared.password_digest, now.password_digest):
        is_withdrawn = digest in await latest.registry.password_digests(now.name)
        return replace(kept, declared=replace(kept.declared, password_digest=digest)) if is_withdrawn else kept
    return kept


def _note_user(then: User | None, now: User, kept: User, entry: DeclaredUser | None, result: StepBack) -> None:
    if not (kept.is_enabled or kept.is_unenrolled) and (now.is_enabled or (then and then.is_enabled)):
        result.locked[now.name] = _explain_lock(then, now)
    for repair in list_repairs(then, now, kept, time.time_ns() // 1000) if then else ():
        result.note(repair, now.name)
    for account in now.accounts:
        if kept.account_at(account.bank):
            continue
        if entry and account.bank in entry.accounts and kept.declared and not kept.is_removed:
            result.reopened[f"{now.name}@{account.bank}"] = entry.accounts[account.bank]
        elif then:
            result.note(Repair.ACCOUNT_REMOVED, f"{now.name}@{account.bank}")


def _explain_lock(then: User | None, now: User) -> str:
    if then and not then.is_enabled:
        return "enabled only later"
    if not now.is_enabled:
        return "disabled later" if now.is_disabled else "removed from users.json later"
    is_same_role = now.role is (then.role if then else Role.CUSTOMER)
    return "a later account was frozen or closed" if is_same_role else "given another role later"


# -- tables ---------------------------------------------------------------------


class _Histories(NamedTuple):
    """``store`` began as a backup that was written at ``saved_at_us``, and goes back to ``at_us``."""

    store: GatewayStore
    latest: GatewayStore
    at_us: int
    sequence: int
    """The last decision before ``at_us``."""
    saved_at_us: int
    order: GatewayRecovery
    result: StepBack


_Rule = Callable[[_Histories, str], Awaitable[None]]


async def _empty(back: _Histories, table: str) -> None:
    await back.store.commit(GatewayChanges(rows=[RowChange(table, is_cleared=True)]))


async def _copy_user_rows(back: _Histories, table: str, take_back: Callable[[Any, User], Any]) -> None:
    """Replace a table with the latest rows of the remaining users, as ``take_back`` changes or rejects them.

    These tables keep no earlier versions, so a row that has changed since ``at_us`` is lost in both versions.
    """
    async for change in back.latest.tables.snapshot([table]):
        users = await back.store.registry.load_users({row.user for row in change.rows})
        rows = [take_back(row, users[row.user]) for row in change.rows if row.user in users]
        rows += [row for row in change.rows if not row.user]  # such as the end of an import
        await back.store.commit(GatewayChanges(rows=[replace(change, rows=[*filter(None, rows)])]))


async def _take_passwords_back(back: _Histories, table: str) -> None:
    def if_current(row: PasswordRow, user: User) -> PasswordRow | None:
        return row if digest_password(row.password.password_hash) == user.password_digest else None

    await _copy_user_rows(back, table, if_current)


def _keep_earlier(time_field: str) -> _Rule:
    """Return the rule that keeps the remaining users' rows, unless their ``time_field`` is later than ``at_us``.

    The field must record the row's last change that a thief could exploit.
    """

    async def rule(back: _Histories, table: str) -> None:
        await _copy_user_rows(back, table, lambda row, _: row if getattr(row, time_field) <= back.at_us else None)

    return rule


async def _take_names_back(back: _Histories, table: str) -> None:
    def erase_later(row: DisplayName, _: User) -> DisplayName | None:
        return _erase_later_name(_erase_later_contact(row, back.at_us, back.result), back.at_us, back.result)

    await _copy_user_rows(back, table, erase_later)


async def _take_endpoints_back(back: _Histories, table: str) -> None:
    saved = {endpoint.id: endpoint for endpoint in await back.store.tables.endpoints.read_rows()}
    await _copy_user_rows(
        back, table, lambda row, user: _take_endpoint_back(row, saved.get(row.id), user, back.at_us, back.result)
    )


async def _keep_if_saved_in_time(back: _Histories, table: str) -> None:
    if back.saved_at_us > back.at_us:
        await _empty(back, table)


async def _take_transfers_back(back: _Histories, table: str) -> None:
    await _keep_if_saved_in_time(back, table)
    undismissed, back.result.first_forgotten_date = await take_bank_transfers_back(
        back.store, back.latest, back.at_us
    )
    back.result.undismissed = [
        f"{format_money(transfer.amount_minor, transfer.currency)} of {transfer.booking_date}"
        for transfer in sorted(undismissed, key=lambda transfer: transfer.booking_date, reverse=True)
        if not transfer.is_foreign  # It can never be credited, and its currency may be a thief's invention.
    ]
    if await back.latest.tables.bank_transfers.read_rows(0, 1):
        back.result.transfers_known_until_us = back.saved_at_us if back.saved_at_us <= back.at_us else 0


async def _take_signatures_back(back: _Histories, _: str) -> None:
    zone = back.order.time_zone
    back.result.lost_signatures = await take_signatures_back(back.store, back.latest, back.at_us, zone)


async def _take_payouts_back(back: _Histories, _: str) -> None:
    store, result = back.store, back.result
    for user in await take_payouts_back(store, back.latest, back.at_us, back.sequence):
        result.note(Repair.PAYOUT_DESTINATION, user)
    kept = {run.id: run for run in await store.tables.payouts.runs()}
    started = [run.id for run in await back.latest.tables.payouts.runs() if run.started_at_us]
    result.dropped_payout_runs = [run_id for run_id in started if run_id not in kept]
    result.unfinished_payout_runs = [run.id for run in kept.values() if not run.sealed_at_us]
    result.payouts_in_doubt = await list_doubts(store)
    await _freeze_doubts(back)


async def _freeze_doubts(back: _Histories) -> None:
    """Freeze each account that has got back the money of a payout in doubt, unless it is frozen anyway."""
    store, result = back.store, back.result
    doubts = await store.tables.payouts.in_states([PayoutState.IN_DOUBT])
    closed, frozen, freezes = {*result.repairs.get(Repair.ACCOUNT_CLOSED, ())}, set[str](), list[Decision]()
    last_sequence, now_us = (await store.chain_head()).last_sequence, time.time_ns() // 1000
    for account, payout in {payout.account: payout for payout in doubts if needs_freeze(payout)}.items():
        user = (await store.registry.load_users([payout.user])).get(payout.user)
        is_later = any(
            found.is_committed and found.sequence > back.sequence and found.transaction.payee_bank == payout.bank
            for found in await back.latest.opens_of(payout.user)
        )
        if is_later or not (user and user.account_at(payout.bank)):
            continue
        # The freeze that stands for a later closure must not keep a leaver's payout from being withdrawn again.
        before = 1 + (back.sequence if account in closed else last_sequence)
        last = await find_status_change(store, payout.user, payout.bank, before)
        is_own = bool(last and payout_id_of(last.payment_id, Kind.FREEZE))
        if not last or last.kind is Kind.UNFREEZE or (is_own and account in closed):
            await load_series(store, [series := Series.of_payout(payout.id, Kind.FREEZE)])
            freeze = status_change(payout, Kind.FREEZE, series.next_id(), result.currency, back.order.actor)
            freezes.append(Decision(0, 0, freeze, Outcome.COMMITTED, Reason.NONE, now_us, now_us))
            frozen.add(account)
        elif is_own:
            frozen.add(account)
    await _append(store, freezes, result)
    for repair in Repair.ACCOUNT_FROZEN, Repair.ACCOUNT_CLOSED:  # Their advice would lift these freezes.
        if others := [account for account in result.repairs.pop(repair, ()) if account not in frozen]:
            result.repairs[repair] = others


async def _take_cash_marks_back(back: _Histories, table: str) -> None:
    await _keep_if_saved_in_time(back, table)
    async for change in back.latest.tables.snapshot([table]):
        timely = [
            mark for mark in change.rows if mark.marked_at_us <= back.at_us and mark.sequence <= back.sequence
        ]
        back.result.undone_cash_marks += len(change.rows) - len(timely)
        await back.store.commit(save_rows({table: timely}))


async def _take_recalls_back(back: _Histories, _: str) -> None:
    back.result.undone_recalls = await take_recalls_back(back.store, back.latest, back.at_us)


async def _add_truncation(back: _Histories, _: str) -> None:
    await record_truncation(back.store, back.latest, back.order.ordered_at_us, back.result.ends_at_us)


class Source(Enum):
    """Where the rows of a table come from, if going back needs no code for that table."""

    CHAIN = auto()
    """The hash chain covers the rows, and `copy_until` copies them up to the chosen time."""
    DERIVED = auto()
    """The store computes the rows from the chained records as it writes them."""
    BACKUP = auto()
    """The rows are the backup's, if it has any, or the new database's own. They must allow nothing."""


TABLE_RULES: Mapping[str, Source | _Rule] = {
    **dict.fromkeys(("decision", "chain_entry", "peer_checkpoint", *CHAINED), Source.CHAIN),
    **dict.fromkeys(("counters", "totals", "open_authorization", "user_account", "user_identity"), Source.DERIVED),
    **dict.fromkeys(("history", "history_progress", "turnover", "turnover_progress"), Source.DERIVED),
    **dict.fromkeys(("search_index", "ended_request"), Source.DERIVED),
    # The epoch is then raised above the latest one, and the banks register their addresses again.
    **dict.fromkeys(("epoch", "bank", "contradiction", "search_secret", RECENT_COMMIT), Source.BACKUP),
    **dict.fromkeys(("node", "lease"), Source.BACKUP),  # Only PostgreSQL has these tables.
    # The notes include the secrets of the login providers, which the next start takes from cluster.yaml again.
    **dict.fromkeys(("session", PROPOSAL, "registry_note", "credential_version"), _empty),
    "password": _take_passwords_back,
    "registered_file": _keep_earlier("registered_at_us"),
    DISPLAY_NAME: _take_names_back,
    MAIL: _keep_earlier("queued_at_us"),
    WEBHOOK_ENDPOINT: _take_endpoints_back,
    **dict.fromkeys((REAL_ACCOUNT, CORRECTION), _keep_if_saved_in_time),
    ACCOUNT_CHECK: _empty,  # No check from before a recovery counts.
    BANK_TRANSFER: _take_transfers_back,
    SIGNATURE: _take_signatures_back,
    **dict.fromkeys((PAYOUT_DESTINATION, PAYOUT_RUN), _empty),  # The next rule fills them.
    PAYOUT: _take_payouts_back,
    CASH_MARK: _take_cash_marks_back,
    PAYMENT_RECALL: _take_recalls_back,
    TRUNCATION: _add_truncation,  # Only a recovery writes this table, so all of its rows are kept.
}
"""How each table of the gateway goes back. The functions run after the last decision and the users are written.

tests/unit/nodes/recovery/test_table_rules.py fails if a table is missing, or if a later row survives in it.
"""


def _erase_later_contact(row: DisplayName, at_us: int, result: StepBack) -> DisplayName:
    if row.contact_set_at_us <= at_us:
        return row
    result.note(Repair.CONTACT, row.user)
    # An import may set the contact again, unless somebody erased it on purpose.
    return replace(row, contact="", contact_set_at_us=0, language="", indexed_address="") if row.contact else row


def _erase_later_name(row: DisplayName, at_us: int, result: StepBack) -> DisplayName | None:
    if row.set_at_us <= at_us:
        return row
    if row.text and row.user in result.reserved:  # Without a row, users.json sets the name again.
        return None
    result.note(Repair.DISPLAY_NAME, row.user)
    return replace(row, text="", set_at_us=row.set_at_us + 1)


def _take_endpoint_back(
    now: Endpoint, saved: Endpoint | None, user: User, at_us: int, result: StepBack
) -> Endpoint:
    """Delete an endpoint that was set up later. ``saved`` is the backup's version."""
    if not now.url:
        return now
    grant = Grant.FromString(now.grant)
    # Before release 3.0.1, a grant had no time, so only the backup can show that an endpoint has not changed.
    is_undated = not grant.granted_at_us and saved and (saved.url, saved.secret) != (now.url, now.secret)
    if is_undated or max(grant.granted_at_us, now.created_at * 1e6) > at_us:
        result.note(Repair.WEBHOOK_DELETED, now.user)
        return Endpoint(now.id, now.user, provisional=now.provisional)
    if not now.disabled_reason and explain_ended_grant(user if user.is_enabled else None, grant):
        result.note(Repair.WEBHOOK_SUSPENDED, now.user)  # The gateway suspends it before the next delivery.
    return now


# -- settings -------------------------------------------------------------------


async def _take_settings_back(
    store: GatewayStore, latest: GatewayStore, members: Sequence[str], actor: str, result: StepBack
) -> None:
    then, now = await store.registry.newest_banks(), await latest.registry.newest_banks()
    result.currency = now.currency if now else ""
    if then is None or now is None or now == then:
        return
    result.has_other_settings, state = True, await begin_epoch(store, timeout_ms=0)
    # No command can repair a retirement, so a thief could otherwise destroy a bank, or make going back impossible.
    listed = [bank for bank in then.banks or () if bank.name in now.retired and bank.name in members]
    result.unretired = [bank.name for bank in listed]
    retired = tuple(bank for bank in now.retired if bank not in result.unretired)
    now = replace(now, banks=(*(now.banks or ()), *listed), retired=retired)
    for bank in set(now.retired).difference(then.retired):
        if await find_obligations(lambda function: asyncio.ensure_future(function(state)), bank):
            raise RecoveryError(
                f"nothing was changed, because {bank} has since been retired, but had unsettled debts or open"
                " authorizations at that time: to undo the retirement, move it from `retired_banks` to `banks`"
                " in cluster.yaml"
            )
    settings = replace(take_settings_back(then, now), actor=actor, reason="went back in time", at_us=now.at_us)
    await store_registry_change(store, state.chain, settings)
