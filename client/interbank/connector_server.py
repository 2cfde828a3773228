"""Serves a Python connector over HTTP with mutual TLS, so that it can run outside the process of the bank's node.

To serve a connector, pass it to `ConnectorServer`::

    ConnectorServer(MyLedger(), ("127.0.0.1", 8443), "ca.crt", "server.crt", "server.key").serve_forever()

This module needs only the standard library. The node calls the server through
`interbank.http_connector.HttpConnector`.
"""

import json
import logging
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl

from interbank.connector import Account, Answer, Connector, Posting, Transfer
from interbank.connector_json import read_field, to_json
from interbank.deadlines import deadlines
from interbank.http_connector import BODY_MAX, File, load_context

_log = logging.getLogger(__name__)


class ConnectorServer(ThreadingHTTPServer):
    """An HTTPS server that makes a connector available to a bank's node.

    Each connection is handled by its own thread, which calls the connector. If the connector raises an exception,
    the server logs the exception and responds with status 500.

    Args:
        connector: The connector to serve.
        address: The host and the port to listen on.
        ca: The path of a CA certificate. Every client must present a certificate that this CA has issued.
        certificate: The path of the server's certificate.
        key: The path of the server's private key.

    Raises:
        OSError: A file cannot be loaded, or the server cannot listen on the address.
    """

    request_queue_size = 128

    def __init__(self, connector: Connector, address: tuple[str, int], ca: File, certificate: File, key: File):
        self.connector = connector
        self.context = load_context(ssl.PROTOCOL_TLS_SERVER, ca, certificate, key)
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(address, _Handler)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serve one connection. The TLS handshake runs in its thread, so a silent client cannot delay others."""
        request.settimeout(deadlines.ledger_call_s)
        with suppress(OSError), self.context.wrap_socket(request, server_side=True) as connection:
            super().finish_request(connection, client_address)


class _Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm, timeout = "HTTP/1.1", True, 60
    server: ConnectorServer

    def do_GET(self) -> None:
        try:
            name, kind, call = self._parse()
        except (LookupError, ValueError, RecursionError) as error:
            self.close_connection = True  # the body may be unread
            status = HTTPStatus.NOT_FOUND if isinstance(error, LookupError) else HTTPStatus.BAD_REQUEST
            return self._respond(status, {"error": str(error)})
        try:
            body = {name: to_json(call(), kind, name)}
        except Exception as error:
            _log.exception("the connector has failed")
            return self._respond(HTTPStatus.INTERNAL_SERVER_ERROR, {"error": f"{type(error).__name__}: {error}"})
        return self._respond(HTTPStatus.OK, body)

    do_POST = do_GET  # noqa: N815 - as the base class calls it

    def _parse(self) -> tuple[str, object, Callable[[], object]]:
        """Return the field of the response, its type, and the call that gives its value."""
        connector, (path, _, query) = self.server.connector, self.path.partition("?")
        match self.command, path:
            case "POST", "/v1/transfers":
                transfers = read_field(self._read_body(), "transfers", list[Transfer], "request")
                if any(each.amount_minor < 1 for each in transfers):
                    raise ValueError("amount_minor must be at least 1")
                if any(each.debit == each.credit for each in transfers):
                    raise ValueError("debit and credit must be different accounts")
                return "answers", list[Answer], lambda: connector.transfer(transfers)
            case "POST", "/v1/accounts/lookup":
                names = read_field(self._read_body(), "names", list[str], "request")
                return "accounts", list[Account], lambda: connector.accounts(names)
            case "GET", "/v1/transfers":
                after, limit = (
                    read_field(dict(parse_qsl(query)), key, int, "query") for key in ("after", "limit")
                )
                return "postings", list[Posting], lambda: connector.transfers(after, limit)
        raise LookupError("there is no endpoint with this method and path")

    def _read_body(self) -> object:
        if not 0 < (length := int(self.headers.get("Content-Length", 0))) <= BODY_MAX:
            raise ValueError(f"Content-Length must be from 1 to {BODY_MAX}")
        return json.loads(self.rfile.read(length))

    def _respond(self, status: HTTPStatus, body: object) -> None:
        content = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Cache-Control", "no-store")
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        """Log no requests: the node makes five a second when nothing happens."""
