"""The sale screen of a till or of a stall's owner, which does one sale at a time.

A cookie names the browser's current sale, from before its payment request exists until the seller has seen its
outcome. The screen depends only on the gateway's record of that request, so it is correct after a lost response,
after a reload, and in a second tab:

    state       screen                  the next sale begins
    new         the amount
    open        the code, any decline, and Cancel
    paid        the tick                when the seller presses Next sale
    refunded                            at once
    cancelled                           at once, with a notice
    expired                             at once, with a notice
    lost                                at once, with a warning

A sale is lost if its code has been shown, and a recovery has since dropped its request or the phone has been
paired again. Such a sale may have been paid.

Each form names the sale that its page showed, so a stale page cannot affect a newer sale. htmx replaces the screen
without loading a page, because a browser plays a sound only in a document that has been tapped.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from hashlib import sha256
from typing import Annotated, Any, NamedTuple, Self
from uuid import UUID

from fastapi import APIRouter, Depends, Form, Request, Response

from interbank import ClientError, IdempotencyConflict, PermissionDenied, Unauthenticated, Unavailable
from interbank.arguments import new_payment_id
from interbank.deadlines import deadlines
from interbank.names import is_payment_id
from interbank.v1 import checkout_pb2 as pb
from interbank.v1 import payment_pb2
from interbank.v1.feed_pb2 import WatchTillRequest, WatchTillResponse
from nodes.common.clock import clock
from nodes.core.models import Reason
from nodes.core.payment_requests import SALE_S, UNDO_S
from nodes.http_server.gateway import PasskeyPrompt
from nodes.rpc.errors import PASSKEY_FIELD
from nodes.web.base import cookie_jar
from nodes.web.base.i18n import _
from nodes.web.base.pages import page, redirect, render
from nodes.web.base.problems import describe_decline, explain, localize
from nodes.web.base.sessions import Session
from nodes.web.base.state import Console
from nodes.web.base.watches import CurrentWatch, Watch
from nodes.web.customers.merchant.checkout import NewRequest

_Field = Annotated[str, Form()]


async def read_view(
    console: Console, caller: Session, query: WatchTillRequest, watch: Watch | None = None
) -> WatchTillResponse:
    """Return what a seller may see now, and make ``watch`` expect its next change. Raises `ClientError`."""

    async def follow() -> AsyncGenerator[WatchTillResponse]:
        with console.gateway.stream(query, metadata=caller.metadata) as stream:
            async for view in stream:
                yield view

    async def wait_for_change() -> None:
        async with aclosing(views):
            await anext(views)

    views = follow()
    try:
        # After a start, the gateway adds up the whole shift.
        async with asyncio.timeout(deadlines.call_s if query.sale_only else deadlines.slow_call_s):
            view = await anext(views)
    except TimeoutError:
        raise Unavailable("the service did not respond in time") from None
    if watch:
        watch.expect(wait_for_change())
    else:
        await views.aclose()
    return view


class Seller(ABC):
    """Reads sales with the credentials of whoever uses the screen at ``path``. Methods raise `ClientError`."""

    path: str

    def __init__(self, console: Console, caller: Session) -> None:
        self.console, self.caller = console, caller
        self.cookie_name = cookie_jar.flow_cookie_name("sale", f"{self.path} {caller.user}")

    async def read(self, request_id: str, watch: Watch | None = None) -> WatchTillResponse:
        """Return the stall's name and the sale, if it exists, and make ``watch`` expect their next change."""
        query = WatchTillRequest(request_id=request_id, sale_only=True)
        return await read_view(self.console, self.caller, query, watch)

    @abstractmethod
    async def read_banks(self, view: WatchTillResponse, /) -> list[str]:
        """Return the banks at which the stall can be paid."""

    @abstractmethod
    async def read_payer_name(self, view: WatchTillResponse) -> str:
        """Return what to call the payer of a paid sale, or "" if the seller may not know."""

    @abstractmethod
    async def pays_out(self, view: WatchTillResponse, /) -> bool:
        """Return whether the seller is a cashier, who hands out cash for what she is paid."""


