"""Converts between protobuf messages and the records of `nodes.core`, for messages that only the gateway uses."""

import math
from collections.abc import Iterable, Sequence
from itertools import repeat

from google.protobuf.timestamp_pb2 import Timestamp

from interbank.v1 import bank_pb2, payment_pb2
from nodes.core.authorization import PayerAuthorization
from nodes.core.coordinator import PendingPayment
from nodes.core.models import (
    LOST_MEMO,
    Decision,
    Payment,
    Prepare,
    Reason,
    TransactionKey,
    Vote,
    VoteKind,
    make_all,
)
from nodes.core.validation import ProtocolError, ValidationError, format_payment_id, parse_payment_id
from nodes.rpc.errors import InvalidArgument, RpcError, invalid_fields
from nodes.wire.codec import columns_from_proto, keys_from_proto

_VOTE_KINDS = {kind.value: kind for kind in VoteKind}
_REASONS = {reason.value: reason for reason in Reason}
_NO_AUTHORIZATION = PayerAuthorization("", 0, 0)


def prepares_to_proto(prepares: Sequence[Prepare]) -> bank_pb2.Prepares:
    """Encode prepares, without their epoch. A missing authorization becomes an empty one, which banks reject."""
    if not prepares:
        return bank_pb2.Prepares()
    payment_ids, payers, _, payer_banks, payees, payee_banks, amounts_minor, currencies, authorizations = zip(
        *prepares, strict=True
    )
    tokens, fingerprints, accepted_at_us = zip(
        *[each or _NO_AUTHORIZATION for each in authorizations], strict=True
    )
    token_indexes = {token: index for index, token in enumerate(dict.fromkeys(tokens))}
    return bank_pb2.Prepares(
        payment_ids=payment_ids,
        payers=payers,
        payer_banks=payer_banks,
        payees=payees,
        payee_banks=payee_banks,
        amounts_minor=amounts_minor,
        currencies=currencies,
        tokens=token_indexes.keys(),
        token_indexes=map(token_indexes.__getitem__, tokens),
        fingerprints=fingerprints,
        accepted_at_us=accepted_at_us,
    )


def votes_from_proto(votes: bank_pb2.Votes) -> list[Vote]:
    """Decode votes. An unknown kind counts as no. Raises `ProtocolError`."""
    *keys, kinds, reasons = columns_from_proto(votes)
    known_kinds = map(_VOTE_KINDS.get, kinds, repeat(VoteKind.NO))
    known_reasons = map(_REASONS.get, reasons, repeat(Reason.ABORTED_BY_BANK))
    return make_all(Vote, *keys, known_kinds, known_reasons)


def payment_id_from_request(text: str) -> bytes:
    """Return the 16 bytes of a request's payment id. Raises `InvalidArgument`."""
    try:
        return parse_payment_id(text)
    except ValidationError as error:
        raise invalid_fields(*error.violations) from error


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
    """Encode a decided or in-flight payment, with its direction as ``user`` sees it."""
    payment = record.payment
    message = payment_pb2.Payment(
        payment_id=format_payment_id(payment.payment_id),
        payer_account=f"{payment.payer}@{payment.payer_bank}",
        payee_account=f"{payment.payee}@{payment.payee_bank}",
        amount_minor=payment.amount_minor,
        currency=payment.currency,
        memo="" if payment.memo == LOST_MEMO else payment.memo,
        outcome=payment_pb2.OUTCOME_PENDING,
        direction=_direction(payment, user),
        created_at=timestamp_to_proto(record.created_at_us),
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
