"""The two ways to the approval page of a new transfer: an account's printed code, and typing the recipient."""

from contextlib import suppress

from fastapi import APIRouter, Request, Response

from interbank import ClientError, NotFound
from interbank.arguments import new_payment_id
from interbank.names import split_account
from interbank.v1 import checkout_pb2, payment_pb2
from nodes.web.base.cookies import APPROVAL_PATH
from nodes.web.base.i18n import _
from nodes.web.base.links import SEND_PATH, Link, read_account
from nodes.web.base.pages import page, redirect
from nodes.web.base.problems import FormError
from nodes.web.base.sessions import CurrentSession, Session, is_cookie_withheld, requires_role_for
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.customers.payer.approval import read_checkout

router = APIRouter()


@router.get("/send", dependencies=[requires_role_for(checkout_pb2.ApproveRequest)])
async def ask_for_recipient(
    request: Request, console: CurrentConsole, session: CurrentSession, payee: str = ""
) -> Response:
    """Ask for the recipient's account, and lead to the approval page unless that account cannot be paid."""
    if not payee:
        return page(request, "send.html.j2", payee="")
    account = read_account(payee, console.config)
    if account is None or await _is_missing(console, session, "@".join(account)):
        message = _("There is no such account. Enter the account that is shown with the code, not a name")
    elif "@".join(account) == session.user + console.config.bank_suffix:
        message = _("This is your own account. You cannot pay yourself")
    else:
        return redirect(_new_link(account).url)
    return page(request, "send.html.j2", 400, payee=payee, error=FormError(message, "payee"))


async def _is_missing(console: Console, session: Session, account: str) -> bool:
    """Return whether an account or its bank does not exist. This counts towards the limit on lookups."""
    try:
        payee = await session.call(console, payment_pb2.LookUpPayeeRequest(account=account))
    except ClientError as error:  # The approval page explains the others.
        return isinstance(error, NotFound)
    return payee.kind == payment_pb2.PAYEE_KIND_UNLISTED


@router.get("/to/{account}")
async def open_permanent_link(request: Request, console: CurrentConsole, account: str) -> Response:
    """Lead to the approval page of a new transfer to ``account``. Printed codes contain this path."""
    if (payee := split_account(account)) is None:
        raise NotFound("this payment link is not valid")
    link = _new_link(payee)
    with suppress(ClientError):  # The page under /send/ waits for the gateway, and can pay anybody.
        if (await read_checkout(request, console, link)).checkout.merchant_name:
            return redirect(link._replace(prefix=APPROVAL_PATH).url)
    if await is_cookie_withheld(request, console):
        return page(request, "logged_in.html.j2", target=link.url)
    return redirect(link.url)


def _new_link(payee: tuple[str, str]) -> Link:
    return Link(SEND_PATH, payee="@".join(payee), payment_id=new_payment_id())
