"""Fetches each public URL as a browser does, to find out whether it leads to this cluster's own process.

A status of 200 proves little, because a proxy's default page has it too. Each process therefore answers the probe
with a digest of its instance ID, which the supervisor has chosen at random.
"""

import asyncio
import re
import socket
import ssl
import time
from collections.abc import Collection, Iterator
from typing import NamedTuple
from urllib.parse import urlsplit

from nodes.control.client import Nodes
from nodes.health.public_probe import PUBLIC_PROBE, RESPONDER_HEADER
from nodes.security.outgoing_proxy import Proxy, ProxyError
from nodes.security.outgoing_tls import accept_plain_cas
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.config.topology import ClusterConfig

_TIMEOUT_S = 10.0
_EXPIRY_WARNING_S = 14 * 86_400
_STATUS = re.compile(rb"HTTP/1\.[01] ([0-9]{3})")
_RESPONDER = re.compile(rf"(?i)\r\n{RESPONDER_HEADER}: *(\w+)".encode())


class _Response(NamedTuple):
    status: int
    responder: str
    expires_s: float | None
    """The Unix time at which the server's certificate expires, or None without TLS."""


def check_public_urls(config: ClusterConfig, nodes: Nodes) -> Iterator[NodeWarning]:
    """Yield a warning for each public URL that fails, or whose certificate expires soon. Raises `ConfigError`.

    A URL is skipped while none of its processes is serving, which has a warning of its own.
    """
    for key, url in config.public_urls.items():
        names = {member.name for member in config.web_members if config.public_url_of(member) == url}
        processes = [node for node in nodes if node.name in names]
        if url in config.unchecked_urls or not any(node.is_ready for node in processes):
            continue
        if warning := check_url(key, url, [node.instance_digest for node in processes], config.load_proxy()):
            yield warning


def check_url(key: str, url: str, responders: Collection[str], proxy: Proxy | None) -> NodeWarning | None:
    """Return a warning unless one of the ``responders`` serves ``url``, which is the setting ``key``."""
    try:
        response = asyncio.run(asyncio.wait_for(_fetch(url, proxy), _TIMEOUT_S))
    except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
        cause = _explain(error)
    else:
        if response.status != 200:
            cause = f"it responds with status {response.status}"
        elif not (response.responder and response.responder in responders):
            cause = "it leads to another site or to the wrong process"
        elif response.expires_s and response.expires_s - time.time() < _EXPIRY_WARNING_S:
            date = time.strftime("%Y-%m-%d", time.gmtime(response.expires_s))
            text = f"the certificate of {url} expires on {date}: renew it, and reload the reverse proxy"
            return NodeWarning(WarningCode.PUBLIC_CERTIFICATE_EXPIRING, text, key)
        else:
            return None
    text = (
        f"{url} does not work ({cause}): check the reverse proxy, its certificate and the DNS record, as"
        " `docs/how-to/operations.md#a-public-url-fails` describes"
    )
    return NodeWarning(WarningCode.PUBLIC_URL_FAILING, text, key)


def _explain(error: Exception) -> str:
    match error:
        case ssl.SSLCertVerificationError():
            return f"its certificate is rejected, with the reason {error.verify_message!r}"
        case ssl.SSLError():
            return "the TLS handshake fails"
        case TimeoutError():
            return f"it does not respond within {_TIMEOUT_S:g} s"
        case socket.gaierror():
            return "its host name is not found"
        case OSError():
            return "the connection fails"
    return "it sends no valid HTTP response"


async def _fetch(url: str, proxy: Proxy | None) -> _Response:
    parts = urlsplit(url)
    host, has_tls = parts.hostname or "", parts.scheme == "https"
    reader, writer = await _connect(host, parts.port or (443 if has_tls else 80), proxy if has_tls else None)
    try:
        expires_s = None
        if has_tls:  # A new context, so that a certificate authority that was just installed is trusted.
            await writer.start_tls(accept_plain_cas(ssl.create_default_context()), server_hostname=host)
            expires_s = ssl.cert_time_to_seconds(writer.get_extra_info("peercert")["notAfter"])
        headers = f"Host: {parts.netloc}\r\nOrigin: {url}\r\nUser-Agent: interbank\r\nConnection: close\r\n"
        writer.write(f"GET {PUBLIC_PROBE} HTTP/1.1\r\n{headers}\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
    finally:
        writer.transport.abort()
    if not (status := _STATUS.match(head)):
        raise ValueError("the response has no status line")
    responder = _RESPONDER.search(head)
    return _Response(int(status[1]), responder[1].decode() if responder else "", expires_s)


async def _connect(host: str, port: int, proxy: Proxy | None) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect through the outgoing proxy if it allows that. Many refuse the hosts of their own network."""
    try:
        if proxy:
            async with asyncio.timeout(_TIMEOUT_S / 2):
                return await asyncio.open_connection(sock=await proxy.open_tunnel(host, port))
    except ProxyError, TimeoutError:
        pass
    return await asyncio.open_connection(host, port, happy_eyeballs_delay=0.25)
