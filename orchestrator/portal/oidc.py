"""Logging in at an OpenID provider, from the login page or the approval page.

The gateway is the provider's client (`nodes.gateway.auth.oidc`), so the console sees no ID token and no secret. It
sends the browser to the provider, and passes on what the browser brings back. Meanwhile a cookie has the login's
ticket and the page to return to. It is SameSite=Lax, because the browser returns from another site.
"""

import re
from typing import Annotated
from urllib.parse import quote, unquote, urlencode

from fastapi import APIRouter, Path, Request, Response

from interbank import ClientError, NotFound, Rejected, Unauthenticated
from interbank.deadlines import deadlines
from interbank.v1 import oidc_pb2 as pb
from nodes.core.providers import STAFF, TICKET_LIFETIME_S
from nodes.http_server.problems import to_problem
from nodes.rpc.context import FORWARDED_FOR_KEY
from orchestrator.portal import approval
from orchestrator.portal.cookies import APPROVAL_PATH
from orchestrator.portal.pages import page, redirect
from orchestrator.portal.sessions import adopt_session, local_target, login_page, source_address
from orchestrator.portal.state import Console, CurrentConsole

_Provider = Annotated[str, Path(pattern="^[A-Za-z0-9-]{1,32}$")]
_COOKIE = "login"
_PROVIDER_ALLOWANCE_S = 15.0
"""Longer than the gateway waits for a provider, so that the page can say what has failed."""
_APPROVAL = re.compile(APPROVAL_PATH + "([A-Za-z0-9_-]{43})")

router = APIRouter(prefix="/login/{provider}")


@router.get("")
async def begin(request: Request, console: CurrentConsole, provider: _Provider) -> Response:
    """Send the browser to the provider. The parameter ``next`` is the page to return to."""
    target = local_target(request.query_params.get("next", ""))
    # A hostile provider needs no click to complete a login, so a link from elsewhere leads to the buttons.
    if request.headers.get("sec-fetch-site", "same-origin") != "same-origin":
        return redirect(target if _APPROVAL.fullmatch(target) else f"/login?{urlencode({'next': target})}")
    order = pb.BeginLoginRequest(provider=provider, redirect_uri=_redirect_uri(request, provider))
    try:
        _require_audience(console, provider)
        with console.gateway.connect() as gateway:
            begun = await gateway.oidc.BeginLogin(
                order, metadata=_metadata(request), timeout=deadlines.call_s + _PROVIDER_ALLOWANCE_S
            )
    except ClientError as error:
        return await _show_failure(request, console, target, error)
    response = redirect(begun.authorization_url)
    response.set_cookie(
        _COOKIE,
        f"{begun.ticket}:{quote(target, safe='')}",
        max_age=6 * TICKET_LIFETIME_S,  # outlasts the ticket, so that a late browser still finds its page
        path=_callback_path(provider),
        secure=request.url.scheme == "https",
        httponly=True,
        samesite="lax",
    )
    return response


@router.get("/callback")
async def complete(request: Request, console: CurrentConsole, provider: _Provider) -> Response:
    """Have the gateway redeem the provider's code, and go on to the page on which the login began."""
    ticket, _, quoted = request.cookies.get(_COOKIE, "").partition(":")
    target, parameters = local_target(unquote(quoted)), request.query_params
    order = pb.CompleteLoginRequest(
        provider=provider,
        redirect_uri=_redirect_uri(request, provider),
        ticket=ticket,
        code=parameters.get("code", ""),
        state=parameters.get("state", ""),
        issuer=parameters.get("iss", ""),
    )
    try:
        _require_audience(console, provider)
        if not order.code:  # anybody can write this URL, so the page repeats nothing of it
            is_cancelled = parameters.get("error") == "access_denied"
            raise Unauthenticated(f"the login {'was cancelled' if is_cancelled else 'has failed'} at the provider")
        with console.gateway.connect() as gateway:
            done = await gateway.oidc.CompleteLogin(
                order, metadata=_metadata(request), timeout=deadlines.call_s + _PROVIDER_ALLOWANCE_S
            )
        is_approval = target.startswith(APPROVAL_PATH)
        response = redirect(target) if is_approval else page(request, "logged_in.html.j2", target=target)
        adopt_session(request, console, done.login, response, target)
    except ClientError as error:
        return await _show_failure(request, console, target, error)
    response.delete_cookie(_COOKIE, _callback_path(provider))
    return response


async def _show_failure(request: Request, console: Console, target: str, error: ClientError) -> Response:
    """Show the login again, with the reason. Only the gateway's own errors are free of internal addresses."""
    is_explained = isinstance(error, Rejected | Unauthenticated) or error.retry_after_s
    message = error.message if is_explained else "you cannot be logged in at the moment; try again shortly"
    status = to_problem(error).status
    if link := _APPROVAL.fullmatch(target):
        return await approval.show_login(request, console, link[1], status, message)
    return await login_page(request, console, target, status, message)


def _require_audience(console: Console, provider: str) -> None:
    if console.is_customers_only and provider == STAFF:
        raise NotFound("this console is only for customers")


def _callback_path(provider: str) -> str:
    return f"/login/{provider}/callback"


def _redirect_uri(request: Request, provider: str) -> str:
    return f"{request.url.scheme}://{request.url.netloc}{_callback_path(provider)}"


def _metadata(request: Request) -> tuple[tuple[str, str], ...]:
    return ((FORWARDED_FOR_KEY, source_address(request)),)
