"""The rules that derive the state of a shop's payment from its payment request at the gateway. They do no I/O.

=============================================  ==============================
State of the payment request                   Status of the payment
=============================================  ==============================
open                                           unchanged
cancelled                                      cancelled, if it was waiting
expired                                        rejected, if it was waiting
paid, and the amount is reserved               preauth
paid, and the shop still has some of it        confirmed
paid, and everything is refunded or released   refunded
paid, but the amount differs from the total    error
=============================================  ==============================

As elsewhere in django-payments, ``captured_amount`` is the captured amount minus the refunded amount. It is always
copied from the gateway and never adjusted incrementally, so no event can be counted twice.
"""

from decimal import Decimal
from typing import Any, NamedTuple

from django.utils.translation import gettext as _
from interbank_http import from_minor
from payments import PaymentStatus

PaymentRequest = dict[str, Any]
"""A payment request as the API returns it."""

UNPAID = (PaymentStatus.WAITING, PaymentStatus.INPUT)
PAID = (PaymentStatus.PREAUTH, PaymentStatus.CONFIRMED)


class State(NamedTuple):
    """The state that a payment should have. If ``needs_attention`` is true, staff should read the ``message``."""

    status: str
    captured_amount: Decimal
    message: str = ""
    needs_attention: bool = False

    def describes(self, payment) -> bool:
        """Return whether the payment already has this status and this amount."""
        return (payment.status, payment.captured_amount) == (self.status, self.captured_amount)


def is_obsolete(payment, request: PaymentRequest) -> bool:
    """Return whether a request is open although its payment is no longer waiting or has a different total."""
    return request["status"] == "open" and not (payment.status in UNPAID and _asks_for_total(payment, request))


def holds_money(request: PaymentRequest) -> bool:
    """Return whether any of the customer's money is still reserved or has not been refunded."""
    return request["payment_state"] == "authorized" or request["captured_minor"] != request["refunded_minor"]


def expected_state(payment, request: PaymentRequest) -> State:
    """Return the state that a payment should have, given the current state of its request."""
    if request["status"] == "paid":
        return _state_of_paid(payment, request)
    if payment.status in UNPAID and request["status"] == "cancelled":
        return State(PaymentStatus.CANCELLED, payment.captured_amount)
    if payment.status in UNPAID and request["status"] == "expired":
        return State(PaymentStatus.REJECTED, payment.captured_amount, _("The customer did not pay in time."))
    return State(payment.status, payment.captured_amount)


def _state_of_paid(payment, request: PaymentRequest) -> State:
    currency = request["currency"]
    remaining = from_minor(request["captured_minor"], currency) - from_minor(request["refunded_minor"], currency)
    if not holds_money(request):
        is_expired = request["payment_state"] == "expired"
        message = _("The authorization expired before it was captured.") if is_expired else ""
        return State(PaymentStatus.REFUNDED, remaining, message, needs_attention=is_expired)
    status = PaymentStatus.PREAUTH if request["payment_state"] == "authorized" else PaymentStatus.CONFIRMED
    if payment.status in PAID:  # A shop may lower the total after a partial capture or refund.
        return State(status, remaining)
    if not _asks_for_total(payment, request):
        message = _("The customer paid %(amount)s %(currency)s, which is not the payment's total.")
        paid = {"amount": from_minor(request["amount_minor"], currency), "currency": currency}
        return State(PaymentStatus.ERROR, remaining, message % paid, needs_attention=True)
    if payment.status not in UNPAID:
        message = _("The customer has paid, although the shop had marked the payment as %(status)s.")
        return State(status, remaining, message % {"status": payment.status}, needs_attention=True)
    return State(status, remaining)


def _asks_for_total(payment, request: PaymentRequest) -> bool:
    asked = from_minor(request["amount_minor"], request["currency"]), request["currency"]
    # A total that was assigned and not read back from the database can be a string or a float.
    return asked == (Decimal(str(payment.total)), payment.currency.upper())