class _Position(NamedTuple):
    """The cookie: the current sale, the last paid sale, and what the screen has last seen.

    ``last_state`` is the state in which the previous sale ended, or "open" once this sale's code has been shown.
    """

    request_id: str
    last_state: str = ""
    last_paid_id: str = ""

    @classmethod
    def read(cls, request: Request, seller: Seller) -> Self:
        position = cls(*cookie_jar.get_cookie(request, seller.cookie_name).split(".")[:3])
        is_valid = all(map(is_payment_id, (position.request_id, position.last_paid_id or position.request_id)))
        return position if is_valid else cls(new_payment_id())

    def after(self, state: str) -> _Position:
        """Return the next position. Its ID is derived, so that all tabs and all retries agree on it."""
        next_id = UUID(bytes=sha256(self.request_id.encode()).digest()[:16], version=4)
        is_paid = state in ("paid", "refunded")
        return _Position(str(next_id), state, self.request_id if is_paid else self.last_paid_id)


def _describe_shown(request_id: str, view: WatchTillResponse) -> str:
    """Return a text that changes whenever the screen must be drawn again."""
    declined = ".declined" if view.is_sale_declined else ""
    return ".".join([request_id, _state_of(view) + declined, *view.blocked_banks])


def _state_of(view: WatchTillResponse) -> str:
    if not view.HasField("sale"):
        return "new"
    if view.sale.payment_state == pb.PAYMENT_STATE_REFUNDED:
        return "refunded"
    return pb.PaymentRequestStatus.Name(view.sale.status).rpartition("_")[2].lower()


async def show(request: Request, seller: Seller, position: _Position | None = None) -> Response:
    """Respond with the screen of the current sale. After a form that htmx did not send, redirect to it."""
    position = position or _Position.read(request, seller)
    while True:
        state = _state_of(view := await seller.read(position.request_id))
        if state == "new" and position.last_state == "open":
            state = "lost"
        if state in ("new", "open", "paid"):
            break
        position = position.after(state)
    if state == "open":
        position = position._replace(last_state=state)
    is_htmx = "hx-request" in request.headers
    if is_htmx or request.method == "GET":
        context = await _describe(seller, position, view)
        response = page(request, "sale_screen.html.j2" if is_htmx else "sale.html.j2", **context)
    else:
        response = redirect(seller.path)
    value = ".".join(position)
    # A slow response that repeated the cookie could overwrite a newer one.
    if value != cookie_jar.get_cookie(request, seller.cookie_name):
        cookie_jar.set_cookie(request, response, seller.cookie_name, value, max_age_s=cookie_jar.LIFETIME_S_MAX)
    return response


async def _describe(seller: Seller, position: _Position, view: WatchTillResponse) -> dict[str, Any]:
    state = _state_of(view)
    context = {"state": state, "view": view, "position": position, "seller": seller}
    context["shown"] = _describe_shown(position.request_id, view)
    context["is_payout"] = await seller.pays_out(view)
    last = view
    if state == "new":
        context["banks"] = await seller.read_banks(view)
        last = await seller.read(position.last_paid_id) if position.last_paid_id else view
    if (paid := last.sale).payment_transaction_id:
        context["payer_name"] = await seller.read_payer_name(last)
        left_s = paid.ended_at.ToMicroseconds() / 1e6 + UNDO_S - clock.now_s()
        context |= {"paid": paid, "undo_s": 0 if paid.refunded_minor else max(0, int(left_s))}
    return context


def _refuse(request: Request, text: str, status: int, outcome: str = "", field: object = "") -> Response:
    """Respond with a message that leaves the screen as it is. static/outcome.js reads ``outcome``."""
    response = page(request, "sale_problem.html.j2", status, text=text, outcome=outcome, field=field)
    response.headers.update({"HX-Retarget": "#problem", "HX-Reswap": "innerHTML"})
    return response


def _status_of(error: ClientError) -> int:
    """Return an error's HTTP status. Raise it again if it needs a login, a passkey or a page of its own."""
    problem = localize(error)
    if isinstance(error, Unauthenticated | PermissionDenied | PasskeyPrompt) or PASSKEY_FIELD in dict(
        problem.violations
    ):
        raise error
    return problem.status


