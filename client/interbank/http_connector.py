"""A connector (see `interbank.connector`) that calls a ledger over HTTP with mutual TLS.

The file connector.openapi.json in this package specifies the server that the ledger must provide.
`interbank.connector_server` implements that server in Python.
"""

import json
import ssl
import threading
import time
from collections.abc import Sequence
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from os import PathLike
from typing import Any
from urllib.parse import urlsplit

from interbank.connector import Account, Answer, Posting, Transfer
from interbank.connector_json import read_field, to_json
from interbank.deadlines import deadlines

File = str | PathLike[str]

BODY_MAX = 4 * 2**20
"""The maximum size of a request or response body, in bytes. A list of 1,000 transfers is always below 1 MiB."""
_IDLE_MAX = 16
_SHOWN_MAX = 300


class HttpConnectorError(Exception):
    """A call to the ledger failed, timed out or returned an invalid response. It may have taken effect."""


class _Socket(ssl.SSLSocket):
    """A socket's own timeout starts again with every byte, so a server could hold a call for ever."""

    deadline_s = 0.0

    def recv_into(self, *args: Any) -> int:
        self.settimeout(_remaining_s(self.deadline_s))
        return super().recv_into(*args)

    def send(self, *args: Any) -> int:
        self.settimeout(_remaining_s(self.deadline_s))
        return super().send(*args)


class HttpConnector:
    """A connector that forwards each call to a ledger's HTTPS server.

    The connector does not follow redirects and does not use a proxy. A call that fails or times out raises
    `HttpConnectorError`.

    Args:
        url: The base URL of the server, such as ``https://ledger.example:8443``. It may include a path.
        ca: The path of a PEM file with the only CA certificate that the connector trusts.
        certificate: The path of the client certificate that identifies the bank's node to the server.
        key: The path of the private key of the client certificate.
        timeout_s: The time limit of each call, in seconds. The default is the node's own deadline for ledger
            calls.

    Raises:
        ValueError: The URL is invalid.
        OSError: A file cannot be loaded.
    """

    def __init__(
        self, url: str, ca: File, certificate: File | None, key: File | None, timeout_s: float | None = None
    ) -> None:
        parts = urlsplit(url)
        if parts.scheme != "https" or not parts.hostname or "@" in parts.netloc or parts.query or parts.fragment:
            raise ValueError("the ledger's URL must be https://HOST[:PORT][/PATH], without a user or a query")
        self._host, self._port, self._path = parts.hostname, parts.port or 443, parts.path.rstrip("/")
        self._context = load_context(ssl.PROTOCOL_TLS_CLIENT, ca, certificate, key)
        self._context.sslsocket_class = _Socket
        self._timeout_s = deadlines.ledger_call_s if timeout_s is None else float(timeout_s)
        self._idle: list[HTTPSConnection] = []
        self._lock = threading.Lock()

    def transfer(self, transfers: Sequence[Transfer]) -> list[Answer]:
        """Call ``POST /v1/transfers``."""
        body = {"transfers": to_json(list(transfers), list[Transfer], "transfers")}
        return self._call("/v1/transfers", body, "answers", list[Answer])

    def accounts(self, names: Sequence[str]) -> list[Account]:
        """Call ``POST /v1/accounts/lookup``."""
        return self._call("/v1/accounts/lookup", {"names": list(names)}, "accounts", list[Account])

    def transfers(self, after: int, limit: int) -> list[Posting]:
        """Call ``GET /v1/transfers``."""
        return self._call(f"/v1/transfers?after={after}&limit={limit}", None, "postings", list[Posting])

    def close(self) -> None:
        """Close the idle connections. A later call opens a new connection."""
        with self._lock:
            idle, self._idle = self._idle, []
        for connection in idle:
            connection.close()

    def _call(self, path: str, body: object, name: str, kind: object) -> list[Any]:
        try:
            status, content = self._request(path, None if body is None else json.dumps(body).encode())
        except TimeoutError as error:
            raise HttpConnectorError(f"no answer within {self._timeout_s:g} s") from error
        except (OSError, HTTPException) as error:
            raise HttpConnectorError(f"{self._host}:{self._port}: {type(error).__name__}: {error}") from error
        if status != HTTPStatus.OK:
            raise HttpConnectorError(f"HTTP {status}: {content[:_SHOWN_MAX].decode(errors='replace')}")
        try:
            items: list[Any] = read_field(json.loads(content), name, kind, "response")
        except (ValueError, RecursionError) as error:
            raise HttpConnectorError(f"invalid response: {error}") from error
        return items

    def _request(self, path: str, body: bytes | None) -> tuple[int, bytes]:
        deadline_s = time.monotonic() + self._timeout_s
        with self._lock:
            connection = self._idle.pop() if self._idle else None
        if connection is not None:
            try:
                return self._exchange(connection, path, body, deadline_s)
            except ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError:
                # The server may have closed it while it was idle, and the others too. Every call may be repeated.
                self.close()
        connection = HTTPSConnection(
            self._host, self._port, timeout=_remaining_s(deadline_s), context=self._context
        )
        return self._exchange(connection, path, body, deadline_s)

    def _exchange(
        self, connection: HTTPSConnection, path: str, body: bytes | None, deadline_s: float
    ) -> tuple[int, bytes]:
        is_kept = False
        try:
            if connection.sock is None:
                connection.connect()
            assert isinstance(connection.sock, _Socket)
            connection.sock.deadline_s = deadline_s
            headers = {"Accept": "application/json"} | ({"Content-Type": "application/json"} if body else {})
            connection.request("POST" if body else "GET", self._path + path, body, headers)
            with connection.getresponse() as response:
                if len(content := response.read(BODY_MAX + 1)) > BODY_MAX:
                    raise HttpConnectorError(f"the response is larger than {BODY_MAX:,} bytes")
                with self._lock:
                    if is_kept := response.isclosed() and len(self._idle) < _IDLE_MAX:
                        self._idle.append(connection)
                return response.status, content
        finally:
            if not is_kept:
                connection.close()


def load_context(protocol: int, ca: File, certificate: File | None, key: File | None) -> ssl.SSLContext:
    """Return a TLS context for a client or a server, which requires the peer to have a certificate from ``ca``.

    Raises OSError if a file cannot be loaded.
    """
    context = ssl.SSLContext(protocol)
    context.minimum_version, context.verify_mode = ssl.TLSVersion.TLSv1_2, ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(ca)
    except OSError as error:
        raise OSError(f"cannot load the CA certificate {ca}: {error}") from error
    try:
        if certificate is not None:
            context.load_cert_chain(certificate, key, password="")  # or OpenSSL would prompt for one
    except OSError as error:
        raise OSError(f"cannot load the certificate {certificate} with the key {key}: {error}") from error
    return context


def _remaining_s(deadline_s: float) -> float:
    if (remaining_s := deadline_s - time.monotonic()) <= 0:
        raise TimeoutError
    return remaining_s
