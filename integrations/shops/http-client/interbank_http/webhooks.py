"""Verifies webhooks, which are signed according to the specification at https://www.standardwebhooks.com."""

import re
from collections.abc import Mapping
from typing import Any

from standardwebhooks import Webhook, WebhookVerificationError

from interbank_http.errors import InvalidWebhook, SettingsError

_SECRET = re.compile(r"whsec_(?:[A-Za-z0-9+/]{4}){8,}(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?")


def check_webhook_secret(secret: str) -> None:
    """Check that ``secret`` has the format of a webhook endpoint's signing secret, without contacting the API.

    Raises:
        SettingsError: The secret does not begin with ``whsec_``, or is incomplete.
    """
    if not _SECRET.fullmatch(secret.strip()):
        raise SettingsError(
            "webhook_secret",
            "The webhook secret is incomplete. Copy the whole secret of the endpoint, which begins with whsec_.",
        )


def verify_webhook(body: bytes, headers: Mapping[str, str], secret: str) -> dict[str, Any]:
    """Verify the signature of a webhook request, and return the event that it contains.

    Args:
        body: The raw body of the request, exactly as it was received.
        headers: The headers of the request.
        secret: The signing secret of the webhook endpoint, which begins with ``whsec_``.

    Returns:
        The event, as a dictionary.

    Raises:
        InvalidWebhook: The signature is wrong or more than five minutes old. This error is also raised if
            ``secret`` is empty or malformed, because anyone could create a signature with such a secret.
    """
    try:
        check_webhook_secret(secret or "")
        event: dict[str, Any] = Webhook(secret.strip()).verify(body, dict(headers))
    except (SettingsError, WebhookVerificationError, ValueError, OverflowError) as error:
        raise InvalidWebhook(f"The webhook was not accepted: {error}") from None
    return event
