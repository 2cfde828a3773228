"""The approval page, on which a payer sees and approves a payment request.

Pressing the button does not call the gateway. It stores an attempt with a new idempotency key in a cookie
(`nodes.web.customers.attempts`), and redirects back to the page. The page then sends that attempt to the gateway
until it has an outcome. A reload, the back button and a second tab therefore all continue the same attempt. The
gateway guarantees that at most one approval of a request commits, and does not rely on this module for that.

If the payer has a passkey, the button does call the gateway, because a passkey confirmation is valid for only one
call. The browser receives the attempt together with the challenge, so a reload still finds the outcome.

Link scanners, previews and prefetches also request the page. Unless the browser has an attempt, showing the page
changes nothing.
"""

import asyncio
from contextlib import suppress
from functools import lru_cache
from http import HTTPStatus
from io import BytesIO
from typing import Annotated
from urllib.parse import quote

import segno
from fastapi import APIRouter, Form, Path, Request, Response
from fastapi.responses import PlainTextResponse

from interbank import ClientError, NotFound, NotStarted, PaymentView, PermissionDenied, Rejected, Unauthenticated
from interbank.models import Balances, describe_role, new_payment_id, require_known_outcome
from interbank.v1 import checkout_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.common.tasks import first_to_end
from nodes.core.providers import STAFF
from nodes.http_server.gateway import PasskeyPrompt, cancel_on_disconnect
from nodes.http_server.problems import Problem, to_problem
from nodes.rpc.errors import PASSKEY_FIELD
from nodes.rpc.fair_queue import FairQueue
from nodes.web.customers import attempts
from nodes.web.customers.cookies import APPROVAL_PATH, has_timed_out
from nodes.web.customers.demo_users import working_demo_users
from nodes.web.customers.i18n import N_, _
from nodes.web.customers.pages import page, redirect
from nodes.web.customers.sessions import (
    CurrentSession,
    Session,
    call_as_visitor,
    current_session,
    end_session,
    list_providers,
    report_activity,
    requires_role_for,
    wait_in,
)
from nodes.web.customers.state import Console, CurrentConsole

_Link = Annotated[str, Path(pattern="^[A-Za-z0-9_-]{43}$")]
_OPEN = pb.PAYMENT_REQUEST_STATUS_OPEN
_TIMEOUT_S = 5.0
"""How long to wait for the gateway before showing the payer a page that explains the delay."""
_NO_FRESH_LOGIN = N_("your bank's login cannot confirm recurring payments: ask the bank, or use another account")
_LONG_POLL_S = 25.0
"""Shorter than the timeout in approval.js, and than the usual timeouts of reverse proxies."""
_DEMO_USERS_MAX = 3
_PURPOSE_HEADERS = "sec-purpose", "purpose", "x-purpose", "x-moz"
"""The standard header that marks a prefetch, and its predecessors in Chrome, Safari and Firefox."""

_payers = FairQueue(64, per_source=8)
"""A crowd of payers waits here. At the gateway, the wait would count against each call's deadline."""

router = APIRouter(prefix=APPROVAL_PATH + "{link}")


@router.get("")
@router.head("")
async def show(request: Request, console: CurrentConsole, link: _Link) -> Response:
    """Show the current state of the payment request, after sending any attempt whose outcome is still unknown."""
    if _is_speculative(request) and attempts.may_have_attempt(request, link):
        # The outcome is shown only once, and nobody may see this response. If somebody does, the page continues.
        return _page(request, "waiting", link)
    with suppress(Unauthenticated):
        session = await current_session(request, console)
        if session.role == "customer":
            return await _show_to_customer(
                request, console, session, link, attempts.read_attempt(request, link, session)
            )
    return await show_login(request, console, link)


def _is_speculative(request: Request) -> bool:
    purposes = (request.headers.get(name, "") for name in _PURPOSE_HEADERS)
    return request.method == "HEAD" or any("prefetch" in text or "preview" in text for text in purposes)


@router.get("/status")
async def status(request: Request, console: CurrentConsole, link: _Link, *, wait: bool = False) -> Response:
    """Tell a page that is being displayed whether its payment request is still open.

    The payer may have paid it on another device in the meantime. With ``wait``, this is a long poll: the response
    is delayed until the request closes, and has the status 204 if that does not happen in time.
    """
    if wait:
        request.state.is_long_poll = True
        closed = console.links.wait_until_closed(console.gateway, link)
        try:
            async with asyncio.timeout(_LONG_POLL_S):
                await cancel_on_disconnect(request, first_to_end(closed, request.app.state.stop.wait()))
        except (TimeoutError, Problem):
            return Response(status_code=HTTPStatus.NO_CONTENT)
    checkout = await _read_checkout(request, console, link)
    return PlainTextResponse("open" if checkout.status == _OPEN else "closed")


