"""The routes that move or reserve money, and the routes that retrieve transactions."""

import re
from collections.abc import Callable
from http import HTTPStatus
from typing import Annotated, Any, Protocol, cast

from fastapi import APIRouter, Path, Query, Request, Response
from google.protobuf.duration_pb2 import Duration

from interbank.arguments import errors_naming
from interbank.deadlines import deadlines
from interbank.declines import describe_reason
from interbank.enums import require_known_outcome
from interbank.names import id_from_name, is_key_text, normalize_account, payment_id_from_key, split_name
from interbank.request_builders import PaymentFilter, filter_to_proto
from interbank.v1 import checkout_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.http_api import schemas
from nodes.http_api.caller import Caller, CurrentCaller
from nodes.http_api.forwarding import PaymentForwarder
from nodes.http_api.openapi import IDEMPOTENT, KEY_HEADER, REPLAYED_HEADER
from nodes.http_server.problems import Problem, invalid_request
from nodes.rpc.calls import UnaryRequest

router = APIRouter(prefix="/v1", route_class=schemas.JsonRoute)

_ID_OR_KEY = (
    "The `transaction_id` of the transaction or payment request, or the idempotency key with which you created it."
    " Its `id` (a UUID) finds only what you created, unless you also specify the payer."
)
IdOrKey = Annotated[str, Path(alias="id", description=_ID_OR_KEY, examples=["order-1042"])]
_QUOTED = re.compile(r'"((?:[^"\\]|\\["\\])*)"')
"""Matches a quoted string (RFC 9651), the form that the IETF draft specifies for an idempotency key."""


# The hot path does without FastAPI's dependencies and header parameters, which are slow.
@router.post("/payments", tags=["Payments"], **IDEMPOTENT)
async def create_payment(request: Request, body: schemas.PaymentOrCharge) -> Response:
    """Send money from one of your accounts, or charge a mandate.

    To send money, pass `payer_account` and `payee_account`. To charge a mandate as its merchant, pass `mandate`
    instead.

    The response arrives once the payment has been committed or declined. The money moves at most once for each
    idempotency key, so you can safely repeat the request with the same key.

    An API key needs the `pay` scope to send money, or the `charge` scope to charge a mandate.
    """
    if isinstance(body, schemas.ChargeRequest):
        fields = order_fields(request, body)
        charge = checkout_pb2.ChargeRequest(mandate_id=fields.pop("mandate"), **fields)
        return await submit(request, charge)
    caller, message = Caller(request), pb.PayRequest(**order_fields(request, body))
    forwarder: PaymentForwarder = request.app.state.forwarder
    result = await forwarder.pay(message, caller)
    payer, payee = normalize_account(body.payer_account), normalize_account(body.payee_account)
    is_own = payer.partition("@")[0] == payee.partition("@")[0]
    # The gateway has recorded exactly this request, so a second call need not fetch it.
    payment = pb.Payment(
        transaction_id=result.transaction_id,
        payment_id=message.payment_id,
        kind=pb.TRANSACTION_KIND_PAYMENT,
        payer_account=payer,
        payee_account=payee,
        amount_minor=message.amount_minor,
        currency=message.currency,
        memo=message.memo,
        end_to_end_id=message.end_to_end_id,
        creditor_reference=message.creditor_reference,
        metadata=body.metadata or None,
        idempotency_key=message.idempotency_key,
        direction=pb.DIRECTION_BETWEEN_OWN_ACCOUNTS if is_own else pb.DIRECTION_OUTGOING,
        outcome=result.outcome,
        reason=result.reason,
        created_at=result.created_at,
        decided_at=result.decided_at,
    )
    return _respond(payment, is_replayed=result.replayed)


@router.get(
    "/payments", tags=["Payments"], response_description="A page of the transactions that match the filters."
)
async def list_payments(
    caller: CurrentCaller, query: Annotated[schemas.PaymentsQuery, Query()]
) -> schemas.PaymentList:
    """List your transactions of every kind, newest first.

    The list includes refunds, authorizations and captures as well as payments. It omits transactions that are
    still being processed. If you send several filters, a transaction must match all of them.

    An API key needs the `read` scope.
    """
    where = filter_to_proto(cast(PaymentFilter, query.model_dump(exclude={"user", "limit", "cursor"})))
    message = pb.ListPaymentsRequest(user=query.user, page_size=query.limit, page_token=query.cursor, filter=where)
    with errors_naming(query.request_id, "request_id"):
        page = await caller.call(message)
    data = [*map(schemas.PaymentDetails.from_proto, page.payments)]
    return schemas.PaymentList(data=data, has_more=bool(page.next_page_token), next_cursor=page.next_page_token)


@router.get(
    "/payments/{id:path}",
    tags=["Payments"],
    response_description="The transaction, with any refunds, capture, void or expiry applied to it.",
)
async def get_payment(
    caller: CurrentCaller, key: IdOrKey, query: Annotated[schemas.PaymentQuery, Query()]
) -> schemas.PaymentDetails:
    """Return one transaction of any kind, such as a payment, refund or authorization.

    If you are checking on a request that received no response, a 404 does not yet prove that it failed, because
    the request may still arrive. The 404 is final only five minutes after your last attempt to create the
    transaction.

    An API key needs the `read` scope.
    """
    found_id, own_key = _parse(split_name, key, "id")
    message = pb.GetPaymentRequest(payment_id=found_id, idempotency_key=own_key, **query.model_dump())
    found = await caller.call(message)
    return schemas.PaymentDetails.from_proto(found.payment)


