"""The HTTP client for one OpenID Connect provider, which fetches its discovery document, keys, tokens and claims.

A provider may be slow or hostile. Each provider therefore has its own client, every response is limited in time
and size, and redirects are not followed. Concurrent callers share a single fetch of a document, and a failure is
cached briefly.

Source: OpenID Connect Discovery 1.0; OpenID Connect Core 1.0, section 5.3; RFC 6749, section 4.1.3; RFC 9207.
"""

import asyncio
import math
import socket
import ssl
from base64 import b64encode
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from urllib.parse import quote, urlencode

import httpx
from msgspec import Struct, json

from nodes.core.users.providers import Provider, is_endpoint, is_url
from nodes.security.outgoing_http import InvalidResponse, Routes, send
from nodes.security.outgoing_proxy import Proxy, ProxyError
from nodes.security.outgoing_tls import accept_plain_cas

TIMEOUT_S = 4.0
_RESPONSE_BYTES_MAX = 256 * 1024
_KEYS_MAX = 128
"""Every login searches them, on the event loop."""
_HEADERS = {"accept": "application/json", "accept-encoding": "identity", "user-agent": "interbank"}
_CACHED_S = 300.0
"""Also how long a key is still accepted after the provider has withdrawn it."""
_REFETCH_S = 2.0
_BASIC, _POST = SECRET_METHODS = "client_secret_basic", "client_secret_post"
_REFUSALS = 400, 401, 403
_NETWORK_ADVICE = "check the URL, and that the gateway's host can reach it; behind a proxy, set `outgoing_proxy`"


class ProviderError(Exception):
    """A call to the provider failed.

    The message continues the sentence "the provider ...", and never quotes text that the provider sent. ``advice``
    must be shown only to the operator, because it may contain a URL that the provider sent.
    """

    def __init__(self, message: str, advice: str = "") -> None:
        super().__init__(message)
        self.advice = advice


class CodeRefused(ProviderError):
    """The provider refused to exchange an authorization code for tokens."""


class ClientRefused(CodeRefused):
    """The provider rejected the cluster's client, regardless of the authorization code."""


