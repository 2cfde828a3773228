"""What staff may do with a listed entry of the real account (`nodes.core.closed_loop.bank_transfers`).

Staff credit a transfer or dismiss an entry, and neither can be undone. One request can resolve several entries,
except for those that somebody must first look up in the online banking.

They also mark the transfers that settle debts between banks. Such a credit is dismissed, whereas a debit keeps its
state (`nodes.core.closed_loop.bank_debts`).
"""

from interbank.money import PAYMENT_MAX
from nodes.core.closed_loop.bank_transfers import DEBIT_STATES, Answer, BankTransfer, Disposition, State
from nodes.core.closed_loop.payout_evidence import is_unexplained_payment
from nodes.core.totals import Flows

SEVERAL_MAX = 10_000
"""The most entries that one request resolves."""


def is_depositable(transfer: BankTransfer) -> bool:
    """Return whether a deposit can have an entry's amount, and no payout has a claim to that money."""
    return not (transfer.is_foreign or transfer.payout_state) and 0 < transfer.amount_minor <= PAYMENT_MAX


def find_obstacle(transfer: BankTransfer, state: State, *, is_dismissal: bool) -> str:
    """Return why no request can dismiss an entry, or else credit it. The result is empty if one can."""
    if state in DEBIT_STATES:
        return "is a debit, which needs no decision"
    if state is State.PAYOUT_RETURNED:
        return "is a payout that has come back: resolve it under Payouts"
    if is_dismissal:
        return ""
    if transfer.is_reversal or not (transfer.is_credit and is_depositable(transfer)):
        return "can never be credited: dismiss it once you have dealt with it"
    return "has already been dismissed" if state is State.DISMISSED else ""


def find_settlement_obstacle(transfer: BankTransfer, state: State, flows: Flows) -> str:
    """Return why an entry cannot be a settlement, or an empty string. ``flows`` are all payments so far."""
    pairs = ({payer, payee} for payer in flows for payee in flows[payer] if payer != payee)
    obstacles = (
        (state is State.CREDITED, "has been credited to a member"),
        (transfer.payout_state or transfer.payout_reference, "concerns a payout"),
        (transfer.is_reversal, "is a reversal"),
        (transfer.may_be_recall, "may take back a top-up"),
        (transfer.is_reversed, "has been taken back by a reversal"),
        (transfer.is_foreign, "is in a foreign currency"),
        (not any(transfer.bank in pair for pair in pairs), "is at a bank that has no payments with other banks"),
    )
    return next((obstacle for applies, obstacle in obstacles if applies), "")


def answer(transfer: BankTransfer, state: State, at_us: int, disposition: Disposition) -> BankTransfer:
    """Return the record of an entry that staff have dismissed or, if it is an ordinary debit, have marked."""
    if state is not State.DEBIT:
        return transfer.dismiss(at_us, disposition)
    if disposition is transfer.disposition:
        return transfer
    return transfer.with_marks([*transfer.marks, Answer(at_us, disposition)])


def may_dismiss_with_others(transfer: BankTransfer, state: State) -> bool:
    """Return whether an entry is waiting, and can be dismissed without a decision of its own."""
    if state in (State.CREDITED, State.DISMISSED) or find_obstacle(transfer, state, is_dismissal=True):
        return False
    if is_unexplained_payment(transfer):
        return False
    return not transfer.is_possible_duplicate or state not in (State.POSSIBLE_DUPLICATE, State.DECLINED)


def may_credit_with_others(transfer: BankTransfer, state: State) -> bool:
    """Return whether a transfer is waiting, and can be credited to its listed account without its own decision."""
    return state in (State.MATCHED, State.DECLINED, State.LISTED) and not transfer.is_possible_duplicate


def needs_disposition(transfer: BankTransfer) -> bool:
    """Return whether only staff know what an entry's money was, if they dismiss it."""
    is_explained = transfer.is_reversal or transfer.is_reversed or transfer.is_foreign or transfer.payout_state
    return transfer.is_credit and not is_explained
