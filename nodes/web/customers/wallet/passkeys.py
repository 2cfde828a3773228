"""Login with a passkey, and the forms with which a user adds, renames and removes passkeys.

The gateway issues every challenge and verifies every response to it. A route that needs a passkey raises
`PasskeyPrompt`, and static/passkeys.js then repeats the request with the browser's credential in a header.
"""

from typing import Annotated

from fastapi import APIRouter, Form, Header, Request, Response
from fastapi.responses import JSONResponse

from interbank import ClientError, Rejected, ResourceExhausted, Unauthenticated
from interbank.v1 import passkey_pb2 as pb
from interbank.v1.checkout_pb2 import ApproveRequest
from nodes.http_server.gateway import PasskeyPrompt
from nodes.http_server.problems import Problem
from nodes.rpc.context import PASSKEY_CREDENTIAL_KEY
from nodes.web.base.i18n import _
from nodes.web.base.pages import load_page
from nodes.web.base.problems import localize
from nodes.web.base.sessions import CurrentSession, adopt_session, asks_for_wallet, call_as_visitor, login_scope
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.base.targets import allowed_target

_Header = Annotated[str, Header()]
_Field = Annotated[str, Form()]
_SECURITY = "/security"

router = APIRouter()


@router.post("/login/passkey")
async def log_in(request: Request, console: CurrentConsole) -> Response:
    """Log in with a passkey, for the page in the parameter ``next``, which may be an approval page.

    Errors are returned as problem documents.
    """
    target = allowed_target(request.query_params.get("next", ""))
    done = await verify_login(request, console, target)
    if isinstance(done, Response):
        return done
    return adopt_session(request, console, done.login, JSONResponse({"next": target}), target)


async def verify_login(
    request: Request, console: Console, target: str, approval: ApproveRequest | None = None
) -> pb.CompletePasskeyLoginResponse | Response:
    """Return a new session for the page ``target``, or the problem document that explains a failure.

    Raises `PasskeyPrompt` if the request has no credential. The same signature also confirms ``approval``.
    """
    try:
        if not (credential := request.headers.get(PASSKEY_CREDENTIAL_KEY)):
            query = pb.BeginPasskeyLoginRequest(origin=request.headers.get("origin", ""), approval=approval)
            begun = await call_as_visitor(request, console, query)
            raise PasskeyPrompt("get", begun.challenge.options)
        scope = login_scope(console, target, opens_wallet=asks_for_wallet(request))
        login = pb.CompletePasskeyLoginRequest(credential=credential, scope=scope, approval=approval)
        return await call_as_visitor(request, console, login)
    except (Rejected, ResourceExhausted, Unauthenticated) as error:
        return localize(error).to_response()
    except ClientError:  # Its message may have an internal address.
        return Problem(
            503, "unavailable", _("you cannot be logged in at the moment: try again shortly")
        ).to_response()


@router.post(f"{_SECURITY}/passkeys")
async def add_passkey(  # noqa: PLR0913
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    *,
    name: _Field = "",
    password: _Field = "",
    options: _Field = "",
    x_passkey_created: _Header = "",
) -> Response:
    """Ask the browser to create a passkey, and register it. Adding the first passkey starts a new session.

    The form contains ``options`` if the gateway has already issued them, after a login at a provider.
    """
    if not x_passkey_created:
        if options:
            raise PasskeyPrompt("create", options)
        origin = request.headers.get("origin", "")
        query = pb.BeginPasskeyRegistrationRequest(origin=origin, password=password, name=name)
        try:
            begun = await session.call(console, query)
        except Rejected as error:
            return localize(error).to_response()
        raise PasskeyPrompt("create", begun.options)
    order = pb.AddPasskeyRequest(credential=x_passkey_created, name=name)
    try:
        added = await session.call(console, order)
    except ClientError as error:
        if not error.may_have_moved:
            raise
        detail = _(
            "the passkey may not have been added: reload this page, and if it asks you to log in, use the passkey"
        )
        return Problem(503, "unavailable", detail).to_response()
    if not added.HasField("login"):
        return load_page(_SECURITY)
    return adopt_session(request, console, added.login, load_page(f"{_SECURITY}?changed=true"), _SECURITY)


@router.post(f"{_SECURITY}/passkeys/{{passkey_id}}/rename")
async def rename_passkey(
    console: CurrentConsole, session: CurrentSession, passkey_id: str, name: _Field = ""
) -> Response:
    """Rename one of the user's passkeys."""
    order = pb.RenamePasskeyRequest(id=passkey_id, name=name)
    await session.call(console, order)
    return load_page(_SECURITY)


@router.post(f"{_SECURITY}/passkeys/{{passkey_id}}/remove")
async def remove_passkey(console: CurrentConsole, session: CurrentSession, passkey_id: str) -> Response:
    """Remove one of the user's passkeys. This ends the current session, so the login page is shown next."""
    order = pb.RemovePasskeyRequest(id=passkey_id)
    await session.call(console, order)
    session.has_ended = True
    return load_page(f"/login?next={_SECURITY}&removed=passkey")
