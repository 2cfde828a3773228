"""An HTTP server as a supervised process: uvicorn with TLS that follows the files, and checks on every request."""

import asyncio
import errno
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Literal

import anyio
import click
import uvicorn
from google.protobuf.json_format import MessageToDict
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol

from interbank.names import PeerKind
from interbank.tls import Tls
from nodes.common.errors import TransientError
from nodes.common.file_watch import FileWatch
from nodes.common.process import ProcessOptions, combine_options, process_options
from nodes.common.tasks import cancel_all
from nodes.rpc.node_service import process_status
from nodes.security.tls import load_server_tls, reload_server_tls
from nodes.telemetry.logs import open_event_log, truncate
from nodes.web.problems import Problem

Security = Literal["plain", "tls", "mutual"]

LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
_BODY_BYTES_MAX = 16 * 1024
_HEAD_BYTES_MAX = 16 * 1024
_PARSED_AT_ONCE = 4096
_DRAIN_S = 2
_RESPONSE_HEADERS = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
]


@dataclass(frozen=True, kw_only=True)
class WebOptions(ProcessOptions):
    """The values of `web_options`, which every HTTP server has."""

    hosts: tuple[str, ...]
    gateway: str


web_options = combine_options(
    process_options,
    click.option("--host", "hosts", multiple=True, help="A name of this server besides localhost. Repeatable."),
    click.option("--gateway", metavar="HOST:PORT,...", required=True, help="The gateway, or its replicas."),
)


