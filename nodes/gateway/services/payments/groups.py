"""The RPCs for payment groups (`nodes.core.groups`)."""

from collections.abc import Sequence

from msgspec.structs import replace

from interbank.group_ids import (
    GROUP_ID_RULE,
    LEGS_MAX,
    LEGS_MIN,
    is_leg_id,
    list_leg_ids,
    parse_group_id,
)
from interbank.names import KEY_TEXT_RULE, is_key_text, payment_id_from_key
from interbank.v1 import payment_group_pb2 as pb
from interbank.v1 import payment_group_pb2_grpc, payment_pb2
from nodes.common.clock import clock
from nodes.common.failpoints import failpoint
from nodes.core.consent import fingerprint
from nodes.core.coordinator import Decided, LegIdAsKey, PendingAttempt, RecordConflict
from nodes.core.groups import find_failed_leg, first_leg_key
from nodes.core.models import Consent, Decision, IdempotencyKey, Transaction
from nodes.core.validation import FieldViolation, format_payment_id, parse_payment_id
from nodes.gateway.auth.subject import resolve_subject
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.rejections import leg_field, leg_rejection_error, rejection_error
from nodes.gateway.services.payments.codec import payment_to_proto
from nodes.gateway.services.payments.lookup import find_legs, not_found
from nodes.gateway.services.payments.service import parse_own_payment, refuse_batch_with_passkey
from nodes.gateway.services.payments.views import describe_payments
from nodes.rpc.context import Context, Principal, current_caller, current_principal
from nodes.rpc.errors import InvalidArgument, invalid_fields
from nodes.rpc.interceptors.limits import charge_items

_VIOLATIONS_MAX = 10
"""An error travels in the trailers of its call, which gRPC limits to 8 KiB."""


class PaymentGroupService(payment_group_pb2_grpc.PaymentGroupServiceServicer):
    """Implements the service that payment_group.proto documents."""

    def __init__(self, engine: PaymentEngine, audit: PaymentAuditLog) -> None:
        self._engine = engine
        self._audit = audit

    async def PayGroup(self, request: pb.PayGroupRequest, context: Context) -> pb.PayGroupResponse:
        """Execute all legs or none, and respond once the outcome is durable."""
        principal = current_principal()
        refuse_batch_with_passkey(principal)
        key = _parse_key(request.idempotency_key, principal.user)
        legs, now_us = _parse_legs(request, key, principal), clock.now_us()
        charge_items(len(legs) - 1)  # The call itself has paid for the first leg.
        self._audit.record_payments(current_caller(), legs)
        failpoint("gateway.pay.admitted")
        answers = await self._engine.pay_group(
            key, [(leg, Consent(principal.bank_token, fingerprint(leg), now_us)) for leg in legs]
        )
        failpoint("gateway.pay.before-response")
        decided = []
        for index, answer in sorted(answers.items()):
            if not isinstance(answer, Decided):
                raise leg_rejection_error(answer, index)
            decided.append(answer)
        decisions = [answer.decision for answer in decided]
        group = group_to_proto(decisions, [payment_to_proto(leg, principal.user) for leg in decisions])
        return pb.PayGroupResponse(group=group, replayed=any(answer.replayed for answer in decided))

    async def GetPaymentGroup(
        self,
        request: pb.GetPaymentGroupRequest,
        context: Context,
    ) -> pb.GetPaymentGroupResponse:
        """Return a group of the user. Like `GetPayment`, it takes every earlier request into account."""
        user = resolve_subject(self._audit, request.user)
        field, first = _parse_selector(request, user)

        async def read(state: GatewayState) -> pb.PaymentGroup:
            _, payer = first
            if payer == user and (legs := await find_legs(state, first)):
                return await describe_group(state, legs, user)
            if payer == user and first in state.coordinator.contradicted:
                raise rejection_error(RecordConflict(state.coordinator.contradicted[first]))
            raise not_found(state, field, f"{user} has sent no such payment group")

        return pb.GetPaymentGroupResponse(group=await self._engine.query(read))


async def describe_group(
    state: GatewayState, legs: Sequence[Decision] | Sequence[PendingAttempt], viewer: str
) -> pb.PaymentGroup:
    """Encode the result of `find_legs` for its payer or for staff, with each leg's refunded amount."""
    if decisions := [leg for leg in legs if isinstance(leg, Decision)]:
        return group_to_proto(decisions, await describe_payments(state.store, decisions, viewer))
    return group_to_proto([], [payment_to_proto(leg, viewer) for leg in legs])


def group_to_proto(decisions: Sequence[Decision], legs: Sequence[payment_pb2.Payment]) -> pb.PaymentGroup:
    """Encode a group from its encoded ``legs``. ``decisions`` is empty while the group is in flight."""
    first = legs[0]
    group = pb.PaymentGroup(
        group_id=first.group_id, idempotency_key=first.group_key, outcome=first.outcome, legs=legs
    )
    if first.outcome == payment_pb2.OUTCOME_DECLINED:
        group.failed_leg = find_failed_leg(decisions)
        group.reason = legs[group.failed_leg].reason
    return group


def _parse_key(text: str, user: str) -> IdempotencyKey:
    if not is_key_text(text):
        raise invalid_fields(("idempotency_key", KEY_TEXT_RULE))
    # A caller who passes a group's ID as the key means that group, and would pay it a second time.
    if parse_group_id(text):
        raise invalid_fields(("idempotency_key", "must be the key that you chose, and not the ID of a group"))
    if is_leg_id(key_id := parse_payment_id(payment_id_from_key(text))):
        raise leg_rejection_error(LegIdAsKey(), 0)
    return key_id, user


def _parse_selector(request: pb.GetPaymentGroupRequest, user: str) -> tuple[str, IdempotencyKey]:
    """Return the field that identifies the group, and the key of the group's first leg."""
    if not request.group_id:
        return "idempotency_key", first_leg_key(_parse_key(request.idempotency_key, user))
    if request.idempotency_key:
        raise invalid_fields(("group_id", "must be empty if you identify the group by its idempotency key"))
    if (first := parse_group_id(request.group_id)) is None:
        raise invalid_fields(("group_id", GROUP_ID_RULE))
    return "group_id", first


def _parse_legs(request: pb.PayGroupRequest, key: IdempotencyKey, principal: Principal) -> list[Transaction]:
    """Validate each leg as `Pay` would. Raises `RpcError`, which lists the first invalid fields of all legs."""
    if not LEGS_MIN <= (count := len(request.legs)) <= LEGS_MAX:
        raise invalid_fields(("legs", f"must contain {LEGS_MIN} to {LEGS_MAX} payments, but contains {count}"))
    key_id, _ = key
    legs: list[Transaction] = []
    violations: dict[FieldViolation, None] = {}
    for index, (leg, leg_id) in enumerate(zip(request.legs, list_leg_ids(key_id, count), strict=True)):
        order = payment_pb2.PayRequest(
            payment_id=format_payment_id(leg_id),
            payer_account=request.payer_account,
            payee_account=leg.payee_account,
            amount_minor=leg.amount_minor,
            currency=request.currency,
            memo=leg.memo,
            creditor_reference=leg.creditor_reference,
            metadata=leg.metadata,
        )
        try:
            payment = parse_own_payment(order, principal, leg.end_to_end_id)
        except InvalidArgument as error:
            violations |= {(leg_field(field, index), rule): None for field, rule in error.violations}
        else:
            legs.append(replace(payment, key_text=request.idempotency_key))
    if violations:
        raise invalid_fields(*list(violations)[:_VIOLATIONS_MAX])
    return legs
