"""The payment provider, whose methods pretix calls. pretix's `BasePaymentProvider` documents them."""

import logging
from collections import OrderedDict
from decimal import Decimal

from django import forms
from django.conf import settings
from django.db import transaction
from django.http import HttpRequest
from django.utils.html import format_html, format_html_join
from django.utils.timezone import now
from pretix.base.forms import SECRET_REDACTED, SecretKeySettingsField
from pretix.base.models import Order, OrderPayment, OrderRefund
from pretix.base.payment import BasePaymentProvider, PaymentException
from pretix.base.views.redirect import safelink
from pretix.multidomain.urlreverse import eventreverse_absolute

from interbank_http import Client, Error, SettingsError, one_line, to_minor
from pretix_interbank import PROVIDER, connection
from pretix_interbank.synchronize import (
    OPEN_STATES,
    close,
    find_stranded,
    locked,
    metadata_for,
    new_key,
    request_key,
    send_refund,
    synchronize,
    update_info,
    withdraw,
)

logger = logging.getLogger(__name__)

RETURN_TAG = "plugins:pretix_interbank"
"""The tag with which the secret in the return URL is derived from the order's own secret."""
SESSION_KEY = "interbank_order_{}"
"""With an order's primary key, this marks the browser session that began a payment for the order."""
UNCHECKED = (
    "The Interbank settings have not been checked for this event's currency and domain, so customers cannot choose"
    " this payment method. Enable it and save its settings."
)


