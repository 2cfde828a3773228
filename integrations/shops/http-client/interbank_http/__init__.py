"""A small client for the HTTP API of the payment gateway. It needs only the API's URL and an API key.

This example creates a payment request for 499 rupees, and redirects the customer to its approval page::

    client = Client("https://api.pay.example.org", api_key)
    request = client.post("payment_requests", body={"amount_minor": "49900"}, idempotency_key=order.key)
    redirect(request["url"])

The client returns the API's JSON responses as plain dictionaries.

Store each idempotency key before you send it. If a call raises `OutcomeUnknown`, it may have succeeded anyway, so
repeat the call with the same key. The API then returns the original result and does not perform the operation
twice.
"""

from interbank_http.client import Client
from interbank_http.errors import (
    AccessDenied,
    ApiError,
    Declined,
    Error,
    InvalidWebhook,
    OutcomeUnknown,
    SettingsError,
)
from interbank_http.values import from_minor, one_line, to_minor
from interbank_http.webhooks import check_webhook_secret, verify_webhook

__all__ = [
    "AccessDenied",
    "ApiError",
    "Client",
    "Declined",
    "Error",
    "InvalidWebhook",
    "OutcomeUnknown",
    "SettingsError",
    "check_webhook_secret",
    "from_minor",
    "one_line",
    "to_minor",
    "verify_webhook",
]
