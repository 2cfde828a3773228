"""The login with a password, which the login page and the approval page share."""

from typing import Annotated

from fastapi import APIRouter, Form, Request, Response

from interbank import ClientError, Rejected, Unauthenticated
from interbank.names import split_account
from interbank.v1.payment_pb2 import LoginRequest
from nodes.web.base.cookies import APPROVAL_PATH
from nodes.web.base.i18n import _
from nodes.web.base.links import APPROVAL_PAGE, SEND_PATH, parse_link
from nodes.web.base.pages import redirect
from nodes.web.base.problems import FormError, localize
from nodes.web.base.sessions import asks_for_wallet, login_page, start_session
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.base.targets import allowed_target
from nodes.web.customers.payer import approval

_Field = Annotated[str, Form()]

router = APIRouter()


@router.post("/login")
@router.post(APPROVAL_PATH + "{link}/login")
@router.post(SEND_PATH + "{link}/login")
async def log_in(request: Request, console: CurrentConsole, user: _Field = "", password: _Field = "") -> Response:
    """Log in at the gateway. Under /pay/, the session is restricted unless the form asks for the wallet.

    The server's check of the Origin header prevents other sites from logging a browser in.
    """
    link = parse_link(request.url.path) if request.path_params else None
    target = link.url if link else request.query_params.get("next", "")
    # The bank of an account is ignored, so the response cannot reveal where a user has accounts.
    name, _bank = split_account(user) or (user, "")
    login = LoginRequest(user=name, password=password, payment_link=link.secret if link else "")
    try:
        if "@" in name:
            raise FormError(
                _("Log in with your user name, not your email address. It was in your invitation"), "user"
            )
        return await start_session(request, console, login, redirect(allowed_target(target)))
    except ClientError as error:
        return await show_failure(
            request, console, target, error, user=user, opens_wallet=asks_for_wallet(request)
        )


async def show_failure(
    request: Request, console: Console, target: str, error: ClientError, *, user: str = "", opens_wallet: bool
) -> Response:
    """Show the login form for the page ``target`` again, with the reason why the login has failed.

    Only the gateway's own messages are shown, because a connection error may contain an internal address.
    """
    problem = localize(error)
    is_explained = isinstance(error, Rejected | Unauthenticated) or error.retry_after_s
    message = problem.detail if is_explained else _("you cannot be logged in at the moment; try again shortly")
    field = problem.members.get("field")
    if APPROVAL_PAGE.fullmatch(target):
        return await approval.show_login(
            request,
            console,
            parse_link(target),
            problem.status,
            message,
            user=user,
            field=field,
            opens_wallet=opens_wallet,
        )
    return await login_page(request, console, target, problem.status, message, user=user, field=field)
