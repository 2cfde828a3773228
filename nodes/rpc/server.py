"""A node's gRPC server: mutual TLS, access rules, request log and health. It starts completely or not at all.

A new certificate on disk is loaded without a restart. Clients that use it have to open a new channel, since a
channel keeps the certificate that it was created with (grpc#41779). Existing connections stay, but their calls are
refused if the client's certificate was revoked or has expired, or if it is a node's and its authority is no longer
trusted.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, cast

import grpc
from grpc_health.v1 import health_pb2_grpc

from interbank.tls import CONNECTION_OPTIONS, Tls, reload_revocations
from nodes.common.errors import ConfigError, TransientError
from nodes.common.failpoints import failpoint
from nodes.common.fd_limit import count_connection_places
from nodes.common.file_watch import FileWatch
from nodes.common.ports import find_free_address
from nodes.rpc.access import Authenticate, Denial, Gatekeeper, collect_rules
from nodes.rpc.decoding import STREAM_BYTES_MAX
from nodes.rpc.health_service import HealthService
from nodes.rpc.server_calls import ServerCalls
from nodes.security.tls import ServerCertificate, reload_server_tls
from nodes.telemetry.logs import EventLog

_OPTIONS: list[tuple[str, Any]] = [
    *(option for option in CONNECTION_OPTIONS if option[0] != "grpc.max_receive_message_length"),
    ("grpc.max_receive_message_length", STREAM_BYTES_MAX),
    # gRPC applies this limit to each frame only; `Methods` checks the total.
    ("grpc.max_metadata_size", 16 * 1024),
    # Nothing here is worth compressing, and 4 KB of zeros would become 4 MB in memory. Such calls get
    # UNIMPLEMENTED.
    ("grpc.compression_enabled_algorithms_bitset", 1),
    # Calls in flight on one connection; beyond this limit its client waits. Everyone else waits behind a burst
    # from one client, some 0.15 ms for each call, and a higher limit makes nobody's payments faster. A lower one
    # would leave no room beside the 64 streams of payments that a certificate may have.
    ("grpc.max_concurrent_streams", 80),
    # A call that was answered or cancelled occupies memory until it is cleaned up. Without this it would count
    # towards the limit above, and a client at that limit would have some calls refused.
    ("grpc.http2.max_deallocating_streams", 80),
    # Calls that have arrived on any connection and wait to be served. From the first number on gRPC drops some,
    # whoever sent them, and their clients see them as CANCELLED. The default of 1,000 is reached by twelve
    # connections.
    ("grpc.server.max_pending_requests", 4096),
    ("grpc.server.max_pending_requests_hard_limit", 8192),
    # How much a stream may send ahead of its reader.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 256 * 1024),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.server_handshake_timeout_ms", 10_000),
    # After this long without a call, the client has to reconnect for the next one.
    ("grpc.max_connection_idle_ms", 5 * 60_000),
    # Calls in flight go on. Later ones use a new connection, for which the certificate is checked again.
    ("grpc.max_connection_age_ms", 30 * 60_000),
]


class NodeServer:
    """One node's server. `add` its services, then `start`. ``denied`` is called for each denied call.

    ``tls`` is the newest usable certificate of the node. ``watch`` rereads it, and other files of the node, on
    change. ``right_of_way`` is for a node whose services take part in it.
    """

    def __init__(
        self,
        listen: str,
        tls: Tls,
        log: EventLog,
        *,
        authenticate: Authenticate | None = None,
        denied: Callable[[Denial], None] = lambda _: None,
    ) -> None:
        self.port = 0
        self.certificate = ServerCertificate(tls, log)
        self.tls = tls
        self.watch = FileWatch(lambda fault: log.warning("file_unusable", fault=fault))
        self.watch.add(self._reread_certificate, *tls.files.paths)
        self.on_renewal: Callable[[Tls, Tls], None] = lambda _, __: None
        """Called with the old and the new value after each change of the certificate, or of who is trusted."""
        self._listen = listen
        self._log = log
        self._authenticate = authenticate
        self._denied = denied
        self._handlers: dict[str, Any] = {}
        """By ``/package.Service/Method``."""
        self._health = HealthService()
        self._servers: list[grpc.aio.Server] = []
        self.add(health_pb2_grpc.add_HealthServicer_to_server, self._health)

    def add(self, add_to_server: Callable[[Any, grpc.aio.Server], None], servicer: Any) -> None:
        """Add a service. Call this before `start`."""
        add_to_server(servicer, cast(grpc.aio.Server, self))

    def add_generic_rpc_handlers(self, _: object) -> None:
        """Do nothing: generated code registers each service this way as well as the next."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        """Accept the handlers of a service, as gRPC's server does."""
        self._handlers |= {f"/{service}/{method}": handler for method, handler in handlers.items()}

    async def start(self) -> None:
        """Start listening; raises `Unusable`."""
        rules = collect_rules({method.split("/")[1] for method in self._handlers})
        address = await find_free_address(self._listen)
        # Only now: certificates may have been revoked while the name was looked up.
        gatekeeper = Gatekeeper(self.tls.identity.cluster, rules, self._authenticate)
        gatekeeper.revoked = self.tls.revoked
        options = [*_OPTIONS, ("grpc.max_allowed_incoming_connections", count_connection_places())]
        calls = ServerCalls(gatekeeper, self._log, self._denied)
        handlers = [
            grpc.method_handlers_generic_handler(service, {name: calls.wrap(method, self._handlers[method])})
            for method in rules
            for _, service, name in [method.split("/")]
        ]
        # Without this the server could share its port with another process, and each would get half of the calls.
        server = self._bind(address, handlers, [*options, ("grpc.so_reuseport", 0)])
        self._servers, self._gatekeeper, self._calls = [server], gatekeeper, calls
        await server.start()
        self._log.info("listening", address=self._listen, port=self.port, serial=self.certificate.serial)

    def _bind(self, address: str, handlers: list[Any], options: list[tuple[str, Any]]) -> grpc.aio.Server:
        server = grpc.aio.server(handlers=handlers, options=options)
        try:
            self.port = server.add_secure_port(address, self.certificate.credentials())
        except RuntimeError as error:
            # Another process took it first: a moment ago it was free.
            raise TransientError(f"cannot listen on {self._listen}: another process listens there") from error
        return server

    def _reread_certificate(self) -> None:
        try:
            self._take(reload_server_tls(self.tls))
        except ConfigError:
            # A fault in the node's own certificate must not keep in whoever was revoked.
            self._take(reload_revocations(self.tls))
            raise

    def _take(self, tls: Tls) -> None:
        before = self.tls
        if tls == before:
            return
        failpoint("node.certificate.before-swap")
        self._log.info(
            "certificate_taken",
            serial=tls.serial,
            until=tls.not_after,
            authorities=tls.authorities,
            revoked=[identity.path for identity in tls.revoked],
        )
        self.renew(tls)
        self.on_renewal(before, tls)

    def renew(self, tls: Tls) -> None:
        """Present ``tls`` in later handshakes, trust its authorities, and end streams that this now forbids."""
        self.tls = tls
        self.certificate.replace(tls)
        if self._servers:
            self._gatekeeper.revoked = tls.revoked
            self._gatekeeper.authorities_pem = tls.ca_pem
            self._calls.end_refused()

    def set_ready(self, is_ready: bool) -> None:
        """Report SERVING or NOT_SERVING to health checks of this node."""
        self._health.set_ready(is_ready)

    async def stop(self, grace_s: float) -> None:
        """Report NOT_SERVING, give calls in flight up to ``grace_s`` to end, then stop."""
        self._health.end()
        if self._servers:
            await asyncio.gather(*(server.stop(grace_s) for server in self._servers))
