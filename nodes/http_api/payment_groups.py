"""The routes that pay and retrieve payment groups."""

import re
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Annotated, Any

from fastapi import APIRouter, Path, Query, Request, Response

from interbank.connection import REQUEST_BYTES_MAX
from interbank.deadlines import deadlines
from interbank.declines import describe_reason
from interbank.errors import Rejected
from interbank.groups import GroupResult, GroupView, group_lookup_request, refusing_mistyped_group_id
from interbank.v1 import payment_group_pb2 as pb
from nodes.http_api import schemas
from nodes.http_api.caller import Caller, CurrentCaller
from nodes.http_api.group_schemas import PaymentGroup, PaymentGroupOrder, PaymentGroupResult
from nodes.http_api.openapi import IDEMPOTENT_GROUP, KEY_HEADER, REPLAYED_HEADER
from nodes.http_api.payments import order_fields
from nodes.http_server.problems import Problem

_ID_OR_KEY = "The `id` of the payment group, or the idempotency key with which you sent it."
_LEG = re.compile(r"\blegs\[(\d+)\]")
_KEY_FIELD = re.compile(r"^(idempotency_key|group_id)(?=:|$)")


class _GroupRoute(schemas.JsonRoute):
    """A route whose body may be as large as a message to the gateway."""

    def get_route_handler(self) -> Callable[[Request], Coroutine[Any, Any, Response]]:
        handle = super().get_route_handler()

        async def allow_and_handle(request: Request) -> Response:
            request.state.body_bytes_max = REQUEST_BYTES_MAX
            return await handle(request)

        return allow_and_handle


router = APIRouter(prefix="/v1", route_class=_GroupRoute, tags=["Payment groups"])


@router.post("/payment_groups", **IDEMPOTENT_GROUP)
async def create_payment_group(request: Request, body: PaymentGroupOrder) -> Response:
    """Make 2 to 100 payments from one of your accounts, so that either all of them are committed or none is.

    The payees can be at any banks. The response arrives once the group has been committed or declined. The money
    moves at most once for each idempotency key, so you can safely repeat the request with the same key.

    Your limit for one payment applies to the total, and the body can be up to 128 KiB.

    An API key needs the `pay` scope. A user who has a passkey must use an API key.
    """
    fields = order_fields(request, body)
    message = pb.PayGroupRequest(
        idempotency_key=fields.get("idempotency_key") or fields["payment_id"],
        payer_account=body.payer_account,
        currency=body.currency,
        legs=[leg | {"amount_minor": int(leg["amount_minor"])} for leg in fields["legs"]],
    )
    with _errors_with_http_names(KEY_HEADER):
        result = GroupResult.from_response(await Caller(request).call(message, deadlines.attempt_s))
    group = PaymentGroupResult.model_validate(result)
    headers = {REPLAYED_HEADER: "true"} if result.replayed else None
    if result.outcome == "committed":
        return Response(group.model_dump_json(), HTTPStatus.CREATED, headers, "application/json")
    index, declined = result.failed_leg or 0, group.model_dump(mode="json")
    detail = f"the payment group was declined because of legs.{index}: {describe_reason(result.reason)}"
    failed = declined["legs"][index] | {"replayed": result.replayed}
    raise Problem(402, "declined", detail, headers=headers, payment=failed, payment_group=declined)


@router.get("/payment_groups/{id:path}", response_description="The payment group, with all of its legs.")
async def get_payment_group(
    caller: CurrentCaller,
    key: Annotated[str, Path(alias="id", description=_ID_OR_KEY, examples=["payroll-2027-01"])],
    query: Annotated[schemas.UserQuery, Query()],
) -> PaymentGroup:
    """Return a payment group that you have sent.

    If you are checking on a request that received no response, a 404 is final only five minutes after your last
    attempt, because the request may still arrive.

    An API key needs the `read` scope.
    """
    with _errors_with_http_names("id"), refusing_mistyped_group_id(key):
        found = await caller.call(group_lookup_request(key, query.user))
    return PaymentGroup.model_validate(GroupView.from_proto(found.group))


@contextmanager
def _errors_with_http_names(key_field: str) -> Iterator[None]:
    """Write ``legs[1].memo`` with dots, as the API's own validation does, and call the key ``key_field``."""

    def rename(text: str) -> str:
        return _KEY_FIELD.sub(key_field, _LEG.sub(r"legs.\1", text))

    try:
        yield
    except Rejected as error:
        error.message = rename(error.message)
        error.violations = [(rename(field), rename(problem)) for field, problem in error.violations]
        raise
