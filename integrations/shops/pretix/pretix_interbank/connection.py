"""Connects a pretix event to the gateway by checking its settings and registering the webhook endpoint.

A merchant can have only ten webhook endpoints, so all of an organizer's events that use the same merchant share
one endpoint. The endpoint's secret is therefore stored in the organizer's settings.

pretix saves the settings form of a disabled payment method without validating it. For that reason, the plugin
never uses the values from the form directly. It uses only the copy that `connect` stores after checking them.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from urllib.parse import urlsplit

from django.conf import settings
from pretix.base.models import Event, Organizer
from pretix.base.settings import SettingsSandbox
from pretix.multidomain.urlreverse import eventreverse_absolute, mainreverse

from interbank_http import Client, Error, SettingsError
from pretix_interbank import PROVIDER

SCOPES = ("requests", "refunds", "read", "webhooks")
FIELDS = ("url", "api_key", "ca_pem", "payee_account")
"""The settings that an administrator enters. They are named as in `SettingsError.setting`."""
EVENT_TYPES = ("payment_request.paid", "refund.committed")
"""The gateway's event types that move money. The periodic task finds the cancelled and expired requests."""


def settings_of(event: Event) -> SettingsSandbox:
    """Return the provider's settings of an event."""
    return SettingsSandbox("payment", PROVIDER, event)


def connected_values(event: Event) -> dict[str, str]:
    """Return the `FIELDS` with which an event was last connected. All are empty if it never was."""
    return json.loads(settings_of(event).connected_values or "null") or dict.fromkeys(FIELDS, "")


def client_for(event: Event) -> Client:
    """Return a client with the `connected_values` of an event. Raises `SettingsError` if there are none."""
    values = connected_values(event)
    return Client(values["url"], values["api_key"], values["ca_pem"])


def have_changed(event: Event, values: Mapping[str, str | None], *names: str) -> bool:
    """Return whether any of the named ``values`` differs from the connected value, ignoring white space."""
    connected = connected_values(event)
    return any((values[name] or "").split() != connected[name].split() for name in names)


def check(event: Event, values: Mapping[str, str | None]) -> dict:
    """Check the settings with the gateway, and return the API's description of the key.

    ``values`` must contain each of the `FIELDS`. Raises `SettingsError` if a setting is wrong.
    """
    client = Client(values["url"] or "", values["api_key"] or "", values["ca_pem"], timeout_s=5, attempts=1)
    try:
        return client.check(
            scopes=SCOPES,
            currency=event.currency,
            return_url=_origin_of(event),
            payee_account=values["payee_account"],
        )
    except SettingsError as error:
        if error.setting == "url" and not settings.ALLOW_HTTP_TO_PRIVATE_NETWORKS:
            raise SettingsError(
                "url",
                f"{error} Note that pretix does not connect to private addresses. If {client.url} has one, use the"
                " API's public URL, or set allow_http_to_private_networks = on in the section [pretix] of"
                " pretix.cfg.",
            ) from None
        raise


def connect(event: Event, values: Mapping[str, str | None], before_move: Callable[[Client], None]) -> None:
    """Check new settings, register the webhook endpoint, and store the settings. Raises `SettingsError`.

    If the URL or the merchant changes, ``before_move`` is first called with the new client. It can raise
    `SettingsError` to prevent the change.
    """
    merchant = check(event, values)["user"]
    client, saved = Client(values["url"] or "", values["api_key"] or "", values["ca_pem"]), settings_of(event)
    connection = hashlib.sha256(f"{client.url} {merchant}".encode()).hexdigest()[:16]
    place = {"organizer_id": event.organizer_id, "connection": connection}
    url = settings.SITE_URL + mainreverse("plugins:pretix_interbank:webhook", place)
    try:
        if connection != saved.connection:
            before_move(client)
        # An endpoint is suspended when the key that created it ends, so a new key needs a new endpoint. The
        # periodic task catches up on the deliveries that the old endpoint still had queued.
        for endpoint in client.list("webhook_endpoints"):
            if endpoint["url"] == url:
                client.delete("webhook_endpoints", endpoint["id"])
        body = {"url": url, "description": "pretix", "event_types": EVENT_TYPES}
        secret = client.post("webhook_endpoints", body=body)["secret"]
        event.organizer.settings.set(_secret_name(connection), secret)
        if not saved.cursor:
            saved.cursor = client.get("events", cursor="now", type=EVENT_TYPES)["next_cursor"]
    except SettingsError:
        raise
    except Error as error:
        raise SettingsError(
            "webhook_secret", f"The gateway did not register the webhook endpoint {url}: {error}"
        ) from None
    saved.connection = connection
    saved.connected_values = json.dumps({name: values[name] or "" for name in FIELDS})
    saved.checked_for = _circumstances_of(event)


def is_checked(event: Event) -> bool:
    """Return whether the settings were checked for the event's present currency and domain.

    A copy of an event inherits the settings, but can have another currency or domain.
    """
    return settings_of(event).checked_for == _circumstances_of(event)


def webhook_secret(organizer: Organizer, connection: str) -> str:
    """Return the secret of the endpoint whose URL contains ``connection``, or "" if there is no such endpoint."""
    return organizer.settings.get(_secret_name(connection), default="")


def _secret_name(connection: str) -> str:
    return f"interbank_webhook_secret_{connection}"


def _origin_of(event: Event) -> str:
    url = urlsplit(eventreverse_absolute(event, "presale:event.index"))
    return f"{url.scheme}://{url.netloc}"


def _circumstances_of(event: Event) -> str:
    return f"{event.currency} {_origin_of(event)}"
