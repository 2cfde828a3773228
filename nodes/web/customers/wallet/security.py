"""The Security screen, on which users end their sessions, change their password and see their passkeys."""

from typing import Annotated

from fastapi import APIRouter, Form, Request, Response

from interbank import ApiKey, Unauthenticated
from interbank.v1 import api_key_pb2, checkout_pb2, passkey_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.core.process_names import CONSOLE, CUSTOMER_CONSOLE
from nodes.web.base.i18n import _
from nodes.web.base.pages import load_page, page
from nodes.web.base.problems import FormError
from nodes.web.base.sessions import CurrentSession, Session, start_session
from nodes.web.base.state import Console, CurrentConsole

_Field = Annotated[str, Form(min_length=1)]
_CONSOLES = f"client/{CONSOLE}", f"client/{CUSTOMER_CONSOLE}"

router = APIRouter(prefix="/security")


@router.get("")
async def security(
    request: Request, console: CurrentConsole, session: CurrentSession, changed: bool = False
) -> Response:
    """Show the user's passkeys and sessions.

    ``changed`` is true just after the user has changed their password or added their first passkey.
    """
    listed = await session.call(console, pb.ListSessionsRequest())
    mandates = await _active_mandates(console, session) if changed and session.role == "customer" else []
    own = await session.call(console, passkey_pb2.ListPasskeysRequest())
    keys = await _list_api_keys(console, session) if session.role == "customer" else []
    is_stall = session.merchant_name and not session.is_cashier
    has_programs = keys or any(each.certificate not in _CONSOLES for each in listed.sessions)
    return page(
        request,
        "security.html.j2",
        changed=changed,
        sessions=listed.sessions,
        consoles=_CONSOLES,
        passkeys=own.passkeys,
        # These would stop working if the user added a first passkey.
        api_keys=[] if own.passkeys else [key for key in keys if key.status == "active"],
        mandates=mandates,
        is_developer=session.role == "customer" and (is_stall or has_programs or console.config.demo),
    )


async def _list_api_keys(console: Console, session: Session) -> list[ApiKey]:
    listed = await session.call(console, api_key_pb2.ListApiKeysRequest())
    return [ApiKey.from_proto(key) for key in listed.api_keys]


async def _active_mandates(console: Console, session: Session) -> list[checkout_pb2.Mandate]:
    """Return all active mandates that the user has granted.

    This reads every page, so that an attacker cannot hide a mandate behind a page of revoked ones.
    """
    query, active = checkout_pb2.ListMandatesRequest(page_size=500, granted_only=True), []
    async for listed in session.pages(console, query):
        active += [mandate for mandate in listed.mandates if mandate.status == checkout_pb2.MANDATE_STATUS_ACTIVE]
    return active


@router.post("/mandates/{mandate_id}/revoke")
async def revoke_mandate(console: CurrentConsole, session: CurrentSession, mandate_id: str) -> Response:
    """Revoke one of the mandates that are listed after a password change, and return to that list."""
    order = checkout_pb2.RevokeMandateRequest(mandate_id=mandate_id)
    await session.call(console, order)
    return load_page(f"{router.prefix}?changed=true")


@router.post("/sessions/{session_id}/end")
async def end_session(console: CurrentConsole, session: CurrentSession, session_id: str) -> Response:
    """End one of the user's sessions, or all of them if ``session_id`` is ``all``."""
    order = pb.LogoutRequest(everywhere=True) if session_id == "all" else pb.LogoutRequest(session_id=session_id)
    await session.call(console, order)
    return load_page(router.prefix)


@router.post("/password")
async def change_password(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    password: _Field,
    new_password: _Field,
    repeated: _Field,
) -> Response:
    """Change the password, which replaces all sessions of the user with a new one for this browser."""
    if new_password != repeated:
        raise FormError(_("The two passwords differ. Type the new password again in both fields"), "repeated")
    login = pb.LoginRequest(user=session.user, password=password, new_password=new_password)
    try:
        return await start_session(request, console, login, load_page(f"{router.prefix}?changed=true"))
    except Unauthenticated:  # as such, it would lead to the login page
        raise FormError(_("This is not your current password. Nothing was changed"), "password") from None
