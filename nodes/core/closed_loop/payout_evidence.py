"""What speaks against a payment that cannot be undone.

    While                                                    nobody can
    a reversal, a possible recall, or a debit that           plan or start a run of that bank, or download a file
    contradicts the payouts, is open
    a correction is neither filled nor confirmed             plan or start a run, or release a new file
    the statements are not current (`coverage`)              plan or start a run of that bank
    no run has followed a recovery that lost records         start a run without confirming that no order waits
    a debit may have paid a payout                           put that payout back
    a reversal may have recalled a payout's money            put it back after a return, or pay it out by hand

A run that has been started can always be finished or abandoned, because only its file moves real money.
"""

from collections.abc import Container, Iterable
from datetime import UTC, datetime, tzinfo

from nodes.core.closed_loop.bank_transfers import PAYOUT_FAULTS, BankTransfer, State
from nodes.core.closed_loop.payouts import UNSETTLED, Payout, PayoutResolution, PayoutRun, state_of
from nodes.core.closed_loop.real_account import add_days
from nodes.core.users.webhooks import Truncation


def day_of(at_us: int, zone: tzinfo) -> str:
    """Return the local date of a time, written ``YYYY-MM-DD``."""
    return datetime.fromtimestamp(at_us // 1_000_000, zone).date().isoformat()


def is_unexplained_payment(entry: BankTransfer) -> bool:
    """Return whether an entry may have paid somebody money that is still in her wallet, or still owed to her.

    Staff cannot dismiss such a debit. They say whom it has paid, or accept its amount as a loss.
    """
    return entry.payout_state in PAYOUT_FAULTS and not (entry.is_credit or entry.is_reversal or entry.is_foreign)


def may_offset_debit(entry: BankTransfer) -> bool:
    """Return whether an entry is a credit that may have brought back the money of a debit that matches nothing."""
    is_unmatched_return = entry.is_reversal and not entry.payout_state
    return entry.is_credit and (entry.payout_state == State.PAYOUT_MISMATCH or is_unmatched_return)


def may_explain_debit(payout: Payout) -> bool:
    """Return whether a payout is not settled, or was paid by a transfer that no entry has been matched with."""
    if state_of(payout) in UNSETTLED:
        return True
    if payout.resolution is PayoutResolution.PAID_BY_HAND:
        return not payout.is_cash
    return payout.resolution is PayoutResolution.BANK_PAID and not payout.sent_date


def find_unconfirmed(truncations: Iterable[Truncation], runs: Iterable[PayoutRun]) -> list[Truncation]:
    """Return the recoveries after which none of a bank's ``runs`` has been planned and started."""
    # A recovery itself marks some earlier plans as started, so only the time of the plan counts.
    confirmed_us = max((run.planned_at_us for run in runs if run.started_at_us), default=0)
    return [truncation for truncation in truncations if truncation.recovered_at_us > confirmed_us]


def first_day_of_payment(payout: Payout) -> str:
    """Return the earliest booking date of a debit that may have paid what is now owed for a payout."""
    return payout.returned_date or add_days(day_of(payout.created_at_us, UTC), -1)  # in any time zone


def may_have_paid(debit: BankTransfer, payout: Payout, known_ids: Container[str], recovered_at_us: int) -> bool:
    """Return whether a debit that has marked no payout as sent may have paid this one.

    ``known_ids`` are the recorded payouts and runs, and ``recovered_at_us`` is the last loss of records, or 0.
    """
    if debit.is_reversal or debit.is_foreign or debit.payout_state == State.PAYOUT_DIVERTED:
        return False
    if debit.payout_reference == payout.id:
        return True
    if debit.payout_reference in known_ids:
        # A debit for less than its run is expected if the bank has rejected this payout.
        return debit.payout_reference == payout.run_id and debit.payout_state == State.PAYOUT_PAID_TWICE
    if debit.booking_date < first_day_of_payment(payout):
        return False
    may_lack_records = payout.is_in_doubt or recovered_at_us > payout.created_at_us
    if debit.payout_reference and (debit.is_open or may_lack_records):  # It may be one part of a lost run.
        return debit.amount_minor >= payout.amount_minor
    may_be_paid_by_hand = may_lack_records or bool(payout.returned_date)
    return may_be_paid_by_hand and debit.amount_minor == payout.amount_minor


def may_have_recalled_return(debit: BankTransfer, payout: Payout, returned_minor: int) -> bool:
    """Return whether a debit may have taken back the credit of ``returned_minor`` that has returned a payout."""
    if not debit.is_reversal:
        return False
    if debit.payout_reference:
        return debit.payout_reference in (payout.id, payout.run_id)
    return debit.amount_minor == returned_minor and debit.booking_date >= payout.returned_date


def may_recall_top_up(entry: BankTransfer) -> bool:
    """Return whether an entry may take back a top-up of its ``account`` or, if that is empty, of anybody."""
    return (entry.is_reversal or entry.may_be_recall) and not (entry.is_credit or entry.payout_reference)
