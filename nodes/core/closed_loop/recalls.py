"""Takes a recalled top-up back from the payouts that a leaver is owed, because her account is closed.

An owed payout is replaced by two that share its withdrawal: the part that is taken back, and the rest, which is
still owed. No amount ever changes, so earlier months' books stay as they were. An earlier plan leaves it out.
"""

from collections.abc import Iterable
from hashlib import sha256

from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import BankTransfer, Disposition
from nodes.core.closed_loop.payout_resolutions import with_resolution
from nodes.core.closed_loop.payouts import Payout, PayoutResolution, PayoutState, state_of
from nodes.core.funding.payout_ids import new_payout_id


def take_back_row_id(reversal_id: str) -> str:
    """Return the idempotency key with which a recall is withdrawn from an open account. It must never change."""
    return f"recall {reversal_id}"


def may_concern(debit: BankTransfer, credit: BankTransfer) -> bool:
    """Return whether a debit may take back a credit. Fees can change the amount, so a reference comes first."""
    if debit.iban != credit.iban or debit.booking_date < credit.booking_date:
        return False
    return debit.reference == credit.reference if debit.reference else debit.amount_minor == credit.amount_minor


def may_reach_wallet(credit: BankTransfer) -> bool:
    """Return whether a credit has been deposited, or is about to be, and no reversal has taken it back."""
    is_deposited = credit.credited_sequence or credit.disposition is Disposition.DEPOSITED_BY_HAND
    is_due = credit.reference and not credit.is_dismissed
    return bool(is_deposited or is_due) and not (credit.is_reversed or credit.is_reversal)


def can_take_back(payout: Payout) -> bool:
    """Return whether a payout's money has left its wallet, and is certainly not on its way to its owner."""
    return state_of(payout) is PayoutState.OWED and not payout.pending_resolution


def take_back(owed: Iterable[Payout], amount_minor: int, reversal_id: str, at_us: int, actor: str) -> list[Payout]:
    """Return the new and the changed records after taking up to ``amount_minor`` from some owed payouts."""
    records = []
    for payout in owed:
        taken_minor = min(amount_minor, payout.amount_minor)
        if not taken_minor:
            break
        amount_minor -= taken_minor
        taken = _part_of(payout, _part_id(reversal_id, payout.id, "taken"), taken_minor, at_us)
        records.append(replace(payout, replaced_by=taken.id))
        records.append(with_resolution(taken, PayoutResolution.TAKEN_BACK, at_us, actor))
        if rest_minor := payout.amount_minor - taken_minor:
            records.append(_part_of(payout, _part_id(reversal_id, payout.id, "rest"), rest_minor, at_us))
    return records


def sum_taken_back(payouts: Iterable[Payout], reversal_id: str) -> int:
    """Return what has been taken back from some payouts for one reversal, in minor units."""
    return sum(
        payout.amount_minor
        for payout in payouts
        if state_of(payout) is PayoutState.TAKEN_BACK
        and payout.id == _part_id(reversal_id, payout.replaces, "taken")
    )


def _part_id(reversal_id: str, payout_id: str, name: str) -> str:
    return new_payout_id(sha256(f"{name} {reversal_id} {payout_id}".encode()).digest())


def _part_of(whole: Payout, part_id: str, amount_minor: int, at_us: int) -> Payout:
    return Payout(
        part_id,
        "",
        whole.user,
        whole.bank,
        amount_minor,
        at_us,
        withdrawal_id=whole.withdrawal_id,
        withdrawn_sequence=whole.withdrawn_sequence,
        withdrawn_at_us=whole.withdrawn_at_us,
        replaces=whole.id,
    )
