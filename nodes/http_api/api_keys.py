"""The routes for a customer's API keys. The docstrings of routes and models appear in the OpenAPI document."""

from datetime import datetime, timedelta
from typing import Annotated, Literal

from fastapi import APIRouter, Path
from pydantic import Field

from interbank import api_keys
from interbank.deadlines import deadlines
from interbank.v1 import api_key_pb2 as pb
from nodes.core.users.api_keys import LIFETIME_S_MAX
from nodes.http_api.caller import CurrentCaller
from nodes.http_api.openapi import API_KEY_ONLY, CONFLICT, SESSION_ONLY
from nodes.http_api.schemas import Amount, JsonRoute, Minor, Page, Resource, StrictModel, open_enum

router = APIRouter(prefix="/v1", tags=["API keys"], route_class=JsonRoute)

_KeyId = Annotated[str, Path(alias="id", description="The ID of the API key, which begins with `key_`.")]


class ApiKeyRequest(StrictModel):
    """The request body for creating an API key."""

    password: str = Field(examples=["alice123"], json_schema_extra={"format": "password"})
    """Your password, to confirm your identity. A wrong password results in a 403 response and counts as a failed
    login."""
    name: str = Field(examples=["web shop"])
    """A name that reminds you what the API key is for, from 1 to 64 characters long."""
    scopes: list[Literal["read", "requests", "refunds", "charge", "webhooks", "pay"]] = Field(min_length=1)
    """The permissions to grant to the API key. Choose at least one:

    - `read`: Read balances, transactions, statements, events, payment requests and mandates.
    - `requests`: Create, read and cancel payment requests.
    - `refunds`: Refund, capture and void.
    - `charge`: Charge, read and revoke mandates.
    - `webhooks`: Manage webhook endpoints, and list events.
    - `pay`: Make payments and authorizations and pay files, up to the key's daily limit.
    """
    daily_limit_minor: Amount = ""
    """The maximum total that the API key may pay and authorize in one calendar day, as a string of digits in minor
    units. Required if `scopes` includes `pay`, and not allowed otherwise."""
    expires_in: int | None = Field(None, ge=1, le=LIFETIME_S_MAX)
    """The lifetime of the API key in seconds, up to 3,650 days. If you omit it, the key does not expire."""


class ApiKey(Resource):
    """An API key, without its secret."""

    id: str
    """The ID of the API key, which begins with `key_`. The ID is not a secret, and cannot be used
    to authenticate."""
    name: str
    """The name that you gave the API key when you created it."""
    scopes: list[str]
    """The permissions that the API key has, such as `read` or `refunds`."""
    status: str = open_enum(pb.ApiKeyStatus)
    """The status of the API key. Only an `active` key works. A key becomes `invalidated` when your password, role
    or user status changes."""
    daily_limit_minor: Minor | None
    """The maximum total that the API key may pay and authorize in one calendar day, in minor units of `currency`.
    Null if the key does not have the `pay` scope."""
    currency: str
    """The currency of `daily_limit_minor`, as an ISO 4217 code such as `INR`."""
    created_at: datetime
    """The time at which the API key was created."""
    expires_at: datetime | None
    """The time at which the API key expires. Null if the key does not expire."""
    revoked_at: datetime | None
    """The time at which the API key was revoked. Null if the key has not been revoked."""
    last_used_at: datetime | None
    """The time at which the API key was last used, or null if no use is on record. After the gateway restarts,
    this time can be up to 15 minutes earlier than the actual last use."""


class ApiKeyWithSecret(ApiKey):
    """A newly created API key, including its secret. Store the secret now, because it is never shown again."""

    secret: str
    """The secret with which your program authenticates. Send it in the header `Authorization: Bearer SECRET`."""


class Merchant(Resource):
    """A user's registration as a merchant. Only an operator can change it."""

    name: str
    """The merchant's name, as payers see it at checkout."""
    origins: list[str]
    """The origins that the merchant may use in the `return_url` of a payment request, such as
    `https://shop.example`."""


class CurrentApiKey(ApiKey):
    """The API key that made the request, with details of the user who owns it."""

    user: str
    """The name of the user who owns the API key."""
    accounts: list[str]
    """The accounts of the user who owns the API key, each in the form `user@BANK`."""
    merchant: Merchant | None
    """The user's registration as a merchant. Null if the user is not a merchant, and therefore cannot create
    payment requests."""


class ApiKeyList(Page[ApiKey]):
    """Your active API keys and the keys that most recently stopped working, newest first, on a single page."""


@router.post(
    "/api_keys",
    status_code=201,
    responses=CONFLICT,
    openapi_extra=SESSION_ONLY,
    response_description="The API key was created. The response contains its secret.",
    summary="Create API key",
)
async def create_api_key(caller: CurrentCaller, body: ApiKeyRequest) -> ApiKeyWithSecret:
    """Create an API key, with which a program can call the API without a password or a client certificate.

    The response is the only place where the key's secret is shown. You can have up to 20 active keys.

    If you receive no response, the key may still have been created. List your keys, and revoke the key whose
    secret you did not receive.

    This operation requires a session. You cannot call it with an API key.
    """
    expires_in = timedelta(seconds=body.expires_in) if body.expires_in else None
    limit_minor = int(body.daily_limit_minor or 0)
    message = api_keys.creation_request(body.password, body.name, body.scopes, limit_minor, expires_in)
    new = await caller.call(message, deadlines.login_s)
    return ApiKeyWithSecret(**dict(_to_resource(new.api_key)), secret=new.secret)


@router.get(
    "/api_keys",
    openapi_extra=SESSION_ONLY,
    response_description="Your API keys, newest first.",
    summary="List API keys",
)
async def list_api_keys(caller: CurrentCaller) -> ApiKeyList:
    """List your API keys, without their secrets.

    The list includes keys that recently expired or were revoked or invalidated.

    This operation requires a session. You cannot call it with an API key.
    """
    message = pb.ListApiKeysRequest()
    found = await caller.call(message)
    return ApiKeyList.whole(map(_to_resource, found.api_keys))


@router.get(
    "/api_keys/current",
    openapi_extra=API_KEY_ONLY,
    response_description="The calling API key and details of its owner.",
    summary="Get current API key",
)
async def get_current_api_key(caller: CurrentCaller) -> CurrentApiKey:
    """Return the API key that makes this request, with its owner's accounts and merchant registration.

    A key with any scope can call this operation, so a shop can use it to check its settings before a customer
    tries to pay.
    """
    message = pb.GetCurrentApiKeyRequest()
    found = await caller.call(message)
    merchant = Merchant.model_validate(found.merchant) if found.HasField("merchant") else None
    key = dict(_to_resource(found.api_key))
    return CurrentApiKey(**key, user=found.user, accounts=[*found.accounts], merchant=merchant)


@router.post(
    "/api_keys/{id}/revoke",
    openapi_extra=SESSION_ONLY,
    response_description="The API key, which no longer works.",
    summary="Revoke API key",
)
async def revoke_api_key(caller: CurrentCaller, key_id: _KeyId) -> ApiKey:
    """Revoke an API key permanently.

    The key stops working immediately, its open event streams are closed, and the webhook endpoints that it created
    or changed are suspended. You can safely repeat this request.

    This operation requires a session. You cannot call it with an API key.
    """
    message = pb.RevokeApiKeyRequest(id=key_id)
    revoked = await caller.call(message)
    return _to_resource(revoked.api_key)


def _to_resource(key: pb.ApiKey) -> ApiKey:
    return ApiKey.model_validate(api_keys.ApiKey.from_proto(key))
