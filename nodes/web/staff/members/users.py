"""The Users screen, which lists the users in the gateway's registry and lets an operator change them.

A change takes two requests. The first explains its effect and returns a confirmation form with an idempotency key.
The second submits the change with the operator's own password, which the gateway requires for every change except
protective ones, such as disabling a user. Operators never enter another user's password: they pass on an
activation link, with which the user chooses a password or a passkey.
"""

import shlex
from collections.abc import Sequence
from typing import Annotated, Any, Literal
from urllib.parse import urlencode
from uuid import uuid4

from fastapi import APIRouter, Form, Query, Request, Response
from pydantic import BaseModel, BeforeValidator, Field, SecretStr

from interbank import ApiKey, InvalidArgument, NotFound
from interbank.deadlines import deadlines
from interbank.money import format_amount
from interbank.names import fold_user, is_user_name, split_account
from interbank.v1 import admin_pb2 as pb
from interbank.v1 import api_key_pb2, payout_pb2
from nodes.core.users.merchants import parse_merchant, validate_merchant_name
from nodes.core.users.registry import Merchant
from nodes.web.base.amounts import read_amount
from nodes.web.base.demo_users import has_supplied_password
from nodes.web.base.forms import errors_in_form
from nodes.web.base.mistakes import SENTENCES
from nodes.web.base.pages import load_page, page, receipt
from nodes.web.base.problems import FormError
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.staff.people import load_money

_LATEST_PAYOUTS = 6
_PAGE_SIZE = 50

OWN_PASSWORD = {"password": "operator_password"}
"""The field in which an operator confirms a change with their own password."""

UserName = Annotated[str, BeforeValidator(fold_user)]

router = APIRouter(prefix="/users")


@router.get("")
async def list_users(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    q: str = "",
    after: str = "",
) -> Response:
    """Show a page of the users whose names or contacts contain the words of ``q``. ``after`` is a page token."""
    user, bank = split_account(q) or ("", "")
    text = user if bank in console.config.banks else q  # Otherwise it may be part of an email address.
    query = pb.ListUsersRequest(search=text, page_size=_PAGE_SIZE, page_token=after)
    try:
        listed = await session.call(console, query, deadlines.attempt_s)
    except InvalidArgument as error:
        return page(request, "users.html.j2", 400, q=q, error=error)
    next_query = listed.next_page_token and urlencode({"q": q, "after": listed.next_page_token})
    shown: dict[str, Any] = {"q": q, "after": after, "users": listed.users, "next_query": next_query}
    if console.config.has_mail and not (q or after):
        rejected = pb.ListUsersRequest(only_rejected=True)
        shown["rejected"] = await session.call(console, rejected)
    return page(request, "users.html.j2", 200, **shown)


async def find_user(console: Console, session: Session, name: str) -> pb.User | None:
    """Return the user who has exactly this login name, if any. Raises `ClientError`."""
    query = pb.ListUsersRequest(prefix=name, page_size=1)
    listed = await session.call(console, query)
    return next((user for user in listed.users if user.name == name), None)


