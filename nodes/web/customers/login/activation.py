"""The activation page, on which the holder of an activation link chooses a password or a passkey.

The link's token is in the fragment of its URL, so a GET request never contains it. static/activation.js copies the
token into a form, and each step passes it on in the body of a POST request. The page needs no session, and the
gateway verifies the token and the activation code again at every step. The last step logs a customer in.
"""

from typing import Annotated

from fastapi import APIRouter, Form, Header, Request, Response
from pydantic import BaseModel, Field

from interbank import NotFound
from interbank.deadlines import deadlines
from interbank.v1 import activation_pb2 as pb
from interbank.v1.access_pb2 import ROLE_CUSTOMER
from nodes.core.users.activation import needs_code
from nodes.core.users.passkeys import passkey_host
from nodes.http_server.gateway import PasskeyPrompt
from nodes.http_server.problems import Problem
from nodes.web.base.i18n import _, current_locale, language_tag
from nodes.web.base.pages import load_page, page
from nodes.web.base.problems import TRANSLATED, FormError, localize
from nodes.web.base.sessions import adopt_session, call_as_visitor, refuse_if_passkeys_only, visitor_metadata
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.base.trimming import LinkToken

_Header = Annotated[str, Header()]

router = APIRouter(prefix="/activate")


class _Fields(BaseModel):
    token: LinkToken = Field("", repr=False)
    code: str = Field("", repr=False)
    new_password: str = Field("", repr=False)
    repeated: str = Field("", repr=False)


_Form = Annotated[_Fields, Form()]


@router.get("")
@router.head("")
async def open_link(request: Request) -> Response:
    """Show the page, which is the same for every link."""
    return page(request, "activation.html.j2")


@router.post("")
async def check_link(request: Request, console: CurrentConsole, form: _Form, origin: _Header = "") -> Response:
    """Ask for the activation code if the link needs one, and then offer a password and a passkey."""
    if needs_code(form.token) and not form.code:
        return _step(request, "code", form=form)
    try:
        checked = await _check(request, console, form)
    except NotFound:
        if not needs_code(form.token):
            raise
        return _step(request, "invalid", 404, form=form)  # The code may only have been mistyped.
    return _step(request, "choice", form=form, checked=checked, allows_passkey=bool(passkey_host(origin)))


@router.post("/password")
async def set_password(request: Request, console: CurrentConsole, form: _Form) -> Response:
    """Use the link to set a password. A password that is refused leaves the link valid."""
    refuse_if_passkeys_only(console)
    checked = await _check(request, console, form)
    if form.new_password != form.repeated:
        raise FormError(_("The two passwords differ. Type the new password again in both fields"), "repeated")
    order = pb.ActivateRequest(token=form.token, code=form.code, new_password=form.new_password)
    return await _activate(request, console, order, checked)


@router.post("/passkey")
async def create_passkey(
    request: Request, console: CurrentConsole, form: _Form, origin: _Header = "", x_passkey_created: _Header = ""
) -> Response:
    """Ask the browser to create a passkey, and use the link to register it."""
    checked = await _check(request, console, form, origin)
    if not x_passkey_created:
        raise PasskeyPrompt("create", checked.passkey_options)
    order = pb.ActivateRequest(token=form.token, code=form.code, credential=x_passkey_created)
    return await _activate(request, console, order, checked)


async def _check(
    request: Request, console: Console, form: _Fields, origin: str = ""
) -> pb.CheckActivationResponse:
    query = pb.CheckActivationRequest(token=form.token, code=form.code, origin=origin)
    checked = await call_as_visitor(request, console, query)
    if console.config.customers_only and checked.role != ROLE_CUSTOMER:
        raise Problem(
            403,
            "permission_denied",
            _("this site is for customers: open the link at the console for staff"),
            cause=TRANSLATED,
        )
    return checked


async def _activate(
    request: Request, console: Console, order: pb.ActivateRequest, checked: pb.CheckActivationResponse
) -> Response:
    order.start_session, order.language = True, language_tag(current_locale.get())
    done = await console.gateway.call(order, deadlines.login_s, metadata=visitor_metadata(request))
    if done.HasField("login"):
        return adopt_session(request, console, done.login, load_page("/account"), "/account")
    return _step(request, "done", checked=checked, has_passkey=bool(order.credential))


def _step(request: Request, step: str, status: int = 200, **context: object) -> Response:
    response = page(request, "activation_step.html.j2", status, step=step, **context)
    response.headers["HX-Retarget"] = "#activation"
    return response


def respond_with_error(request: Request, error: Exception) -> Response:
    """Replace the page if the link is invalid. Otherwise keep the form, and show the error below it."""
    if isinstance(error, NotFound):
        return _step(request, "invalid", 404)
    problem = localize(error)
    if problem.status >= 500 or problem.code == "certificate_rejected":  # It may contain an internal address.
        problem = Problem(
            503, "unavailable", _("the service did not respond: try again in a moment"), cause=TRANSLATED
        )
    return page(request, "activation_step.html.j2", problem.status, step="refused", problem=problem)
