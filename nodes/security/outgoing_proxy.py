"""The HTTP proxy through which a process reaches other organizations, and the options that configure it.

The proxy is used only to open tunnels, with the CONNECT method. TLS runs end to end through the tunnel, so the
proxy cannot see any secret or forge any response.

Source: RFC 9110, section 9.3.6; RFC 7617.
"""

import asyncio
import re
import socket
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

import click

from nodes.common.errors import ConfigError

_URL = re.compile(r"http://(\[[0-9a-f:]+\]|[A-Za-z0-9._-]+):([0-9]{1,5})/?")
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([0-9]{3})[ \r]")
_RESPONSE_BYTES_MAX = 16 * 1024


class ProxyError(OSError):
    """The proxy did not open a tunnel. The message is a complete clause, and does not reveal any address."""


def parse_proxy_url(text: str) -> str:
    """Return ``text`` if it has the form ``http://HOST:PORT``.

    Otherwise, raise ValueError. The error does not quote ``text``, because it may contain a password.
    """
    if "@" in text:
        raise ValueError(
            "must not contain a user name or a password: put USER:PASSWORD in the credentials file instead"
        )
    if not ((match := _URL.fullmatch(text)) and 0 < int(match[2]) < 65536):
        raise ValueError("must have the form http://HOST:PORT")
    urlsplit(text)  # It raises for an invalid IPv6 address.
    return text


def proxy_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the command-line options for the outgoing proxy. Pass their values to `Proxy.load`."""
    url = click.option(
        "--outgoing-proxy",
        type=parse_proxy_url,
        metavar="URL",
        help="The HTTP proxy through which to reach external services (OpenID Connect providers and webhook"
        " endpoints), in the form `http://HOST:PORT`. By default, the process connects to them directly.",
    )
    credentials = click.option(
        "--outgoing-proxy-credentials",
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="A file that contains the credentials for the outgoing proxy, as one line in the form"
        " `USER:PASSWORD`.",
    )
    return url(credentials(command))


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy. ``credentials`` is ``USER:PASSWORD``, or empty."""

    url: str
    credentials: bytes = field(default=b"", repr=False)

    @classmethod
    def load(cls, url: str | None, credentials_file: Path | None) -> Self | None:
        """Return the proxy at ``url``, or None if there is no URL.

        Raises `ConfigError` if the credentials file is unreadable or invalid.
        """
        if not url:
            return None
        if credentials_file is None:
            return cls(url)
        try:
            credentials = credentials_file.read_bytes().strip(b"\r\n")
        except OSError as error:
            raise ConfigError(
                f"the credentials of the outgoing proxy cannot be read from {credentials_file}: {error.strerror}"
            ) from error
        if b":" not in credentials or b"\n" in credentials:
            raise ConfigError(
                f"{credentials_file} must contain the credentials for the outgoing proxy as one line in the form"
                " USER:PASSWORD"
            )
        return cls(url, credentials)

    async def open_tunnel(self, host: str, port: int) -> socket.socket:
        """Return a socket that is tunnelled to ``host``, which is a host name or an IP address.

        The result is a plain socket and not a stream, so it has no buffered bytes from the proxy that could be
        mistaken for the server's. Raises `ProxyError` if the tunnel cannot be opened.
        """
        target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}"]
        if self.credentials:
            lines.append(f"Proxy-Authorization: Basic {b64encode(self.credentials).decode()}")
        tunnel = await self._connect()
        try:
            status = await _exchange(tunnel, "\r\n".join([*lines, "", ""]).encode())
            if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.PROXY_AUTHENTICATION_REQUIRED):
                raise ProxyError("the outgoing proxy does not accept the cluster's credentials")
            if not HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
                raise ProxyError(f"the outgoing proxy refused the connection with HTTP status {status}")
        except BaseException:
            tunnel.close()
            raise
        return tunnel

    async def _connect(self) -> socket.socket:
        loop, url = asyncio.get_running_loop(), urlsplit(self.url)
        found: list[Any] = []
        with suppress(OSError, UnicodeError):
            found = await loop.getaddrinfo(url.hostname, url.port, type=socket.SOCK_STREAM)
        for family, *_, address in found:
            with suppress(OSError):
                connection = socket.socket(family)
                try:
                    connection.setblocking(False)
                    await loop.sock_connect(connection, address)
                except BaseException:
                    connection.close()
                    raise
                return connection
        raise ProxyError("the outgoing proxy cannot be reached")


async def _exchange(connection: socket.socket, request: bytes) -> int:
    """Send a request, read the head of its response, and return the status."""
    loop, response = asyncio.get_running_loop(), b""
    with suppress(OSError):
        await loop.sock_sendall(connection, request)
        while b"\r\n\r\n" not in response and len(response) < _RESPONSE_BYTES_MAX:
            if not (received := await loop.sock_recv(connection, _RESPONSE_BYTES_MAX)):
                break
            response += received
    if b"\r\n\r\n" not in response or not (match := _STATUS_LINE.match(response)):
        raise ProxyError("the outgoing proxy did not send a valid HTTP response")
    return int(match[1])
