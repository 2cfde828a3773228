"""What the services share for transactions other than plain payments: finding an original, and submitting."""

import time
from collections.abc import Mapping, Sequence

from interbank.names import fold_user, is_user_name
from interbank.v1 import payment_pb2 as pb
from nodes.core.consent import fingerprint
from nodes.core.coordinator import Answer, Decided
from nodes.core.kinds import REFUNDABLE, RESERVATIONS, WITHOUT_POSTING
from nodes.core.models import BY_OPERATOR, Consent, Decision, IdempotencyKey, Kind, Transaction
from nodes.core.validation import ValidationError, annotate, format_payment_id
from nodes.gateway.audit_log import PaymentAuditLog
from nodes.gateway.batch import GatewayState
from nodes.gateway.codec import payment_id_from_request, payment_to_proto, rejection_error
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.context import Caller, current_caller, current_principal
from nodes.rpc.errors import RETRY_AFTER_S, NotFound, PermissionDenied, RpcError, Unavailable, invalid_fields
from nodes.security.tokens import TokenIssuer
from nodes.storage.interface import GatewayStore

_REFUND_IDS_MAX = 1000
_STATE_AFTER = {
    Kind.CAPTURE: pb.AUTHORIZATION_STATE_CAPTURED,
    Kind.VOID: pb.AUTHORIZATION_STATE_VOIDED,
    Kind.EXPIRY: pb.AUTHORIZATION_STATE_EXPIRED,
}


def actor_of(caller: Caller, declared: str) -> str:
    """Return who acts as the operator: the user of the token. Only the operator's certificate may declare one."""
    return caller.principal.user if caller.principal else declared


def annotated(transaction: Transaction, metadata: Mapping[str, str], key_text: str) -> Transaction:
    """Return the transaction with a request's ``metadata`` and ``idempotency_key``. Raises `RpcError`."""
    try:
        return annotate(transaction, metadata, key_text)
    except ValidationError as error:
        raise invalid_fields(*error.violations) from error


def not_found(state: GatewayState, field: str, message: str) -> RpcError:
    """Return the error for a missing record. It is not final while the gateway may lack records."""
    if state.coordinator.may_lack_records:
        return Unavailable("the gateway's records may be incomplete", retry_after_s=RETRY_AFTER_S)
    return NotFound(message, [(field, message)])


class Submitter:
    """Submits validated requests to the engine on behalf of the current caller."""

    def __init__(self, engine: PaymentEngine, audit: PaymentAuditLog, issuer: TokenIssuer) -> None:
        self._engine = engine
        self._audit = audit
        self._issuer = issuer

    async def submit(self, transaction: Transaction, accepted_at_us: int = 0) -> Decided:
        """Return the durable outcome of ``transaction``. Raises `RpcError` if it was not started.

        With the initiator `BY_OPERATOR`, call it only from an RPC that only operators may call.
        """
        answer = await self.order(transaction, accepted_at_us)
        if not isinstance(answer, Decided):
            raise rejection_error(answer)
        return answer

    async def order(self, transaction: Transaction, accepted_at_us: int = 0) -> Answer:
        """Like `submit`, but return any answer. ``accepted_at_us`` is the time of the consent, by default now."""
        now_us = accepted_at_us or time.time_ns() // 1000
        self._audit.record_request(current_caller(), transaction)
        is_operator = transaction.other_initiator == BY_OPERATOR
        token = self._issuer.operator_bank_token(now_us / 1e6) if is_operator else current_principal().bank_token
        return await self._engine.pay(transaction, Consent(token, fingerprint(transaction), now_us))

    async def find_original(
        self, kind: Kind, key: IdempotencyKey, original_id: str, payer: str, *, is_remainder: bool = False
    ) -> Transaction:
        """Return what a follow-up of ``kind`` under ``key`` refers to. Raises `RpcError`.

        The initiator in ``key`` must be the original's payee or `BY_OPERATOR`. ``payer`` may be empty if only one
        payer has used the id. ``is_remainder`` means that the original would determine the amount.
        """
        payment_id, payer = payment_id_from_request(original_id, "original_id"), fold_user(payer)
        if payer and not is_user_name(payer):
            raise invalid_fields(("original_payer", "must be a user name, without a bank"))
        return await self._engine.query(
            lambda state: _find_original(state, kind, key, (payment_id, payer), is_remainder)
        )

    async def find_approval(self, kind: Kind, key: IdempotencyKey, request_id: bytes) -> Transaction:
        """Like `find_original`, for a follow-up that names a payment request of its initiator."""
        return await self._engine.query(lambda state: _find_approval(state, kind, key, request_id))


async def _find_approval(state: GatewayState, kind: Kind, key: IdempotencyKey, request_id: bytes) -> Transaction:
    _, user = key
    endings = [each.transaction for each in await state.store.read_followups((request_id, user), 2)]
    approval = next((each for each in endings if each.request_key and each.amount_minor), None)
    if approval is None:
        raise not_found(
            state, "request_id", f"{user} has no paid request {format_payment_id(request_id)} with an amount"
        )
    # A retry of a refund that came before the capture still means the authorization.
    is_of_capture = kind is Kind.REFUND and await _earlier_reference(state, key) != approval.key
    if is_of_capture and approval.kind is Kind.AUTHORIZATION:
        ended = [each.transaction for each in await state.store.read_followups(approval.key, 1)]
        return next((each for each in ended if each.kind is Kind.CAPTURE), approval)
    return approval


