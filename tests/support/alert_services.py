"""A real SMTP server and a real HTTP server that keep what they receive."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from email import message_from_bytes, policy
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

from orchestrator.config.ports import reserve_port
from tests.support.server_thread import in_thread

SECRET = "s3cr3t-t0ken"


class Mailbox:
    """An SMTP server. ``messages`` contains the subject and the text of each mail."""

    def __init__(self) -> None:
        self.port = reserve_port()
        self.url = f"mailto://127.0.0.1:{self.port}?from=pay@example.org&to={SECRET}@example.org&format=text"
        self.messages: list[str] = []
        self.logins: list[tuple[str, str]] = []

    def _authenticate(self, *arguments: Any) -> AuthResult:
        self.logins.append((arguments[-1].login.decode(), arguments[-1].password.decode()))
        return AuthResult(success=True)

    async def handle_DATA(self, _server: object, _session: object, envelope: Any) -> str:
        mail = message_from_bytes(envelope.content, policy=policy.default)
        self.messages.append(f"{mail['subject']}\n{mail.get_content()}")
        return "250 OK"

    @contextmanager
    def running(self) -> Iterator[Mailbox]:
        controller = Controller(
            self,
            "127.0.0.1",
            self.port,
            server_hostname="localhost",
            ready_timeout=120,
            authenticator=self._authenticate,
            auth_require_tls=False,
        )
        controller.start()
        try:
            yield self
        finally:
            controller.stop()


class Receiver:
    """An HTTP server for messages at ``url`` and heartbeats at ``heartbeat_url``.

    It responds to a message with ``status``, and only while ``is_awake`` is set.
    """

    def __init__(self) -> None:
        self.port = reserve_port()
        self.url = f"json://user:{SECRET}@127.0.0.1:{self.port}/{SECRET}"
        self.heartbeat_url = f"http://127.0.0.1:{self.port}/ping/{SECRET}"
        self.messages: list[str] = []
        self.heartbeats = self.attempts = 0
        self.status = self.heartbeat_status = 200
        self.is_awake = threading.Event()
        self.is_awake.set()

    @contextmanager
    def running(self) -> Iterator[Receiver]:
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                receiver.heartbeats += 1
                self.respond(200 if self.path == "/login" else receiver.heartbeat_status)

            def do_POST(self) -> None:
                message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                receiver.attempts += 1
                if not receiver.is_awake.is_set():
                    receiver.is_awake.wait()
                    return
                if (status := receiver.status) == 200:
                    receiver.messages.append(f"{message['title']}\n{message['message']}")
                self.respond(status)

            def respond(self, status: int) -> None:
                self.send_response(status)
                self.send_header("Location", "/login")
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        with in_thread(ThreadingHTTPServer(("127.0.0.1", self.port), Handler)):
            try:
                yield self
            finally:
                self.is_awake.set()


def count(service: Mailbox | Receiver, kind: str, code: str) -> int:
    """Return how many lines of the kind ``PROBLEM`` or ``RESOLVED`` the service has received about a code."""
    return sum(kind in line and f"[{code}]" in line for text in service.messages for line in text.splitlines())
