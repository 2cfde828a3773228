"""The views that handle customers who return from the approval page, and webhooks from the gateway."""

import logging
from http import HTTPStatus

from django.contrib import messages
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST
from django_scopes import scope
from pretix.base.models import Order, OrderPayment, Organizer
from pretix.multidomain import event_path
from pretix.multidomain.urlreverse import eventreverse

from interbank_http import Error, InvalidWebhook, verify_webhook
from pretix_interbank import PROVIDER
from pretix_interbank.connection import EVENT_TYPES, webhook_secret
from pretix_interbank.payment import RETURN_TAG, SESSION_KEY
from pretix_interbank.synchronize import OPEN_STATES, follow_hint, synchronize

logger = logging.getLogger(__name__)


def return_to_order(request: HttpRequest, code: str, secret: str, **_: str) -> HttpResponse:
    """Bring an order up to date, and show it if this browser session began the payment.

    Anyone who has an open payment link can see the return URL, so the URL alone must not lead to the tickets.
    """
    try:
        order = request.event.orders.get_with_secret_check(code, secret, RETURN_TAG, secret_length=32)
    except Order.DoesNotExist:
        raise Http404 from None
    try:
        for payment in order.payments.filter(provider=PROVIDER, state__in=OPEN_STATES):
            synchronize(payment)
    except Error as error:
        logger.warning("The payments of order %s could not be read: %s", order.code, error)
    order.refresh_from_db()
    if order.status in (Order.STATUS_EXPIRED, Order.STATUS_CANCELED) and order.payment_refund_sum > 0:
        messages.warning(
            request,
            "We have received your payment, but your order was no longer valid. Please contact the organizer, who"
            " can reinstate the order or refund you.",
        )
    if not request.session.get(SESSION_KEY.format(order.pk)):
        messages.info(request, "To see your order and its payment, open the link in the email that we sent you.")
        return redirect(eventreverse(request.event, "presale:event.index"))
    url = eventreverse(request.event, "presale:event.order", {"order": order.code, "secret": order.secret})
    return redirect(f"{url}?paid=yes" if order.status == Order.STATUS_PAID else url)


@csrf_exempt
@require_POST
def webhook(request: HttpRequest, organizer_id: int, connection: str) -> HttpResponse:
    """Handle a webhook from the gateway, which can concern any of the organizer's pretix events."""
    organizer = get_object_or_404(Organizer, pk=organizer_id)
    try:
        hint = verify_webhook(request.body, request.headers, webhook_secret(organizer, connection))
    except InvalidWebhook:
        return HttpResponse(status=HTTPStatus.BAD_REQUEST)
    if hint["type"] == "history.truncated":
        message = (
            "The gateway may have lost the payments and refunds of %s after %s. Compare them with its records."
        )
        logger.error(message, organizer.slug, hint["data"]["history_ends_at"])
    elif hint["type"] in EVENT_TYPES:
        try:
            with scope(organizer=organizer):
                follow_hint(OrderPayment.objects.filter(order__event__organizer=organizer), hint)
        except Error as error:
            logger.warning("Webhook %s could not be processed, and will be sent again: %s", hint["id"], error)
            return HttpResponse(status=HTTPStatus.SERVICE_UNAVAILABLE)
    return HttpResponse(status=HTTPStatus.NO_CONTENT)


event_patterns = [
    event_path("interbank/return/<code>/<slug:secret>/", return_to_order, name="return", require_live=False)
]
# The webhook is on pretix's main domain, which does not change when an event is renamed or gets its own domain.
urlpatterns = [path("_interbank/webhook/<int:organizer_id>/<slug:connection>/", webhook, name="webhook")]
