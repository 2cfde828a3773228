"""Releases authorizations whose deadline has passed, each with a transaction of its own."""

import asyncio
import time

from nodes.core.consent import fingerprint
from nodes.core.coordinator import Decided
from nodes.core.followups import expiry_of
from nodes.core.models import Consent, Transaction
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine

_INTERVAL_S = 0.5
_IN_FLIGHT_MAX = 256
"""Bounds the delay of the payments that share a batch with them."""


async def due_expiries(state: GatewayState, now_us: int) -> list[tuple[Transaction, Consent]]:
    """Return the next requests to release authorizations. Those of an unavailable bank wait for it."""
    banks = [bank for bank, is_connected in state.coordinator.connected.items() if is_connected]
    due = await state.store.due_authorizations(now_us, banks, _IN_FLIGHT_MAX)
    expiries = [expiry_of(decision.transaction, now_us) for decision in due]
    return [(expiry, Consent("", fingerprint(expiry), now_us)) for expiry in expiries]


async def expire_authorizations(engine: PaymentEngine) -> None:
    """Release what is due, until cancelled."""
    while True:
        if not (engine.coordinator.totals.reserved and await _expire_some(engine)):
            await asyncio.sleep(_INTERVAL_S)


async def _expire_some(engine: PaymentEngine) -> bool:
    """Submit one batch, and return whether any of it committed."""
    due = await engine.query(lambda state: due_expiries(state, time.time_ns() // 1000))
    return any(
        isinstance(answer, Decided) and answer.decision.is_committed for _, answer in await engine.pay_all(due)
    )