@router.post("/refunds", tags=["Refunds"], **IDEMPOTENT)
async def create_refund(request: Request, body: schemas.RefundRequest) -> Response:
    """Return all or part of a payment or capture to its payer.

    Only the payee can refund a transaction. You can refund it several times, until the refunds add up to the
    original amount.

    An API key needs the `refunds` scope.
    """
    fields = order_fields(request, body)
    if bool(body.original_id) == bool(body.request_id):
        raise invalid_request(("original_id", "is required, unless you send request_id instead"))
    if body.request_id:
        fields["request_id"] = to_id(body.request_id, "request_id")
    else:
        fields |= _original_fields(body.original_id, "original_id")
    with errors_naming(body.request_id or body.original_id, "request_id" if body.request_id else "original_id"):
        return await submit(request, pb.RefundRequest(**fields))


@router.post("/authorizations", tags=["Authorizations"], **IDEMPOTENT)
async def create_authorization(request: Request, body: schemas.AuthorizationRequest) -> Response:
    """Reserve money in one of your accounts for a payee.

    No money moves until the payee captures the authorization. If the payee voids it or lets it expire, the money
    is released.

    An API key needs the `pay` scope.
    """
    fields = order_fields(request, body)
    duration = Duration(seconds=fields.pop("duration_seconds"))
    return await submit(request, pb.AuthorizeRequest(**fields, duration=duration))


@router.post("/authorizations/{id:path}/capture", tags=["Authorizations"], **IDEMPOTENT)
async def capture_authorization(
    request: Request,
    key: IdOrKey,
    body: schemas.CaptureRequest = schemas.CaptureRequest(),  # noqa: B008
) -> Response:
    """Collect the money that an authorization has reserved for you.

    Only the payee can capture an authorization. You can capture all or part of the amount, but only once. The rest
    is released to the payer.

    An API key needs the `refunds` scope.
    """
    message = pb.CaptureRequest(**order_fields(request, body), **_original_fields(key, "id"))
    return await submit(request, message)


@router.post("/authorizations/{id:path}/void", tags=["Authorizations"], **IDEMPOTENT)
async def void_authorization(
    request: Request,
    key: IdOrKey,
    body: schemas.VoidRequest = schemas.VoidRequest(),  # noqa: B008
) -> Response:
    """Cancel an authorization, and release the reserved money to the payer.

    Only the payee can void an authorization.

    An API key needs the `refunds` scope.
    """
    return await submit(
        request,
        pb.VoidRequest(**order_fields(request, body), **_original_fields(key, "id")),
    )


def idempotency_key(request: Request) -> str:
    """Return the value of the ``Idempotency-Key`` header, without any quotes.

    Raises `Problem` if the header is missing, repeated or not UTF-8.
    """
    keys = request.headers.getlist(KEY_HEADER)
    if len(keys) != 1:
        raise invalid_request(
            (KEY_HEADER, "send this header exactly once, with a UUID or text such as order-1042")
        )
    try:
        key = keys[0].encode("latin-1").decode()
    except UnicodeError:
        raise invalid_request((KEY_HEADER, "must be UTF-8")) from None
    return re.sub(r"\\(.)", r"\1", quoted[1]) if (quoted := _QUOTED.fullmatch(key)) else key


def order_fields(request: Request, body: schemas.StrictModel, id_field: str = "payment_id") -> dict[str, Any]:
    """Return the fields for a gRPC request that creates a transaction.

    They are the fields of ``body``, the idempotency key from the header, and the UUID that is derived from the
    key, under the name ``id_field``.
    """
    fields, key = body.model_dump(), idempotency_key(request)
    fields[id_field] = _parse(payment_id_from_key, key, KEY_HEADER)
    # Any text is a key, even one that the gateway would not store.
    if key != fields[id_field] and is_key_text(key):
        fields["idempotency_key"] = key
    if "amount_minor" in fields:
        fields["amount_minor"] = int(fields["amount_minor"]) if fields["amount_minor"] else None
        fields["currency"] = fields["currency"].upper()
    return fields


def to_id(name: str, field: str) -> str:
    """Return the ID with which the gateway looks up one of the caller's payment requests.

    ``name`` is the request's transaction ID, UUID or idempotency key. Raises a `Problem` about ``field`` if it is
    invalid.
    """
    return _parse(id_from_name, name, field)


def _original_fields(name: str, field: str) -> dict[str, Any]:
    found_id, own_key = _parse(split_name, name, field)
    return {"original_id": found_id, "original_idempotency_key": own_key}


def _parse[Parsed](parse: Callable[[str], Parsed], text: str, field: str) -> Parsed:
    try:
        return parse(text)
    except ValueError as error:
        raise invalid_request((field, str(error))) from None


class _Submitted(Protocol):
    """The response of an RPC that creates a transaction."""

    replayed: bool

    @property
    def payment(self) -> pb.Payment: ...


async def submit(request: Request, message: UnaryRequest[_Submitted]) -> Response:
    """Call an RPC that creates a transaction, and return the transaction as a 201 response.

    Raises `Problem` with status 402 if the transaction was declined.
    """
    result = await Caller(request).call(message, deadlines.attempt_s)
    return _respond(result.payment, is_replayed=result.replayed)


def _respond(recorded: pb.Payment, *, is_replayed: bool) -> Response:
    require_known_outcome(recorded.outcome)
    payment = schemas.TransactionResult.from_proto(recorded)
    payment.replayed = is_replayed
    headers = {REPLAYED_HEADER: "true"} if is_replayed else None
    if payment.outcome != "committed":
        detail = f"the {payment.kind} was declined: {describe_reason(payment.reason or '')}"
        raise Problem(402, "declined", detail, headers=headers, payment=payment.model_dump(mode="json"))
    return Response(payment.model_dump_json(), HTTPStatus.CREATED, headers, "application/json")
