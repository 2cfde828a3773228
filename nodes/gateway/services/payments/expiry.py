"""Starts the transactions that the gateway itself initiates when they fall due.

These transactions expire an authorization or a payment request at its deadline, and terminate a revoked mandate at
its banks.
"""

import asyncio
import time

from nodes.common.clock import clock
from nodes.common.polling import until_tick_s
from nodes.core.consent import fingerprint
from nodes.core.coordinator import Decided
from nodes.core.follow_ons import expiry_of
from nodes.core.mandates import termination_of
from nodes.core.models import Consent, Kind, Transaction
from nodes.core.payment_requests import request_expiry_of
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine

_INTERVAL_S = 0.5
_IN_FLIGHT_MAX = 256
"""Bounds the delay of the payments that share a batch with them."""
_ENDINGS = {Kind.AUTHORIZATION: expiry_of, Kind.REQUEST: request_expiry_of, Kind.REVOCATION: termination_of}


async def due_expiries(state: GatewayState, now_us: int) -> list[tuple[Transaction, Consent]]:
    """Return the next transactions that are due.

    A transaction is postponed while one of its banks is unavailable or a clock is wrong.
    """
    banks = list(filter(state.coordinator.is_available, state.coordinator.connected))
    # A request needs no bank. But until one has accepted this database as current, it may lack the payment.
    due = await state.store.due_decisions(now_us, banks and ["", *banks], _IN_FLIGHT_MAX)
    expiries = [_ENDINGS[decision.transaction.kind](decision.transaction, now_us) for decision in due]
    return [(expiry, Consent("", fingerprint(expiry), now_us)) for expiry in expiries]


async def start_due_follow_ons(engine: PaymentEngine) -> None:
    """Start transactions as they fall due, until cancelled."""
    totals = engine.coordinator.totals
    while True:
        started_s = time.monotonic()
        committed = await _expire_some(engine) if totals.reserved or totals.has_checkout else []
        if not committed:
            await asyncio.sleep(until_tick_s(_INTERVAL_S))
        elif not any(each.banks for each in committed):
            # Nothing waited for a bank, and gRPC accepts about one call between two batches that follow each
            # other at once. Leave as much time for calls as this batch took.
            await asyncio.sleep(min(time.monotonic() - started_s, _INTERVAL_S))


async def _expire_some(engine: PaymentEngine) -> list[Transaction]:
    """Submit one batch, and return those of its transactions that committed."""
    due = await engine.query(lambda state: due_expiries(state, clock.now_us()))
    decisions = (answer.decision for _, answer in await engine.pay_all(due) if isinstance(answer, Decided))
    return [each.transaction for each in decisions if each.is_committed]
