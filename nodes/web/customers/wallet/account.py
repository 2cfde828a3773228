"""The Account screen, where a customer sees balances and history, refunds, and downloads statements.

Every call to the gateway carries the user's own session, so the gateway decides what the user may see and do.

Each form that moves money contains the payment ID of its transaction. The ID is replaced only after a final
outcome, so submitting a form again never pays twice.
"""

import shlex
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from typing import Annotated, Any, Literal
from urllib.parse import urlencode
from zoneinfo import ZoneInfo

from fastapi import APIRouter, Form, Query, Request, Response
from pydantic import BaseModel, BeforeValidator, Field

from interbank import (
    InvalidArgument,
    OutcomeUnknown,
    ResourceExhausted,
    Unavailable,
)
from interbank.arguments import new_payment_id
from interbank.camt053 import Camt053Encoder, Version
from interbank.csv_writer import Dialect
from interbank.deadlines import deadlines
from interbank.feed import CsvEncoder, Movement, StatementSummary, statements_request
from interbank.models import Balances, Page, PaymentView, TransactionResult
from interbank.request_builders import filter_to_proto, follow_on_request, lookup_request
from interbank.v1 import checkout_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.common.clock import clock
from nodes.http_server.statements import download, read_parts
from nodes.web.base.amounts import read_amount
from nodes.web.base.cookies import has_till_cookie
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import live, page, receipt, redirect, render
from nodes.web.base.problems import localize
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.customers.wallet import payout

Day = Annotated[
    Annotated[date, Field(ge=date(1970, 1, 1), lt=date(9999, 1, 1))] | None,
    BeforeValidator(lambda text: text or None),
]
"""The type of an optional date field in a search form."""

_STATEMENT_ROWS_MAX = 200
"""The maximum number of movements that the statement page shows for each account."""

router = APIRouter(prefix="/account")


class _History(BaseModel):
    """The query for a page of the history of ``user``, which defaults to the logged-in user.

    The days ``first`` and ``last`` are inclusive, and are in the cluster's time zone.
    """

    user: str = ""
    after: str = ""
    kind: str = ""
    outcome: Literal["", "committed", "declined"] = ""
    counterparty: str = ""
    end_to_end_id: str = ""
    request_id: str = ""
    mandate_id: str = ""
    first: Day = None
    last: Day = None

    def query(self, **changes: object) -> str:
        """Return the query string of this page with some fields changed."""
        return urlencode({name: value for name, value in (self.model_dump() | changes).items() if value})

    def to_filter(self, zone: ZoneInfo) -> pb.PaymentFilter:
        """Return the gateway's filter. Raises `InvalidArgument`."""
        return filter_to_proto({
            "kind": self.kind or None,
            "outcome": self.outcome or None,
            "counterparty": self.counterparty or None,
            "end_to_end_id": self.end_to_end_id or None,
            "request_id": self.request_id or None,
            "mandate_id": self.mandate_id or None,
            "decided_from": datetime.combine(self.first, time(), zone) if self.first else None,
            "decided_before": datetime.combine(self.last + timedelta(days=1), time(), zone) if self.last else None,
        })  # fmt: skip


@router.get("")
async def account(
    request: Request, console: CurrentConsole, session: CurrentSession, search: Annotated[_History, Query()]
) -> Response:
    """Show the wallet: the user's name, balances and code, and a page of the history."""
    if session.role == "auditor" and not search.user:
        return redirect("/accounts")
    if (
        session.is_cashier and not request.url.query
    ):  # Every way home leads here. Her history's links have a query.
        return redirect("/account/desk")
    try:
        activity, status = await _read_activity(console, session, search), 200
    except InvalidArgument as error:  # The filter's form shows the mistake, in front of the whole history.
        activity, status = await _read_activity(console, session, _History(user=search.user)), 400
        activity["error"] = error
    is_till = has_till_cookie(request, console.server.tls)
    has_mandates = session.role == "customer" and await _may_have_mandates(console, session)
    payout_status = await payout.find_status(console, session) if session.role == "customer" else None
    links = {"is_till": is_till, "has_mandates": has_mandates, "payout_status": payout_status}
    return page(request, "account.html.j2", status, typed=search, **links, **activity)


async def _may_have_mandates(console: Console, session: Session) -> bool:
    with suppress(Unavailable, OutcomeUnknown, ResourceExhausted):
        query = checkout_pb2.ListMandatesRequest(page_size=1)
        return bool((await session.call(console, query)).mandates)
    return True


@router.get("/live")
async def account_live(
    request: Request, console: CurrentConsole, session: CurrentSession, search: Annotated[_History, Query()]
) -> Response:
    """Stream updates to the user's own balances and history.

    Auditors get no updates for other users, because every refresh would be written to the audit log.
    """
    own = search.model_copy(update={"user": ""})

    async def fragment() -> str:
        return render(request, "account_activity.html.j2", **await _read_activity(console, session, own))

    return await live(request, fragment)


async def _read_activity(console: Console, session: Session, search: _History) -> dict[str, Any]:
    where = search.to_filter(ZoneInfo(console.config.time_zone))
    query = pb.ListPaymentsRequest(page_token=search.after, user=search.user, filter=where)
    query.include_merchant_names = query.include_person_names = True
    owner = pb.GetBalanceRequest(user=search.user, include_display_name=True, include_top_up_instructions=True)
    balances = await session.call(console, owner)
    history = await session.call(console, query)
    return {
        "user": search.user,
        "search": search,
        "funds": Balances.from_proto(balances),
        "history": Page.from_proto(history),
        "merchant_names": dict(history.merchant_names),
        "person_names": dict(history.person_names),
        "display_name": balances.display_name,
        "can_top_up": bool(balances.top_up_instructions),
        "has_real_account": any(each.iban for each in balances.top_up_instructions),
    }


