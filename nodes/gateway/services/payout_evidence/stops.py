"""Reads what stops a bank's payout runs (`nodes.core.closed_loop.payout_evidence`), and refuses because of it."""

import sys
from typing import NamedTuple

from interbank.money import format_money
from nodes.core.closed_loop.bank_transfers import BankTransfer, digest
from nodes.core.closed_loop.coverage import Coverage
from nodes.core.closed_loop.payout_evidence import day_of, find_unconfirmed, may_recall_top_up
from nodes.core.closed_loop.payouts import PayoutRun
from nodes.core.closed_loop.real_account import Correction
from nodes.core.closed_loop.skipped_days import name_days
from nodes.core.funding.batches import account_of, shorten
from nodes.core.history.witness import GONE_BACK, REMEDY
from nodes.core.models import Kind, Transaction
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.services.payout_evidence.coverage import UPLOAD, explain_missing, load_account, read_coverage
from nodes.gateway.services.proposals.action import Detail, warn
from nodes.rpc.errors import FailedPrecondition

ENTRIES_MAX = 5000
"""The most entries that are listed, and that one request resolves."""


class Review(NamedTuple):
    """What staff must check before a bank's first run after a recovery that has lost records."""

    ends_at_us: int
    recovered_at_us: int
    first_date: str
    """The local date on which the recovered history ends."""
    debits: list[BankTransfer]
    """The debits from ``first_date`` on that concern no payout."""
    is_covered: bool
    """Whether the statements show every entry from ``first_date`` on."""

    @property
    def confirmation(self) -> str:
        """The value with which a request confirms this review, and no other."""
        return digest(self.recovered_at_us, sorted(debit.id for debit in self.debits))


def describe_entry(entry: BankTransfer) -> str:
    """Return a text such as "the reversal of €20.00 on 2027-01-05"."""
    noun = "reversal" if entry.is_reversal else "credit" if entry.is_credit else "debit"
    return f"the {noun} of {format_money(entry.amount_minor, entry.currency)} on {entry.booking_date}"


def name_gap(correction: Correction) -> str:
    """Return the days whose entries a correction may stand for, as a part of a sentence."""
    return name_days(correction.since_date or correction.booking_date, correction.booking_date)


async def read_open_corrections(bank: str, state: ReadState) -> list[Correction]:
    """Return the corrections that stop a bank's payouts, including those of a real account that it has left."""
    reader = state.store.tables.real_accounts
    ibans = [account.iban for account in await reader.read_rows() if account.bank == bank]
    return [it for iban in ibans for it in await reader.corrections(iban) if not (it.is_filled or it.confirmed_by)]


def refuse_gone_back() -> FailedPrecondition:
    """Return the refusal of a gateway whose database lacks records of the off-site repository."""
    return FailedPrecondition(GONE_BACK, advice=f"the administrator must {REMEDY}", reason="GONE_BACK_IN_TIME")


def require_not_gone_back(state: GatewayState) -> None:
    """Raise `FailedPrecondition` if the gateway has gone back in time, so that a run may repeat a lost one."""
    if state.coordinator.has_gone_back:
        raise refuse_gone_back()


async def require_no_open_entries(bank: str, state: ReadState) -> None:
    """Raise `FailedPrecondition` if an open entry of a bank may mean that money was recalled, or already paid."""
    if entries := await state.store.tables.bank_transfers.read_against_payouts(bank, ENTRIES_MAX):
        # The advice is part of the message, because a refused proposal keeps only that.
        raise FailedPrecondition(
            f"the payouts of {bank} are stopped by {shorten([describe_entry(entry) for entry in entries])}:"
            " resolve these entries first, which Payouts in the console and `cluster payout check` list",
            reason="PAYOUTS_STOPPED",
        )


async def require_no_open_corrections(bank: str, state: ReadState) -> None:
    """Raise `FailedPrecondition` if a correction may hide such an entry."""
    if corrections := await read_open_corrections(bank, state):
        raise FailedPrecondition(
            f"the payouts of {bank} are stopped, because a correction for {shorten([*map(name_gap, corrections)])}"
            f" may hide a recall or a payout: upload the statements of those days {UPLOAD}. If none fills it,"
            " check those days and confirm the correction, which Payouts and `cluster payout check` list",
            reason="PAYOUTS_STOPPED",
        )


