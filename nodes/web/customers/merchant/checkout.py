"""The screens for a customer's mandates, and for a merchant's payment requests and charges.

As in `nodes.web.customers.wallet.account`, each form contains its idempotency key, so it is safe to submit it
again.
"""

from contextlib import suppress
from typing import Annotated, Literal
from urllib.parse import quote

from fastapi import APIRouter, Form, Query, Request, Response
from pydantic import BaseModel, Field

from interbank import InvalidArgument, NotFound, TransactionResult
from interbank.arguments import new_payment_id, parse_name
from interbank.models import Balances
from interbank.request_builders import lookup_request
from interbank.v1 import checkout_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.core.payment_requests import REQUEST_DEFAULT_S, REQUEST_MAX_S
from nodes.presentation.mandates import PERIODS
from nodes.web.base.amounts import read_amount
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page, page, receipt, redirect
from nodes.web.base.problems import localize
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole

router = APIRouter(prefix="/account")


# -- mandates -------------------------------------------------------------------


@router.get("/mandates")
async def list_mandates(
    request: Request, console: CurrentConsole, session: CurrentSession, user: str = "", after: str = ""
) -> Response:
    """Show the mandates that the user has granted or received."""
    if session.role == "auditor" and not user:
        return redirect("/accounts")
    query = pb.ListMandatesRequest(page_token=after, user=user)
    listed = await session.call(console, query)
    return page(request, "account_mandates.html.j2", user=user, after=after, listed=listed)


@router.get("/mandates/{mandate_id}")
async def show_mandate(
    request: Request, console: CurrentConsole, session: CurrentSession, mandate_id: str, user: str = ""
) -> Response:
    """Show one mandate. Its merchant also sees the form for charging it."""
    query = pb.GetMandateRequest(mandate_id=mandate_id, user=user)
    found = await session.call(console, query)
    return page(request, "account_mandate.html.j2", user=user, mandate=found.mandate, payment_id=new_payment_id())


@router.post("/mandates/{mandate_id}/revoke")
async def revoke_mandate(console: CurrentConsole, session: CurrentSession, mandate_id: str) -> Response:
    """Revoke a mandate, as its payer or its merchant."""
    order = pb.RevokeMandateRequest(mandate_id=mandate_id)
    await session.call(console, order)
    return load_page(f"/account/mandates/{quote(mandate_id)}")


class _Charge(BaseModel):
    """The fields of the form."""

    payment_id: str
    amount: str = ""
    memo: str = ""


@router.post("/mandates/{mandate_id}/charges", dependencies=[requires_role_for(pb.ChargeRequest)])
async def charge(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    mandate_id: str,
    form: Annotated[_Charge, Form()],
) -> Response:
    """Submit a charge under a mandate once, and show its receipt or the reason why it failed."""
    with errors_in_form(request, "account_answer.html.j2", payment_id=form.payment_id):
        amount_minor = read_amount(form.amount, console.config.currency)
        order = pb.ChargeRequest(
            payment_id=form.payment_id, mandate_id=mandate_id, amount_minor=amount_minor, memo=form.memo
        )
        answer = await session.call(console, order)
        result = TransactionResult.from_proto(answer.payment)
    if result.outcome == "declined":
        return page(request, "account_answer.html.j2", 402, declined=result, payment_id=new_payment_id())
    return receipt(request, "account_charged.html.j2", result=result)


# -- payment requests -----------------------------------------------------------


class _RequestSearch(BaseModel):
    """The query for a page of the payment requests of ``user``, which defaults to the logged-in user.

    ``q`` is an order number, an idempotency key or an ID.
    """

    user: str = ""
    after: str = ""
    q: str = ""
    status: Literal["", "open", "paid", "cancelled", "expired"] = ""


@router.get("/requests")
async def list_requests(
    request: Request, console: CurrentConsole, session: CurrentSession, search: Annotated[_RequestSearch, Query()]
) -> Response:
    """Show the user's payment requests that match a search. A merchant also sees the form for a new request."""
    if session.role == "auditor" and not search.user:
        return redirect("/accounts")
    try:
        listed, error = await _search_requests(console, session, search), None
    except InvalidArgument as mistake:
        listed, error = pb.ListPaymentRequestsResponse(), localize(mistake, {"end_to_end_id": "q"})
    own = payment_pb2.GetBalanceRequest(user=search.user)
    funds = Balances.from_proto(await session.call(console, own))
    context = {"user": search.user, "after": search.after, "search": search, "listed": listed, "funds": funds}
    return page(
        request,
        "account_requests.html.j2",
        400 if error else 200,
        error=error,
        payment_id=new_payment_id(),
        **context,
    )


