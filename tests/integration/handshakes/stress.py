"""Threads that connect to the server while its certificate is replaced."""

import socket
import ssl
import subprocess
import sys
import threading
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from cryptography import x509

from interbank.names import PeerKind
from interbank.tls import TlsFiles
from tests.support.credentials import Authority

_THREADS = 4
_TIMEOUT_S = 20.0


@dataclass
class StressResult:
    """How often each serial was served, what failed, and how often the certificate was replaced."""

    served: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)
    replacements: int = 0
    exit_code: int | None = None

    @property
    def handshakes(self) -> int:
        return self.served.total()


def run_stress(folder: Path, *, handshakes: int, replace_every_s: float) -> StressResult:
    """Make this many handshakes while the server's certificate is replaced, and return the result."""
    authority = Authority(folder)
    identity = authority.identity(PeerKind.GATEWAY)
    files = authority.leaf(identity)
    client = authority.leaf(authority.identity(PeerKind.CLIENT, "shell"))
    server = subprocess.Popen(
        [sys.executable, "-m", "tests.integration.handshakes.server", *map(str, files.paths)],
        stdout=subprocess.PIPE,
        text=True,
    )
    result, stop = StressResult(), threading.Event()
    try:
        assert server.stdout is not None
        port = int(server.stdout.readline())
        threads = [
            threading.Thread(target=_connect_repeatedly, args=(result, client, port, handshakes, stop))
            for _ in range(_THREADS)
        ]
        for thread in threads:
            thread.start()
        while not stop.wait(replace_every_s) and server.poll() is None:
            authority.replace_leaf(identity, files)
            result.replacements += 1
        stop.set()
        for thread in threads:
            thread.join(_TIMEOUT_S)
        result.exit_code = server.poll()
    finally:
        stop.set()
        server.kill()
        server.communicate()
    return result


def _connect_repeatedly(
    result: StressResult, client: TlsFiles, port: int, handshakes: int, stop: threading.Event
) -> None:
    context = ssl.create_default_context(cafile=str(client.ca))
    context.load_cert_chain(client.certificate, client.key)
    context.set_alpn_protocols(["h2"])
    while not stop.is_set():
        try:
            result.served[handshake(context, port)] += 1
        except OSError as error:
            result.failures.append(f"{time.monotonic():.3f} {error}")
            time.sleep(0.01)
        if result.handshakes >= handshakes or len(result.failures) > 100:
            stop.set()


def handshake(context: ssl.SSLContext, port: int) -> str:
    """Return the serial of the server's certificate, once the server has accepted ours."""
    with socket.create_connection(("localhost", port), timeout=_TIMEOUT_S) as plain:
        # Close with a reset: otherwise, tens of thousands of ports would linger in TIME_WAIT.
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")
        with context.wrap_socket(plain, server_hostname="localhost") as connection:
            der = connection.getpeercert(binary_form=True)
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
            if not connection.recv(9):
                raise ConnectionError("the server closed the connection")
            assert der is not None
            return f"{x509.load_der_x509_certificate(der).serial_number:x}"
