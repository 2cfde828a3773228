"""Login through an OpenID Connect provider, from the login page or the approval page.

The gateway is the provider's client (`nodes.gateway.auth.oidc`), so the console never sees an ID token or a client
secret. The console redirects the browser to the provider, and forwards the provider's response to the gateway. In
between, a cookie stores the login's ticket and the page to return to. The cookie is SameSite=Lax, because the
browser returns from another site.

Each login has its own cookie, named after the ``state`` parameter that the provider returns, so logins in several
tabs do not interfere with each other. After a login completes, its cookie is kept without the ticket, so that a
repeated callback still leads to the right page.

A login that the user makes to add a first passkey ends on a page that contains the gateway's challenge. Only the
response to the callback contains that challenge, so a thief cannot obtain it with the session's cookie.
"""

import secrets
from base64 import urlsafe_b64encode
from contextlib import suppress
from typing import Annotated
from urllib.parse import parse_qsl, urlencode, urlsplit

from fastapi import APIRouter, Path, Request, Response

from interbank import ClientError, NotFound, Unauthenticated
from interbank.deadlines import deadlines
from interbank.v1 import oidc_pb2 as pb
from nodes.common.base64url import decode_base64url
from nodes.core.users.providers import STAFF, TICKET_LIFETIME_S
from nodes.web.base import cookie_jar
from nodes.web.base.cookies import APPROVAL_PATH
from nodes.web.base.i18n import _
from nodes.web.base.links import APPROVAL_PAGE
from nodes.web.base.pages import page, redirect
from nodes.web.base.problems import TRANSLATED
from nodes.web.base.sessions import (
    adopt_session,
    asks_for_wallet,
    login_scope,
    refuse_if_passkeys_only,
    visitor_metadata,
)
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.base.targets import allowed_target
from nodes.web.customers.login.password import show_failure

_Provider = Annotated[str, Path(pattern="^[A-Za-z0-9-]{1,32}$")]
_COOKIE_LIFETIME_S = 6 * TICKET_LIFETIME_S
"""The cookie outlasts the ticket, so that a browser that returns too late is still sent to the right page."""
_COMPLETED = "completed"
"""Replaces the ticket in the cookie of a login that has succeeded."""
_WALLET = ":wallet"
"""Ends the cookie of a login on the approval page that opens the wallet too."""
_FIRST_PASSKEY = "/security?add=passkey"
"""The target of a login that the user makes to add a first passkey."""

router = APIRouter(prefix="/login/{provider}")


@router.get("")
async def begin(request: Request, console: CurrentConsole, provider: _Provider) -> Response:
    """Send the browser to the provider. The parameter ``next`` is the page to return to."""
    target, opens_wallet = allowed_target(request.query_params.get("next", "")), asks_for_wallet(request)
    # A hostile provider needs no click to complete a login, so a link from elsewhere leads to the buttons.
    if request.headers.get("sec-fetch-site", "same-origin") != "same-origin":
        return redirect(target if APPROVAL_PAGE.fullmatch(target) else f"/login?{urlencode({'next': target})}")
    order = pb.BeginLoginRequest(provider=provider, redirect_uri=_redirect_uri(request, provider))
    try:
        _require_audience(console, provider)
        begun = await console.gateway.call(order, deadlines.login_s, metadata=visitor_metadata(request))
    except ClientError as error:
        return await show_failure(request, console, target, error, opens_wallet=opens_wallet)
    response = redirect(begun.authorization_url)
    name = _cookie_name(provider, dict(parse_qsl(urlsplit(begun.authorization_url).query))["state"])
    login = _encode_login(begun.ticket, target, opens_wallet=opens_wallet)
    cookie_jar.start_flow(request, response, name, login, _COOKIE_LIFETIME_S)
    return response


@router.get("/callback")
async def complete(request: Request, console: CurrentConsole, provider: _Provider) -> Response:
    """Ask the gateway to redeem the provider's code, and return to the page where the login began."""
    parameters = request.query_params
    name = _cookie_name(provider, parameters.get("state", ""))
    ticket, target, opens_wallet = _decode_login(cookie_jar.get_cookie(request, name))
    if ticket == _COMPLETED:
        return _continue_to(request, target)
    order = pb.CompleteLoginRequest(
        provider=provider,
        redirect_uri=_redirect_uri(request, provider),
        ticket=ticket,
        code=parameters.get("code", ""),
        state=parameters.get("state", ""),
        issuer=parameters.get("iss", ""),
        scope=login_scope(console, target, opens_wallet=opens_wallet),
        passkey_origin=_origin(request) if target == _FIRST_PASSKEY else "",
    )
    try:
        _require_audience(console, provider)
        if not order.code:  # anybody can write this URL, so the page repeats nothing of it
            is_cancelled = parameters.get("error") == "access_denied"
            failure = Unauthenticated(
                _("the login was cancelled at the provider")
                if is_cancelled
                else _("the login has failed at the provider")
            )
            failure.reason = TRANSLATED
            raise failure
        done = await console.gateway.call(order, deadlines.login_s, metadata=visitor_metadata(request))
    except ClientError as error:
        return await show_failure(request, console, target, error, opens_wallet=opens_wallet)
    csrf_token = secrets.token_hex(32)
    if done.passkey_options:
        form = {"user": done.login.user, "options": done.passkey_options, "csrf_token": csrf_token}
        response: Response = page(request, "first_passkey.html.j2", 200, **form)
    else:
        response = _continue_to(request, target)
    adopt_session(request, console, done.login, response, target, csrf_token=csrf_token)
    cookie_jar.set_cookie(request, response, name, _encode_login(_COMPLETED, target), max_age_s=_COOKIE_LIFETIME_S)
    return response


def _continue_to(request: Request, target: str) -> Response:
    return (
        redirect(target) if target.startswith(APPROVAL_PATH) else page(request, "logged_in.html.j2", target=target)
    )


def _cookie_name(provider: str, state: str) -> str:
    return cookie_jar.flow_cookie_name("login", f"{provider} {state}")


def _encode_login(ticket: str, target: str, *, opens_wallet: bool = False) -> str:
    return f"{ticket}:{urlsafe_b64encode(target.encode()).decode().rstrip('=')}{_WALLET if opens_wallet else ''}"


def _decode_login(value: str) -> tuple[str, str, bool]:
    """Return the arguments of `_encode_login`, or "", "/" and False if the cookie is missing or damaged."""
    ticket, _colon, encoded = value.removesuffix(_WALLET).partition(":")
    with suppress(ValueError):
        return ticket, allowed_target(decode_base64url(encoded).decode()), value.endswith(_WALLET)
    return "", "/", False


def _require_audience(console: Console, provider: str) -> None:
    refuse_if_passkeys_only(console)
    if console.config.customers_only and provider == STAFF:
        raise NotFound("this console is only for customers")


def _origin(request: Request) -> str:
    return f"{request.url.scheme}://{request.url.netloc}"


def _redirect_uri(request: Request, provider: str) -> str:
    return f"{_origin(request)}/login/{provider}/callback"
