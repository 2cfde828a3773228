"""Lets an operator lock a user, revoke the user's mandates and cancel the user's payment requests.

Mandates and payment requests stay valid after the credentials that created them are revoked. To be sure that none
is missed, revoke the user's credentials first. Each handler checks its caller's session again just before it
queues an approval or a payment request (`Authenticator.require_current`). After the credentials are revoked, only
transactions that are already in flight can therefore create a mandate or a request, and `Revoker` waits for them.

`Revoker` reads only one page in each query of the engine, so payments continue while it works.
"""

import asyncio
from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from interbank.v1 import admin_pb2, checkout_pb2, payment_pb2
from nodes.common.clock import clock
from nodes.core import mandates
from nodes.core.models import BY_OPERATOR, Decision, IdempotencyKey, Kind, Transaction
from nodes.core.payment_requests import cancellation_of
from nodes.core.users.changes import lock
from nodes.core.users.registry import User
from nodes.gateway.auth.authenticator import Authenticator
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_name, parse_reason
from nodes.gateway.registry.idempotency import check_key
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.registry.people import require_user
from nodes.gateway.services.checkout.mandates import describe_mandates
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.payments.views import describe_payments
from nodes.rpc.context import Caller
from nodes.rpc.errors import RETRY_AFTER_S, Unavailable

PAGE_SIZE = 200
_POLL_INTERVAL_S = 0.02


async def lock_user(
    registry: LiveRegistry,
    authenticator: Authenticator,
    caller: Caller,
    request: admin_pb2.SecureUserRequest,
    state: GatewayState,
) -> User:
    """Carry out the reversible part of ``request``, and return the locked user.

    Call this in an engine query. Raises `RpcError` if the request is invalid or the user does not exist.
    """
    name, why = parse_name(request.name), (request.actor, parse_reason(request.reason))
    use, old = await check_key(request, state), await require_user(name, state)
    # Unless the lock is marked as partial, the approved request would be mistaken for a repeat, and erase nothing.
    fingerprint = use.partial_fingerprint
    if fingerprint and old.is_disabled and old.fingerprint == fingerprint:
        return old
    authenticator.require_current(caller)
    new = replace(lock(old, clock.now_us()), fingerprint=fingerprint)
    return (await registry.commit_users(state, caller, why, [(old, new)], {}))[0]


class Revoker:
    """Revokes mandates and cancels payment requests on behalf of an operator.

    In each method, ``why`` is the pair (actor, reason) to record. The methods raise `RpcError` if they fail.
    """

    def __init__(self, engine: PaymentEngine, submitter: Submitter) -> None:
        self._engine = engine
        self._submitter = submitter

    async def revoke_mandate(self, granted: Decision, why: tuple[str, str]) -> checkout_pb2.Mandate:
        """Revoke a mandate if it has not been revoked yet, and return it."""
        await self.end(mandates.revocation_of(granted.transaction, BY_OPERATOR, clock.now_us()), why)
        [mandate] = await self._engine.query(lambda state: describe_mandates(state.store, [granted], BY_OPERATOR))
        return mandate

    async def revoke_granted_mandates(self, user: str, why: tuple[str, str]) -> list[checkout_pb2.Mandate]:
        """Revoke and return the active mandates that ``user`` has granted, including those being granted now."""
        await self._wait_for_transactions_of(user)
        revoked: list[checkout_pb2.Mandate] = []
        before = self._engine.coordinator.last_sequence + 1
        while before:
            active, before = await self._engine.query(partial(_read_grants, user, before))
            revoked += await asyncio.gather(*(self.revoke_mandate(granted, why) for granted in active))
        return revoked

    async def cancel_requests(self, user: str, why: tuple[str, str]) -> tuple[int, list[payment_pb2.Payment]]:
        """Cancel the user's open payment requests. Return their number, and the user's open authorizations."""
        cancelled = 0
        authorizations: list[payment_pb2.Payment] = []
        after: IdempotencyKey | None = b"", ""
        while after:
            requests, found, after = await self._engine.query(partial(_read_open, user, after))
            if requests and self._engine.divergence.gateway_error:  # they may have been paid
                raise Unavailable("the gateway's records are incomplete", retry_after_s=RETRY_AFTER_S)
            endings = (self.end(cancellation_of(request, clock.now_us()), why) for request in requests)
            cancelled += sum(await asyncio.gather(*endings))
            authorizations += found
        return cancelled, authorizations

    async def end(self, ending: Transaction, why: tuple[str, str]) -> bool:
        """Submit a revocation or a cancellation. Return False if its mandate or request had already ended."""
        actor, reason = why
        return await self._submitter.end(replace(ending, other_initiator=BY_OPERATOR, actor=actor, memo=reason))

    async def _wait_for_transactions_of(self, user: str) -> None:
        """Wait until the user's transactions in flight are decided, which takes at most the payment timeout."""

        async def read(state: GatewayState) -> set[IdempotencyKey]:
            return {key for key in state.coordinator.in_flight if key[1] == user}

        undecided = await self._engine.query(read)
        while undecided:
            await asyncio.sleep(_POLL_INTERVAL_S)
            undecided &= await self._engine.query(read)


async def _read_grants(user: str, before: int, state: GatewayState) -> tuple[list[Decision], int]:
    """Return the active mandates on one page of the user's grants, and the next ``before``, or 0 at the end."""
    page = await state.store.mandates_of(user, before, PAGE_SIZE, granted_only=True)
    described = await describe_mandates(state.store, page, BY_OPERATOR)
    active = [
        granted
        for granted, mandate in zip(page, described, strict=True)
        if mandate.status == checkout_pb2.MANDATE_STATUS_ACTIVE
    ]
    return active, page[-1].sequence if len(page) == PAGE_SIZE else 0


async def _read_open(
    user: str, after: IdempotencyKey, state: GatewayState
) -> tuple[Sequence[Transaction], list[payment_pb2.Payment], IdempotencyKey | None]:
    """Return the user's requests and authorizations on one page of all open ones, and the next ``after``."""
    keys = await state.store.due_keys(after, PAGE_SIZE)
    own = (await state.store.load_decisions([key for key in keys if key[1] == user])).values()
    requests = [decision.transaction for decision in own if decision.transaction.kind is Kind.REQUEST]
    authorizations = [decision for decision in own if decision.transaction.kind is Kind.AUTHORIZATION]
    described = await describe_payments(state.store, authorizations, BY_OPERATOR)
    return requests, described, keys[-1] if len(keys) == PAGE_SIZE else None
