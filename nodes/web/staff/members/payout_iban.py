"""The form on a user's page with which an operator sets or removes the IBAN of a stall or a leaver."""

from typing import Annotated

from fastapi import APIRouter, Form, Request, Response
from pydantic import BaseModel, SecretStr

from interbank.v1 import payout_pb2 as pb
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page
from nodes.web.base.problems import FormError
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import CurrentConsole
from nodes.web.staff.members.users import OWN_PASSWORD, UserName

router = APIRouter(prefix="/users")


class _Order(BaseModel):
    iban: str = ""
    holder: str = ""
    bank: str = ""
    reason: str = ""
    operator_password: SecretStr = SecretStr("")
    removes: bool = False


@router.post("/{name}/iban", dependencies=[requires_role_for(pb.SetPayoutDestinationRequest)])
async def set_iban(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    name: UserName,
    order: Annotated[_Order, Form()],
) -> Response:
    """Set or remove the IBAN, or show the error inside the form. It is safe to repeat."""
    change = pb.SetPayoutDestinationRequest(user=name, reason=order.reason)
    if not order.removes:
        if not order.iban:  # The gateway would take that for a removal.
            raise FormError("enter an IBAN", "iban")
        change.iban, change.holder, change.bank = order.iban, order.holder, order.bank
        change.operator_password = order.operator_password.get_secret_value()
    with errors_in_form(request, "users_answer.html.j2", fields=OWN_PASSWORD):
        await session.call(console, change)
    return load_page(f"/users/{name}")
