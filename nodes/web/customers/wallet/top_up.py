"""The Top up screen, which tells a member how to add money to her account."""

import segno
from fastapi import APIRouter, Request, Response
from markupsafe import Markup
from stdnum import iban, iso11649

from interbank.v1 import payment_pb2 as pb
from nodes.web.base.links import APPROVAL_PAGE
from nodes.web.base.pages import page
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import CurrentConsole

router = APIRouter(prefix="/account", dependencies=[requires_role_for(pb.PayRequest)])


@router.get("/top-up")
async def top_up(
    request: Request, console: CurrentConsole, session: CurrentSession, payment: str = ""
) -> Response:
    """Show the details of a bank transfer and the operator's own words, for each account that has them.

    ``payment`` is the path of the approval page on which the member has run out of money.
    """
    query = pb.GetBalanceRequest(include_top_up_instructions=True)
    funds = await session.call(console, query)
    has_code = console.config.currency == "EUR"
    accounts = [
        {
            "instructions": instructions,
            "iban": iban.format(instructions.iban),
            "reference": iso11649.format(instructions.reference),
            "code": _draw_epc_code(instructions) if has_code and instructions.iban else "",
        }
        for instructions in funds.top_up_instructions
    ]
    payment_url = payment if APPROVAL_PAGE.fullmatch(payment) else ""
    return page(request, "top_up.html.j2", accounts=accounts, funds=funds, payment_url=payment_url)


def _draw_epc_code(instructions: pb.TopUpInstructions) -> str:
    """Return the QR code of a transfer in euros as SVG. Source: European Payments Council, EPC069-12.

    The standard lets the payer choose the amount, but `segno.helpers.make_epc_qr` insists on one.
    """
    version, utf_8, bic, amount, purpose = "002", "1", "", "", ""
    recipient = bic, instructions.account_holder, instructions.iban
    lines = "BCD", version, utf_8, "SCT", *recipient, amount, purpose, instructions.reference
    code = segno.make_qr("\n".join(lines).encode(), error="M", boost_error=False)
    return Markup(code.svg_inline(omitsize=True, light="#fff"))  # noqa: S704 - it has only coordinates
