"""Converts between protobuf messages and the tuples of the rules; reads each field only once."""

from collections.abc import Sequence
from itertools import repeat

from google.protobuf.timestamp_pb2 import Timestamp

from interbank.v1 import bank_pb2, payment_pb2
from nodes.core.authorization import PayerAuthorization
from nodes.core.models import (
    LOST_MEMO,
    Decision,
    Outcome,
    Payment,
    Prepare,
    Reason,
    Vote,
    VoteKind,
    make_all,
)
from nodes.core.validation import ValidationError, format_payment_id, parse_payment, parse_payment_id
from nodes.rpc.errors import invalid_fields
from nodes.wire.codec import columns_from_proto

_VOTE_KINDS = {kind.value: kind for kind in VoteKind}
_NONE = PayerAuthorization("", 0, 0)
_REASONS = {reason.value: reason for reason in Reason}


def read_payment(request: payment_pb2.PayRequest) -> Payment:
    """Return the payment in a request; raises `nodes.core.validation.ValidationError`."""
    return parse_payment(
        request.payment_id,
        (request.payer_account, request.payee_account),
        request.amount_minor,
        request.currency,
        request.memo,
    )


def read_payment_id(text: str) -> bytes:
    """Return the 16 bytes of a payment id; raises `RpcError`."""
    try:
        return parse_payment_id(text)
    except ValidationError as error:
        raise invalid_fields(*error.violations) from error


def votes_from_proto(votes: bank_pb2.Votes) -> list[Vote]:
    """Return the votes in a message; an unknown kind or reason counts as a plain no.

    Raises `nodes.core.validation.ProtocolError`.
    """
    *keys, kinds, reasons = columns_from_proto(votes)
    known_kinds = map(_VOTE_KINDS.get, kinds, repeat(VoteKind.NO))
    known_reasons = map(_REASONS.get, reasons, repeat(Reason.ABORTED_BY_BANK))
    return make_all(Vote, *keys, known_kinds, known_reasons)


def prepares_to_proto(prepares: Sequence[Prepare]) -> bank_pb2.Prepares:
    """Write prepares as columns; their epoch is that of the message.

    A missing authority is written as an empty one, and banks vote no on it.
    """
    if not prepares:
        return bank_pb2.Prepares()
    payment_ids, payers, _, payer_banks, payees, payee_banks, amounts_minor, currencies, authorities = zip(
        *prepares, strict=True
    )
    logins, fingerprints, accepted_at_us = zip(*[each or _NONE for each in authorities], strict=True)
    numbers = {login: number for number, login in enumerate(dict.fromkeys(logins))}
    return bank_pb2.Prepares(
        tokens=numbers,
        token_indexes=map(numbers.__getitem__, logins),
        fingerprints=fingerprints,
        accepted_at_us=accepted_at_us,
        payment_ids=payment_ids,
        payers=payers,
        payer_banks=payer_banks,
        payees=payees,
        payee_banks=payee_banks,
        amounts_minor=amounts_minor,
        currencies=currencies,
    )


def write_time(at_us: int) -> Timestamp:
    """Convert a wall-clock time in microseconds since 1970."""
    return Timestamp(seconds=at_us // 1_000_000, nanos=at_us % 1_000_000 * 1000)


def write_decision(decision: Decision, user: str) -> payment_pb2.Payment:
    """Convert a finished payment, as ``user`` sees it."""
    shown = _write_payment(decision.payment, user, decision.created_at_us)
    shown.outcome = decision.outcome.value  # type: ignore[assignment]
    shown.reason = decision.reason.value  # type: ignore[assignment]
    shown.decided_at.CopyFrom(write_time(decision.decided_at_us))
    return shown


def write_open_payment(payment: Payment, user: str, created_at_us: int) -> payment_pb2.Payment:
    """Convert a payment in flight, as ``user`` sees it."""
    shown = _write_payment(payment, user, created_at_us)
    shown.outcome = Outcome.PENDING.value  # type: ignore[assignment]
    return shown


def _write_payment(payment: Payment, user: str, created_at_us: int) -> payment_pb2.Payment:
    return payment_pb2.Payment(
        payment_id=format_payment_id(payment.payment_id),
        payer_account=f"{payment.payer}@{payment.payer_bank}",
        payee_account=f"{payment.payee}@{payment.payee_bank}",
        amount_minor=payment.amount_minor,
        currency=payment.currency,
        memo="" if payment.memo == LOST_MEMO else payment.memo,
        direction=_direction(payment, user),
        created_at=write_time(created_at_us),
    )


def _direction(payment: Payment, user: str) -> payment_pb2.Direction.ValueType:
    if payment.payer == payment.payee:
        return payment_pb2.DIRECTION_BETWEEN_OWN_ACCOUNTS
    return payment_pb2.DIRECTION_OUTGOING if user == payment.payer else payment_pb2.DIRECTION_INCOMING
