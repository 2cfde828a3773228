"""The two ways to the approval page of a new transfer: an account's printed code, and typing the recipient."""

from contextlib import suppress
from urllib.parse import unquote

from fastapi import APIRouter, Request, Response

from interbank import ClientError, NotFound
from interbank.models import new_payment_id
from interbank.names import split_account
from interbank.v1 import checkout_pb2
from nodes.web.base.cookies import APPROVAL_PATH
from nodes.web.base.links import SEND_PATH, Link
from nodes.web.base.pages import page, redirect
from nodes.web.base.sessions import is_cookie_withheld, requires_role_for
from nodes.web.base.state import CurrentConsole
from nodes.web.customers.payer.approval import read_checkout

router = APIRouter()


@router.get("/send", dependencies=[requires_role_for(checkout_pb2.ApproveRequest)])
async def ask_for_recipient(request: Request, console: CurrentConsole, payee: str = "") -> Response:
    """Ask for the recipient's account, and lead to the approval page once it is well-formed."""
    account = unquote(payee.removeprefix(console.config.link("/to/")))  # A barcode scanner types the whole link.
    if link := _new_link(account if "@" in account else account + console.config.bank_suffix):
        return redirect(link.url)
    return page(request, "send.html.j2", 400 if payee else 200, payee=payee)


@router.get("/to/{account}")
async def open_permanent_link(request: Request, console: CurrentConsole, account: str) -> Response:
    """Lead to the approval page of a new transfer to ``account``. Printed codes contain this path."""
    if (link := _new_link(account)) is None:
        raise NotFound("this payment link is not valid")
    with suppress(ClientError):  # The page under /send/ waits for the gateway, and can pay anybody.
        if (await read_checkout(request, console, link)).checkout.merchant_name:
            return redirect(link._replace(prefix=APPROVAL_PATH).url)
    if await is_cookie_withheld(request, console):
        return page(request, "logged_in.html.j2", target=link.url)
    return redirect(link.url)


def _new_link(account: str) -> Link | None:
    payee = split_account(account)
    return Link(SEND_PATH, payee="@".join(payee), payment_id=new_payment_id()) if payee else None
