"""The classes that describe payment requests and mandates, and their conversion from and to protobuf."""

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any, Literal, Self
from uuid import UUID

from interbank.arguments import key_text, parse_field, parse_metadata, to_minor
from interbank.enums import EnumNames, number_of
from interbank.errors import invalid_field
from interbank.models import Amount, PaymentView
from interbank.money import normalize_currency
from interbank.names import normalize_account
from interbank.request_builders import HISTORY_PAGE_SIZE, TransactionRequest, building
from interbank.v1 import checkout_pb2 as pb

Capture = Literal["automatic", "manual"]
RequestStatus = Literal["open", "paid", "cancelled", "expired"]
GivenAmount = tuple[Decimal | str | None, int | None, str]
"""The amount arguments of a call, as a tuple of ``amount``, ``amount_minor`` and ``currency``."""

_REQUEST_STATUSES = EnumNames(pb.PaymentRequestStatus.items(), "PAYMENT_REQUEST_STATUS_")
_PAYMENT_STATES = EnumNames(pb.PaymentState.items(), "PAYMENT_STATE_")
_MANDATE_STATUSES = EnumNames(pb.MandateStatus.items(), "MANDATE_STATUS_")
_PERIODS = EnumNames(pb.Period.items(), "PERIOD_")


@dataclass(frozen=True, slots=True, kw_only=True)
class MandateTerms:
    """The limits of a mandate, which is a payer's permission for a merchant to collect later payments.

    To ask for a mandate, pass the terms to `Client.create_payment_request`. If that request also asks for a first
    payment, the first payment does not count towards these limits.
    """

    per_charge_minor: int
    """The maximum amount of a single charge, in minor units. It must not exceed ``per_period_minor``."""
    per_period_minor: int
    """The maximum total of all charges in one period, in minor units. Refunds do not restore this allowance."""
    period: str
    """The period to which ``per_period_minor`` applies.

    The values ``day``, ``week``, ``month``, ``quarter`` and ``year`` follow the calendar. The values
    ``anchored_week``, ``anchored_month``, ``anchored_quarter`` and ``anchored_year`` count from the day on which
    the payer approved the mandate.
    """
    ends_at: datetime | None = None
    """The time at which the mandate expires, which must be timezone-aware.

    If it is None, the mandate lasts until it is revoked.
    """
    time_zone: str = field(default="", compare=False)
    """The IANA time zone in which the periods begin and end.

    Leave it empty when you ask for a mandate. The gateway sets it to the cluster's time zone.
    """
    starts_at: datetime | None = field(default=None, compare=False)
    """For a mandate with an anchored period, the time at which the payer approved it, in UTC.

    Leave it as None when you ask for a mandate, because the gateway sets it.
    """

    @classmethod
    def from_proto(cls, terms: pb.MandateTerms) -> Self:
        """Create an instance from the protobuf message ``MandateTerms``."""
        return cls(
            per_charge_minor=terms.per_charge_minor,
            per_period_minor=terms.per_period_minor,
            period=_PERIODS[terms.period],
            ends_at=_time(terms, "ends_at"),
            time_zone=terms.time_zone,
            starts_at=_time(terms, "starts_at"),
        )

    def to_proto(self) -> pb.MandateTerms:
        """Convert the terms to the protobuf message ``MandateTerms``.

        Raises:
            InvalidArgument: A field has the wrong type or an invalid value.
        """
        for name in ("per_charge_minor", "per_period_minor"):
            if type(value := getattr(self, name)) is not int:
                raise invalid_field(f"mandate.{name}", f"{value!r} is not an integer; write 1050 for 10.50")
        if self.ends_at is not None and not (isinstance(self.ends_at, datetime) and self.ends_at.tzinfo):
            raise invalid_field("mandate.ends_at", "must be a datetime with a time zone")
        if self.starts_at is not None:
            raise invalid_field("mandate.starts_at", "must be None: a mandate starts when it is approved")
        message = pb.MandateTerms(
            per_charge_minor=self.per_charge_minor,
            per_period_minor=self.per_period_minor,
            period=pb.Period.ValueType(parse_field("mandate.period", number_of, self.period, _PERIODS)),
            time_zone=self.time_zone,
        )
        if self.ends_at is not None:
            message.ends_at.FromDatetime(self.ends_at)
        return message


