"""Keeps the recorded bank transfers in step with the deposits that a recovery has kept.

A transfer's record has no time, and no hash chain covers it. After a step back, only two things therefore show
that a transfer was recorded in time: a backup from before the chosen moment, and a decision on its deposit. All
other records are dropped, because a thief may have forged or dismissed them. Uploading the statements again brings
the real transfers back, and credits none of them twice, because a transfer's ID is the key of its deposit.

The accounts and their corrections are the backup's. A record that only its deposit has kept is not counted until
an upload contains it again, so that upload continues the backup's balance. An account that the backup
lacks keeps only its start, and only if a deposit shows that it was started in time. Otherwise, uploading the
newest statement first would start it afresh, and the earlier transfers would be ignored.
"""

from collections import Counter

from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import BankTransfer, Disposition, State, state_of
from nodes.core.closed_loop.real_account import add_days
from nodes.core.models import Decision
from nodes.gateway.services.bulk_funding.attempts import load_outcomes
from nodes.storage.gateway_tables import BANK_TRANSFER, save_bank_transfers
from nodes.storage.interface import GatewayStore


async def take_bank_transfers_back(store: GatewayStore, latest: GatewayStore) -> tuple[list[BankTransfer], str]:
    """Add the transfers of ``latest`` whose deposits were decided in ``store``, which has the backup's transfers.

    Without its record, a transfer that release 3.1 has credited would be credited again from another export.
    Returns the transfers that are dismissed only in ``latest``, and the earliest booking date of an entry that
    is dropped or no longer counted, or "".
    """
    undismissed, dropped_dates, started = [], set[str](), set[str]()
    async for change in latest.tables.snapshot([BANK_TRANSFER]):
        outcomes, kept = await load_outcomes(store, [transfer.row_id for transfer in change.rows]), []
        for now in change.rows:
            then = await store.tables.bank_transfers.load(now.id)
            if now.is_dismissed and not (then and then.is_dismissed):
                undismissed.append(now)
            if (outcome := outcomes.get(now.row_id)) and (row := _take_back(then, now, outcome)) != then:
                kept.append(row)
            if not (outcome or then) or (now.is_counted and not (then and then.is_counted)):
                dropped_dates.add(now.booking_date)
            if outcome and now.is_counted and not now.text_digest:
                started.add(now.iban)
        if kept:
            await store.commit(save_bank_transfers(kept))
    for account in await latest.tables.real_accounts.read_rows():
        if account.iban in started and not await store.tables.real_accounts.load(account.iban):
            start = replace(account, imported_through=add_days(account.first_date, -1), earlier_cash_minor=0)
            await store.commit(save_bank_transfers((), [start]))
    await reopen_bank_transfers(store)
    return undismissed, min(dropped_dates, default="")


def _take_back(then: BankTransfer | None, now: BankTransfer, outcome: Decision) -> BankTransfer:
    # The ID is a hash of what describes the transfer, so a thief can have changed only the marks.
    kept = then or replace(
        now,
        is_reversal=False,
        credit_id="",
        is_reversed=False,
        reversal_date="",
        is_dismissed=False,
        is_counted=False,
        disposition=Disposition.UNSPECIFIED,
    )
    if outcome.is_committed:
        return kept.close(outcome)
    # The money of a declined transfer may really have been sent back, so no upload may credit it unasked.
    is_doubtful = (now.is_dismissed or now.is_reversed) and not (kept.is_dismissed or kept.is_reversed)
    return replace(kept, is_possible_duplicate=True) if is_doubtful else kept


async def reopen_bank_transfers(store: GatewayStore) -> None:
    """Return each credit whose deposit is not in ``store`` to the unmatched list, unless it was dismissed.

    Also compute each account's balance again, because a backup may have been read during an import.
    """
    accounts = {account.iban: account for account in await store.tables.real_accounts.read_rows()}
    counted_minor = Counter[str]()
    async for change in store.tables.snapshot([BANK_TRANSFER]):
        outcomes = await load_outcomes(
            store, [row.row_id for row in change.rows if row.is_credit and not row.is_open]
        )
        rows = [_reopen(row, outcomes.get(row.row_id)) for row in change.rows]
        rows = [row if row.iban in accounts else replace(row, is_counted=False) for row in rows]
        for row in rows:
            counted_minor[row.iban] += row.signed_minor if row.is_counted else 0
        if changed := [row for row, earlier in zip(rows, change.rows, strict=True) if row != earlier]:
            await store.commit(save_bank_transfers(changed))
    for iban, account in accounts.items():
        corrections = await store.tables.real_accounts.corrections(iban)
        corrected_minor = sum(correction.amount_minor for correction in corrections if not correction.is_filled)
        balance_minor = account.opening_minor + counted_minor[iban] + corrected_minor
        if balance_minor != account.balance_minor:
            await store.commit(save_bank_transfers((), [replace(account, balance_minor=balance_minor)]))


def _reopen(transfer: BankTransfer, outcome: Decision | None) -> BankTransfer:
    if transfer.is_open or transfer.payout_state:
        return transfer
    if state_of(transfer, outcome) in (State.CREDITED, State.DISMISSED, State.DEBIT):
        return transfer.close(outcome)  # A rescued deposit has a new sequence number.
    return replace(transfer, is_open=True, credited_sequence=0)
