"""The JSON of the HTTP API. Docstrings and descriptions in this module appear in the OpenAPI document."""

import json
from collections import Counter
from collections.abc import Callable, Coroutine
from datetime import datetime
from typing import Annotated, Any, Generic, Literal, Self, TypeVar

from fastapi import Request, Response
from fastapi.routing import APIRoute
from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from interbank.models import OutcomeName, PaymentView
from interbank.v1 import feed_pb2, payment_pb2
from nodes.web.problems import Problem, Retry, invalid_request

_Item = TypeVar("_Item")

Minor = Annotated[str, BeforeValidator(str), Field(pattern="^-?[0-9]+$", description="In minor units.")]
OptionalText = Annotated[str | None, BeforeValidator(lambda text: text or None)]


def _one_of(values: list[str], prefix: str) -> str:
    """Describe an enum that may grow. A client generated from a closed one would fail on a new value."""
    return f"One of {', '.join(f'`{each.removeprefix(prefix).lower()}`' for each in values[1:])}."


class JsonRoute(APIRoute):
    """A route whose body, if any, must be I-JSON (RFC 7493): UTF-8, without duplicate keys or lone surrogates."""

    def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
        """Check the body before FastAPI parses it."""
        handle = super().get_route_handler()

        async def check_and_handle(request: Request) -> Response:
            if body := await request.body():
                _check_json(body, request.headers.get("content-type", ""))
            return await handle(request)

        return check_and_handle


def _check_json(body: bytes, content_type: str) -> None:
    if content_type.partition(";")[0].strip().lower() != "application/json":
        raise Problem(415, "unsupported_media_type", "send JSON, with the header Content-Type: application/json")
    try:
        json.dumps(json.loads(body.decode(), object_pairs_hook=_unique), ensure_ascii=False).encode()
    except json.JSONDecodeError as error:
        raise invalid_request(("body", f"is not JSON: {error}")) from None
    except UnicodeError:
        raise invalid_request(("body", "must be UTF-8, without lone surrogates")) from None
    except (ValueError, RecursionError):
        raise invalid_request(("body", "has too long a number, or is nested too deeply")) from None


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(members := dict(pairs)) < len(pairs):
        raise invalid_request((Counter(key for key, _ in pairs).most_common(1)[0][0][:100], "appears twice"))
    return members


class StrictModel(BaseModel):
    """The base of request bodies: no conversions between types, and no unknown fields."""

    model_config = ConfigDict(strict=True, extra="forbid", use_attribute_docstrings=True)


class Resource(BaseModel):
    """The base of response bodies. ``model_validate`` takes any object that has the attributes."""

    model_config = ConfigDict(from_attributes=True, use_attribute_docstrings=True)


class Page(Resource, Generic[_Item]):
    """A part of a list."""

    data: list[_Item]
    has_more: bool
    next_cursor: OptionalText
    """Pass it as `cursor` to continue after this page."""


class Payment(Resource):
    """A transaction of any kind. A committed authorization has moved no money, so check `kind` as well."""

    id: str = Field(validation_alias="payment_id")
    """The UUID that follows from its idempotency key."""
    kind: str = Field(description=_one_of(payment_pb2.TransactionKind.keys(), "TRANSACTION_KIND_"))
    outcome: OutcomeName
    reason: OptionalText = Field(description=_one_of(payment_pb2.DeclineReason.keys(), "DECLINE_REASON_"))
    payer_account: str
    payee_account: str
    amount_minor: Minor
    currency: str
    memo: str
    direction: Literal["outgoing", "incoming", "between_own_accounts"]
    created_at: datetime
    decided_at: datetime | None
    original_id: OptionalText
    """Of a refund, capture, void or expiry: the transaction that it refers to."""
    expires_at: datetime | None
    """Of an authorization."""
    released_minor: Minor
    """Of a capture: the part of the authorization that it released."""

    @classmethod
    def from_proto(cls, payment: payment_pb2.Payment) -> Self:
        """Convert a transaction."""
        return cls.model_validate(PaymentView.from_proto(payment))


class PaymentDetails(Payment):
    """A transaction, and what has happened to it since."""

    refunded_minor: Minor
    captured_minor: Minor
    authorization_state: OptionalText
    """Of a committed authorization: `authorized`, `captured`, `voided` or `expired`."""
    refund_ids: list[str]
    """The first 1,000 committed refunds. Empty in a list."""
    ended_by_id: OptionalText
    """The capture, void or expiry that ended an authorization. Null in a list."""


class Event(Resource):
    """The decision on a transaction. It never changes, and is also the payload of a webhook."""

    id: str
    type: str
    """The kind and the outcome, such as `payment.committed` or `refund.declined`."""
    timestamp: datetime
    cursor: str
    """Continues the feed after this event."""
    data: Payment

    @classmethod
    def from_proto(cls, event: feed_pb2.Event) -> Self:
        """Convert an event."""
        data = Payment.from_proto(event.payment)
        timestamp = data.decided_at or data.created_at
        return cls(id=event.event_id, type=event.type, timestamp=timestamp, cursor=event.cursor, data=data)


def event_to_json(event: feed_pb2.Event) -> dict[str, Any]:
    """Return an event as a JSON object: ``id``, ``type``, ``timestamp``, ``cursor``, and the payment in ``data``."""
    return Event.from_proto(event).model_dump(mode="json")


class FieldError(Resource):
    """An invalid member of the body, parameter or header."""

    field: str
    message: str


class ProblemDocument(Resource):
    """An error (RFC 9457)."""

    type: str
    title: str
    status: int
    code: str
    """For programs, such as `invalid_request`, `declined` or `idempotency_conflict`."""
    detail: str
    errors: list[FieldError]
    retry: Retry
    """`no`: it will never succeed. `same_key`: repeat it unchanged. `new_key`: declined, for good for this key."""


class Declined(ProblemDocument):
    """The error for a transaction that was recorded as declined."""

    payment: Payment