class Interbank(BasePaymentProvider):
    """Sends the customer to the gateway's approval page, with one payment request for each payment."""

    identifier = PROVIDER
    verbose_name = "Interbank"
    public_name = "Pay from your bank account"
    abort_pending_allowed = True
    test_mode_message = (
        "Test mode does not apply to this payment method: the gateway debits your account as usual."
    )

    @property
    def settings_form_fields(self) -> OrderedDict:
        common = super().settings_form_fields
        url_help = "The URL of the gateway's HTTP API, such as https://api.pay.example.org."
        own = {
            "_enabled": common.pop("_enabled"),
            "url": forms.CharField(label="API URL", help_text=url_help),
            "api_key": SecretKeySettingsField(
                label="API key",
                help_text="An API key that belongs to your merchant user and has the scopes"
                f" {', '.join(connection.SCOPES)}. To create one, log in to the gateway's console and go to"
                " Account, then API keys.",
            ),
            "ca_pem": forms.CharField(
                label="CA certificate",
                required=False,
                widget=forms.Textarea(attrs={"rows": 4}),
                help_text="Paste the contents of the gateway's file certs/ca/ca.crt. Leave this field empty if"
                " the API has a publicly trusted certificate.",
            ),
            "payee_account": forms.CharField(
                label="Account",
                required=False,
                help_text="The account that receives the payments, such as shop@HDFC. Leave it empty if you have"
                " only one account.",
            ),
        }
        return OrderedDict(own | common)

    def settings_form_clean(self, cleaned_data: dict) -> dict:
        prefix = self.settings.get_prefix()
        values = {name: cleaned_data.get(prefix + name) for name in connection.FIELDS}
        if values["url"] and values["api_key"]:  # pretix has reported a missing one
            try:
                if values["api_key"] == SECRET_REDACTED:
                    values["api_key"] = self.settings.api_key
                    # Staff cannot read the saved key, so they must not be able to send it to their own server.
                    if connection.have_changed(self.event, values, "url", "ca_pem", "api_key"):
                        raise SettingsError("api_key", "Enter the API key again to confirm the new connection.")
                connection.connect(self.event, values, self._refuse_to_strand_payments)
            except SettingsError as error:
                field = error.setting if error.setting in connection.FIELDS else "_enabled"
                raise forms.ValidationError({prefix + field: str(error)}) from None
        return cleaned_data

    def _refuse_to_strand_payments(self, client: Client) -> None:
        """Raise `SettingsError` if money could still move at the merchant that the event is about to leave."""
        if payment := find_stranded(self.event, client):
            raise SettingsError(
                "api_key",
                f"This key belongs to another merchant or gateway, but the payment {payment.full_id} can still be"
                " paid or is being refunded through the current one. Disable this payment method, and change the"
                " key when all such payments have finished. A payment link expires after an hour.",
            )

    def settings_content_render(self, request: HttpRequest) -> str:
        if request.method == "POST" or not self.settings.url:
            return ""
        values = {name: self.settings.get(name) for name in connection.FIELDS}
        if connection.have_changed(self.event, values, *connection.FIELDS):
            return _alert(
                "warning", "These settings take effect when you enable the payment method and save them."
            )
        try:
            key = connection.check(self.event, values)
        except SettingsError as error:
            return _alert("danger", str(error))
        if not connection.is_checked(self.event):
            return _alert("warning", UNCHECKED)
        return _alert("success", f"Connected. Customers pay the merchant {key['merchant']['name']}.")

    def is_allowed(self, request: HttpRequest, total: Decimal | None = None) -> bool:
        return connection.is_checked(self.event) and super().is_allowed(request, total)

    def order_change_allowed(self, order: Order, request: HttpRequest | None = None) -> bool:
        return connection.is_checked(self.event) and super().order_change_allowed(order, request)

    def payment_form_render(self, request: HttpRequest, total: Decimal, order: Order | None = None) -> str:
        return self.checkout_confirm_render(request)

    def checkout_confirm_render(self, request: HttpRequest, **_: object) -> str:
        return format_html(
            "<p>{}</p>", "After you confirm your order, we will redirect you to log in and approve the payment."
        )

    def payment_is_valid_session(self, request: HttpRequest) -> bool:
        return True

    def execute_payment(self, request: HttpRequest, payment: OrderPayment) -> str | None:
        request.session[SESSION_KEY.format(payment.order_id)] = True
        try:
            link = self._create_link(payment)
        except Error as error:
            logger.warning("Payment %s could not be started: %s", payment.full_id, error)
            raise PaymentException(
                "We could not reach the payment service. Your order is saved. Please try to pay again in a moment."
            ) from None
        # The approval page refuses to be framed by the widget. Also, pretix's content security policy forbids a
        # form on an HTTPS page to redirect to plain HTTP, which the console uses on localhost.
        is_blocked = request.method == "POST" and settings.SITE_URL.startswith("https:")
        if link and (request.session.get("iframe_session") or (is_blocked and link.startswith("http:"))):
            return safelink(link, framebreak=True)
        return link

    def _create_link(self, payment: OrderPayment) -> str | None:
        """Return the link at which the customer pays, or None if there is nothing left to pay."""
        # pretix starts a new payment even if it could not cancel the previous one, which may have been paid.
        for other in payment.order.payments.filter(provider=PROVIDER, state__in=OPEN_STATES):
            if other != payment:
                close(other)
        with locked(payment):
            is_due = payment.state in OPEN_STATES and payment.order.pending_sum >= payment.amount
            key = request_key(payment) or new_key()
            if is_due:
                update_info(payment, key=key, asked_at=now().isoformat())
        if not is_due:
            close(payment)
            return None
        order = payment.order
        place = {"code": order.code, "secret": order.tagged_secret(RETURN_TAG, 32)}
        body = {
            "amount_minor": to_minor(payment.amount, self.event.currency),
            "currency": self.event.currency,
            "payee_account": connection.connected_values(self.event)["payee_account"] or None,
            "description": f"{one_line(self.event.name, 100)}, order {order.code}",
            "end_to_end_id": payment.full_id,
            "metadata": metadata_for(self.event),
            "return_url": eventreverse_absolute(self.event, "plugins:pretix_interbank:return", place),
        }
        client = connection.client_for(self.event)
        created = client.post("payment_requests", body=body, idempotency_key=key)
        if created["status"] == "open":
            return created["url"]
        synchronize(payment)
        return None

    def payment_pending_render(self, request: HttpRequest, payment: OrderPayment) -> str:
        if payment.state in OPEN_STATES:
            text = "We have not received your payment yet. If you have just approved it, reload this page shortly."
        else:
            text = "The payment link has expired or was cancelled. You have not been charged."
        return format_html("<p>{}</p>", text)

    def cancel_payment(self, payment: OrderPayment) -> None:
        try:
            is_withdrawn = withdraw(payment)
        except Error as error:
            raise PaymentException(f"The payment link could not be cancelled. {error}") from None
        if not is_withdrawn:
            # pretix rolls back after this exception, so the webhook or the periodic task confirms the payment.
            raise PaymentException("The customer has already paid. The payment will be confirmed shortly.")
        super().cancel_payment(payment)

    def payment_refund_supported(self, payment: OrderPayment) -> bool:
        return bool(request_key(payment)) and "request_id" in payment.info_data

    def payment_partial_refund_supported(self, payment: OrderPayment) -> bool:
        return self.payment_refund_supported(payment)

    def execute_refund(self, refund: OrderRefund) -> None:
        refund.state, refund.info_data = OrderRefund.REFUND_STATE_TRANSIT, {"key": new_key(), "declines": 0}
        refund.save(update_fields=["state", "info"])
        # pretix's back office calls this in a database transaction. If that were rolled back after the refund had
        # been sent, the key would be lost. Outside a transaction, the refund is sent at once.
        transaction.on_commit(lambda: send_refund(refund))
        refund.refresh_from_db()
        if refund.state == OrderRefund.REFUND_STATE_FAILED:
            raise PaymentException(refund.info_data["error"])

    def payment_control_render(self, request: HttpRequest, payment: OrderPayment) -> str:
        info = payment.info_data
        return _details({"Transaction": info.get("transaction_id"), "Payment request": info.get("request_id")})

    def refund_control_render(self, request: HttpRequest, refund: OrderRefund) -> str:
        rows = {"Transaction": refund.info_data.get("transaction_id"), "Error": refund.info_data.get("error")}
        if refund.state == OrderRefund.REFUND_STATE_TRANSIT:
            rows["Next step"] = (
                "pretix retries this refund automatically. Do not refund the amount in another way."
            )
        return _details(rows)

    def matching_id(self, payment: OrderPayment) -> str | None:
        return payment.info_data.get("transaction_id")

    def refund_matching_id(self, refund: OrderRefund) -> str | None:
        return refund.info_data.get("transaction_id")

    def api_payment_details(self, payment: OrderPayment) -> dict:
        return {"transaction_id": self.matching_id(payment)}

    def api_refund_details(self, refund: OrderRefund) -> dict:
        return {"transaction_id": self.refund_matching_id(refund)}

    def shred_payment_info(self, obj: OrderPayment | OrderRefund) -> None:
        """Keep everything: the plugin stores no personal data, and a later refund needs the ids."""


def _alert(level: str, text: str) -> str:
    return format_html('<div class="alert alert-{}">{}</div>', level, text)


def _details(rows: dict[str, str | None]) -> str:
    items = format_html_join("", "<dt>{}</dt><dd>{}</dd>", (row for row in rows.items() if row[1]))
    return format_html('<dl class="dl-horizontal">{}</dl>', items) if items else ""