# -- moving money ---------------------------------------------------------------


class _Order(BaseModel):
    """The fields of the form that refunds, captures or voids the transaction ``original_id``."""

    action: Literal["refund", "capture", "void"]
    payment_id: str
    amount: str = ""
    memo: str = ""
    original_id: str = ""
    duplicate_id: str = ""

    @property
    def has_amount(self) -> bool:
        """Whether the order names an amount, as opposed to all that is left."""
        return bool(self.amount) and self.action != "void"


@router.post("/transactions", dependencies=[requires_role_for(pb.RefundRequest)])
async def transact(
    request: Request, console: CurrentConsole, session: CurrentSession, order: Annotated[_Order, Form()]
) -> Response:
    """Submit a refund, capture or void once.

    On success, a receipt replaces the form. Otherwise only the form's message and payment ID are replaced.
    """
    with errors_in_form(request, "account_answer.html.j2", payment_id=order.payment_id):
        response = await _send(console, session, order)
        if isinstance(response, pb.RefundResponse) and response.HasField("duplicate"):
            duplicate = response.duplicate
            return page(request, "account_answer.html.j2", 409, duplicate=duplicate, payment_id=order.payment_id)
        result = TransactionResult.from_proto(response.payment)
    if result.outcome == "declined":
        return page(request, "account_answer.html.j2", 402, declined=result, payment_id=new_payment_id())
    line = f"{order.action} {order.original_id}" + (f" {result.amount}" if order.has_amount else "")
    quote = "'" if '"' in order.memo else '"'
    line += f" memo {quote}{order.memo}{quote}" if order.memo else ""
    command = f"./cluster shell -u {session.user} -e {shlex.quote(f'{line} id {result.payment_id}')}"
    return receipt(request, "account_receipt.html.j2", action=order.action, result=result, command=command)


async def _send(
    console: Console, session: Session, order: _Order
) -> pb.RefundResponse | pb.CaptureResponse | pb.VoidResponse:
    """Return the gateway's response. Raises `ClientError`."""
    key, currency = order.payment_id, console.config.currency
    method: Any = order.action.title()
    amount = (None, read_amount(order.amount, currency), currency) if order.has_amount else (None, None, "")
    message = follow_on_request(method, (order.original_id, ""), key, order.memo, amount).message
    if isinstance(message, pb.RefundRequest):
        message.warns_of_duplicate, message.duplicate_id = True, order.duplicate_id
    assert isinstance(message, pb.RefundRequest | pb.CaptureRequest | pb.VoidRequest)
    return await session.call(console, message, deadlines.attempt_s)


@router.get("/payments/{transaction_id}/actions")
async def payment_actions(
    request: Request, console: CurrentConsole, session: CurrentSession, transaction_id: str
) -> Response:
    """Return the fragment of a payment's page in which its payee can refund, capture or void it."""
    if session.role != "customer":
        return Response()
    query = lookup_request(transaction_id)
    found = await session.call(console, query)
    payment = PaymentView.from_proto(found.payment)
    return page(request, "account_actions.html.j2", payment=payment, payment_id=new_payment_id())


# -- statements -----------------------------------------------------------------


class _Period(BaseModel):
    """The query for a statement.

    ``first`` and ``last`` are inclusive dates, such as 2026-04-01. By default, the statement covers the current
    month up to today.
    """

    first: str = ""
    last: str = ""
    user: str = ""
    bank: str = ""
    output: Literal["html", "csv", "xml"] = "html"
    version: Version = "02"
    dialect: Dialect | None = None


@router.get("/statement")
async def statement(
    request: Request, console: CurrentConsole, session: CurrentSession, period: Annotated[_Period, Query()]
) -> Response:
    """Show or download a statement for each account."""
    today = datetime.fromtimestamp(clock.now_s(), ZoneInfo(console.config.time_zone)).date()
    first, last = period.first or str(today.replace(day=1)), period.last or str(today)
    query = statements_request(first, last, bank=period.bank, user=period.user)
    query.movement_limit = _STATEMENT_ROWS_MAX if period.output == "html" else 0
    query.include_person_names = period.output == "html"
    parts = read_parts(console.gateway, query, session.metadata)
    name = "-".join(filter(None, ("statement", period.bank, first, last)))
    headers = {"Content-Disposition": f'attachment; filename="{name}.{period.output}"'}
    context: dict[str, Any] = {"first": first, "last": last, "user": period.user, "dialect": period.dialect}
    try:
        if period.output == "csv":
            return await download(
                parts, CsvEncoder(period.dialect or "standard", with_bom=True), "text/csv", headers
            )
        if period.output == "xml":
            return await download(parts, Camt053Encoder(period.version), "application/xml", headers)
        shown: dict[StatementSummary, tuple[Movement, ...]] = {}
        async for part in parts:
            shown[part.summary] = shown.get(part.summary, ()) + part.movements
    except (InvalidArgument, ResourceExhausted, Unavailable) as error:
        return page(request, "account_statement.html.j2", localize(error).status, error=error, **context)
    return page(request, "account_statement.html.j2", statements=shown.items(), **context)
