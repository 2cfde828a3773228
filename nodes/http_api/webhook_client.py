"""The HTTP client that sends webhooks, with protection against server-side request forgery.

A customer chooses the URL, but the request originates inside the operator's network. The client therefore resolves
the host name for every request, and connects only to an address that it has checked. It does not follow redirects
or present a client certificate. It reuses a connection only if the connection leads to a checked address and was
opened for the same user, scheme, host name and port.

An outgoing proxy receives the checked address instead of the host name, because the proxy's own DNS lookup could
return a private address. Networks on the allow list are reached directly, because a private address would refer to
a different host in the proxy's network.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from http import HTTPStatus
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import NamedTuple
from weakref import WeakValueDictionary

import h11
import httpx

from nodes.security.outgoing_http import Connection, IdleConnections, InvalidResponse, Routes
from nodes.security.outgoing_proxy import Proxy
from nodes.security.outgoing_tls import accept_plain_cas

_LOOKUPS_MAX = 512
_LOOKUPS_PER_USER = 24
"""DNS lookups have their own limit, because a lookup can keep running after its request has timed out."""
_CHECK_TIMEOUT_S = 5
_GLOBAL_UNICAST = ip_network("2000::/3")
_NOT_PUBLIC = [
    ip_network("168.63.129.16/32"),  # Azure's platform services
    ip_network("192.0.0.0/24"),  # protocol assignments
    ip_network("192.88.99.0/24"),  # 6to4 relays
    ip_network("224.0.0.0/4"),  # multicast
    ip_network("2001::/23"),  # protocol assignments, such as Teredo
    ip_network("2002::/16"),  # 6to4, which embeds any IPv4 address
    ip_network("3fff::/20"),  # documentation
]
"""Networks that are not public, although ``is_global`` accepts them in some or all versions of Python."""


class ForbiddenUrl(Exception):
    """Raised if webhooks may not be sent to a URL. The message explains why, without revealing any IP address."""


class Reply(NamedTuple):
    """The result of one webhook request.

    If the receiver responded, ``status`` is the HTTP status and ``retry_after`` is its Retry-After header.
    Otherwise ``status`` is None and ``error`` describes the failure.
    """

    status: int | None
    retry_after: str = ""
    error: str = ""


class WebhookClient:
    """Sends requests to public addresses over HTTPS, and to the networks in ``allow`` over HTTP or HTTPS.

    ``allow`` contains networks in CIDR notation. ``timeout_s`` is a single deadline that covers resolving,
    connecting, sending and receiving. If there is a ``proxy``, all requests to addresses outside ``allow`` go
    through it.
    """

    def __init__(self, allow: Iterable[str], timeout_s: float = 15, proxy: Proxy | None = None) -> None:
        self._proxy = proxy
        self._allow = [ip_network(each) for each in allow]
        self._timeout_s = timeout_s
        # The event loop has few threads for this, which one slow name server would occupy.
        self._resolver = ThreadPoolExecutor(_LOOKUPS_MAX)
        self._lookups = WeakValueDictionary[str, asyncio.Semaphore]()
        self._idle = IdleConnections()

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        """Loading the system's certificates would add about 50 ms to every start of the API."""
        return accept_plain_cas(ssl.create_default_context())

    async def aclose(self) -> None:
        """Close the idle connections."""
        await self._idle.aclose()

    async def check(self, url: str, user: str = "") -> None:
        """Raise `ForbiddenUrl` if `post` would currently reject the URL.

        A host name that does not resolve yet is accepted.
        """
        try:
            await asyncio.wait_for(self._resolve(_parse(url), user), _CHECK_TIMEOUT_S)
        except OSError:
            return

    async def post(self, url: str, headers: Mapping[str, str], body: bytes, user: str = "") -> Reply:
        """Send one POST request, and return its result without waiting for the response body."""
        try:
            async with asyncio.timeout(self._timeout_s):
                response = await self._send(
                    httpx.Request("POST", _parse(url), headers=headers, content=body), user
                )
                return Reply(
                    response.status_code, dict(response.headers).get(b"retry-after", b"").decode("latin-1")
                )
        except TimeoutError:
            return Reply(None, error="timed out")
        except InvalidResponse as error:
            return Reply(None, error=str(error))
        except ForbiddenUrl as error:
            return Reply(None, error=f"the URL {error}")
        except Exception as error:  # whatever a hostile receiver provokes is only a failed attempt
            return Reply(None, error=f"connection failed: {_describe(error) or 'closed by the receiver'}")

    async def _send(self, request: httpx.Request, user: str) -> h11.Response:
        url = request.url
        routes, key = await self._resolve(url, user), (user, url.scheme, url.raw_host, url.port)

        async def send_on(connection: Connection) -> h11.Response:
            try:
                response = await connection.send(request)
            except BaseException:
                connection.close()
                raise
            self._idle.put(key, connection)
            return response

        # The receiver may have given up the idle connection just now, silently or with a 408. That is not a failed
        # attempt. It may also have processed the request, but receivers must expect duplicates anyway.
        if reused := await self._idle.take(key, routes):
            try:
                if (response := await send_on(reused)).status_code != HTTPStatus.REQUEST_TIMEOUT:
                    return response
            except OSError, InvalidResponse:
                if reused.has_responded:
                    raise
        return await send_on(await Connection.open(url, routes, self._tls))

    async def _resolve(self, url: httpx.URL, user: str) -> Routes:
        """Return the permitted addresses of the host, at least one. Raises `ForbiddenUrl` and `OSError`."""
        places = self._lookups.setdefault(user, asyncio.Semaphore(_LOOKUPS_PER_USER))
        await places.acquire()
        lookup = asyncio.get_running_loop().run_in_executor(
            self._resolver, socket.getaddrinfo, url.raw_host, None, socket.AF_UNSPEC, socket.SOCK_STREAM
        )
        # A thread cannot be cancelled, so it keeps its place until it ends.
        ended = asyncio.gather(lookup, return_exceptions=True)
        ended.add_done_callback(lambda _: places.release())
        await asyncio.shield(ended)
        permitted: dict[str, Proxy | None] = {}
        for address in (ip_address(found[4][0]) for found in lookup.result()):
            if any(address in network for network in self._allow):
                permitted[str(address)] = None
            elif url.scheme == "https" and _is_public(address):
                permitted[str(address)] = self._proxy
        if not permitted:
            raise ForbiddenUrl(
                "must be https:// with a public address, unless the operator has allowed its network"
            )
        return permitted


def _describe(error: Exception) -> str:
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError | socket.gaierror):
        return os.strerror(error.errno)  # asyncio's own message reveals the address
    return str(error)


def _parse(text: str) -> httpx.URL:
    try:
        url = httpx.URL(text)
        url.raw_host.decode().encode("idna")  # as TLS will
        is_complete = url.scheme in ("http", "https") and url.host and (url.port is None or 0 < url.port < 65536)
    except httpx.InvalidURL, ValueError:
        raise ForbiddenUrl("is not a valid URL") from None
    if not is_complete:
        raise ForbiddenUrl("must have the form https://HOST[:PORT]/PATH")
    if url.userinfo:
        raise ForbiddenUrl("must not contain a user or a password; verify the signature instead")
    return url


def _is_public(address: IPv4Address | IPv6Address) -> bool:
    # The other IPv6 ranges include IPv4-mapped, IPv4-compatible, NAT64 and site-local addresses.
    is_unicast = address.version == 4 or address in _GLOBAL_UNICAST
    return is_unicast and address.is_global and not any(address in network for network in _NOT_PUBLIC)