class _Change(BaseModel):
    """A change to a user. An empty limit means the default, and ``bank`` and ``opening`` are parallel lists."""

    verb: Literal[
        "",
        "add",
        "disable",
        "display-name",
        "enable",
        "invite",
        "limits",
        "restore-mail",
        "role",
        "open",
        "end-sessions",
        "merchant",
        "no-merchant",
        "secure",
    ] = ""
    role: Literal["customer", "operator", "auditor"] = "customer"
    per_payment: str = ""
    per_day: str = ""
    bank: list[str] = []
    opening: list[str] = []
    merchant_name: str = ""
    origins: str = ""
    """The merchant's origins, separated by white space."""
    is_cashier: bool = False
    float_size: str = ""
    """The corrected size of a cashier's float, or empty to keep the size."""

    @property
    def openings(self) -> dict[str, str]:
        """The opening balance, as it was typed, at each bank that has one."""
        return {bank: text for bank, text in zip(self.bank, self.opening, strict=False) if text}

    def accounts(self, currency: str) -> dict[str, int]:
        """Return `openings` in minor units. Raises `InvalidArgument`."""
        texts = self.openings
        if self.verb == "open" and not texts:
            raise FormError("choose a bank and enter an opening balance, which may be 0", "opening")
        accounts = {}
        for bank, text in texts.items():
            try:
                accounts[bank] = read_amount(text, currency, may_be_zero=True)
            except FormError as error:
                raise FormError(f"check the opening balance at {bank}. {error}", "opening") from None
        return accounts

    def limits(self, currency: str) -> dict[str, int | None]:
        """Return both limits by field. Raises `InvalidArgument`."""
        return {
            name: read_amount(text, currency, name, may_be_zero=True) if text else None
            for name, text in (("per_payment", self.per_payment), ("per_day", self.per_day))
        }

    def merchant(self, currency: str) -> Merchant | None:
        """Return the merchant that the change sets, if any. Raises `InvalidArgument`."""
        if self.verb != "merchant":
            return None
        float_minor = read_amount(self.float_size, currency, "float_size") if self.float_size else 0
        return read_merchant(
            self.merchant_name, self.origins.split(), is_cashier=self.is_cashier, float_minor=float_minor
        )


def read_merchant(name: str, origins: Sequence[str] = (), *, is_cashier: bool, float_minor: int = 0) -> Merchant:
    """Return the merchant that a form describes. Raises `FormError`."""
    try:
        validate_merchant_name(name)
    except ValueError as error:
        raise FormError(f"the name {error}", "merchant_name") from error
    if float_minor and not is_cashier:
        raise FormError("only a cashier can have a float", "float_size")
    try:
        return parse_merchant(name, origins, is_cashier=is_cashier, float_minor=float_minor)
    except ValueError as error:
        raise FormError(str(error), "origins") from error


def read_user_name(text: str) -> str:
    """Return the name of a new user. Raises `FormError`."""
    if not is_user_name(text):
        raise FormError(SENTENCES["user"], "name")
    return text


def _preview(console: Console, change: _Change) -> dict[str, object]:
    """Return what the form that orders ``change`` needs. Raises `InvalidArgument`."""
    currency = console.config.currency
    return {
        "accounts": change.accounts(currency),
        "limits": change.limits(currency),
        "merchant": change.merchant(currency),
        "key": uuid4().hex,
    }


class _NewUser(_Change):
    name: UserName = ""


@router.get("/_new")  # no user's name starts with _
async def new_user(
    request: Request, console: CurrentConsole, session: CurrentSession, change: Annotated[_NewUser, Query()]
) -> Response:
    """Ask for a new user's name, role and accounts, and then show the form that adds the user."""
    try:
        name = read_user_name(change.name) if change.verb else ""
        if await find_user(console, session, name):
            raise FormError(f"there is already a user {name}, and user names are never reused", "name")
        preview = _preview(console, change)
    except InvalidArgument as error:
        return page(request, "users_new.html.j2", 400, change=change, error=error)
    return page(request, "users_new.html.j2", 200, change=change, **preview)


class _Shown(_Change):
    after: str = ""
    """The token of a page of the user's mandates."""


async def _load_payouts(console: Console, session: Session, name: str) -> list[tuple[str, payout_pb2.Payout]]:
    """Return the latest payouts whose money has left a user's wallet, each with the name of its state."""
    query = payout_pb2.ListPayoutsRequest(user=name)
    listed = await session.call(console, query)
    moved = [it for it in listed.payouts if it.withdrawal_id and not it.replaced_by]
    moved.sort(key=lambda payout: payout.withdrawn_at.seconds, reverse=True)
    states = (payout_pb2.PayoutState.Name(it.state).removeprefix("PAYOUT_STATE_") for it in moved)
    return [(state.lower().replace("_", " "), it) for state, it in zip(states, moved, strict=True)][
        :_LATEST_PAYOUTS
    ]


