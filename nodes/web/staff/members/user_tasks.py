"""The forms that replace a lost phone, add a stall or a cashier, and let members leave.

Each form is one call to the gateway, and therefore one proposal. The form contains the call's idempotency key, so
sending it again completes the steps that are left.
"""

import asyncio
from typing import Annotated, Literal
from uuid import uuid4

from fastapi import APIRouter, Form, Request, Response
from google.protobuf.json_format import MessageToJson, Parse, ParseError
from pydantic import BaseModel, Field, SecretStr

from interbank import InvalidArgument, NotFound
from interbank.deadlines import deadlines
from interbank.lists.rows import ListError
from interbank.v1 import access_pb2, account_pb2, payment_pb2
from interbank.v1 import admin_pb2 as pb
from nodes.spreadsheets.leavers_file import read_leavers
from nodes.web.base.amounts import read_amount
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page, page, receipt
from nodes.web.base.problems import FormError
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.staff.lists import read_list_form
from nodes.web.staff.members.users import OWN_PASSWORD, UserName, find_user, read_merchant, read_user_name

_Kind = Literal["stall", "cashier"]

router = APIRouter(prefix="/users")


class _Order(BaseModel):
    """The fields that all of the forms have. The gateway identifies the operator from the session token."""

    idempotency_key: str = Field("", max_length=64)
    reason: str = ""
    operator_password: SecretStr = SecretStr("")


class _NewMerchant(_Order):
    """A new stall or cashier. The amounts are as they were typed, and an empty limit means the default."""

    kind: _Kind = "stall"
    name: UserName = ""
    merchant_name: str = ""
    bank: str = ""
    float_amount: str = ""
    per_payment: str = ""
    per_day: str = ""


class _Departure(_Order):
    """``bank`` and ``amount_minor`` are parallel lists of the balances that the form has shown."""

    bank: list[str] = []
    amount_minor: list[Annotated[int, Field(ge=0, lt=2**63)]] = []
    iban: str = ""
    holder: str = ""


@router.get("/_new/merchant", dependencies=[requires_role_for(pb.ListUsersRequest)])
async def show_addition(request: Request, kind: _Kind = "stall") -> Response:
    """Show the form that adds a stall or a cashier."""
    return page(request, "user_tasks_add.html.j2", kind=kind, key=uuid4().hex)


@router.post("/_new/merchant", dependencies=[requires_role_for(pb.AddUserRequest)])
async def add_merchant(
    request: Request, console: CurrentConsole, session: CurrentSession, order: Annotated[_NewMerchant, Form()]
) -> Response:
    """Add and invite a stall or a cashier, and deposit a cashier's float."""
    currency, is_cashier = console.config.currency, order.kind == "cashier"

    def read_optional(field: str, text: str) -> int | None:
        return read_amount(text, currency, field, may_be_zero=True) if text else None

    with errors_in_form(request, "user_tasks_answer.html.j2", fields=OWN_PASSWORD, name=order.name):
        merchant = read_merchant(order.merchant_name, is_cashier=is_cashier)
        addition = pb.AddUserRequest(
            name=read_user_name(order.name),
            role=access_pb2.ROLE_CUSTOMER,
            accounts=[pb.UserAccount(bank=order.bank)],
            merchant=pb.Merchant(name=merchant.name, is_cashier=is_cashier),
            limits=pb.UserLimits(
                per_payment_minor=read_optional("per_payment", order.per_payment),
                per_day_minor=read_optional("per_day", order.per_day),
            ),
            float_minor=read_optional("float_amount", order.float_amount) or 0,
            invite=True,
            reason=order.reason,
            idempotency_key=order.idempotency_key,
            operator_password=order.operator_password.get_secret_value(),
        )
        added = await session.call(console, addition, deadlines.slow_call_s)
        return receipt(request, "user_tasks_receipt.html.j2", done="Added", user=added.user, report=added)


@router.get("/{name}/lost-phone")
async def show_replacement(
    request: Request, console: CurrentConsole, session: CurrentSession, name: UserName
) -> Response:
    """Show the form that replaces a member's login."""
    user = await _require_user(console, session, name)
    return page(request, "user_tasks_replace.html.j2", user=user, key=uuid4().hex)


@router.post("/{name}/lost-phone", dependencies=[requires_role_for(pb.SecureUserRequest)])
async def replace_login(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    name: UserName,
    order: Annotated[_Order, Form()],
) -> Response:
    """Secure a member's account, and create an activation link."""
    with errors_in_form(request, "user_tasks_answer.html.j2", fields=OWN_PASSWORD, name=name):
        securing = pb.SecureUserRequest(
            name=name,
            invite=True,
            reason=order.reason,
            idempotency_key=order.idempotency_key,
            operator_password=order.operator_password.get_secret_value(),
        )
        timeout_s = deadlines.slow_call_s
        report = await session.call(console, securing, timeout_s)
        done = "Replaced the login of"
        return receipt(request, "user_tasks_receipt.html.j2", done=done, user=report.user, report=report)


