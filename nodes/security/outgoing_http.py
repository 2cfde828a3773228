"""Sends HTTP requests to a server that may be hostile, such as a webhook endpoint or an OpenID Connect provider.

Redirects are not followed, and proxy settings in the environment are ignored. httpx is used only to build
requests. Its client parses any number of interim responses and chunks without yielding, so a server could use them
to block the event loop for seconds.
"""

import asyncio
import ssl
from collections.abc import Collection, Hashable, Mapping
from contextlib import closing, suppress
from functools import partial
from typing import Self

import h11
import httpx

from nodes.security.outgoing_proxy import Proxy

_CONNECT_TIMEOUT_S = 5
"""The timeout for each address, so that an address that drops packets leaves time to try the next."""
_PIECES_MAX = 256
"""The maximum number of interim responses and chunks in one response. Each one uses event loop time."""
_READ_BYTES = 4096
_IDLE_MAX = 256
_IDLE_S = 4
"""Many servers close an idle connection after 5 seconds."""
_DISCARDED_BYTES_MAX = 16 * 1024


Routes = Mapping[str, Proxy | None]
"""Maps each IP address of a host, in the order to try, to the proxy through which to reach it, or to None.

If a proxy is used, the key can be the host's name instead, and the proxy resolves it. Only HTTPS requests can use
a proxy.
"""


class InvalidResponse(Exception):
    """The server's response is invalid or exceeds a limit.

    The message is a noun phrase that describes what the server sent. It never quotes the response.
    """


class Connection:
    """An HTTP connection to ``address``, which is a key of `Routes`. It carries one request at a time.

    The caller is responsible for setting deadlines and for closing the connection. The methods raise
    `InvalidResponse` and `OSError`.
    """

    def __init__(self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.address = address
        self.has_responded = False
        """Whether any byte has arrived since the latest request."""
        self._reader, self._writer = reader, writer
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=64 * 1024)
        self._piece_count = 0

    @classmethod
    async def open(cls, url: httpx.URL, routes: Routes, tls: ssl.SSLContext) -> Self:
        """Connect to the URL's host, using the first of the ``routes`` that works."""

        async def connect(address: str) -> Self:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                if url.scheme == "http":
                    return cls(address, *await asyncio.open_connection(address, url.port or 80))
                name, port = url.raw_host.decode(), url.port or 443
                if proxy := routes[address]:
                    tunnel = await proxy.open_tunnel(address, port)
                    return cls(address, *await asyncio.open_connection(sock=tunnel, ssl=tls, server_hostname=name))
                return cls(address, *await asyncio.open_connection(address, port, ssl=tls, server_hostname=name))

        *others, last = routes
        for address in others:
            with suppress(OSError):
                return await connect(address)
        return await connect(last)

    async def send(self, request: httpx.Request) -> h11.Response:
        """Send a request, and return the status and the headers of its response."""
        self.has_responded, self._piece_count = False, 0
        try:
            head = h11.Request(method=request.method, target=request.url.raw_path, headers=request.headers.raw)
            events = head, h11.Data(request.read()), h11.EndOfMessage()
            self._writer.write(b"".join(self._http.send(event) or b"" for event in events))
        except h11.ProtocolError:
            raise InvalidResponse("no valid HTTP response") from None
        while not isinstance(event := await self._next_event(), h11.Response):
            pass
        return event

    async def read_body(self, body_max: int) -> bytes:
        """Return the response body without decompressing it. The body may be at most ``body_max`` bytes."""
        body = b""
        while isinstance(event := await self._next_event(), h11.Data):
            if len(body := body + event.data) > body_max:
                raise InvalidResponse(f"more than {body_max // 1024} KiB")
        return body

    def prepare_reuse(self) -> bool:
        """Prepare for another request, and return whether the connection is reusable. Call `read_body` first."""
        if set(self._http.states.values()) != {h11.DONE} or self._http.trailing_data != (b"", False):
            return False
        self._http.start_next_cycle()
        return True

    async def wait_until_unusable(self) -> None:
        """Wait until the server closes the idle connection, or sends data that was not requested."""
        await self._reader.read(1)

    def close(self) -> None:
        """Close the connection immediately."""
        self._writer.transport.abort()

    async def _next_event(self) -> object:
        if self._piece_count == _PIECES_MAX:
            raise InvalidResponse("a response in too many pieces")
        if self._piece_count:
            await asyncio.sleep(0)  # reading what is buffered does not let other tasks run
        self._piece_count += 1
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                received = await self._reader.read(_READ_BYTES)
                self.has_responded |= bool(received)
                self._http.receive_data(received)
        except h11.ProtocolError:
            raise InvalidResponse("no valid HTTP response") from None
        return event


class IdleConnections:
    """A pool of idle connections, each stored under a key that the caller chooses."""

    def __init__(self) -> None:
        self._keepers: dict[Connection, asyncio.Task[None]] = {}
        """Oldest first. Each task reads the rest of the response, and then watches the idle connection."""
        self._ready: dict[Hashable, list[Connection]] = {}

    def put(self, key: Hashable, connection: Connection) -> None:
        """Add a connection whose response body is still unread. It is kept only if the body is short."""
        if len(self._keepers) >= _IDLE_MAX:
            self._drop(next(iter(self._keepers)))
        keeper = self._keepers[connection] = asyncio.create_task(self._keep(key, connection))
        keeper.add_done_callback(partial(self._drop_unless_taken, connection))

    async def take(self, key: Hashable, addresses: Collection[str]) -> Connection | None:
        """Return the most recently used connection under ``key`` that leads to one of the ``addresses``."""
        for connection in reversed(self._ready.get(key, ())):
            if connection.address in addresses and (keeper := self._keepers.pop(connection, None)):
                keeper.cancel()
                try:
                    await asyncio.wait([keeper])
                except BaseException:
                    connection.close()
                    raise
                return connection
        return None

    async def aclose(self) -> None:
        """Close all connections."""
        keepers = list(self._keepers.values())
        for connection in list(self._keepers):
            self._drop(connection)
        await asyncio.gather(*keepers, return_exceptions=True)

    def _drop_unless_taken(self, connection: Connection, keeper: asyncio.Task[None]) -> None:
        if self._keepers.get(connection) is keeper:
            self._drop(connection)

    def _drop(self, connection: Connection) -> None:
        self._keepers.pop(connection).cancel()
        connection.close()

    async def _keep(self, key: Hashable, connection: Connection) -> None:
        with suppress(OSError, InvalidResponse):
            async with asyncio.timeout(_IDLE_S):
                await connection.read_body(_DISCARDED_BYTES_MAX)
                if connection.prepare_reuse():
                    self._ready.setdefault(key, []).append(connection)
                    try:
                        await connection.wait_until_unusable()
                    finally:
                        self._ready[key].remove(connection)
                        if not self._ready[key]:
                            del self._ready[key]


async def send(
    request: httpx.Request, routes: Routes, tls: ssl.SSLContext, body_max: int
) -> tuple[h11.Response, bytes]:
    """Send a request on a new `Connection`, and return the response and its body."""
    with closing(await Connection.open(request.url, routes, tls)) as connection:
        return await connection.send(request), await connection.read_body(body_max)