@router.get("/{name}")
async def show_user(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    name: UserName,
    change: Annotated[_Shown, Query()],
) -> Response:
    """Show a user. If the query selects a change, also explain its effect and show the form to confirm it."""
    if (user := await find_user(console, session, name)) is None:
        raise NotFound("there is no such user")
    query = api_key_pb2.ListUserApiKeysRequest(user=name)
    listed = await session.call(console, query)
    shown: dict[str, Any] = {"user": user, "change": change, "keys": [*map(ApiKey.from_proto, listed.api_keys)]}
    mandates = pb.ListUserMandatesRequest(user=name, page_size=_PAGE_SIZE, page_token=change.after)
    shown["listed"] = await session.call(console, mandates)
    if change.verb in ("", "enable"):  # Closed accounts show that a member has left.
        shown |= await load_money(console, session, user)
    if not change.verb:
        owner = payout_pb2.GetPayoutDestinationRequest(user=name)
        found = await session.call(console, owner)
        shown["destination"] = found.destination
        shown["payouts"] = await _load_payouts(console, session, name)
    try:
        preview = _preview(console, change)
    except InvalidArgument as error:
        return page(request, "users_details.html.j2", 400, **shown, error=error)
    return page(request, "users_details.html.j2", 200, **shown, **preview)


class _Order(_Change):
    """The fields of the confirmation form. The gateway identifies the operator from the session token."""

    idempotency_key: str = Field("", max_length=64)
    reason: str = ""
    operator_password: SecretStr = SecretStr("")
    keep_mandates: bool = False
    display_name: str = ""
    """Only the confirmation form asks for the name, because a proxy may log the query of the first request."""
    contact: str = ""


@router.post("/{name}", dependencies=[requires_role_for(pb.ChangeUserRequest)])
async def change_user(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    name: UserName,
    order: Annotated[_Order, Form()],
) -> Response:
    """Submit a change to a user once.

    On success, a receipt replaces the form. Otherwise only the form's message is replaced.
    """
    if not order.verb:
        raise InvalidArgument("the form does not say what to change")
    with errors_in_form(request, "users_answer.html.j2", fields=OWN_PASSWORD):
        fields, arguments = await _translate(console, name, order)
        fields |= {"name": name, "reason": order.reason, "idempotency_key": order.idempotency_key}
        report: pb.AddUserResponse | pb.SecureUserResponse | pb.ChangeUserResponse
        if order.verb == "secure":
            securing, timeout_s = pb.SecureUserRequest(**fields), deadlines.slow_call_s
            report = await session.call(console, securing, timeout_s)
        elif order.verb == "add":
            addition = pb.AddUserRequest(**fields, operator_password=order.operator_password.get_secret_value())
            report = await session.call(console, addition)
        else:
            change = pb.ChangeUserRequest(**fields, operator_password=order.operator_password.get_secret_value())
            report = await session.call(console, change)
    user = report.user
    if user.name == session.user and not user.sessions:
        session.has_ended = True  # at once, and so that an outage does not revive it
        return load_page("/login")
    verb, *options = arguments
    command = shlex.join(
        ["./cluster", "user", verb, name, *options, "--reason", order.reason, "--by", session.user]
    )
    return receipt(request, "users_receipt.html.j2", user=user, report=report, verb=order.verb, command=command)