@dataclass(frozen=True, slots=True)
class PaymentRequestView(Amount):
    """A payment request, with which a merchant asks a customer for money, as the merchant sees it.

    To find out whether you have received the money, check ``payment_state`` and not only ``status``. A request
    with manual capture is ``paid`` as soon as the amount is reserved, although no money moves until you call
    `Client.capture`. A request also stays ``paid`` after its payment has been voided or refunded.
    """

    request_id: str
    """The merchant's idempotency key for the request, in the form of a UUID."""
    status: str
    """``"open"`` while the request can be approved, and then ``"paid"``, ``"cancelled"`` or ``"expired"``.

    The last three are final. For a request without an amount, ``"paid"`` means that the payer granted the mandate.
    """
    url: str
    """The link at which the payer approves the request. If the cluster has no web console, it is only a path."""
    payee_account: str
    """The merchant's account that receives the money, written as ``user@BANK``."""
    amount_minor: int
    """The requested amount in minor units, or 0 if the request asks only for a mandate."""
    currency: str
    """The currency, as an ISO 4217 code."""
    description: str
    """The text that the payer reads on the approval page."""
    end_to_end_id: str
    """The merchant's reference, such as an order number, which the payment inherits. It may be empty."""
    metadata: Mapping[str, str] = field(hash=False)
    """String keys and values for the merchant's own use, which the payer never sees."""
    idempotency_key: str
    """The original text of the idempotency key, or an empty string if the key was ``request_id`` itself."""
    capture: Capture
    """``"automatic"`` if approving the request moves the money, or ``"manual"`` if it only reserves the money."""
    return_url: str
    """The merchant's page to which the payer is sent afterwards, or an empty string."""
    payer: str
    """The only user who may approve the request, or an empty string if anyone with the link may approve it."""
    mandate: MandateTerms | None
    """The terms of the mandate that the request asks for, or None if it does not ask for a mandate."""
    created_at: datetime
    """The time at which the request was created, in UTC."""
    expires_at: datetime
    """The time at which the request expires if it is still open, in UTC."""
    ended_at: datetime | None
    """The time at which the request was paid, was cancelled or expired, in UTC, or None while it is open."""
    payer_account: str
    """The account from which the payer approved the request. It is empty until the request is paid."""
    payment_id: str
    """The payer's idempotency key for the payment, as a UUID. It is empty until the request is paid.

    Different payers can choose the same key, so use ``payment_transaction_id`` to identify the payment.
    """
    mandate_id: str
    """The ID of the mandate that the payer granted, for `Client.charge`. It is empty if none has been granted."""
    _: KW_ONLY
    payment_transaction_id: str = ""
    """The transaction ID of the payment or the authorization. It is empty until the request is paid."""
    payment_state: str = ""
    """The current state of the request's payment, or an empty string if there is no payment.

    - ``authorized``: the amount is reserved, and the merchant can capture it.
    - ``captured``: the merchant has received the money and has refunded nothing.
    - ``partially_refunded`` or ``refunded``: the merchant has returned part or all of the money.
    - ``voided`` or ``expired``: the reserved amount was released, and no money has moved.
    """
    authorized_minor: int = 0
    """The amount that the payer has approved, in minor units. It is 0 until the request is paid."""
    captured_minor: int = 0
    """The amount that the merchant has received, in minor units, before any refunds.

    With automatic capture, it equals ``authorized_minor``.
    """
    refunded_minor: int = 0
    """The amount that the merchant has refunded, in minor units."""
    transaction_id: str = ""
    """The transaction ID of the request itself, which is assigned when the request is created."""
    replayed: bool = field(default=False, compare=False)
    """Whether `Client.create_payment_request` returned an existing request with the same idempotency key."""

    @classmethod
    def from_proto(cls, request: pb.PaymentRequest, *, replayed: bool = False) -> Self:
        """Create an instance from the protobuf message ``PaymentRequest``."""
        return cls(
            **_shared_fields(request),
            end_to_end_id=request.end_to_end_id,
            metadata=dict(request.metadata),
            idempotency_key=request.idempotency_key,
            payer=request.payer,
            created_at=request.created_at.ToDatetime(UTC),
            ended_at=_time(request, "ended_at"),
            payer_account=request.payer_account,
            payment_id=request.payment_id,
            mandate_id=request.mandate_id,
            payment_transaction_id=request.payment_transaction_id,
            payment_state=_PAYMENT_STATES[request.payment_state],
            authorized_minor=request.authorized_minor,
            captured_minor=request.captured_minor,
            refunded_minor=request.refunded_minor,
            transaction_id=request.transaction_id,
            replayed=replayed,
        )


