"""Submits transactions on behalf of the current caller. Plain payments use a faster path in their service."""

from collections.abc import Mapping
from functools import partial

from nodes.common.clock import clock
from nodes.core.consent import fingerprint
from nodes.core.coordinator import Answer, Decided, Superseded
from nodes.core.models import BY_OPERATOR, Consent, Transaction
from nodes.core.validation import ValidationError, annotate
from nodes.gateway.auth.step_up import StepUp
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.rejections import rejection_error
from nodes.gateway.services.payments.lookup import find_earlier
from nodes.rpc.context import Caller, current_caller
from nodes.rpc.errors import invalid_fields
from nodes.security.tokens import TokenIssuer


def actor_of(caller: Caller, declared: str) -> str:
    """Return the name of the person who is acting as the operator.

    For a call with a token, this is the token's user. The ``declared`` name is used only for a call with the
    operator's certificate.
    """
    return caller.principal.user if caller.principal else declared


def annotated(transaction: Transaction, metadata: Mapping[str, str], key_text: str) -> Transaction:
    """Return the transaction with a request's ``metadata`` and ``idempotency_key``. Raises `RpcError`."""
    try:
        return annotate(transaction, metadata, key_text)
    except ValidationError as error:
        raise invalid_fields(*error.violations) from error


class Submitter:
    """Submits validated requests to the engine on behalf of the current caller."""

    def __init__(
        self, engine: PaymentEngine, audit: PaymentAuditLog, issuer: TokenIssuer, step_up: StepUp
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._issuer = issuer
        self._step_up = step_up

    async def submit(self, transaction: Transaction, accepted_at_us: int = 0, purchase: bytes = b"") -> Decided:
        """Submit ``transaction``, and return its durable outcome. Raises `RpcError` if it was not started.

        If the initiator is `BY_OPERATOR`, call this method only from an RPC that is restricted to operators, or
        that has checked that the calling bank may order this very transaction.
        """
        answer = await self.order(transaction, accepted_at_us, purchase)
        if not isinstance(answer, Decided):
            raise rejection_error(answer)
        return answer

    async def end(self, ending: Transaction) -> bool:
        """Submit a transaction that ends a payment request or a mandate. Return False if it had already ended."""
        if not isinstance(answer := await self.order(ending), Decided | Superseded):
            raise rejection_error(answer)
        return isinstance(answer, Decided) and answer.decision.is_committed

    async def order(self, transaction: Transaction, accepted_at_us: int = 0, purchase: bytes = b"") -> Answer:
        """Like `submit`, but return a rejection instead of raising it.

        ``accepted_at_us`` is the time of the initiator's consent, in Unix microseconds. It defaults to the current
        time. ``purchase`` is passed to `StepUp.confirm_transaction`.
        """
        caller, now_us = current_caller(), accepted_at_us or clock.now_us()
        if transaction.other_initiator == BY_OPERATOR:
            token = self._issuer.operator_bank_token(now_us / 1e6)
        else:
            token = await self.bank_token_for(caller, transaction, purchase)
        self._audit.record_request(caller, transaction)
        return await self._engine.pay(transaction, Consent(token, fingerprint(transaction), now_us))

    async def bank_token_for(self, caller: Caller, transaction: Transaction, purchase: bytes = b"") -> str:
        """Return the token that proves to the banks that the user consents to a transaction.

        Raises `RpcError` if the user must first confirm the transaction with a passkey. A retry needs no
        confirmation, because a committed payment could otherwise appear to be rejected after a crash. However,
        such a retry receives no token. If the earlier transaction ends without being recorded and the retry takes
        over its key, the banks therefore decline the retry.
        """
        assert caller.principal is not None
        if not caller.principal.needs_passkey:
            return caller.principal.bank_token
        if not transaction.banks:
            return ""
        earlier = await self._engine.query(partial(find_earlier, key=transaction.key))
        return "" if earlier else self._step_up.confirm_transaction(caller, transaction, purchase)