async def _find_original(
    state: GatewayState, kind: Kind, key: IdempotencyKey, named: tuple[bytes, str], is_remainder: bool
) -> Transaction:
    (_, user), (original_id, payer) = key, named
    store, shown = state.store, format_payment_id(original_id)
    decisions = await store.decisions_of(original_id)
    visible = [
        each
        for each in decisions
        if (each.is_committed if user == BY_OPERATOR else each.is_visible_to(user))
        and each.transaction.kind not in WITHOUT_POSTING
        and payer in ("", each.transaction.payer)
    ]
    found = [each for each in visible if user in (each.transaction.payee, BY_OPERATOR)]
    if not found:
        if visible:
            raise PermissionDenied(f"only the payee of {shown} may {kind.name.lower()} it")
        message = (
            f"there is no payment {shown}" if user == BY_OPERATOR else f"{user} has received no payment {shown}"
        )
        raise not_found(state, "original_id", message)
    suitable = REFUNDABLE if kind is Kind.REFUND else RESERVATIONS
    if kind is Kind.REFUND:
        for authorization in [each.transaction for each in found if each.transaction.kind is Kind.AUTHORIZATION]:
            found += await store.read_followups(authorization.key, 1)
    # A retry means the same original, even if another payer has used its id since.
    reference = await _earlier_reference(state, key)
    found = [each for each in found if each.transaction.key == reference] or found
    if len(payers := sorted({each.transaction.payer for each in found})) > 1:
        raise invalid_fields(
            ("original_payer", f"is required, because {shown} was used by {', '.join(payers[:5])}")
        )
    # A merchant who names a request here by mistake must not get what a stranger has sent under its id.
    requests = {each.transaction.key for each in decisions if each.transaction.kind is Kind.REQUEST}
    if (original_id, user) in requests and not payer and not reference:
        problem = (
            f"{shown} is the id of your payment request, and also of a payment from {payers[0]}; give the payer"
            " if you mean that payment, and otherwise name the request itself or the payment that it shows"
        )
        raise invalid_fields(("original_payer", problem))
    # The user's own capture first, as in GetPayment: the payer may have used the same id for a larger amount.
    original = max(
        found,
        key=lambda each: (
            each.is_committed,
            each.transaction.kind in suitable,
            each.transaction.key == (original_id, user),
            -each.sequence,
        ),
    ).transaction
    candidates = {
        each.transaction.key: each.transaction.amount_minor
        for each in found
        if each.is_committed and each.transaction.kind in suitable
    }
    if is_remainder and len(candidates) > 1:
        for refunded, refunds in (await store.load_followups(list(candidates))).items():
            candidates[refunded] -= refunds.amount_minor
        is_checkout = any(each.transaction.request_key or each.transaction.mandate for each in found)
        # The user may mean the other one, so never return more than is left of that.
        if is_checkout or candidates[original.key] > min(candidates.values()):
            problem = f"is required, because {shown} is the id of two payments from this payer"
            raise invalid_fields(("amount_minor", problem))
    return original


async def _earlier_reference(state: GatewayState, key: IdempotencyKey) -> IdempotencyKey | None:
    """Return what the transaction under ``key`` refers to, if there already is one."""
    earlier = state.coordinator.in_flight.get(key) or (await state.store.load_decisions([key])).get(key)
    return earlier.transaction.reference if earlier else None


async def describe_payments(store: GatewayStore, decisions: Sequence[Decision], user: str) -> list[pb.Payment]:
    """Encode decisions as ``user`` sees them, with the sums of refunds and the states of authorizations."""
    followups = await store.load_followups([each.transaction.key for each in decisions])
    messages = [payment_to_proto(each, user) for each in decisions]
    for decision, message in zip(decisions, messages, strict=True):
        if decision.is_committed and decision.transaction.kind is Kind.AUTHORIZATION:
            message.authorization_state = pb.AUTHORIZATION_STATE_AUTHORIZED
        if found := followups.get(decision.transaction.key):
            message.authorization_state = _STATE_AFTER.get(found.kind, pb.AUTHORIZATION_STATE_UNSPECIFIED)
            message.captured_minor = found.amount_minor if found.kind is Kind.CAPTURE else 0
            message.refunded_minor = found.amount_minor if found.kind is Kind.REFUND else 0
    return messages


async def describe_payment(store: GatewayStore, decision: Decision, user: str) -> pb.Payment:
    """Like `describe_payments`, and with the ids of its follow-ups."""
    [message] = await describe_payments(store, [decision], user)
    if decision.transaction.kind in WITHOUT_POSTING:
        return message
    for followup in await store.read_followups(decision.transaction.key, _REFUND_IDS_MAX):
        followup_id = format_payment_id(followup.transaction.payment_id)
        if followup.transaction.kind is Kind.REFUND:
            message.refund_ids.append(followup_id)
        else:
            ending = await describe_payment(store, followup, user)
            message.ended_by_id, message.refunded_minor = followup_id, ending.refunded_minor
            message.refund_ids.extend(ending.refund_ids)
    return message
