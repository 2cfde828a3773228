"""Copies the gateway's state into pretix's payments and refunds.

A webhook, a returning customer and the periodic task all just trigger `synchronize`, which reads the current state
from the API. The gateway's state never moves backwards, because a payment request reaches its final status only
once and a committed refund stays committed. An outdated response can therefore lack a recent change, but cannot
undo one. This makes it safe to call the API before locking the payment, so a slow gateway does not block anything
else in pretix.

The plugin stores no secrets and no personal data in ``info_data``. For a payment, it stores these keys:

- ``key``: the idempotency key of the payment request.
- ``asked_at``: the time at which the plugin last tried to create that request.
- ``request_id``: the transaction ID of the request, once it is paid.
- ``transaction_id``: the transaction ID of the payment, once the request is paid.

For a refund, it stores these keys:

- ``key`` and ``declines``: the two parts of the refund's idempotency key, which is ``KEY/DECLINES``.
- ``transaction_id``: the transaction ID of the refund, once it is committed.
- ``error``: the reason why the last attempt failed.

Unless its docstring says otherwise, a function raises `interbank_http.Error` if a call to the gateway fails.
"""

import logging
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from http import HTTPStatus

from django.conf import settings
from django.db import transaction
from django.db.models import F, QuerySet
from django.utils.timezone import now
from pretix.base.models import Event, Order, OrderPayment, OrderRefund, Quota

from interbank_http import AccessDenied, ApiError, Client, Declined, Error, OutcomeUnknown, from_minor, to_minor
from pretix_interbank import PROVIDER
from pretix_interbank.connection import EVENT_TYPES, client_for, settings_of

logger = logging.getLogger(__name__)

OPEN_STATES = (OrderPayment.PAYMENT_STATE_CREATED, OrderPayment.PAYMENT_STATE_PENDING)
UNKNOWN_PAYMENT = "pretix_interbank.payment.unknown"
"""The log action for money that a customer paid for an order that pretix no longer has."""
_PAID_STATES = (OrderPayment.PAYMENT_STATE_CONFIRMED, OrderPayment.PAYMENT_STATE_REFUNDED)
_TEMPORARY_DECLINES = ("bank_unavailable", "aborted_by_bank")
_KEY_PREFIX = "pretix/"
_REQUEST_LIFETIME = timedelta(hours=1)
"""The API's default."""


def new_key() -> str:
    """Return a random idempotency key. Order codes and row ids would repeat in another or a reinstalled shop."""
    return f"{_KEY_PREFIX}{secrets.token_hex(16)}"


def request_key(payment: OrderPayment) -> str | None:
    """Return the idempotency key of a payment's request, or None if the plugin has not chosen a key.

    Only a key with the plugin's prefix is accepted. Callers of pretix's REST API can write ``info_data``, and the
    gateway accepts a request's public ID in place of its key. Without the check, a caller could point a payment at
    someone else's request. A key with the prefix cannot be used that way, because the other request's key is
    random.
    """
    key = payment.info_data.get("key")
    return key if isinstance(key, str) and key.startswith(_KEY_PREFIX) else None


def metadata_for(event: Event) -> dict[str, str]:
    """Return the metadata by which an event recognizes its own payment requests in the merchant's feed."""
    return {"pretix_event": f"{settings.SITE_URL}/{event.organizer.slug}/{event.slug}/"}


@contextmanager
def locked(payment: OrderPayment) -> Iterator[None]:
    """Lock a payment, and with it its refunds, in a database transaction, and reload the payment and its order."""
    with transaction.atomic():
        # Unlike SELECT FOR UPDATE, an UPDATE also takes a lock on SQLite.
        OrderPayment.objects.filter(pk=payment.pk).update(state=F("state"))
        payment.refresh_from_db()
        payment.order.refresh_from_db()
        yield


def update_info(record: OrderPayment | OrderRefund, **values: object) -> None:
    """Add values to the ``info_data`` of a payment or a refund, and save them."""
    record.info_data = record.info_data | values
    record.save(update_fields=["info"])


def synchronize(payment: OrderPayment) -> None:
    """Record in pretix what has happened to the request of a payment, including its refunds."""
    if not (key := request_key(payment)):
        return
    client = client_for(payment.order.event)
    try:
        request = client.get("payment_requests", key)
    except ApiError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        # The call that creates the request never arrived, or is still on its way.
        request = {"status": "open" if _may_have_link(payment) else "expired", "end_to_end_id": payment.full_id}
    # A caller of pretix's REST API can give two payments the same key.
    if request["status"] == "open" or request["end_to_end_id"] != payment.full_id:
        return
    refunds = []
    if int(request.get("refunded_minor", 0)):
        conditions = {"request_id": request["transaction_id"], "kind": "refund", "outcome": "committed"}
        refunds = sorted(client.list("payments", **conditions), key=lambda refund: refund["decided_at"])
    with locked(payment):
        if request["status"] == "paid":
            _record_payment(payment, request)
        elif payment.state in OPEN_STATES:
            payment.fail(log_data={"status": request["status"]}, send_mail=False)
        for refund in refunds:
            _record_refund(payment, refund)


