"""A customer's webhook endpoints and deliveries. The HTTP API has them, and is called with the user's token."""

from contextlib import suppress
from typing import Annotated, Any

import httpx
from fastapi import APIRouter, Path, Request, Response

from interbank import Unavailable
from nodes.http_server.problems import Problem
from orchestrator.ops.api_client import request_api
from orchestrator.portal.pages import load_page, page
from orchestrator.portal.sessions import CurrentSession, Session
from orchestrator.portal.state import Console, CurrentConsole

_EndpointId = Annotated[str, Path(pattern="^[0-9A-Za-z_-]{1,64}$")]

router = APIRouter(prefix="/account/webhooks")


@router.get("")
async def list_endpoints(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show the endpoints, on the page that loads `list_attempts`."""
    endpoints = None
    with suppress(Unavailable):
        endpoints = (await _call_api(console, session, "GET", "webhook_endpoints")).json()["data"]
    return page(request, "account_webhooks.html.j2", user="", endpoints=endpoints)


@router.get("/attempts")
async def list_attempts(
    request: Request, console: CurrentConsole, session: CurrentSession, payment_id: str = ""
) -> Response:
    """Show the newest attempts to deliver the user's events, or those of one payment."""
    attempts, query = None, {"payment_id": payment_id}
    with suppress(Unavailable):
        attempts = (await _call_api(console, session, "GET", "webhook_attempts", params=query)).json()["data"]
    return page(request, "account_attempts.html.j2", attempts=attempts)


@router.post("/{endpoint_id}/enable")
async def enable_endpoint(console: CurrentConsole, session: CurrentSession, endpoint_id: _EndpointId) -> Response:
    """Confirm an endpoint that is suspended or disabled."""
    await _call_api(console, session, "PATCH", f"webhook_endpoints/{endpoint_id}", json={"enabled": True})
    return load_page(router.prefix)


@router.post("/{endpoint_id}/delete")
async def delete_endpoint(console: CurrentConsole, session: CurrentSession, endpoint_id: _EndpointId) -> Response:
    """Delete an endpoint with its pending deliveries."""
    await _call_api(console, session, "DELETE", f"webhook_endpoints/{endpoint_id}")
    return load_page(router.prefix)


async def _call_api(console: Console, session: Session, method: str, path: str, **options: Any) -> httpx.Response:
    """Return a successful response. Raises `Unavailable`, or the `Problem` with which the API has refused."""
    options["headers"] = session.metadata
    try:
        async with request_api(console.config, console.server.tls, method, f"/v1/{path}", **options) as response:
            await response.aread()
    except Unavailable:  # its message has internal addresses
        raise Unavailable("the HTTP API is unavailable; try again later") from None
    if response.is_client_error:
        raise Problem(response.status_code, response.json()["code"], response.json()["detail"])
    return response
