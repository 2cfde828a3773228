"""One HTTP request to a server that may be hostile, such as a webhook endpoint or an OpenID provider.

It follows no redirect, uses no proxy, and has a connection of its own. httpx only builds the request: its client
parses interim responses and chunks without end or pause, so that a server could occupy the event loop for seconds.
"""

import asyncio
import ssl
from collections.abc import Sequence
from contextlib import suppress

import h11
import httpx

_CONNECT_TIMEOUT_S = 5
"""For each address, so that one that drops packets leaves time for the next."""
_PIECES_MAX = 256
"""Of one response: its interim responses and its chunks, each of which takes the event loop's time."""
_READ_BYTES = 4096


class InvalidResponse(Exception):
    """The message says what the server has sent, as a noun phrase, and quotes none of it."""


async def send(
    request: httpx.Request, addresses: Sequence[str], tls: ssl.SSLContext, body_max: int | None = None
) -> tuple[h11.Response, bytes]:
    """Send a request to the first of its host's IP ``addresses`` that accepts it. The caller sets a deadline.

    Return the response and its body, which is read only if it has a limit in bytes, and is not decompressed.
    Raises `InvalidResponse` and `OSError`.
    """
    reader, writer = await _connect(request.url, addresses, tls)
    http, response, body = h11.Connection(h11.CLIENT, max_incomplete_event_size=64 * 1024), None, b""
    try:
        head = h11.Request(method=request.method, target=request.url.raw_path, headers=request.headers.raw)
        writer.write(http.send(head) + http.send(h11.Data(request.read())))
        for _ in range(_PIECES_MAX):
            while (event := http.next_event()) is h11.NEED_DATA:
                http.receive_data(await reader.read(_READ_BYTES))
            if isinstance(event, h11.Response):
                response = event
            if response and (body_max is None or isinstance(event, h11.EndOfMessage)):
                return response, body
            if body_max and isinstance(event, h11.Data) and len(body := body + event.data) > body_max:
                raise InvalidResponse(f"more than {body_max // 1024} KiB")
            await asyncio.sleep(0)  # reading what is buffered does not let other tasks run
        raise InvalidResponse("a response in too many pieces")
    except h11.ProtocolError:
        raise InvalidResponse("no valid HTTP response") from None
    finally:
        writer.transport.abort()


async def _connect(
    url: httpx.URL, addresses: Sequence[str], tls: ssl.SSLContext
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    async def connect(address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            if url.scheme == "http":
                return await asyncio.open_connection(address, url.port or 80)
            name = url.raw_host.decode()
            return await asyncio.open_connection(address, url.port or 443, ssl=tls, server_hostname=name)

    for address in addresses[:-1]:
        with suppress(OSError):
            return await connect(address)
    return await connect(addresses[-1])
