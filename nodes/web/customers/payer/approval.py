"""The approval page, on which a payer approves a payment request or a transfer (`nodes.web.base.links`).

`nodes.web.customers.payer.approval_states` has the table of its states, and says in which of them money moves.

For a request, pressing the button does not call the gateway. It stores an attempt with a new idempotency key in a
cookie (`nodes.web.customers.payer.attempts`), and redirects back to the page. The page then sends that attempt to
the gateway until it has an outcome. A reload, the back button and a second tab therefore all continue the same
attempt. The gateway guarantees that at most one approval of a request commits, without relying on this module.

If the payer has a passkey, the button does call the gateway, because a passkey confirmation is valid for only one
call. The browser receives the attempt together with the challenge, so a reload still finds the outcome.

A transfer needs no such cookie, because its idempotency key is part of the page's address.

Link scanners, previews and prefetches also request the page. Unless the browser has an attempt, showing the page
changes nothing.
"""

import asyncio
from contextlib import suppress
from functools import lru_cache
from http import HTTPStatus
from io import BytesIO
from typing import Annotated, Any

import segno
from fastapi import APIRouter, Depends, Form, Request, Response
from fastapi.responses import PlainTextResponse
from pydantic import BaseModel, Field

from interbank import (
    ClientError,
    InvalidArgument,
    NotFound,
    NotStarted,
    PaymentView,
    PermissionDenied,
    Rejected,
    Unauthenticated,
)
from interbank.arguments import new_payment_id
from interbank.enums import require_known_outcome
from interbank.models import Balances
from interbank.v1 import checkout_pb2 as pb
from interbank.v1 import payment_pb2
from interbank.v1.access_pb2 import ROLE_CUSTOMER
from nodes.common.tasks import first_to_end
from nodes.core.users.passkeys import passkey_host
from nodes.core.users.providers import STAFF
from nodes.http_server.gateway import PasskeyPrompt, cancel_on_disconnect
from nodes.http_server.problems import Problem, to_problem
from nodes.rpc.errors import PASSKEY_FIELD
from nodes.rpc.fair_queue import FairQueue
from nodes.web.base.amounts import read_amount
from nodes.web.base.cookies import APPROVAL_PATH, has_timed_out
from nodes.web.base.demo_users import working_demo_users
from nodes.web.base.i18n import N_, _
from nodes.web.base.links import SEND_PATH, Link, parse_link
from nodes.web.base.pages import page, redirect
from nodes.web.base.problems import FormError, explain, localize
from nodes.web.base.sessions import (
    CurrentSession,
    Session,
    call_as_visitor,
    current_session,
    end_session,
    enter_new_session,
    is_wallet_open,
    list_providers,
    postpone_idle_deadline,
    report_activity,
    requires_role_for,
    wait_in,
)
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.customers.payer import attempts
from nodes.web.customers.payer.approval_states import (
    Answer,
    Result,
    State,
    can_approve,
    choose_state,
    choose_visitor_state,
    find_unsent_amount,
    is_declined_transfer,
    is_top_up,
    keeps_attempt,
    may_open_wallet,
)
from nodes.web.customers.wallet.passkeys import verify_login

_OPEN = pb.PAYMENT_REQUEST_STATUS_OPEN
_RETRIES_FOLLOWED_MAX = 20
_TIMEOUT_S = 5.0
"""How long to wait for the gateway before showing the payer a page that explains the delay."""
_BALANCE_TIMEOUT_S = 2.0
_NO_FRESH_LOGIN = N_("your bank's login cannot confirm recurring payments: ask the bank, or use another account")
_LONG_POLL_S = 25.0
"""Shorter than the timeout in approval.js, and than the usual timeouts of reverse proxies."""
_DEMO_USERS_MAX = 3
_PURPOSE_HEADERS = "sec-purpose", "purpose", "x-purpose", "x-moz"
"""The standard header that marks a prefetch, and its predecessors in Chrome, Safari and Firefox."""

_payers = FairQueue(64, per_source=8)
"""A crowd of payers waits here. At the gateway, the wait would count against each call's deadline."""

router = APIRouter()
_routes = APIRouter(prefix="/{link}")


