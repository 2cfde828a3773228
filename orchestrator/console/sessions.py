"""Logging in, and the dependencies that require a role.

The cookie holds the gateway's token, which works only with the console's certificate. The gateway confirms it at
most two seconds before each use. While the gateway is unavailable, a session that it has confirmed stays valid
until it expires, so that an operator can see and heal the outage.
"""

import re
import secrets
import time
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from typing import Annotated, Any

from cachetools import LRUCache
from fastapi import APIRouter, Depends, Form, Request, Response

from interbank import ClientError, OutcomeUnknown, Unauthenticated, Unavailable
from interbank.connection import CALL_TIMEOUT_S
from interbank.models import describe_role
from interbank.v1 import payment_pb2 as pb
from nodes.web.problems import Problem, to_problem
from orchestrator.console.pages import page, redirect
from orchestrator.console.state import Console, CurrentConsole

_CONFIRM_INTERVAL_S = 2.0
_CONFIRM_TIMEOUT_S = 1.0
_LOCAL_PATH = re.compile(r"/(?![/\\])[!-~]*")
"""Browsers take //host and /\\host for another site, and ignore tabs and line breaks within them."""

router = APIRouter()


@dataclass(slots=True)
class Session:
    """A logged-in user. ``role`` is customer, operator or auditor, and ``expires_at`` a Unix time."""

    token: str
    user: str = ""
    role: str = ""
    expires_at: float = 0.0
    confirmed_s: float = -_CONFIRM_INTERVAL_S

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """For the calls that this user makes."""
        return (("authorization", f"Bearer {self.token}"),)

    @property
    def csrf_token(self) -> str:
        """The value that each form must have, and that no other origin can learn."""
        return sha256(f"csrf {self.token}".encode()).hexdigest()

    async def confirm(self, console: Console) -> None:
        """Raise `ClientError` unless the session is valid."""
        if time.monotonic() - self.confirmed_s < _CONFIRM_INTERVAL_S:
            return
        try:
            with console.gateway.connect() as gateway:
                listed = await gateway.payments.ListSessions(
                    pb.ListSessionsRequest(), metadata=self.metadata, timeout=_CONFIRM_TIMEOUT_S
                )
            self.user, self.role = listed.user, describe_role(listed.role)
            self.expires_at = max(each.expires_at.seconds for each in listed.sessions if each.is_current)
        except (Unavailable, OutcomeUnknown):
            if time.time() >= self.expires_at:
                raise
        except ClientError:
            self.expires_at = 0.0  # so that an outage does not revive it
            raise
        self.confirmed_s = time.monotonic()


_sessions = LRUCache[str, Session](10_000)


async def _current_session(request: Request, console: CurrentConsole) -> Session:
    token = request.cookies.get(_cookie_name(request), "")
    if not (token and token.isascii() and token.isprintable()):
        raise Unauthenticated("log in first")
    session = _sessions.get(token) or Session(token)
    await session.confirm(console)
    _sessions[token] = request.state.session = session
    if request.method != "GET":
        presented = str((await request.form()).get("csrf_token", ""))
        if not secrets.compare_digest(presented.encode(errors="replace"), session.csrf_token.encode()):
            raise Problem(403, "csrf", "this form belongs to another session: reload the page")
    return session


AnyUser = Annotated[Session, Depends(_current_session)]


def _requiring(*roles: str) -> Any:
    async def check(session: AnyUser) -> Session:
        if session.role not in roles:
            detail = f"this needs the role {' or '.join(roles)}; {session.user} has the role {session.role}"
            raise Problem(403, "permission_denied", detail)
        return session

    return Depends(check)


Customer = Annotated[Session, _requiring("customer")]
CustomerOrAuditor = Annotated[Session, _requiring("customer", "auditor")]
Operator = Annotated[Session, _requiring("operator")]
OperatorOrAuditor = Annotated[Session, _requiring("operator", "auditor")]


@router.get("/")
async def home(session: AnyUser) -> Response:
    """Go to the first screen of the user's role."""
    return redirect("/account" if session.role == "customer" else "/overview")


@router.get("/login")
async def login_form(request: Request) -> Response:
    """Show the form. The parameter ``next`` is the page to return to."""
    return page(request, "login.html.j2", error="", user="", query=request.url.query)


@router.post("/login")
async def log_in(
    request: Request, console: CurrentConsole, user: Annotated[str, Form()], password: Annotated[str, Form()]
) -> Response:
    """Start a session at the gateway. The check of Origin keeps other sites from logging a browser in."""
    try:
        with console.gateway.connect() as gateway:
            login = await gateway.payments.Login(
                pb.LoginRequest(user=user, password=password), timeout=CALL_TIMEOUT_S
            )
    except ClientError as error:
        status = to_problem(error).status
        return page(request, "login.html.j2", status, error=error.message, user=user, query=request.url.query)
    _sessions[login.token] = Session(login.token, login.user, describe_role(login.role), login.expires_at.seconds)
    target = request.query_params.get("next", "")
    response, is_tls = redirect(target if _LOCAL_PATH.fullmatch(target) else "/"), request.url.scheme == "https"
    response.set_cookie(_cookie_name(request), login.token, secure=is_tls, httponly=True, samesite="strict")
    return response


@router.post("/logout")
async def log_out(request: Request, console: CurrentConsole, session: AnyUser) -> Response:
    """End the session. If the gateway is unavailable, it ends when it expires."""
    with suppress(ClientError), console.gateway.connect() as gateway:
        await gateway.payments.Logout(pb.LogoutRequest(), metadata=session.metadata, timeout=_CONFIRM_TIMEOUT_S)
    session.expires_at, session.confirmed_s = 0.0, -_CONFIRM_INTERVAL_S
    response = redirect("/login")
    response.delete_cookie(_cookie_name(request))
    return response


def _cookie_name(request: Request) -> str:
    """Browsers do not separate cookies by port, and one host may run several consoles."""
    return f"session-{request.scope['server'][1]}"
