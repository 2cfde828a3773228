"""Checks that the payer ordered a debit: exactly this payment, under a login valid when it was accepted.

The gateway holds the payers' logins, so a bug in it could ask banks for a payment that nobody
ordered. Each prepare therefore carries the payer's authority, recorded on arrival before anything
else touches the payment: the login (a token that the gateway signs only after a password check), a
fingerprint of the requested fields, and the time. A bank compares it with what it is asked to hold.

The login must be valid when the payment is accepted, not when a bank votes: a login that ends in
between does not break a payment that has begun.
"""

from typing import Any, NamedTuple
from zlib import crc32


class Authority(NamedTuple):
    """What a payer called with. ``login`` is opaque here; ``accepted_at_us`` is in microseconds since 1970."""

    login: Any
    fingerprint: int
    accepted_at_us: int


class Grant(NamedTuple):
    """The content of a genuine login: its user and its validity, in microseconds since 1970."""

    user: str
    from_us: int
    until_us: int


Fields = tuple[bytes, str, str, str, str, int, str]
"""Payment id, payer, payer's bank, payee, payee's bank, amount in minor units, currency."""


def fingerprint(fields: Fields) -> int:
    """Return a 32-bit checksum of a payment's fields.

    It guards against mistakes, not forgery: it is unsigned, and anyone who could forge the
    transmitted one could recompute it. A checksum is enough, at a third of a hash's cost.
    """
    payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency = fields
    # No field contains a newline.
    text = f"{payer}\n{payer_bank}\n{payee}\n{payee_bank}\n{amount_minor}\n{currency}"
    return crc32(text.encode(), crc32(payment_id))


def is_rightful(fields: Fields, said: int, accepted_at_us: int, grant: Grant | None) -> bool:
    """Tell whether the payer ordered this payment, under a login that was valid then.

    ``said`` is the fingerprint recorded when the payment was accepted, ``grant`` the content of the login.
    """
    return (
        grant is not None
        and grant.user == fields[1]
        and grant.from_us <= accepted_at_us <= grant.until_us
        and said == fingerprint(fields)
    )