class WebServer:
    """Serves an application as the process ``name``, whose certificate is of ``kind``. Raises `ConfigError`.

    With mutual TLS, ``request.state.client_certificate`` is the caller's certificate in DER. A route that takes a
    larger body than 16 KiB sets ``request.state.body_bytes_max`` before it reads.
    """

    def __init__(self, name: str, options: WebOptions, kind: PeerKind, security: Security) -> None:
        self.log = open_event_log(options.log, name)
        self.tls = load_server_tls(options.tls_files, kind=kind)
        self.watch = FileWatch(lambda message: self.log.warning("reload_failed", error=message))
        self.watch.add(self._reload, *options.tls_files.paths)
        self._name, self._options, self._security = name, options, security
        self._context = _ssl_context(self.tls, security)
        self._hosts = {*LOOPBACK_HOSTS, self.tls.identity.tls_name, *map(str.lower, options.hosts)}

    async def serve(self, app: ASGIApp, stop: asyncio.Event) -> None:
        """Serve until ``stop`` is set. Raises `TransientError` if the address cannot be bound."""

        async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
            await self._handle(app, scope, receive, send)

        self._context.sni_callback = lambda connection, *_: setattr(connection, "context", self._context)
        config = uvicorn.Config(
            guarded,
            http=_Protocol,
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            headers=_RESPONSE_HEADERS,
            timeout_graceful_shutdown=_DRAIN_S,
            ssl_context_factory=None if self._security == "plain" else lambda *_: self._context,
        )
        server = _Server(config)
        with _listening(self._options.listen) as sockets:
            stopping = asyncio.create_task(stop.wait())
            stopping.add_done_callback(lambda _: setattr(server, "should_exit", True))
            watching = asyncio.create_task(self.watch.run())
            self.log.info("started", listen=self._options.listen)
            try:
                await server.serve(sockets)
            finally:
                await cancel_all(stopping, watching)

    def _reload(self) -> None:
        if (tls := reload_server_tls(self.tls)) != self.tls:
            self.tls, self._context = tls, _ssl_context(tls, self._security)

    async def _handle(self, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"] == "/readyz":  # before the check of Host: a probe may use any address
            return await JSONResponse(self._status(scope["query_string"]))(scope, receive, send)
        started_s, status = time.perf_counter(), 0

        async def send_and_note(message: Message) -> None:
            nonlocal status
            status = message.get("status", status)
            await send(message)

        problem = self._check_headers(scope)
        try:
            await (problem.to_response() if problem else app)(scope, _limited(scope, receive), send_and_note)
        except* anyio.BrokenResourceError:
            pass  # FastAPI raises it if the reader of server-sent events leaves while some are unsent
        finally:
            # Without the query, the headers and the body, any of which may contain a secret.
            duration_ms = round((time.perf_counter() - started_s) * 1000, 3)
            path = truncate(scope["path"])
            self.log.info("http", method=scope["method"], path=path, status=status, duration_ms=duration_ms)

    def _status(self, query: bytes) -> dict[str, object]:
        """Return a ``GetStatusResponse``. Only the supervisor knows the instance id, and gets the details."""
        if not self._options.instance or query != f"instance={self._options.instance}".encode():
            return {"is_ready": True}
        status = MessageToDict(process_status(self._name, self.tls, self.watch))
        return status | {"is_ready": True, "instance": self._options.instance}

    def _check_headers(self, scope: Scope) -> Problem | None:
        """Refuse DNS rebinding, requests that a page of another origin makes, and changes of protocol."""
        headers = Headers(scope=scope)
        host = headers.get("host", "").lower()
        name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
        if name not in self._hosts:
            return Problem(421, "unknown_host", "the Host header must name this server, as cluster.yaml does")
        if headers.get("origin", own := f"{scope['scheme']}://{host}").lower() != own:
            return Problem(403, "foreign_origin", "requests from other origins are not allowed")
        if "upgrade" in headers:  # the parser has skipped the body, and a capture without one takes everything
            detail = "send the request as HTTP/1.1, without the header Upgrade"
            return Problem(400, "invalid_request", detail, headers={"Connection": "close"})
        return None


class _Protocol(HttpToolsProtocol):
    """Adds what uvicorn lacks: the client's certificate (Kludex/uvicorn#3132), and a limit on URL and headers."""

    _head_bytes = 0
    """Received since the parser last completed the headers or a part of a body, so that trailers count too."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        if connection := transport.get_extra_info("ssl_object"):
            self.app_state = {"client_certificate": connection.getpeercert(binary_form=True)}

    def data_received(self, data: bytes) -> None:
        for start in range(0, len(data), _PARSED_AT_ONCE):
            if self._head_bytes >= _HEAD_BYTES_MAX or self.transport.is_closing():
                detail = f"a request's URL and headers may have at most {_HEAD_BYTES_MAX} bytes"
                return self._refuse(Problem(431, "too_large", detail))
            part = data[start : start + _PARSED_AT_ONCE]
            self._head_bytes += len(part)
            super().data_received(part)
        return None

    def on_headers_complete(self) -> None:
        self._head_bytes = 0
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def shutdown(self) -> None:
        super().shutdown()
        if self.cycle and self.cycle.response_started and not self.cycle.response_complete:
            self.transport.abort()  # a stream of events would never drain

    def send_400_response(self, msg: str) -> None:  # noqa: ARG002
        self._refuse(Problem(400, "invalid_request", "the request is not valid HTTP/1.1"))

    def _refuse(self, problem: Problem) -> None:
        if not self.transport.is_closing():
            response = problem.to_response()
            headers = [*self.server_state.default_headers, *response.raw_headers, (b"connection", b"close")]
            lines = b"".join(b"%s: %s\r\n" % each for each in headers)
            self.transport.write(STATUS_LINE[problem.status] + lines + b"\r\n" + response.body)
            self.transport.close()


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to `run_node`."""
        yield


def _ssl_context(tls: Tls, security: Security) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(tls.files.certificate, tls.files.key)
    except OSError as error:  # it reads only the first key, which is the old one in the middle of a rotation
        raise TransientError(f"{tls.files.certificate}: cannot be loaded: {error}") from error
    if security == "mutual":
        context.load_verify_locations(cadata=tls.ca_pem.decode())
        context.verify_mode = ssl.CERT_REQUIRED
    return context


@contextmanager
def _listening(address: str) -> Iterator[list[socket.socket]]:
    """Bind every address of the host that this machine has: many containers resolve localhost to a missing ::1."""
    host, _, port = address.rpartition(":")
    with ExitStack() as stack:
        sockets, failure = [], None
        try:
            for family, _, _, _, target in set(
                socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)
            ):
                try:
                    sockets.append(stack.enter_context(socket.create_server(target[:2], family=family)))
                except OSError as error:
                    if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                        raise
                    failure = error
            if failure and not sockets:
                raise failure
        except OSError as error:
            raise TransientError(f"cannot listen on {address}: {error.strerror}") from error
        yield sockets


def _limited(scope: Scope, receive: Receive) -> Receive:
    size = 0

    async def receive_within_limit() -> Message:
        nonlocal size
        message = await receive()
        limit = scope["state"].get("body_bytes_max", _BODY_BYTES_MAX)
        if (size := size + len(message.get("body", b""))) > limit:
            raise HTTPException(413, f"a request's body may have at most {limit} bytes")
        return message

    return receive_within_limit
