"""The JSON of the HTTP API. Docstrings and descriptions in this module appear in the OpenAPI document."""

import json
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Annotated, Any, Generic, Literal, Self, TypeVar

from fastapi import Request, Response
from fastapi.routing import APIRoute
from pydantic import AwareDatetime, BaseModel, BeforeValidator, ConfigDict, Field

from interbank.models import OutcomeName, PaymentView
from interbank.v1 import feed_pb2, payment_pb2
from nodes.core.followups import AUTHORIZATION_DEFAULT_S, AUTHORIZATION_MAX_S
from nodes.http_server.problems import Problem, Retry, invalid_request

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
            # Ignoring `?amount_minor=10` would refund or capture everything.
            if request.scope["query_string"] and request.method in ("POST", "PATCH"):
                raise invalid_request(("query", "must be empty: send the fields as JSON in the body"))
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

    @classmethod
    def whole(cls, data: Iterable[object], **members: object) -> Self:
        """Return a list that has only one page."""
        return cls.model_validate({"data": [*data], "has_more": False, "next_cursor": None, **members})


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
    end_to_end_id: OptionalText
    """Of a payment: the payer's reference."""
    creditor_reference: OptionalText
    """Of a payment: the payee's reference."""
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


class WebhookTestEvent(Resource):
    """The payload of a test webhook. `data` has only `endpoint_id`."""

    id: str
    type: Literal["webhook.test"]
    timestamp: datetime
    data: dict[str, str]


def event_to_json(event: feed_pb2.Event) -> dict[str, Any]:
    """Return an event as JSON: ``id``, ``type``, ``timestamp``, ``cursor``, and the payment in ``data``."""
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


class FileQuery(BaseModel):
    """The options of a payment file. A misspelled one is an error, because the file would be paid."""

    model_config = ConfigDict(extra="forbid", use_attribute_docstrings=True)

    dry_run: bool = False
    """Check the file, and pay nothing."""
    force: bool = False
    """Pay the file even if one of the last three days has the same payments and dates."""


@dataclass(slots=True)  # a model would take five times the memory
class FileOutcome:
    """A payment of a file. `outcome` is `committed`, `declined` or `unknown`."""

    line: int
    id: str
    end_to_end_id: str | None
    outcome: str
    reason: str | None


class PaymentFile(Resource):
    """What became of a file. After a dry run, there are no outcomes and their counts are 0."""

    name: str
    count: int
    total_minor: Minor
    currency: str
    paid: int
    """By this request."""
    already_paid: int
    declined: int
    unknown: int
    ignored: list[str]
    """The elements of a pain.001 whose content is neither used nor passed on to the payees."""
    outcomes: list[FileOutcome]


class FileMistake(Resource):
    """Why a file is refused. `reason` is a code of ISO 20022."""

    line: int
    reason: str
    message: str


class FileProblem(ProblemDocument):
    """An error of a payment file."""

    mistakes: list[FileMistake] = Field(default_factory=list)
    """If the file is refused for its content."""
    file: PaymentFile | None = None
    """If some payments were declined, or have no outcome."""


# -- sessions, balances and statements ------------------------------------------

Role = Literal["customer", "operator", "auditor"]


class NewSession(Resource):
    """A session, which is bound to the client certificate that created it."""

    token: str
    """Send it as `Authorization: Bearer TOKEN`."""
    user: str
    role: Role
    expires_at: datetime


class Session(Resource):
    """An active session."""

    created_at: datetime
    expires_at: datetime
    certificate: str
    """The identity that it is bound to, such as `client/shell`."""
    is_current: bool


class Balance(Resource):
    """`available_minor` is what is posted, less what payments in flight hold and authorizations reserve."""

    account: str
    currency: str
    status: str = Field(description=_one_of(payment_pb2.AccountStatus.keys(), "ACCOUNT_STATUS_"))
    posted_minor: Minor
    held_minor: Minor
    reserved_minor: Minor
    available_minor: Minor


class Movement(Resource):
    """The change that a transaction made to an account, negative for a debit, and the balance after it."""

    payment: Payment
    change_minor: Minor
    balance_minor: Minor


class Statement(Resource):
    """One account from `start`, inclusive, to `end`, exclusive. Movements are oldest first."""

    account: str
    currency: str
    time_zone: str
    start: datetime
    end: datetime
    opening_minor: Minor
    closing_minor: Minor
    movements: list[Movement]
    iban: str
    """Empty if the account has none."""
    bic: str
    """Empty if the bank has none."""


class SessionList(Page[Session]):
    """All sessions of the calling user."""

    user: str
    role: Role


class BalanceList(Page[Balance]):
    """All balances, except those at `unavailable_banks`."""

    unavailable_banks: list[str]


class StatementList(Page[Statement]):
    """A statement for each account."""


class PaymentList(Page[PaymentDetails]):
    """Transactions, newest first. The last page has no cursor. With a filter, an earlier one can be empty."""


class EventList(Page[Event]):
    """Events, oldest first. Even an empty page has a cursor, with which to ask for later events."""


# -- requests -------------------------------------------------------------------