async def check_cash_payout(change: Transaction, state: GatewayState) -> None:
    """Raise `FailedPrecondition` for a new withdrawal in cash of money that a reversal may have recalled."""
    if change.kind is not Kind.WITHDRAWAL or not change.is_cash:
        return
    if change.key in state.coordinator.in_flight or await state.store.load_decisions([change.key]):
        return
    recalls = await read_recalls(change.payer_bank, state)
    if recall := recalls.get(account_of(change)):
        raise FailedPrecondition(
            f"{describe_entry(recall)} may have recalled a top-up of {account_of(change)}: dismiss it under"
            " Top-ups, which can take that amount back, before you pay out any cash",
            reason="PAYOUTS_STOPPED",
        )
    if recall := recalls.get(""):
        raise FailedPrecondition(
            f"{describe_entry(recall)} names nobody, so it may have recalled a top-up of {account_of(change)}:"
            " resolve it under Top-ups before you pay out any cash",
            reason="PAYOUTS_STOPPED",
        )


async def read_recalls(bank: str, state: ReadState) -> dict[str, BankTransfer]:
    """Return an open reversal for each account whose top-up it may recall. The key "" stands for any account."""
    reader = state.store.tables.bank_transfers
    # A limit would let the cash of a recall behind it be paid out.
    recalls = [entry for entry in await reader.read_against_payouts(bank, sys.maxsize) if may_recall_top_up(entry)]
    paired = await reader.load_many({recall.credit_id for recall in recalls if recall.credit_id})
    sequences = {credit.id: credit.credited_sequence for credit in paired}
    by_account = {}
    for recall in recalls:
        account = recall.account
        # A reversal need not repeat the member's reference, and staff may have assigned its credit to anybody.
        if sequence := sequences.get(recall.credit_id):
            for deposit in await state.store.read_decisions(sequence - 1, sequence):
                account = account_of(deposit.transaction)
        by_account[account] = recall
    return by_account


async def require_plannable(bank: str, planned_at_us: int, state: GatewayState) -> Coverage | None:
    """Raise `FailedPrecondition` if no run that is planned at this time may start. Return its evidence."""
    require_not_gone_back(state)
    await require_no_open_entries(bank, state)
    await require_no_open_corrections(bank, state)
    coverage = await read_coverage(bank, planned_at_us, state)
    if coverage and not coverage.is_current:
        raise FailedPrecondition(explain_missing(bank, coverage), reason="PAYOUTS_STOPPED")
    return coverage


async def require_startable(run: PayoutRun, confirmation: str, state: GatewayState) -> None:
    """Like `require_plannable`, but also refuse unless the review is confirmed. Call it in the start's query."""
    await require_plannable(bank := run.bank, run.planned_at_us, state)
    review = await read_review(bank, state)
    if review and confirmation != review.confirmation:
        problem = "further debits have appeared since it was confirmed" if confirmation else "it is not confirmed"
        raise FailedPrecondition(
            f"this is the first run of {bank} after a recovery that has lost records, and {problem}: check the"
            " debits that the run's page and `cluster payout check` list, and confirm that no order waits at the"
            " real bank",
            reason="RECOVERY_UNCONFIRMED",
        )


async def read_review(bank: str, state: GatewayState) -> Review | None:
    """Return what the next run of a bank must confirm, or None if no recovery has lost records since its last."""
    tables, zone = state.store.tables, state.coordinator.time_zone
    if not (truncations := await tables.truncations()):
        return None
    runs = [run for run in await tables.payouts.runs() if run.bank == bank]
    if not (unconfirmed := find_unconfirmed(truncations, runs)):
        return None
    ends_at_us = min(truncation.ends_at_us for truncation in unconfirmed)
    first_date = day_of(ends_at_us, zone)
    debits = [it for it in await tables.bank_transfers.read_other_debits(bank, first_date) if not it.is_reversal]
    _, account = await load_account(bank, state)
    corrections = await tables.real_accounts.corrections(account.iban) if account else []
    has_gap = any(it.booking_date >= first_date and not it.is_filled for it in corrections)
    return Review(
        ends_at_us,
        unconfirmed[-1].recovered_at_us,
        first_date,
        sorted(debits, key=lambda debit: (debit.booking_date, debit.id)),
        is_covered=account is not None and account.first_date <= first_date and not has_gap,
    )


def describe_review(review: Review) -> list[Detail]:
    """Return what the approver of the first run after a recovery reads. Debits' texts stay out of the log."""
    details = warn(
        f"A recovery has lost the records from {review.first_date} on, which may have contained payouts. By"
        " accepting, you confirm that you have looked at the real bank, that no order waits there, and that"
        " no debit since that day has paid out money that is still in a wallet."
    )
    if not review.is_covered:
        details += warn("The imported statements do not show all of these days, so check them at the real bank.")
    debits = [describe_entry(debit) for debit in review.debits]
    text = f"{shorten(debits)}. The run's page shows their texts." if debits else "None"
    return [*details, ("Unexplained debits since then", text)]
