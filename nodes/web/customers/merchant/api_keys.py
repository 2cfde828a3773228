"""The screen on which a customer manages their API keys."""

from datetime import timedelta
from typing import Annotated

from fastapi import APIRouter, Form, Request, Response
from pydantic import BaseModel, Field, SecretStr

from interbank import ApiKey, NewApiKey
from interbank.api_keys import creation_request
from interbank.v1 import api_key_pb2 as pb
from nodes.web.base.amounts import read_amount
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page, page, receipt
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import CurrentConsole

router = APIRouter(prefix="/account/api-keys")


@router.get("")
async def list_keys(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show the customer's API keys, and the form for creating a key."""
    listed = await session.call(console, pb.ListApiKeysRequest())
    return page(request, "api_keys.html.j2", keys=[*map(ApiKey.from_proto, listed.api_keys)])


class _NewKey(BaseModel):
    """The fields of the form for a new API key. If ``days`` is 0, the key does not expire."""

    name: str = ""
    scope: list[str] = []
    daily_limit: str = ""
    days: int = Field(0, ge=0, le=3650)
    password: SecretStr = SecretStr("")

    def to_request(self, currency: str) -> pb.CreateApiKeyRequest:
        """Return the gateway's request. Raises `InvalidArgument`."""
        limit_minor = read_amount(self.daily_limit, currency, "daily_limit") if self.daily_limit else None
        expires_in = timedelta(days=self.days) if self.days else None
        return creation_request(self.password.get_secret_value(), self.name, self.scope, limit_minor, expires_in)


@router.post("", dependencies=[requires_role_for(pb.CreateApiKeyRequest)])
async def create_key(
    request: Request, console: CurrentConsole, session: CurrentSession, form: Annotated[_NewKey, Form()]
) -> Response:
    """Create an API key, and replace the form with its secret, which is shown only in this response.

    After an error, only the form's message is replaced.
    """
    with errors_in_form(request, "api_keys_answer.html.j2", shows_denial=True):
        order = form.to_request(console.config.currency)
        created = await session.call(console, order)
    return receipt(request, "api_keys_created.html.j2", new=NewApiKey.from_proto(created))


@router.post("/{key_id}/revoke")
async def revoke_key(console: CurrentConsole, session: CurrentSession, key_id: str) -> Response:
    """Revoke one of the customer's keys."""
    await session.call(console, pb.RevokeApiKeyRequest(id=key_id))
    return load_page(router.prefix)
