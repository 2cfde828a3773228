"""The routes for payment requests and mandates. Charges are payments, so their route is in `payments`."""

from datetime import UTC, datetime, timedelta
from typing import Annotated

from fastapi import APIRouter, Path, Query, Request, Response
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from interbank.arguments import errors_naming
from interbank.deadlines import deadlines
from interbank.v1 import checkout_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.http_api import schemas
from nodes.http_api.caller import CurrentCaller
from nodes.http_api.openapi import (
    APPROVAL,
    CANCELLATION,
    IDEMPOTENT,
    IDEMPOTENT_REQUEST,
    REPLAYED_HEADER,
    SESSION_ONLY,
)
from nodes.http_api.payments import IdOrKey, order_fields, submit, to_id
from nodes.http_server.problems import Problem

router = APIRouter(prefix="/v1", route_class=schemas.JsonRoute)

_MandateId = Annotated[str, Path(alias="id", description="The ID of the mandate.")]
_UserQuery = Annotated[schemas.UserQuery, Query()]


@router.post("/payment_requests", tags=["Payment requests"], **IDEMPOTENT_REQUEST)
async def create_payment_request(
    request: Request, response: Response, caller: CurrentCaller, body: schemas.NewPaymentRequest
) -> schemas.PaymentRequestResult:
    """Create a payment request, which asks a payer for a payment, a mandate, or both.

    Redirect the payer to the `url` in the response, where they can approve the request. Fulfil the order only once
    the request's status is `paid`. The `payment_request.paid` event notifies you when that happens.

    Only a user whom the operator has registered as a merchant can create payment requests. An API key needs the
    `requests` scope.
    """
    fields = order_fields(request, body, "request_id")
    fields["is_manual_capture"] = fields.pop("capture") == "manual"
    fields["expires_in"] = Duration(seconds=body.expires_in)
    fields["mandate"] = _terms_to_proto(body.mandate) if body.mandate else None
    created = await caller.call(pb.CreatePaymentRequestRequest(**fields), deadlines.attempt_s)
    result = schemas.PaymentRequestResult.from_proto(created.payment_request)
    if created.replayed:
        response.headers[REPLAYED_HEADER], result.replayed = "true", True
    return result


@router.get(
    "/payment_requests",
    tags=["Payment requests"],
    response_description="A page of the payment requests that match the filters.",
)
async def list_payment_requests(
    caller: CurrentCaller, query: Annotated[schemas.PaymentRequestsQuery, Query()]
) -> schemas.PaymentRequestList:
    """List the payment requests that you have created, newest first.

    An API key needs the `read` or `requests` scope.
    """
    message = pb.ListPaymentRequestsRequest(
        user=query.user,
        page_size=query.limit,
        page_token=query.cursor,
        status=pb.PaymentRequestStatus.Value(f"PAYMENT_REQUEST_STATUS_{query.status or 'unspecified'}".upper()),
        end_to_end_id=query.end_to_end_id or "",
    )
    page = await caller.call(message)
    data, cursor = [*map(schemas.PaymentRequestResource.from_proto, page.payment_requests)], page.next_page_token
    return schemas.PaymentRequestList(data=data, has_more=bool(cursor), next_cursor=cursor)


@router.get(
    "/payment_requests/{id:path}",
    tags=["Payment requests"],
    response_description="The payment request in its current state.",
)
async def get_payment_request(
    caller: CurrentCaller, key: IdOrKey, query: _UserQuery
) -> schemas.PaymentRequestResource:
    """Return the current state of a payment request that you created.

    An API key needs the `read` or `requests` scope.
    """
    message = pb.GetPaymentRequestRequest(request_id=to_id(key, "id"), user=query.user)
    with errors_naming(key):
        found = await caller.call(message)
    return schemas.PaymentRequestResource.from_proto(found.payment_request)


@router.post("/payment_requests/{id:path}/cancel", tags=["Payment requests"], **CANCELLATION)
async def cancel_payment_request(caller: CurrentCaller, key: IdOrKey) -> schemas.PaymentRequestResource:
    """Cancel an open payment request, so that it can no longer be paid.

    If the payer's approval is being processed, the cancellation waits for its outcome. If the request turns out to
    be paid, the response has status 409. You can safely repeat this request.

    An API key needs the `requests` scope.
    """
    message = pb.CancelPaymentRequestRequest(request_id=to_id(key, "id"))
    with errors_naming(key):
        result = await caller.call(message, deadlines.attempt_s)
    ended = schemas.PaymentRequestResource.from_proto(result.payment_request)
    if ended.status == "paid":  # A caller who checks only for a 2xx must not take it for unpaid.
        detail = "this request is paid, and cannot be cancelled; refund or void its payment, or revoke its mandate"
        raise Problem(409, "request_already_paid", detail, payment_request=ended.model_dump(mode="json"))
    return ended