async def _translate(console: Console, name: str, order: _Order) -> tuple[dict[str, Any], list[str]]:
    """Return the fields of the request, and the arguments of `cluster user` that do the same."""
    currency, fields, options = console.config.currency, dict[str, Any](), []
    if order.verb in ("add", "role"):
        fields["role"] = f"ROLE_{order.role.upper()}"
        options += ["--role", order.role]
    if order.verb in ("add", "open"):
        for bank, minor in order.accounts(currency).items():
            fields.setdefault("accounts", []).append({"bank": bank, "opening_minor": minor})
            options += ["--account", f"{bank}={format_amount(minor, currency)}"]
    if order.verb == "limits":
        for limit, minor_or_none in order.limits(currency).items():
            fields.setdefault("limits", {})[f"{limit}_minor"] = minor_or_none
            fields[f"remove_{limit}_limit"] = minor_or_none is None
            text = "none" if minor_or_none is None else format_amount(minor_or_none, currency)
            options += [f"--{limit.replace('_', '-')}", text]
    for option, text in ("display-name", order.display_name), ("contact", order.contact):
        if order.verb == "display-name" or (order.verb == "add" and text):
            fields[option.replace("-", "_")] = text
            options += [f"--{option}", text] if text else [f"--no-{option}"]
    if merchant := order.merchant(currency):
        fields["merchant"] = {
            "name": merchant.name,
            "origins": merchant.origins,
            "is_cashier": merchant.is_cashier,
            "float_minor": merchant.float_minor,
        }
        options += ["--merchant", merchant.name, *(f"--origin={origin}" for origin in merchant.origins)]
        options += ["--cashier"] if merchant.is_cashier else []
        if order.verb != "add":  # The form replaces the registration, but the command keeps what is not given.
            options += [] if merchant.is_cashier else ["--no-cashier"]
            options += [] if merchant.origins else ["--no-origins"]
        options += ["--float", format_amount(merchant.float_minor, currency)] if merchant.float_minor else []
    if order.verb == "enable":
        await _refuse_demo_password(console, name)
    flags = {"invite": {"invite": True}, "disable": {"is_disabled": True}, "enable": {"is_disabled": False}}
    fields |= flags.get(order.verb, {})
    for field, option, is_set in (
        ("remove_merchant", "--no-merchant", order.verb == "no-merchant"),
        ("restore_mail_links", "--restore-mail-links", order.verb == "restore-mail"),
        ("end_sessions", "--end-sessions", order.verb == "end-sessions"),
        ("keep_mandates", "--keep-mandates", order.verb == "invite" and order.keep_mandates),
        ("invite", "--invite", order.verb == "add"),
    ):
        if is_set:
            fields[field] = True
            options.append(option)
    is_command = order.verb in ("add", "disable", "enable", "invite", "secure")
    return fields, [order.verb if is_command else "set", *options]


async def _refuse_demo_password(console: Console, name: str) -> None:
    """Refuse as `cluster user enable` does. A cluster can be exported with demo users who are only disabled."""
    if not console.config.allow_demo_passwords and await has_supplied_password(console.gateway, name):
        raise InvalidArgument(
            f"{name} has a demo password, which everybody knows: secure the account first, which removes it"
        )


@router.post("/{name}/api-keys/{key_id}/revoke")
async def revoke_api_key(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    name: str,
    key_id: str,
    reason: Annotated[str, Form()] = "",
) -> Response:
    """Revoke a key of any user, as an operator."""
    order = api_key_pb2.RevokeUserApiKeyRequest(user=name, id=key_id, reason=reason)
    await session.call(console, order)
    command = shlex.join(
        ["./cluster", "user", "revoke-key", name, key_id, "--reason", reason, "--by", session.user]
    )
    return receipt(request, "users_revoked.html.j2", name=name, revoked=key_id, command=command)


@router.post("/{name}/mandates/{mandate_id}/revoke")
async def revoke_mandate(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    name: str,
    mandate_id: str,
    reason: Annotated[str, Form()] = "",
) -> Response:
    """Revoke a mandate of any user, as an operator."""
    order = pb.RevokeUserMandateRequest(user=name, mandate_id=mandate_id, reason=reason)
    await session.call(console, order)
    command = shlex.join(
        ["./cluster", "user", "revoke-mandate", name, mandate_id, "--reason", reason, "--by", session.user]
    )
    return receipt(request, "users_revoked.html.j2", name=name, revoked="a mandate", command=command)
