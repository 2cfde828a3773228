"""Keeps the recorded bank transfers in step with the deposits that a recovery has kept.

A transfer's record has no time, and no hash chain covers it. After a step back, only three things therefore show
that a transfer was recorded in time: a backup from before the chosen moment, a decision on its deposit, and the
time of its dismissal or mark. All other records are dropped, because a thief may have forged them. Another upload
brings the real transfers back, and credits none twice, because a transfer's ID is the key of its deposit.

A later dismissal is undone, because a thief may have made it. It may also be honest, and no step back returns
money that staff have sent back. Such a transfer therefore stays in the list, where no upload credits it.
So does one that was left to staff, for example by an earlier step back, and one that was recalled. If the
deposit of a recalled transfer is kept, the recall stays instead, and stops the payouts.

The accounts and their corrections are the backup's. A record that the backup lacks is not counted until
an upload contains it again, so that upload continues the backup's balance. An account that the backup lacks keeps
only its start, and only if a deposit or a dismissal shows that it was started in time. Otherwise, uploading the
newest statement first would start it afresh, and the earlier transfers would be ignored.
"""

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import Answer, BankTransfer, Disposition, State, state_of
from nodes.core.closed_loop.payout_evidence import may_recall_top_up
from nodes.core.closed_loop.real_account import add_days
from nodes.core.closed_loop.transfer_resolutions import is_depositable
from nodes.core.models import Decision
from nodes.gateway.services.payments.attempts import load_outcomes
from nodes.storage.gateway_tables import BANK_TRANSFER, save_bank_transfers
from nodes.storage.interface import GatewayStore


async def take_bank_transfers_back(
    store: GatewayStore, latest: GatewayStore, at_us: int
) -> tuple[list[BankTransfer], str]:
    """Add what ``latest`` proves about the transfers at ``at_us`` to ``store``, which has the backup's transfers.

    Without its record, a transfer that release 3.1 has credited would be credited again from another export.
    Returns the transfers whose dismissals are undone, and the earliest booking date of an entry that is dropped or
    no longer counted, or "".
    """
    undismissed, dropped_dates, started = [], set[str](), set[str]()
    paired_ids, recalled_ids = await _find_timely_pairs(latest, at_us), await _find_recalls(store, latest)
    async for change in latest.tables.snapshot([BANK_TRANSFER]):
        outcomes, kept = await load_outcomes(store, [transfer.row_id for transfer in change.rows]), []
        for now in change.rows:
            then, outcome = await store.tables.bank_transfers.load(now.id), outcomes.get(now.row_id)
            answers, is_paired = _answers_until(now, at_us), (now.credit_id or now.id) in paired_ids
            marks = [mark for mark in now.marks if mark.at_us <= at_us]
            is_timely = bool(outcome or answers or marks or is_paired)
            row, is_recall = None, (now.credit_id or now.id) in recalled_ids
            if then or is_timely or is_recall or _may_be_repaid(now):
                row = _take_back(then, now, outcome, answers, keeps_reversal=is_paired or is_recall)
            if row and marks and not row.is_dismissed:
                row = _keep_marks(row, marks)
            if row and row != then:
                kept.append(row)
            if now.is_dismissed and not (row and row.is_dismissed):
                undismissed.append(now)
            if not row or (now.is_counted and not row.is_counted):
                dropped_dates.add(now.booking_date)
            if is_timely and now.is_counted and not now.text_digest:
                started.add(now.iban)
        if kept:
            await store.commit(save_bank_transfers(kept))
    for account in await latest.tables.real_accounts.read_rows():
        if account.iban in started and not await store.tables.real_accounts.load(account.iban):
            start = replace(account, imported_through=add_days(account.first_date, -1), earlier_cash_minor=0)
            await store.commit(save_bank_transfers((), [replace(start, final_through="", is_final_early=False)]))
    await reopen_bank_transfers(store)
    return undismissed, min(dropped_dates, default="")


def _keep_marks(debit: BankTransfer, marks: Sequence[Answer]) -> BankTransfer:
    """Return a debit with the marks that staff gave it in time. It stays open only if it needs attention."""
    marked = debit.with_marks(marks)
    return marked if debit.is_reversal or debit.payout_state else marked.close()


