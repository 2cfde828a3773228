"""The Drawers screen, on which the office sees the cashiers' cash, records a hand-in and changes a float."""

from typing import Annotated

from fastapi import APIRouter, Form, Request, Response
from pydantic import BaseModel, Field

from interbank import NotFound, Unavailable
from interbank.arguments import new_payment_id
from interbank.deadlines import deadlines
from interbank.money import AMOUNT_MAX, PAYMENT_MAX
from interbank.v1 import account_pb2
from interbank.v1 import cash_pb2 as pb
from interbank.v1.payment_pb2 import Payment
from nodes.web.base.amounts import amount_field, read_amount
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import page, receipt
from nodes.web.base.problems import FormError
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import CurrentConsole

router = APIRouter(prefix="/drawers", dependencies=[requires_role_for(account_pb2.ListAccountsRequest)])


@router.get("")
async def list_drawers(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show the drawers of all cashiers."""
    query = pb.ListDrawersRequest()
    listed = await session.call(console, query, deadlines.slow_call_s)
    return page(request, "drawers.html.j2", listed=listed)


@router.get("/{account}")
async def show_drawer(
    request: Request, console: CurrentConsole, session: CurrentSession, account: str, resize: bool = False
) -> Response:
    """Show a drawer, with the form that records a hand-in or, with ``resize``, the form that changes the float."""
    user, _, bank = account.partition("@")
    listed = await session.call(console, pb.ListDrawersRequest(user=user))
    if bank in listed.unavailable_banks:
        raise Unavailable(f"{bank} is unavailable, so this drawer cannot be shown")
    if (drawer := next((drawer for drawer in listed.drawers if drawer.account == account), None)) is None:
        raise NotFound("this is not the open account of a cashier")
    amount = amount_field(drawer.float_minor, drawer.currency) if drawer.float_minor else ""
    context = {"drawer": drawer, "resize": resize, "amount": amount, "payment_id": new_payment_id()}
    return page(request, "drawers_details.html.j2", 200, **context)


class _Order(BaseModel):
    payment_id: str = ""
    amount: str = ""
    reason: str = ""


class _HandIn(_Order):
    previous_id: str = ""
    is_to_cashier: bool = False
    writes_off: bool = False
    shown_minor: Annotated[int, Field(ge=-AMOUNT_MAX, le=AMOUNT_MAX)] = 0
    """The cash in the drawer when the page was shown."""


class _Resizing(_Order):
    previous_minor: Annotated[int, Field(ge=0, le=PAYMENT_MAX)] = 0


@router.post("/{account}", dependencies=[requires_role_for(pb.HandInCashRequest)])
async def hand_in(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    account: str,
    order: Annotated[_HandIn, Form()],
) -> Response:
    """Record a hand-in. It is safe to repeat."""
    with errors_in_form(
        request, "accounts_answer.html.j2", fields={"memo": "reason"}, payment_id=order.payment_id
    ):
        amount_minor = read_amount(order.amount, console.config.currency, may_be_zero=order.writes_off)
        change = pb.HandInCashRequest(account=account, previous_id=order.previous_id, reason=order.reason)
        change.amount_minor = -amount_minor if order.is_to_cashier else amount_minor
        if order.writes_off:
            change.write_off_minor = order.shown_minor - change.amount_minor
        if not (change.amount_minor or change.write_off_minor):
            raise FormError("The drawer is empty, so there is nothing to record", "amount")
        done = await session.call(console, change, deadlines.attempt_s)
    if change.amount_minor and done.write_off.reason:
        return page(request, "drawers_answer.html.j2", 402, declined=done.write_off, payment_id=order.payment_id)
    payment = done.payment if change.amount_minor else done.write_off
    return _answer(request, payment, account, "Recorded the cash of", change.write_off_minor)


@router.post("/{account}/float", dependencies=[requires_role_for(pb.ResizeFloatRequest)])
async def resize_float(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    account: str,
    order: Annotated[_Resizing, Form()],
) -> Response:
    """Raise or lower a float. It is safe to repeat."""
    with errors_in_form(
        request, "accounts_answer.html.j2", fields={"memo": "reason"}, payment_id=order.payment_id
    ):
        change = pb.ResizeFloatRequest(
            payment_id=order.payment_id,
            account=account,
            previous_minor=order.previous_minor,
            float_minor=read_amount(order.amount, console.config.currency),
            reason=order.reason,
        )
        done = await session.call(console, change, deadlines.attempt_s)
    return _answer(request, done.payment, account, "Changed the float of")


def _answer(request: Request, payment: Payment, account: str, done: str, write_off_minor: int = 0) -> Response:
    """Replace the form with a receipt, or show the decline inside the form."""
    if payment.reason:
        return page(request, "accounts_answer.html.j2", 402, declined=payment, payment_id=new_payment_id())
    context = {"account": account, "payment": payment, "write_off_minor": write_off_minor}
    return receipt(request, "drawers_receipt.html.j2", title=f"{done} {account}", **context)
