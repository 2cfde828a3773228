"""Payer authorization: the evidence that the payer ordered exactly this payment.

For a kind that the payer does not order (`nodes.core.models.Kind`), its initiator must provide the same.
An operator's token is signed for one request. An expiry has no token: the bank checks the stored deadline.

A bug in the gateway could make it ask a bank for a payment that nobody ordered. The gateway therefore
records three things when a request arrives, before any other code handles it: the payer's token, a
fingerprint of the requested fields, and the time. Every prepare carries them, and the bank checks them
in `nodes.bank.authorization`.

The token must be valid when the payment is accepted, not when the bank votes, so a session that expires
in between does not decline a payment in flight.
"""

from typing import assert_never
from zlib import crc32

from msgspec import msgpack

from nodes.core.models import BY_GATEWAY, BY_OPERATOR, Kind, PayerAuthorization, Payment, Record

_encode = msgpack.Encoder().encode


class TokenClaims(Record, frozen=True):
    """The user and the validity period of a verified token, in microseconds since 1970."""

    user: str
    not_before_us: int
    expires_at_us: int


def fingerprint(payment: Payment) -> int:
    """Return a 32-bit checksum of the fields of a payment that its banks receive.

    It detects bugs, not forgery: it is unsigned, so whoever could alter it in transit could also
    recompute it. A checksum is enough for that, at a third of the cost of a hash.
    """
    payer, payee = (payment.payer, payment.payer_bank), (payment.payee, payment.payee_bank)
    amount = 0 if payment.is_remainder else payment.amount_minor, payment.currency
    terms = payment.kind, payment.reference, payment.initiator, payment.expires_at_us
    return crc32(_encode((payment.payment_id, payer, payee, amount, terms)))


def is_authorized(payment: Payment, authorization: PayerAuthorization, claims: TokenClaims | None) -> bool:
    """Return whether somebody who may order this payment did so, with a token that was valid at the time.

    ``claims`` are those of ``authorization.token``, or None if it failed verification.
    """
    if authorization.fingerprint != fingerprint(payment) or not _may_order(payment):
        return False
    return payment.initiator == BY_GATEWAY or (
        claims is not None
        and claims.user == (payment.initiator or payment.payer)
        and claims.not_before_us <= authorization.accepted_at_us <= claims.expires_at_us
    )


def _may_order(payment: Payment) -> bool:
    initiator = payment.initiator
    match payment.kind:
        case Kind.PAYMENT | Kind.REFUND | Kind.AUTHORIZATION:
            return not initiator
        case Kind.CAPTURE:
            return initiator == payment.payee
        case Kind.VOID:
            return initiator in (payment.payee, BY_OPERATOR)
        case Kind.EXPIRY:
            return initiator == BY_GATEWAY
        case Kind.DEPOSIT | Kind.WITHDRAWAL | Kind.SETTLEMENT | Kind.FREEZE | Kind.UNFREEZE | Kind.CLOSE:
            return initiator == BY_OPERATOR
        case _:
            assert_never(payment.kind)
