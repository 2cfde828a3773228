"""OpenID providers, as the cluster's operator declares them, and the forms of what they send."""

import re
from urllib.parse import urlsplit

from nodes.core.models import Record

STAFF = "staff"
"""The name of the provider of operators and auditors. It is not a valid bank name."""
ISSUER_RULE = "must be an https URL without a query, exactly as the provider writes it; only loopback may use http"
IDENTIFIER_RULE = "1 to 255 printable ASCII characters"
TICKET_LIFETIME_S = 600
"""How long a person has to log in at a provider."""

_URL = re.compile(r"https?://(\[[0-9a-f:]+\]|[A-Za-z0-9.-]+)(:[0-9]{1,5})?([/?][!-\"$-\[\]-~]*)?")
_URL_MAX = 1024
_LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")


class Provider(Record, frozen=True):
    """The provider of the bank ``name``, or of `STAFF`. Its client secret is kept out of the hash chain."""

    name: str
    issuer: str
    client_id: str
    ca_pem: str = ""
    """The authorities of its TLS certificates; empty for the public ones."""
    has_secret: bool = False


def is_identifier(text: str) -> bool:
    """Return whether a subject, a client id or a client's secret satisfies `IDENTIFIER_RULE`."""
    return 0 < len(text) <= 255 and text.isascii() and text.isprintable()


def is_url(text: str) -> bool:
    """Return whether ``text`` is an HTTP URL that browsers and libraries read alike: no user, and no fragment."""
    try:
        return len(text) <= _URL_MAX and _URL.fullmatch(text) is not None and urlsplit(text).port != 0
    except ValueError:
        return False


def is_issuer(text: str) -> bool:
    """Return whether ``text`` satisfies `ISSUER_RULE`."""
    return "?" not in text and is_endpoint(text, text)


def is_endpoint(text: str, issuer: str) -> bool:
    """Return whether a provider may name this URL. One with TLS can lead nobody to a plain port on loopback."""
    if not is_url(text):
        return False
    return text.startswith("https:") or (issuer.startswith("http:") and urlsplit(text).hostname in _LOOPBACK_HOSTS)
