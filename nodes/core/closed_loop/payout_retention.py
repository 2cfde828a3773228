"""How long the personal data of payouts is kept."""

from collections.abc import Iterable
from datetime import UTC, datetime

from nodes.core.closed_loop.payouts import UNSETTLED, Payout, PayoutState, state_of

_DAY_US = 86_400 * 1_000_000
RETENTION_US = 30 * _DAY_US
"""How long a settled payout keeps its IBAN, because a transfer can come back."""


def is_erasable(payout: Payout, now_us: int) -> bool:
    """Return whether the IBAN and the holder of a payout are no longer needed."""
    state = state_of(payout)
    if state in (*UNSETTLED, PayoutState.PLANNED):
        return False
    if state is PayoutState.LEFT_OUT:
        return bool(payout.run_id)  # A claim has no IBAN, and a repeat of its departure can still withdraw it.
    sent_s = datetime.fromisoformat(payout.sent_date).replace(tzinfo=UTC).timestamp() if payout.sent_date else 0
    return now_us >= max(int(sent_s) * 1_000_000, payout.resolved_at_us, payout.withdrawn_at_us) + RETENTION_US


def need_their_owner(payouts: Iterable[Payout]) -> bool:
    """Return whether staff may still need the name and the destination of the user who has these payouts."""
    states = ((payout, state_of(payout)) for payout in payouts)
    return any(state in UNSETTLED or not (it.is_erased or state is PayoutState.LEFT_OUT) for it, state in states)
