"""Payer authorization: the evidence that the payer ordered exactly this payment.

A bug in the gateway could make it ask a bank for a payment that nobody ordered. The gateway therefore
records three things when a request arrives, before any other code handles it: the payer's token, a
fingerprint of the requested fields, and the time. Every prepare carries them, and the bank checks them
in `nodes.bank.authorization`.

The token must be valid when the payment is accepted, not when the bank votes, so a session that expires
in between does not decline a payment in flight.
"""

from zlib import crc32

from msgspec import msgpack

from nodes.core.models import PayerAuthorization, Payment, Record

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
    amount = payment.amount_minor, payment.currency
    return crc32(_encode((payment.payment_id, payer, payee, amount, payment.kind, payment.reference)))


def is_authorized(payment: Payment, authorization: PayerAuthorization, claims: TokenClaims | None) -> bool:
    """Return whether the payer ordered this payment with a token that was valid at the time.

    ``claims`` are those of ``authorization.token``, or None if it failed verification.
    """
    return (
        claims is not None
        and claims.user == payment.payer
        and claims.not_before_us <= authorization.accepted_at_us <= claims.expires_at_us
        and authorization.fingerprint == fingerprint(payment)
    )
