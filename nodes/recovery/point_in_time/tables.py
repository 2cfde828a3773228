"""How each table of the gateway's database goes back in time. Start reading at `TABLE_RULES`."""

from collections.abc import Awaitable, Callable, Mapping
from enum import Enum, auto
from typing import Any

from msgspec.structs import replace

from interbank.money import format_money
from interbank.v1.webhook_pb2 import Grant
from nodes.core.history.step_back import Repair
from nodes.core.users.display_names import DisplayName
from nodes.core.users.registry import User, digest_password
from nodes.core.users.webhooks import Endpoint
from nodes.gateway.services.events.webhooks import explain_ended_grant
from nodes.recovery.bank_transfers import take_bank_transfers_back
from nodes.recovery.payment_recalls import take_recalls_back
from nodes.recovery.point_in_time.effects import StepBack
from nodes.recovery.point_in_time.history import Histories
from nodes.recovery.point_in_time.payouts import take_payout_tables_back
from nodes.recovery.signatures import take_signatures_back
from nodes.recovery.truncation import record_truncation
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
    TABLES,
    TRUNCATION,
    WEBHOOK_ENDPOINT,
    save_rows,
)
from nodes.storage.payout_tables import PAYOUT, PAYOUT_DESTINATION, PAYOUT_RUN
from nodes.storage.recall_tables import PAYMENT_RECALL
from nodes.storage.registry_tables import DISPLAY_NAME, MAIL, PasswordRow

_Rule = Callable[[Histories, str], Awaitable[None]]


async def _empty(back: Histories, table: str) -> None:
    await back.store.commit(GatewayChanges(rows=[RowChange(table, is_cleared=True)]))


async def _copy_user_rows(back: Histories, table: str, take_back: Callable[[Any, User], Any]) -> None:
    """Replace a table with the latest rows of the remaining users, as ``take_back`` changes or rejects them.

    These tables keep no earlier versions, so a row that has changed since ``at_us`` is lost in both versions.
    """
    async for change in back.latest.tables.snapshot([table]):
        users = await back.store.registry.load_users({row.user for row in change.rows})
        rows = [take_back(row, users[row.user]) for row in change.rows if row.user in users]
        rows += [row for row in change.rows if not row.user]  # such as the end of an import
        kept = [TABLES[table].derive(row) for row in rows if row]  # No derived column may keep an erased text.
        await back.store.commit(GatewayChanges(rows=[replace(change, rows=kept)]))


async def _take_passwords_back(back: Histories, table: str) -> None:
    def if_current(row: PasswordRow, user: User) -> PasswordRow | None:
        return row if digest_password(row.password.password_hash) == user.password_digest else None

    await _copy_user_rows(back, table, if_current)


def _keep_earlier(time_field: str) -> _Rule:
    """Return the rule that keeps the remaining users' rows, unless their ``time_field`` is later than ``at_us``.

    The field must record the row's last change that a thief could exploit.
    """

    async def rule(back: Histories, table: str) -> None:
        await _copy_user_rows(back, table, lambda row, _: row if getattr(row, time_field) <= back.at_us else None)

    return rule


async def _take_names_back(back: Histories, table: str) -> None:
    def erase_later(row: DisplayName, _: User) -> DisplayName | None:
        return _erase_later_name(_erase_later_contact(row, back.at_us, back.result), back.at_us, back.result)

    await _copy_user_rows(back, table, erase_later)


async def _take_endpoints_back(back: Histories, table: str) -> None:
    saved = {endpoint.id: endpoint for endpoint in await back.store.tables.endpoints.read_rows()}
    await _copy_user_rows(
        back, table, lambda row, user: _take_endpoint_back(row, saved.get(row.id), user, back.at_us, back.result)
    )


async def _keep_if_saved_in_time(back: Histories, table: str) -> None:
    if back.saved_at_us > back.at_us:
        await _empty(back, table)


async def _take_transfers_back(back: Histories, table: str) -> None:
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


async def _take_signatures_back(back: Histories, _: str) -> None:
    zone = back.order.time_zone
    back.result.lost_signatures = await take_signatures_back(back.store, back.latest, back.at_us, zone)


async def _take_cash_marks_back(back: Histories, table: str) -> None:
    await _keep_if_saved_in_time(back, table)
    async for change in back.latest.tables.snapshot([table]):
        timely = [
            mark for mark in change.rows if mark.marked_at_us <= back.at_us and mark.sequence <= back.sequence
        ]
        back.result.undone_cash_marks += len(change.rows) - len(timely)
        await back.store.commit(save_rows({table: timely}))


async def _take_recalls_back(back: Histories, _: str) -> None:
    back.result.undone_recalls = await take_recalls_back(back.store, back.latest, back.at_us)


async def _add_truncation(back: Histories, _: str) -> None:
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
    PAYOUT: take_payout_tables_back,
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
    return replace(row, contact="", contact_set_at_us=0, language="") if row.contact else row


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
