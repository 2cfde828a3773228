"""The form with which an operator reverses a payment. It keeps its payment ID, so it can be sent again."""

import shlex
from typing import Annotated

from fastapi import APIRouter, Form, Request, Response
from pydantic import BaseModel

from interbank import NotFound, PaymentView
from interbank.arguments import new_payment_id
from interbank.deadlines import deadlines
from interbank.money import format_amount
from interbank.v1.account_pb2 import ListAccountsRequest, ReversePaymentRequest
from interbank.v1.operator_pb2 import TracePaymentRequest
from interbank.v1.payment_pb2 import Balance
from nodes.presentation.cautions import explain_closure
from nodes.web.base.amounts import read_amount
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import page, receipt
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.customers.wallet.payment import reversible_minor
from nodes.web.staff.members.users import find_user

router = APIRouter(prefix="/reversals")
_FOR_OPERATORS = [requires_role_for(ReversePaymentRequest)]


@router.get("/{transaction_id}", dependencies=_FOR_OPERATORS)
async def show_form(
    request: Request, console: CurrentConsole, session: CurrentSession, transaction_id: str
) -> Response:
    """Show the form, filled in with the amount that has not been refunded yet."""
    query = TracePaymentRequest(payment_id=transaction_id)
    payment = (await session.call(console, query)).traces[0].payment
    rest_minor = reversible_minor(payment)
    if payment.transaction_id != transaction_id or not rest_minor:
        raise NotFound("this is not the ID of a payment of which anything is left to refund")
    amount = format_amount(rest_minor, payment.currency).replace(",", "")
    balance = await _read_balance(console, session, payment.payee_account)
    payer_balance = await _read_balance(console, session, payment.payer_account)
    return page(
        request,
        "reversals.html.j2",
        payment=payment,
        amount=amount,
        rest_minor=rest_minor,
        payer=await find_user(console, session, payment.payer_account.partition("@")[0]),
        payee=await find_user(console, session, payment.payee_account.partition("@")[0]),
        balance=balance,
        closure=explain_closure(balance) or explain_closure(payer_balance),
        payment_id=new_payment_id(),
    )


async def _read_balance(console: Console, session: Session, account: str) -> Balance | None:
    user, _, bank = account.partition("@")
    listed = await session.call(console, ListAccountsRequest(user=user, bank=bank, page_size=1))
    return next((balance for balance in listed.accounts if balance.account == account), None)


class _Order(BaseModel):
    """The fields of the form. The gateway identifies the operator from the session token."""

    payment_id: str
    amount: str = ""
    reason: str = ""


@router.post("/{transaction_id}", dependencies=_FOR_OPERATORS)
async def reverse_payment(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    transaction_id: str,
    order: Annotated[_Order, Form()],
) -> Response:
    """Order the refund once. A receipt replaces the form, and a decline gives the form a new payment ID."""
    with errors_in_form(
        request, "reversals_answer.html.j2", fields={"memo": "reason"}, payment_id=order.payment_id
    ):
        reversal = ReversePaymentRequest(
            payment_id=order.payment_id,
            original_id=transaction_id,
            amount_minor=read_amount(order.amount, console.config.currency),
            memo=order.reason,
        )
        response = await session.call(console, reversal, deadlines.attempt_s)
    refund = PaymentView.from_proto(response.payment)
    if refund.outcome == "declined":
        return page(request, "reversals_answer.html.j2", 402, declined=response, payment_id=new_payment_id())
    options = "--amount", str(refund.amount), "--id", refund.payment_id, "--reason", order.reason
    command = shlex.join(["./cluster", "payment", "refund", transaction_id, *options, "--by", session.user])
    return receipt(request, "reversals_receipt.html.j2", refund=refund, command=command)
