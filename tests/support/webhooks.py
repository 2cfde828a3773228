"""A receiver of webhooks that records each request in a file. As a program: ``webhooks.py FD FILE``."""

import json
import socket
import sys
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

# As a program, this file also runs on hosts without the rest of the tests.
lazy from tests.support.server_thread import in_thread


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"])).decode()
        request = {"path": self.path, "headers": dict(self.headers), "body": body}
        with self.server.lock, self.server.file.open("a") as file:
            file.write(json.dumps(request) + "\n")
        status, headers = self.server.respond(request)
        with suppress(OSError):
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()

    def log_message(self, *_):
        pass


class Receiver(ThreadingHTTPServer):
    """``respond`` maps a request to a status and headers."""

    def __init__(self, listener: socket.socket, file: Path) -> None:
        super().__init__(listener.getsockname(), Handler, bind_and_activate=False)
        self.socket.close()
        self.socket, self.file, self.lock = listener, file, threading.Lock()
        self.respond = lambda _: (204, {})
        self.port = listener.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"

    def requests(self) -> list[dict[str, Any]]:
        return recorded(self.file)


def recorded(file):
    """Return the requests in a receiver's file, each with ``path``, ``headers`` and ``body``."""
    return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []


@contextmanager
def receiving(file, tls=None):
    """Run a `Receiver` in a thread."""
    listener = socket.create_server(("127.0.0.1", 0))
    with in_thread(Receiver(tls.wrap_socket(listener, server_side=True) if tls else listener, file)) as receiver:
        yield receiver


if __name__ == "__main__":
    program = Receiver(socket.socket(fileno=int(sys.argv[1])), Path(sys.argv[2]))
    if "--hang" in sys.argv:
        program.respond = lambda _: threading.Event().wait()
    program.serve_forever()
