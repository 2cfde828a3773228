"""A user's Receive screen, the list of the payments that arrive, and each account's printable QR code.

For a merchant, the Receive screen is the sale screen (`nodes.web.customers.merchant.sale`). For others, it is the
list.
"""

from typing import Any

from fastapi import APIRouter, Request, Response
from google.protobuf.timestamp_pb2 import Timestamp

from interbank import NotFound
from interbank.models import Balances, Page
from interbank.v1 import checkout_pb2
from interbank.v1 import payment_pb2 as pb
from interbank.v1.feed_pb2 import WatchTillResponse
from nodes.common.clock import clock
from nodes.web.base.pages import page, render
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.base.watches import CurrentWatch
from nodes.web.customers.merchant import sale

_SALES = pb.PaymentFilter(
    kinds=[pb.TRANSACTION_KIND_PAYMENT, pb.TRANSACTION_KIND_CAPTURE], outcome=pb.OUTCOME_COMMITTED
)

router = APIRouter(prefix="/account", dependencies=[requires_role_for(checkout_pb2.CreatePaymentRequestRequest)])


class _Owner(sale.Seller):
    """A merchant who sells while logged in."""

    path = "/account/receive"

    async def read_banks(self, _: WatchTillResponse, /) -> list[str]:
        return await _read_banks(self.console, self.caller)

    async def read_payer_name(self, view: WatchTillResponse) -> str:
        account = view.sale.payer_account.removesuffix(self.console.config.bank_suffix)
        return view.payer_names.get(view.sale.payment_transaction_id, account)

    async def pays_out(self, _: WatchTillResponse, /) -> bool:
        return self.caller.is_cashier


async def _current_owner(console: CurrentConsole, session: CurrentSession) -> _Owner:
    return _Owner(console, session)


sale.add_routes(router, "/receive", _current_owner)


@router.get("/receive")
async def receive(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show a merchant the sale screen, and anybody else their code and their incoming payments."""
    if session.merchant_name:
        return await sale.show(request, _Owner(console, session))
    return await list_received(request, console, session)


@router.get("/receive/payments")
async def list_received(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show the newest incoming payments."""
    banks = await _read_banks(console, session)
    return page(
        request,
        "account_receive.html.j2",
        banks=banks,
        url=console.config.account_link(session.user, banks[0]) if banks else "",
        session_end=Timestamp(seconds=int(session.expires_at)),
        **await _read_received(console, session),
    )


@router.get("/receive/live")
async def receive_live(
    request: Request, console: CurrentConsole, session: CurrentSession, watch: CurrentWatch
) -> Response:
    """Stream updates to the incoming payments."""

    async def fragment() -> str:
        await watch.expect_event(console, session)
        return render(request, "account_received.html.j2", **await _read_received(console, session))

    return await watch.stream(request, fragment)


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
    answer = await session.call(console, pb.GetBalanceRequest())
    funds = Balances.from_proto(answer)
    banks = [balance.account.partition("@")[2] for balance in funds.balances if balance.status != "closed"]
    return [*banks, *funds.unavailable_banks]


async def _read_request(console: Console, session: Session, request_id: str) -> checkout_pb2.PaymentRequest:
    query = checkout_pb2.GetPaymentRequestRequest(request_id=request_id)
    found = await session.call(console, query)
    return found.payment_request


async def _read_received(console: Console, session: Session) -> dict[str, Any]:
    query = pb.ListPaymentsRequest(filter=_SALES, include_merchant_names=True, include_person_names=True)
    newest = await session.call(console, query)
    received = [payment for payment in Page.from_proto(newest).payments if payment.direction == "incoming"]
    names = {**newest.merchant_names, **newest.person_names}
    return {"received": received, "names": names, "now_s": clock.now_s()}