class Discovery(Struct, frozen=True):
    """The members of a discovery document that the gateway uses. An optional member is None if it is absent."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str | None = None
    token_endpoint_auth_methods_supported: tuple[str, ...] | None = None
    authorization_response_iss_parameter_supported: bool | None = None
    # Only `nodes.security.provider_check` reads the rest, so a malformed value must not fail a login.
    id_token_signing_alg_values_supported: Any = None
    code_challenge_methods_supported: Any = None
    claims_supported: Any = None


class Tokens(Struct, frozen=True):
    """The members of a token response that the gateway uses. The ID token has not been verified yet."""

    id_token: str | None = None
    access_token: str | None = None
    error: Any = None


class _KeySet(Struct):
    keys: list[Any]


class ProviderClient:
    """The client for one provider. Call `close` when it is no longer needed.

    Every method that calls the provider raises `ProviderError` on failure. ``monotonic`` returns seconds on a
    monotonic clock.
    """

    def __init__(self, provider: Provider, monotonic: Callable[[], float], proxy: Proxy | None = None) -> None:
        self.provider = provider
        self.last_date = ""
        """The Date header of the provider's latest response."""
        self._proxy = None if provider.bypass_proxy else proxy
        self._discovery = _Cached(self._fetch_discovery, monotonic)
        self._keys = _Cached(self._fetch_keys, monotonic)
        self._thread = ThreadPoolExecutor(1, "provider")
        self._tls: ssl.SSLContext | None = None
        self._accepted_method = ""

    def close(self) -> None:
        """Stop the client's thread."""
        self._thread.shutdown(wait=False)

    async def discover(self) -> Discovery:
        """Return the discovery document."""
        return await self._discovery.get(_CACHED_S)

    async def keys(self, *, is_outdated: bool = False) -> list[dict[str, Any]]:
        """Return the keys in the provider's JWK Set, which is cached.

        With ``is_outdated``, the set is fetched again, unless it has only just been fetched.
        """
        return await self._keys.get(_REFETCH_S if is_outdated else _CACHED_S)

    def authorization_url(self, endpoint: str, redirect_uri: str, state: str, nonce: str, challenge: str) -> str:
        """Return the URL at which a browser starts a fresh login. ``challenge`` is the PKCE code challenge."""
        parameters = {
            "response_type": "code",
            "scope": " ".join(dict.fromkeys(("openid", *self.provider.scopes))),
            "client_id": self.provider.client_id,
            "redirect_uri": redirect_uri,
            "state": state,
            "nonce": nonce,
            "code_challenge": challenge,
            "code_challenge_method": "S256",
            "prompt": "login",
            "max_age": "0",
        }
        return f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(parameters, quote_via=quote)}"

    async def fetch_status(self, url: str) -> int:
        """Return the HTTP status of a page."""
        return (await self._request(url, headers={"accept": "text/html"}))[0]

    async def redeem(self, code: str, redirect_uri: str, verifier: str, secret: str) -> Tokens:
        """Exchange an authorization code for tokens, which always include an ID token.

        ``secret`` is the client secret, which is empty for a public client.
        """
        discovery = await self.discover()
        form = {"grant_type": "authorization_code", "code": code, "redirect_uri": redirect_uri}
        form["code_verifier"] = verifier
        if not secret:
            return await self._request_tokens(discovery, form | {"client_id": self.provider.client_id})
        # The document lists the provider's methods, but a client may be restricted to one of them. A provider
        # authenticates the client before it uses up the code, so the other method can still be tried.
        listed = discovery.token_endpoint_auth_methods_supported or (_BASIC,)
        method = self._accepted_method or (_BASIC if _BASIC in listed else _POST)
        try:
            return await self._redeem_with(method, discovery, form, secret)
        except ClientRefused:
            return await self._redeem_with(_POST if method == _BASIC else _BASIC, discovery, form, secret)

    async def _redeem_with(self, method: str, discovery: Discovery, form: dict[str, str], secret: str) -> Tokens:
        client_id, headers = self.provider.client_id, {}
        if method == _BASIC:
            credentials = f"{quote(client_id, safe='')}:{quote(secret, safe='')}"
            headers["authorization"] = f"Basic {b64encode(credentials.encode()).decode()}"
        else:
            form = form | {"client_id": client_id, "client_secret": secret}
        tokens = await self._request_tokens(discovery, form, headers)
        self._accepted_method = method
        return tokens

    async def _request_tokens(
        self, discovery: Discovery, form: Mapping[str, str], headers: Mapping[str, str] | None = None
    ) -> Tokens:
        status, body = await self._request(discovery.token_endpoint, form, headers)
        if status in _REFUSALS:
            raise _explain_refusal(status, body)
        if not (tokens := _decode(status, body, Tokens, "token response")).id_token:
            raise ProviderError("has sent no ID token", "enable OpenID Connect for the client")
        return tokens

    async def fetch_userinfo(self, tokens: Tokens, subject: str) -> dict[str, Any]:
        """Return the claims from the UserInfo endpoint for ``subject``, which is the ID token's ``sub``.

        The result is empty if the provider has no such endpoint or has sent no usable access token.
        """
        discovery, token = await self.discover(), tokens.access_token
        if not (discovery.userinfo_endpoint and token and token.isascii() and token.isprintable()):
            return {}
        self._require_endpoints(discovery.userinfo_endpoint)
        response = await self._request(discovery.userinfo_endpoint, headers={"authorization": f"Bearer {token}"})
        claims = _decode(*response, dict[str, Any], "UserInfo response")
        if claims.get("sub") != subject:
            raise ProviderError("has sent UserInfo claims for a different user")
        return {name: value for name, value in claims.items() if value is not None}

    async def _fetch_discovery(self) -> Discovery:
        issuer = self.provider.issuer
        url = self.provider.discovery_url or f"{issuer.removesuffix('/')}/.well-known/openid-configuration"
        advice = f"{url} must return the document without a redirect; correct `issuer`, or set `discovery_url`"
        found = _decode(*await self._request(url), Discovery, "discovery document", advice)
        if found.issuer != issuer:
            advice = "use the URLs of your own tenant, whose discovery document contains a fixed issuer"
            if is_url(found.issuer) and "{" not in found.issuer:
                advice = (
                    f"if {found.issuer} is the correct issuer, set `issuer` to it and `discovery_url` to {url}"
                )
            raise ProviderError("reports an issuer that differs from the configured one", advice)
        self._require_endpoints(found.authorization_endpoint, found.token_endpoint, found.jwks_uri)
        return found

    def _require_endpoints(self, *urls: str) -> None:
        if not all(is_endpoint(url, self.provider.issuer) for url in urls):
            advice = "correct the provider's public URL, or have its reverse proxy send X-Forwarded-Proto"
            raise ProviderError("lists an endpoint that is not an https URL", advice)

    async def _fetch_keys(self) -> list[dict[str, Any]]:
        url = (await self.discover()).jwks_uri
        advice = f"{url} must return the public keys without a redirect; configure a signing key for the client"
        members = _decode(*await self._request(url), _KeySet, "key set", advice).keys
        return [member for member in members[:_KEYS_MAX] if isinstance(member, dict)]

    async def _request(
        self, url: str, form: Mapping[str, str] | None = None, headers: Mapping[str, str] | None = None
    ) -> tuple[int, bytes]:
        """Return the status and the body of a GET, or with a ``form`` of a POST."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                method = "POST" if form else "GET"
                request = httpx.Request(method, url, data=form, headers={**_HEADERS, **(headers or {})})
                # On a thread of its own: a name server that stalls must not occupy those that others share.
                tls, routes = await asyncio.wrap_future(self._thread.submit(self._prepare, request.url))
                response, body = await send(request, routes, tls, _RESPONSE_BYTES_MAX)
        except InvalidResponse as error:
            raise ProviderError(f"has sent {error}", f"check that {url} belongs to the provider") from None
        except TimeoutError:
            raise ProviderError(f"did not respond within {TIMEOUT_S:g} s", _NETWORK_ADVICE) from None
        except ProxyError as error:
            advice = (
                f"check `outgoing_proxy` and that the proxy allows {request.url.host}, or set `bypass_proxy: true`"
            )
            raise ProviderError(f"cannot be reached, because {error}", advice) from None
        except (httpx.InvalidURL, OSError, UnicodeError) as error:
            if isinstance(error, ssl.SSLCertVerificationError):
                # The reason can name a host that the provider has chosen, so only the operator may read it.
                reason = error.verify_message.rstrip(".")
                advice = f"correct the certificate of {request.url.host} ({reason}), or set `ca`"
                raise ProviderError("has a TLS certificate that is not trusted", advice) from error
            raise ProviderError("cannot be reached", _NETWORK_ADVICE) from error
        self.last_date = dict(response.headers).get(b"date", b"").decode("latin-1")
        return response.status_code, body

    def _prepare(self, url: httpx.URL) -> tuple[ssl.SSLContext, Routes]:
        """Do what blocks: load the authorities, once, and resolve the host unless the proxy does."""
        if self._tls is None:
            pem = self.provider.ca_pem
            self._tls = accept_plain_cas(
                ssl.create_default_context(cadata=pem) if pem else httpx.create_ssl_context()
            )
        if self._proxy and url.scheme == "https":
            return self._tls, {url.raw_host.decode(): self._proxy}
        found = socket.getaddrinfo(url.host, None, type=socket.SOCK_STREAM)
        return self._tls, {str(address[0]): None for *_, address in found}


def _explain_refusal(status: int, body: bytes) -> CodeRefused:
    # Providers disagree on how to report a wrong secret, and some send no JSON with the status 401.
    error = None
    with suppress(ValueError, RecursionError):
        error = json.decode(body, type=Tokens).error
    if error == "invalid_grant":
        return CodeRefused("does not accept the authorization code of this login")
    if status == 401 or error in ("invalid_client", "unauthorized_client"):
        return ClientRefused(
            "does not accept the cluster's client ID or secret",
            "correct `client_id` and `client_secret_file`, and allow the client to use the authorization code"
            " flow",
        )
    return CodeRefused("has refused the request for an ID token")


def _decode[Value](status: int, body: bytes, kind: type[Value], what: str, advice: str = "") -> Value:
    if status != 200:
        raise ProviderError(f"has returned HTTP status {status} instead of its {what}", advice)
    try:
        return json.decode(body, type=kind)
    except (ValueError, RecursionError) as error:
        raise ProviderError(f"has sent an invalid {what}", advice) from error


class _Cached[Value]:
    """The result of ``fetch``. Concurrent callers share one call."""

    def __init__(self, fetch: Callable[[], Awaitable[Value]], monotonic: Callable[[], float]) -> None:
        self._fetch = fetch
        self._monotonic = monotonic
        self._lock = asyncio.Lock()
        self._value: Value
        self._fetched_at_s = self._failed_at_s = -math.inf
        self._problem = ""

    async def get(self, age_s_max: float) -> Value:
        if self._monotonic() - self._fetched_at_s < age_s_max:  # also while another caller fetches
            return self._value
        async with self._lock:
            if self._monotonic() - self._failed_at_s < _REFETCH_S:
                raise ProviderError(self._problem)
            if self._monotonic() - self._fetched_at_s >= age_s_max:
                try:
                    self._value = await self._fetch()
                except ProviderError as error:
                    self._problem, self._failed_at_s = str(error), self._monotonic()
                    raise
                self._fetched_at_s = self._monotonic()
            return self._value