def _answers_until(transfer: BankTransfer, at_us: int) -> list[Answer]:
    return [answer for answer in transfer.answers if answer.at_us <= at_us]


async def _find_timely_pairs(latest: GatewayStore, at_us: int) -> set[str]:
    """Return the IDs of the credits that a dismissal shows to have been reversed by ``at_us``.

    Both entries of such a pair are kept, or an upload could pair one of them with a member's next transfer.
    """
    credit_ids = set[str]()
    async for change in latest.tables.snapshot([BANK_TRANSFER]):
        for transfer in change.rows:
            if not (answers := _answers_until(transfer, at_us)):
                continue
            # A credit gets a reversal date only before its dismissal. This answer may have reopened a reversal.
            is_in_wallet = transfer.is_reversed and answers[-1].disposition is Disposition.DEPOSITED_BY_HAND
            if transfer.credit_id or transfer.reversal_date or is_in_wallet:
                credit_ids.add(transfer.credit_id or transfer.id)
    return credit_ids


async def _find_recalls(store: GatewayStore, latest: GatewayStore) -> set[str]:
    """Return the IDs of the recalled credits that ``store`` has deposited, and of the recalls without a credit."""
    ids = set[str]()
    async for change in latest.tables.snapshot([BANK_TRANSFER]):
        ids.update(it.id for it in change.rows if may_recall_top_up(it) and not it.is_reversed)
        recalled = {it.row_id: it.id for it in change.rows if it.is_reversed and not it.is_reversal}
        outcomes = await load_outcomes(store, recalled)
        ids.update(recalled[row_id] for row_id, outcome in outcomes.items() if outcome.is_committed)
    return ids


def _may_be_repaid(transfer: BankTransfer) -> bool:
    """Return whether an upload could credit a transfer that was recalled, or that staff may have paid back."""
    repaid = Disposition.SENT_BACK, Disposition.DEPOSITED_BY_HAND
    is_repaid = any(answer.disposition in repaid for answer in transfer.answers)
    is_top_up = transfer.is_credit and not transfer.is_reversal and is_depositable(transfer)
    is_held = transfer.is_reversed or transfer.is_listed or transfer.is_possible_duplicate
    return bool(transfer.reference) and (is_repaid or (is_top_up and is_held))


def _take_back(
    then: BankTransfer | None,
    now: BankTransfer,
    outcome: Decision | None,
    answers: Sequence[Answer],
    *,
    keeps_reversal: bool,
) -> BankTransfer:
    """Return the record to keep. ``then`` is the backup's, and ``answers`` are those that staff gave in time."""
    # The ID is a hash of what describes the transfer, so a thief can have changed only the marks.
    unpaired = replace(now, is_reversal=False, credit_id="", is_reversed=False, reversal_date="", is_counted=False)
    kept = then or replace(unpaired.with_answers([]), is_open=True, credited_sequence=0)
    if keeps_reversal:
        kept = replace(kept, is_reversal=now.is_reversal, is_reversed=now.is_reversed, credit_id=now.credit_id)
        kept = replace(kept, reversal_date=now.reversal_date)
        if not (now.is_credit or kept.is_dismissed):
            kept = replace(kept, is_open=True) if now.is_open or now.is_dismissed else kept.close()
    if outcome and outcome.is_committed:
        return kept.close(outcome)
    if answers:
        # Staff have dismissed the entry as what it is now, because a new state would have undone the dismissal.
        kept = replace(kept, is_reversal=now.is_reversal, payout_reference=now.payout_reference)
        return replace(kept, payout_state=now.payout_state).with_answers(answers).close()
    if not now.is_credit or kept.is_dismissed or kept.is_reversed:
        return kept
    is_unproven = not (then or outcome)
    if is_unproven or now.is_possible_duplicate or (outcome and (now.is_dismissed or now.is_reversed)):
        return replace(kept, is_possible_duplicate=True)
    return replace(kept, is_listed=True) if now.is_listed or now.answers or now.is_reversed else kept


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
