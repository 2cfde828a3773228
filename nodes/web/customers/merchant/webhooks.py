"""The screen for a customer's webhook endpoints and deliveries.

The HTTP API stores this data, so the screen calls the API with the user's token.

Anyone who knows an endpoint's secret can forge events for the merchant's shop, and an endpoint outlasts the
session that created it. A request that reveals a secret therefore requires the user's password or passkey, so that
a stolen cookie is not enough.
"""

from contextlib import suppress
from typing import Annotated, Any

import httpx
from fastapi import APIRouter, Form, Path, Query, Request, Response
from pydantic import BaseModel, SecretStr

from interbank import Unavailable
from interbank.enums import EVENT_TYPES
from interbank.v1 import webhook_pb2
from nodes.http_server.api_client import request_api
from nodes.http_server.problems import Problem
from nodes.web.base.forms import errors_in_form
from nodes.web.base.i18n import _
from nodes.web.base.pages import load_page, page, receipt, toast
from nodes.web.base.problems import localize
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole

_Id = Annotated[str, Path(pattern="^[0-9A-Za-z_-]{1,64}$")]

router = APIRouter(
    prefix="/account/webhooks", dependencies=[requires_role_for(webhook_pb2.ConfirmEndpointChangeRequest)]
)


# -- endpoints ------------------------------------------------------------------


@router.get("")
async def list_endpoints(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show the webhook endpoints and the form for adding one. The page loads `list_attempts` separately."""
    endpoints = None
    with suppress(Unavailable):
        endpoints = await _list(console, session, "webhook_endpoints")
    return page(request, "account_webhooks.html.j2", user="", endpoints=endpoints, event_types=sorted(EVENT_TYPES))


class _NewEndpoint(BaseModel):
    """The fields of the form. Without an ``event_type``, the endpoint receives all events."""

    url: str = ""
    description: str = ""
    event_type: list[str] = []
    password: SecretStr = SecretStr("")


@router.post("")
async def create_endpoint(
    request: Request, console: CurrentConsole, session: CurrentSession, form: Annotated[_NewEndpoint, Form()]
) -> Response:
    """Register an endpoint, and show its secret."""
    body = {"url": form.url, "description": form.description, "event_types": form.event_type}
    return await _reveal_secret(request, console, session, form.password, "webhook_endpoints", body)


@router.post("/{endpoint_id}/rotate")
async def rotate_secret(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    endpoint_id: _Id,
    password: Annotated[SecretStr, Form()] = SecretStr(""),  # noqa: B008 - it is immutable
) -> Response:
    """Replace an endpoint's secret, and show the new one."""
    path = f"webhook_endpoints/{endpoint_id}/rotate_secret"
    return await _reveal_secret(request, console, session, password, path, None)


async def _reveal_secret(
    request: Request, console: Console, session: Session, password: SecretStr, path: str, new: object
) -> Response:
    """Create the endpoint ``new``, or rotate a secret if ``new`` is None, and show the secret.

    After an error, only the form's message is replaced.
    """
    confirmation = webhook_pb2.ConfirmEndpointChangeRequest(
        change=f"{path} {new}", password=password.get_secret_value()
    )
    context: dict[str, Any] = {"is_new": new is not None}
    with errors_in_form(request, "account_webhook_answer.html.j2", shows_denial=True, is_unknown=False, **context):
        await session.call(console, confirmation)
    try:
        # A second rotation would end the secret that the shop still uses.
        response = await _call_api(console, session, "POST", path, json=new, is_repeatable=False)
    except (Unavailable, Problem) as error:
        problem = localize(error)
        context["is_unknown"] = isinstance(error, Unavailable)
        return page(request, "account_webhook_answer.html.j2", problem.status, problem=problem, **context)
    return receipt(request, "account_webhook_secret.html.j2", endpoint=response.json(), **context)


@router.post("/{endpoint_id}/enable")
async def enable_endpoint(console: CurrentConsole, session: CurrentSession, endpoint_id: _Id) -> Response:
    """Enable a webhook endpoint that is suspended or disabled."""
    await _call_api(console, session, "PATCH", f"webhook_endpoints/{endpoint_id}", json={"enabled": True})
    return load_page(router.prefix)


@router.post("/{endpoint_id}/delete")
async def delete_endpoint(console: CurrentConsole, session: CurrentSession, endpoint_id: _Id) -> Response:
    """Delete an endpoint with its pending deliveries."""
    await _call_api(console, session, "DELETE", f"webhook_endpoints/{endpoint_id}")
    return load_page(router.prefix)


# -- deliveries -----------------------------------------------------------------


@router.get("/attempts")
async def list_attempts(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    about: Annotated[list[str] | None, Query(max_length=2)] = None,
) -> Response:
    """Show the newest attempts to deliver the user's events.

    If ``about`` contains the transaction IDs of a payment and its request, only the attempts for those are shown.
    """
    try:
        attempts = [
            attempt
            for transaction_id in about or [""]
            for attempt in await _list(console, session, "webhook_attempts", payment_id=transaction_id)
        ]
        endpoints = await _list(console, session, "webhook_endpoints") if attempts else []
    except Unavailable:
        return page(request, "account_attempts.html.j2", attempts=None, about=about)
    attempts.sort(key=lambda attempt: attempt["id"], reverse=True)
    by_id = {endpoint["id"]: endpoint for endpoint in endpoints}
    return page(request, "account_attempts.html.j2", attempts=attempts, endpoints=by_id, about=about)


@router.post("/{endpoint_id}/test")
async def send_test_event(
    request: Request, console: CurrentConsole, session: CurrentSession, endpoint_id: _Id
) -> Response:
    """Queue an event of the type ``webhook.test``."""
    await _call_api(console, session, "POST", f"webhook_endpoints/{endpoint_id}/test")
    return _announce_delivery(
        request, _("A test event is being sent. Its result appears under Webhook deliveries.")
    )


@router.post("/{endpoint_id}/deliveries/{event_id}/resend")
async def resend_event(
    request: Request, console: CurrentConsole, session: CurrentSession, endpoint_id: _Id, event_id: _Id
) -> Response:
    """Send an event again, with the same event ID."""
    await _call_api(console, session, "POST", f"webhook_endpoints/{endpoint_id}/deliveries/{event_id}/retry")
    return _announce_delivery(request, _("The event is being sent again, with the same ID."))


def _announce_delivery(request: Request, text: str) -> Response:
    response = toast(request, text)
    response.headers["HX-Trigger"] = "delivery-queued"  # The list of attempts reloads soon afterwards.
    return response


# -- the HTTP API ---------------------------------------------------------------


async def _list(console: Console, session: Session, path: str, **query: str) -> list[dict[str, Any]]:
    return list((await _call_api(console, session, "GET", path, params=query)).json()["data"])


async def _call_api(console: Console, session: Session, method: str, path: str, **options: Any) -> httpx.Response:
    """Return a successful response. Raises `Unavailable`, or the `Problem` with which the API has refused."""
    options["headers"] = session.metadata
    try:
        async with request_api(
            console.config.api, console.server.tls, method, f"/v1/{path}", **options
        ) as response:
            await response.aread()
    except Unavailable as error:  # its message has internal addresses
        console.server.log.warning("api_unavailable", cause=error.message)
        raise Unavailable("the HTTP API is unavailable; try again later") from None
    if response.is_client_error:
        refusal = response.json()
        violations = [(error["field"], error["message"]) for error in refusal.get("errors", [])]
        raise Problem(response.status_code, refusal["code"], refusal["detail"], violations)
    return response
