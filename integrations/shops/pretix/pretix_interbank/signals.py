"""The receivers of pretix's signals."""

import logging

from django.dispatch import receiver
from django_scopes import scope, scopes_disabled
from pretix.base.logentrytypes import EventLogEntryType, NoOpShredderMixin, log_entry_types
from pretix.base.models import Event, Order
from pretix.base.signals import event_live_issues, order_expired, periodic_task, register_payment_providers

from interbank_http import Error
from pretix_interbank import PROVIDER
from pretix_interbank.connection import connected_values, is_checked
from pretix_interbank.payment import UNCHECKED, Interbank
from pretix_interbank.synchronize import OPEN_STATES, UNKNOWN_PAYMENT, close, reconcile

logger = logging.getLogger(__name__)


@receiver(register_payment_providers, dispatch_uid="interbank_provider")
def register_provider(**_: object) -> type[Interbank]:
    """Offer the payment provider."""
    return Interbank


@receiver(event_live_issues, dispatch_uid="interbank_live_issues")
def require_checked_settings(sender: Event, **_: object) -> str | None:
    """Keep a copy of an event offline until its inherited settings have been checked."""
    return UNCHECKED if Interbank(sender).is_enabled and not is_checked(sender) else None


@receiver(order_expired, dispatch_uid="interbank_order_expired")
def close_payments(order: Order, **_: object) -> None:
    """Cancel the payment links of an expired order. pretix itself does this only when an order is cancelled."""
    for payment in order.payments.filter(provider=PROVIDER, state__in=OPEN_STATES):
        try:
            close(payment)
        except Error as error:
            logger.warning("The link of payment %s stays open until it expires: %s", payment.full_id, error)


@receiver(periodic_task, dispatch_uid="interbank_reconcile")
def reconcile_events(**_: object) -> None:
    """Reconcile each connected event, even if it no longer offers the payment method."""
    with scopes_disabled():
        events = list(Event.objects.filter(plugins__contains="pretix_interbank").select_related("organizer"))
    for event in events:
        if connected_values(event)["url"]:
            try:
                with scope(organizer=event.organizer):
                    reconcile(event)
            except Error as error:
                logger.warning("Event %s could not be reconciled with the gateway: %s", event.slug, error)
            except Exception:  # One event must not stop the reconciliation of the others.
                logger.exception("Event %s could not be reconciled with the gateway.", event.slug)


@log_entry_types.new_from_dict(
    {
        UNKNOWN_PAYMENT: "The gateway has received {amount} for the payment {payment}, but pretix has no record of"
        " that payment. Refund the transaction {id} in the gateway's console, or create the order again."
    }
)
class InterbankLogEntryType(NoOpShredderMixin, EventLogEntryType):
    """The plugin's entries in an event's log."""
