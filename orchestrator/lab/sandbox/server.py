"""The HTTP server of the sandbox proxy. Unlike the nodes' server, it sets no limits on connections."""

import asyncio
import gc
import signal
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from tempfile import NamedTemporaryFile

import uvicorn
from cryptography.x509 import ExtendedKeyUsage
from cryptography.x509.oid import ExtendedKeyUsageOID
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol

from nodes.common.platform import raise_descriptor_limit
from nodes.http_server.connections import NOT_HTTP, refuse_unparsed
from nodes.http_server.request_log import with_request_log
from nodes.http_server.server import LOOPBACK_HOSTS
from nodes.security.private_keys import key_pem
from nodes.telemetry.logs import EventLog
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.authority import require_signing_ca
from orchestrator.pki.x509 import Validity, alternative_names, certificate_pem, create_leaf, distinguished_name

_KEEP_ALIVE_S = 24 * 3600
"""The client is always the one to close an idle connection, so it never sends a request on a closing one."""
_DESCRIPTORS = 8192


async def serve(
    app: ASGIApp, log: EventLog, listener: socket.socket, tls: ssl.SSLContext | None, has_ended: Callable[[], bool]
) -> None:
    """Serve until SIGTERM or SIGINT arrives, or until ``has_ended``, which is polled, returns true."""

    class Server(uvicorn.Server):
        async def on_tick(self, counter: int) -> bool:
            return await super().on_tick(counter) or has_ended()

        @contextmanager
        def capture_signals(self) -> Iterator[None]:
            """Stop on a signal. uvicorn would raise the signal again, which would interrupt the cleanup."""
            for number in (signal.SIGTERM, signal.SIGINT):
                signal.signal(number, self.handle_exit)
            yield

    class Connection(_Connection):
        def send_400_response(self, msg: str) -> None:  # noqa: ARG002
            refuse_unparsed(self, log, NOT_HTTP)

    gc.set_threshold(2000)  # A command almost disables the collector, but closed connections need it.
    raise_descriptor_limit(_DESCRIPTORS)
    config = uvicorn.Config(
        with_request_log(app, log, probes=["/v1/test/ready"]),
        http=Connection,
        ws="none",
        lifespan="off",
        log_config=None,
        access_log=False,
        proxy_headers=False,
        server_header=False,
        date_header=False,
        timeout_keep_alive=_KEEP_ALIVE_S,
        timeout_graceful_shutdown=1,
    )
    config.load()
    config.ssl = tls
    await Server(config).serve([listener])


def create_tls_context(config: ClusterConfig, host: str) -> ssl.SSLContext:
    """Return a context with a certificate for loopback, for ``host``, and for any name that a client asks for.

    A container cannot know the names under which it will be called.
    """
    ca = require_signing_ca(config)
    validity = Validity(ca.certificate.not_valid_before_utc, ca.certificate.not_valid_after_utc)

    @lru_cache
    def context_for(name: str) -> ssl.SSLContext:
        names = alternative_names([], [*LOOPBACK_HOSTS, name])
        usage = ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
        pair = create_leaf(ca, distinguished_name("sandbox"), validity, names, usage)
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=config.folder.ca_certificate)
        context.verify_mode = ssl.CERT_OPTIONAL
        with NamedTemporaryFile(dir=config.folder.root, buffering=0) as file:
            file.write(key_pem(pair.key) + certificate_pem(pair.certificate))
            context.load_cert_chain(file.name)
        return context

    def select(connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: object) -> None:
        connection.context = context_for(name or host)

    default = context_for(host)
    default.sni_callback = select
    return default


class _Connection(H11Protocol):
    """Adds ``client_certificate`` (DER or None) and ``cut_off()``, which hangs up, to each request's state.

    The parser is h11, because httptools drops the body of a request that offers HTTP/2, as Java's client does.
    """

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        tls = transport.get_extra_info("ssl_object")
        certificate = tls.getpeercert(binary_form=True) if tls else None
        self.app_state = {"client_certificate": certificate, "cut_off": self._cut_off}

    def _cut_off(self) -> None:
        self.cycle.disconnected = True  # Otherwise uvicorn would respond with an error of its own.
        self.transport.close()
