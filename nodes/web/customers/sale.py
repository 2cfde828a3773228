"""The one-time code of a sale, on the Receive screen or on a till. A new code cancels the previous one.

The form names the code that its page showed. A cookie names the browser's newest code, because a second tab or a
page from the browser's history shows an older one. Other phones of the same stall keep their own codes.
"""

from contextlib import suppress
from urllib.parse import urlencode

from fastapi import Request, Response

from interbank import ClientError, NotFound, PermissionDenied, Unauthenticated
from interbank.money import PAYMENT_MAX
from interbank.v1 import checkout_pb2 as pb
from nodes.web.customers import cookie_jar
from nodes.web.customers.amounts import read_amount
from nodes.web.customers.checkout import NewRequest, answer_with_error
from nodes.web.customers.i18n import _
from nodes.web.customers.pages import load_page, page
from nodes.web.customers.problems import FormError, localize
from nodes.web.customers.sessions import Session
from nodes.web.customers.state import Console


class NewSale(NewRequest):
    """The fields of the form. ``shown_id`` is the request ID of the page's code, if it has one.

    ``is_shown_paid`` is true if the page already showed that code's payment when the amount was typed.
    """

    shown_id: str = ""
    is_shown_paid: bool = False

    async def start(self, request: Request, console: Console, caller: Session) -> Response:
        """Cancel the previous code, and then load the screen with a new one.

        No code is created unless the cancellation is confirmed. If the previous code turns out to be paid, the
        screen reports that payment instead, because the new amount may be a correction of the same sale.
        """
        try:
            # The gateway checks the amount too, but only after a typing error has cancelled the previous code.
            if not 0 < read_amount(self.amount, console.config.currency) <= PAYMENT_MAX:
                raise FormError(_("The amount must be above zero, and must not exceed the maximum"))
            try:
                paid_id = await self._cancel_previous(request, console, caller)
            except (Unauthenticated, PermissionDenied):
                raise
            except ClientError as error:
                return page(request, "account_sale_stuck.html.j2", localize(error).status, form=self)
            if not paid_id:
                await self.create(console, caller)
        except ClientError as error:
            return answer_with_error(request, error, self.payment_id)
        query = {"request_id": paid_id, "is_already_paid": "true"} if paid_id else {"request_id": self.payment_id}
        response = load_page(f"{request.url.path}?{urlencode(query)}")
        name = _cookie_name(request, caller)
        cookie_jar.set_cookie(request, response, name, query["request_id"], max_age_s=self.expires_in_s)
        return response

    async def _cancel_previous(self, request: Request, console: Console, caller: Session) -> str:
        """Return the request ID of a previous code whose payment the page has not shown, or ""."""
        paid_id = ""
        for request_id in dict.fromkeys([self.shown_id, newest_sale_id(request, caller)]):
            if request_id in ("", self.payment_id):  # A form that is sent twice does not cancel its own code.
                continue
            order = pb.CancelPaymentRequestRequest(request_id=request_id)
            with suppress(NotFound):  # A recovery has lost the request, or the phone has been paired again.
                ended = await caller.call(console, lambda gateway: gateway.checkout.CancelPaymentRequest, order)
                is_known = self.is_shown_paid and request_id == self.shown_id
                if ended.payment_request.status == pb.PAYMENT_REQUEST_STATUS_PAID and not is_known:
                    paid_id = request_id
        return paid_id


def newest_sale_id(request: Request, caller: Session) -> str:
    """Return the request ID of this browser's newest code on the requested screen, or "" once it has expired."""
    return cookie_jar.get_cookie(request, _cookie_name(request, caller))


def _cookie_name(request: Request, caller: Session) -> str:
    return cookie_jar.flow_cookie_name("sale", f"{request.url.path} {caller.user}")