async def _start(request: Request, seller: Seller, form: NewRequest) -> Response:
    position = _Position.read(request, seller)
    # The ID of a lost sale must not be used again, because the sale's payment would pass for the new customer's.
    if form.payment_id != position.request_id or position.last_state == "open":
        return await show(request, seller, position)
    try:
        await seller.read(position.request_id)  # The console must not become an API for keys that are not tills.
        with suppress(IdempotencyConflict):  # The sale already has another amount, and is shown with it.
            await form.create(seller.console, seller.caller)
    except ClientError as error:
        return _refuse(request, explain(error), _status_of(error), field=localize(error).members.get("field"))
    return await show(request, seller, position)


async def _cancel(request: Request, seller: Seller, request_id: str) -> Response:
    order = pb.CancelPaymentRequestRequest(request_id=request_id)
    try:
        if _state_of(await seller.read(request_id)) == "open":
            await seller.caller.call(seller.console, order)
    except ClientError as error:
        text = _("The cancellation was not confirmed, so the code may still be paid. Try again.")
        return _refuse(request, text, _status_of(error))
    return await show(request, seller)


async def _undo(request: Request, seller: Seller, request_id: str) -> Response:
    order = pb.UndoSaleRequest(request_id=request_id)
    try:
        undo = await seller.caller.call(seller.console, order)
    except ClientError as error:
        if (status := _status_of(error)) < 500:
            return _refuse(request, explain(error), status)
        text = _("The undo was not confirmed. Try again: it refunds only once.")
        return _refuse(request, text, status, "unknown" if error.may_have_moved else "not-started")
    if undo.outcome != payment_pb2.OUTCOME_COMMITTED:
        reason = describe_decline(Reason(undo.reason).name.lower())
        if undo.reason == payment_pb2.DECLINE_REASON_INSUFFICIENT_FUNDS:
            reason = _("The stall’s account does not have enough money")
        return _refuse(request, _("Not undone: %(reason)s. The sale is still paid.") % {"reason": reason}, 402)
    try:
        return await show(request, seller)
    except ClientError as error:  # An error page would pass for a failure of the undo.
        return _refuse(request, explain(error), _status_of(error), "unknown")


def add_routes(router: APIRouter, path: str, find_seller: Callable[..., Awaitable[Seller]]) -> None:
    """Add the forms and the stream of the screen at ``path``. The caller adds the route that calls `show`."""
    current = Depends(find_seller)

    @router.post(path)
    async def start(
        request: Request,
        seller: Annotated[Seller, current],
        request_id: _Field = "",
        amount: _Field = "",
        bank: _Field = "",
    ) -> Response:
        """Create the payment request of the current sale."""
        form = NewRequest(payment_id=request_id, amount=amount, bank=bank, period="", expires_in_s=SALE_S)
        return await _start(request, seller, form)

    @router.post(f"{path}/cancel")
    async def cancel(request: Request, seller: Annotated[Seller, current], request_id: _Field = "") -> Response:
        """Cancel a sale. The gateway first waits for a payment in flight, so the sale may turn out to be paid."""
        return await _cancel(request, seller, request_id)

    @router.post(f"{path}/undo")
    async def undo(request: Request, seller: Annotated[Seller, current], request_id: _Field = "") -> Response:
        """Refund a sale that has just been paid."""
        return await _undo(request, seller, request_id)

    @router.post(f"{path}/next")
    async def move_on(request: Request, seller: Annotated[Seller, current], request_id: _Field = "") -> Response:
        """Leave the paid sale that the seller has seen."""
        position = _Position.read(request, seller)
        if request_id == position.request_id and _state_of(await seller.read(request_id)) == "paid":
            position = position.after("paid")
        return await show(request, seller, position)

    @router.get(f"{path}/sale/live")
    async def status(
        request: Request, seller: Annotated[Seller, current], watch: CurrentWatch, shown: str = ""
    ) -> Response:
        """Stream a fragment that reloads the screen once ``shown``, a request ID and a state, is out of date."""
        request_id = _Position.read(request, seller).request_id

        async def fragment() -> str:
            view = await seller.read(request_id, watch)
            is_stale = shown != _describe_shown(request_id, view)
            return render(request, "sale_status.html.j2", view=view, reload=seller.path if is_stale else "")

        return await watch.stream(request, fragment)
