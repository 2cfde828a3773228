"""A customer's webhook endpoints and deliveries. The HTTP API has them, and is called with the user's token."""

import ssl
from contextlib import suppress
from typing import Annotated, Any

import httpx
from fastapi import APIRouter, Path, Request, Response

from interbank import Unavailable
from interbank.connection import CALL_TIMEOUT_S
from interbank.names import Identity, PeerKind
from nodes.http_server.problems import Problem
from orchestrator.console.pages import load_page, page
from orchestrator.console.sessions import CurrentSession, Session
from orchestrator.console.state import Console, CurrentConsole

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
    if api := console.config.api:
        tls = console.server.tls
        context = ssl.create_default_context(cadata=tls.ca_pem.decode())
        context.load_cert_chain(tls.files.certificate, tls.files.key)
        # Other nodes' certificates may be valid for the same host, but only the API's has this name.
        extensions = {"sni_hostname": Identity(tls.identity.cluster, PeerKind.API).tls_name}
        with suppress(httpx.HTTPError):
            async with httpx.AsyncClient(verify=context, trust_env=False, timeout=CALL_TIMEOUT_S) as client:
                url = f"https://{api.address}/v1/{path}"
                response = await client.request(
                    method, url, headers=session.metadata, extensions=extensions, **options
                )
            if response.is_client_error:
                raise Problem(response.status_code, response.json()["code"], response.json()["detail"])
            return response.raise_for_status()
    raise Unavailable("the HTTP API is unavailable; try again later")
