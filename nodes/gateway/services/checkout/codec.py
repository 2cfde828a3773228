"""Converts between the messages of checkout.proto and the records of payment requests and mandates."""

import re
import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import suppress

from msgspec.structs import replace

from interbank.money import EXPONENTS, PAYMENT_MAX, fold_currency
from interbank.names import USER_NAME_RULE, fold_user, format_transaction_id, is_user_name, split_account
from interbank.v1 import checkout_pb2 as pb
from nodes.core.mandates import ENDS_AT_MAX_US, MANDATE_PREFIX, format_mandate_id
from nodes.core.models import (
    PAYMENT_ID_BYTES,
    Decision,
    IdempotencyKey,
    Kind,
    MandateTerms,
    Period,
    RequestTerms,
    Transaction,
)
from nodes.core.payment_requests import REQUEST_DEFAULT_S, REQUEST_MAX_S, SECRET_BYTES
from nodes.core.users.registry import Merchant
from nodes.core.validation import FieldViolation, ValidationError, annotate, format_payment_id, validate_follow_on
from nodes.gateway.services.payments.codec import (
    memo_of,
    metadata_of,
    payment_id_from_request,
    timestamp_to_proto,
)
from nodes.rpc.errors import NotFound, PermissionDenied, invalid_fields
from nodes.wire.codec import mandate_terms_from_proto, mandate_terms_to_proto

_LINK = re.compile(r"(?:[!-~]{0,2000}/)?([A-Za-z0-9_-]{43})(?:[?#][!-~]{0,2000}|[^\w/]{1,8})?")
"""A link that was copied from a sentence may end with its punctuation."""
_RETURN_URL = re.compile(r"https?://[A-Za-z0-9._~:/?#\[\]@!$&'()*+,;=%-]{1,2000}")
"""The characters of RFC 3986. A browser reads a backslash as a slash, and drops tabs and line breaks."""
_STATUS_AFTER = {
    Kind.CANCELLATION: pb.PAYMENT_REQUEST_STATUS_CANCELLED,
    Kind.REQUEST_EXPIRY: pb.PAYMENT_REQUEST_STATUS_EXPIRED,
}


# -- from clients ---------------------------------------------------------------


def parse_request(
    message: pb.CreatePaymentRequestRequest, user: str, default_currency: str, time_zone: str, now_us: int
) -> Transaction:
    """Validate and return a new payment request from ``user``. Raises `RpcError`.

    The checks do not depend on any state that changes over time. If the message specifies no account, the bank in
    the result is empty, and the caller must fill it in.
    """
    request_id = payment_id_from_request(message.request_id, "request_id")
    account = split_account(message.payee_account) if message.payee_account else (user, "")
    if account is None:
        raise invalid_fields(("payee_account", "must be an account in the form user@BANK, such as shop@HDFC"))
    if account[0] != user:
        raise PermissionDenied(
            f"{user} can request money only into their own accounts, not into {message.payee_account}"
        )
    duration_s = message.expires_in.seconds if message.HasField("expires_in") else REQUEST_DEFAULT_S
    payer, has_mandate = fold_user(message.payer), message.HasField("mandate")
    currency = fold_currency(message.currency) or default_currency
    rules = [
        (
            "amount_minor",
            message.amount_minor or has_mandate,
            "must be more than 0, unless the request includes a mandate",
        ),
        ("currency", currency in EXPONENTS, "must be a current ISO 4217 code, such as INR"),
        (
            "expires_in",
            0 < duration_s <= REQUEST_MAX_S and not message.expires_in.nanos,
            "must be whole seconds, from 1 second to 30 days",
        ),
        (
            "is_manual_capture",
            message.amount_minor or not message.is_manual_capture,
            "can be set only if the request has an amount to authorize",
        ),
        (
            "return_url",
            not message.return_url or _RETURN_URL.fullmatch(message.return_url),
            "must be an absolute, percent-encoded http or https URL of up to 2,000 characters",
        ),
        ("payer", not payer or is_user_name(payer), f"must be a user name, without a bank: {USER_NAME_RULE}"),
    ]
    violations = [(field, rule) for field, is_valid, rule in rules if not is_valid]
    violations += _check_mandate(message.mandate) if has_mandate else []
    request = Transaction(request_id, *account, *account, message.amount_minor, currency, message.description)
    try:
        validate_follow_on(message.amount_minor or None, message.description, message.end_to_end_id)
        request = annotate(request, message.metadata, message.idempotency_key)
    except ValidationError as error:
        violations += [("description" if field == "memo" else field, rule) for field, rule in error.violations]
    if violations:
        raise invalid_fields(*violations)
    secret = secrets.token_bytes(SECRET_BYTES)
    return replace(
        request,
        kind=Kind.REQUEST,
        end_to_end_id=message.end_to_end_id,
        expires_at_us=now_us + duration_s * 1_000_000,
        duration_s=duration_s,
        request_terms=RequestTerms(secret, payer, message.is_manual_capture, message.return_url),
        mandate_terms=_parse_mandate(message.mandate, time_zone) if has_mandate else None,
    )