@dataclass(frozen=True, slots=True)
class Checkout(Amount):
    """A merchant's payment request as a payer sees it. `Client.checkout` returns it to anyone who has the link."""

    request_id: str
    """The merchant's idempotency key for the request, in the form of a UUID."""
    status: str
    """``"open"`` while the request can be approved, and then ``"paid"``, ``"cancelled"`` or ``"expired"``."""
    url: str
    """The link at which the payer approves the request."""
    merchant_name: str
    """The name under which an operator of the cluster registered the merchant."""
    payee_account: str
    """The merchant's account that receives the money, written as ``user@BANK``."""
    amount_minor: int
    """The requested amount in minor units, or 0 if the request asks only for a mandate."""
    currency: str
    """The currency, as an ISO 4217 code."""
    description: str
    """The merchant's description of the purchase. It is untrusted text, so escape it before you display it."""
    capture: Capture
    """``"automatic"`` if approving the request moves the money, or ``"manual"`` if it only reserves the money."""
    return_url: str
    """The merchant's page to which the payer should be sent afterwards, or an empty string.

    If the request is closed or names a payer, only its payer can see the URL, by passing ``as_payer``.

    The URL includes the query parameter ``payment_request=<request_id>``.
    """
    mandate: MandateTerms | None
    """The terms of the mandate that the request asks for, or None if it does not ask for a mandate."""
    expires_at: datetime
    """The time at which the request expires if it is still open, in UTC."""
    is_for_another_payer: bool = False
    """Whether the request is restricted to a payer other than the logged-in user.

    It is set only if you call `Client.checkout` with ``as_payer=True``.
    """
    payment: PaymentView | None = None
    """The logged-in user's committed or pending approval of the request, or None if there is neither.

    It is set only if you call `Client.checkout` with ``as_payer=True``.
    """

    @classmethod
    def from_proto(cls, response: pb.GetCheckoutResponse | pb.GetOwnCheckoutResponse) -> Self:
        """Create an instance from the response of the ``GetCheckout`` or ``GetOwnCheckout`` RPC."""
        fields = _shared_fields(response.checkout)
        if isinstance(response, pb.GetOwnCheckoutResponse):
            fields["is_for_another_payer"] = response.is_for_another_payer
            fields["payment"] = PaymentView.from_proto(response.payment) if response.HasField("payment") else None
        return cls(**fields, merchant_name=response.checkout.merchant_name)


@dataclass(frozen=True, slots=True)
class Mandate:
    """A payer's permission for a merchant to collect payments from an account with `Client.charge`."""

    mandate_id: str
    """The ID of the mandate, which is unique in the cluster."""
    status: str
    """``"active"``, ``"revoked"`` or ``"expired"``. Only an active mandate can be charged."""
    terms: MandateTerms
    """The limits that the payer approved."""
    currency: str
    """The currency of the limits and the charges, as an ISO 4217 code."""
    payer_account: str
    """The account that is charged, written as ``user@BANK``."""
    payee_account: str
    """The merchant's account that receives the charges, written as ``user@BANK``."""
    description: str
    """The description of the payment request that asked for the mandate."""
    request_id: str
    """The `PaymentRequestView.request_id` of the payment request that asked for the mandate."""
    metadata: Mapping[str, str] = field(hash=False)
    """The metadata that the mandate inherits from its payment request. Only the merchant sees it."""
    created_at: datetime
    """The time at which the payer granted the mandate, in UTC."""
    revoked_at: datetime | None
    """The time at which the mandate was revoked, in UTC, or None if it has not been revoked."""
    revoked_by: str
    """The user who revoked the mandate, or ``@operator``.

    It is empty if the mandate has not been revoked, or if this information was lost in a recovery.
    """
    merchant_name: str
    """The merchant's registered name. It is empty in an `Event`, and if the payee is no longer a merchant."""
    period_charged_minor: int
    """The total of the committed charges in the current period, in minor units. It is 0 in an `Event`."""
    period_ends_at: datetime | None
    """The time at which the current period ends and the allowance is renewed, in UTC. It is None in an `Event`."""
    period_starts_at: datetime | None = None
    """The time at which the current period began, in UTC. It is None in an `Event`.

    To charge only once per period, include this time in the idempotency key of the charge.
    """

    @classmethod
    def from_proto(cls, mandate: pb.Mandate) -> Self:
        """Create an instance from the protobuf message ``Mandate``."""
        return cls(
            mandate_id=mandate.mandate_id,
            status=_MANDATE_STATUSES[mandate.status],
            terms=MandateTerms.from_proto(mandate.terms),
            currency=mandate.currency,
            payer_account=mandate.payer_account,
            payee_account=mandate.payee_account,
            description=mandate.description,
            request_id=mandate.request_id,
            metadata=dict(mandate.metadata),
            created_at=mandate.created_at.ToDatetime(UTC),
            revoked_at=_time(mandate, "revoked_at"),
            revoked_by=mandate.revoked_by,
            merchant_name=mandate.merchant_name,
            period_charged_minor=mandate.period_charged_minor,
            period_ends_at=_time(mandate, "period_ends_at"),
            period_starts_at=_time(mandate, "period_starts_at"),
        )


def _shared_fields(request: pb.PaymentRequest | pb.Checkout) -> dict[str, Any]:
    return {
        "request_id": request.request_id,
        "status": _REQUEST_STATUSES[request.status],
        "url": request.url,
        "payee_account": request.payee_account,
        "amount_minor": request.amount_minor,
        "currency": request.currency,
        "description": request.description,
        "capture": "manual" if request.is_manual_capture else "automatic",
        "return_url": request.return_url,
        "mandate": MandateTerms.from_proto(request.mandate) if request.HasField("mandate") else None,
        "expires_at": request.expires_at.ToDatetime(UTC),
    }