async def _current_link(request: Request) -> Link:
    return parse_link(request.url.path)


_Link = Annotated[Link, Depends(_current_link)]


class _Entries(BaseModel):
    """What the payer enters for a transfer, and the equal payment of which the page has warned."""

    amount: str = ""
    memo: str = ""
    duplicate_id: str = Field("", pattern="^[0-9a-f-]{0,36}$")

    def to_order(self, link: Link, currency: str) -> pb.ApproveRequest:
        """Return the approval without its payer. Raises `FormError`."""
        if transfer := link.transfer:
            transfer.amount_minor = read_amount(self.amount, currency)
            transfer.memo, transfer.duplicate_id = self.memo, self.duplicate_id
        return pb.ApproveRequest(link=link.secret, transfer=transfer, warns_of_duplicate=True)


class _Approval(_Entries):
    bank: str = Field(pattern="^[A-Za-z0-9_-]{1,64}$")
    grants_mandate: bool = False


@_routes.get("")
@_routes.head("")
async def show(request: Request, console: CurrentConsole, link: _Link) -> Response:
    """Show the current state of the payment, after sending any attempt whose outcome is still unknown."""
    if _is_speculative(request) and attempts.may_have_attempt(request, link.secret):
        # The outcome is shown only once, and nobody may see this response. If somebody does, the page continues.
        return _page(request, State.WAITING, link)
    with suppress(Unauthenticated):
        session = await current_session(request, console)
        if session.role == "customer":
            attempt = attempts.read_attempt(request, link.secret, session)
            order = _to_order(link, session, attempt) if attempt else None
            return await _show_to_customer(request, console, session, link, order)
    # A camera's scan has the value "none". So has a prefetch, even if another site has asked for it.
    is_scanned = request.headers.get("sec-fetch-site") == "none" and not _is_speculative(request)
    return await show_login(request, console, link, opens_wallet=is_scanned)


def _is_speculative(request: Request) -> bool:
    purposes = (request.headers.get(name, "") for name in _PURPOSE_HEADERS)
    return request.method == "HEAD" or any("prefetch" in text or "preview" in text for text in purposes)


@_routes.get("/status")
async def status(request: Request, console: CurrentConsole, link: _Link, *, wait: bool = False) -> Response:
    """Tell a page that is being displayed whether its payment request is still open.

    The payer may have paid it on another device in the meantime. With ``wait``, this is a long poll: the response
    is delayed until the request closes, and has the status 204 if that does not happen in time.
    """
    if wait:
        request.state.is_long_poll = True
        closed = console.links.wait_until_closed(console.gateway, link.secret)
        try:
            async with asyncio.timeout(_LONG_POLL_S):
                await cancel_on_disconnect(request, first_to_end(closed, request.app.state.stop.wait()))
        except TimeoutError, Problem:
            return Response(status_code=HTTPStatus.NO_CONTENT)
    checkout = (await read_checkout(request, console, link)).checkout
    return PlainTextResponse("open" if checkout.status == _OPEN else "closed")


@_routes.get("/qr.svg")
async def qr_code(request: Request, console: CurrentConsole, link: _Link) -> Response:
    """Return the QR code of the link. Drawing it is expensive, and only wide screens show and request it."""
    checkout = (await read_checkout(request, console, link)).checkout
    return Response(_draw_qr_code(checkout.url), media_type="image/svg+xml")


@lru_cache(maxsize=512)  # The pages before and after the login show the same code.
def _draw_qr_code(url: str) -> bytes:
    image = BytesIO()
    segno.make_qr(url).save(image, kind="svg", omitsize=True, light="#fff", border=3)
    return image.getvalue()


@_routes.get("/activity")
@_routes.post("/activity")
async def activity(request: Request, console: CurrentConsole) -> Response:
    """Report or extend the idle deadline of the approval page's cookie, as /activity does for the console.

    An error is returned as a bare status, without an error page.
    """
    try:
        return await report_activity(request, console, await current_session(request, console))
    except (ClientError, Problem) as error:
        return Response(status_code=to_problem(error).status)


