"""Sorts what stops the payouts, and reads what staff enter to resolve it, for the console and the command."""

import re
from collections import defaultdict

from interbank.names import split_account
from interbank.sanitize import quote
from interbank.typed_amounts import read_amount
from interbank.v1 import payout_pb2 as pb
from interbank.v1.bank_statement_pb2 import BankTransfer
from nodes.core.closed_loop.bank_transfers import PAYOUT_FAULTS, State

NO_ORDER_WAITS = (
    "I have looked at the real bank. No order waits there, and no debit since the end of the recovered history has"
    " paid out money that is still in a wallet."
)
"""What staff confirm before the first run after a recovery."""
CHECK_CORRECTION = (
    "Read every entry of these days in your online banking. If one has taken back a top-up, or has paid out money"
    " that is still in a wallet, withdraw that amount first, or the next run pays it again."
)
"""What staff do before they confirm a correction."""


def list_reversals(found: pb.GetPayoutEvidenceResponse) -> list[BankTransfer]:
    """Return the entries that a dismissal resolves."""
    return [transfer for transfer in found.entries if not needs_explanation(transfer)]


def list_debits(found: pb.GetPayoutEvidenceResponse) -> list[BankTransfer]:
    """Return the entries that only `ResolveDebits` resolves."""
    return [transfer for transfer in found.entries if needs_explanation(transfer)]


def needs_explanation(transfer: BankTransfer) -> bool:
    """Return whether the gateway has refused, or would refuse, to dismiss an entry of a payout."""
    return State(transfer.state) in PAYOUT_FAULTS and not transfer.can_dismiss_with_others


def list_resolvable_ids(found: pb.GetPayoutEvidenceResponse) -> list[str]:
    """Return the IDs of the entries that name a payout or a run, which can all be resolved together."""
    return [transfer.id for transfer in (*found.entries, *found.credits) if transfer.payout_reference]


def list_rescued(found: pb.GetPayoutEvidenceResponse) -> list[pb.Payout]:
    """Return the payouts in doubt of which a recovery has kept only the withdrawals."""
    return [
        it for it in found.payouts if it.state == pb.PAYOUT_STATE_IN_DOUBT and it.withdrawal_id and not it.run_id
    ]


def list_charged(found: pb.GetPayoutEvidenceResponse) -> list[pb.Payout]:
    """Return the payouts of the runs that a debit names with a greater amount, as if it included a charge."""
    by_run = defaultdict[str, list[pb.Payout]](list)
    for payout in found.payouts:
        if payout.run_id and payout.state in (pb.PAYOUT_STATE_OPEN, pb.PAYOUT_STATE_SENT):
            by_run[payout.run_id].append(payout)
    payouts = []
    for debit in list_debits(found):
        of_run = by_run.pop(debit.payout_reference, [])
        if debit.entry.amount_minor > sum(payout.amount_minor for payout in of_run):
            payouts += of_run
    return payouts


def parse_part(text: str, currency: str) -> pb.DebitPart:
    """Read an account and an amount, such as ``cafe@UNI=150`` or ``cafe@UNI 150``. Raises `ValueError`."""
    found = re.fullmatch(r"([^\s=;]+)[\s=;]+(\S.*)", text.strip())
    if not found or not split_account(found[1]):
        raise ValueError(f"{quote(text.strip())} must have the form ACCOUNT@BANK=AMOUNT, as in cafe@UNI=150")
    try:
        return pb.DebitPart(account=found[1], amount_minor=read_amount(found[2], currency))
    except ValueError as error:
        raise ValueError(f"check the amount for {quote(found[1])}: {error}") from None


def parse_loss(text: str, currency: str) -> int:
    """Convert the amount of a loss to minor units. An empty text means no loss. Raises `ValueError`."""
    try:
        return read_amount(text.strip(), currency) if text.strip() else 0
    except ValueError as error:
        raise ValueError(f"check the loss: {error}") from None