@router.get("/qr.svg")
async def qr_code(request: Request, console: CurrentConsole, link: _Link) -> Response:
    """Return the QR code of the link. Drawing it is expensive, and only wide screens show and request it."""
    checkout = await _read_checkout(request, console, link)
    return Response(_draw_qr_code(checkout.url), media_type="image/svg+xml")


@lru_cache(maxsize=512)  # The pages before and after the login show the same code.
def _draw_qr_code(url: str) -> bytes:
    image = BytesIO()
    segno.make_qr(url).save(image, kind="svg", omitsize=True, light="#fff", border=3)
    return image.getvalue()


@router.get("/activity")
@router.post("/activity")
async def activity(request: Request, console: CurrentConsole) -> Response:
    """Report or extend the idle deadline of the approval page's cookie, as /activity does for the console.

    An error is returned as a bare status, without an error page.
    """
    try:
        return await report_activity(request, console, await current_session(request, console))
    except (ClientError, Problem) as error:
        return Response(status_code=to_problem(error).status)


@router.post("", dependencies=[requires_role_for("CheckoutService/Approve")])
async def approve(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    link: _Link,
    *,
    bank: Annotated[str, Form(pattern="^[A-Za-z0-9_-]{1,64}$")],
    grants_mandate: Annotated[bool, Form()] = False,
) -> Response:
    """Start a new attempt to approve the request, unless the outcome of an earlier attempt is still unknown."""
    earlier = attempts.read_attempt(request, link, session)
    attempt = attempts.Attempt(earlier.payment_id if earlier else new_payment_id(), bank, grants_mandate)
    if session.has_passkey:
        try:
            return await _show_to_customer(request, console, session, link, attempt)
        except PasskeyPrompt as prompt:
            response: Response = prompt.to_response()
    else:
        response, attempt = redirect(APPROVAL_PATH + link), earlier or attempt
    if attempt != earlier:
        attempts.write_attempt(request, response, link, session, attempt)
    return response


@router.post("/logout")
async def log_out(request: Request, console: CurrentConsole, session: CurrentSession, link: _Link) -> Response:
    """End the session, so that a different user can log in and pay."""
    return await end_session(request, console, session, redirect(APPROVAL_PATH + link))


async def respond_with_error(request: Request, error: Exception) -> Response:
    """Show an error page. It omits the error's message, which may contain an internal address."""
    code, link = to_problem(error).status, request.path_params.get("link", "")
    if code == HTTPStatus.METHOD_NOT_ALLOWED and request.url.path == APPROVAL_PATH + link:
        return Response(status_code=code, headers={"Allow": "GET, HEAD, POST"})
    session = getattr(request.state, "session", None)
    if isinstance(error, PermissionDenied) and session and session.role != "customer":
        with suppress(ClientError):
            return await show_login(request, request.app.state.console, link, code)
    if link and request.method == "POST" and code < 429:
        return redirect(APPROVAL_PATH + quote(link))  # a stale form has approved nothing; the page has a new one
    if code < 429:
        return _page(request, "unknown", link, code=404)
    return _page(
        request, "waiting" if attempts.may_have_attempt(request, link) else "unavailable", link, code=code
    )


async def show_login(
    request: Request, console: Console, link: str, code: int = 200, error: str = "", *, user: str = ""
) -> Response:
    """Show the payment request with a login form.

    This page is for a visitor who is not logged in as a customer, or who must log in again to grant a mandate.
    ``code`` is the HTTP status of a failed login, and ``error`` explains the failure.
    """
    try:
        checkout = await _read_checkout(request, console, link)
    except NotFound:
        checkout = None
    providers = [name for name in await list_providers(request, console) if name != STAFF]
    form = {"user": user, "error": error, "providers": providers}
    if checkout is None:  # A recovery may have lost a link that was paid. Only its payer can be shown that.
        return _page(request, "unknown", link, None, 404 if code == 200 else code, offers_login=True, **form)
    if checkout.status != _OPEN:
        return _page(request, "closed", link, checkout, code, offers_login=True, **form)
    payee = checkout.payee_account.partition("@")[0]
    working = await working_demo_users(console.gateway, console.config.demo_users)
    offered = [each.name for each in working if describe_role(each.role) == "customer" and each.name != payee]
    context = {"offered": offered[:_DEMO_USERS_MAX], "has_attempt": attempts.may_have_attempt(request, link)}
    is_idle = has_timed_out(request, console.server.tls, APPROVAL_PATH)
    return _page(request, "login", link, checkout, code, is_idle=is_idle, **form, **context)