def _may_have_link(payment: OrderPayment) -> bool:
    """Return whether the last attempt to create a payment's request is so recent that it may still be open."""
    asked_at = payment.info_data.get("asked_at")
    return isinstance(asked_at, str) and asked_at > (now() - _REQUEST_LIFETIME).isoformat()


def _record_payment(payment: OrderPayment, request: dict) -> None:
    """Confirm a payment even if pretix has given it up, and tell the staff if the order cannot use the money."""
    update_info(payment, request_id=request["transaction_id"], transaction_id=request["payment_transaction_id"])
    if payment.state in _PAID_STATES:
        return
    is_usable = payment.order.status in (Order.STATUS_PENDING, Order.STATUS_EXPIRED)
    try:
        payment.confirm(payment_date=datetime.fromisoformat(request["ended_at"]))
    except Quota.QuotaExceededException as error:
        # The payment is confirmed, but pretix has rolled back its own log entry about the order.
        payment.order.log_action("pretix.event.order.quotaexceeded", {"message": str(error)})
        is_usable = False
    if not is_usable:
        payment.order.log_action("pretix.event.order.overpaid")  # which notifies the staff


def _record_refund(payment: OrderPayment, committed: dict) -> None:
    """Record a committed refund once, whether pretix or somebody else ordered it."""
    key = (committed["idempotency_key"] or "").rpartition("/")[0]
    refunds = list(payment.refunds.filter(provider=PROVIDER))
    if any(refund.info_data.get("transaction_id") == committed["transaction_id"] for refund in refunds):
        return
    for refund in refunds:
        if refund.info_data.get("key") == key and "transaction_id" not in refund.info_data:
            update_info(refund, transaction_id=committed["transaction_id"], error="")
            # The money has moved, even if the staff have cancelled the refund in the meantime.
            if refund.state != OrderRefund.REFUND_STATE_DONE:
                refund.done()
            return
    amount = from_minor(committed["amount_minor"], committed["currency"])
    refund = payment.create_external_refund(amount, datetime.fromisoformat(committed["decided_at"]))
    update_info(refund, transaction_id=committed["transaction_id"])


def withdraw(payment: OrderPayment) -> bool:
    """Cancel a payment's request, so that its link stops working. Return False if the request is already paid."""
    if key := request_key(payment):
        try:
            client_for(payment.order.event).post("payment_requests", key, "cancel")
        except ApiError as error:
            if error.code == "request_already_paid":
                return False
            if error.status != HTTPStatus.NOT_FOUND:
                raise
    return True


def close(payment: OrderPayment) -> None:
    """Cancel an open payment, or confirm it if the customer has paid in the meantime."""
    if not withdraw(payment):
        synchronize(payment)
        return
    with locked(payment):
        if payment.state in OPEN_STATES:
            payment.state = OrderPayment.PAYMENT_STATE_CANCELED
            payment.save(update_fields=["state"])
            data = {"local_id": payment.local_id, "provider": PROVIDER}
            payment.order.log_action("pretix.event.order.payment.canceled", data)


def send_refund(refund: OrderRefund) -> None:
    """Send a refund that is in transit, and record the result. API errors are recorded instead of being raised.

    Only a decline proves that no money has moved. After any other error, the refund stays in transit, and the
    periodic task retries it with the same idempotency key. If a bank declined the refund for a temporary reason,
    the retry uses the next key.
    """
    refund.refresh_from_db()
    if refund.state != OrderRefund.REFUND_STATE_TRANSIT or "key" not in refund.info_data:
        return
    payment, event, declines = refund.payment, refund.order.event, refund.info_data["declines"]
    body = {"request_id": request_key(payment), "amount_minor": to_minor(refund.amount, event.currency)}
    key = f"{refund.info_data['key']}/{declines}"
    try:
        committed = client_for(event).post("refunds", body=body, idempotency_key=key)
    except Error as error:
        logger.warning("Refund %s has not succeeded: %s", refund.full_id, error)
        with locked(payment):
            refund.refresh_from_db()
            if refund.state == OrderRefund.REFUND_STATE_TRANSIT and refund.info_data["declines"] == declines:
                _record_refund_error(refund, error)
    else:
        with locked(payment):
            _record_refund(payment, committed)


