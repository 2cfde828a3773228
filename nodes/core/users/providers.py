"""The settings of OpenID Connect providers, and validation of the URLs and identifiers that they use."""

import re
from enum import StrEnum
from urllib.parse import urlsplit

from nodes.core.models import Record

STAFF = "staff"
"""The name of the provider at which operators and auditors log in. It is not a valid bank name."""
ISSUER_RULE = (
    "must be an https URL without a query string, exactly as the provider writes it; http is allowed only for a"
    " loopback host such as localhost"
)
IDENTIFIER_RULE = "1 to 255 printable ASCII characters"
DISCOVERY_RULE = "must be an https URL; http is allowed only for a loopback host, if the issuer uses http too"
SCOPE_RULE = "must be the name of one scope, without spaces"
SECRET_LENGTH_MAX = 2048
SCOPES_MAX = 16
DEFAULT_CLAIM = "sub"
VERIFIABLE_CLAIMS = ("email", "phone_number")
"""The claims whose values users normally enter themselves.

The provider reports whether it has verified such a value in a second claim, such as ``email_verified``.
"""
TICKET_LIFETIME_S = 600
"""How long a person has to complete a login at a provider."""

_URL = re.compile(r"https?://(\[[0-9a-f:]+\]|[A-Za-z0-9._-]+)(:[0-9]{1,5})?([/?][!-\"$-\[\]-~]*)?")
_URL_MAX = 1024
_LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")


class FreshLogin(StrEnum):
    """How the gateway establishes that a person has just entered their credentials.

    Granting a mandate requires such a *fresh* login.
    """

    VERIFIED = "verified"
    """The ID token's ``auth_time`` claim must show that the login is recent."""
    ASSUMED = "assumed"
    """The operator guarantees that the provider always asks for credentials.

    The ``auth_time`` claim may therefore be missing or backdated.
    """
    NEVER = "never"
    """The provider may reuse its own session. Such a login is accepted, but never counts as fresh."""


class Provider(Record, frozen=True):
    """The OpenID Connect provider of the bank ``name``, or of the staff if ``name`` is `STAFF`.

    The client secret is not part of this record, which keeps it out of the hash chain.
    """

    name: str
    issuer: str
    client_id: str
    ca_pem: str = ""
    """The CA certificates that verify the provider's TLS certificates, or empty to use the public CAs."""
    has_secret: bool = False
    discovery_url: str = ""
    """The URL of the discovery document, or empty to use the standard location under the issuer's URL."""
    scopes: tuple[str, ...] = ()
    """The scopes that a login requests in addition to ``openid``."""
    subject_claim: str = DEFAULT_CLAIM
    """The claim whose value identifies a user."""
    assume_verified: bool = False
    """Whether a claim in `VERIFIABLE_CLAIMS` counts as verified when the provider does not report either way."""
    fresh_login: FreshLogin = FreshLogin.VERIFIED
    bypass_proxy: bool = False
    """Whether the gateway connects directly to the provider, even if an outgoing proxy is configured."""


def is_identifier(text: str) -> bool:
    """Return whether a subject, a client ID or the name of a claim satisfies `IDENTIFIER_RULE`."""
    return 0 < len(text) <= 255 and text.isascii() and text.isprintable()


def is_scope(text: str) -> bool:
    """Return whether ``text`` satisfies `SCOPE_RULE` (RFC 6749, section 3.3)."""
    return is_identifier(text) and not set(text) & set(' "\\')


def is_secret(text: str) -> bool:
    """Return whether ``text`` is a valid client secret. The secret of a public client is empty."""
    return len(text) <= SECRET_LENGTH_MAX and text.isascii() and text.isprintable()


def is_url(text: str) -> bool:
    """Return whether ``text`` is an HTTP or HTTPS URL that browsers and libraries all parse in the same way.

    In particular, it must not contain a user name or a fragment.
    """
    try:
        return len(text) <= _URL_MAX and _URL.fullmatch(text) is not None and urlsplit(text).port != 0
    except ValueError:
        return False


def is_issuer(text: str) -> bool:
    """Return whether ``text`` satisfies `ISSUER_RULE`."""
    return "?" not in text and is_endpoint(text, text)


def is_endpoint(text: str, issuer: str) -> bool:
    """Return whether the provider with this ``issuer`` may use the URL ``text`` as an endpoint.

    An http URL is allowed only on a loopback host, and only if the issuer uses http too. A provider that uses TLS
    therefore cannot direct anyone to an unencrypted local port.
    """
    if not is_url(text):
        return False
    return text.startswith("https:") or (issuer.startswith("http:") and urlsplit(text).hostname in _LOOPBACK_HOSTS)