@_routes.post("", dependencies=[requires_role_for(pb.ApproveRequest)])
async def approve(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    link: _Link,
    form: Annotated[_Approval, Form()],
) -> Response:
    """Send a transfer, or start an attempt to approve a request unless an earlier one has no outcome yet."""
    if link.is_transfer:
        order = form.to_order(link, console.config.currency)
        order.payer_account = f"{session.user}@{form.bank}"
        return await _show_to_customer(request, console, session, link, order)
    earlier = attempts.read_attempt(request, link.secret, session)
    payment_id = earlier.payment_id if earlier else new_payment_id()
    attempt = attempts.Attempt(payment_id, form.bank, form.grants_mandate, form.duplicate_id)
    if session.has_passkey:
        try:
            return await _show_to_customer(request, console, session, link, _to_order(link, session, attempt))
        except PasskeyPrompt as prompt:
            response: Response = prompt.to_response()
    else:
        response, attempt = redirect(link.url), earlier or attempt
    if attempt != earlier:
        attempts.write_attempt(request, response, link.secret, session, attempt)
    return response


@router.post(APPROVAL_PATH + "{link}/passkey")
async def log_in_and_approve(
    request: Request, console: CurrentConsole, link: _Link, form: Annotated[_Entries, Form()]
) -> Response:
    """Log in and pay a merchant with one passkey prompt, from the account that the form would have preselected."""
    order = form.to_order(link, console.config.currency)
    done = await verify_login(request, console, link.url, order)
    if isinstance(done, Response):
        return done
    session = enter_new_session(request, console, done.login, login := Response())
    order.payment_id = new_payment_id()
    if len(done.accounts) == 1:  # There is nothing to choose, so no bank is asked for a balance.
        order.payer_account = done.accounts[0]
    try:
        response = await _show_to_customer(request, console, session, link, order, is_signed=True)
    except ClientError as error:  # The browser needs the session in order to learn the outcome.
        response = await respond_with_error(request, error)
    for cookie in login.headers.getlist("set-cookie"):
        response.headers.append("set-cookie", cookie)
    return response


@_routes.post("/logout")
async def log_out(request: Request, console: CurrentConsole, session: CurrentSession, link: _Link) -> Response:
    """End the session, so that a different user can log in and pay."""
    return await end_session(request, console, session, redirect(link.url))


for _prefix in (APPROVAL_PATH, SEND_PATH):
    router.include_router(_routes, prefix=_prefix.rstrip("/"))


async def respond_with_error(request: Request, error: Exception) -> Response:  # noqa: PLR0911
    """Show an error page. It omits the error's message, which may contain an internal address."""
    problem = localize(error)
    try:
        code, link = problem.status, parse_link(request.url.path)
    except NotFound:
        return _page(request, State.UNKNOWN, None, code=404)
    if isinstance(error, FormError) or PASSKEY_FIELD in dict(problem.violations):
        return problem.to_response()  # static/passkeys.js shows it in the form
    if isinstance(error, ClientError) and error.reason == "TOO_MANY_LOOKUPS":
        return _page(request, State.REFUSED, link, code=code, error=explain(error))
    if code == HTTPStatus.METHOD_NOT_ALLOWED and request.url.path == link.url:
        return Response(status_code=code, headers={"Allow": "GET, HEAD, POST"})
    session = getattr(request.state, "session", None)
    if isinstance(error, PermissionDenied) and session and session.role != "customer":
        with suppress(ClientError):
            return await show_login(request, request.app.state.console, link, code)
    if request.method == "POST" and code < 429:
        return redirect(link.url)  # a stale form has approved nothing; the page has a new one
    if code < 429:
        return _page(request, State.UNKNOWN, link, code=404)
    may_have_paid = attempts.may_have_attempt(request, link.secret) or hasattr(request.state, "has_approved")
    return _page(request, State.WAITING if may_have_paid else State.UNAVAILABLE, link, code=code)