async def _show_to_customer(
    request: Request, console: Console, session: Session, link: str, attempt: attempts.Attempt | None
) -> Response:
    async with wait_in(_payers, session.user):
        return await _advance_checkout(request, console, session, link, attempt)


async def _advance_checkout(
    request: Request, console: Console, session: Session, link: str, attempt: attempts.Attempt | None
) -> Response:
    async def read() -> pb.GetOwnCheckoutResponse:
        query = pb.GetOwnCheckoutRequest(link=link)
        return await session.call(console, lambda gateway: gateway.checkout.GetOwnCheckout, query, _TIMEOUT_S)

    view = await read()
    failure: str | None = ""
    if attempt and view.checkout.status == _OPEN and not view.HasField("payment"):
        try:
            failure = await _send(console, session, link, attempt, view)
        except PasskeyPrompt:  # The gateway does not know the attempt.
            if request.method == "POST":
                raise
            failure = "unconfirmed"
        if not view.HasField("payment"):
            view = await read()
    checkout = view.checkout
    is_committed = view.payment.outcome == payment_pb2.OUTCOME_COMMITTED
    if not is_committed and (failure is None or view.HasField("payment")):
        return _page(request, "waiting", link, checkout)
    if is_committed:
        response = _page(request, "receipt", link, checkout, payment=view.payment, is_new=attempt is not None)
    elif checkout.status != _OPEN:
        response = _page(request, "closed", link, checkout)
    elif view.is_for_another_payer:
        response = _page(request, "another_payer", link, checkout)
    elif view.needs_fresh_authentication:  # a new login, so that no attempt has to keep a password
        error = _(_NO_FRESH_LOGIN) if view.cannot_authenticate_afresh else ""
        response = await show_login(request, console, link, error=error, user=session.user)
    else:
        query = payment_pb2.GetBalanceRequest()
        funds = Balances.from_proto(
            await session.call(console, lambda gateway: gateway.payments.GetBalance, query)
        )
        tried = attempt.bank if attempt else ""
        response = _page(request, "form", link, checkout, funds=funds, failure=failure, tried=tried)
    if attempts.may_have_attempt(request, link) and (is_committed or failure != "unconfirmed"):
        attempts.delete_attempt(request, response, link)
    return response


async def _send(
    console: Console, session: Session, link: str, attempt: attempts.Attempt, view: pb.GetOwnCheckoutResponse
) -> str | None:
    """Return why the attempt has failed, "" if it has committed, or None if its outcome is unknown.

    If the gateway's answer contains everything that the receipt shows, the payment is added to ``view``.
    """
    order = pb.ApproveRequest(
        payment_id=attempt.payment_id,
        link=link,
        payer_account=f"{session.user}@{attempt.bank}",
        grants_mandate=attempt.grants_mandate,
        known_periods=pb.Period.values(),
    )
    try:
        answer = await session.call(console, lambda gateway: gateway.checkout.Approve, order, _TIMEOUT_S)
        require_known_outcome(answer.payment.outcome)
    except NotStarted:
        return "not_started"
    except Rejected as error:
        if PASSKEY_FIELD in dict(error.violations):
            raise
        return "rejected"
    except ClientError as error:
        if error.may_have_moved:
            return None
        raise
    is_complete = not (answer.replayed or view.checkout.is_manual_capture)  # It omits refunds and captures.
    if is_complete and answer.payment.outcome == payment_pb2.OUTCOME_COMMITTED:
        view.payment.CopyFrom(answer.payment)
    return PaymentView.from_proto(answer.payment).reason


async def _read_checkout(request: Request, console: Console, link: str) -> pb.Checkout:
    query = pb.GetCheckoutRequest(link=link)
    response = await call_as_visitor(
        request, console, lambda gateway: gateway.checkout.GetCheckout, query, _TIMEOUT_S
    )
    return response.checkout


def _page(
    request: Request,
    state: str,
    link: str,
    checkout: pb.Checkout | None = None,
    code: int = 200,
    **context: object,
) -> Response:
    context |= {"state": state, "url": APPROVAL_PATH + quote(link), "checkout": checkout}
    response = page(request, "approval.html.j2", code, code=code, **context)
    response.headers["Cross-Origin-Opener-Policy"] = "same-origin"  # an opener loses its handle on this window
    response.headers["X-Robots-Tag"] = "noindex, nofollow"
    return response
