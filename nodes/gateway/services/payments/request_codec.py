"""Encodes payment requests, their links and mandate IDs, which also appear in payments and in their lists."""

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import suppress

from interbank.names import format_transaction_id, is_user_name
from interbank.v1 import checkout_pb2 as pb
from nodes.common.base64url import decode_base64url
from nodes.core.mandates import MANDATE_PREFIX, format_mandate_id
from nodes.core.models import PAYMENT_ID_BYTES, Decision, IdempotencyKey, Kind, RequestTerms, Transaction
from nodes.core.validation import format_payment_id
from nodes.gateway.services.payments.codec import memo_of, metadata_of
from nodes.rpc.errors import NotFound, invalid_fields
from nodes.wire.codec import mandate_terms_to_proto, timestamp_to_proto

_LINK = re.compile(r"(?:[!-~]{0,2000}/)?([A-Za-z0-9_-]{43})(?:[?#][!-~]{0,2000}|[^\w/]{1,8})?")
"""A link that was copied from a sentence may end with its punctuation."""
_STATUS_AFTER = {
    Kind.CANCELLATION: pb.PAYMENT_REQUEST_STATUS_CANCELLED,
    Kind.REQUEST_EXPIRY: pb.PAYMENT_REQUEST_STATUS_EXPIRED,
}


def parse_link(link: str) -> tuple[bytes, bytes]:
    """Return the request ID and the secret that a payment link contains. Raises `NotFound` if it is malformed."""
    if (match := _LINK.fullmatch(link.strip())) is None:
        raise unknown_link()
    decoded = urlsafe_b64decode(match[1] + "=")
    if _encode_token(decoded) != match[1]:
        raise unknown_link()
    return decoded[:PAYMENT_ID_BYTES], decoded[PAYMENT_ID_BYTES:]


def unknown_link() -> NotFound:
    """Return the error for an unusable payment link. It is the same for every cause, and omits the link."""
    message = (
        "this payment link is not valid: check that the link is complete and that you have not already paid it,"
        " before you ask the merchant for a new one"
    )
    return NotFound(message, [("link", message)])


def parse_mandate_id(text: str) -> IdempotencyKey:
    """Decode a mandate ID into the idempotency key of the approval that granted the mandate.

    Raises `InvalidArgument` if the ID is malformed.
    """
    with suppress(ValueError):
        decoded = decode_base64url(text.removeprefix(MANDATE_PREFIX))
        payment_id, payer = decoded[:PAYMENT_ID_BYTES], decoded[PAYMENT_ID_BYTES:].decode()
        if is_user_name(payer) and format_mandate_id((payment_id, payer)) == text:
            return payment_id, payer
    rule = f"must be a complete and unchanged mandate ID, which begins with {MANDATE_PREFIX}"
    raise invalid_fields(("mandate_id", rule))


def status_after(ended_by: Kind | None) -> pb.PaymentRequestStatus.ValueType:
    """Return the status of a payment request that a transaction of the kind ``ended_by`` has closed.

    If ``ended_by`` is None, the request is still open.
    """
    if ended_by is None:
        return pb.PAYMENT_REQUEST_STATUS_OPEN
    return _STATUS_AFTER.get(ended_by, pb.PAYMENT_REQUEST_STATUS_PAID)


def request_to_proto(created: Decision, ending: Decision | None, base_url: str) -> pb.PaymentRequest:
    """Encode a payment request for its merchant.

    ``ending`` is the approval, cancellation or expiry that closed the request, or None if the request is open.
    """
    request, terms = created.transaction, created.transaction.request_terms or RequestTerms(b"")
    message = pb.PaymentRequest(
        transaction_id=format_transaction_id(*request.key),
        request_id=format_payment_id(request.payment_id),
        status=status_after(ending.transaction.kind if ending else None),
        url=format_link(request, base_url),
        payee_account=f"{request.payee}@{request.payee_bank}",
        amount_minor=request.amount_minor,
        currency=request.currency,
        description=memo_of(request),
        end_to_end_id=request.end_to_end_id,
        metadata=metadata_of(request),
        idempotency_key=request.key_text,
        is_manual_capture=terms.is_manual_capture,
        return_url=terms.return_url,
        payer=terms.payer,
        mandate=mandate_terms_to_proto(request.mandate_terms),
        created_at=timestamp_to_proto(created.created_at_us),
        expires_at=timestamp_to_proto(request.expires_at_us or created.created_at_us),
        ended_at=timestamp_to_proto(ending.decided_at_us) if ending else None,
    )
    if ending and (approval := ending.transaction).request_key:
        # A request that a recovery has restored has no terms, but its merchant must still know to capture it.
        message.is_manual_capture = approval.kind is Kind.AUTHORIZATION
        message.payer_account = f"{approval.payer}@{approval.payer_bank}"
        message.mandate_id = format_mandate_id(approval.key) if approval.mandate_terms else ""
        if approval.amount_minor:
            message.payment_transaction_id = format_transaction_id(*approval.key)
            message.payment_id = format_payment_id(approval.payment_id)
            message.authorized_minor = approval.amount_minor
            message.captured_minor = 0 if message.is_manual_capture else approval.amount_minor
            message.payment_state = (
                pb.PAYMENT_STATE_AUTHORIZED if message.is_manual_capture else pb.PAYMENT_STATE_CAPTURED
            )
    return message


def format_link(request: Transaction, base_url: str) -> str:
    """Return the link of a payment request, or "" if a recovery has restored the request without its secret."""
    terms = request.request_terms
    return f"{base_url.removesuffix('/')}/pay/{_encode_token(request.payment_id + terms.secret)}" if terms else ""


def _encode_token(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")