def _check_mandate(terms: pb.MandateTerms) -> list[FieldViolation]:
    has_valid_end = 0 < terms.ends_at.seconds < ENDS_AT_MAX_US // 1_000_000 and 0 <= terms.ends_at.nanos < 10**9
    rules = [
        ("per_period_minor", 0 < terms.per_period_minor <= PAYMENT_MAX, f"must be from 1 to {PAYMENT_MAX}"),
        (
            "per_charge_minor",
            0 < terms.per_charge_minor <= terms.per_period_minor,
            "must be from 1 to per_period_minor",
        ),
        ("period", terms.period in list[int](Period), f"must be one of {', '.join(map(period_name, Period))}"),
        ("ends_at", has_valid_end or not terms.HasField("ends_at"), "must be in the future, before the year 9999"),
        (
            "time_zone",
            not terms.time_zone,
            "must be empty, because mandate periods always use the cluster's time zone",
        ),
        (
            "starts_at",
            not terms.HasField("starts_at"),
            "must be omitted, because a mandate starts when it is approved",
        ),
    ]
    return [(f"mandate.{field}", rule) for field, is_valid, rule in rules if not is_valid]


def period_name(period: Period) -> str:
    """Return the name that clients use for a period, such as ``anchored_month``."""
    return period.name.lower()


def _parse_mandate(terms: pb.MandateTerms, time_zone: str) -> MandateTerms:
    return replace(mandate_terms_from_proto(terms), time_zone=time_zone)


def is_registered(return_url: str, merchant: Merchant) -> bool:
    """Return whether a browser would resolve ``return_url`` to one of the merchant's registered origins."""
    return any(
        return_url.startswith(origin) and return_url[len(origin) :][:1] in ("", "/", "?", "#")
        for origin in merchant.origins
    )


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


def parse_mandate_id(text: str, field: str = "mandate_id") -> IdempotencyKey:
    """Decode a mandate ID into the idempotency key of the approval that granted the mandate.

    Raises `InvalidArgument` if the ID is malformed.
    """
    with suppress(ValueError):
        decoded = urlsafe_b64decode(text.removeprefix(MANDATE_PREFIX) + "==")
        payment_id, payer = decoded[:PAYMENT_ID_BYTES], decoded[PAYMENT_ID_BYTES:].decode()
        if is_user_name(payer) and format_mandate_id((payment_id, payer)) == text:
            return payment_id, payer
    raise invalid_fields(
        (field, f"must be a complete and unchanged mandate ID, which begins with {MANDATE_PREFIX}")
    )


# -- to clients -----------------------------------------------------------------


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
        url=_format_url(request, base_url),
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


def checkout_to_proto(
    request: Transaction, status: pb.PaymentRequestStatus.ValueType, merchant: Merchant, base_url: str
) -> pb.Checkout:
    """Encode the details of a payment request that are visible to anyone who has its link."""
    assert request.request_terms is not None
    request_id, return_url = format_payment_id(request.payment_id), request.request_terms.return_url
    address, hash_sign, fragment = return_url.partition("#")
    returning = f"{address}{'&' if '?' in address else '?'}payment_request={request_id}{hash_sign}{fragment}"
    return pb.Checkout(
        request_id=request_id,
        status=status,
        merchant_name=merchant.name,
        payee_account=f"{request.payee}@{request.payee_bank}",
        amount_minor=request.amount_minor,
        currency=request.currency,
        description=memo_of(request),
        is_manual_capture=request.request_terms.is_manual_capture,
        mandate=mandate_terms_to_proto(request.mandate_terms),
        expires_at=timestamp_to_proto(request.expires_at_us),
        return_url=returning if is_registered(return_url, merchant) else "",
        url=_format_url(request, base_url),
    )


def mandate_to_proto(
    granted: Decision, ending: Decision | None, request: Decision | None, user: str
) -> pb.Mandate:
    """Encode a mandate for ``user``, who is its payer or its merchant.

    ``ending`` is the transaction that ended the mandate, or None to encode the mandate as it was granted.
    """
    grant = granted.transaction
    is_revocation = ending and ending.transaction.kind is Kind.REVOCATION
    return pb.Mandate(
        mandate_id=format_mandate_id(grant.key),
        status=pb.MANDATE_STATUS_REVOKED if ending else pb.MANDATE_STATUS_ACTIVE,
        terms=mandate_terms_to_proto(grant.mandate_terms),
        currency=grant.currency,
        payer_account=f"{grant.payer}@{grant.payer_bank}",
        payee_account=f"{grant.payee}@{grant.payee_bank}",
        description=memo_of(grant),
        request_id=format_payment_id(grant.original_id),
        metadata=metadata_of(request.transaction) if request and user == grant.payee else {},
        created_at=timestamp_to_proto(granted.decided_at_us),
        revoked_at=timestamp_to_proto(ending.decided_at_us) if ending else None,
        revoked_by=ending.transaction.initiator if ending and is_revocation else "",
    )


def _format_url(request: Transaction, base_url: str) -> str:
    terms = request.request_terms
    return f"{base_url.removesuffix('/')}/pay/{_encode_token(request.payment_id + terms.secret)}" if terms else ""


def _encode_token(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")
