"""Payer authorization: the evidence that the payer ordered exactly this payment.

A bug in the gateway could make it ask a bank for a payment that nobody ordered. The gateway therefore
records three things when a request arrives, before any other code handles it: the payer's token, a
fingerprint of the requested fields, and the time. Every prepare carries them, and the bank checks them
in `nodes.bank.authorization`.

The token must be valid when the payment is accepted, not when the bank votes, so a session that expires
in between does not decline a payment in flight.
"""

from typing import NamedTuple
from zlib import crc32

PaymentFields = tuple[bytes, str, str, str, str, int, str]
"""(payment id, payer, payer's bank, payee, payee's bank, amount in minor units, currency)."""


class PayerAuthorization(NamedTuple):
    """The evidence that accompanies a prepare. ``accepted_at_us`` is in microseconds since 1970."""

    token: str
    fingerprint: int
    accepted_at_us: int


class TokenClaims(NamedTuple):
    """The user and the validity period of a verified token, in microseconds since 1970."""

    user: str
    not_before_us: int
    expires_at_us: int


def fingerprint(fields: PaymentFields) -> int:
    """Return a 32-bit checksum of a payment's fields.

    It detects bugs, not forgery: it is unsigned, so whoever could alter it in transit could also
    recompute it. A checksum is enough for that, at a third of the cost of a hash.
    """
    payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency = fields
    # No field contains a newline.
    text = f"{payer}\n{payer_bank}\n{payee}\n{payee_bank}\n{amount_minor}\n{currency}"
    return crc32(text.encode(), crc32(payment_id))


def is_authorized(fields: PaymentFields, authorization: PayerAuthorization, claims: TokenClaims | None) -> bool:
    """Return whether the payer ordered this payment with a token that was valid at the time.

    ``claims`` are those of ``authorization.token``, or None if it failed verification.
    """
    return (
        claims is not None
        and claims.user == fields[1]
        and claims.not_before_us <= authorization.accepted_at_us <= claims.expires_at_us
        and authorization.fingerprint == fingerprint(fields)
    )
