"""Builds a *reversal*, which is a refund that an operator orders on behalf of the payee, and explains its decline.

A reversal differs from the payee's own refund only in its initiator. Both refer to the same original, so the
gateway and the banks count them towards the same refundable amount.
"""

from msgspec.structs import replace

from interbank.money import format_money
from interbank.v1.account_pb2 import ReversePaymentRequest
from nodes.core.follow_ons import refund_of, refundable_minor
from nodes.core.kinds import REFUNDABLE
from nodes.core.models import BY_OPERATOR, Kind, Reason, Transaction
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.balances import read_balance
from nodes.gateway.services.payments.lookup import find_original, parse_id
from nodes.gateway.services.payments.operator_orders import parse_order
from nodes.presentation.declines import explain_declined_reversal
from nodes.rpc.errors import invalid_fields

_ALTERNATIVES = {
    Kind.DEPOSIT: "; to correct a deposit, withdraw the amount",
    Kind.WITHDRAWAL: "; to correct a withdrawal, deposit the amount",
    Kind.AUTHORIZATION: "; to release an authorization, void it",
}


async def find_reversal(engine: PaymentEngine, request: ReversePaymentRequest) -> tuple[Transaction, Transaction]:
    """Validate a request, and return the refund that it orders and the refund's original. Raises `RpcError`."""
    amount_minor = request.amount_minor if request.HasField("amount_minor") else None
    payment_id, selector = parse_order(request, amount_minor), parse_id("original_id", request.original_id)
    original = await engine.query(
        lambda state: find_original(state, Kind.REFUND, (payment_id, BY_OPERATOR), selector)
    )
    if original.kind not in REFUNDABLE:
        # This is not recorded as a decline, because the refund of a deposit would not be a well-formed record.
        advice = _ALTERNATIVES.get(original.kind, "")
        raise invalid_fields(("original_id", f"must be the ID of a payment or a capture{advice}"))
    refund = refund_of(original, payment_id, amount_minor, request.memo)
    return replace(refund, other_initiator=BY_OPERATOR, actor=request.actor), original


async def read_refundable(engine: PaymentEngine, original: Transaction) -> int:
    """Return how much of a payment has not been refunded, in minor units."""
    follow_ons = await engine.query(lambda state: state.store.load_follow_ons([original.key]))
    return refundable_minor(original, follow_ons.get(original.key))


async def read_available(engine: PaymentEngine, original: Transaction) -> int | None:
    """Return the available balance of a payment's payee in minor units, or None if the bank does not report it."""
    balance = await read_balance(engine, f"{original.payee}@{original.payee_bank}")
    return balance.available_minor if balance else None


async def explain_reversal(engine: PaymentEngine, original: Transaction, reason: Reason) -> str:
    """Tell an operator why a reversal of ``original`` was declined. Any amount in the text is the current one."""
    source, target = f"{original.payee}@{original.payee_bank}", f"{original.payer}@{original.payer_bank}"
    if reason is Reason.EXCEEDS_REFUNDABLE:
        if rest_minor := await read_refundable(engine, original):
            return f"only {format_money(rest_minor, original.currency)} of the payment is left to refund"
        return "the payment has already been refunded in full"
    if reason is Reason.INSUFFICIENT_FUNDS:
        available_minor = await read_available(engine, original)
        available = "too little" if available_minor is None else format_money(available_minor, original.currency)
        advice = "try again later" if available_minor == 0 else "reverse a smaller amount, or try again later"
        return f"{source} has {available} available; {advice}"
    return explain_declined_reversal(reason, source, target)