Amount = Annotated[
    str, Field(pattern="^[1-9][0-9]{0,14}$", description="In minor units: `25000` is ₹250.00.", examples=["25000"])
]
Currency = Annotated[str, Field(pattern="^[A-Za-z]{3}$", description="ISO 4217.", examples=["INR"])]
Memo = Annotated[str, Field(description="Up to 140 characters, on one line.", examples=["order 1042"])]


class SessionRequest(StrictModel):
    """A user's credentials."""

    user: str = Field(examples=["alice"])
    password: str = Field(examples=["alice123"], json_schema_extra={"format": "password"})
    new_password: str = Field("", json_schema_extra={"format": "password"})
    """Replaces the password, and ends other sessions and API keys. If no response arrives, try both passwords."""


class _Order(StrictModel):
    payer_account: str = Field(examples=["alice@ICICI"])
    payee_account: str = Field(examples=["bob@HDFC"])
    amount_minor: Amount
    currency: Currency
    memo: Memo = ""


class PaymentRequest(_Order):
    """A payment from an account of the caller. Accounts are written `user@BANK`."""

    end_to_end_id: str = ""
    """A reference that the payee also sees: up to 35 characters, on one line. It need not be unique."""
    creditor_reference: str = ""
    """The payee's reference from its invoice, such as RF18539007547034: up to 35 characters, on one line."""


class AuthorizationRequest(_Order):
    """A reservation in an account of the caller."""

    duration_seconds: int = Field(AUTHORIZATION_DEFAULT_S, ge=1, le=AUTHORIZATION_MAX_S)
    """How long the payee can capture it: up to 30 days."""


class VoidRequest(StrictModel):
    """The details of a void."""

    original_payer: str = ""
    """The user who paid. Required if several payers have used the original's id with the caller."""
    memo: Memo = ""


class CaptureRequest(VoidRequest):
    """Without `amount_minor`, all that was authorized. `currency`, if given, must be that of the original."""

    amount_minor: Amount = ""
    currency: Currency = ""


class RefundRequest(CaptureRequest):
    """Without `amount_minor`, all that has not been refunded. `currency`, if given, must be the original's."""

    original_id: str = Field(examples=["order-1042"])
    """The id or the idempotency key of a payment, capture or captured authorization whose payee is the caller."""


class UserQuery(BaseModel):
    """The base of queries. A misspelled parameter is an error, because it would silently select other data."""

    model_config = ConfigDict(extra="forbid", use_attribute_docstrings=True)

    user: str = ""
    """Whose data an auditor reads. Customers read their own."""


class PaymentQuery(UserQuery):
    """Selects one of the payments with an id."""

    payer: str = ""
    """The user who paid. A payee should set it, because different payers may use the same id."""


def _parse_time(text: str) -> datetime:
    """Unlike pydantic, take no number: it would read `2026` as seconds since 1970."""
    try:
        return datetime.fromisoformat(text.upper())
    except ValueError:
        raise ValueError("must be a time such as 2026-04-01T00:00:00Z, with any + written as %2B") from None


_Time = Annotated[AwareDatetime, BeforeValidator(_parse_time)]


class PaymentsQuery(UserQuery):
    """Selects a page of the payments that meet all conditions."""

    limit: int = Field(20, ge=1, le=500)
    cursor: str = ""
    """The `next_cursor` of the previous page. Repeat the conditions with it."""
    kind: list[str] | None = Field(None, examples=[["payment", "capture"]])
    """A `kind` of transaction. Repeat the parameter to select any of several."""
    outcome: Literal["committed", "declined"] | None = None
    counterparty: str | None = Field(None, min_length=1, examples=["bob"])
    """The other party: a user, or an account such as `bob@HDFC`."""
    end_to_end_id: str | None = Field(None, min_length=1)
    """The payer chooses it, so check the amount and the kind of what it finds."""
    decided_from: _Time | None = None
    """Inclusive, such as `2026-04-01T00:00:00Z`."""
    decided_before: _Time | None = None


class FeedQuery(UserQuery):
    """Selects a position in a feed."""

    cursor: str = ""
    """Empty for the beginning of the feed, `now` for its end, or the cursor of an event or a page."""


class EventsQuery(FeedQuery):
    """Selects a page of events."""

    limit: int = Field(100, ge=1, le=500)
    type: list[str] = Field([], examples=[["payment.committed"]])
    """Only events of this `type`. Repeat the parameter to select any of several."""


class BankQuery(UserQuery):
    """Selects accounts."""

    bank: str = ""
    """Only the account at this bank."""


class StatementsQuery(BankQuery):
    """Selects accounts and a period."""

    first_date: str = ""
    """Such as `2026-04-01`. Both dates are inclusive. Without them, the current month."""
    last_date: str = ""
    time_zone: str = ""
    """An IANA name, such as `Asia/Kolkata`. By default, the cluster's."""


class Camt053Query(StatementsQuery):
    """Also selects the version of the message."""

    version: Literal["02", "08"] = "02"
    """`02` for camt.053.001.02, which most programs read, or `08` for camt.053.001.08."""
