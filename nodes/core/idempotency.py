"""The rule that tells a retry from a different request with the same idempotency key."""

from msgspec.structs import replace

from nodes.core.heuristic import as_inferred
from nodes.core.models import LOST_MEMO, UNKNOWN_USER, Kind, Record, Transaction

_REQUEST_FIELDS = {
    "payer": "payer_account",
    "payer_bank": "payer_account",
    "payee": "payee_account",
    "payee_bank": "payee_account",
    "is_remainder": "amount_minor",
    "duration_s": "duration",
    "reference": "original_id",
    "other_initiator": "initiator",
    "mandate": "mandate_id",
    "mandate_terms": "mandate",
}
"""Maps a field of `Transaction` to its name in a client's request, where the two names differ."""
_PAYMENT_REQUEST_FIELDS = {"payer_bank": "payee_account", "memo": "description", "duration_s": "expires_in"}
"""Overrides `_REQUEST_FIELDS` for the call that creates a payment request, which uses different names."""


class IdempotencyConflict(Record, frozen=True):
    """The payment ID was already used for a different transaction. ``field`` is the first field that differs."""

    field: str


def is_repeat_of(retry: Transaction, first: Transaction) -> bool:
    """Return whether the coordinator would answer ``retry`` with the outcome of ``first``."""
    return check_idempotency(first, retry) is None


def check_idempotency(first: Transaction, retry: Transaction) -> IdempotencyConflict | None:
    """Return a conflict if two requests with the same idempotency key differ, or None if they match.

    The comparison ignores any fields of ``first`` that were lost in a recovery.
    """
    # Ignore the fields that the gateway fills in itself. Ignore the actor too, because a different person may
    # repeat an operator's request.
    if retry.is_remainder:
        retry = replace(retry, amount_minor=first.amount_minor)
    if retry.expires_at_us or retry.actor:
        retry = replace(retry, expires_at_us=first.expires_at_us, actor=first.actor)
    # A client need not send the text. Release 3.1 marked nothing as cash, and a recovery can lose that mark.
    if retry.key_text != first.key_text or retry.is_cash:
        retry = replace(retry, key_text=first.key_text, is_cash=retry.is_cash and first.is_cash)
    if retry.kind is first.kind is Kind.CHARGE:
        retry = replace(retry, reference=first.reference)
    if retry.request_terms and first.request_terms:
        retry = replace(retry, request_terms=replace(retry.request_terms, secret=first.request_terms.secret))
    if retry.mandate_terms and first.mandate_terms:
        zone, start_us = first.mandate_terms.time_zone, first.mandate_terms.starts_at_us
        retry = replace(retry, mandate_terms=replace(retry.mandate_terms, time_zone=zone, starts_at_us=start_us))
    if retry.api_key_id != first.api_key_id or retry.till_id != first.till_id:  # Release 3.0 stored no till.
        retry = replace(retry, api_key_id=first.api_key_id, till_id=first.till_id)
    if first.memo == LOST_MEMO:
        retry = as_inferred(retry)
    if first.payee == UNKNOWN_USER:
        return None
    if first == retry:
        return None
    if retry.kind is not first.kind and Kind.REQUEST in (retry.kind, first.kind):
        return IdempotencyConflict("kind")
    name = _first_difference(first, retry)
    if name == "request_terms" and first.request_terms and retry.request_terms:
        return IdempotencyConflict(_first_difference(first.request_terms, retry.request_terms))
    renamed = _PAYMENT_REQUEST_FIELDS if first.kind is Kind.REQUEST else {}
    return IdempotencyConflict(renamed.get(name) or _REQUEST_FIELDS.get(name, name))


def _first_difference(one: Record, other: Record) -> str:
    return next(name for name in one.__struct_fields__ if getattr(one, name) != getattr(other, name))
