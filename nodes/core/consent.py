"""Consent: the evidence that the initiator of a transaction ordered exactly this transaction.

A bug in the gateway could make it ask a bank for a transaction that nobody ordered. The gateway therefore
records three things when a request arrives, before any other code handles it: the initiator's token, a
fingerprint of the requested fields, and the time. Every prepare carries them, and the bank checks them
in `nodes.bank.consent`.

An operator's token is signed for one request. An expiry has no token: the bank checks the stored deadline.
Nor has the termination of a mandate, which only withdraws a permission.

The token of an API key has the key's scopes, and consents only to the kinds that they allow. That of a
customer whom a bank has enrolled names that bank, and consents to nothing that has the name at another one.

The token must be valid when the request is accepted, not when the bank votes, so a session that expires
in between does not decline a transaction in flight.

Source: Directive (EU) 2015/2366 (PSD2), article 64, for the term.
"""

from typing import assert_never
from zlib import crc32

from msgspec import msgpack

from nodes.core.enrolment import check_accounts
from nodes.core.kinds import GATEWAY_ONLY, TRAITS
from nodes.core.models import BY_GATEWAY, BY_OPERATOR, Consent, Record, Transaction
from nodes.core.roles import Scope

_encode = msgpack.Encoder().encode


class TokenClaims(Record, frozen=True):
    """The user and the validity period of a verified token, in microseconds since 1970."""

    user: str
    not_before_us: int
    expires_at_us: int
    scopes: tuple[Scope, ...] | None = None
    """Those of an API key. None for a session or an operator, whom no scope restricts."""
    bank: str = ""
    """The bank that has enrolled the user, if one has."""


def fingerprint(transaction: Transaction) -> int:
    """Return a 32-bit checksum of the fields of a transaction that its banks receive.

    It detects bugs, not forgery: it is unsigned, so whoever could alter it in transit could also
    recompute it. A checksum is enough for that, at a third of the cost of a hash.
    """
    payer, payee = (transaction.payer, transaction.payer_bank), (transaction.payee, transaction.payee_bank)
    amount = 0 if transaction.is_remainder else transaction.amount_minor, transaction.currency
    terms = transaction.kind, transaction.reference, transaction.other_initiator, transaction.expires_at_us
    checksum = crc32(_encode((transaction.payment_id, payer, payee, amount, terms)))
    if transaction.reference is None:
        return checksum
    # Continued only where there is a mandate, so that other transactions keep the checksums of release 1.0.
    mandate = transaction.mandate or transaction.mandate_terms
    return crc32(_encode(mandate), checksum) if mandate else checksum


def has_consent(transaction: Transaction, consent: Consent, claims: TokenClaims | None) -> bool:
    """Return whether somebody who may order this transaction did so, with a token that was valid at the time.

    ``claims`` are those of ``consent.token``, or None if it failed verification.
    """
    if consent.fingerprint != fingerprint(transaction) or not _may_order(transaction):
        return False
    return transaction.other_initiator == BY_GATEWAY or (
        claims is not None
        and claims.user == transaction.initiator
        and claims.not_before_us <= consent.accepted_at_us <= claims.expires_at_us
        and (claims.scopes is None or _required_scope(transaction) in claims.scopes)
        and not (claims.bank and check_accounts(transaction, {claims.user: claims.bank}))
    )


def _required_scope(transaction: Transaction) -> Scope | None:
    """Return None if no key may order it. Only a person approves a payment request or grants a mandate."""
    return None if transaction.request_key or transaction.mandate_terms else TRAITS[transaction.kind].api_key_scope


def _may_order(transaction: Transaction) -> bool:  # noqa: PLR0911 - one for each initiator
    if transaction.kind in GATEWAY_ONLY:
        return False
    other_initiator, ordered_by = transaction.other_initiator, TRAITS[transaction.kind].ordered_by
    match ordered_by:
        case "payer":
            return not other_initiator
        case "payee":
            return other_initiator == transaction.payee
        case "payer or operator" | "payer or payee or operator":
            return False  # only the gateway records these kinds
        case "payee or operator":
            return other_initiator in (transaction.payee, BY_OPERATOR)
        case "operator":
            return other_initiator == BY_OPERATOR
        case "gateway":
            return other_initiator == BY_GATEWAY
        case _:
            assert_never(ordered_by)