@router.post("/payment_requests/{id:path}/capture", tags=["Payment requests"], **IDEMPOTENT)
async def capture_payment_request(
    request: Request,
    key: IdOrKey,
    body: schemas.CaptureRequest = schemas.CaptureRequest(),  # noqa: B008
) -> Response:
    """Collect the money that the payer has reserved for a payment request with `manual` capture.

    You can capture all or part of the amount, but only once. The rest is released to the payer.

    An API key needs the `refunds` scope.
    """
    message = payment_pb2.CaptureRequest(**order_fields(request, body), request_id=to_id(key, "id"))
    with errors_naming(key):
        return await submit(request, message)


@router.post("/payment_requests/{id:path}/void", tags=["Payment requests"], **IDEMPOTENT)
async def void_payment_request(
    request: Request,
    key: IdOrKey,
    body: schemas.VoidRequest = schemas.VoidRequest(),  # noqa: B008
) -> Response:
    """Release the money that the payer has reserved for a payment request with `manual` capture.

    No money moves, and you can no longer capture the request.

    An API key needs the `refunds` scope.
    """
    message = payment_pb2.VoidRequest(**order_fields(request, body), request_id=to_id(key, "id"))
    with errors_naming(key):
        return await submit(request, message)


@router.post(
    "/checkout/lookup",
    tags=["Checkout"],
    openapi_extra=SESSION_ONLY,
    response_description="The payment request, as the payer sees it.",
)
async def look_up_checkout(caller: CurrentCaller, body: schemas.CheckoutRequest) -> schemas.Checkout:
    """Show the payer what a payment link asks for, without approving it.

    This operation changes nothing. It uses POST only to keep the secret link out of access logs.

    This operation requires the payer's session. You cannot call it with an API key.
    """
    message = pb.GetOwnCheckoutRequest(link=body.url)
    view = await caller.call(message)
    return schemas.Checkout.from_proto(view)


@router.post("/checkout/approve", tags=["Checkout"], **APPROVAL)
async def approve_checkout(request: Request, body: schemas.ApprovalRequest) -> Response:
    """Approve a payment request as its payer.

    The approval pays the requested amount, or reserves it if the request has `manual` capture. It also grants any
    mandate that the request asks for. A request can be paid only once, and a declined approval leaves it open.

    This operation requires the payer's session. You cannot call it with an API key.
    """
    fields = order_fields(request, body)
    fields["known_periods"] = map(_period_to_proto, body.known_periods)
    message = pb.ApproveRequest(link=fields.pop("url"), **fields)
    return await submit(request, message)


@router.get("/mandates", tags=["Mandates"], response_description="A page of your mandates.")
async def list_mandates(
    caller: CurrentCaller, query: Annotated[schemas.PageQuery, Query()]
) -> schemas.MandateList:
    """List the mandates that you have granted as a payer or received as a merchant, newest first.

    An API key needs the `read` or `charge` scope.
    """
    message = pb.ListMandatesRequest(user=query.user, page_size=query.limit, page_token=query.cursor)
    page = await caller.call(message)
    data = [*map(schemas.MandateDetails.from_proto, page.mandates)]
    return schemas.MandateList(data=data, has_more=bool(page.next_page_token), next_cursor=page.next_page_token)


@router.get("/mandates/{id}", tags=["Mandates"], response_description="The mandate in its current state.")
async def get_mandate(caller: CurrentCaller, mandate_id: _MandateId, query: _UserQuery) -> schemas.MandateDetails:
    """Return a mandate, with the amount that has been charged in its current period.

    You must be the mandate's payer or its merchant.

    An API key needs the `read` or `charge` scope.
    """
    message = pb.GetMandateRequest(mandate_id=mandate_id, user=query.user)
    found = await caller.call(message)
    return schemas.MandateDetails.from_proto(found.mandate)


@router.post(
    "/mandates/{id}/revoke", tags=["Mandates"], response_description="The mandate, which can no longer be charged."
)
async def revoke_mandate(caller: CurrentCaller, mandate_id: _MandateId) -> schemas.MandateDetails:
    """Revoke a mandate permanently.

    Either the payer or the merchant can revoke it. Once you receive the response, no further charge can succeed,
    and charges that were still being processed are declined. You can safely repeat this request.

    An API key needs the `charge` scope.
    """
    message = pb.RevokeMandateRequest(mandate_id=mandate_id)
    ended = await caller.call(message, deadlines.attempt_s)
    return schemas.MandateDetails.from_proto(ended.mandate)


def _period_to_proto(period: str) -> pb.Period.ValueType:
    return pb.Period.Value(f"PERIOD_{period.upper()}")


def _terms_to_proto(terms: schemas.NewMandateTerms) -> pb.MandateTerms:
    message = pb.MandateTerms(
        per_charge_minor=int(terms.per_charge_minor),
        per_period_minor=int(terms.per_period_minor),
        period=_period_to_proto(terms.period),
    )
    if terms.ends_at:  # `Timestamp.FromDatetime` overflows at the ends of the calendar
        seconds, rest = divmod(terms.ends_at - datetime.fromtimestamp(0, UTC), timedelta(seconds=1))
        message.ends_at.CopyFrom(Timestamp(seconds=seconds, nanos=rest.microseconds * 1000))
    return message
