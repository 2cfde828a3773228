"""The pages of a phone that is paired as a stall's till.

The phone keeps the till's API key in a cookie of its own, which only these pages use. Pairing therefore neither
uses nor changes a login in the same browser. The cookie needs no signature, because the gateway checks the key
whenever a page reads anything, and it therefore outlasts the console's certificate.

A pairing link has its code in the fragment, which neither a link preview nor a proxy's log receives.
"""

from contextlib import suppress
from hashlib import sha256
from typing import Annotated, Any, NamedTuple

from fastapi import APIRouter, Depends, Form, Request, Response

from interbank import ClientError, PaymentView, PermissionDenied, ResourceExhausted, Unauthenticated, Unavailable
from interbank.api_key_format import api_key_id, user_of_api_key
from interbank.v1.api_key_pb2 import PairTillRequest, RevokeApiKeyRequest
from interbank.v1.checkout_pb2 import DirectTransfer, GetCheckoutRequest
from interbank.v1.feed_pb2 import WatchTillRequest, WatchTillResponse
from nodes.common.clock import clock
from nodes.web.base import cookie_jar, pages
from nodes.web.base.cookies import till_cookie_name
from nodes.web.base.pages import load_page, page, redirect, render
from nodes.web.base.problems import localize
from nodes.web.base.sessions import Session, require_csrf_token, source_address
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.base.trimming import LinkToken
from nodes.web.base.watches import CurrentWatch, Watch
from nodes.web.customers.merchant import sale

_RETRY_S = 5

router = APIRouter(prefix="/till")


class _Till(NamedTuple):
    """The contents of a till's cookie. ``shift_started_at_us`` is 0 in the first shift."""

    caller: Session
    shift_started_at_us: int = 0

    async def read(self, console: Console, watch: Watch | None = None) -> WatchTillResponse:
        query = WatchTillRequest()
        query.shift_started_at.seconds, microseconds = divmod(self.shift_started_at_us, 1_000_000)
        query.shift_started_at.nanos = microseconds * 1000
        return await sale.read_view(console, self.caller, query, watch)

    def save(self, request: Request, console: Console, response: Response) -> Response:
        name, value = till_cookie_name(console.server.tls), f"{self.shift_started_at_us}.{self.caller.token}"
        cookie_jar.set_cookie(request, response, name, value, max_age_s=cookie_jar.LIFETIME_S_MAX)
        return response


class _Helper(sale.Seller):
    """A helper who sells at a till."""

    path = router.prefix

    async def read_banks(self, view: WatchTillResponse, /) -> list[str]:
        return list(view.banks)

    async def read_payer_name(self, view: WatchTillResponse) -> str:
        return view.payer_names.get(view.sale.payment_transaction_id, "")

    async def pays_out(self, view: WatchTillResponse, /) -> bool:
        if not view.banks:
            return False
        # A till's key cannot read its owner's record, so it asks what a payer would be told.
        query = GetCheckoutRequest(transfer=DirectTransfer(payee_account=f"{self.caller.user}@{view.banks[0]}"))
        try:
            return (await self.caller.call(self.console, query)).checkout.is_cash_payout
        except ResourceExhausted:  # Visitors at the same address share this limit, and must not stop a sale.
            return False


def _as_caller(request: Request, key: str) -> Session:
    if request.app.state.console.config.passkeys_only:
        raise Unauthenticated("this browser is not paired as a till")
    try:
        user = user_of_api_key(key)
    except ValueError:
        raise Unauthenticated("this browser is not paired as a till") from None
    return Session(key, sha256(f"csrf {key}".encode()).hexdigest(), user, host=source_address(request))


def _read_cookie(request: Request, console: Console) -> _Till:
    start, _, key = cookie_jar.get_cookie(request, till_cookie_name(console.server.tls)).partition(".")
    return _Till(_as_caller(request, key), int(start[:18]) if start.isdecimal() else 0)


async def _current_till(request: Request, console: CurrentConsole) -> _Till:
    till = _read_cookie(request, console)
    await require_csrf_token(request, till.caller)
    return till


_CurrentTill = Annotated[_Till, Depends(_current_till)]


async def _paired_stall(request: Request, console: Console) -> str:
    """Return the name of the stall whose till this browser is, or "". Raises `ClientError` if that is unknown."""
    with suppress(Unauthenticated, PermissionDenied):
        return (await _Helper(console, _read_cookie(request, console).caller).read("")).merchant_name
    return ""


