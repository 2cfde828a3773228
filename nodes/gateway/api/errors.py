"""How a request to pay is read, and why it is refused: the same for one payment and for many."""

import grpc

from interbank.v1 import payment_pb2 as pb
from nodes.core.authorization import PayerAuthorization, fingerprint
from nodes.core.coordinator import (
    Answer,
    BankUnavailable,
    BankUnknown,
    IdempotencyConflict,
    Overloaded,
    RecordConflict,
)
from nodes.core.models import Payment, make
from nodes.core.validation import ValidationError
from nodes.gateway.codec import read_payment
from nodes.rpc.context import Caller
from nodes.rpc.errors import RpcError, invalid_fields

RETRY_AFTER_S = 0.5


def read_own_payment(request: pb.PayRequest, user: str) -> Payment | RpcError:
    """Parse a payment request; refuse it unless it pays from an account of ``user``."""
    try:
        payment = read_payment(request)
    except ValidationError as error:
        return invalid_fields(*error.violations)
    if payment.payer != user:
        return RpcError(grpc.StatusCode.PERMISSION_DENIED, f"{user} may not pay from {request.payer_account}")
    return payment


def note_authority(caller: Caller, payment: Payment, now_us: int) -> PayerAuthorization:
    """Record what the caller requested, and under which login, before anything else touches the payment."""
    return make(PayerAuthorization, (caller.token, fingerprint(payment[:-1]), now_us))


def explain(answer: Answer) -> RpcError:
    """Return the error for a payment that was not begun: the only table from such answers to gRPC codes."""
    code = grpc.StatusCode
    match answer:
        case IdempotencyConflict(field):
            said = f"this payment id was used for another payment: {field} differs; use a new id"
            return RpcError(code.FAILED_PRECONDITION, said, [(field, said)])
        case BankUnknown(bank, field):
            said = f"there is no bank {bank[:40]!r} here"
            return RpcError(code.NOT_FOUND, said, [(field, said)])
        case BankUnavailable(bank):
            said = f"{bank} is away; nothing was begun"
            return RpcError(code.UNAVAILABLE, said, retry_after_s=RETRY_AFTER_S)
        case Overloaded():
            said = "too many payments are in flight; send the same payment again later"
            return RpcError(code.RESOURCE_EXHAUSTED, said, retry_after_s=RETRY_AFTER_S)
        case RecordConflict(bank):
            return RpcError(
                code.DATA_LOSS, f"{bank}'s record of this payment contradicts the gateway's; ask the operator"
            )
        case _:
            raise AssertionError(f"{answer} is an outcome")
