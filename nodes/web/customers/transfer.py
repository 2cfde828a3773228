"""The pages that lead to a transfer: an account's permanent link, and the confirmation that shows the payee.

None of these routes moves money. The confirmation's form posts to `account.transact`.

The confirmation's URL contains the payment ID. A reload, the Back button or a new login therefore leads to the
same payment, and shows its outcome once it has one. Only entering an amount again creates another ID.
"""

from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated
from urllib.parse import urlencode
from uuid import UUID

from fastapi import APIRouter, Form, Query, Request, Response
from pydantic import BaseModel

from interbank import ClientError, InvalidArgument, NotFound
from interbank.models import (
    Balances,
    Page,
    Payee,
    PaymentOrder,
    PaymentView,
    filter_to_proto,
    lookup_request,
    new_payment_id,
)
from interbank.names import transaction_id_from_key
from interbank.v1 import payment_pb2 as pb
from nodes.common.clock import clock
from nodes.web.customers.amounts import read_amount
from nodes.web.customers.i18n import _
from nodes.web.customers.pages import load_page, page, redirect
from nodes.web.customers.problems import FormError, localize
from nodes.web.customers.sessions import CurrentSession, Session, requires_role_for
from nodes.web.customers.state import Console, CurrentConsole

_DUPLICATE_WINDOW_S = 600
"""For this long after a payment, the confirmation warns before the same amount goes to the same payee."""
_DUPLICATE_CANDIDATES_MAX = 500

router = APIRouter(dependencies=[requires_role_for("PaymentService/Pay")])


class _Draft(BaseModel):
    """A transfer that is not confirmed yet. The amount is in minor units, so every language reads it alike."""

    payee: str = ""
    bank: str = ""
    amount_minor: int = 0
    memo: str = ""

    def to_order(self, user: str, currency: str, payment_id: UUID | str) -> PaymentOrder:
        """Return the validated payment. Raises `InvalidArgument`."""
        return PaymentOrder.create(
            f"{user}@{self.bank}",
            self.payee,
            currency=currency,
            amount_minor=self.amount_minor,
            idempotency_key=payment_id,
            memo=self.memo,
        )


class _TypedDraft(_Draft):
    amount: str = ""


@router.get("/to/{account}")
async def enter_amount(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    account: str,
    draft: Annotated[_Draft, Query()],
) -> Response:
    """Show the payee of a permanent link, and ask for the amount. The query prefills the form."""
    payee = await _look_up(console, session, account)
    funds = await session.call(console, lambda gateway: gateway.payments.GetBalance, pb.GetBalanceRequest())
    return page(request, "transfer.html.j2", payee=payee, draft=draft, funds=Balances.from_proto(funds))


@router.post("/account/transfers")
async def check_transfer(
    request: Request, console: CurrentConsole, session: CurrentSession, draft: Annotated[_TypedDraft, Form()]
) -> Response:
    """Lead to the confirmation of a new transfer. After a mistake, the form keeps what was typed."""
    try:
        draft.amount_minor = read_amount(draft.amount, console.config.currency)
        order = draft.to_order(session.user, console.config.currency, new_payment_id())
        await _look_up(console, session, order.payee_account)
    except InvalidArgument as error:
        return page(request, "account_answer.html.j2", 400, problem=localize(error), payment_id="")
    return lead_to_confirmation(request, order)


def lead_to_confirmation(request: Request, order: PaymentOrder) -> Response:
    """Make the browser load the page on which the payer confirms ``order``."""
    bank = order.payer_account.partition("@")[2]
    draft = _Draft(payee=order.payee_account, bank=bank, amount_minor=order.amount_minor, memo=order.memo)
    query = urlencode(draft.model_dump(exclude_defaults=True))
    path = f"/account/transfers/{order.payment_id}?{query}"
    return load_page(path) if "hx-request" in request.headers else redirect(path)


@router.get("/account/transfers/{payment_id}")
async def confirm_transfer(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    payment_id: UUID,
    draft: Annotated[_Draft, Query()],
) -> Response:
    """Ask the payer to confirm a transfer, or show its outcome if it has been sent."""
    if sent := await _find_payment(console, session, payment_id):
        if sent.kind != "payment" or sent.outcome == "pending" or sent.refunded_minor:
            return redirect(f"/payments/{sent.transaction_id}")
        payee = None
        with suppress(ClientError):  # The payer must learn the outcome even if the name is unavailable.
            payee = await _look_up(console, session, sent.payee_account)
        return page(request, "transfer.html.j2", payee=payee, order=sent, result=sent, sent_at=sent.created_at)
    if not draft.payee:  # A login drops a long query.
        return redirect("/account")
    order = draft.to_order(session.user, console.config.currency, payment_id)
    payee = await _look_up(console, session, order.payee_account)
    duplicate = await _find_duplicate(console, session, order)
    return page(request, "transfer.html.j2", payee=payee, order=order, duplicate=duplicate)


class UnseenDuplicate(Exception):
    """The transfer ``order`` repeats a payment of which its confirmation did not warn."""

    def __init__(self, order: PaymentOrder) -> None:
        super().__init__()
        self.order = order


async def repeat_checks(console: Console, session: Session, order: PaymentOrder, duplicate_id: str) -> None:
    """Repeat the confirmation's checks just before a transfer is sent. Raises `ClientError` or `UnseenDuplicate`.

    ``duplicate_id`` is the ID of the payment of which the confirmation warned, if any.
    """
    if await _find_payment(console, session, order.payment_id):
        return  # A retry must always learn its outcome.
    # A decline reveals whether the account exists, so a forged form must not evade the limit on lookups.
    await _look_up(console, session, order.payee_account)
    duplicate = await _find_duplicate(console, session, order)
    if duplicate and duplicate.payment_id != duplicate_id:
        raise UnseenDuplicate(order)


async def _look_up(console: Console, session: Session, account: str) -> Payee:
    """Return the payee's kind and name. Raises `ClientError`, which is a `FormError` for an unknown bank."""
    try:
        query = pb.LookUpPayeeRequest(account=account)
        return Payee.from_proto(await session.call(console, lambda gateway: gateway.payments.LookUpPayee, query))
    except NotFound:
        raise FormError(_("There is no account %(account)s. Check the spelling.", account=account)) from None


async def _find_payment(console: Console, session: Session, payment_id: UUID | str) -> PaymentView | None:
    query = lookup_request(transaction_id_from_key(str(payment_id), session.user))
    try:
        found = await session.call(console, lambda gateway: gateway.payments.GetPayment, query)
    except NotFound:
        return None
    return PaymentView.from_proto(found.payment)


async def _find_duplicate(console: Console, session: Session, order: PaymentOrder) -> PaymentView | None:
    """Return a recent payment of the same amount to the same payee, whose receipt the payer may have missed."""
    since = datetime.fromtimestamp(clock.now_s() - _DUPLICATE_WINDOW_S, UTC)
    # Without the other conditions, anybody could push the payment off the page with declined payments.
    where = filter_to_proto(
        {"decided_from": since, "counterparty": order.payee_account, "kind": "payment", "outcome": "committed"}
    )
    query = pb.ListPaymentsRequest(filter=where, page_size=_DUPLICATE_CANDIDATES_MAX)
    recent = await session.call(console, lambda gateway: gateway.payments.ListPayments, query)
    for payment in Page.from_proto(recent).payments:
        is_own = payment.direction != "incoming"
        if is_own and (payment.payee_account, payment.moved_minor) == (order.payee_account, order.amount_minor):
            return payment
    return None