def _time(message: Any, name: str) -> datetime | None:
    return getattr(message, name).ToDatetime(UTC) if message.HasField(name) else None


def new_payment_request(  # noqa: PLR0913 - keyword arguments
    payee: str,
    amount: GivenAmount,
    key: UUID | str | None,
    *,
    metadata: Mapping[str, str] | None,
    expires_in: timedelta | None,
    capture: Capture,
    mandate: MandateTerms | None,
    **texts: Any,
) -> pb.CreatePaymentRequestRequest:
    """Build the message that creates a payment request. Raises `InvalidArgument`.

    ``texts`` contains the remaining string fields of the message.
    """
    with building(key, is_payment=False) as request_id:
        if capture not in ("automatic", "manual"):
            raise invalid_field("capture", 'must be "automatic" or "manual"')
        if not isinstance(mandate, MandateTerms | None):
            raise invalid_field("mandate", "must be an interbank.MandateTerms")
        if not isinstance(expires_in, timedelta | None):
            raise invalid_field("expires_in", f"{expires_in!r} has no unit of time; pass a timedelta")
        currency = parse_field("currency", normalize_currency, amount[2])
        message = pb.CreatePaymentRequestRequest(
            request_id=request_id,
            payee_account=parse_field("payee_account", normalize_account, payee),
            amount_minor=0 if mandate and amount[:2] == (None, None) else to_minor(*amount[:2], currency),
            currency=currency,
            metadata=parse_metadata(metadata),
            idempotency_key=key_text(key, request_id),
            is_manual_capture=capture == "manual",
            mandate=mandate.to_proto() if mandate else None,
            **texts,
        )
        if expires_in is not None:
            message.expires_in.FromTimedelta(expires_in)
        return message


def list_payment_requests(
    user: str, status: RequestStatus | None, end_to_end_id: str | None
) -> pb.ListPaymentRequestsRequest:
    """Build the request for the first page of payment requests. Raises `InvalidArgument` for an empty filter."""
    if end_to_end_id is not None and not (end_to_end_id and isinstance(end_to_end_id, str)):
        raise invalid_field("end_to_end_id", "must be text, and not empty")
    message = pb.ListPaymentRequestsRequest(page_size=HISTORY_PAGE_SIZE, user=user)
    message.end_to_end_id = end_to_end_id or ""
    if status is not None:
        message.status = pb.PaymentRequestStatus.ValueType(
            parse_field("status", number_of, status, _REQUEST_STATUSES)
        )
    return message


def approval_request(
    link: str, payer_account: str, key: UUID | str | None, *, grants_mandate: bool, password: str = ""
) -> TransactionRequest:
    """Build the request that approves the payment request at ``link``. Raises `InvalidArgument`."""
    with building(key) as payment_id:
        if not isinstance(grants_mandate, bool):
            raise invalid_field("grants_mandate", "must be True or False")
        message = pb.ApproveRequest(
            payment_id=payment_id,
            link=require_text("link", link),
            payer_account=parse_field("payer_account", normalize_account, payer_account),
            grants_mandate=grants_mandate,
            known_periods=pb.Period.values() if grants_mandate else (),
            password=password,
            idempotency_key=key_text(key, payment_id),
        )
        return TransactionRequest(payment_id, "Approve", message, is_checkout=True)


def charge_request(
    mandate_id: str, amount: GivenAmount, key: UUID | str | None, metadata: Mapping[str, str] | None, **texts: Any
) -> TransactionRequest:
    """Build the request that charges a mandate. Raises `InvalidArgument`.

    ``texts`` contains the remaining string fields of the message.
    """
    with building(key) as payment_id:
        needs_currency = amount[0] is not None or amount[2]
        currency = parse_field("currency", normalize_currency, amount[2]) if needs_currency else ""
        message = pb.ChargeRequest(
            payment_id=payment_id,
            mandate_id=require_text("mandate_id", mandate_id),
            amount_minor=to_minor(*amount[:2], currency),
            currency=currency,
            metadata=parse_metadata(metadata),
            idempotency_key=key_text(key, payment_id),
            **texts,
        )
        return TransactionRequest(payment_id, "Charge", message, is_checkout=True)


def require_text(name: str, value: object) -> str:
    """Return a link or a mandate ID after checking that it is an ASCII string.

    Raises `InvalidArgument` otherwise. The error message does not contain the value.
    """
    if not isinstance(value, str) or not value.isascii():
        raise invalid_field(name, f"must be a {name.replace('_', ' ')}, exactly as the gateway returned it")
    return value
