"""Cancels the codes that a till was showing when it ended, because nobody would see them being paid.

A till ends when it is unpaired, and with every change to its owner that invalidates an API key. Such a
change is stored before the cancellations, so `CheckoutService` also asks `has_lost_till` before each payment.
"""

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial

from nodes.common.clock import clock
from nodes.core.consent import fingerprint
from nodes.core.models import Consent, IdempotencyKey, Kind, Transaction
from nodes.core.payment_requests import cancellation_of
from nodes.core.roles import Scope
from nodes.core.users.api_keys import KeyStatus
from nodes.core.users.registry import User
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.live import LiveRegistry

_PAGE_SIZE = 200
_RETRY_S = 0.5


def has_lost_till(request: Transaction, owner: User | None, now_us: int) -> bool:
    """Return whether a till has created ``request``, and has ended. The tills of a locked owner only rest."""
    if not request.till_id:
        return False
    if owner is None or owner.merchant is None:
        return True
    keys = (key for key in owner.api_keys if key.id == request.till_id)
    return not any(owner.status_of(key, now_us) is KeyStatus.ACTIVE for key in keys)


async def cancel_codes(engine: PaymentEngine, requests: Iterable[Transaction]) -> None:
    """Cancel requests in the name of their merchants. A payment that is already in flight goes first."""
    now_us = clock.now_us()
    cancellations = [cancellation_of(request, now_us) for request in requests]
    await engine.pay_all([(ending, Consent("", fingerprint(ending), now_us)) for ending in cancellations])


async def cancel_codes_of_ended_tills(engine: PaymentEngine, registry: LiveRegistry) -> None:
    """Cancel such codes at the start of a term and after each change to the owner of a till, until cancelled."""
    is_due = asyncio.Event()

    def note_change(users: Sequence[User]) -> None:
        if any(Scope.TILL in key.scopes for user in users for key in user.api_keys):
            is_due.set()

    registry.on_changed.append(note_change)
    while True:
        # Until a bank has accepted this database as current, it may lack a code's payment.
        coordinator = engine.coordinator
        if engine.divergence.gateway_error or not any(map(coordinator.is_available, coordinator.connected)):
            await asyncio.sleep(_RETRY_S)
            continue
        is_due.clear()
        after: IdempotencyKey | None = b"", ""
        while after:
            orphans, after = await engine.query(partial(_read_orphans, after))
            if orphans:
                await cancel_codes(engine, orphans)
        await is_due.wait()


async def _read_orphans(
    after: IdempotencyKey, state: GatewayState
) -> tuple[list[Transaction], IdempotencyKey | None]:
    """Return the codes without a till on one page of all open requests, and the next ``after``."""
    keys, now_us = await state.store.due_keys(after, _PAGE_SIZE), clock.now_us()
    due = [decision.transaction for decision in (await state.store.load_decisions(keys)).values()]
    codes = [code for code in due if code.kind is Kind.REQUEST and code.till_id and now_us < code.expires_at_us]
    owners = await state.store.registry.load_users({code.payee for code in codes})
    orphans = [code for code in codes if has_lost_till(code, owners.get(code.payee), now_us)]
    return orphans, keys[-1] if len(keys) == _PAGE_SIZE else None
