"""HTTP connections with the limits on count, memory and time that uvicorn lacks.

When a limit is reached, the new connection is not rejected, because idle connections could then lock out all other
clients. Instead, the server closes a connection of the owner who has the most. A connection's owner is its source
address, or the identity in its client certificate once the TLS handshake has verified one.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from cryptography import x509
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol, RequestResponseCycle

from interbank.tls import certificate_identity
from nodes.common.platform import raise_descriptor_limit, set_send_timeout
from nodes.common.scheduling.rate_limits import source_of
from nodes.common.tasks import cancel_all
from nodes.http_server.problems import Problem
from nodes.http_server.request_log import log_unparsed_request
from nodes.telemetry.logs import EventLog

NOT_HTTP = Problem(400, "invalid_request", "the request is not valid HTTP/1.1")
_CONNECTIONS_MAX = 2048
_HEAD_TIMEOUT_S = 10.0
"""The time allowed for the TLS handshake, and separately for the URL and headers of each request."""
_SEND_TIMEOUT_S = 30.0
_HEAD_BYTES_MAX = 16 * 1024
_PIPELINED_BYTES_MAX = 64 * 1024
_PARSED_AT_ONCE = 1024
"""Input is parsed in small pieces, because a parsed request takes a hundred times the memory of its text."""
_ACCEPT_RETRY_S = 0.01


class Connection(HttpToolsProtocol):
    """One HTTP connection.

    The state of each request contains ``peer`` and any client certificate, which uvicorn does not expose
    (uvicorn#3132).
    """

    def __init__(self, log: EventLog, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._log = log
        self.closed = asyncio.Event()
        self.current: RequestResponseCycle | None = None
        """The request that is being answered. uvicorn's ``cycle`` is the last one that was parsed."""
        self._head_bytes = 0
        """The bytes parsed since the end of the headers or of the last body chunk, so that trailers also count."""
        self._head_timer: asyncio.TimerHandle | None = None
        self._unparsed = bytearray()
        self._has_overflowed = False

    @property
    def is_idle(self) -> bool:
        """Whether there is no request, or only one whose route has set ``request.state.is_long_poll``."""
        return not self.current or "is_long_poll" in self.current.scope["state"]

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Record the client's certificate and identity, and wait for the first request."""
        super().connection_made(transport)
        if (tls := transport.get_extra_info("ssl_object")) and (der := tls.getpeercert(binary_form=True)):
            identity = certificate_identity(x509.load_der_x509_certificate(der))
            self.app_state |= {"client_certificate": der, "client_identity": identity.uri if identity else ""}
        self.app_state["cut_off"] = self._cut_off
        self._set_current(None)

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the connection, and mark the current request as disconnected.

        Otherwise a streaming response would run forever if another request was pipelined behind it.
        """
        if self.current:
            self.current.disconnected = True
            self.current.message_event.set()
        if self._head_timer:
            self._head_timer.cancel()
        self.pipeline.clear()
        self._unparsed.clear()
        super().connection_lost(exc)
        # These refer to this object. The garbage collector runs rarely, and TLS has 256 KiB for each connection.
        self.app_state, self.current = {}, None
        self.cycle = self.scope = None  # type: ignore[assignment]
        self.closed.set()

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse the input until a pipelined request has to wait for its turn.

        If too much unparsed input accumulates, the connection is closed after the current response.
        """
        if self._has_overflowed:
            return
        self._unparsed += data
        while self._unparsed and not self.pipeline and not self.transport.is_closing():
            if self._head_bytes >= _HEAD_BYTES_MAX:
                detail = f"a request's URL and headers must not exceed {_HEAD_BYTES_MAX} bytes"
                self._refuse(Problem(431, "too_large", detail))
                break
            part = bytes(self._unparsed[:_PARSED_AT_ONCE])
            del self._unparsed[:_PARSED_AT_ONCE]
            self._head_bytes += len(part)
            super().data_received(part)
        if len(self._unparsed) > _PIPELINED_BYTES_MAX:
            self._has_overflowed = True
            self._unparsed.clear()
            if self.current:
                self.current.keep_alive = False

    def on_headers_complete(self) -> None:
        """Start handling a request, or queue it if another request is in progress."""
        self._head_bytes = 0
        super().on_headers_complete()
        if not self.pipeline:
            self._set_current(self.cycle)

    def on_body(self, body: bytes) -> None:
        """Pass a chunk of the request body to the application."""
        self._head_bytes = 0
        super().on_body(body)

    def on_response_complete(self) -> None:
        """Continue with the next pipelined request, if there is one."""
        self._set_current(self.pipeline[-1][0] if self.pipeline else None)
        super().on_response_complete()
        self.data_received(b"")

    def shutdown(self) -> None:
        """Close the connection after the current response, or at once if a response is already being streamed."""
        super().shutdown()
        if self.current and self.current.response_started:
            self.transport.abort()

    def send_400_response(self, msg: str) -> None:  # noqa: ARG002
        """Respond with a problem document to a request that the HTTP parser has rejected."""
        self._refuse(NOT_HTTP)

    def _cut_off(self) -> None:
        """Close the connection after what has been written, without ending the current response."""
        if self.current:
            self.current.disconnected = True  # Otherwise uvicorn would report a bug in the application.
        self.transport.close()

    def _set_current(self, cycle: RequestResponseCycle | None) -> None:
        if self._head_timer:
            self._head_timer.cancel()
        self.current = cycle
        self._head_timer = None if cycle else self.loop.call_later(_HEAD_TIMEOUT_S, self._time_out)

    def _time_out(self) -> None:
        if self._head_bytes:  # a browser opens connections in advance, and expects nothing on them
            detail = f"a request's URL and headers must arrive within {_HEAD_TIMEOUT_S:g} s; send it again"
            self._refuse(Problem(408, "request_timeout", detail))
        elif not self.transport.is_closing():
            self.transport.close()

    def _refuse(self, problem: Problem) -> None:
        refuse_unparsed(self, self._log, problem)


def refuse_unparsed(connection: HttpToolsProtocol | H11Protocol, log: EventLog, problem: Problem) -> None:
    """Respond to a request that no application will see, log it, and close the connection."""
    if not connection.transport.is_closing():
        response = problem.to_response()
        headers = [*connection.server_state.default_headers, *response.raw_headers, (b"connection", b"close")]
        headers.append(log_unparsed_request(log, problem))
        lines = b"".join(b"%s: %s\r\n" % each for each in headers)
        connection.transport.write(STATUS_LINE[problem.status] + lines + b"\r\n" + response.body)
        connection.transport.close()


class Acceptor:
    """Accepts connections and enforces the connection limits, counting each connection before its TLS handshake.

    ``create`` builds a connection from the initial state of its requests. ``get_context`` returns the TLS context,
    or None for plain HTTP. One address may use all connections that no other address needs, because a crowd or a
    proxy can be behind it.
    """

    def __init__(
        self, create: Callable[[dict[str, Any]], Connection], get_context: Callable[[], ssl.SSLContext | None]
    ) -> None:
        self._create, self._get_context = create, get_context
        # The other half is for logs, the store, the gateway and webhooks.
        self._limit = min(_CONNECTIONS_MAX, raise_descriptor_limit(2 * _CONNECTIONS_MAX) // 2)
        self._tasks: dict[Connection, asyncio.Task[None]] = {}
        self._owners: dict[Connection, str] = {}
        self._owned: dict[str, list[Connection]] = {}
        """The connections of each owner, oldest first."""

    async def accept(self, listener: socket.socket) -> None:
        """Accept connections on ``listener`` until cancelled."""
        listener.setblocking(False)
        while True:
            try:
                accepted, peer = await asyncio.get_running_loop().sock_accept(listener)
            except OSError:  # the client has left, or the process is out of file descriptors
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            connection, source = self._create({"peer": peer[:2]}), source_of(peer[0])
            if len(self._owners) >= self._limit:
                self._evict(max(self._owned.values(), key=len))
            self._set_owner(connection, source)
            self._tasks[connection] = asyncio.create_task(self._serve(connection, accepted))
            await asyncio.sleep(0)  # a task that is cancelled before it starts would not close its socket

    async def aclose(self) -> None:
        """Abort the connections that remain."""
        await cancel_all(*self._tasks.values())

    async def _serve(self, connection: Connection, accepted: socket.socket) -> None:
        context = self._get_context()
        try:
            with suppress(OSError):  # the handshake has failed
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                set_send_timeout(accepted, _SEND_TIMEOUT_S)
                await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: connection,
                    accepted,
                    ssl=context,
                    ssl_handshake_timeout=_HEAD_TIMEOUT_S if context else None,
                )
                if identity := connection.app_state.get("client_identity"):
                    self._set_owner(connection, identity)
                await connection.closed.wait()
        finally:
            self._set_owner(connection, None)
            del self._tasks[connection]
            if connection.transport and not connection.closed.is_set():
                connection.transport.abort()

    def _evict(self, connections: list[Connection]) -> None:
        oldest = next((each for each in connections if each.is_idle), connections[0])
        self._set_owner(oldest, None)
        self._tasks[oldest].cancel()

    def _set_owner(self, connection: Connection, owner: str | None) -> None:
        if previous := self._owners.pop(connection, None):
            self._owned[previous].remove(connection)
            if not self._owned[previous]:
                del self._owned[previous]
        if owner:
            self._owners[connection] = owner
            self._owned.setdefault(owner, []).append(connection)
