"""Consent, which is the evidence that the initiator of a transaction ordered exactly this transaction.

A bug in the gateway could make it ask a bank to execute a transaction that was never ordered. To guard against
this, the gateway records three things as soon as a request arrives, before any other code handles it: the
initiator's token, a fingerprint of the requested fields, and the time. Every prepare carries these values, and the
bank checks them in `nodes.bank.consent`.

An operator's token is signed for a single request. Two kinds of transaction need no token. For an expiry, the bank
checks the stored deadline instead. The termination of a mandate needs none because it only withdraws a permission.

The token of an API key contains the key's scopes, and is valid only for the kinds of transaction that those scopes
allow. The token of a customer who was enrolled by a bank identifies that bank, and is not valid for any
transaction that uses the customer's name at another bank.

The token must be valid when the gateway accepts the request, not when the bank votes. A session that expires in
between therefore does not cause a transaction in flight to be declined.

The term "consent" comes from Directive (EU) 2015/2366 (PSD2), article 64.
"""

from typing import assert_never
from zlib import crc32

from msgspec import msgpack

from nodes.core.kinds import GATEWAY_ONLY, TRAITS
from nodes.core.listed_accounts import is_at_other_bank
from nodes.core.models import BY_GATEWAY, BY_OPERATOR, Consent, Record, Transaction
from nodes.core.roles import Scope

_encode = msgpack.Encoder().encode


class TokenClaims(Record, frozen=True):
    """The claims of a verified token: its user and its validity period, in microseconds since 1970."""

    user: str
    not_before_us: int
    expires_at_us: int
    scopes: tuple[Scope, ...] | None = None
    """The scopes of an API key. None for a session or an operator, because scopes do not restrict them."""
    bank: str = ""
    """The bank that enrolled the user, or empty if the user was not enrolled by a bank."""


def fingerprint(transaction: Transaction) -> int:
    """Return a 32-bit checksum of the transaction fields that are sent to the banks.

    The checksum detects bugs, not forgery. It is unsigned, so an attacker who could alter a transaction in transit
    could also recompute it. A checksum is sufficient to detect bugs, and costs a third as much as a hash.
    """
    payer, payee = (transaction.payer, transaction.payer_bank), (transaction.payee, transaction.payee_bank)
    amount = 0 if transaction.is_remainder else transaction.amount_minor, transaction.currency
    terms = transaction.kind, transaction.reference, transaction.other_initiator, transaction.expires_at_us
    checksum = crc32(_encode((transaction.payment_id, payer, payee, amount, terms)))
    if transaction.reference is None:
        return checksum
    mandate = transaction.mandate or transaction.mandate_terms
    return crc32(_encode(mandate), checksum) if mandate else checksum


def has_consent(transaction: Transaction, consent: Consent, claims: TokenClaims | None) -> bool:
    """Return whether the transaction was ordered by a permitted initiator, whose token was valid at the time.

    ``claims`` contains the verified claims of ``consent.token``, or is None if the token failed verification.
    """
    if consent.fingerprint != fingerprint(transaction) or not _may_order(transaction):
        return False
    return transaction.other_initiator == BY_GATEWAY or (
        claims is not None
        and claims.user == transaction.initiator
        and claims.not_before_us <= consent.accepted_at_us <= claims.expires_at_us
        and (claims.scopes is None or _required_scope(transaction) in claims.scopes)
        and not (claims.bank and is_at_other_bank(claims.user, claims.bank, transaction))
    )


def _required_scope(transaction: Transaction) -> Scope | None:
    """Return the scope that an API key needs to order the transaction, or None if no API key may order it.

    Only a person can approve a payment request or grant a mandate.
    """
    return None if transaction.request_key or transaction.mandate_terms else TRAITS[transaction.kind].api_key_scope


def _may_order(transaction: Transaction) -> bool:  # noqa: PLR0911 - one return for each initiator
    if transaction.kind in GATEWAY_ONLY:
        return False
    other_initiator, ordered_by = transaction.other_initiator, TRAITS[transaction.kind].ordered_by
    match ordered_by:
        case "payer":
            return not other_initiator
        case "payee":
            return other_initiator == transaction.payee
        case "payer or operator":
            return other_initiator in ("", BY_OPERATOR)
        case "payer or payee or operator":
            return False  # Only the gateway records these kinds.
        case "payee or operator":
            return other_initiator in (transaction.payee, BY_OPERATOR)
        case "operator":
            return other_initiator == BY_OPERATOR
        case "gateway":
            return other_initiator == BY_GATEWAY
        case _:
            assert_never(ordered_by)
