"""The rules by which staff resolve a payout.

resolution          applies to                       moves
PUT_BACK            open, returned                   a deposit, or it is owed again if the account is closed
PAID_BY_HAND        open, returned, owed, in doubt   a withdrawal, if a recovery has discarded the first one
BANK_PAID           in doubt, open                   the same, or nothing if it has come back
BANK_DID_NOT_PAY    in doubt                         as for PUT_BACK, unless the withdrawal was discarded
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from nodes.core.closed_loop.payouts import (
    Payout,
    PayoutDestination,
    PayoutResolution,
    PayoutRun,
    PayoutState,
    state_of,
)
from nodes.core.models import Decision, Kind
from nodes.core.validation import format_payment_id

UNPAID = PayoutResolution.PUT_BACK, PayoutResolution.BANK_DID_NOT_PAY
"""The resolutions after which the owner can receive the money again."""
APPLIES_TO = {
    PayoutResolution.PUT_BACK: (PayoutState.OPEN, PayoutState.RETURNED),
    PayoutResolution.PAID_BY_HAND: (
        PayoutState.OPEN,
        PayoutState.RETURNED,
        PayoutState.OWED,
        PayoutState.IN_DOUBT,
    ),
    PayoutResolution.BANK_PAID: (PayoutState.IN_DOUBT, PayoutState.OPEN),
    PayoutResolution.BANK_DID_NOT_PAY: (PayoutState.IN_DOUBT,),
}
"""The states in which each resolution is possible."""


def select_of_run(payouts: Sequence[Payout], resolution: PayoutResolution) -> list[Payout]:
    """Return those of a run's payouts to which a request for the whole run refers."""
    state = APPLIES_TO[resolution][0]
    if resolution is PayoutResolution.BANK_PAID and not any(payout.is_in_doubt for payout in payouts):
        state = PayoutState.OPEN
    return [
        payout
        for payout in payouts
        if state_of(payout) is state or resolution is payout.pending_resolution or is_resolved(payout, resolution)
    ]


def to_words(member: PayoutState | PayoutResolution) -> str:
    """Return a state or a resolution in lower-case words, such as ``in doubt``."""
    return member.name.lower().replace("_", " ")


def is_resolved(payout: Payout, resolution: PayoutResolution) -> bool:
    """Return whether a request for ``resolution`` has nothing left to do."""
    is_owed_again = payout.resolution is PayoutResolution.OWED_AGAIN and resolution in UNPAID
    return payout.resolution is resolution or is_owed_again


def find_obstacle(payout: Payout, run: PayoutRun | None, resolution: PayoutResolution) -> str:
    """Return why a payout cannot be resolved in this way, or an empty string."""
    if payout.pending_resolution not in (PayoutResolution.NONE, resolution):
        return f'its resolution as "{to_words(payout.pending_resolution)}" is not complete, so repeat that one'
    if (state := state_of(payout)) not in APPLIES_TO[resolution]:
        return f"it is {to_words(state)}"
    if run and not run.sealed_at_us:
        return "its run is not finished"
    if run and not run.downloads and (state, resolution) == (PayoutState.OPEN, PayoutResolution.BANK_PAID):
        return "nobody has downloaded its file, so the bank cannot have paid it"
    if payout.sent_date and not payout.returned_date and resolution is not PayoutResolution.BANK_PAID:
        return f"a statement shows that the bank sent it on {payout.sent_date}"
    return ""


def transaction_for(payout: Payout, resolution: PayoutResolution) -> Kind | None:
    """Return the kind of transaction that a resolution needs, or None if the wallet is already right."""
    if resolution in UNPAID:
        return Kind.DEPOSIT if payout.withdrawal_id else None
    return None if payout.withdrawal_id else Kind.WITHDRAWAL


def stays_returned(payout: Payout, resolution: PayoutResolution) -> bool:
    """Return whether a payout still needs a put-back or a payment by hand after this resolution.

    Only that second answer moves its money. Its wallet may be empty because a later payout has paid it.
    """
    return resolution is PayoutResolution.BANK_PAID and bool(payout.returned_date)


