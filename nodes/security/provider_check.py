"""Tests an OpenID Connect provider for `cluster doctor`, as far as is possible without a person logging in."""

import secrets
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import closing, suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import NamedTuple

from nodes.common.clock import clock
from nodes.core.users.providers import FreshLogin, Provider
from nodes.security.id_tokens import ALGORITHMS, CLOCK_SKEW_S, has_usable_key
from nodes.security.outgoing_proxy import Proxy
from nodes.security.provider_client import (
    SECRET_METHODS,
    TIMEOUT_S,
    ClientRefused,
    CodeRefused,
    Discovery,
    ProviderClient,
    ProviderError,
)

REDIRECT_URIS_MAX = 8
DURATION_MAX_S = (4 + REDIRECT_URIS_MAX) * TIMEOUT_S
_KEY_ADVICE = "configure a signing key for the client at the provider, such as an RS256 key of at least 2,048 bits"


class Finding(NamedTuple):
    """A problem with a provider, and advice on how to fix it.

    ``problem`` continues the sentence "the provider ...". If ``is_fatal`` is true, no user can log in.
    """

    problem: str
    advice: str
    is_fatal: bool = True


async def check_provider(
    provider: Provider, secret: str, redirect_uris: Sequence[str], proxy: Proxy | None
) -> list[Finding]:
    """Test a provider, and return the problems that were found.

    At least one of the ``redirect_uris`` is expected to be registered at the provider.
    """
    findings = []
    with closing(ProviderClient(provider, time.monotonic, proxy)) as client:
        try:
            async for finding in _check(client, secret, redirect_uris):
                findings.append(finding)
        except ProviderError as error:
            findings.append(Finding(str(error), error.advice or "see the provider's log"))
    return findings


async def _check(client: ProviderClient, secret: str, redirect_uris: Sequence[str]) -> AsyncIterator[Finding]:
    discovery = await client.discover()
    for finding in _check_document(client.provider, discovery):
        yield finding
    if not has_usable_key(await client.keys()):
        yield Finding("publishes no key that can verify an ID token", _KEY_ADVICE)
    # A random code is never valid, but the refusal shows whether the client was accepted.
    unknown = secrets.token_urlsafe(32)
    try:
        await client.redeem(unknown, next(iter(redirect_uris), client.provider.issuer), unknown, secret)
    except ClientRefused as error:
        yield Finding(str(error), error.advice)
        return
    except CodeRefused:
        pass
    with suppress(ValueError, OverflowError):  # Unlike the documents, this response comes from no cache.
        offset_s = abs(parsedate_to_datetime(client.last_date).timestamp() - clock.real_s())
        if offset_s > CLOCK_SKEW_S:
            yield Finding(
                f"has a clock that differs by {offset_s:,.0f} s from the cluster's clock",
                "synchronize both clocks with NTP",
            )
    for uri in redirect_uris:
        url = client.authorization_url(discovery.authorization_endpoint, uri, unknown, unknown, unknown)
        try:
            if await client.fetch_status(url) != HTTPStatus.BAD_REQUEST:
                return
        except ProviderError:  # Only browsers need to reach this endpoint.
            return
    if redirect_uris:
        advice = f"register the redirect URI {redirect_uris[0]} for the client, and check `scopes`"
        yield Finding("refuses to begin a login", advice, is_fatal=False)


def _check_document(provider: Provider, discovery: Discovery) -> Iterator[Finding]:
    if _lists_none_of(discovery.id_token_signing_alg_values_supported, *ALGORITHMS):
        yield Finding("does not sign ID tokens with any supported public-key algorithm", _KEY_ADVICE)
    if provider.has_secret and _lists_none_of(discovery.token_endpoint_auth_methods_supported, *SECRET_METHODS):
        advice = f"enable {' or '.join(SECRET_METHODS)} at the provider"
        yield Finding(
            "does not list a supported method for authenticating a client with a secret", advice, is_fatal=False
        )
    if _lists_none_of(discovery.code_challenge_methods_supported, "S256"):
        yield Finding("does not list PKCE with S256", "enable PKCE with S256 at the provider", is_fatal=False)
    if provider.fresh_login == FreshLogin.VERIFIED and _lists_none_of(discovery.claims_supported, "auth_time"):
        advice = "if logins fail because the claim is missing, add it at the provider, or set `fresh_login`"
        yield Finding("does not list the claim auth_time", advice, is_fatal=False)


def _lists_none_of(listed: object, *wanted: str) -> bool:
    """Return False if the provider lists nothing, because most members of the document are optional."""
    return isinstance(listed, list | tuple) and bool(listed) and not any(name in listed for name in wanted)