@router.get("/{name}/leave")
async def show_departure(
    request: Request, console: CurrentConsole, session: CurrentSession, name: UserName
) -> Response:
    """Show a member's balances, in the form that withdraws them."""
    user, query = await _require_user(console, session, name), account_pb2.ListAccountsRequest(user=name)
    listed = await session.call(console, query)
    balances = [balance for balance in listed.accounts if balance.status != payment_pb2.ACCOUNT_STATUS_CLOSED]
    context = {"user": user, "balances": balances, "unavailable": listed.unavailable_banks, "key": uuid4().hex}
    return page(request, "user_tasks_leave.html.j2", 200, **context)


@router.post("/{name}/leave", dependencies=[requires_role_for(pb.OffboardUserRequest)])
async def offboard(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    name: UserName,
    order: Annotated[_Departure, Form()],
) -> Response:
    """Let a member leave, and then load the member's page, which shows the payout."""
    with errors_in_form(request, "user_tasks_answer.html.j2", fields=OWN_PASSWORD, name=name):
        if len(order.bank) != len(order.amount_minor):
            raise InvalidArgument("the form is incomplete: reload the page")
        departure = pb.OffboardUserRequest(name=name, reason=order.reason, idempotency_key=order.idempotency_key)
        departure.iban, departure.holder = order.iban.strip(), order.holder.strip()
        departure.operator_password = order.operator_password.get_secret_value()
        for bank, amount_minor in zip(order.bank, order.amount_minor, strict=True):
            departure.balances.add(bank=bank, amount_minor=amount_minor)
        timeout_s = deadlines.slow_call_s
        left = await session.call(console, departure, timeout_s)
        return load_page(f"/users/{left.user.name}")


@router.get("/_leave/list", dependencies=[requires_role_for(pb.PreviewOffboardingRequest)])
async def ask_for_leavers(request: Request) -> Response:
    """Show the form that takes a list of members who leave."""
    return page(request, "user_tasks_leavers.html.j2", text="")


@router.post("/_leave/list", dependencies=[requires_role_for(pb.OffboardUsersRequest)])
async def preview_leavers(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show the balances of the members in a pasted or uploaded list, in the form that lets them leave."""
    form = await request.form()
    text, upload = str(form.get("text", "")), await read_list_form(form)
    content, choices = upload if upload.content else (text.encode(), upload.choices._replace(encoding=""))
    try:
        if bool(upload.content) == bool(text.strip()):
            raise FormError("either paste a list, or choose a file", "text")
        leavers, warnings = await asyncio.to_thread(read_leavers, content, choices)
        query = pb.PreviewOffboardingRequest(leavers=leavers)
        timeout_s = deadlines.bulk_call_s
        preview = await session.call(console, query, timeout_s)
    except ListError as error:
        return page(request, "user_tasks_leavers.html.j2", 400, text=text, **upload.context(error))
    except InvalidArgument as error:
        return page(request, "user_tasks_leavers.html.j2", 400, text=text, error=error, **upload.context())
    order = pb.OffboardUsersRequest(leavers=[row.leaver for row in preview.rows if not row.obstacle])
    context = {"rows": preview.rows, "leavers": MessageToJson(order, indent=None), "key": uuid4().hex}
    return page(request, "user_tasks_leavers.html.j2", 200, warnings=warnings, **context)


@router.post("/_leave/order", dependencies=[requires_role_for(pb.OffboardUsersRequest)])
async def offboard_leavers(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Let the members of a preview leave, and list those who have been left out."""
    # As a parameter, the form would be read before the session has raised the limit on the size of the body.
    form = await request.form()

    with errors_in_form(request, "user_tasks_answer.html.j2", fields=OWN_PASSWORD):
        try:
            leavers = Parse(str(form.get("leavers", "")), pb.OffboardUsersRequest()).leavers
        except ParseError:
            raise InvalidArgument("the form is incomplete: preview the list again") from None
        departures = pb.OffboardUsersRequest(
            leavers=leavers,
            reason=str(form.get("reason", "")),
            idempotency_key=str(form.get("idempotency_key", "")),
            operator_password=str(form.get("operator_password", "")),
        )
        timeout_s = deadlines.bulk_call_s
        report = await session.call(console, departures, timeout_s)
        count = len(leavers) - len(report.left_out)
        return receipt(request, "user_tasks_left.html.j2", count=count, left_out=report.left_out)


async def _require_user(console: Console, session: Session, name: str) -> pb.User:
    if (user := await find_user(console, session, name)) is None:
        raise NotFound("there is no such user")
    return user
