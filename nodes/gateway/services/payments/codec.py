"""Converts between protobuf messages and the records of `nodes.core`, for messages that only the gateway uses."""

import math
from collections.abc import Iterable

from msgspec import json

from interbank.group_ids import format_group_id, is_leg_id, leg_index
from interbank.names import format_transaction_id
from interbank.v1 import bank_pb2, payment_pb2
from nodes.core.coordinator import PendingAttempt
from nodes.core.kinds import FUNDING, TRAITS
from nodes.core.mandates import format_mandate_id, mandate_of
from nodes.core.models import BY_OPERATOR, LOST_MEMO, AttemptKey, Decision, Kind, Transaction
from nodes.core.validation import ProtocolError, ValidationError, format_payment_id, parse_payment_id
from nodes.rpc.errors import InvalidArgument, RpcError, invalid_fields
from nodes.wire.codec import keys_from_proto, timestamp_to_proto

_WITH_PUBLIC_REASON = FUNDING | {Kind.REFUND}


def payment_id_from_request(text: str, field: str = "payment_id") -> bytes:
    """Return the payment ID in a request's ``field`` as 16 bytes. Raises `InvalidArgument` if it is malformed."""
    try:
        return parse_payment_id(text)
    except ValidationError as error:
        raise invalid_fields(*[(field, description) for _, description in error.violations]) from error


def keys_from_request(keys: Iterable[bank_pb2.TransactionKey]) -> list[AttemptKey]:
    """Decode a request's attempt keys. Raises `InvalidArgument`."""
    try:
        return keys_from_proto(keys)
    except ProtocolError as error:
        raise InvalidArgument(f"transactions.{error}") from error


def public_kind(transaction: Transaction) -> Kind:
    """Return the kind of transaction that is shown to customers, which may differ from the internal kind."""
    return TRAITS[transaction.kind].shown_as or transaction.kind


def metadata_of(transaction: Transaction) -> dict[str, str]:
    """Decode the metadata of a transaction. Only the initiator of the transaction may see it."""
    return json.decode(transaction.metadata or "{}", type=dict[str, str])


def memo_of(transaction: Transaction) -> str:
    """Return the memo of a transaction, or an empty string if the memo was lost in a recovery."""
    return "" if transaction.memo == LOST_MEMO else transaction.memo


def payment_to_proto(
    record: Decision | PendingAttempt, user: str, origin: Transaction | None = None
) -> payment_pb2.Payment:
    """Encode a decided or in-flight transaction as it is shown to ``user``, who may be `BY_OPERATOR`.

    A follow-on, such as a refund, inherits the references of its ``origin`` (see
    `nodes.storage.origins.load_origins`).
    """
    transaction = record.transaction
    # Why an account was frozen is not for its owner to read.
    is_secret = transaction.other_initiator == BY_OPERATOR != user and transaction.kind not in _WITH_PUBLIC_REASON
    kind = transaction.kind if user == BY_OPERATOR else public_kind(transaction)
    message = payment_pb2.Payment(
        transaction_id=format_transaction_id(*transaction.key),
        payment_id=format_payment_id(transaction.payment_id),
        payer_account=f"{transaction.payer}@{transaction.payer_bank}",
        payee_account=f"{transaction.payee}@{transaction.payee_bank}",
        amount_minor=transaction.amount_minor,
        currency=transaction.currency,
        memo="" if is_secret else memo_of(transaction),
        end_to_end_id=transaction.end_to_end_id,
        creditor_reference=transaction.creditor_reference,
        outcome=payment_pb2.OUTCOME_PENDING,
        direction=_direction(transaction, user),
        created_at=timestamp_to_proto(record.created_at_us),
        kind=payment_pb2.TransactionKind.ValueType(kind),
        expires_at=timestamp_to_proto(transaction.expires_at_us) if transaction.expires_at_us else None,
        released_minor=transaction.released_minor,
    )
    if user == transaction.initiator and (transaction.metadata or transaction.key_text):
        message.metadata.update(metadata_of(transaction))
        message.idempotency_key = transaction.key_text
    if user in (transaction.initiator, BY_OPERATOR) and is_leg_id(transaction.payment_id):
        message.group_id, message.leg_index = format_group_id(*transaction.key), leg_index(transaction.payment_id)
        message.group_key, message.idempotency_key = transaction.key_text, ""
    if transaction.mandate:
        message.mandate_id = format_mandate_id(transaction.mandate)
    elif transaction.request_key:
        _add_order(message, transaction)
        if transaction.mandate_terms and isinstance(record, Decision) and record.is_committed:
            message.mandate_id = format_mandate_id(transaction.key)
    elif transaction.reference:
        message.original_transaction_id = format_transaction_id(*transaction.reference)
        message.original_id = format_payment_id(transaction.original_id)
        if transaction.kind is Kind.REFUND and transaction.other_initiator == BY_OPERATOR:
            message.reversed_by = transaction.actor or BY_OPERATOR
    if origin is not None:
        _add_order(message, origin)
        if mandate := mandate_of(origin):
            message.original_mandate_id = format_mandate_id(mandate)
    if isinstance(record, Decision):
        message.outcome = payment_pb2.Outcome.ValueType(record.outcome)
        message.reason = payment_pb2.DeclineReason.ValueType(record.reason)
        message.decided_at.CopyFrom(timestamp_to_proto(record.decided_at_us))
    return message


def _add_order(message: payment_pb2.Payment, payment: Transaction) -> None:
    """Set the fields that say which order a payment or an authorization is for."""
    message.end_to_end_id, message.creditor_reference = payment.end_to_end_id, payment.creditor_reference
    message.description = memo_of(payment)
    if payment.request_key:
        message.request_transaction_id = format_transaction_id(*payment.request_key)
        message.request_id = format_payment_id(payment.original_id)


def _direction(transaction: Transaction, user: str) -> payment_pb2.Direction.ValueType:
    if transaction.payer == transaction.payee:
        return payment_pb2.DIRECTION_BETWEEN_OWN_ACCOUNTS
    return payment_pb2.DIRECTION_OUTGOING if user == transaction.payer else payment_pb2.DIRECTION_INCOMING


def error_to_proto(error: RpcError) -> payment_pb2.PayError:
    """Encode an error as the result of one payment on a PayMany stream."""
    return payment_pb2.PayError(
        code=error.code.value[0],
        message=error.message,
        violations=[payment_pb2.FieldViolation(field=field, description=text) for field, text in error.violations],
        retry_after_ms=math.ceil((error.retry_after_s or 0) * 1000),
        brief_message="" if error.brief_message == error.message else error.brief_message,
    )
