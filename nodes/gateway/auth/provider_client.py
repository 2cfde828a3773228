"""The gateway's HTTP calls to one OpenID provider: its discovery document, its keys, and the token request.

A provider may be slow or hostile. It has a client of its own, each response is limited in time and size, and no
redirect is followed. A document is fetched by one call at a time, and a failure is remembered for a moment.

Source: OpenID Connect Discovery 1.0; RFC 6749, section 4.1.3; RFC 9207.
"""

import asyncio
import math
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Generic, TypeVar
from urllib.parse import quote_plus

import httpx
from msgspec import Struct, json

from nodes.common.outgoing_http import InvalidResponse, send
from nodes.core.providers import Provider, is_endpoint

_Value = TypeVar("_Value")

TIMEOUT_S = 4.0
_RESPONSE_BYTES_MAX = 64 * 1024
_HEADERS = {"accept": "application/json", "accept-encoding": "identity", "user-agent": "interbank"}
_CACHED_S = 300.0
"""Also how long a key is still accepted after the provider has withdrawn it."""
_REFETCH_S = 2.0
_TOKEN_ERRORS = {
    "invalid_grant": "does not accept the code of this login",
    "invalid_client": "does not accept the cluster's client id or secret",
    "unauthorized_client": "does not allow the authorization code flow for the cluster's client",
}


class ProviderError(Exception):
    """The provider has failed. The message completes "the provider ...", and has nothing that it wrote."""


class CodeRefused(ProviderError):
    """The provider has refused to redeem a code."""


class Discovery(Struct, frozen=True):
    """What is used of a discovery document."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)
    authorization_response_iss_parameter_supported: bool = False


class _KeySet(Struct):
    keys: list[dict[str, Any]]


class _TokenResponse(Struct):
    id_token: str = ""
    error: str = ""


class ProviderClient:
    """Every method raises `ProviderError`. ``monotonic`` returns seconds. `close` it at the end."""

    def __init__(self, provider: Provider, monotonic: Callable[[], float]) -> None:
        self.provider = provider
        self._discovery = _Cached(self._fetch_discovery, monotonic)
        self._keys = _Cached(self._fetch_keys, monotonic)
        self._thread = ThreadPoolExecutor(1, "provider")
        self._tls: ssl.SSLContext | None = None

    def close(self) -> None:
        """Stop its thread."""
        self._thread.shutdown(wait=False)

    async def discover(self) -> Discovery:
        """Return the discovery document."""
        return await self._discovery.get(_CACHED_S)

    async def keys(self, *, is_outdated: bool = False) -> list[dict[str, Any]]:
        """Return the members of the JWK Set. With ``is_outdated``, fetch it again unless that was just done."""
        return await self._keys.get(_REFETCH_S if is_outdated else _CACHED_S)

    async def redeem(self, code: str, redirect_uri: str, verifier: str, secret: str) -> str:
        """Return the ID token for a code, unverified. ``secret`` is empty for a public client."""
        discovery, client_id = await self.discover(), self.provider.client_id
        form = {"grant_type": "authorization_code", "code": code, "redirect_uri": redirect_uri}
        form["code_verifier"], auth = verifier, None
        if secret and "client_secret_basic" in discovery.token_endpoint_auth_methods_supported:
            auth = quote_plus(client_id), quote_plus(secret)
        else:
            form |= {"client_id": client_id} | ({"client_secret": secret} if secret else {})
        status, body = await self._request(discovery.token_endpoint, form, auth)
        if status in (400, 401):
            error = _decode(200, body, _TokenResponse, "token response").error
            raise CodeRefused(_TOKEN_ERRORS.get(error, "has refused the request for an ID token"))
        if not (token := _decode(status, body, _TokenResponse, "token response").id_token):
            raise ProviderError("has sent no ID token")
        return token

    async def _fetch_discovery(self) -> Discovery:
        issuer = self.provider.issuer
        url = f"{issuer.removesuffix('/')}/.well-known/openid-configuration"
        found = _decode(*await self._request(url), Discovery, "discovery document")
        if found.issuer != issuer:
            raise ProviderError("names another issuer than the one that is configured")
        endpoints = found.authorization_endpoint, found.token_endpoint, found.jwks_uri
        if not all(is_endpoint(each, issuer) for each in endpoints):
            raise ProviderError("names an endpoint that is not an https URL")
        return found

    async def _fetch_keys(self) -> list[dict[str, Any]]:
        return _decode(*await self._request((await self.discover()).jwks_uri), _KeySet, "key set").keys

    async def _request(
        self, url: str, form: Mapping[str, str] | None = None, auth: tuple[str, str] | None = None
    ) -> tuple[int, bytes]:
        """Return the status and the body of a GET, or with a ``form`` of a POST."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                request = httpx.Request("POST" if form else "GET", url, data=form, headers=_HEADERS)
                if auth:
                    request = next(httpx.BasicAuth(*auth).auth_flow(request))
                # On a thread of its own: a name server that stalls must not occupy those that others share.
                tls, addresses = await asyncio.wrap_future(self._thread.submit(self._prepare, request.url))
                response, body = await send(request, addresses, tls, _RESPONSE_BYTES_MAX)
                return response.status_code, body
        except InvalidResponse as error:
            raise ProviderError(f"has sent {error}") from None
        except TimeoutError:
            raise ProviderError(f"did not respond within {TIMEOUT_S:g} s") from None
        except (httpx.InvalidURL, OSError, UnicodeError) as error:
            is_untrusted = "CERTIFICATE_VERIFY_FAILED" in str(error)
            problem = "has a TLS certificate that is not trusted" if is_untrusted else "cannot be reached"
            raise ProviderError(problem) from None

    def _prepare(self, url: httpx.URL) -> tuple[ssl.SSLContext, list[str]]:
        """Do what blocks: load the authorities, once, and resolve the host."""
        if self._tls is None:
            pem = self.provider.ca_pem
            self._tls = ssl.create_default_context(cadata=pem) if pem else httpx.create_ssl_context()
        return self._tls, [str(each[4][0]) for each in socket.getaddrinfo(url.host, None, type=socket.SOCK_STREAM)]


def _decode(status: int, body: bytes, kind: type[_Value], what: str) -> _Value:
    if status != 200:
        raise ProviderError(f"has sent the status {status} in place of its {what}")
    try:
        return json.decode(body, type=kind)
    except (ValueError, RecursionError):
        raise ProviderError(f"has sent an invalid {what}") from None


class _Cached(Generic[_Value]):
    """The result of ``fetch``. Concurrent callers share one call."""

    def __init__(self, fetch: Callable[[], Awaitable[_Value]], monotonic: Callable[[], float]) -> None:
        self._fetch = fetch
        self._monotonic = monotonic
        self._lock = asyncio.Lock()
        self._value: _Value
        self._fetched_at_s = self._failed_at_s = -math.inf
        self._problem = ""

    async def get(self, age_s_max: float) -> _Value:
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
