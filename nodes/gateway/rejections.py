"""The errors with which the gateway answers a transaction that the coordinator did not start."""

from interbank.v1 import payment_pb2
from nodes.core.coordinator import (
    Answer,
    BankUnavailable,
    BankUnknown,
    DiskFull,
    GoneBack,
    LegIdAsKey,
    Overloaded,
    RecordConflict,
    WrongClock,
)
from nodes.core.idempotency import IdempotencyConflict
from nodes.rpc.errors import (
    RETRY_AFTER_S,
    DataLoss,
    NotFound,
    ResourceExhausted,
    RpcError,
    Unavailable,
    idempotency_conflict,
    invalid_fields,
)

_GROUP_FIELDS = frozenset({"payer_account", "currency", "legs", "kind"})
_LEG_ID_RULE = "must not be the ID of a leg of a payment group; to retry a group, send it again with its own key"


def rejection_error(answer: Answer) -> RpcError:  # noqa: PLR0911 - one for each answer
    """Return the error for a transaction that the coordinator did not start."""
    match answer:
        case IdempotencyConflict(field):
            advice = (
                "use a separate key for each payment, payment group, payment request, capture and refund"
                if field == "kind"
                else "look up that payment before you pay again with a new key"
            )
            message = f"this is already the idempotency key of another payment: {field} differs; {advice}"
            return idempotency_conflict(field, message)
        case LegIdAsKey():
            return invalid_fields(("payment_id", _LEG_ID_RULE))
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


def leg_rejection_error(answer: Answer, index: int) -> RpcError:
    """Return the error for a payment group that was not started because of its leg at ``index``."""
    match answer:
        case IdempotencyConflict("kind"):
            return rejection_error(answer)
        case IdempotencyConflict(field):
            field = leg_field(field, index)
            message = (
                f"this is already the idempotency key of another payment group:"
                f" {'the number of legs' if field == 'legs' else field} differs;"
                " look up that group before you pay again with a new key"
            )
            return idempotency_conflict(field, message)
        case LegIdAsKey():
            return invalid_fields(("idempotency_key", _LEG_ID_RULE))
        case BankUnknown(bank, field):
            return rejection_error(BankUnknown(bank, leg_field(field, index)))
        case _:
            return rejection_error(answer)


def leg_field(field: str, index: int) -> str:
    """Return the name that a payment's ``field`` has in a `PayGroupRequest`, for the leg at ``index``."""
    return field if field in _GROUP_FIELDS else f"legs[{index}].{field}"


def _not_started(cause: str) -> Unavailable:
    error = Unavailable(cause, (), RETRY_AFTER_S, advice="the payment was not started, retry with the same id")
    error.details = [payment_pb2.PayError(brief_message=cause)]
    return error
