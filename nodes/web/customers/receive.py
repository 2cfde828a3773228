"""The Receive screen, on which a stall watches its payments arrive, and each account's printable QR code.

Many stalls keep the screen open all day, so it does not poll the gateway. It reads the newest payments again only
after the user's event feed has reported a change.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Annotated, Any

from fastapi import APIRouter, Depends, Form, Request, Response
from google.protobuf.timestamp_pb2 import Timestamp

from interbank import NotFound
from interbank.models import Balances, Page, new_payment_id
from interbank.v1 import checkout_pb2, feed_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.common.clock import clock
from nodes.web.customers.pages import live, page, render
from nodes.web.customers.sale import NewSale, newest_sale_id
from nodes.web.customers.sessions import CurrentSession, Session, requires_role_for
from nodes.web.customers.state import Console, CurrentConsole

_SALES = pb.PaymentFilter(
    kinds=[pb.TRANSACTION_KIND_PAYMENT, pb.TRANSACTION_KIND_CAPTURE], outcome=pb.OUTCOME_COMMITTED
)

router = APIRouter(prefix="/account", dependencies=[requires_role_for("CheckoutService/CreatePaymentRequest")])


class _Watch:
    """Streams a page fragment that is rendered again only after the gateway has reported a change."""

    def __init__(self) -> None:
        self._change: asyncio.Task[None] | None = None

    async def stream(self, request: Request, render_fragment: Callable[[], Awaitable[str]]) -> Response:
        """Respond as `live` does. Each call of ``render_fragment`` must call `expect` or `expect_event`."""
        return await live(request, render_fragment, is_due=lambda: not self._change or self._change.done())

    def expect(self, change: Coroutine[None, None, None]) -> None:
        """Render the fragment again when ``change`` returns or fails."""
        self.cancel()
        self._change = asyncio.create_task(change)
        # A failover or the end of the session fails the stream. The next rendering reports an error that persists.
        self._change.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def expect_event(self, console: Console, session: Session) -> None:
        """Render the fragment again after the user's next event. Call this first, so that no event is missed."""
        query = feed_pb2.ListEventsRequest(after="now")
        end = await session.call(console, lambda gateway: gateway.feed.ListEvents, query)
        self.expect(_wait_for_event(console, session, end.cursor))

    def cancel(self) -> None:
        """Close the stream from the gateway."""
        if self._change:
            self._change.cancel()


async def _wait_for_event(console: Console, session: Session, cursor: str) -> None:
    with console.gateway.connect() as gateway:
        call = gateway.feed.WatchEvents(feed_pb2.WatchEventsRequest(after=cursor), metadata=session.metadata)
        try:
            async for message in call:
                if message.events:
                    return
        finally:
            call.cancel()


async def _open_watch() -> AsyncIterator[_Watch]:
    watch = _Watch()
    try:
        yield watch
    finally:
        watch.cancel()


CurrentWatch = Annotated[_Watch, Depends(_open_watch)]


@router.get("/receive")
async def receive(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    request_id: str = "",
    is_already_paid: bool = False,
) -> Response:
    """Show the newest incoming payments, below the code of the sale ``request_id`` or of the newest sale."""
    banks, request_id = await _read_banks(console, session), request_id or newest_sale_id(request, session)
    return page(
        request,
        "account_receive.html.j2",
        payment_id=new_payment_id(),
        request_id=request_id,
        is_already_paid=is_already_paid,
        banks=banks,
        url=console.config.account_link(session.user, banks[0]) if banks else "",
        session_end=Timestamp(seconds=int(session.expires_at)),
        idle_timeout_s=console.config.idle_timeout,
        **await _read_received(console, session, request_id),
    )


@router.get("/receive/live")
async def receive_live(
    request: Request, console: CurrentConsole, session: CurrentSession, watch: CurrentWatch, request_id: str = ""
) -> Response:
    """Stream updates to the incoming payments and to the one-time code."""

    async def fragment() -> str:
        await watch.expect_event(console, session)
        return render(request, "account_received.html.j2", **await _read_received(console, session, request_id))

    return await watch.stream(request, fragment)


@router.post("/receive")
async def start_sale(
    request: Request, console: CurrentConsole, session: CurrentSession, form: Annotated[NewSale, Form()]
) -> Response:
    """Create a payment request, and load the screen with its one-time code and a form for the next sale."""
    return await form.start(request, console, session)


@router.get("/receive/poster")
async def poster(request: Request, console: CurrentConsole, session: CurrentSession, bank: str = "") -> Response:
    """Show the permanent link and QR code of the user's account at ``bank``, or of the user's first account."""
    banks = await _read_banks(console, session)
    if (bank := bank or next(iter(banks), "")) not in banks:
        raise NotFound("you have no such account")
    url = console.config.account_link(session.user, bank)
    return page(request, "account_poster.html.j2", banks=banks, bank=bank, url=url)


@router.get("/requests/live")
async def request_live(
    request: Request, console: CurrentConsole, session: CurrentSession, watch: CurrentWatch, request_id: str
) -> Response:
    """Stream updates to a payment request that was just created on the Requests screen."""

    async def fragment() -> str:
        await watch.expect_event(console, session)
        created = await _read_request(console, session, request_id)
        return render(request, "account_requested_state.html.j2", created=created)

    return await watch.stream(request, fragment)


async def _read_banks(console: Console, session: Session) -> list[str]:
    """Return the banks at which the user has an account that is not known to be closed."""
    answer = await session.call(console, lambda gateway: gateway.payments.GetBalance, pb.GetBalanceRequest())
    funds = Balances.from_proto(answer)
    banks = [balance.account.partition("@")[2] for balance in funds.balances if balance.status != "closed"]
    return [*banks, *funds.unavailable_banks]


async def _read_request(console: Console, session: Session, request_id: str) -> checkout_pb2.PaymentRequest:
    query = checkout_pb2.GetPaymentRequestRequest(request_id=request_id)
    found = await session.call(console, lambda gateway: gateway.checkout.GetPaymentRequest, query)
    return found.payment_request


async def _read_received(console: Console, session: Session, request_id: str) -> dict[str, Any]:
    sale = None
    with suppress(NotFound):  # A cookie may name a request that a recovery has lost.
        sale = await _read_request(console, session, request_id) if request_id else None
    query = pb.ListPaymentsRequest(filter=_SALES, include_merchant_names=True, include_person_names=True)
    newest = await session.call(console, lambda gateway: gateway.payments.ListPayments, query)
    received = [payment for payment in Page.from_proto(newest).payments if payment.direction == "incoming"]
    names = {**newest.merchant_names, **newest.person_names}
    return {"sale": sale, "received": received, "names": names, "now_s": clock.now_s()}