async def show_login(  # noqa: PLR0913
    request: Request,
    console: Console,
    link: Link,
    code: int = 200,
    error: str = "",
    *,
    user: str = "",
    field: object = None,
    opens_wallet: bool = False,
) -> Response:
    """Show the payment with the ways to log in, one of which may also pay.

    This page is for a visitor who is not logged in as a customer, or who must log in again to grant a mandate.
    ``code`` is the HTTP status of a failed login, and ``error`` explains it. ``field`` is the field at fault.
    ``opens_wallet`` means that the visitor has come from no other site, so the login opens the wallet too if the
    payment allows that.
    """
    try:
        seen = await read_checkout(request, console, link)
    except NotFound:
        seen = None
    if (providers := console.providers.get(None)) is None:
        providers = [name for name in await list_providers(request, console) if name != STAFF]
        console.providers[None] = providers
    form: dict[str, Any] = {"user": user, "error": error, "field": field, "providers": providers}
    form["opens_wallet"] = opens_wallet and seen is not None and may_open_wallet(seen)
    form["has_passkeys"] = bool(passkey_host(str(request.base_url)))
    if seen is None:  # A recovery may have lost a link that was paid. Only its payer can be shown that.
        return _page(request, State.UNKNOWN, link, None, 404 if code == 200 else code, offers_login=True, **form)
    checkout = seen.checkout
    if (state := choose_visitor_state(checkout, is_in_console=link.is_in_console)) is State.CLOSED:
        return _page(request, state, link, checkout, code, offers_login=True, **form)
    payee = checkout.payee_account.partition("@")[0]
    working = await working_demo_users(console.gateway, console.config.demo_users)
    offered = [each.name for each in working if each.role == ROLE_CUSTOMER and each.name != payee]
    context = {
        "offered": offered[:_DEMO_USERS_MAX],
        "has_attempt": attempts.may_have_attempt(request, link.secret),
    }
    is_idle = has_timed_out(request, console.server.tls, link.url)
    return _page(request, state, link, checkout, code, is_idle=is_idle, **form, **context)


def _to_order(link: Link, session: Session, attempt: attempts.Attempt) -> pb.ApproveRequest:
    return pb.ApproveRequest(
        payment_id=attempt.payment_id,
        link=link.secret,
        payer_account=f"{session.user}@{attempt.bank}",
        grants_mandate=attempt.grants_mandate,
        known_periods=pb.Period.values(),
        warns_of_duplicate=True,
        duplicate_id=attempt.duplicate_id,
    )


async def _show_to_customer(
    request: Request,
    console: Console,
    session: Session,
    link: Link,
    order: pb.ApproveRequest | None,
    *,
    is_signed: bool = False,
) -> Response:
    """Send ``order`` if the payment can still be approved, and show the state that results.

    ``is_signed`` means that the login has confirmed the order, so that sending it cannot cause a needless prompt.
    """
    async with wait_in(_payers, session.user):
        answer, funds = Answer(Result.NOT_SENT), None
        if order and is_signed and link.is_transfer and order.payer_account not in ("", link.payee):
            # The gateway checks a transfer when it is approved, and its response names the merchant.
            view = pb.GetOwnCheckoutResponse(checkout=pb.Checkout(status=_OPEN))
        else:
            view = await _read_view(console, session, link)
        if order and not order.payer_account:
            funds = await _read_funds(console, session)
            amount_minor = order.transfer.amount_minor or view.checkout.amount_minor
            order.payer_account = _choose_account(funds, view.checkout, amount_minor)
        if order and order.payer_account not in ("", view.checkout.payee_account) and can_approve(view):
            answer = await _send(request, console, session, order, view)
            if not view.HasField("payment"):
                view = await _read_view(console, session, link)
            elif funds and (before_minor := _find_available(funds, order.payer_account)) is not None:
                # The banks were asked just before this payment, and asking again is a large part of its cost.
                answer = answer._replace(balance_minor=before_minor - view.payment.amount_minor)
        link, view = await _follow_retries(console, session, link, view)
        response = await _show_state(request, link, view, order, answer)
    if attempts.may_have_attempt(request, link.secret) and not keeps_attempt(view, answer.result):
        attempts.delete_attempt(request, response, link.secret)
    return response


async def _read_view(console: Console, session: Session, link: Link) -> pb.GetOwnCheckoutResponse:
    query = pb.GetOwnCheckoutRequest(link=link.secret, transfer=link.transfer)
    return await session.call(console, query, _TIMEOUT_S)


