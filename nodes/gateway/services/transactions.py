"""What the services share for transactions other than plain payments: submitting them for the current caller."""

from collections.abc import Mapping
from functools import partial

from nodes.common.clock import clock
from nodes.core.consent import fingerprint
from nodes.core.coordinator import Answer, Decided, Superseded
from nodes.core.models import BY_OPERATOR, Consent, Transaction
from nodes.core.validation import ValidationError, annotate
from nodes.gateway.audit_log import PaymentAuditLog
from nodes.gateway.auth.sessions import SessionManager
from nodes.gateway.codec import rejection_error
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.lookup import find_earlier
from nodes.rpc.context import Caller, current_caller
from nodes.rpc.errors import invalid_fields
from nodes.security.tokens import TokenIssuer


def actor_of(caller: Caller, declared: str) -> str:
    """Return who acts as the operator: the user of the token. Only the operator's certificate may declare one."""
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
        self, engine: PaymentEngine, audit: PaymentAuditLog, issuer: TokenIssuer, sessions: SessionManager
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._issuer = issuer
        self._sessions = sessions

    async def submit(self, transaction: Transaction, accepted_at_us: int = 0) -> Decided:
        """Return the durable outcome of ``transaction``. Raises `RpcError` if it was not started.

        With the initiator `BY_OPERATOR`, call it only from an RPC that only operators may call.
        """
        answer = await self.order(transaction, accepted_at_us)
        if not isinstance(answer, Decided):
            raise rejection_error(answer)
        return answer

    async def end(self, ending: Transaction) -> bool:
        """Order the end of a request or a mandate. Return False if something else has ended it first."""
        if not isinstance(answer := await self.order(ending), Decided | Superseded):
            raise rejection_error(answer)
        return isinstance(answer, Decided) and answer.decision.is_committed

    async def order(self, transaction: Transaction, accepted_at_us: int = 0) -> Answer:
        """Like `submit`, but return any answer. ``accepted_at_us`` is the time of the consent, by default now."""
        caller, now_us = current_caller(), accepted_at_us or clock.now_us()
        if transaction.other_initiator == BY_OPERATOR:
            token = self._issuer.operator_bank_token(now_us / 1e6)
        else:
            token = await self.bank_token_for(caller, transaction)
        self._audit.record_request(caller, transaction)
        return await self._engine.pay(transaction, Consent(token, fingerprint(transaction), now_us))

    async def bank_token_for(self, caller: Caller, transaction: Transaction) -> str:
        """Return the token with which a user consents to a transaction. Raises `RpcError`, to ask for a passkey.

        A retry needs no passkey, or a crash would make a committed payment look refused. It gets no token either,
        so the banks would decline it if the earlier transaction ended unrecorded and the retry took its key.
        """
        assert caller.principal is not None
        if not caller.principal.needs_passkey:
            return caller.principal.bank_token
        if not transaction.banks:
            return ""
        earlier = await self._engine.query(partial(find_earlier, key=transaction.key))
        return "" if earlier else self._sessions.confirm_transaction(caller, transaction)