def find_lacking(
    payouts: Iterable[Payout], resolution: PayoutResolution, funds: Mapping[str, int]
) -> dict[Payout, int]:
    """Return what the wallets lack of each withdrawal. ``funds`` has the available minor units by account."""
    left, lacking = Counter(funds), {}
    for payout in payouts:
        if transaction_for(payout, resolution) is Kind.WITHDRAWAL and not stays_returned(payout, resolution):
            if left[payout.account] < payout.amount_minor:
                lacking[payout] = payout.amount_minor - max(0, left[payout.account])
            left[payout.account] -= payout.amount_minor
    return lacking


def is_paid(payout: Payout) -> bool:
    """Return whether staff have recorded that a payout has reached its owner."""
    return bool(payout.resolution) and state_of(payout) in (PayoutState.SENT, PayoutState.PAID_BY_HAND)


def resolution_as_paid(payout: Payout, run: PayoutRun | None) -> PayoutResolution:
    """Return the resolution which records that a payout of ``run`` has reached its owner."""
    if payout.pending_resolution not in (PayoutResolution.NONE, *UNPAID):
        return payout.pending_resolution
    if state_of(payout) is PayoutState.IN_DOUBT and not payout.returned_date:
        return PayoutResolution.BANK_PAID
    if state_of(payout) is PayoutState.OPEN and run and run.downloads:
        return PayoutResolution.BANK_PAID
    return PayoutResolution.PAID_BY_HAND


def keeps_out_of_runs(payout: Payout) -> bool:
    """Return whether staff have yet to say if the owner has received money that may be in her wallet."""
    state = state_of(payout)
    return state is PayoutState.IN_DOUBT or (state is PayoutState.RETURNED and not payout.withdrawal_id)


def needs_freeze(payout: Payout) -> bool:
    """Return whether a payout's money is in its wallet, although its owner may have received it."""
    return state_of(payout) is PayoutState.IN_DOUBT and not payout.withdrawal_id


def may_add_money(payout: Payout) -> bool:
    """Return whether a payout waits for a resolution that may deposit its money."""
    is_waiting = state_of(payout) in (PayoutState.IN_DOUBT, PayoutState.RETURNED)
    return is_waiting and bool(payout.withdrawal_id) and bool(payout.returned_date or not payout.sent_date)


def with_withdrawal(payout: Payout, withdrawal: Decision | None) -> Payout:
    """Return a payout that records this committed withdrawal, or none."""
    if withdrawal is None:
        return replace(payout, withdrawal_id="", withdrawn_sequence=0, withdrawn_at_us=0, shortfall_minor=0)
    return replace(
        payout,
        withdrawal_id=format_payment_id(withdrawal.transaction.payment_id),
        withdrawn_sequence=withdrawal.sequence,
        withdrawn_at_us=withdrawal.decided_at_us,
        # The withdrawal is the larger one if a recall has divided its payout.
        shortfall_minor=max(0, payout.amount_minor - withdrawal.transaction.amount_minor),
    )


def without_intent(payout: Payout) -> Payout:
    """Return a payout whose pending resolution has been given up."""
    return replace(payout, pending_resolution=PayoutResolution.NONE, is_cash=False)


def with_resolution(
    payout: Payout, resolution: PayoutResolution, at_us: int = 0, actor: str = "", sequence: int = 0
) -> Payout:
    """Return a payout with a complete resolution, or with none."""
    return replace(
        payout,
        resolution=resolution,
        pending_resolution=PayoutResolution.NONE,
        resolved_at_us=at_us,
        resolved_by=actor,
        resolved_sequence=sequence,
        is_cash=False,
    )


def restore_request(destination: PayoutDestination, payout: Payout) -> PayoutDestination:
    """Open the request again that a payout has used up in vain, unless the destination has been set since."""
    if destination.requested_at_us or destination.set_at_us > payout.requested_at_us or payout.replaces:
        return destination
    return replace(destination, requested_at_us=payout.requested_at_us)
