"""A TCP proxy whose connections can fall silent without being closed, as when a phone leaves its network."""

import select
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from socketserver import ThreadingTCPServer
from urllib.parse import urlsplit


class SilentProxy(ThreadingTCPServer):
    """Forwards the connections to ``url`` to the server at ``target_url``. Run it with `in_thread`."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, target_url: str) -> None:
        super().__init__(("127.0.0.1", 0), None)
        self.url = f"http://localhost:{self.server_address[1]}"
        self._target, self._outage = urlsplit(target_url), threading.Event()

    @contextmanager
    def silence(self) -> Iterator[None]:
        """Silence for ever each connection that is open, or that is opened before the block ends."""
        self._outage.set()
        yield
        self._outage = threading.Event()

    def finish_request(self, client, _address) -> None:
        outage = self._outage
        with suppress(OSError), socket.create_connection((self._target.hostname, self._target.port)) as server:
            while True:
                source = select.select([client, server], [], [])[0][0]
                if outage.is_set() or not (data := source.recv(65536)):
                    break
                (server if source is client else client).sendall(data)
            while outage.is_set() and client.recv(65536):
                pass