async def _search_requests(
    console: Console, session: Session, search: _RequestSearch
) -> pb.ListPaymentRequestsResponse:
    """Return the request whose key or ID is the search text, followed by the requests with that end-to-end ID."""
    status = pb.PaymentRequestStatus.Value(f"PAYMENT_REQUEST_STATUS_{search.status.upper() or 'UNSPECIFIED'}")
    query = pb.ListPaymentRequestsRequest(
        page_token=search.after, user=search.user, status=status, end_to_end_id=search.q
    )
    # A stall sees its sales under Receive, whereas an auditor has only this list.
    query.omit_sales = session.role == "customer"
    listed = await session.call(console, query)
    named = await _find_named_request(console, session, search.q, search.user) if search.q else None
    if named and named.end_to_end_id != search.q and not search.after and status in (0, named.status):
        listed.payment_requests.insert(0, named)
    return listed


async def _find_named_request(
    console: Console, session: Session, name: str, user: str
) -> pb.PaymentRequest | None:
    """Return the payment request with this key or ID, or else the request of the transaction that has it."""

    async def get_request(request_id: str) -> pb.PaymentRequest:
        query = pb.GetPaymentRequestRequest(request_id=request_id, user=user)
        found = await session.call(console, query)
        return found.payment_request

    with suppress(NotFound, InvalidArgument):
        return await get_request(parse_name(name))
    with suppress(NotFound, InvalidArgument):
        found = await session.call(console, lookup_request(name, user))
        if request_id := found.payment.request_transaction_id:
            return await get_request(request_id)
    return None


class NewRequest(BaseModel):
    """The fields of the form. With a ``period``, the request asks for a mandate."""

    payment_id: str
    bank: str = ""
    amount: str = ""
    description: str = ""
    order_number: str = ""
    payer: str = ""
    expires_in_s: int = Field(REQUEST_DEFAULT_S, gt=0, le=REQUEST_MAX_S)
    capture: Literal["automatic", "manual"] = "automatic"
    period: str = Field("", pattern=f"^({'|'.join(PERIODS)})?$")
    per_charge: str = ""
    per_period: str = ""

    async def create(self, console: Console, session: Session) -> pb.PaymentRequest:
        """Create the payment request at the gateway. Raises `ClientError`."""
        currency = console.config.currency
        message = pb.CreatePaymentRequestRequest(
            request_id=self.payment_id,
            payee_account=f"{session.user}@{self.bank}",
            currency=currency,
            description=self.description,
            end_to_end_id=self.order_number,
            payer=self.payer,
            is_manual_capture=self.capture == "manual",
        )
        message.expires_in.FromSeconds(self.expires_in_s)
        asks_for_mandate = bool(self.period or self.per_charge or self.per_period)
        if self.amount or not asks_for_mandate:
            message.amount_minor = read_amount(self.amount, currency, may_be_zero=asks_for_mandate)
        if asks_for_mandate:
            message.mandate.period = pb.Period.Value(f"PERIOD_{self.period.upper() or 'UNSPECIFIED'}")
            message.mandate.per_charge_minor = read_amount(self.per_charge, currency, "per_charge")
            message.mandate.per_period_minor = read_amount(self.per_period, currency, "per_period")
        created = await session.call(console, message)
        return created.payment_request


@router.post("/requests", dependencies=[requires_role_for(pb.CreatePaymentRequestRequest)])
async def create_request(
    request: Request, console: CurrentConsole, session: CurrentSession, form: Annotated[NewRequest, Form()]
) -> Response:
    """Create a payment request, and replace the form with its payment link."""
    fields = {"end_to_end_id": "order_number", "payee_account": "bank"}
    with errors_in_form(request, "account_answer.html.j2", fields=fields, payment_id=form.payment_id):
        created = await form.create(console, session)
    response = receipt(request, "account_requested.html.j2", created=created)
    response.headers["HX-Trigger"] = "request-created"  # The list beside the form reloads.
    return response


@router.post("/requests/{request_id}/cancel")
async def cancel_request(console: CurrentConsole, session: CurrentSession, request_id: str) -> Response:
    """Cancel a payment request and reload the list, which shows whether it was cancelled or paid first."""
    order = pb.CancelPaymentRequestRequest(request_id=request_id)
    await session.call(console, order)
    return load_page("/account/requests")
