"""Builds the protobuf requests that the blocking and the asynchronous client both send."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, Literal, NamedTuple, Protocol, TypedDict, runtime_checkable
from uuid import UUID

from google.protobuf.message import Message

from interbank.arguments import key_text, new_payment_id, parse_field, parse_key, parse_metadata, to_minor
from interbank.enums import OUTCOMES, PAYMENT_KINDS, number_of
from interbank.errors import InvalidArgument, invalid_field
from interbank.models import PaymentOrder
from interbank.money import normalize_currency
from interbank.names import id_from_name, split_name
from interbank.v1 import payment_pb2 as pb

HISTORY_PAGE_SIZE = 200
_PAYMENT_BYTES_MAX = 8192
"""About twice the size of the largest valid payment. A larger one could make its whole batch fail."""
_FIELD_HEADER_BYTES = 3
"""The tag and length that precede each payment in a batch."""


def lookup_request(name: UUID | str, user: str = "", payer: str = "") -> pb.GetPaymentRequest:
    """Build the request that looks up a transaction by its ID or idempotency key. Raises `InvalidArgument`."""
    found, key = parse_field("idempotency_key", split_name, name)
    return pb.GetPaymentRequest(payment_id=found, idempotency_key=key, user=user, payer=payer)


@contextmanager
def building(key: UUID | str | None, *, is_payment: bool = True) -> Iterator[str]:
    """Yield the payment ID for ``key``, or a new ID if ``key`` is None, to a block that builds a request.

    A TypeError or ValueError in the block is converted to `InvalidArgument`.
    """
    payment_id = new_payment_id() if key is None else parse_key(key)
    try:
        yield payment_id
    except (TypeError, ValueError) as error:
        unencodable = InvalidArgument(f"the request cannot be encoded: {error}")
        invalid = error if isinstance(error, InvalidArgument) else unencodable
        raise (invalid.for_payment(payment_id) if is_payment else invalid) from None


class TransactionRequest(NamedTuple):
    """The request message and the RPC name of a refund, authorization, capture, void, approval or charge."""

    payment_id: str
    method: str
    message: Message
    is_checkout: bool = False
    """Whether the RPC belongs to ``CheckoutService`` instead of ``PaymentService``."""


def authorization_request(request: PaymentOrder, duration: timedelta | None) -> TransactionRequest:
    """Return the request to authorize a payment. Raises `InvalidArgument`."""
    try:
        message = pb.AuthorizeRequest.FromString(request.to_proto().SerializeToString())  # the same field numbers
        if duration is not None:
            if not isinstance(duration, timedelta):
                raise invalid_field("duration", f"{duration!r} has no unit of time; pass a timedelta")
            message.duration.FromTimedelta(duration)
    except InvalidArgument as error:
        raise error.for_payment(request.payment_id) from None
    return TransactionRequest(request.payment_id, "Authorize", message)


@runtime_checkable
class _PaidRequest(Protocol):
    """An `interbank.checkout.PaymentRequestView`, whose module depends on this one."""

    @property
    def request_id(self) -> str: ...
    @property
    def url(self) -> str: ...


def follow_on_request(
    method: Literal["Refund", "Capture", "Void"],
    original: tuple[UUID | str | _PaidRequest, str],
    key: UUID | str | None,
    memo: str,
    amount: tuple[Decimal | str | None, int | None, str] = (None, None, ""),
    metadata: Mapping[str, str] | None = None,
) -> TransactionRequest:
    """Build the request for a refund, a capture or a void. Raises `InvalidArgument`.

    ``original`` is a pair. Its first item identifies the original transaction by an ID, an idempotency key or a
    payment request. Its second item is the expected payer, or an empty string. ``amount`` contains the amount in
    major units, the amount in minor units and the currency, each of which may be absent.
    """
    with building(key) as payment_id:
        message = getattr(pb, f"{method}Request")(
            payment_id=payment_id,
            original_payer=original[1],
            memo=memo,
            metadata=parse_metadata(metadata),
            idempotency_key=key_text(key, payment_id),
        )
        if isinstance(original[0], _PaidRequest):
            message.request_id = original[0].request_id
        else:
            message.original_id, message.original_idempotency_key = parse_field(
                "original_id", split_name, original[0]
            )
        if amount[0] is not None or amount[2]:
            message.currency = parse_field("currency", normalize_currency, amount[2])
        if amount[:2] != (None, None):
            message.amount_minor = to_minor(*amount[:2], message.currency)
    return TransactionRequest(payment_id, method, message)


def batched_size(message: pb.PayRequest) -> int:
    """Return the size of a payment within a batch, in bytes.

    Raises `InvalidArgument` if the payment is larger than any valid payment can be.
    """
    size = message.ByteSize() + _FIELD_HEADER_BYTES
    if size > _PAYMENT_BYTES_MAX:
        raise InvalidArgument(
            f"the payment is larger than {_PAYMENT_BYTES_MAX} bytes: shorten its memo or its metadata"
        )
    return size


class PaymentFilter(TypedDict, total=False):
    """The keyword arguments that filter the transactions in `Client.history`.

    A transaction must match all the filters. A filter whose value is None is ignored.
    """

    kind: str | Collection[str] | None
    """Selects transactions with this `PaymentView.kind`, or with any of several kinds."""
    outcome: Literal["committed", "declined"] | None
    """Selects only committed transactions, or only declined transactions."""
    counterparty: str | None
    """Selects transactions with this other party, given as a user name or as an account such as ``bob@HDFC``."""
    end_to_end_id: str | None
    """Selects transactions with this end-to-end ID.

    The payer chooses the ID, so also check the amount and the kind of each result.
    """
    decided_from: datetime | None
    """Selects transactions that were decided at or after this time, which must be timezone-aware."""
    decided_before: datetime | None
    """Selects transactions that were decided before this time, which must be timezone-aware."""
    request_id: UUID | str | None
    """Selects the payment for a payment request, and any capture, void, expiry or refunds of that payment.

    Pass the request's transaction ID, or the idempotency key with which you created the request.
    """
    mandate_id: str | None
    """Selects the approval that granted this mandate, the charges under it, and follow-ons such as refunds."""


def filter_to_proto(conditions: PaymentFilter) -> pb.PaymentFilter:
    """Convert filters to their protobuf message.

    Raises `InvalidArgument` for an unknown filter or an invalid value. An empty value is invalid, because the
    gateway would ignore it and select every transaction.
    """
    message = pb.PaymentFilter()
    for name, value in conditions.items():
        if name not in PaymentFilter.__annotations__:
            raise invalid_field(name, f"is not one of the filters {', '.join(PaymentFilter.__annotations__)}")
        if value is not None:
            message.MergeFrom(parse_field(name, partial(_condition_to_proto, name), value))
    return message


def _condition_to_proto(name: str, value: Any) -> pb.PaymentFilter:
    given: dict[str, Any]
    if not value:
        raise ValueError("must not be empty")
    if name == "kind":
        given = {
            "kinds": [number_of(each, PAYMENT_KINDS) for each in ([value] if isinstance(value, str) else value)]
        }
    elif name == "outcome":
        given = {name: number_of(value, OUTCOMES)}
    elif name == "request_id":
        given = {name: id_from_name(value)}
    elif name.startswith("decided_"):
        if not isinstance(value, datetime) or value.utcoffset() is None:
            raise ValueError("must be a datetime with a time zone")
        since = max(value - datetime.fromtimestamp(0, UTC), timedelta())
        given = {name: {"seconds": since // timedelta(seconds=1), "nanos": since.microseconds * 1000}}
    else:
        given = {name: value}
    return pb.PaymentFilter(**given)
