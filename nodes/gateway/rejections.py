"""The errors with which the gateway answers a transaction that the coordinator did not start."""

from interbank.v1 import payment_pb2
from nodes.core.coordinator import (
    Answer,
    BankUnavailable,
    BankUnknown,
    DiskFull,
    GoneBack,
    IdempotencyConflict,
    Overloaded,
    RecordConflict,
    WrongClock,
)
from nodes.rpc.errors import (
    RETRY_AFTER_S,
    DataLoss,
    NotFound,
    ResourceExhausted,
    RpcError,
    Unavailable,
    idempotency_conflict,
)


def rejection_error(answer: Answer) -> RpcError:  # noqa: PLR0911 - one for each answer
    """Return the error for a transaction that the coordinator did not start."""
    match answer:
        case IdempotencyConflict(field):
            advice = (
                "use a separate key for a payment request, for its capture and for each refund"
                if field == "kind"
                else "look up that payment before you pay again with a new key"
            )
            message = f"this is already the idempotency key of another payment: {field} differs; {advice}"
            return idempotency_conflict(field, message)
        case BankUnknown(bank, field):
            message = f"there is no bank {bank[:40]!r}"
            return NotFound(message, [(field, message)])
        case BankUnavailable(bank):
            return _not_started(f"{bank} is unavailable")
        case DiskFull(node):
            return _not_started(f"{node} is short of disk space")
        case WrongClock(node):
            return _not_started(f"the clock of {node} is not trusted")
        case GoneBack():
            return _not_started("payments are stopped until the administrator has recovered lost records")
        case Overloaded():
            advice = "retry later with the same payment ID"
            return ResourceExhausted("too many payments are in flight", retry_after_s=RETRY_AFTER_S, advice=advice)
        case RecordConflict(bank):
            holder = bank or "a bank"
            return DataLoss(f"{holder}'s record of this payment contradicts the gateway's; contact the operator")
        case _:
            raise AssertionError(f"{answer} is not a rejection")


def _not_started(cause: str) -> Unavailable:
    error = Unavailable(cause, (), RETRY_AFTER_S, advice="the payment was not started, retry with the same id")
    error.details = [payment_pb2.PayError(brief_message=cause)]
    return error
