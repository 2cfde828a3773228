"""Converts between the messages of checkout.proto and the records of payment requests and mandates."""

import re
import secrets

from msgspec.structs import replace

from interbank.money import EXPONENTS, PAYMENT_MAX, fold_currency
from interbank.names import USER_NAME_RULE, fold_user, is_user_name, split_account
from interbank.v1 import checkout_pb2 as pb
from nodes.core.mandates import ENDS_AT_MAX_US, format_mandate_id
from nodes.core.models import Decision, Kind, MandateTerms, Period, RequestTerms, Transaction
from nodes.core.payment_requests import REQUEST_DEFAULT_S, REQUEST_MAX_S, SECRET_BYTES
from nodes.core.users.registry import Merchant
from nodes.core.validation import FieldViolation, ValidationError, annotate, format_payment_id, validate_follow_on
from nodes.gateway.services.payments.codec import memo_of, metadata_of, payment_id_from_request
from nodes.gateway.services.payments.request_codec import format_link
from nodes.rpc.errors import PermissionDenied, invalid_fields
from nodes.wire.codec import mandate_terms_from_proto, mandate_terms_to_proto, timestamp_to_proto

_RETURN_URL = re.compile(r"https?://[A-Za-z0-9._~:/?#\[\]@!$&'()*+,;=%-]{1,2000}")
"""The characters of RFC 3986. A browser reads a backslash as a slash, and drops tabs and line breaks."""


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


# -- to clients -----------------------------------------------------------------


def checkout_to_proto(
    request: Transaction, status: pb.PaymentRequestStatus.ValueType, merchant: Merchant, base_url: str
) -> pb.Checkout:
    """Encode the details of a payment request for a payer. The caller decides who may see ``return_url``."""
    assert request.request_terms is not None
    request_id, return_url = format_payment_id(request.payment_id), request.request_terms.return_url
    address, hash_sign, fragment = return_url.partition("#")
    returning = f"{address}{'&' if '?' in address else '?'}payment_request={request_id}{hash_sign}{fragment}"
    return pb.Checkout(
        request_id=request_id,
        status=status,
        merchant_name=merchant.name,
        is_cash_payout=merchant.is_cashier,
        payee_account=f"{request.payee}@{request.payee_bank}",
        amount_minor=request.amount_minor,
        currency=request.currency,
        description=memo_of(request),
        is_manual_capture=request.request_terms.is_manual_capture,
        mandate=mandate_terms_to_proto(request.mandate_terms),
        expires_at=timestamp_to_proto(request.expires_at_us),
        return_url=returning if return_url else "",
        url=format_link(request, base_url),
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
