"""The page on which a member asks for an activation link by mail.

The gateway decides whether to send one, and limits the requests. The answer is the same for every address and
name, so it reveals nobody's membership. As at the login, the server's check of the Origin header refuses other
sites' forms.
"""

from typing import Annotated

from fastapi import APIRouter, Depends, Form, Request, Response

from interbank import ClientError, InvalidArgument, NotFound, ResourceExhausted
from interbank.v1.activation_pb2 import RequestLinkRequest
from nodes.web.base.i18n import _, current_locale, language_tag
from nodes.web.base.pages import page, redirect
from nodes.web.base.problems import FormError, localize
from nodes.web.base.sessions import call_as_visitor
from nodes.web.base.state import CurrentConsole

_ADDRESS_CHARACTERS_MAX = 254


async def _require_mail(console: CurrentConsole) -> None:
    if not console.config.offers_new_link:
        raise NotFound("there is no such page")


router = APIRouter(prefix="/new-link", dependencies=[Depends(_require_mail)])


@router.get("")
async def show_form(request: Request) -> Response:
    """Show the form or, with the query parameter ``sent``, the answer, which can be reloaded without effect."""
    return page(request, "new_link.html.j2", is_sent="sent" in request.query_params)


@router.post("")
async def request_link(
    request: Request, console: CurrentConsole, address_or_name: Annotated[str, Form()] = ""
) -> Response:
    """Ask the gateway to mail a link, in the language of this page."""
    typed = address_or_name[:_ADDRESS_CHARACTERS_MAX]
    order = RequestLinkRequest(address_or_name=typed, language=language_tag(current_locale.get()))
    try:
        await call_as_visitor(request, console, order)
    except ClientError as error:  # Its message may contain an internal address.
        if isinstance(error, ResourceExhausted):
            message = _("Too many links have been requested. Try again in a few minutes")
        elif isinstance(error, InvalidArgument):
            message = _("Enter your email address or your user name")
        else:
            message = _("the service did not respond: try again in a moment")
        return page(
            request,
            "new_link.html.j2",
            localize(error).status,
            error=FormError(message, "address_or_name"),
            typed=typed,
        )
    return redirect("/new-link?sent")