async def _follow_retries(
    console: Console, session: Session, link: Link, view: pb.GetOwnCheckoutResponse
) -> tuple[Link, pb.GetOwnCheckoutResponse]:
    """Return the last try at a transfer, because an old tab must not report a decline that a retry overcame."""
    for _retry in range(_RETRIES_FOLLOWED_MAX):
        if not is_declined_transfer(view, is_transfer=link.is_transfer):
            break
        if not (later := await _read_view(console, session, link.after_decline())).HasField("payment"):
            break
        link, view = link.after_decline(), later
    return link, view


async def _show_state(
    request: Request, link: Link, view: pb.GetOwnCheckoutResponse, order: pb.ApproveRequest | None, answer: Answer
) -> Response:
    console, session = request.app.state.console, request.state.session
    checkout, payment = view.checkout, view.payment
    state = choose_state(view, answer.result, is_transfer=link.is_transfer)
    typed, account = (order.transfer, order.payer_account) if order else (None, "")
    if is_declined_transfer(view, is_transfer=link.is_transfer):
        typed, account = (
            pb.DirectTransfer(amount_minor=payment.amount_minor, memo=payment.memo),
            payment.payer_account,
        )
        answer = answer._replace(result=Result.DECLINED, reason=PaymentView.from_proto(payment).reason)
        link = link.after_decline()
    tops_up = link.is_transfer and is_top_up(view, is_from_cashier=session.is_cashier)
    unsent_minor = find_unsent_amount(view, order)
    match state:
        case State.RECEIPT:
            if link.is_transfer:
                checkout.amount_minor, checkout.description = payment.amount_minor, payment.memo
            details = {"payee": view.payee, "payment": payment, "is_top_up": tops_up, "balance_minor": None}
            details["unsent_minor"] = unsent_minor
            details["is_repeat"] = order is not None and not answer.is_new
            # A shop's customer leaves within seconds, and a cashier's balance would pass for the member's.
            if not (checkout.return_url or tops_up):
                details["balance_minor"] = await _read_balance(console, session, payment, answer)
                details["has_wallet"] = link.is_in_console or await is_wallet_open(request, console, session.user)
            response = _page(request, state, link, checkout, 200, is_new=bool(order), **details)
            is_login = hasattr(request.state, "has_new_wallet")  # An older cookie must not replace the new one.
            if details.get("has_wallet") and answer.result is Result.COMMITTED and not is_login:
                postpone_idle_deadline(request, console, response, "/")
            return response
        case State.LOGIN_FIRST:  # a new login, so that no attempt has to keep a password
            error = _(_NO_FRESH_LOGIN) if view.cannot_authenticate_afresh else ""
            return await show_login(request, console, link, error=error, user=session.user)
        case State.FORM:
            # As in the wallet, a stall or a cashier has no Top up.
            needs_money = answer.failure == "insufficient_funds" and not session.merchant_name
            query = payment_pb2.GetBalanceRequest(include_top_up_instructions=needs_money)
            query.include_spending_limits = answer.failure == "user_limit_exceeded"
            found = await session.call(console, query)
            funds, duplicate = Balances.from_proto(found), answer.duplicate
            # A transfer's address keeps its decline, even after the payer has topped up.
            available_minor = _find_available(funds, account) or 0
            is_funded = answer.failure == "insufficient_funds" and 0 < payment.amount_minor <= available_minor
            context = {
                "is_funded": is_funded,
                "can_top_up": bool(found.top_up_instructions),
                "spending_limits": found.spending_limits,
                "payee": view.payee,
                "is_top_up": tops_up,
                "funds": funds,
                # After a failure, no other account is chosen for the payer.
                "chosen": account or _choose_account(funds, checkout, checkout.amount_minor),
                "failure": answer.failure,
                "typed": typed,
                "duplicate": duplicate,
                "duplicate_url": duplicate and link.to_receipt(duplicate).url,
            }
            return _page(request, state, link, checkout, 200, **context)
        case _:
            return _page(request, state, link, checkout, unsent_minor=unsent_minor)


async def _read_funds(console: Console, session: Session, timeout_s: float | None = None) -> Balances:
    query = payment_pb2.GetBalanceRequest()
    response = await session.call(console, query, timeout_s)
    return Balances.from_proto(response)


