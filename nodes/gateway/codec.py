"""Converts between protobuf messages and the records of `nodes.core`, for messages that only the gateway uses."""

import math
from collections.abc import Iterable

from google.protobuf.timestamp_pb2 import Timestamp

from interbank.v1 import bank_pb2, payment_pb2
from nodes.core.coordinator import (
    Answer,
    BankUnavailable,
    BankUnknown,
    IdempotencyConflict,
    Overloaded,
    PendingPayment,
    RecordConflict,
)
from nodes.core.models import BY_OPERATOR, LOST_MEMO, Decision, Kind, Payment, TransactionKey
from nodes.core.validation import ProtocolError, ValidationError, format_payment_id, parse_payment_id
from nodes.rpc.errors import (
    RETRY_AFTER_S,
    DataLoss,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    ResourceExhausted,
    RpcError,
    Unavailable,
    invalid_fields,
)
from nodes.wire.codec import keys_from_proto


def payment_id_from_request(text: str, field: str = "payment_id") -> bytes:
    """Return the 16 bytes of the payment id in a request's ``field``. Raises `InvalidArgument`."""
    try:
        return parse_payment_id(text)
    except ValidationError as error:
        raise invalid_fields(*[(field, description) for _, description in error.violations]) from error


def keys_from_request(keys: Iterable[bank_pb2.TransactionKey]) -> list[TransactionKey]:
    """Decode a request's transaction keys. Raises `InvalidArgument`."""
    try:
        return keys_from_proto(keys)
    except ProtocolError as error:
        raise InvalidArgument(f"transactions.{error}") from error


def timestamp_to_proto(at_us: int) -> Timestamp:
    """Encode a Unix time in microseconds."""
    return Timestamp(seconds=at_us // 1_000_000, nanos=at_us % 1_000_000 * 1000)


def payment_to_proto(record: Decision | PendingPayment, user: str) -> payment_pb2.Payment:
    """Encode a decided or in-flight payment, as ``user`` sees it, who may be `BY_OPERATOR`."""
    payment = record.payment
    # Why an account was frozen is not for its owner to read.
    is_secret = payment.initiator == BY_OPERATOR != user and payment.kind not in (Kind.DEPOSIT, Kind.WITHDRAWAL)
    message = payment_pb2.Payment(
        payment_id=format_payment_id(payment.payment_id),
        payer_account=f"{payment.payer}@{payment.payer_bank}",
        payee_account=f"{payment.payee}@{payment.payee_bank}",
        amount_minor=payment.amount_minor,
        currency=payment.currency,
        memo="" if payment.memo == LOST_MEMO or is_secret else payment.memo,
        end_to_end_id=payment.end_to_end_id,
        creditor_reference=payment.creditor_reference,
        outcome=payment_pb2.OUTCOME_PENDING,
        direction=_direction(payment, user),
        created_at=timestamp_to_proto(record.created_at_us),
        kind=payment_pb2.TransactionKind.ValueType(payment.kind),
        original_id=format_payment_id(payment.reference[0]) if payment.reference else "",
        expires_at=timestamp_to_proto(payment.expires_at_us) if payment.expires_at_us else None,
        released_minor=payment.released_minor,
    )
    if isinstance(record, Decision):
        message.outcome = payment_pb2.Outcome.ValueType(record.outcome)
        message.reason = payment_pb2.DeclineReason.ValueType(record.reason)
        message.decided_at.CopyFrom(timestamp_to_proto(record.decided_at_us))
    return message


def _direction(payment: Payment, user: str) -> payment_pb2.Direction.ValueType:
    if payment.payer == payment.payee:
        return payment_pb2.DIRECTION_BETWEEN_OWN_ACCOUNTS
    return payment_pb2.DIRECTION_OUTGOING if user == payment.payer else payment_pb2.DIRECTION_INCOMING


def error_to_proto(error: RpcError) -> payment_pb2.PayError:
    """Encode an error as the result of one payment on a PayMany stream."""
    return payment_pb2.PayError(
        code=error.code.value[0],
        message=error.message,
        violations=[payment_pb2.FieldViolation(field=field, description=text) for field, text in error.violations],
        retry_after_ms=math.ceil((error.retry_after_s or 0) * 1000),
    )


def rejection_error(answer: Answer) -> RpcError:
    """Return the error for a payment that the coordinator did not start."""
    match answer:
        case IdempotencyConflict(field):
            message = (
                f"this payment id is the idempotency key of another payment: {field} differs;"
                " look that payment up before you pay under a new id"
            )
            return FailedPrecondition(message, [(field, message)])
        case BankUnknown(bank, field):
            message = f"there is no bank {bank[:40]!r}"
            return NotFound(message, [(field, message)])
        case BankUnavailable(bank):
            message = f"{bank} is unavailable; the payment was not started, retry with the same id"
            return Unavailable(message, retry_after_s=RETRY_AFTER_S)
        case Overloaded():
            message = "too many payments are in flight; retry later with the same id"
            return ResourceExhausted(message, retry_after_s=RETRY_AFTER_S)
        case RecordConflict(bank):
            holder = bank or "a bank"
            return DataLoss(f"{holder}'s record of this payment contradicts the gateway's; contact the operator")
        case _:
            raise AssertionError(f"{answer} is not a rejection")
