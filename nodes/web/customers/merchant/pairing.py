"""The screen on which a stall's owner pairs and unpairs tills. The module `till` serves the tills."""

from typing import Annotated

from fastapi import APIRouter, Form, Request, Response

from interbank import ApiKey, NotFound
from interbank.v1 import api_key_pb2 as pb
from interbank.v1.access_pb2 import SCOPE_PAIRING
from nodes.core.users.api_keys import PAIRING_LIFETIME_S_MAX
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page, page, receipt
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import CurrentConsole

_Field = Annotated[str, Form()]

router = APIRouter(prefix="/account/tills", dependencies=[requires_role_for(pb.CreateApiKeyRequest)])


@router.get("")
async def list_tills(
    request: Request, console: CurrentConsole, session: CurrentSession, *, was_used: bool = False
) -> Response:
    """Show the paired tills and the unused codes, and the form for another code."""
    listed = await session.call(console, pb.ListApiKeysRequest())
    keys = [*map(ApiKey.from_proto, listed.api_keys)]
    return page(request, "tills.html.j2", keys=keys, stopped=_name_stopped_tills(keys), was_used=was_used)


def _name_stopped_tills(keys: list[ApiKey]) -> list[str]:
    """Return the tills that a change of the login has ended, until a till works again."""
    tills = [key for key in keys if key.scopes == ("till",)]
    if any(till.status == "active" for till in tills):
        return []
    return sorted({till.name for till in tills if till.status == "invalidated"})


@router.post("")
async def create_code(
    request: Request, console: CurrentConsole, session: CurrentSession, name: _Field = "", password: _Field = ""
) -> Response:
    """Create a pairing code, and replace the form with it."""
    order = pb.CreateApiKeyRequest(name=name, password=password, scopes=[SCOPE_PAIRING])
    order.expires_in.FromSeconds(PAIRING_LIFETIME_S_MAX)
    with errors_in_form(request, "tills_answer.html.j2", shows_denial=True):
        created = await session.call(console, order)
    url = console.config.link(f"/till/pair#{created.secret}")
    return receipt(request, "tills_code.html.j2", code=created.api_key, url=url)


@router.post("/{key_id}/unpair")
async def unpair(console: CurrentConsole, session: CurrentSession, key_id: str) -> Response:
    """Revoke a till or an unused code."""
    order = pb.RevokeApiKeyRequest(id=key_id)
    try:
        await session.call(console, order)
    except NotFound:  # The code has been used since the list was shown, and a working till has replaced it.
        return load_page(f"{router.prefix}?was_used=true")
    return load_page(router.prefix)