async def _read_balance(
    console: Console, session: Session, payment: payment_pb2.Payment, answer: Answer
) -> int | None:
    """Return what is available in the account that has paid, or None. No failure may hide a receipt."""
    if answer.balance_minor is None:
        with suppress(ClientError):
            return _find_available(await _read_funds(console, session, _BALANCE_TIMEOUT_S), payment.payer_account)
    return answer.balance_minor


def _find_available(funds: Balances, account: str) -> int | None:
    return next((balance.available_minor for balance in funds.balances if balance.account == account), None)


def _choose_account(funds: Balances, checkout: pb.Checkout, amount_minor: int) -> str:
    """Return the first active account that covers the amount, or else any active account, or else ""."""
    active = [
        each for each in funds.balances if each.status == "active" and each.account != checkout.payee_account
    ]
    return min(active, key=lambda each: each.available_minor < amount_minor).account if active else ""


async def _send(
    request: Request, console: Console, session: Session, order: pb.ApproveRequest, view: pb.GetOwnCheckoutResponse
) -> Answer:
    """Send an approval. This is the page's only call that moves money.

    If the gateway's response contains everything that the receipt shows, the payment is added to ``view``.
    """
    request.state.has_approved = True
    try:
        response = await session.call(console, order, _TIMEOUT_S)
        if response.HasField("duplicate"):
            return Answer(Result.DUPLICATE, duplicate=response.duplicate)
        require_known_outcome(response.payment.outcome)
    except PasskeyPrompt:
        if request.method == "POST":  # Only the page's script can answer a prompt.
            raise
        return Answer(Result.UNCONFIRMED)
    except ClientError as error:
        return Answer(_classify(error, order))
    if response.payment.outcome != payment_pb2.OUTCOME_COMMITTED:
        return Answer(Result.DECLINED, PaymentView.from_proto(response.payment).reason)
    view.checkout.MergeFrom(response.checkout)
    if not (response.replayed or view.checkout.is_manual_capture):  # The response omits refunds and captures.
        view.payment.CopyFrom(response.payment)
    return Answer(Result.COMMITTED, is_new=not response.replayed)


def _classify(error: ClientError, order: pb.ApproveRequest) -> Result:
    """Return the result of an approval that has failed. Raises the errors that `respond_with_error` shows."""
    if isinstance(error, NotStarted):
        return Result.NOT_STARTED
    if isinstance(error, Rejected):
        if PASSKEY_FIELD in dict(error.violations):
            raise error
        if (
            order.HasField("transfer")
            and isinstance(error, NotFound)
            and "payee_account" in dict(error.violations)
        ):
            raise FormError(_("This account does not exist, so nothing was paid. Check the recipient")) from None
        if order.HasField("transfer") and isinstance(error, InvalidArgument):
            raise FormError(explain(error), str(localize(error).members.get("field", ""))) from None
        return Result.REJECTED
    if error.may_have_moved:
        return Result.UNKNOWN
    raise error


async def read_checkout(request: Request, console: Console, link: Link) -> pb.GetCheckoutResponse:
    """Return what a visitor who is not logged in may know of a payment. Do not change it. Raises `ClientError`."""
    if cached := console.merchants.get(link.payee):
        return cached
    query = pb.GetCheckoutRequest(link=link.secret, transfer=link.transfer)
    response = await call_as_visitor(request, console, query, _TIMEOUT_S)
    if link.is_transfer and response.checkout.merchant_name:
        console.merchants[link.payee] = response
    return response


def _page(
    request: Request,
    state: State,
    link: Link | None,
    checkout: pb.Checkout | None = None,
    code: int = 200,
    **context: object,
) -> Response:
    context |= {"state": state, "url": link.url if link else "", "checkout": checkout}
    context |= {"is_transfer": link and link.is_transfer, "is_in_console": link and link.is_in_console}
    response = page(request, "approval.html.j2", code, code=code, **context)
    response.headers["Cross-Origin-Opener-Policy"] = "same-origin"  # an opener loses its handle on this window
    response.headers["X-Robots-Tag"] = "noindex, nofollow"
    return response
