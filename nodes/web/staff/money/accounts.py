"""The Accounts screen, which lists all accounts and lets an operator change their balance or status.

As on a customer's screen, each form contains the payment ID of its transaction, so it is safe to submit it again.
"""

import shlex
from typing import Annotated, Literal
from urllib.parse import urlencode

from fastapi import APIRouter, Form, Query, Request, Response
from pydantic import BaseModel, BeforeValidator

from interbank import (
    InvalidArgument,
    NotFound,
    TransactionResult,
    Unavailable,
)
from interbank.arguments import new_payment_id
from interbank.csv_writer import Amount, Dialect, Row
from interbank.deadlines import deadlines
from interbank.models import Balance
from interbank.names import fold_bank, split_account
from interbank.v1 import account_pb2 as pb
from interbank.v1.payment_pb2 import AccountStatus, TransactionKind
from nodes.http_server.statements import RowPages, download_csv
from nodes.web.base.amounts import read_amount
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import page, receipt
from nodes.web.base.problems import localize
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import CurrentConsole
from nodes.web.staff.people import load_drawers, load_owners

_PAGE_SIZE = 50
_COLUMNS = "account", "bank", "status", "posted", "held", "reserved", "available", "currency"

router = APIRouter(prefix="/accounts")


class _Search(BaseModel):
    """The query of the screen. ``q`` is a user or an account, and ``after`` a page token."""

    q: str = ""
    bank: Annotated[str, BeforeValidator(fold_bank)] = ""
    status: Literal["", "active", "frozen", "closed"] = ""
    after: str = ""

    def to_request(self) -> pb.ListAccountsRequest:
        """Return the request for the largest possible page."""
        user, bank = split_account(self.q) or (self.q, self.bank)
        status = AccountStatus.Value(f"ACCOUNT_STATUS_{self.status.upper() or 'UNSPECIFIED'}")
        return pb.ListAccountsRequest(user=user, bank=bank, status=status, page_token=self.after)


class _Export(_Search):
    dialect: Dialect = "standard"


@router.get("")
async def list_accounts(
    request: Request, console: CurrentConsole, session: CurrentSession, search: Annotated[_Search, Query()]
) -> Response:
    """Show a page of accounts."""
    query = search.to_request()
    if not search.status:  # The size counts the accounts examined, of which few may have the status.
        query.page_size = _PAGE_SIZE
    try:
        listed = await session.call(console, query, deadlines.slow_call_s)
    except InvalidArgument as error:
        return page(request, "accounts.html.j2", 400, search=search, error=localize(error, {"user": "q"}))
    return page(
        request,
        "accounts.html.j2",
        search=search,
        balances=[*map(Balance.from_proto, listed.accounts)],
        owners=await load_owners(console, session, [balance.account for balance in listed.accounts]),
        unavailable_banks=listed.unavailable_banks,
        next_query=listed.next_page_token and urlencode(search.model_dump() | {"after": listed.next_page_token}),
    )


@router.get("/export")
async def export_accounts(
    console: CurrentConsole, session: CurrentSession, search: Annotated[_Export, Query()]
) -> Response:
    """Download all matching accounts with their current balances. The download fails if a bank is unavailable."""

    async def pages() -> RowPages:
        query = search.to_request()
        async for listed in session.pages(console, query, deadlines.slow_call_s):
            if listed.unavailable_banks:
                raise Unavailable(
                    f"{listed.unavailable_banks[0]} is unavailable; retry later, or select another bank"
                )
            yield (_to_row(Balance.from_proto(each)) for each in listed.accounts)

    return await download_csv("accounts", _COLUMNS, pages(), search.dialect)


def _to_row(balance: Balance) -> Row:
    figures = balance.posted_minor, balance.held_minor, balance.reserved_minor, balance.available_minor
    amounts = [Amount(minor, balance.currency) for minor in figures]
    return balance.account, balance.account.partition("@")[2], balance.status, *amounts, balance.currency


class _Change(BaseModel):
    """A change to an account. ``verb`` is the equivalent subcommand of `cluster account`."""

    verb: Literal["", "deposit", "withdraw", "freeze", "unfreeze", "close"] = ""
    amount: str = ""

    def amount_minor(self, currency: str) -> int:
        """Return the amount, which is 0 for a change of status. Raises `InvalidArgument`."""
        return read_amount(self.amount, currency) if self.verb in ("deposit", "withdraw") else 0


@router.get("/{account}")
async def show_account(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    account: str,
    change: Annotated[_Change, Query()],
) -> Response:
    """Show an account. If the query selects a change, also explain its effect and show the form to confirm it."""
    user, _, bank = account.partition("@")
    query = pb.ListAccountsRequest(user=user, bank=bank, page_size=1)
    listed = await session.call(console, query)
    if listed.unavailable_banks:
        raise Unavailable(f"{listed.unavailable_banks[0]} is unavailable, so this account cannot be shown")
    balance = next((Balance.from_proto(each) for each in listed.accounts if each.account == account), None)
    if balance is None:
        raise NotFound("there is no such account")
    context = {
        "balance": balance,
        "change": change,
        "drawer": (await load_drawers(console, session, user)).get(account),
    }
    try:
        amount_minor = change.amount_minor(balance.currency)
    except InvalidArgument as error:
        return page(request, "accounts_details.html.j2", 400, error=error, **context)
    return page(
        request, "accounts_details.html.j2", 200, amount_minor=amount_minor, payment_id=new_payment_id(), **context
    )


class _Order(_Change):
    """The fields of the confirmation form. The gateway identifies the operator from the session token."""

    payment_id: str
    reason: str = ""
    is_cash: bool = False


@router.post("/{account}", dependencies=[requires_role_for(pb.ChangeAccountRequest)])
async def change_account(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    account: str,
    order: Annotated[_Order, Form()],
) -> Response:
    """Submit a change to an account once.

    On success, a receipt replaces the form. Otherwise only the form's message and payment ID are replaced.
    """
    kind = {"": "unspecified", "withdraw": "withdrawal"}.get(order.verb, order.verb)
    with errors_in_form(
        request, "accounts_answer.html.j2", fields={"memo": "reason"}, payment_id=order.payment_id
    ):
        change = pb.ChangeAccountRequest(
            payment_id=order.payment_id,
            kind=TransactionKind.Value(f"TRANSACTION_KIND_{kind.upper()}"),
            account=account,
            amount_minor=order.amount_minor(console.config.currency),
            currency=console.config.currency,
            memo=order.reason,
            is_cash=order.is_cash,
        )
        response = await session.call(console, change, deadlines.attempt_s)
        result = TransactionResult.from_proto(response.payment)
    if result.outcome == "declined":
        return page(
            request, "accounts_answer.html.j2", 402, declined=response.payment, payment_id=new_payment_id()
        )
    amount = [str(result.amount)] if result.amount_minor else []
    options = "--id", result.payment_id, "--reason", order.reason, "--by", session.user
    cash = ["--cash"] if order.is_cash else []
    command = shlex.join(["./cluster", "account", order.verb, account, *amount, *options, *cash])
    return receipt(request, "accounts_receipt.html.j2", account=account, result=result, command=command)