def _record_refund_error(refund: OrderRefund, error: Error) -> None:
    if not isinstance(error, Declined):
        # The API's advice for an unknown outcome is to retry, which is not meant for the staff.
        needs_staff = isinstance(error, AccessDenied) or not isinstance(error, OutcomeUnknown)
        update_info(refund, error=str(error) if needs_staff else "The gateway or a bank is not responding.")
        return
    reason = error.payment["reason"]
    message = f"The gateway declined the refund: {reason.replace('_', ' ')}."
    if reason == "exceeds_refundable":
        message += (
            " A part of the payment was already refunded elsewhere. Process that refund on the order's page."
        )
    update_info(refund, error=message, declines=refund.info_data["declines"] + 1)
    if reason not in _TEMPORARY_DECLINES:
        refund.state = OrderRefund.REFUND_STATE_FAILED
        refund.save(update_fields=["state"])
        data = {"local_id": refund.local_id, "provider": PROVIDER, "error": message}
        refund.order.log_action("pretix.event.order.refund.failed", data)
        if refund.order.pending_sum < 0:
            refund.order.log_action("pretix.event.order.overpaid")  # which notifies the staff


def find_stranded(event: Event, client: Client) -> OrderPayment | None:
    """Return a payment that can still be paid or is being refunded, and whose request ``client`` cannot see."""
    payments = OrderPayment.objects.filter(order__event=event, provider=PROVIDER)
    payable = filter(_may_have_link, payments.filter(state__in=OPEN_STATES))
    for payment in (*payable, *payments.filter(refunds__state=OrderRefund.REFUND_STATE_TRANSIT)):
        try:
            if key := request_key(payment):
                client.get("payment_requests", key)
        except ApiError:
            return payment
    return None


def follow_hint(payments: QuerySet, hint: dict) -> bool:
    """Synchronize the payment in ``payments`` that a gateway event refers to, and return whether there is one."""
    # A request has its payment's id, such as "ABC12-P-1", as its end-to-end id, and its refunds inherit that id.
    code, _, local_id = (hint["data"].get("end_to_end_id") or "").rpartition("-P-")
    if not (local_id.isascii() and local_id.isdigit()):
        return False
    transaction_id = hint["data"].get("payment_transaction_id") or hint["data"]["transaction_id"]
    payment = payments.filter(provider=PROVIDER, order__code=code, local_id=local_id).first()
    if payment is None:
        return False
    if not _has_recorded(payment, transaction_id):
        synchronize(payment)
    return _has_recorded(payment, transaction_id)


def _has_recorded(payment: OrderPayment, transaction_id: str) -> bool:
    records = [payment, *payment.refunds.all()]
    return any(record.info_data.get("transaction_id") == transaction_id for record in records)


def reconcile(event: Event) -> None:
    """Catch up on everything that a webhook or a call has missed for one event."""
    payments = OrderPayment.objects.filter(order__event=event, provider=PROVIDER)
    _read_feed(event, payments)
    for payment in payments.filter(state__in=OPEN_STATES):
        # A customer may still pay an expired order, if the event accepts late payments.
        is_payable = payment.order.status in (Order.STATUS_PENDING, Order.STATUS_EXPIRED)
        (synchronize if is_payable else close)(payment)
    in_transit = OrderRefund.REFUND_STATE_TRANSIT
    for refund in OrderRefund.objects.filter(order__event=event, provider=PROVIDER, state=in_transit):
        send_refund(refund)


def _read_feed(event: Event, payments: QuerySet) -> None:
    client, saved = client_for(event), settings_of(event)
    cursor, has_more = saved.cursor, True
    while has_more:
        try:
            page = client.get("events", cursor=cursor or None, type=EVENT_TYPES, limit=500)
        except ApiError as error:
            if not cursor or error.status != HTTPStatus.BAD_REQUEST:
                raise
            # The gateway was recovered, or the event uses another merchant. Reading an event twice is harmless.
            logger.warning("The feed of event %s is read again from its beginning: %s", event.slug, error)
            cursor = None
            continue
        for hint in page["data"]:
            if not follow_hint(payments, hint) and hint["data"]["metadata"] == metadata_for(event):
                _report_unknown_payment(event, hint["data"])
        cursor, has_more = page["next_cursor"], page["has_more"]
        if cursor != saved.cursor:
            saved.cursor = cursor


def _report_unknown_payment(event: Event, request: dict) -> None:
    """Report a payment for a test order that was deleted, or for an order that a restore of pretix has lost."""
    amount = f"{from_minor(request['amount_minor'], request['currency'])} {request['currency']}"
    data = {"amount": amount, "payment": request["end_to_end_id"], "id": request["payment_transaction_id"]}
    logger.error("Event %s has no record of a payment that the gateway has received: %s", event.slug, data)
    event.log_action(UNKNOWN_PAYMENT, data)