@router.get("/pair")
@router.head("/pair")
async def pairing_page(request: Request) -> Response:
    """Show the page whose script has the code in its URL checked."""
    return page(request, "till_pair.html.j2")


@router.post("/pair")
async def pair(
    request: Request,
    console: CurrentConsole,
    token: Annotated[LinkToken, Form()] = "",
    is_confirmed: Annotated[bool, Form()] = False,
) -> Response:
    """Say which stall a code belongs to or, once the person has confirmed that, use the code.

    A working till is never paired again, because a customer's link could then divert its sales to another stall.
    """
    if stall := await _paired_stall(request, console):
        return page(request, "till_pair_step.html.j2", 409, step="taken", stall=stall)
    order = PairTillRequest(validate_only=not is_confirmed)
    try:
        paired = await _as_caller(request, token).call(console, order)
    except Unauthenticated, PermissionDenied:
        return page(request, "till_pair_step.html.j2", 404, step="invalid")
    if not is_confirmed:
        return page(request, "till_pair_step.html.j2", step="confirm", stall=paired.merchant_name)
    return _Till(_as_caller(request, paired.secret)).save(request, console, load_page(router.prefix))


async def _current_helper(console: CurrentConsole, till: _CurrentTill) -> _Helper:
    return _Helper(console, till.caller)


sale.add_routes(router, "", _current_helper)


@router.get("")
async def show(request: Request, console: CurrentConsole, till: _CurrentTill) -> Response:
    """Show the sale screen."""
    return till.save(request, console, await sale.show(request, _Helper(console, till.caller)))


@router.get("/payments")
async def list_received(request: Request, console: CurrentConsole, till: _CurrentTill) -> Response:
    """Show the shift, and the newest payments to the whole stall."""
    view = await till.read(console)
    return page(request, "till.html.j2", csrf_token=till.caller.csrf_token, **_describe(view))


@router.get("/live")
async def list_live(
    request: Request, console: CurrentConsole, till: _CurrentTill, watch: CurrentWatch
) -> Response:
    """Stream updates to the shift and the payments, until the till is unpaired."""

    async def fragment() -> str:
        view = await till.read(console, watch)
        return render(request, "account_received.html.j2", **_describe(view))

    return await watch.stream(request, fragment)


@router.post("/shift")
async def start_shift(request: Request, console: CurrentConsole, till: _CurrentTill) -> Response:
    """Count this phone's total from now on."""
    return _Till(till.caller, clock.now_us()).save(request, console, load_page(f"{router.prefix}/payments"))


@router.post("/leave")
async def leave(request: Request, console: CurrentConsole, till: _CurrentTill) -> Response:
    """Revoke the till's key and make the browser forget it, so that nobody is stuck with an unwanted pairing."""
    order = RevokeApiKeyRequest(id=api_key_id(till.caller.token))
    with suppress(Unauthenticated):  # The key has already stopped working.
        await till.caller.call(console, order)
    cookie_jar.delete_cookie(request, response := load_page(router.prefix), till_cookie_name(console.server.tls))
    return response


def _describe(view: WatchTillResponse) -> dict[str, Any]:
    received = [*map(PaymentView.from_proto, view.payments)]
    return {"till": view, "received": received, "names": view.payer_names, "now_s": clock.now_s()}


async def respond_with_error(request: Request, error: Exception) -> Response:
    """Respond to an error on a till's page or on the first screen. A till is never asked to log in."""
    problem = localize(error)
    if request.url.path == "/":
        if problem.status == 401 and await _may_be_till(request):
            return redirect(router.prefix)
    elif problem.status == 401 and "hx-request" in request.headers:
        return load_page(router.prefix)
    elif problem.status == 401:
        # The cookie stays, because the till works again if its owner was only locked for a while.
        return page(request, "till_unpaired.html.j2", 401)
    elif isinstance(error, ClientError) and problem.status >= 500:
        # The original message may contain an internal address, and nobody has been authenticated.
        response = await pages.respond_with_error(request, Unavailable("the service is unavailable at the moment"))
        response.headers["Refresh"] = str(_RETRY_S)
        return response
    return await pages.respond_with_error(request, error)


async def _may_be_till(request: Request) -> bool:
    try:
        return bool(await _paired_stall(request, request.app.state.console))
    except ClientError:
        return True
